//! Short reads that have to wait for the disk. They run on other threads, many at a time, so that they delay neither the other requests of
//! their connection nor the other writes of their region.
//!
//! This happens only while waits are expected ([`braid_rows::DiskWaits`]). As long as the kernel has the files, a request reads them
//! itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::key::KeyRange;
use braid_proto::pb::RegionResponse;
use braid_proto::service::BoxFuture;
use braid_rows::WouldBlockReason;
use braid_store_client::trace::{self, RequestPhase};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::long_scan::spawn_with_permit;
use crate::engine::READERS_MAX;
use crate::region::RegionPeer;

/// Limits how many short reads of this process wait for disks at the same time. Further ones wait for a place until their time is up.
static PLACES: Semaphore = Semaphore::const_new(READERS_MAX);
/// A request for so many keys goes to another thread unchecked. Asking the caches for each key would cost more than that.
const MANY_KEYS: usize = 8;
/// After so many reads that the caches could not serve, only one in as many tries them.
const MISSES_IN_A_ROW: u32 = 8;

/// Runs `read` on this thread.
///
/// # Errors
/// It would probably have had to wait for the disk, or to pass over many deleted keys.
pub fn without_waiting<T>(region: &RegionPeer, read: impl FnOnce() -> T) -> Result<T, WouldBlockReason> {
    let found = match region.data().disk_waits().are_expected() {
        true => from_caches(region, read),
        false => braid_rows::try_nonblocking(false, read),
    };
    if matches!(found, Err(WouldBlockReason::Deletes)) {
        region.context().reads_hit_tombstones.store(true, Ordering::Relaxed);
    }
    found
}

/// Runs `read` on the caches alone. That takes most of a lookup's CPU. So while it keeps failing, it is tried only now and then, unless the
/// read would have to wait for a place.
fn from_caches<T>(region: &RegionPeer, read: impl FnOnce() -> T) -> Result<T, WouldBlockReason> {
    let misses = &region.context().cache_misses;
    let before = misses.fetch_add(1, Ordering::Relaxed);
    if before >= MISSES_IN_A_ROW && !before.is_multiple_of(MISSES_IN_A_ROW) && PLACES.available_permits() > 0 {
        return Err(WouldBlockReason::Files);
    }
    let found = braid_rows::try_nonblocking(true, read);
    if !matches!(found, Err(WouldBlockReason::Files)) {
        misses.store(0, Ordering::Relaxed);
    }
    found
}

/// Runs `read` on a thread that may wait for the disk, for a caller who waits for this long.
///
/// # Errors
/// It takes longer.
pub async fn from_disk<T: Send + 'static>(
    region: &Arc<RegionPeer>,
    waits: Duration,
    read: impl FnOnce(&RegionPeer) -> T + Send + 'static,
) -> Result<T, RegionResponse> {
    let _wait = trace::wait(RequestPhase::Read);
    let (readers, region) = (&region.context().read_pool, Arc::clone(region));
    let read = move || region.context().read_time.measure(|| region.data().disk_waits().serve_miss(|| read(&region)));
    spawn_with_permit(&PLACES, waits, read, |read| readers.run(read)).await
}

/// Whether further reads from the disk would have to queue.
pub fn are_readers_saturated() -> bool {
    PLACES.available_permits() == 0
}

/// Calls `serve`, with the time that is left, once the old records of `request` are in the caches. It is evaluated under its region's lock.
///
/// Nothing that is read here is used, so the order of writes is decided only when they take the lock (rules N1, O6).
pub fn once_cached<R: Send + 'static>(
    region: Arc<RegionPeer>,
    timeout: Duration,
    request: R,
    spans_of: fn(&R) -> Vec<KeyRange>,
    serve: impl FnOnce(Arc<RegionPeer>, Duration, R) -> BoxFuture<RegionResponse> + Send + 'static,
) -> BoxFuture<RegionResponse> {
    if !region.data().disk_waits().are_expected() {
        return serve(region, timeout, request);
    }
    let spans = spans_of(&request);
    let is_cached = spans.len() < MANY_KEYS && from_caches(&region, || region.data().warm(&spans, 1)).is_ok();
    if is_cached || !region.leads() {
        return serve(region, timeout, request);
    }
    Box::pin(trace::with_phases(move || async move {
        let begun = Instant::now();
        let warm = move |region: &RegionPeer| {
            // Each further thread takes a place too. Half of the free ones are left to other requests.
            let more = spans.len().saturating_sub(1).min(PLACES.available_permits() / 2);
            let permits = PLACES.try_acquire_many(more as u32);
            let threads = if permits.is_ok() { 1 + more } else { 1 };
            // If the data cannot be read, the evaluation finds that too, and reports it.
            _ = region.data().warm(&spans, threads);
        };
        match from_disk(&region, timeout, warm).await {
            Ok(()) => serve(region, timeout.saturating_sub(begun.elapsed()), request).await,
            Err(late) => late,
        }
    }))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use braid_proto::etcd::etcdserverpb::RangeRequest;
    use braid_proto::id::RegionId;
    use braid_proto::pb::region_response::Result as Answer;
    use braid_proto::pb::{ReadRequest, region_request};
    use futures::future::{join_all, poll_immediate};

    use super::*;
    use crate::engine::LATEST;
    use crate::tests::{TestStore, until};

    /// Too large for the record cache, and for sharing a block.
    const VALUE_BYTES: usize = 70_000;

    async fn count(store: &TestStore, key: &'static str, range_end: &'static str) -> i64 {
        let range =
            RangeRequest { key: key.into(), range_end: range_end.into(), serializable: true, ..Default::default() };
        let read = region_request::Op::Read(ReadRequest { range: Some(range), ..Default::default() });
        match store.call(1, read).await.result {
            Some(Answer::Range(response)) => response.count,
            other => panic!("{other:?}"),
        }
    }

    async fn revision(put: impl Future<Output = RegionResponse>) -> i64 {
        match put.await.result {
            Some(Answer::Put(put)) => put.header.expect("a header").revision,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_that_wait_for_the_disk_do_so_together_and_delay_no_others() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        let limit = Duration::from_secs(60);
        until("it leads", async || region.leads()).await;
        for key in ["a", "b", "c", "d", "e", "f", "g", "h", "i"] {
            revision(store.put(1, key, VALUE_BYTES)).await;
        }
        let db = region.data().database();
        db.flush_cf(db.cf_handle(LATEST).expect("a family")).expect("flushed");
        assert_eq!(count(&store, "a", "").await, 1);
        db.waits().expect_for(limit);
        {
            // The disk is busy with others.
            let busy = PLACES.acquire_many(64).await.expect("never closed");
            let mut reads = [("b", ""), ("d", "z")].map(|(key, end)| Box::pin(count(&store, key, end)));
            let mut put = pin!(revision(store.put(1, "c", 1)));
            for read in &mut reads {
                assert_eq!(poll_immediate(read).await, None);
            }
            assert_eq!(poll_immediate(&mut put).await, None);
            assert_eq!(count(&store, "a", "").await, 1);
            let (cached, new) = (revision(store.put(1, "a", 1)).await, revision(store.put(1, "aa", 1)).await);
            drop(busy);
            assert_eq!(join_all(reads).await, [1, 6]);
            assert!(put.await > cached.max(new), "they have passed it");
        }
        assert!(!region.is_damaged(), "a miss is no damage");

        // After many misses, even a read that needs no file is seldom tried on this thread. One hit ends that.
        region.context().cache_misses.store(MISSES_IN_A_ROW + 1, Ordering::Relaxed);
        let tried: Vec<bool> = (0..MISSES_IN_A_ROW + 1).map(|_| from_caches(&region, || ()).is_ok()).collect();
        assert_eq!(tried, [false, false, false, false, false, false, false, true, true]);

        let all = Arc::new(std::sync::Barrier::new(32));
        let meet = |all: Arc<std::sync::Barrier>| from_disk(&region, limit, move |_| _ = all.wait());
        assert!(join_all(std::iter::repeat_n(all, 32).map(meet)).await.iter().all(Result::is_ok));
        store.close().await;
    }
}
