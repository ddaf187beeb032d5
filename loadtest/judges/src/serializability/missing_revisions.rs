//! Which revisions must be read afterwards, to be certain what happened at those that no answer claims. What is in the cluster's log is
//! known anyway.
//!
//! 1. A run is a row of revisions that no answer claims, as long as possible. Most runs have one revision: one unknown request.
//! 2. The state is needed at the run's last revision, at each revision in it that an answer saw, and at each one that a record names as its
//!    mod_revision.
//! 3. If two neighbours among these differ and are not adjacent, the revision in the middle is needed too, and so on. In the end, each
//!    change is between adjacent revisions.
//! 4. If two neighbours are equal, nothing happened between them that an answer could show. Any change was undone before a client read it,
//!    so a request of unknown outcome may as well never have been executed.

use std::collections::BTreeSet;

use anyhow::ensure;

use super::history::{KvHistory, OpOutcome, SerialPosition};

/// More revisions than this are not requested, because another client is writing.
const REVISIONS_MAX: usize = 100_000;

/// Revisions at which the whole key space must be read next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingRevisions {
    /// The revisions, in ascending order.
    pub revisions: Vec<i64>,
}

impl MissingRevisions {
    /// Whether everything is known.
    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty()
    }
}

/// Revisions up to `last` about which nothing is known: no answer claims them, and they were not read.
pub fn unclaimed(history: &KvHistory, last: i64) -> Vec<i64> {
    let taken = taken(history);
    let known = |revision: &i64| taken.contains(revision) || history.snapshots.contains_key(revision);
    (history.base.max(history.logged) + 1..=last).filter(|revision| !known(revision)).collect()
}

/// Revisions that answers claim.
fn taken(history: &KvHistory) -> BTreeSet<i64> {
    let taken = history.ops.iter().filter_map(|op| match op.place() {
        Some(SerialPosition::Took(revision)) => Some(revision),
        _ => None,
    });
    taken.collect()
}

/// What is still missing. Read these revisions, add them to the history's snapshots, and call this again.
pub fn missing(history: &KvHistory) -> anyhow::Result<MissingRevisions> {
    let taken = taken(history);
    let points = points(history, &taken);
    let last = points.last().max(taken.last()).copied().unwrap_or(history.base);
    let mut missing = BTreeSet::new();
    let ends = taken.range(history.base + 1..).copied().chain([last + 1]);
    let mut before = history.base;
    for end in ends {
        before = before.max(history.logged);
        if end > before + 1 {
            run(history, before, end - 1, &points, &mut missing);
            ensure!(
                missing.len() <= REVISIONS_MAX,
                "more than {REVISIONS_MAX} revisions are claimed by no answer: \
                another client is writing"
            );
        }
        before = end;
    }
    Ok(MissingRevisions { revisions: missing.into_iter().collect() })
}

/// Revisions that no answer claims, and at which the state matters.
fn points(history: &KvHistory, taken: &BTreeSet<i64>) -> BTreeSet<i64> {
    let mut points: BTreeSet<i64> = history.snapshots.keys().copied().collect();
    points.extend(history.watched.keys());
    let mut highest = history.watched.keys().last().copied().unwrap_or(0).max(history.base);
    for op in &history.ops {
        let OpOutcome::Answered { revision, answer } = &op.outcome else { continue };
        // An answer that shows something above its header's revision is wrong, and that revision cannot be read.
        highest = highest.max(*revision);
        if let Some(SerialPosition::Saw(seen)) = op.place() {
            points.insert(seen.min(*revision));
        }
        points.extend(answer.records().iter().map(|record| record.mod_revision));
    }
    points.retain(|&point| point > history.base && point <= highest && !taken.contains(&point));
    points
}

/// Adds what is missing from the run after `before` up to `last`.
fn run(history: &KvHistory, before: i64, last: i64, points: &BTreeSet<i64>, missing: &mut BTreeSet<i64>) {
    let mut wanted: Vec<i64> = points.range(before + 1..=last).copied().collect();
    if wanted.last() != Some(&last) {
        wanted.push(last);
    }
    // The replay knows the state before the run, but it would have to be repeated here.
    if wanted[0] > before + 1 && before > history.base {
        wanted.insert(0, before);
    }
    let unread: Vec<i64> = wanted.iter().copied().filter(|at| !history.snapshots.contains_key(at)).collect();
    if !unread.is_empty() {
        missing.extend(unread);
        return;
    }
    let nothing = Vec::new();
    let mut left = (before, if before == history.base { &nothing } else { &history.snapshots[&wanted[0]] });
    for at in wanted {
        let right = (at, &history.snapshots[&at]);
        if left.1 != right.1 && right.0 > left.0 + 1 {
            missing.insert(left.0 + (right.0 - left.0) / 2);
        } else if right.0 > left.0 + 1 && history.watched.contains_key(&right.0) {
            // A watch has seen a change there, so it must have undone one that nobody has seen.
            missing.insert(right.0 - 1);
        }
        left = right;
    }
}
