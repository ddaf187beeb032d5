//! Long reads of this replica's data, whether it leads or not: for hashes ([`crate::hash`]) and backups ([`crate::backup`]).
//!
//! 1. Wait until everything up to the revision is applied here ([`crate::frontier::wait_for`]).
//! 2. Wait for a place: only a few scans run at a time, because other work needs the disk too.
//! 3. Take an engine snapshot, and read it on a thread with low priority. This stops if the caller gives up or its time is up.
//!
//! A replica that lags, or whose region has changed, returns a refusal instead, because its result would not be comparable. One that
//! is applying a large delete says so while that advances, and its caller asks again (rule M8).

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use braid_host::at_low_priority;
use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse};
use braid_store_client::RequestContext;
use braid_store_core::pipeline::{delete_in_progress, timed_out};
use braid_store_core::view::Damaged;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use crate::engine::EngineSnapshot;
use crate::frontier;
use crate::read::CancelGuard;
use crate::region::{RegionPeer, etcd_error, refusal};
use crate::regions::RegionRegistry;
use crate::request_scope::RequestScope;

/// How often a read that waits looks for progress of large deletes. Less than the time that a replica check allows for catching up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub struct ReadParams {
    /// Internal keys. If neither end is set: the whole region.
    pub keys: KeyRange,
    /// The region's epoch, as the caller knows it.
    pub epoch: RegionEpoch,
    /// The replica must have everything up to this revision.
    pub revision: i64,
    /// Until when the caller waits.
    pub deadline: Instant,
    /// The context in which the replica catches up, with the time limit for that.
    pub catch_up: RequestContext,
    /// Limits how many reads run at the same time.
    pub permits: &'static Semaphore,
}

/// Calls `read` with a snapshot, the keys, and a function that says whether to continue.
///
/// # Errors
/// The response for the caller.
pub async fn read_snapshot<T, E, F>(
    regions: &RegionRegistry,
    region: Arc<RegionPeer>,
    params: ReadParams,
    read: F,
) -> Result<Result<T, E>, Box<RegionResponse>>
where
    T: Send + 'static,
    E: From<Damaged> + Send + 'static,
    F: FnOnce(&EngineSnapshot, &KeyRange, &dyn Fn() -> bool) -> Result<T, E> + Send + 'static,
{
    admit(&region, &params)?;
    let region = caught_up(regions, region, &params).await?;
    let Ok(Ok(place)) = timeout_at(params.deadline, params.permits.acquire()).await else {
        return Err(Box::new(refusal(timed_out("too many ranges are being read"))));
    };
    let cancel_guard = CancelGuard::default();
    let still_asked = cancel_guard.is_wanted_fn();
    let scan = move || {
        let _place = place;
        let go_on = || still_asked() && Instant::now() < params.deadline;
        now(&region, &params, |snapshot, range| read(snapshot, range, &go_on))
    };
    match at_low_priority(scan).await {
        Ok(found) => found,
        Err(error) => Err(Box::new(refusal(timed_out(&format!("the scan failed: {error}"))))),
    }
}

/// Returns the replica once it has everything up to the revision. If a raft snapshot brings that, another peer takes the place of the
/// first.
async fn caught_up(
    regions: &RegionRegistry,
    mut region: Arc<RegionPeer>,
    params: &ReadParams,
) -> Result<Arc<RegionPeer>, Box<RegionResponse>> {
    let id = region.id();
    loop {
        let is_here = tokio::select! {
            biased;
            is_here = frontier::wait_for(&region, params.revision, params.catch_up) => is_here,
            () = wait_delete_progress(&region, params.revision) => return Err(Box::new(refusal(delete_in_progress()))),
        };
        if !region.is_destroyed() {
            let behind = "this replica has not caught up to the revision yet";
            return if is_here { Ok(region) } else { Err(Box::new(refusal(timed_out(behind)))) };
        }
        region = regions.get(id).ok_or_else(|| Box::new(refusal(regions.missing(id))))?;
    }
}

/// Returns when a large delete at or below `revision` has advanced here, and is not complete.
async fn wait_delete_progress(region: &RegionPeer, revision: i64) {
    let before = region.data().pending_deletes_up_to(revision);
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let left = region.data().pending_deletes_up_to(revision);
        if !left.is_empty() && left != before {
            return;
        }
    }
}

fn now<T, E: From<Damaged>>(
    region: &RegionPeer,
    params: &ReadParams,
    read: impl FnOnce(&EngineSnapshot, &KeyRange) -> Result<T, E>,
) -> Result<Result<T, E>, Box<RegionResponse>> {
    let range = admit(region, params)?;
    let asked = RequestScope { epoch: params.epoch, keys: slice::from_ref(&range) };
    let found = region.with_read_view(asked, |data| Ok(read(&data.snapshot()?, &range)));
    found.map_err(|why| Box::new(why.response()))
}

/// The keys to read, if this replica can serve them.
fn admit(region: &RegionPeer, params: &ReadParams) -> Result<KeyRange, Box<RegionResponse>> {
    if region.is_damaged() {
        return Err(Box::new(etcd_error(error::CORRUPT)));
    }
    let range = match params.keys.start.is_empty() && params.keys.end.is_empty() {
        true => region.handle().region().range(),
        false => params.keys.clone(),
    };
    region.admit(RequestScope { epoch: params.epoch, keys: slice::from_ref(&range) })?;
    Ok(range)
}

#[cfg(test)]
mod tests {
    use braid_proto::id::RegionId;
    use braid_proto::key::user_key;
    use braid_proto::pb::{
        LockRange, LockRequest, LockRow, LockToken, RangeDelete, StoredLock, region_request, region_response,
    };
    use braid_rows::WriteBatch;

    use super::*;
    use crate::tests::{TestStore, until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn long_scan_sees_delete_range_progress() {
        static PLACES: Semaphore = Semaphore::const_new(1);
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        until("the region has a leader", async || region.leads()).await;
        // This lock keeps the read waiting, because its primary never answers.
        let ranges = vec![LockRange { start: user_key(b"k"), end: user_key(b"l"), exclusive: true }];
        let request = LockRequest { primary: user_key(b"a"), ranges, ..LockRequest::default() };
        let locked = store.call(1, region_request::Op::Lock(request)).await;
        assert!(matches!(locked.result, Some(region_response::Result::Lock(_))), "{locked:?}");
        let apply_chunk = |first_sub| {
            let (token, wipes) =
                (Some(LockToken::default()), vec![RangeDelete { first_sub, ..RangeDelete::default() }]);
            let lock = Some(StoredLock { token, revision: 900, wipes, ..StoredLock::default() });
            let rows = [LockRow { key: user_key(b"m"), token, lock }];
            region.data().apply(&[], &rows, &[], WriteBatch::default()).expect("applied");
        };
        let (keys, epoch) = (KeyRange::default(), RegionEpoch::default());
        let catch_up = RequestContext::internal(Duration::from_secs(30));
        let params =
            ReadParams { keys, epoch, revision: 1_000, deadline: catch_up.deadline(), catch_up, permits: &PLACES };
        apply_chunk(0);
        let mut read = Box::pin(caught_up(&store.regions, Arc::clone(&region), &params));
        assert!(futures::poll!(&mut read).is_pending());
        apply_chunk(256);
        assert_eq!(read.await.err(), Some(Box::new(refusal(delete_in_progress()))));
        drop(region);
        store.close().await;
    }
}
