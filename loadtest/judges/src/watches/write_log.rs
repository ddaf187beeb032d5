//! What really happened at each revision, according to the writers. Every watch is judged by it.
//!
//! 1. A write is announced before it is sent. Because revisions follow real time, it takes a higher revision than any that a client had
//!    seen by then.
//! 2. It is reported once its outcome is certain; a writer retries until it is.
//! 3. So everything is known up to the lowest revision that had been seen before one of the unfinished writes. This part is *settled*: it
//!    no longer changes, and watches are judged by it.
//! 4. What no watch needs any more is forgotten.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::etcd::mvccpb::Event;
use braid_proto::etcd::mvccpb::event::EventType;
use bytes::Bytes;

use crate::HistoryTime;

/// The changes of one write, all at one revision.
#[derive(Debug, Clone, PartialEq)]
pub struct CommittedWrite {
    /// Just before it was sent.
    pub sent: HistoryTime,
    /// Just after its outcome was certain.
    pub certain: HistoryTime,
    /// The events that a watch with `prev_kv` must receive, in this order.
    pub events: Vec<Event>,
}

/// A write that is not finished.
#[derive(Debug)]
#[must_use = "what happened is not settled until the write's outcome is reported"]
pub struct UnfinishedWrite {
    number: u64,
    /// The newest revision seen before it was sent: it takes a higher one.
    floor: i64,
    sent: HistoryTime,
}

/// The history that watches are judged by.
#[derive(Debug, Default)]
pub struct WriteLog {
    happened: BTreeMap<i64, CommittedWrite>,
    /// Unfinished writes, by their floors and numbers.
    under_way: BTreeSet<(i64, u64)>,
    announced: u64,
    /// The newest revision that any client has seen. Inclusive. Never decreases.
    newest: i64,
    /// The first revision that is still known. Inclusive. Never decreases.
    begin: i64,
}

impl WriteLog {
    /// No write has been announced yet, and `now` is the newest revision.
    pub fn new(now: i64) -> Self {
        Self { newest: now, begin: now + 1, ..Self::default() }
    }

    /// Everything that happened after `base` and up to `last`, found out afterwards.
    pub fn known(base: i64, last: i64, happened: impl IntoIterator<Item = (i64, CommittedWrite)>) -> Self {
        Self { happened: happened.into_iter().collect(), newest: last, begin: base + 1, ..Self::default() }
    }

    /// Call this before a write is sent.
    pub fn begin_write(&mut self, sent: HistoryTime) -> UnfinishedWrite {
        self.announced += 1;
        self.under_way.insert((self.newest, self.announced));
        UnfinishedWrite { number: self.announced, floor: self.newest, sent }
    }

    /// Reports the outcome of a write: its revision with its events, or none if it did not take effect. Returns an error if that is a
    /// violation.
    pub fn report(
        &mut self,
        write: UnfinishedWrite,
        now: HistoryTime,
        took: Option<(i64, Vec<Event>)>,
    ) -> Result<(), String> {
        self.under_way.remove(&(write.floor, write.number));
        let Some((revision, events)) = took else { return Ok(()) };
        self.newest = self.newest.max(revision);
        let keys = |events: &[Event]| -> String {
            let keys = events.iter().filter_map(|event| event.kv.as_ref());
            keys.map(|kv| kv.key.escape_ascii().to_string()).collect::<Vec<_>>().join(", ")
        };
        if revision <= write.floor {
            let floor = write.floor;
            return Err(format!("@{revision} was given to a write of {} after @{floor} had been shown", keys(&events)));
        }
        if let Some(other) = self.happened.get(&revision) {
            return Err(format!("@{revision} was given to writes of {} and of {}", keys(&other.events), keys(&events)));
        }
        self.happened.insert(revision, CommittedWrite { sent: write.sent, certain: now, events });
        Ok(())
    }

    /// Everything at or below this revision is known. Inclusive.
    pub fn settled(&self) -> i64 {
        self.under_way.first().map_or(self.newest, |&(floor, _)| floor)
    }

    /// The newest revision that any client has seen.
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// The first revision that is still known.
    pub fn begin(&self) -> i64 {
        self.begin
    }

    /// The changes from one revision to another, both inclusive.
    pub fn between(&self, first: i64, last: i64) -> impl Iterator<Item = (i64, &CommittedWrite)> {
        // The range of a tree panics if its start is above its end.
        self.happened
            .range(first..=last.max(first))
            .filter(move |_| first <= last)
            .map(|(&revision, it)| (revision, it))
    }

    /// The newest revision up to `last` at which history can be compacted. Unless `deletes` is set, it is one at which nothing was deleted.
    pub fn fit_to_compact(&self, last: i64, deletes: bool) -> Option<i64> {
        let is_put = |event: &Event| event.r#type() == EventType::Put;
        let mut before = self.happened.range(..=last).rev();
        before.find(|(_, happened)| deletes || happened.events.iter().all(is_put)).map(|(&revision, _)| revision)
    }

    /// All known changes, newest first, settled or not.
    pub fn backwards(&self) -> impl Iterator<Item = (i64, &CommittedWrite)> {
        self.happened.iter().rev().map(|(&revision, it)| (revision, it))
    }

    /// The number of known writes.
    pub fn len(&self) -> usize {
        self.happened.len()
    }

    /// Whether no write is known.
    pub fn is_empty(&self) -> bool {
        self.happened.is_empty()
    }

    /// Forgets everything below a revision.
    pub fn forget(&mut self, below: i64) {
        if below > self.begin {
            self.happened = self.happened.split_off(&below);
            self.begin = below;
        }
    }
}

/// The key of an event; every event has one.
pub fn key(event: &Event) -> &Bytes {
    static NONE: Bytes = Bytes::new();
    event.kv.as_ref().map_or(&NONE, |kv| &kv.key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_below_every_write_under_way_is_settled() {
        let mut truth = WriteLog::new(10);
        assert_eq!((truth.settled(), truth.begin()), (10, 11));
        let slow = truth.begin_write(HistoryTime(1));
        let quick = truth.begin_write(HistoryTime(2));
        truth.report(quick, HistoryTime(3), Some((12, Vec::new()))).unwrap();
        assert_eq!((truth.settled(), truth.newest()), (10, 12), "the slow one may have taken 11");
        let later = truth.begin_write(HistoryTime(4));
        truth.report(slow, HistoryTime(5), None).unwrap();
        assert_eq!(truth.settled(), 12);
        truth.report(later, HistoryTime(6), Some((20, Vec::new()))).unwrap();
        assert_eq!(truth.settled(), 20);
        assert_eq!(truth.between(11, 19).map(|(revision, _)| revision).collect::<Vec<_>>(), [12]);
        assert_eq!(truth.between(21, 20).count(), 0);
        truth.forget(13);
        assert_eq!((truth.len(), truth.begin()), (1, 13));
    }

    #[test]
    fn revisions_follow_real_time_and_belong_to_one_write() {
        let mut truth = WriteLog::new(10);
        let [a, b, c] = [1, 2, 3].map(|at| truth.begin_write(HistoryTime(at)));
        truth.report(a, HistoryTime(4), Some((12, Vec::new()))).unwrap();
        assert!(
            truth.report(b, HistoryTime(5), Some((12, Vec::new()))).unwrap_err().contains("@12 was given to writes of")
        );
        assert!(
            truth.report(c, HistoryTime(6), Some((10, Vec::new()))).unwrap_err().contains("after @10 had been shown")
        );
    }
}
