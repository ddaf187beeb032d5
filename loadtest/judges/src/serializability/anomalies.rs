//! Names the differences between an answer and the replayed state by their meaning.
//!
//! | Property | What was seen |
//! |---|---|
//! | stale read | a change is missing from an answer, although another answer showed it |
//! | lost write | a change is missing, and no answer ever showed it; or a key counted too few puts |
//! | split transaction | an answer shows one part of a request's changes, but not another |
//! | repeated write | a write appears at a revision that it did not take; or a key counted too many puts |
//! | snapshot | an answer shows a change above the revision that it claims to have seen |
//! | phantom value | a value that no request put, or that was put by a branch that was not taken |
//! | rejected write | a value of a request that was rejected |
//! | wrong answer | anything else |

use std::collections::{BTreeMap, BTreeSet, HashMap};

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::etcd::mvccpb::event::EventType;
use bytes::Bytes;

use super::diff::ResponseDiff;
use super::history::{KvHistory, Op, OpOutcome, SerialPosition, WriterIndex};
use super::state::WriteEffect;
use super::texts::{op_text, record_text};
use crate::Violation;
use crate::ranges::covers;

/// The text for a key whose version is too low.
const MISCOUNTED: &str = "the key has counted too few puts";

/// The property that is violated if an answer shows changes after the revision that it names.
const SNAPSHOT: &str = "snapshot";

/// Where something was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ObservationSource {
    /// An answer.
    Op(usize),
    /// The whole key space at a revision, read afterwards.
    Snapshot(i64),
    /// The change of a revision in the cluster's log.
    Log(i64),
}

/// Collects differences until everything is replayed. Only then is it known whether another answer showed a change that one answer lacks.
pub(super) struct AnomalyClassifier<'a> {
    history: &'a KvHistory,
    index: &'a WriterIndex<'a>,
    /// For each key: the revisions at which it changed, in ascending order, and whether it existed afterwards.
    changes: HashMap<Bytes, Vec<(i64, bool)>>,
    /// For each revision: the keys that changed, and the request that changed them.
    writes: HashMap<i64, (Vec<Bytes>, Option<usize>)>,
    /// Changes that are missing from answers, with those answers.
    lacking: BTreeMap<(Bytes, i64), Vec<ObservationSource>>,
    /// Keys whose later records prove nothing, because their versions are too low or the replay was corrected.
    miscounted: BTreeSet<Bytes>,
    violations: Vec<Violation>,
}

impl<'a> AnomalyClassifier<'a> {
    pub fn new(history: &'a KvHistory, index: &'a WriterIndex<'a>) -> Self {
        let (changes, writes) = (HashMap::new(), HashMap::new());
        let (lacking, miscounted) = (BTreeMap::new(), BTreeSet::new());
        Self { history, index, changes, writes, lacking, miscounted, violations: Vec::new() }
    }

    /// Records what changed at a revision.
    pub fn changed(&mut self, revision: i64, effect: &WriteEffect, writer: Option<usize>) {
        for (key, after) in effect {
            self.changes.entry(key.clone()).or_default().push((revision, after.is_some()));
        }
        let (keys, by) = self.writes.entry(revision).or_default();
        keys.extend(effect.keys().cloned());
        *by = by.or(writer);
    }

    /// Records that the replay continues with what the server showed for a key.
    pub fn corrected(&mut self, key: Bytes) {
        self.miscounted.insert(key);
    }

    /// Adds all differences between one answer and the state at `view`.
    pub fn all(&mut self, witness: ObservationSource, view: i64, found: Vec<ResponseDiff>) {
        let mut lacking = BTreeMap::<i64, BTreeSet<Bytes>>::new();
        let keys = found.iter().filter_map(|difference| match difference {
            ResponseDiff::Key { key, .. } => Some(key.clone()),
            ResponseDiff::Other(_) => None,
        });
        let differing: BTreeSet<Bytes> = keys.collect();
        let mut too_new = false;
        for difference in found {
            match difference {
                ResponseDiff::Other(what) => {
                    let text = format!("{what}\n  in: {}", self.witness_text(witness));
                    self.violations.push(Violation { property: "wrong answer", text });
                }
                ResponseDiff::Key { key, right, shown } => {
                    match self.key(witness, view, &key, right.as_ref(), shown.as_ref()) {
                        AnomalyKind::Lacks(revision) => {
                            lacking.entry(revision).or_default().insert(key);
                        }
                        AnomalyKind::Wrong { property, why, other } => {
                            too_new |= property == SNAPSHOT;
                            if why == MISCOUNTED {
                                self.miscounted.insert(key.clone());
                            }
                            let text = format!(
                                "{why}: {} holds {} at @{view}, shown was {}\n  in:    {}{}",
                                key.escape_ascii(),
                                record_text(right.as_ref()),
                                record_text(shown.as_ref()),
                                self.witness_text(witness),
                                self.writer_text(other),
                            );
                            self.violations.push(Violation { property, text });
                        }
                    }
                }
            }
        }
        // An answer from a later state lacks keys that were deleted in between: that is not a separate violation.
        for (revision, keys) in lacking.into_iter().filter(|_| !too_new) {
            match self.other_part(witness, view, revision, &differing) {
                Some(part) => {
                    let text = format!(
                        "of what happened at @{revision}, {} is shown and {} is not\n  in:    {}{}",
                        part.escape_ascii(),
                        keys.iter().map(|key| key.escape_ascii().to_string()).collect::<Vec<_>>().join(", "),
                        self.witness_text(witness),
                        self.writer_text(self.writer_at(revision)),
                    );
                    self.violations.push(Violation { property: "split transaction", text });
                }
                None => {
                    keys.into_iter().for_each(|key| self.lacking.entry((key, revision)).or_default().push(witness));
                }
            }
        }
    }

    pub fn finish(self) -> Vec<Violation> {
        let seen = if self.lacking.is_empty() { HashMap::new() } else { self.seen() };
        let mut violations = Vec::new();
        for ((key, revision), witnesses) in &self.lacking {
            let itself = seen.get(&(key.clone(), *revision)).map(|seen| seen.by);
            let gone = || self.seen_gone(key, *revision);
            let confirmed = itself.or_else(gone).or_else(|| self.seen_later(key, *revision, &seen));
            let (property, seen) = match confirmed {
                Some(by) => ("stale read", format!("\n  seen:  {}", self.witness_text(by))),
                None => ("lost write", String::new()),
            };
            let more = match witnesses.len() {
                1 => String::new(),
                count => format!(" and from {} more", count - 1),
            };
            let text = format!(
                "what happened to {} at @{revision} is missing from an answer{more}\n  in:    {}{}{seen}",
                key.escape_ascii(),
                self.witness_text(witnesses[0]),
                self.writer_text(self.writer_at(*revision)),
            );
            violations.push(Violation { property, text });
        }
        violations.extend(self.violations);
        violations
    }

    /// The meaning of a difference in one key.
    fn key(
        &self,
        witness: ObservationSource,
        view: i64,
        key: &Bytes,
        right: Option<&KeyValue>,
        shown: Option<&KeyValue>,
    ) -> AnomalyKind {
        let writer = shown.and_then(|shown| self.index.writer(shown));
        let wrong = |property, why| AnomalyKind::Wrong { property, why, other: writer };
        if let Some(shown) = shown {
            let Some(writer) = writer else { return wrong("phantom value", "no request put this") };
            let op = &self.history.ops[writer];
            match (op.place(), &op.outcome) {
                (_, OpOutcome::Refused(_)) => return wrong("refused write", "a refused request took effect"),
                (Some(SerialPosition::Saw(_)), _) => return wrong("phantom value", "its request changed nothing"),
                (Some(SerialPosition::Took(took)), _) if took != shown.mod_revision => {
                    return wrong("repeated write", "its request took another revision");
                }
                _ => {}
            }
            // A transaction sees its own writes.
            let own = match witness {
                ObservationSource::Op(at) => {
                    matches!(self.history.ops[at].place(), Some(SerialPosition::Took(own)) if own == shown.mod_revision)
                }
                ObservationSource::Snapshot(_) | ObservationSource::Log(_) => false,
            };
            if shown.mod_revision > view && !own {
                return wrong(SNAPSHOT, "this was written later");
            }
        }
        if let (Some(right), Some(shown)) = (right, shown)
            && (&right.value, right.mod_revision) == (&shown.value, shown.mod_revision)
        {
            return match shown.version.cmp(&right.version) {
                std::cmp::Ordering::Less => wrong("lost write", MISCOUNTED),
                std::cmp::Ordering::Greater if shown.create_revision < right.create_revision => {
                    wrong("lost write", "the key was deleted before it was put again")
                }
                std::cmp::Ordering::Greater => wrong("repeated write", "the key has counted too many puts"),
                std::cmp::Ordering::Equal => wrong("wrong answer", "the record is not right"),
            };
        }
        let last = self.last_change(key, view);
        match last {
            Some((revision, _)) if shown.is_none_or(|shown| shown.mod_revision < revision) => {
                AnomalyKind::Lacks(revision)
            }
            _ => wrong("wrong answer", "the record is not right"),
        }
    }

    /// The last change of a key up to a revision.
    fn last_change(&self, key: &Bytes, view: i64) -> Option<(i64, bool)> {
        let changes = self.changes.get(key)?;
        let after = changes.partition_point(|&(revision, _)| revision <= view);
        changes[..after].last().copied()
    }

    /// A key whose change at a revision the witness shows correctly, although it lacks the changes of other keys.
    fn other_part(
        &self,
        witness: ObservationSource,
        view: i64,
        revision: i64,
        differing: &BTreeSet<Bytes>,
    ) -> Option<Bytes> {
        let (keys, _) = self.writes.get(&revision)?;
        let shown = |key: &&Bytes| {
            let current = self.last_change(key, view).is_some_and(|(last, _)| last == revision);
            current && !differing.contains(*key) && self.shows(witness, key)
        };
        keys.iter().find(shown).cloned()
    }

    /// Whether a witness shows what a key held.
    fn shows(&self, witness: ObservationSource, key: &Bytes) -> bool {
        let ObservationSource::Op(at) = witness else { return true };
        let op = &self.history.ops[at];
        let OpOutcome::Answered { answer, .. } = &op.outcome else { return false };
        answer.records().iter().any(|record| record.key == *key) || shows_absence(op, key)
    }

    /// A witness of a record that depends on this change: a later record of the same life of the key, whose version counts the put, or the
    /// first record of the next life, which follows the delete.
    fn seen_later(
        &self,
        key: &Bytes,
        revision: i64,
        seen: &HashMap<(Bytes, i64), ObservedRecord>,
    ) -> Option<ObservationSource> {
        let changes = self.changes.get(key)?;
        let at = changes.iter().position(|&(at, _)| at == revision)?;
        let put = changes[at].1;
        // Only this life of the key, or the next one: later ones prove nothing.
        let life = changes[at + 1..].iter().take_while(|&&(_, there)| there);
        let seen = life.filter_map(|&(later, _)| seen.get(&(key.clone(), later)));
        let mut follows = seen.filter(|seen| {
            let born = if put { seen.create_revision <= revision } else { seen.create_revision > revision };
            born && !self.miscounted.contains(key)
        });
        follows.next().map(|seen| seen.by)
    }

    /// A witness for each record.
    fn seen(&self) -> HashMap<(Bytes, i64), ObservedRecord> {
        let mut seen = HashMap::new();
        let mut add = |record: &KeyValue, by| {
            let create_revision = record.create_revision;
            seen.insert((record.key.clone(), record.mod_revision), ObservedRecord { create_revision, by });
        };
        for (revision, records) in &self.history.snapshots {
            records.iter().for_each(|record| add(record, ObservationSource::Snapshot(*revision)));
        }
        for (revision, events) in &self.history.log {
            let put = events.iter().filter(|event| event.r#type() == EventType::Put);
            put.filter_map(|event| event.kv.as_ref()).for_each(|record| add(record, ObservationSource::Log(*revision)));
        }
        for (at, op) in self.history.ops.iter().enumerate() {
            let OpOutcome::Answered { answer, .. } = &op.outcome else { continue };
            answer.records().into_iter().for_each(|record| add(record, ObservationSource::Op(at)));
        }
        seen
    }

    /// A witness that a key was deleted at a revision.
    fn seen_gone(&self, key: &Bytes, revision: i64) -> Option<ObservationSource> {
        let changes = self.changes.get(key)?;
        let at = changes.iter().position(|&change| change == (revision, false))?;
        let next = changes.get(at + 1).map_or(i64::MAX, |&(next, _)| next);
        let during = |view: i64| (revision..next).contains(&view);
        if self.history.log.contains_key(&revision) {
            return Some(ObservationSource::Log(revision));
        }
        let snapshot = self
            .history
            .snapshots
            .iter()
            .find(|(view, records)| during(**view) && records.iter().all(|record| record.key != *key));
        let op = || {
            let absent = |op: &Op| {
                matches!(op.place(), Some(SerialPosition::Saw(view)) if during(view)) && shows_absence(op, key)
            };
            self.history.ops.iter().position(absent).map(ObservationSource::Op)
        };
        snapshot.map(|(view, _)| ObservationSource::Snapshot(*view)).or_else(op)
    }

    fn writer_at(&self, revision: i64) -> Option<usize> {
        self.writes.get(&revision)?.1
    }

    fn witness_text(&self, witness: ObservationSource) -> String {
        match witness {
            ObservationSource::Op(at) => op_text(&self.history.ops[at]),
            ObservationSource::Snapshot(revision) => format!("the whole key space at @{revision}, read afterwards"),
            ObservationSource::Log(revision) => format!("the cluster's log at @{revision}"),
        }
    }

    fn writer_text(&self, writer: Option<usize>) -> String {
        writer.map_or_else(String::new, |at| format!("\n  write: {}", op_text(&self.history.ops[at])))
    }
}

/// A record that a witness has seen.
struct ObservedRecord {
    create_revision: i64,
    by: ObservationSource,
}

enum AnomalyKind {
    /// The change at this revision is missing.
    Lacks(i64),
    /// A violation that is certain at once; `other` wrote what was shown.
    Wrong { property: &'static str, why: &'static str, other: Option<usize> },
}

/// Whether an answer covers a key but does not show it.
fn shows_absence(op: &Op, key: &Bytes) -> bool {
    op.ranges().iter().any(|(request, answer)| {
        let whole = !request.count_only && !answer.more;
        let asked = covers(&request.key, &request.range_end, key);
        whole && asked && answer.kvs.iter().all(|record| record.key != *key)
    })
}
