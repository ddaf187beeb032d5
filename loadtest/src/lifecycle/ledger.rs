//! The writes of a run, against which its gets, its events and the final keys are checked. Memory grows with the writes, not with the data.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

const VIOLATIONS_MAX: usize = 20;

/// An intact value, as a server returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ValueVersion {
    pub key: u64,
    pub write: u64,
    pub revision: i64,
}

/// What a cluster had at one revision. The fields are those of [`WriteLedger`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LedgerSnapshot {
    base_revision: i64,
    newest: BTreeMap<u64, ValueVersion>,
}

#[derive(Debug, Default)]
pub(super) struct WriteLedger {
    /// The first few.
    pub violations: Vec<String>,
    /// Of the newest event, or the revision before the run.
    pub last_revision: i64,
    /// The number of keys in acknowledged writes, and the highest revision of those.
    pub acknowledged_total: (u64, i64),
    /// The revision before the run. Keys that the run has not written must not be newer.
    base_revision: i64,
    /// By id.
    writes: BTreeMap<u64, LedgerWrite>,
    /// The highest acknowledged revision of each key.
    acknowledged: BTreeMap<u64, i64>,
    /// The last event of each key.
    newest: BTreeMap<u64, ValueVersion>,
}

#[derive(Debug, Default)]
struct LedgerWrite {
    keys: Vec<u64>,
    /// None: its outcome is unknown.
    revision: Option<i64>,
    /// The key and revision of each of its events.
    events: Vec<(u64, i64)>,
}

impl WriteLedger {
    pub fn new(base_revision: i64) -> Self {
        Self { base_revision, last_revision: base_revision, ..Self::default() }
    }

    /// For checking the pages of a restored cluster, at its newest revision.
    pub fn restored(LedgerSnapshot { base_revision, newest }: LedgerSnapshot) -> Self {
        Self { base_revision, newest, ..Self::default() }
    }

    /// Must be called before [`Self::check_events`], which discards the writes.
    pub fn contents_at(&self, last_revision: i64) -> LedgerSnapshot {
        let events = self.writes.iter().flat_map(|(&write, LedgerWrite { events, .. })| {
            events.iter().map(move |&(key, revision)| ValueVersion { key, write, revision })
        });
        let mut events: Vec<_> = events.filter(|event| event.revision <= last_revision).collect();
        events.sort_by_key(|event| event.revision);
        LedgerSnapshot {
            base_revision: self.base_revision,
            newest: events.into_iter().map(|event| (event.key, event)).collect(),
        }
    }

    /// Records a write before it is sent. Returns its id, which is never 0.
    pub fn begin_write(&mut self, keys: &[u64]) -> u64 {
        let id = self.writes.len() as u64 + 1;
        self.writes.insert(id, LedgerWrite { keys: keys.to_vec(), ..LedgerWrite::default() });
        id
    }

    pub fn acknowledge(&mut self, id: u64, revision: i64) {
        let write = self.writes.get_mut(&id).expect("the write has begun");
        write.revision = Some(revision);
        let (keys, newest) = self.acknowledged_total;
        self.acknowledged_total = (keys + write.keys.len() as u64, newest.max(revision));
        for &key in &write.keys {
            let highest = self.acknowledged.entry(key).or_default();
            *highest = revision.max(*highest);
        }
    }

    /// The oldest revision that a get may return if it starts now.
    pub fn revision_min(&self, key: u64) -> i64 {
        self.acknowledged.get(&key).copied().unwrap_or(0)
    }

    pub fn check_get(&mut self, key: u64, revision_min: i64, found: Option<ValueVersion>) {
        if !found.is_some_and(|found| found.key == key && found.revision >= revision_min) {
            self.report(format!("a get of key {key}, acknowledged at revision {revision_min}, returned {found:?}"));
        }
    }

    pub fn on_event(&mut self, event: Option<ValueVersion>) {
        let last = self.last_revision;
        let Some(event) = event else { return self.report(format!("the event after revision {last} is corrupt")) };
        if event.revision < last {
            self.report(format!("the event {event:?} came after revision {last}"));
        }
        self.last_revision = event.revision;
        self.newest.insert(event.key, event);
        match self.writes.get_mut(&event.write) {
            Some(write) => write.events.push((event.key, event.revision)),
            None => self.report(format!("the event {event:?} belongs to no write")),
        }
    }

    /// Checks that each write has one event for each key, at its revision. A failed write may have none. Returns the number of events.
    pub fn check_events(&mut self) -> u64 {
        let mut count = 0;
        for (id, write) in std::mem::take(&mut self.writes) {
            count += write.events.len() as u64;
            let Some(revision) = write.revision.or(write.events.first().map(|event| event.1)) else { continue };
            if !write.keys.iter().map(|&key| (key, revision)).eq(write.events.iter().copied()) {
                self.report(format!("write {id} has the wrong events: {write:?}"));
            }
        }
        count
    }

    /// Checks a page that was read at `last_revision`.
    pub fn check_page(&mut self, keys: Range<u64>, page: impl ExactSizeIterator<Item = Option<ValueVersion>>) {
        if page.len() as u64 != keys.end - keys.start {
            return self.report(format!("the range of keys {keys:?} has {} keys", page.len()));
        }
        for (key, found) in keys.zip(page) {
            let event = self.newest.get(&key).copied();
            let is_untouched = found.is_some_and(|found| found.key == key && found.revision <= self.base_revision);
            if !event.map_or(is_untouched, |event| found == Some(event)) {
                self.report(format!("key {key} is {found:?}, but its last event is {event:?}"));
            }
        }
    }

    fn report(&mut self, violation: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            eprintln!("VIOLATION: {violation}");
            self.violations.push(violation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Option<ValueVersion> = version(0, 1, 11);
    const SECOND: [Option<ValueVersion>; 2] = [version(0, 2, 12), version(1, 2, 12)];

    const fn version(key: u64, write: u64, revision: i64) -> Option<ValueVersion> {
        Some(ValueVersion { key, write, revision })
    }

    /// After an acknowledged put, and a transaction of unknown outcome.
    fn ledger(events: &[Option<ValueVersion>]) -> WriteLedger {
        let mut ledger = WriteLedger::new(10);
        let put = ledger.begin_write(&[0]);
        ledger.acknowledge(put, 11);
        ledger.begin_write(&[0, 1]);
        events.iter().for_each(|event| ledger.on_event(*event));
        ledger.check_events();
        ledger
    }

    #[test]
    fn a_restored_key_must_have_its_version_at_the_revision_of_the_backup() {
        let mut ledger = WriteLedger::new(10);
        for event in [FIRST, SECOND[0]] {
            ledger.begin_write(&[0]);
            ledger.on_event(event);
        }
        let violations = |revision| {
            [version(0, 0, 5), FIRST, SECOND[0]].map(|found| {
                let mut restored = WriteLedger::restored(ledger.contents_at(revision));
                restored.check_page(0..1, [found].into_iter());
                restored.violations.len()
            })
        };
        assert_eq!([10, 11, 12].map(violations), [[0, 1, 1], [1, 0, 1], [1, 1, 0]]);
    }

    #[test]
    fn lost_repeated_partial_reordered_and_foreign_events_are_violations() {
        let [one, other] = SECOND;
        for events in [&[FIRST][..], &[FIRST, one, other]] {
            assert!(ledger(events).violations.is_empty(), "{events:?}");
        }
        let foreign = version(0, 3, 13);
        for events in [&[][..], &[FIRST, FIRST], &[FIRST, one], &[one, other, FIRST], &[FIRST, None], &[FIRST, foreign]]
        {
            assert_eq!(ledger(events).violations.len(), 1, "{events:?}");
        }
    }

    #[test]
    fn missing_stale_corrupt_and_unannounced_values_are_violations() {
        let (stale, loaded) = (version(0, 0, 5), version(1, 0, 5));
        let pages = [&[FIRST, loaded][..], &[FIRST], &[stale, loaded], &[FIRST, None], &[FIRST, SECOND[1]]];
        let violations = pages.map(|page| {
            let mut ledger = ledger(&[FIRST]);
            ledger.check_page(0..2, page.iter().copied());
            ledger.check_get(0, ledger.revision_min(0), page[0]);
            ledger.violations.len()
        });
        assert_eq!(violations, [0, 1, 2, 1, 1]);
    }
}
