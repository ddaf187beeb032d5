//! The differential runner against models with planted bugs.

use braid_judges::differential::{
    Agreement, DifferentialPlan, DifferentialSession, FailingProgram, ProgramTarget, TargetLimits, run,
};
use braid_judges::model::{Dialect, EtcdModel};
use braid_judges::programs::ProgramShape;
use braid_judges::{KvOpRequest, KvOpResponse};
use braid_loadtest::differential::PREFIX;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{RangeRequest, ResponseHeader};
use bytes::Bytes;
use tonic::Code;

const SEED: u64 = 20_261;

fn plan(requests: u64) -> DifferentialPlan {
    let shape = ProgramShape {
        length: 40,
        dialect: Dialect::Etcd,
        unknown_sorts: false,
        leases: true,
        compactions: true,
        physical: true,
        serializable: true,
    };
    DifferentialPlan { seed: SEED, first: 0, requests, shape }
}

fn limits(prefix: Bytes) -> TargetLimits {
    TargetLimits { prefix, compactions: true }
}

/// A server with one bug.
struct BuggyServer {
    model: EtcdModel,
    fault: fn(&mut EtcdModel, &KvOpRequest) -> KvOpResponse,
}

impl ProgramTarget for BuggyServer {
    async fn respond(&mut self, request: &KvOpRequest) -> KvOpResponse {
        (self.fault)(&mut self.model, request)
    }

    async fn grant(&mut self, lease: i64) -> anyhow::Result<bool> {
        self.model.grant(lease);
        Ok(true)
    }
}

fn right(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    KvOpResponse::of(model.respond(request))
}

fn wrong_prev_kv(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    let mut answer = right(model, request);
    if let KvOpResponse::Put(put) = &mut answer
        && let Some(prev_kv) = &mut put.prev_kv
    {
        prev_kv.version += 1;
    }
    answer
}

fn delete_that_takes_a_revision_for_nothing(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    let mut answer = right(model, request);
    if let KvOpResponse::DeleteRange(delete) = &mut answer
        && delete.deleted == 0
        && let Some(header) = &mut delete.header
    {
        header.revision += 1;
    }
    answer
}

fn lost_write(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    match request {
        KvOpRequest::Put(put) if put.value == "xy" => right(&mut model.clone(), request),
        _ => right(model, request),
    }
}

fn compacted_revision_that_cannot_be_read(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    match request {
        KvOpRequest::Range(range) if range.revision == model.compacted() && !range.key.is_empty() => {
            let message = "etcdserver: mvcc: required revision has been compacted".to_owned();
            KvOpResponse::Refused { code: Code::OutOfRange, message }
        }
        _ => right(model, request),
    }
}

fn filled_header_of_a_nested_transaction(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    let mut answer = right(model, request);
    if let KvOpResponse::Txn(txn) = &mut answer {
        for response in &mut txn.responses {
            if let Some(Response::ResponseTxn(nested)) = &mut response.response {
                nested.header = txn.header.or(Some(ResponseHeader::default()));
            }
        }
    }
    answer
}

fn limit_that_forgets_more(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    let mut answer = right(model, request);
    if let KvOpResponse::Range(range) = &mut answer {
        range.more = false;
    }
    answer
}

fn other_error(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    match right(model, request) {
        KvOpResponse::Refused { code, message } => {
            KvOpResponse::Refused { code, message: message.replace("not found", "missing") }
        }
        answer => answer,
    }
}

fn stale_read(model: &mut EtcdModel, request: &KvOpRequest) -> KvOpResponse {
    match request {
        KvOpRequest::Range(RangeRequest { revision: 0, key, .. })
            if model.get(key).is_some_and(|kv| kv.version > 1) =>
        {
            let before = (model.revision() - 1).max(model.compacted()).max(1);
            let mut answer = right(&mut model.as_of(before), request);
            if let KvOpResponse::Range(range) = &mut answer {
                range.header = Some(ResponseHeader { revision: model.revision(), ..ResponseHeader::default() });
            }
            answer
        }
        _ => right(model, request),
    }
}

async fn find(
    fault: fn(&mut EtcdModel, &KvOpRequest) -> KvOpResponse,
    prefix: Bytes,
) -> Result<Agreement, Box<FailingProgram>> {
    let planted = BuggyServer { model: EtcdModel::new(Dialect::Etcd), fault };
    let session = DifferentialSession::open("planted", planted, Dialect::Etcd, limits(prefix)).await.unwrap();
    run(&plan(4_000), &mut [session], |_| ()).await.unwrap()
}

#[tokio::test]
async fn a_server_without_faults_is_not_blamed() {
    for prefix in [Bytes::new(), PREFIX] {
        let agreement = find(right, prefix).await.unwrap_or_else(|failure| panic!("{failure}"));
        assert!(agreement.requests >= 4_000 && agreement.programs >= 50, "{agreement:?}");
    }
}

#[tokio::test]
async fn planted_faults_are_found_and_shrunk() {
    type Fault = fn(&mut EtcdModel, &KvOpRequest) -> KvOpResponse;
    let faults: [(&str, Fault, usize, &str); 8] = [
        ("prev_kv", wrong_prev_kv, 2, "prev_kv"),
        ("empty delete", delete_that_takes_a_revision_for_nothing, 1, "header.revision"),
        ("lost write", lost_write, 2, "header.revision"),
        // This takes as many writes as are needed to reach the revision that is read.
        ("compacted", compacted_revision_that_cannot_be_read, 14, "answer"),
        ("nested header", filled_header_of_a_nested_transaction, 1, "responses[0].header.revision"),
        ("more", limit_that_forgets_more, 3, "more"),
        ("error text", other_error, 1, "message"),
        ("stale read", stale_read, 3, "kvs[0]"),
    ];
    for (name, fault, requests_max, field) in faults {
        let failure = find(fault, Bytes::new()).await.expect_err(name);
        let (smallest, difference) = failure.smallest.as_ref().expect(name);
        assert!(smallest.requests.len() <= requests_max, "{name}: {failure}");
        assert!(difference.field.ends_with(field), "{name}: {failure}");
        assert!(failure.to_string().contains(&format!("seed {SEED}")), "{name}: {failure}");

        let again = find(fault, Bytes::new()).await.expect_err(name);
        assert_eq!(again.to_string(), failure.to_string(), "{name}: the same seed fails in the same way");
    }
}

#[tokio::test]
async fn a_store_that_holds_keys_is_left_alone() {
    let mut model = EtcdModel::new(Dialect::Etcd);
    let put = braid_proto::etcd::etcdserverpb::PutRequest { key: "mine".into(), ..Default::default() };
    model.respond(&KvOpRequest::Put(put)).unwrap();
    let rejected = DifferentialSession::open("full", model.clone(), Dialect::Etcd, limits(Bytes::new())).await.err();
    assert!(rejected.unwrap().to_string().contains("holds 1 keys"));
    let session = DifferentialSession::open("full", model, Dialect::Etcd, limits(PREFIX)).await.unwrap();
    let mut sessions = [session];
    run(&plan(500), &mut sessions, |_| ()).await.unwrap().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(sessions[0].target().get(b"mine").is_some());
}
