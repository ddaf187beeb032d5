//! Compares a watch on all keys with the answers to requests: whether it showed exactly what happened.
//!
//! 1. Every answered request says which keys it changed, and at which revision. The watch must show these events and no others at that
//!    revision, once and in order.
//! 2. Events at revisions that no answer claims must come from a request of unknown outcome: a request must have put their values.
//!
//! This needs less information than a `WatchChecker`: what happened at revisions that no answer claims may be unknown.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use bytes::Bytes;

use super::HeaderAhead;
use crate::serializability::{KvHistory, Op, OpOutcome, SerialPosition};
use crate::{KvOpRequest, KvOpResponse, Violation};

/// Violations of one type that are kept with their text.
const VIOLATIONS_SHOWN_MAX: usize = 20;

/// One event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedEvent {
    pub revision: i64,
    pub key: Bytes,
    /// The new value; none if the key was deleted.
    pub value: Option<Bytes>,
}

/// The events of a watch.
#[derive(Debug, Clone, Default)]
pub struct ObservedEvents {
    /// In the order of their arrival.
    pub seen: Vec<ObservedEvent>,
    /// How many streams were needed.
    pub streams: u64,
    /// The first event that an earlier header had covered.
    pub header_ahead: Option<HeaderAhead>,
}

/// The highest revision that an answer claims.
pub fn newest(history: &KvHistory) -> i64 {
    let took = history.ops.iter().filter_map(|op| match op.place() {
        Some(SerialPosition::Took(revision)) => Some(revision),
        _ => None,
    });
    took.max().unwrap_or(0)
}

/// What the watch must show at one revision, according to the answers.
#[derive(Debug, Default)]
struct ExpectedRevision {
    puts: BTreeSet<(Bytes, Bytes)>,
    deletes: i64,
}

/// Everything that the watch showed wrongly.
pub fn check(history: &KvHistory, events: &ObservedEvents) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violated = |text: String| {
        if violations.len() < VIOLATIONS_SHOWN_MAX {
            violations.push(Violation { property: "watch", text });
        }
    };
    if let Some(ahead) = events.header_ahead {
        violated(format!("HEADER: {ahead}"));
    }
    let mut at: BTreeMap<i64, Vec<&ObservedEvent>> = BTreeMap::new();
    let mut last = 0;
    for seen in &events.seen {
        if seen.revision < last {
            violated(format!("DISORDER: revision {} came after {last}", seen.revision));
        }
        last = last.max(seen.revision);
        let same = at.entry(seen.revision).or_default();
        if same.iter().any(|before| before.key == seen.key) {
            violated(format!("REPEATED: {} came twice at revision {}", seen.key.escape_ascii(), seen.revision));
        }
        same.push(seen);
    }
    let mut expected: BTreeMap<i64, ExpectedRevision> = BTreeMap::new();
    for op in &history.ops {
        if let Some(SerialPosition::Took(revision)) = op.place() {
            add(op, expected.entry(revision).or_default());
        }
    }
    for (revision, expected) in &expected {
        let seen = at.remove(revision).unwrap_or_default();
        let puts = seen.iter().filter_map(|seen| Some((seen.key.clone(), seen.value.clone()?)));
        let (puts, deletes) = (puts.collect::<BTreeSet<_>>(), seen.iter().filter(|seen| seen.value.is_none()).count());
        for (key, _) in expected.puts.difference(&puts) {
            violated(format!("LOST: the put of {} at revision {revision} was not seen", key.escape_ascii()));
        }
        for (key, _) in puts.difference(&expected.puts) {
            violated(format!("INVENTED: a put of {} was seen at revision {revision}", key.escape_ascii()));
        }
        if deletes as i64 != expected.deletes {
            violated(format!("{} keys were deleted at revision {revision}, and seen were {deletes}", expected.deletes));
        }
    }
    let asked: HashSet<(&[u8], &[u8])> =
        history.ops.iter().flat_map(|op| op.request.puts()).map(|put| (&put.key[..], &put.value[..])).collect();
    for seen in at.into_values().flatten() {
        if let Some(value) = &seen.value
            && !asked.contains(&(&seen.key[..], &value[..]))
        {
            violated(format!(
                "INVENTED: no request put the value of {} at revision {}",
                seen.key.escape_ascii(),
                seen.revision
            ));
        }
    }
    violations
}

/// Adds the changes of an answered request.
fn add(op: &Op, expected: &mut ExpectedRevision) {
    let OpOutcome::Answered { answer, .. } = &op.outcome else { return };
    match (&op.request, answer) {
        (KvOpRequest::Put(put), KvOpResponse::Put(_)) => {
            expected.puts.insert((put.key.clone(), put.value.clone()));
        }
        (KvOpRequest::DeleteRange(_), KvOpResponse::DeleteRange(deleted)) => expected.deletes += deleted.deleted,
        (KvOpRequest::Txn(txn), KvOpResponse::Txn(answer)) => {
            let branch = if answer.succeeded { &txn.success } else { &txn.failure };
            for (asked, answered) in branch.iter().zip(&answer.responses) {
                match (&asked.request, &answered.response) {
                    (Some(OpRequest::RequestPut(put)), _) => {
                        expected.puts.insert((put.key.clone(), put.value.clone()));
                    }
                    (_, Some(OpResponse::ResponseDeleteRange(deleted))) => expected.deletes += deleted.deleted,
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
