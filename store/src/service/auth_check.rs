//! Rejects requests that outdated permissions have authorised (rules A1, A2).
//!
//! | Request | Checked |
//! |---|---|
//! | a write | by the sequencer, before it assigns a number (`region::effects`), against the last change that may have taken a right away; after a refusal also on arrival |
//! | a read, or a follower's question for its reads | on arrival, against the newest version that this process has heard of; and again before it is answered, when this process has heard the version in the read's bound |
//! | a keep-alive | only on arrival, because it needs no revision; its proxy takes a bound if authentication is enabled |
//!
//! The other steps of a transaction or a revocation are never rejected, because they may follow its commit point.

use std::sync::Arc;

use braid_placement_client::RevisionClient;
use braid_proto::pb::region_request::Op;
use braid_proto::pb::{RegionRequest, RegionResponse, region_response};
use braid_proto::service::BoxFuture;
use braid_proto::span::txn_writes;
use braid_store_client::read_revision::outdated_auth;
use braid_world::sabotage;

use super::ready;

/// Calls `serve` unless the request's permissions are outdated, and withholds the response to a read if they turn out to be.
pub fn serve(
    sequencer: &Arc<RevisionClient>,
    request: RegionRequest,
    serve: impl FnOnce(RegionRequest) -> BoxFuture<RegionResponse>,
) -> BoxFuture<RegionResponse> {
    let (Some(version), Some(op)) = (request.auth_version, &request.op) else { return serve(request) };
    // The proxy may have learned of a change before this process, and serializable reads must not see its writes without that.
    sequencer.observe_auth_version(version);
    let is_read = match op {
        Op::Read(_) => true,
        Op::Frontier(question) if question.newest => true,
        Op::Txn(txn) => !txn_writes(txn),
        Op::Put(_) | Op::DeleteRange(_) | Op::Decide(_) | Op::GrantLease(_) | Op::KeepLease(_) => false,
        _ => return serve(request),
    };
    let needs_number = !is_read && !matches!(op, Op::KeepLease(_));
    if needs_number && version >= sequencer.writable_auth_version() {
        return serve(request);
    }
    if let Some(rejection) = rejection(sequencer, version) {
        return ready(rejection);
    }
    if !is_read {
        return serve(request);
    }
    let (response, sequencer) = (serve(request), Arc::clone(sequencer));
    Box::pin(async move {
        let response = response.await;
        if matches!(response.result, Some(region_response::Result::Refusal(_))) {
            return response;
        }
        rejection(&sequencer, version).unwrap_or(response)
    })
}

fn rejection(sequencer: &RevisionClient, version: u64) -> Option<RegionResponse> {
    sabotage!(A2, return None);
    if version >= sequencer.auth_version() {
        return None;
    }
    sequencer.refresh_auth_version();
    Some(RegionResponse { result: Some(region_response::Result::Error(outdated_auth())), phases: None })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
    use braid_proto::pb::ReadRequest;
    use braid_proto::pb::region_response::Result as Answer;
    use braid_proto::service::RegionService;

    use super::*;
    use crate::service::LocalRegions;
    use crate::tests::{EPOCH, TestStore, until};

    async fn call(store: &TestStore, op: Op, version: u64) -> Answer {
        let request = RegionRequest {
            region_id: 1,
            epoch: Some(EPOCH),
            timeout_ms: 5_000,
            op: Some(op),
            auth_version: Some(version),
            ..RegionRequest::default()
        };
        LocalRegions::new(Arc::clone(&store.regions)).call(request).await.result.expect("a result")
    }

    #[tokio::test]
    async fn change_that_only_the_sequencer_knows_stops_writes_and_reads() {
        let store = TestStore::open(1);
        let put =
            |value: &'static str| Op::Put(PutRequest { key: "k".into(), value: value.into(), ..Default::default() });
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        let get = Op::Read(ReadRequest { range: Some(range), ..ReadRequest::default() });
        let outdated = Answer::Error(outdated_auth());
        until("the region has a leader", async || matches!(call(&store, put("old"), 0).await, Answer::Put(_))).await;

        store.auth_version.store(1, Ordering::SeqCst);
        let first = call(&store, put("forbidden"), 0).await;
        assert!(matches!(first, Answer::Refusal(_)) || first == outdated, "{first:?}");
        assert_eq!(call(&store, put("forbidden"), 0).await, outdated);

        store.auth_version.store(2, Ordering::SeqCst);
        assert_eq!(call(&store, get.clone(), 1).await, outdated);
        let Answer::Range(read) = call(&store, get, 2).await else { panic!("the permissions are current") };
        assert_eq!(read.kvs[0].value, "old");
        let Answer::Put(written) = call(&store, put("new"), 2).await else { panic!("the permissions are current") };
        assert_eq!(written.header.expect("a header").revision, read.kvs[0].mod_revision + 1, "there is no hole");
        store.close().await;
    }

    #[tokio::test]
    async fn write_passes_although_another_proxy_has_a_version_that_the_sequencer_does_not_require() {
        let store = TestStore::open(1);
        let put = Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        until("a put passes", async || matches!(call(&store, put.clone(), 0).await, Answer::Put(_))).await;
        store.context.sequencer.observe_auth_version(1);
        assert!(matches!(call(&store, put, 0).await, Answer::Put(_)));
        store.close().await;
    }

    #[tokio::test]
    async fn version_that_a_recovery_has_lost_is_forgotten() {
        let store = TestStore::open(1);
        store.context.sequencer.observe_auth_version(9);
        let put = Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        until("a put passes", async || matches!(call(&store, put.clone(), 0).await, Answer::Put(_))).await;
        assert_eq!(store.context.sequencer.auth_version(), 0);
        store.close().await;
    }
}
