//! The newest events of a cluster.
//!
//! - Each kind has its own room, so elections never push out the loss of a store.
//! - Kinds that come in storms are listed one by one at first. Further ones are counted, in one event for each step. So their room lasts
//!   for an hour, however many there are.
//! - Copies of a log can be merged in any order, and more than once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use braid_proto::pb::ClusterEvent;
use braid_proto::pb::cluster_event::Kind;

use crate::{STEP_MS, STEPS};

/// Events that are kept of each kind.
const KEPT: usize = 512;
/// So many events of a storm are listed one by one.
const BURST: u64 = 20;
/// After those, one in this time.
const SINGLE_EVERY_MS: u64 = 30_000;
const _: () = assert!(BURST + STEPS * STEP_MS / SINGLE_EVERY_MS + STEPS < KEPT as u64);
/// Texts are cut after this, so that a whole log fits into one message.
const TEXT_BYTES_MAX: usize = 300;

#[derive(Debug, Default)]
pub struct EventLog {
    kinds: BTreeMap<i32, EventRing>,
    /// Counts the changes of this copy.
    version: u64,
}

/// The events of one kind.
#[derive(Debug, Default)]
struct EventRing {
    /// Oldest first, each with the version of its last change.
    events: VecDeque<(ClusterEvent, u64)>,
    /// When a whole [`BURST`] is allowed again.
    rested_at_ms: u64,
}

impl EventLog {
    /// Adds an event that has its kind, time and term. `text` is only called if the event is listed by itself.
    pub fn record(&mut self, event: ClusterEvent, text: impl FnOnce() -> String) {
        self.version += 1;
        let ring = self.kinds.entry(event.kind).or_default();
        if ring.maybe_count(&event, self.version) {
            return;
        }
        let mut text = text();
        while text.len() > TEXT_BYTES_MAX {
            text.pop();
        }
        ring.insert(ClusterEvent { count: 1, number: self.version, text, ..event }, self.version);
    }

    /// Adds events of another copy.
    pub fn merge(&mut self, events: Vec<ClusterEvent>) {
        for event in events {
            let is_new = self.kinds.entry(event.kind).or_default().insert(event, self.version + 1);
            self.version += u64::from(is_new);
        }
    }

    /// Grows with every change of this copy.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The events that have changed after `version`, oldest first; all for 0.
    pub fn changed_after(&self, version: u64) -> Vec<ClusterEvent> {
        let changed = self.kinds.values().flat_map(|ring| &ring.events).filter(|(_, changed)| *changed > version);
        let mut events: Vec<ClusterEvent> = changed.map(|(event, _)| event.clone()).collect();
        events.sort_by_key(id);
        events
    }

    /// The events of one kind, newest first.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &ClusterEvent> {
        self.kinds.get(&i32::from(kind)).into_iter().flat_map(|ring| ring.events.iter().rev().map(|(event, _)| event))
    }
}

/// At most `limit` of `events`, newest first. Those that are left out are the oldest of the most frequent kinds.
pub fn newest(mut events: Vec<ClusterEvent>, limit: usize) -> Vec<ClusterEvent> {
    events.sort_by_key(|event| Reverse(id(event)));
    let mut counts = BTreeMap::<i32, usize>::new();
    let rank = |event: ClusterEvent| (*counts.entry(event.kind).and_modify(|count| *count += 1).or_default(), event);
    let mut ranked: Vec<(usize, ClusterEvent)> = events.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut kept: Vec<ClusterEvent> = ranked.into_iter().take(limit).map(|(_, event)| event).collect();
    kept.sort_by_key(|event| Reverse(id(event)));
    kept
}

impl EventRing {
    /// Adds `event` to the count of the newest one, if there is a storm. Returns whether it did.
    fn maybe_count(&mut self, event: &ClusterEvent, version: u64) -> bool {
        let Some(plural) = plural(event.kind()) else { return false };
        if self.rested_at_ms < event.at_ms + BURST * SINGLE_EVERY_MS {
            self.rested_at_ms = self.rested_at_ms.max(event.at_ms) + SINGLE_EVERY_MS;
            return false;
        }
        let Some((last, changed)) = self.events.back_mut() else { return false };
        if (last.term, last.at_ms / STEP_MS) != (event.term, event.at_ms / STEP_MS) {
            return false;
        }
        let common = |a: u64, b: u64| if a == b { a } else { 0 };
        last.region_id = common(last.region_id, event.region_id);
        last.store_id = common(last.store_id, event.store_id);
        last.other_store_id = common(last.other_store_id, event.other_store_id);
        last.count += 1;
        last.text = format!("{} {plural}", last.count);
        *changed = version;
        true
    }

    /// Returns whether `event` was new, or has counted more than was known.
    fn insert(&mut self, event: ClusterEvent, version: u64) -> bool {
        match self.events.binary_search_by_key(&id(&event), |(known, _)| id(known)) {
            Ok(at) if self.events[at].0.count >= event.count => return false,
            Ok(at) => self.events[at] = (event, version),
            Err(at) => self.events.insert(at, (event, version)),
        }
        if self.events.len() > KEPT {
            self.events.remove(self.least_needed());
        }
        true
    }

    /// The position of the oldest event. But a store that comes and goes all the time loses its own events first.
    fn least_needed(&self) -> usize {
        let Some((last, _)) = self.events.back().filter(|(last, _)| plural(last.kind()).is_none()) else { return 0 };
        let own = || (0..self.events.len()).filter(|at| self.events[*at].0.store_id == last.store_id);
        own().next().filter(|_| own().count() > BURST as usize).unwrap_or(0)
    }
}

/// Identifies an event, and orders it whatever the clocks of the leaders say.
fn id(event: &ClusterEvent) -> (u64, u64) {
    (event.term, event.number)
}

/// The name for several events of a kind that comes in storms.
fn plural(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Election => Some("region leader elections"),
        Kind::Handover => Some("region leader transfers"),
        Kind::Split => Some("splits"),
        Kind::Merge => Some("merges"),
        Kind::Move => Some("replica moves"),
        Kind::OperatorFailed => Some("failed operators; see `braid admin operator list --ended`"),
        Kind::Compaction => Some("compactions"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(log: &mut EventLog, kind: Kind, store_id: u64, at_ms: u64) {
        let event = ClusterEvent { kind: kind.into(), store_id, at_ms, term: 1, ..Default::default() };
        log.record(event, || "€".repeat(TEXT_BYTES_MAX));
    }

    #[test]
    fn an_hour_of_elections_is_counted_and_hides_no_lost_store() {
        let mut log = EventLog::default();
        record(&mut log, Kind::StoreDown, 7, 0);
        (0..10_000).for_each(|n| record(&mut log, Kind::Election, n % 3, n * 360));
        assert_eq!(log.of_kind(Kind::Election).map(|event| event.count).sum::<u64>(), 10_000);
        let shown = newest(log.changed_after(0), 10);
        assert_eq!((shown.len(), shown[9].kind(), shown[9].text.len()), (10, Kind::StoreDown, TEXT_BYTES_MAX));
        assert_eq!(shown[0].text, format!("{} region leader elections", shown[0].count));

        (10_000..20_000).for_each(|n| record(&mut log, Kind::Election, 1, n * 360));
        assert_eq!(log.changed_after(0).len(), KEPT + 1);
    }

    #[test]
    fn a_store_that_flaps_pushes_out_only_its_own_events() {
        let mut log = EventLog::default();
        record(&mut log, Kind::StoreSilent, 7, 0);
        (1..1_000).for_each(|n| record(&mut log, Kind::StoreSilent, 8, n));
        let all = log.changed_after(0);
        assert_eq!((all.len(), all[0].store_id, all[KEPT - 1].at_ms), (KEPT, 7, 999));
    }

    #[test]
    fn copies_agree_in_whatever_order_changes_arrive() {
        let (mut log, mut copy) = (EventLog::default(), EventLog::default());
        (0..30).for_each(|n| record(&mut log, Kind::Split, 1, n));
        let (first, version) = (log.changed_after(0), log.version());
        record(&mut log, Kind::Split, 1, 30);
        assert_eq!(log.changed_after(version).len(), 1);
        copy.merge(log.changed_after(version));
        copy.merge(first.clone());
        let version = copy.version();
        copy.merge(first);
        assert_eq!((copy.changed_after(0), copy.version()), (log.changed_after(0), version));
    }
}
