//! Frees space in a store whose quota or disk is used up.
//!
//! 1. What is in memory is written to files, where it takes less space, because overwritten values are left out.
//! 2. If the files alone reach the quota, or the disk has no room, puts are refused. Deleted keys and compacted history still take space
//!    until RocksDB rewrites their files. It does that when more is written, but a full store accepts nothing more, and so would stay full.
//!    Therefore these files are rewritten here.
//!
//! The second step is much work for the disk. It is repeated only if something has changed since: at once after a compaction of revisions,
//! which may have been made for this purpose, otherwise after a rest that is long compared with the work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_rows::DB;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::compaction::{End, rewrite};
use crate::engine::{ATTACHED, Boundary, EVENTS, HISTORY, LATEST};
use crate::space::free_bytes;

mod dead;
mod deletes;
mod keep;
pub use dead::sweep;
pub use keep::keep;

/// The column families that take space.
const FAMILIES: [&str; 4] = [LATEST, HISTORY, EVENTS, ATTACHED];
const ROWS_IN_MEMORY: &str = "rocksdb.num-entries-active-mem-table";
const BYTES_IN_MEMORY: &str = "rocksdb.cur-size-all-mem-tables";
/// Minimum rest between two rewrites.
const REST_MIN: Duration = Duration::from_secs(2);
/// Rest, as a multiple of the time for the last rewrite.
const REST: u32 = 5;

/// Frees space in one store.
#[derive(Default)]
pub struct Reclaimer {
    state: Mutex<State>,
    stopped: AtomicBool,
}

/// What is known of the last rewrite.
#[derive(Default)]
struct State {
    under_way: bool,
    /// Files are not rewritten before this time.
    next: Option<Instant>,
    /// The compaction boundary and RocksDB's last write at that time.
    seen: Option<(i64, u64)>,
}

impl Reclaimer {
    /// Frees space in a store that refuses puts. All compacted history is dropped, even what is otherwise kept for open watches. See
    /// [`Self::reclaim`].
    pub fn reclaim_in_full(&self, db: &DB, boundary: &Boundary) -> bool {
        let value = boundary.get();
        let gone = boundary.let_go(value);
        if let Err(why) = &gone {
            tracing::warn!(why = why.0, "a full store could not drop compacted history; will try again");
        }
        self.reclaim(db, gone.is_ok().then_some(value))
    }

    /// Frees space in `db`. `full` is set if puts are refused: to the compaction boundary, which is the floor as well. Blocks on the disk.
    /// Returns whether files were rewritten.
    pub fn reclaim(&self, db: &DB, full: Option<i64>) -> bool {
        if std::mem::replace(&mut self.state.lock().under_way, true) {
            return false;
        }
        let made = write_down(db).and_then(|()| match full {
            Some(boundary) if self.is_worth_it(db, boundary) => self.rewrite(db, boundary).map(|()| true),
            _ => Ok(false),
        });
        self.state.lock().under_way = false;
        made.unwrap_or_else(|error| {
            tracing::warn!(%error, "no space was freed in a full store; will try again");
            false
        })
    }

    fn is_worth_it(&self, db: &DB, boundary: i64) -> bool {
        let (seen, now) = (Some((boundary, db.latest_sequence_number())), Instant::now());
        let mut state = self.state.lock();
        let compacted = state.seen.is_none_or(|(before, _)| before != boundary);
        let is_worth_it = compacted || (state.seen != seen && state.next.is_none_or(|next| next <= now));
        if is_worth_it {
            state.seen = seen;
        }
        is_worth_it
    }

    /// Lets the next rewrite begin without a rest, because deletes wait for it.
    fn end_rest(&self) {
        self.state.lock().next = None;
    }

    /// Ends a rewrite in progress after its current slice.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    fn rewrite(&self, db: &DB, boundary: i64) -> Result<(), braid_rows::Error> {
        let began = Instant::now();
        let mut has_room = true;
        for name in FAMILIES {
            match rewrite(db, name, boundary, &mut |_| !self.stopped.load(Ordering::Relaxed))? {
                End::Through => {}
                End::NoRoom => has_room = false,
                End::Stopped => return Ok(()),
            }
        }
        let mut state = self.state.lock();
        state.next = Some(Instant::now() + (began.elapsed() * REST).max(REST_MIN));
        if !has_room {
            // Files that were left as they are may fit later, even if nothing is written until then.
            state.seen = Some((boundary, 0));
        }
        Ok(())
    }
}

/// Writes what is in memory to files.
fn write_down(db: &DB) -> Result<(), braid_rows::Error> {
    db.spill()?;
    for name in FAMILIES {
        let family = db.cf_handle(name).expect("a family of the engine");
        let bytes = db.property_int_value_cf(family, BYTES_IN_MEMORY)?.unwrap_or(0);
        // After a flush that has failed, RocksDB takes no writes until it succeeds.
        let fits = free_bytes(db.path()).is_none_or(|free| free > bytes);
        if fits && db.property_int_value_cf(family, ROWS_IN_MEMORY)?.is_some_and(|rows| rows > 0) {
            db.flush_cf(family)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use braid_proto::pb::store_stats::Full;
    use braid_proto::pb::{region_request, region_response};
    use braid_scripts::dice::Dice;

    use super::*;
    use crate::engine::{Boundary, EngineOptions, Memtables, column_families};
    use crate::space::{Space, SpaceLimits};
    use crate::test_store::TestStore;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Bytes that cannot be compressed.
    fn noise(bytes: usize) -> Vec<u8> {
        Dice::new(1).bytes(bytes)
    }

    #[test]
    fn what_was_deleted_gives_its_bytes_back_though_nothing_more_is_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut options = braid_rows::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let engine = EngineOptions { block_cache_bytes: 4 << 20, memtable_bytes: 1 << 20 };
        let families = column_families(&engine, &Boundary::default());
        let db = DB::open_cf_descriptors(&options, dir.path(), families).expect("a database");
        let (memtables, reclaimer) = (Memtables::default(), Reclaimer::default());
        let files = || db.live_files().expect("readable").iter().map(|file| file.size as u64).sum::<u64>();
        assert_eq!(memtables.bytes(&db), 0, "empty memtables have no data, though they take memory");
        let latest = db.cf_handle(LATEST).expect("a family");
        let value = noise(100 << 10);
        for n in 0..4u8 {
            db.put_cf(latest, [n], &value).expect("written");
        }
        let held = memtables.bytes(&db);
        assert!((400 << 10..600 << 10).contains(&held), "{held} bytes for four times 100 KiB");
        assert!(!reclaimer.reclaim(&db, None), "only memory is in the way");
        assert_eq!(memtables.bytes(&db), 0, "it is in files now");
        assert!(files() >= 400 << 10);

        assert!(reclaimer.reclaim(&db, Some(0)));
        for n in 0..3u8 {
            db.delete_cf(latest, [n]).expect("written");
        }
        assert!(!reclaimer.reclaim(&db, Some(0)), "it rests");
        reclaimer.state.lock().next = None;
        assert!(reclaimer.reclaim(&db, Some(0)));
        assert!(files() < 150 << 10, "{} bytes for one value", files());
        assert!(reclaimer.reclaim(&db, Some(7)), "history below @7 may go now, and nobody waits for that");
        reclaimer.state.lock().next = None;
        assert!(!reclaimer.reclaim(&db, Some(7)), "nothing has changed");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_quota_is_left_by_a_delete_and_a_compaction_of_its_revision() {
        let store = TestStore::open(1);
        let dir = tempfile::tempdir().expect("a folder");
        let space = Space::new(dir.path().into(), SpaceLimits { quota_bytes: 4 << 20, free_bytes_min: 0 });
        let (reclaimer, db, boundary) = (Reclaimer::default(), store.host.db(), &store.shared.boundary);
        // As the heartbeat does.
        let look = || {
            space.refresh(space.measure(&store.host));
            if space.is_short() {
                match space.full() {
                    Full::Quota => reclaimer.reclaim_in_full(&db, boundary),
                    _ => reclaimer.reclaim(&db, None),
                };
            }
            space.takes_puts()
        };
        let value = noise(256 << 10);
        let put = async |key: usize| {
            let put = PutRequest { key: format!("k{key}").into(), value: value.clone().into(), ..Default::default() };
            let answer = store.call(1, region_request::Op::Put(put)).await;
            matches!(answer.result, Some(region_response::Result::Put(_)))
        };
        let begun = Instant::now();
        while !put(0).await {
            assert!(begun.elapsed() < LIMIT, "it does not lead");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for _ in 0..2 {
            let mut puts = 0;
            while look() {
                assert!(put(puts).await && puts < 100);
                puts += 1;
            }
            assert!(puts > 8, "full after {puts} puts");
            // One by one, because a region reads no more than some megabytes for one request.
            let mut revision = 0;
            for key in 0..puts {
                let delete = DeleteRangeRequest { key: format!("k{key}").into(), ..Default::default() };
                let deleted = store.call(1, region_request::Op::DeleteRange(delete)).await.result;
                let Some(region_response::Result::DeleteRange(deleted)) = deleted else { panic!("{deleted:?}") };
                revision = deleted.header.expect("a header").revision;
            }
            assert!(boundary.announce(revision));
            let looks = (0..10).take_while(|_| !look()).count();
            assert!(looks < 3, "puts are refused after {looks} looks");
        }
        store.close().await;
    }
}
