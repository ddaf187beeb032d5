//! What becomes of changes whose answer is lost.

use std::mem;

use braid_proto::etcd::etcdserverpb::{RangeResponse, ResponseOp};
use parking_lot::Mutex;
use tonic::Status;

use super::*;
use crate::tests::{FakeKv, serve_kv};

/// A cluster with a single key.
#[derive(Clone, Default)]
struct Cluster(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    kv: Option<KeyValue>,
    /// The next answer is lost.
    forgets: bool,
}

impl FakeKv for Cluster {
    fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let TxnRequest { compare, success, .. } = request;
        let mut held = self.0.lock();
        let now = held.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let succeeded = compare.iter().all(|compare| compare.target_union == Some(TargetUnion::ModRevision(now)));
        if succeeded {
            held.kv = success.into_iter().find_map(|op| match op.request {
                Some(Request::RequestPut(PutRequest { value, .. })) => {
                    Some(KeyValue { value, mod_revision: now + 1, ..KeyValue::default() })
                }
                _ => None,
            });
        }
        if mem::take(&mut held.forgets) {
            return Err(Status::unavailable("the connection is lost"));
        }
        let range = RangeResponse { kvs: held.kv.iter().cloned().collect(), ..RangeResponse::default() };
        let responses = vec![ResponseOp { response: Some(response_op::Response::ResponseRange(range)) }];
        Ok(TxnResponse { succeeded, responses, ..TxnResponse::default() })
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_answer_is_lost_does_not_count_as_somebody_elses() {
    let cluster = Cluster::default();
    let client = serve_kv(cluster.clone());
    let key = Bytes::from_static(b"k");
    let put = PutRequest { key: key.clone(), value: Bytes::from_static(b"old"), ..PutRequest::default() };
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    for (seen, request) in [(0, Request::RequestPut(put.clone())), (1, Request::RequestDeleteRange(delete))] {
        cluster.0.lock().forgets = true;
        assert!(change(&client, key.clone(), seen, request).await.expect("it answers"), "seen at {seen}");
    }
    let value = Bytes::from_static(b"new");
    cluster.0.lock().kv = Some(KeyValue { value, mod_revision: 9, ..KeyValue::default() });
    assert!(!change(&client, key, 0, Request::RequestPut(put)).await.expect("it answers"), "a client has put it");
}
