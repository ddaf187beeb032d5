//! Short reads that need the disk. They delay neither the other requests of their connection nor the other writes of their region.
//!
//! 1. A read is tried on the request's thread without waiting. A miss starts the disk read.
//! 2. It is repeated there after the other requests that are ready. On a fast disk, a whole batch thus needs no other thread.
//! 3. If it misses again, it goes to a thread that may wait.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::key::KeyRange;
use braid_proto::pb::RegionResponse;
use braid_proto::service::BoxFuture;
use braid_rows::Hindrance;
use braid_store_client::deadline::request_timeout;
use braid_store_client::trace::{self, Phase};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::at_length::or_timeout;
use crate::engine::DISK_READS_MAX;
use crate::region::RegionPeer;

/// Limits how many short reads of this process wait for disks at the same time. Further ones wait for a place until their time is up.
static PLACES: Semaphore = Semaphore::const_new(DISK_READS_MAX);

/// Where a read is tried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// On the request's thread, without a place.
    First,
    /// On the request's thread, with a place.
    Repeated,
    /// On a thread that may wait.
    Blocking,
}

impl Attempt {
    /// Runs `read` on this thread.
    ///
    /// # Errors
    /// It must not block, and would have had to wait for the disk or to pass over many deleted keys.
    pub fn run<T>(self, region: &RegionPeer, read: impl FnOnce() -> T) -> Result<T, Hindrance> {
        let found = match self {
            // Even starting a read blocks once the device's queue is full.
            Self::First => braid_rows::briefly(PLACES.available_permits() == 0, read),
            Self::Repeated => braid_rows::briefly(false, read),
            Self::Blocking => Ok(read()),
        };
        if matches!(found, Err(Hindrance::Deletes)) {
            region.shared().reads_stumble.store(true, Ordering::Relaxed);
        }
        found
    }
}

/// A read whose first attempt has failed. It has a place if one was free, and then that attempt has started a disk read.
pub struct Miss(Option<SemaphorePermit<'static>>);

impl Miss {
    /// Call this right after the attempt.
    pub fn register() -> Self {
        Self(PLACES.try_acquire().ok())
    }

    /// Repeats `read` until it has a result, for a caller who waits for this long. A blocking attempt must have one.
    ///
    /// # Errors
    /// It takes longer.
    pub async fn repeat<T: Send + 'static>(
        self,
        region: &Arc<RegionPeer>,
        waits: Duration,
        mut read: impl FnMut(&RegionPeer, Attempt) -> Option<T> + Send + 'static,
    ) -> Result<T, RegionResponse> {
        let _wait = trace::wait(Phase::Read);
        let mut place = self.0;
        let done = async move {
            if place.is_none() {
                place = timeout(request_timeout(), PLACES.acquire()).await?.ok();
                if let Some(found) = read(region, Attempt::Repeated) {
                    return Ok(Ok(found));
                }
            }
            tokio::task::yield_now().await;
            if let Some(found) = read(region, Attempt::Repeated) {
                return Ok(Ok(found));
            }
            let (readers, region) = (&region.shared().readers, Arc::clone(region));
            let blocking = move || {
                let _place = place;
                read(&region, Attempt::Blocking).expect("a blocking read does not miss")
            };
            Ok(readers.run(blocking).await)
        };
        or_timeout(waits, std::pin::pin!(done)).await
    }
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
    let spans = spans_of(&request);
    let warm = move |region: &RegionPeer, attempt: Attempt| {
        // Each further disk read takes a place too. Half of the free ones are left to other requests.
        let more =
            || PLACES.try_acquire_many(spans.len().saturating_sub(1).min(PLACES.available_permits() / 2) as u32).ok();
        let places = (attempt == Attempt::Blocking).then(more).flatten();
        let reads_max = 1 + places.as_ref().map_or(0, SemaphorePermit::num_permits);
        // If the data cannot be read, the evaluation finds that too, and reports it.
        attempt.run(region, || _ = region.data().warm(&spans, reads_max)).ok()
    };
    if warm(&region, Attempt::First).is_some() || !region.leads() {
        return serve(region, timeout, request);
    }
    let miss = Miss::register();
    Box::pin(trace::with_phases(move || async move {
        let begun = Instant::now();
        match miss.repeat(&region, timeout, warm).await {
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
            Some(Answer::Range(answer)) => answer.count,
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
        braid_rows::disable_nowait_reads();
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

        let thread = |_: &RegionPeer, _: Attempt| Some(std::thread::current().id());
        let repeated_on = Miss::register().repeat(&region, limit, thread).await.ok();
        assert_eq!(repeated_on, Some(std::thread::current().id()), "a block that has arrived needs no other thread");

        let all = Arc::new(std::sync::Barrier::new(32));
        let meet = |all: Arc<std::sync::Barrier>| {
            Miss::register()
                .repeat(&region, limit, move |_, attempt| (attempt == Attempt::Blocking).then(|| all.wait()))
        };
        assert!(join_all(std::iter::repeat_n(all, 32).map(meet)).await.iter().all(Result::is_ok));
        store.close().await;
    }
}
