//! The keys of one writer, which no other client writes to, and writes whose outcome can always be found out.
//!
//! 1. Each write puts one of its keys as a *guard*, and takes effect only if the guard still is as its writer knows it.
//! 2. If there is no answer, the writer puts the guard again on the same condition. One of the two attempts has taken effect, and the other
//!    never will: the guard's value shows which one, and its revision shows when.

use std::collections::HashMap;

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use super::context::ChurnPhase;

/// Keys of each writer in each area.
pub const KEYS: u64 = 3;
/// Size of a value that makes responses so large that they are split into fragments.
const LARGE: usize = 50_000;

/// The current records of one writer's keys.
#[derive(Debug)]
pub struct WriterKeys {
    writer: u32,
    areas: Vec<Bytes>,
    records: HashMap<Bytes, KeyValue>,
    values: u64,
    random: Random,
}

/// One attempt to change something, all at one revision.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteAttempt {
    /// Keys with their new values, in this order; none: the key is deleted.
    changes: Vec<(Bytes, Option<Bytes>)>,
    /// One of the keys that are put.
    guard: Bytes,
}

/// The name of one writer's key in an area.
pub fn name(area: &Bytes, writer: u32, number: u64) -> Bytes {
    [&area[..], format!("{writer:03}.{number}").as_bytes()].concat().into()
}

impl WriterKeys {
    /// The keys of a writer, with their existing records.
    pub fn new(writer: u32, areas: &[Bytes], there: impl IntoIterator<Item = KeyValue>, seed: u64) -> Self {
        let records = there.into_iter().map(|record| (record.key.clone(), record));
        let random = Random::new(seed, u64::from(writer));
        Self { writer, areas: areas.to_vec(), records: records.collect(), values: 0, random }
    }

    /// The next write. Half of the writers use the calm areas, the others the busy ones.
    pub fn draw(&mut self, phase: &ChurnPhase) -> WriteAttempt {
        let busy = self.writer.is_multiple_of(2);
        let areas = (0..self.areas.len()).filter(|&area| phase.busy[area] == busy);
        let areas: Vec<usize> = areas.collect();
        let area = match areas.len() as u64 {
            0 => self.random.below(self.areas.len() as u64) as usize,
            count => areas[self.random.below(count) as usize],
        };
        let number = self.random.below(KEYS);
        let guard = self.key(area, number);
        let mut changes = vec![(guard.clone(), Some(self.value(phase)))];
        match self.random.below(20) {
            0..3 => {
                // Deletes only existing keys, because a delete of a missing key changes nothing.
                let other = self.key(area, (number + 1) % KEYS);
                let deletes = self.records.contains_key(&other);
                let value = (!deletes).then(|| self.value(phase));
                changes.push((other, value));
            }
            3..6 if phase.wide => {
                for step in 1..=self.random.below(3) as usize {
                    let key = self.key((area + step) % self.areas.len(), number);
                    if changes.iter().all(|(before, _)| *before != key) {
                        changes.push((key, Some(self.value(phase))));
                    }
                }
            }
            _ => {}
        }
        if self.random.below(2) == 0 {
            changes.reverse();
        }
        WriteAttempt { changes, guard }
    }

    /// An attempt that decides the outcome of one without an answer: afterwards, that one has either taken effect or never will.
    pub fn fence(&mut self, attempt: &WriteAttempt) -> WriteAttempt {
        let value = self.short_value();
        WriteAttempt { changes: vec![(attempt.guard.clone(), Some(value))], guard: attempt.guard.clone() }
    }

    /// The request for an attempt. It reads the guard if that is not as expected.
    pub fn request(&self, attempt: &WriteAttempt) -> TxnRequest {
        let known = self.records.get(&attempt.guard).map_or(0, |record| record.mod_revision);
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: attempt.guard.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(known)),
        };
        let op = |request| RequestOp { request: Some(request) };
        let changes = attempt.changes.iter().map(|(key, value)| {
            let key = key.clone();
            op(match value.clone() {
                Some(value) => Op::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
                None => Op::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
            })
        });
        let get = RangeRequest { key: attempt.guard.clone(), ..RangeRequest::default() };
        TxnRequest { compare: vec![compare], success: changes.collect(), failure: vec![op(Op::RequestRange(get))] }
    }

    /// Records that an attempt has taken effect at a revision. Returns its events.
    pub fn on_committed(&mut self, attempt: &WriteAttempt, revision: i64) -> Vec<Event> {
        let events = attempt.changes.iter().filter_map(|(key, value)| {
            let before = self.records.remove(key);
            let (kind, record) = match value {
                Some(value) => {
                    let (created, version) =
                        before.as_ref().map_or((revision, 0), |it| (it.create_revision, it.version));
                    let (key, value, version) = (key.clone(), value.clone(), version + 1);
                    let record =
                        KeyValue { key, create_revision: created, mod_revision: revision, version, value, lease: 0 };
                    self.records.insert(record.key.clone(), record.clone());
                    (EventType::Put, record)
                }
                None => {
                    before.as_ref()?;
                    let gone = KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
                    (EventType::Delete, gone)
                }
            };
            Some(Event { r#type: kind.into(), kv: Some(record), prev_kv: before })
        });
        events.collect()
    }

    fn key(&self, area: usize, number: u64) -> Bytes {
        name(&self.areas[area], self.writer, number)
    }

    fn value(&mut self, phase: &ChurnPhase) -> Bytes {
        let short = self.short_value();
        if !phase.large || self.random.below(20) > 0 {
            return short;
        }
        let mut long = short.to_vec();
        long.resize(LARGE, b'.');
        long.into()
    }

    /// A value that no other write puts.
    fn short_value(&mut self) -> Bytes {
        self.values += 1;
        format!("{}.{}", self.writer, self.values).into()
    }
}

impl WriteAttempt {
    /// Whether this attempt has written the guard's record.
    pub fn has_left(&self, record: &KeyValue) -> bool {
        self.changes.iter().any(|(key, value)| *key == record.key && value.as_ref() == Some(&record.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn phase(wide: bool) -> ChurnPhase {
        ChurnPhase { homes: vec![true], busy: vec![true, false, true], wide, large: false }
    }

    fn areas() -> Vec<Bytes> {
        ["a/", "b/", "c/"].map(Bytes::from).to_vec()
    }

    #[test]
    fn records_count_their_puts_and_know_what_was_before() {
        let mut writer_keys = WriterKeys::new(2, &areas(), [], 1);
        let put = |value: &'static str| WriteAttempt {
            changes: vec![("a/k".into(), Some(value.into())), ("a/gone".into(), None)],
            guard: "a/k".into(),
        };
        assert_eq!(writer_keys.on_committed(&put("1"), 5)[0].prev_kv, None);
        let events = writer_keys.on_committed(&put("2"), 7);
        let [now, before] = [&events[0].kv, &events[0].prev_kv].map(|record| record.clone().unwrap());
        assert_eq!((now.create_revision, now.mod_revision, now.version, &now.value[..]), (5, 7, 2, &b"2"[..]));
        assert_eq!((before.mod_revision, before.version), (5, 1));
        let request = writer_keys.request(&put("3"));
        assert_eq!(request.compare[0].target_union, Some(TargetUnion::ModRevision(7)));
        assert!(put("2").has_left(&now) && !put("3").has_left(&now));
    }

    #[test]
    fn a_fence_stands_on_the_same_condition_and_leaves_another_value() {
        let mut writer_keys = WriterKeys::new(2, &areas(), [], 1);
        for wide in [false, true] {
            for _ in 0..200 {
                let attempt = writer_keys.draw(&phase(wide));
                let fence = writer_keys.fence(&attempt);
                assert_eq!(writer_keys.request(&attempt).compare, writer_keys.request(&fence).compare);
                let events = writer_keys.on_committed(&attempt, 9);
                let guard = events.iter().filter_map(|event| event.kv.as_ref()).find(|kv| kv.key == attempt.guard);
                assert!(attempt.has_left(guard.unwrap()) && !fence.has_left(guard.unwrap()));
                let mut keys: Vec<_> = attempt.changes.iter().map(|(key, _)| key).collect();
                keys.sort();
                assert!(keys.windows(2).all(|pair| pair[0] != pair[1]), "etcd refuses a key that comes twice");
                assert!(wide || keys.iter().all(|key| key[0] == keys[0][0]), "one area");
            }
        }
    }

    #[test]
    fn writers_of_calm_areas_leave_the_busy_ones_alone() {
        let mut writer_keys = WriterKeys::new(1, &areas(), [], 1);
        for _ in 0..50 {
            assert!(writer_keys.draw(&phase(false)).guard.starts_with(b"b/"));
        }
    }
}
