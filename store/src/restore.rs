//! Restores what a backup has for a region of an empty cluster: keys with their whole history as files of rows
//! ([`crate::engine::build_rows`]), everything else as transactions ([`Command::Restore`]). A full backup arrives as its `blocks`.
//!
//! Restored revisions are lower than all that the sequencer will assign next. A watch would miss them, so there must be none. Reads may
//! have been told that there is nothing up to a higher revision: every change of placement's leader raises the newest one, also in an empty
//! cluster. That does no harm, because the cluster continues above all revisions that were read before (`braid_proxy::restore`).

mod blocks;
pub mod used_leases;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::frozen_text::{NOT_RESTORED, WATCHED};
use braid_proto::pb::{EtcdError, RegionEpoch, RegionResponse, RestoreRequest, RestoredTxn, region_response};
use braid_proto::service::BoxFuture;
use braid_store_core::pipeline::Command;
use braid_world::world;
use prost::Message as _;
use tonic::Code;

use crate::engine::build_ingest_rows;
use crate::region::RegionPeer;
use crate::service::{ready, throttled};

pub fn serve(
    region: Arc<RegionPeer>,
    mut request: RestoreRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> BoxFuture<RegionResponse> {
    if let Some(keys) = request.keys {
        return Box::pin(blocks::serve(region, keys, request.once_more, epoch, timeout));
    }
    // Rows can be loaded only where there are no keys yet. If the request is repeated, its keys may already be there.
    // Only a leader makes the files.
    if request.by_key && !request.once_more && region.leads() {
        return load(region, request, epoch, timeout);
    }
    if request.by_key {
        request = by_revision(request.txns);
    }
    let first = request.txns.first().map_or(0, |txn| txn.revision);
    // A very large transaction comes in several parts.
    let is_late = region.data().frontier() > first && !request.again;
    if let Some(rejected) = rejection(&region, first, is_late) {
        return rejected;
    }
    // The region looks for changes that it already has only if there can be any.
    request.again &= region.data().frontier() >= first;
    let span_ok = holds_all(&region, &request);
    submit(region, Command::Restore(request), epoch, span_ok, timeout)
}

fn submit(
    region: Arc<RegionPeer>,
    command: Command,
    epoch: RegionEpoch,
    span_ok: bool,
    timeout: Duration,
) -> BoxFuture<RegionResponse> {
    let turn = region.context().flow.admit(timeout, || match &command {
        Command::Load(rows) => rows.encoded_len(),
        Command::Restore(request) => request.encoded_len(),
        _ => 0,
    });
    throttled(region, turn, move |region, reply| region.submit(command, epoch, span_ok, reply))
}

/// Serves a request whose keys were never here: converts them to rows first. Proxies check in this way whether a region is blank.
/// `Gate::Since0_8`: before, full backups arrive like this too.
fn load(
    region: Arc<RegionPeer>,
    request: RestoreRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> BoxFuture<RegionResponse> {
    let oldest = request.txns.iter().map(|txn| txn.revision).min().unwrap_or_default();
    if let Some(rejected) = rejection(&region, oldest, false) {
        return rejected;
    }
    let span_ok = holds_all(&region, &request);
    Box::pin(async move {
        let db = region.data().database();
        let made = world::off_thread(move || build_ingest_rows(&db, &request.txns)).await;
        match made.map_err(|error| error.to_string()).flatten() {
            Ok(rows) => submit(region, Command::Load(rows), epoch, span_ok, timeout).await,
            Err(why) => restore_error(format!("{NOT_RESTORED}{why}")),
        }
    })
}

/// Sorts the changes by revision instead, for keys that cannot be loaded as rows.
fn by_revision(by_key: Vec<RestoredTxn>) -> RestoreRequest {
    let mut txns = BTreeMap::<i64, RestoredTxn>::new();
    for RestoredTxn { revision, changes } in by_key {
        let txn = txns.entry(revision).or_insert_with(|| RestoredTxn { revision, changes: Vec::new() });
        txn.changes.extend(changes);
    }
    for txn in txns.values_mut() {
        txn.changes.sort_by_key(|change| change.sub);
    }
    RestoreRequest { txns: txns.into_values().collect(), again: true, ..RestoreRequest::default() }
}

fn holds_all(region: &RegionPeer, request: &RestoreRequest) -> bool {
    let range = region.handle().region().range();
    let mut changes = request.txns.iter().flat_map(|txn| &txn.changes);
    changes.all(|change| change.kv.as_ref().is_some_and(|kv| range.contains(&kv.key)))
}

/// The refusal if changes from `first` on can no longer be accepted: `is_late` says that there are newer ones already.
fn rejection(region: &RegionPeer, first: i64, is_late: bool) -> Option<BoxFuture<RegionResponse>> {
    let why = if is_late {
        "An earlier restore was not completed, or clients are using the cluster: restart with empty data \
         directories, and admit clients only after the restore completes"
            .to_owned()
    } else if region.follows().any() {
        format!("{WATCHED}: stop that client, and admit clients only after the restore completes")
    } else {
        return None;
    };
    let (id, applied) = (region.id(), region.data().frontier());
    Some(ready(restore_error(format!("braid: {id} can no longer accept @{first}: it has @{applied}. {why}"))))
}

fn restore_error(message: String) -> RegionResponse {
    let error = EtcdError { code: Code::FailedPrecondition as i32, message, ..Default::default() };
    RegionResponse { result: Some(region_response::Result::Error(error)), phases: None }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::id::RegionId;
    use braid_proto::key::user_key;
    use braid_proto::pb::{RestoredChange, region_request};

    use super::*;
    use crate::frontier::{self, FrontierCoverage};
    use crate::tests::{TestStore, until};

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn empty_region_can_be_restored_after_newer_read() {
        let test_store = TestStore::open(1);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        // Placement's leader may have changed before.
        until("it leads", async || {
            frontier::wait_until_covered(&region, 1_001, LIMIT).await == FrontierCoverage::Reached
        })
        .await;
        for (revision, key, by_key) in [(5, "a", true), (6, "b", false)] {
            let key = user_key(key.as_bytes());
            let kv = KeyValue { key, create_revision: revision, version: 1, ..KeyValue::default() };
            let change = RestoredChange { kv: Some(kv), ..RestoredChange::default() };
            let txns = vec![RestoredTxn { revision, changes: vec![change] }];
            let op = region_request::Op::Restore(RestoreRequest { txns, by_key, ..RestoreRequest::default() });
            let response = test_store.call(1, op).await.result;
            assert!(matches!(response, Some(region_response::Result::Restore(_))), "{response:?}");
        }
        test_store.close().await;
    }

    #[test]
    fn keys_with_their_past_are_put_in_order_of_revisions_for_those_who_need_it() {
        let txn = |revision, key: &'static str, sub| {
            let kv = Some(KeyValue { key: key.into(), ..KeyValue::default() });
            RestoredTxn { revision, changes: vec![RestoredChange { kv, sub, deleted: false }] }
        };
        let txns = vec![txn(3, "a", 1), txn(9, "a", 0), txn(2, "b", 0), txn(3, "b", 0)];
        let request = by_revision(txns);
        let keys = request.txns.iter().map(|txn| {
            let keys = txn.changes.iter().map(|change| change.kv.as_ref().expect("a key").key[0]).collect::<Vec<_>>();
            (txn.revision, keys)
        });
        assert_eq!(keys.collect::<Vec<_>>(), [(2, vec![b'b']), (3, vec![b'b', b'a']), (9, vec![b'a'])]);
        assert!(request.again && !request.by_key);
    }
}
