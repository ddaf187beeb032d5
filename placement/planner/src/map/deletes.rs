//! What a region's reports show of its deletes.
//!
//! A delete copies values to the history, and the old rows stay in the store's files until RocksDB compacts them. Meanwhile the reported
//! size counts those values twice, although a split or a move would find no more data than before. [`DeleteGrowth`] estimates that part of
//! the size. [`LastDelete`] remembers a large delete after its end, because its events reach watches later.
//!
//! Both live in the memory of placement's leader, so a new leader knows nothing of earlier deletes.

use braid_proto::id::RegionId;
use braid_proto::pb::RunningDelete;

use super::{RegionMap, ReportedRegion};

/// After the number of keys has fallen, the reported size may rise for this long, because stores measure it less often.
const MEASURED_MS: u64 = 10_000;
/// A delete adds up to this many times the size of what it deletes: the old value, and a row for the deletion.
const COPIES_MAX: u128 = 2;
/// By how much the times at which regions report a delete, and proxies a delay, may differ from the real ones.
const REPORTED_MS: u64 = 5_000;
/// The events of a delete may take this long to arrive after its end, or [`DELIVERY_FACTOR`] times as long as the delete if that is more.
const DELIVERY_MS_MIN: u64 = 60_000;
const DELIVERY_FACTOR: u64 = 4;

/// How much a region has grown because of deletes.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeleteGrowth {
    /// The region's size and keys before its keys began to fall.
    bytes_before: u64,
    keys_before: u64,
    /// The fewest keys since then, and when they were first reported. A queue, whose keys rise and fall, soon stops lowering them.
    keys_min: u64,
    keys_min_ms: u64,
    /// The growth while the keys were falling, less what the region has shrunk since.
    grown_bytes: u64,
}

impl DeleteGrowth {
    pub fn new(reported: &ReportedRegion) -> Self {
        let (bytes_before, keys_before) = (reported.bytes, reported.keys);
        Self { bytes_before, keys_before, keys_min: keys_before, keys_min_ms: 0, grown_bytes: 0 }
    }

    /// Takes the region's next report. Starts again if the keys are back, the copies are gone, or the reports cannot be compared.
    pub fn update(&mut self, last: &ReportedRegion, next: &ReportedRegion, now_ms: u64) {
        let is_comparable = last.version() == next.version() && !last.keys_estimated && !next.keys_estimated;
        if !is_comparable || next.keys >= self.keys_before || next.bytes < self.bytes_before {
            *self = Self::new(next);
            return;
        }
        if next.keys < self.keys_min {
            (self.keys_min, self.keys_min_ms) = (next.keys, now_ms);
        }
        let is_deleting = next.running_delete.is_some() || now_ms.saturating_sub(self.keys_min_ms) <= MEASURED_MS;
        if is_deleting || next.bytes < last.bytes {
            self.grown_bytes = self.grown_bytes.saturating_add(next.bytes).saturating_sub(last.bytes);
        }
    }

    /// The part of the reported size that deletes have added. A slow delete lowers the reported keys only now and then, so the share of
    /// the keys that are gone counts too.
    pub fn bytes(&self, reported: &ReportedRegion) -> u64 {
        let gone = u128::from(self.keys_before.saturating_sub(reported.keys));
        let share = u128::from(self.bytes_before) * gone / u128::from(self.keys_before.max(1));
        let copied = u64::try_from(COPIES_MAX * share).unwrap_or(u64::MAX);
        copied.max(self.grown_bytes).min(reported.bytes.saturating_sub(self.bytes_before))
    }
}

/// The last large delete that a region has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastDelete {
    revision: i64,
    began_ms: u64,
    /// `None` while the region is applying it.
    ended_ms: Option<u64>,
}

impl LastDelete {
    /// The last delete after a report with `running`.
    pub fn after(last: Option<Self>, running: Option<RunningDelete>, now_ms: u64) -> Option<Self> {
        let Some(RunningDelete { revision, .. }) = running else {
            return last.map(|last| Self { ended_ms: last.ended_ms.or(Some(now_ms)), ..last });
        };
        let began_ms = last.filter(|last| last.revision == revision).map_or(now_ms, |last| last.began_ms);
        Some(Self { revision, began_ms, ended_ms: None })
    }

    /// Whether a watch that has waited for `waited_ms` began to wait during this delete, and its events can still be on their way.
    fn is_awaited(&self, waited_ms: u64, now_ms: u64) -> bool {
        let age_ms = |then_ms: u64| now_ms.saturating_sub(then_ms);
        let is_recent = |ended_ms: u64| {
            let delivery_ms = DELIVERY_MS_MIN.max(DELIVERY_FACTOR * ended_ms.saturating_sub(self.began_ms));
            age_ms(ended_ms) <= delivery_ms.min(waited_ms.saturating_add(REPORTED_MS))
        };
        waited_ms <= age_ms(self.began_ms) + REPORTED_MS && self.ended_ms.is_none_or(is_recent)
    }
}

impl RegionMap {
    /// The revision of the large delete that explains why watches have waited `waited_ms` for a region. The delete may have ended, or be in
    /// another region of the same leader's store, because a store sends the events of all its regions in one stream.
    pub fn awaited_delete(&self, region: RegionId, waited_ms: u64, now_ms: u64) -> Option<i64> {
        let store = self.store(self.region(region)?.leader_store()).filter(|store| store.is_up())?;
        let deletes = store.leaders.iter().filter_map(|id| self.regions.get(id)?.last_delete);
        deletes.filter(|delete| delete.is_awaited(waited_ms, now_ms)).map(|delete| delete.revision).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size without the growth by deletes, after each of these reports: second, bytes and keys.
    fn sizes(reports: &[(u64, u64, u64)]) -> Vec<u64> {
        let mut last = ReportedRegion::default();
        let mut growth = DeleteGrowth::new(&last);
        let size = |&(second, bytes, keys): &(u64, u64, u64)| {
            let next = ReportedRegion { bytes, keys, ..ReportedRegion::default() };
            growth.update(&last, &next, second * 1_000);
            last = next;
            bytes - growth.bytes(&last)
        };
        reports.iter().map(size).collect()
    }

    #[test]
    fn a_delete_does_not_raise_the_size_until_its_copies_are_gone() {
        let reports = [(0, 100, 50), (1, 400, 40), (3, 900, 25), (5, 990, 25), (600, 150, 25), (900, 50, 25)];
        assert_eq!(sizes(&reports), [100, 100, 100, 100, 100, 50]);
    }

    #[test]
    fn a_slow_delete_does_not_raise_the_size() {
        assert_eq!(sizes(&[(0, 100, 50), (60, 100, 40), (120, 125, 40), (180, 150, 25)]), [100; 4]);
    }

    #[test]
    fn puts_raise_the_size_after_a_delete() {
        assert_eq!(sizes(&[(0, 100, 50), (1, 110, 45), (60, 500, 45), (70, 600, 50)]), [100, 100, 480, 600]);
    }

    #[test]
    fn the_history_of_a_queue_raises_the_size() {
        let reports: Vec<_> =
            (0..1_000).map(|second| (second, 10 + second, if second == 0 { 9 } else { second % 2 })).collect();
        assert_eq!(sizes(&reports).last(), Some(&993));
    }

    #[test]
    fn a_delete_explains_only_a_wait_that_began_during_it_and_not_forever() {
        let running = Some(RunningDelete { revision: 7, keys_left: None });
        let reports = [(running, 100_000), (running, 105_000), (None, 110_000), (None, 115_000)];
        let last = reports.into_iter().fold(None, |last, (running, ms)| LastDelete::after(last, running, ms));
        let is_awaited = |(from, now): (u64, u64)| last.unwrap().is_awaited((now - from) * 1_000, now * 1_000);
        assert_eq!(
            [(101, 120), (101, 170), (101, 171), (90, 120), (120, 130)].map(is_awaited),
            [true, true, false, false, false]
        );
    }
}
