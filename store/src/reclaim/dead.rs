//! Gives back the space of replicas that have left, and of deletes that are compacted. Only the files of their ranges are rewritten, slice
//! by slice.
//!
//! What has left is not recorded: it is whatever the files hold between the replicas that are here. So a restart forgets nothing. A rewrite
//! changes no row that a reader can see, so a range may come back into use meanwhile. Deleting whole files would be cheaper, but would take
//! rows from engine snapshots.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::{DataRange, Host};
use braid_rows::DB;
use braid_world::world;
use tokio::sync::watch;
use tokio::time::timeout;

use super::write_down;
use crate::compaction::{AFTER_ALL_KEYS, End, rewrite_dead};
use crate::engine::{EVENTS, HISTORY, LATEST, data_ranges};
use crate::regions::Regions;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_secs(5);
/// While no replica comes or goes and no delete is compacted, rounds are skipped: twice as many each time, up to so many.
const SKIPPED_MAX: u32 = 64;
/// Less than this in the dead ranges of a column family is left to RocksDB.
const DEAD_BYTES_MIN: u64 = 1 << 20;
/// After a slice, the disk is left to clients for so many times as long as the slice took. Only as long if space is short.
const REST: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(2);
/// A store with room that uses this many per cent of its CPU postpones so many rounds in a row: ten minutes. It is giving replicas away
/// to get relief, and would flush and rewrite after each.
const SATURATED_PERCENT: u32 = 90;
const POSTPONED_MAX: u32 = 120;

/// Runs until `stop` is set. While there is room, each round waits for `delay` more, so that a region's replicas seldom rewrite at once.
#[allow(clippy::disallowed_methods, reason = "a simulation has no files to rewrite")]
pub async fn sweep(host: Arc<Host>, regions: Arc<Regions>, delay: Duration, mut stop: watch::Receiver<bool>) {
    let mut sweeper = Sweeper::default();
    while host.db().disk().is_some() && timeout(INTERVAL, stop.changed()).await.is_err() {
        let is_short = !regions.shared().space.admission().leaders;
        if sweeper.postpones(regions.shared().busy_percent_max.swap(0, Ordering::Relaxed), is_short) {
            continue;
        }
        if !is_short && timeout(delay, stop.changed()).await.is_ok() {
            return;
        }
        let (db, regions, stop) = (host.db(), Arc::clone(&regions), stop.clone());
        let round = world::off_thread(move || {
            let mut go_on = |took: Duration| {
                std::thread::sleep((took * if is_short { 1 } else { REST }).min(REST_MAX));
                !*stop.borrow()
            };
            if let Err(error) = sweeper.round(&db, &regions, &mut go_on) {
                tracing::warn!(%error, "the space of removed data was not given back; will try again");
            }
            sweeper
        });
        // Otherwise the runtime ends.
        let Ok(next) = round.await else { return };
        sweeper = next;
    }
}

#[derive(Default)]
struct Sweeper {
    /// The keys without a replica here, at the last round.
    gaps: Vec<Range<Vec<u8>>>,
    /// Ranges with compacted deletes that are not rewritten yet.
    deleted: Vec<DataRange>,
    /// Rounds since either has changed.
    unchanged: u32,
    /// Rounds that were postponed in a row.
    postponed: u32,
}

impl Sweeper {
    fn postpones(&mut self, busy_percent: u32, is_short: bool) -> bool {
        let postpones = busy_percent >= SATURATED_PERCENT && !is_short && self.postponed < POSTPONED_MAX;
        self.postponed = if postpones { self.postponed + 1 } else { 0 };
        postpones
    }

    fn round(
        &mut self,
        db: &DB,
        regions: &Regions,
        go_on: &mut dyn FnMut(Duration) -> bool,
    ) -> Result<(), braid_rows::Error> {
        let (mut held, mut has_news) = (Vec::new(), false);
        for region in regions.all() {
            let ranges = data_ranges(&region.handle().region());
            if region.data().take_compacted_deletes() {
                self.deleted.retain(|known| !ranges.contains(known));
                self.deleted.extend_from_slice(&ranges);
                has_news = true;
            }
            held.extend(ranges);
        }
        has_news |= std::mem::replace(&mut self.gaps, gaps(&held, LATEST)) != self.gaps;
        self.unchanged = if has_news { 0 } else { self.unchanged + 1 };
        if has_news {
            write_down(db)?;
        } else if !self.unchanged.is_power_of_two() && !self.unchanged.is_multiple_of(SKIPPED_MAX) {
            return Ok(());
        }
        let Some(files) = db.disk() else { return Ok(()) };
        for family in [HISTORY, LATEST, EVENTS] {
            let handle = db.cf_handle(family).expect("a family of the engine");
            let dead = [gaps(&held, family), of_family(&self.deleted, family)].concat();
            let bytes: u64 = dead.iter().map(|dead| db.approximate_size_cf(handle, &dead.start, &dead.end)).sum();
            if bytes >= DEAD_BYTES_MIN {
                match rewrite_dead(files, family, &dead, regions.shared().boundary.floor(), go_on)? {
                    End::Through => {}
                    End::NoRoom => continue,
                    End::Stopped => break,
                }
            }
            self.deleted.retain(|range| range.cf != family);
        }
        self.deleted.retain(|range| matches!(range.cf, HISTORY | LATEST | EVENTS));
        Ok(())
    }
}

fn of_family(ranges: &[DataRange], family: &str) -> Vec<Range<Vec<u8>>> {
    let end = |range: &DataRange| if range.end.is_empty() { AFTER_ALL_KEYS.to_vec() } else { range.end.clone() };
    ranges.iter().filter(|range| range.cf == family).map(|range| range.start.clone()..end(range)).collect()
}

/// The keys of `family` that are in none of the `held` ranges.
fn gaps(held: &[DataRange], family: &str) -> Vec<Range<Vec<u8>>> {
    let mut held = of_family(held, family);
    held.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    held.push(AFTER_ALL_KEYS.to_vec()..AFTER_ALL_KEYS.to_vec());
    let (mut gaps, mut covered) = (Vec::new(), Vec::new());
    for range in held {
        if covered < range.start {
            gaps.push(covered.clone()..range.start);
        }
        covered = covered.max(range.end);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use braid_proto::id::RegionId;
    use braid_proto::key::user_key;
    use braid_proto::pb::{Change, TxnEffect};
    use braid_rows::WriteBatch;
    use braid_scripts::dice::Dice;

    use super::*;
    use crate::test_store::TestStore;

    /// Mebibytes in files after a round.
    fn swept(store: &TestStore) -> u64 {
        Sweeper::default().round(&store.host.db(), &store.regions, &mut |_| true).unwrap();
        store.host.data_bytes() >> 20
    }

    #[test]
    fn a_saturated_store_with_room_sweeps_seldom() {
        let rounds = |busy_percent, is_short| {
            let mut sweeper = Sweeper::default();
            (0..300).filter(|_| !sweeper.postpones(busy_percent, is_short)).count()
        };
        assert_eq!([rounds(100, false), rounds(100, true), rounds(50, false)], [2, 300, 300]);
    }

    #[test]
    fn gaps_lie_between_and_around_what_is_held() {
        let held = |start: &str, end: &str| DataRange { cf: LATEST, start: start.into(), end: end.into() };
        let found = gaps(&[held("m", ""), held("b", "c"), held("c", "e")], LATEST);
        assert_eq!(found, [Vec::new()..b"b".to_vec(), b"e".to_vec()..b"m".to_vec()]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_space_of_a_replica_that_has_left_comes_back() {
        let store = TestStore::open(0);
        let (db, value) = (store.host.db(), Dice::new(1).bytes(1 << 20));
        let latest = db.cf_handle(LATEST).unwrap();
        (0..4).for_each(|key| db.put_cf(latest, [b'a', key], &value).unwrap());
        assert_eq!(swept(&store), 4, "rows that are not deleted stay, as those of an arriving replica must");
        let mut batch = WriteBatch::new();
        batch.delete_range_cf(latest, vec![b'a'], vec![b'a', 3]);
        db.write(batch).unwrap();
        assert_eq!(swept(&store), 1);
        store.close().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_space_of_a_delete_comes_back_with_its_compaction() {
        let store = TestStore::open(1);
        let apply = |revision, keys: u8, change: Change| {
            let changes = (0..keys).map(|key| Change { key: user_key(&[b'a', key]), ..change.clone() }).collect();
            let txns = [TxnEffect { revision, changes, subs: Vec::new() }];
            store.regions.get(RegionId(1)).unwrap().data().apply(&txns, &[], &[], WriteBatch::new()).unwrap();
            write_down(&store.host.db()).unwrap();
        };
        let value = Dice::new(1).bytes(1 << 20).into();
        apply(2, 4, Change { value, create_revision: 2, version: 1, ..Change::default() });
        apply(3, 3, Change { supersedes: 2, delete: true, ..Change::default() });
        assert!(swept(&store) >= 4);
        store.shared.boundary.raise(3).unwrap();
        assert_eq!(swept(&store), 1);
        store.close().await;
    }
}
