//! Gets deleted keys out of the way of reads. RocksDB steps over each of them until a compaction has dropped it, and starts one only for
//! those in files (`engine::options`). A quiet store may never write a file by itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_rows::{DB, LiveFile};
use braid_world::world;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::compaction::rewrite_file;
use crate::engine::LATEST;
use crate::region::Shared;

/// Fewer deletes are not worth a file.
const DELETES_MIN: u64 = 1_024;
/// The largest range of files that is rewritten for its deletes. RocksDB takes care of files that overlap more.
const REWRITTEN_BYTES_MAX: u64 = 96 << 20;
/// Time between two such flushes, because each may cause a compaction.
const REST: Duration = Duration::from_secs(5);

/// Flushes deletes when a read has stumbled over them, or revisions were compacted.
#[derive(Default)]
pub struct Deletes {
    /// The compaction boundary at the last attempt.
    boundary: i64,
    last: Option<(Instant, JoinHandle<()>)>,
}

impl Deletes {
    /// Call this about once a second.
    pub fn look(&mut self, db: Arc<DB>, shared: &Shared) {
        if db.disk().is_none()
            || self.last.as_ref().is_some_and(|(at, work)| at.elapsed() < REST || !work.is_finished())
        {
            return;
        }
        let before = std::mem::replace(&mut self.boundary, shared.boundary.get());
        if shared.reads_stumble.swap(false, Ordering::Relaxed) || before != self.boundary {
            let work = world::off_thread(move || {
                if let Err(error) = flush(&db) {
                    tracing::warn!(%error, "deleted keys could not be written to a file, so reads among them stay slow");
                }
            });
            self.last = Some((Instant::now(), work));
        }
    }

    /// Returns when the database is no longer in use.
    pub async fn end(self) {
        if let Some((_, work)) = self.last {
            _ = work.await;
        }
    }
}

fn flush(db: &DB) -> Result<(), braid_rows::Error> {
    db.spill()?;
    let latest = db.cf_handle(LATEST).expect("a family of the engine");
    let deletes = db.property_int_value_cf(latest, "rocksdb.num-deletes-active-mem-table")?;
    if deletes >= Some(DELETES_MIN) {
        db.flush_cf(latest)?;
    }
    // RocksDB moves a file that overlaps no other to the last level as it is, and leaves it there.
    let is_cheap = |file: &LiveFile| {
        let [start, end] = [&file.start_key, &file.end_key].map(|key| key.as_deref().unwrap_or_default());
        db.approximate_size_cf(latest, start, end) <= REWRITTEN_BYTES_MAX
    };
    let is_littered = |file: &LiveFile| file.num_deletions >= DELETES_MIN.max(file.num_entries / 4);
    let files = db.live_files()?.into_iter().filter(|file| file.column_family_name == LATEST);
    let worst = files.filter(is_littered).filter(is_cheap).max_by_key(|file| file.num_deletions);
    if let Some((file, db)) = worst.zip(db.disk())
        && !rewrite_file(db, file)?
    {
        tracing::warn!("the disk has no room to drop deleted keys, so reads among them stay slow");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use braid_rows::{Hindrance, IteratorMode, briefly};
    use rocksdb::perf;

    use super::*;
    use crate::test_store::TestStore;

    /// The rows that RocksDB steps over to find the head of a queue: on the thread of the connections, and once deletes are dropped.
    async fn steps_after(jobs: u32) -> [u64; 2] {
        let store = TestStore::open(1);
        let db = store.host.db();
        let latest = db.cf_handle(LATEST).unwrap();
        (0..=jobs).for_each(|key| db.put_cf(latest, key.to_be_bytes(), "job").unwrap());
        db.flush_cf(latest).unwrap();
        (0..jobs).for_each(|key| db.delete_cf(latest, key.to_be_bytes()).unwrap());
        db.spill().unwrap();
        let steps = || {
            perf::set_perf_stats(perf::PerfStatsLevel::EnableCount);
            let mut counted = perf::PerfContext::default();
            counted.reset();
            _ = briefly(false, || db.iterator_cf(latest, IteratorMode::Start).next());
            counted.metric(perf::PerfMetric::InternalDeleteSkippedCount)
                + counted.metric(perf::PerfMetric::InternalKeySkippedCount)
        };
        let littered = steps();
        flush(&db).unwrap();
        let found = [littered, steps()];
        store.close().await;
        found
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ten_times_as_many_deleted_rows_cost_a_read_the_same() {
        let (few, many) = (steps_after(3_000).await, steps_after(30_000).await);
        assert!(few == many && few[1] < few[0] / 100, "{few:?}, {many:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_read_gives_up_among_many_deletes_until_they_are_dropped() {
        let store = TestStore::open(1);
        let db = store.host.db();
        let latest = db.cf_handle(LATEST).unwrap();
        (0..10_000_u32).for_each(|key| db.delete_cf(latest, key.to_be_bytes()).unwrap());
        db.spill().unwrap();
        let read = || briefly(false, || db.iterator_cf(latest, IteratorMode::Start).count());
        assert_eq!(read(), Err(Hindrance::Deletes));
        store.shared.reads_stumble.store(true, Ordering::Relaxed);
        Deletes::default().look(Arc::clone(&db), &store.shared);
        let begun = Instant::now();
        while read() != Ok(0) {
            assert!(begun.elapsed() < Duration::from_secs(60), "they are still there");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        store.close().await;
    }
}
