//! Finds the request of unknown outcome that caused a change at a revision which no answer claims.
//!
//! The request must have exactly this effect there, and must have been sent before the revision could be seen. Several may fit, for example
//! two deletes of the same key. Each can have been executed once, so this is decided by a matching of revisions and requests.

use std::collections::{BTreeSet, HashMap};

use super::history::{KvHistory, OpOutcome, SerialPosition, WriterIndex};
use super::real_time_order::ObservedFloor;
use super::state::{ReplayState, WriteEffect};
use super::texts::{op_text, record_text};
use crate::Violation;

/// Changes at revisions that no answer claims, with the requests that could have caused them.
pub(super) struct UnclaimedChanges<'a> {
    history: &'a KvHistory,
    index: &'a WriterIndex<'a>,
    floors: &'a [ObservedFloor],
    unknown: Vec<usize>,
    found: Vec<(i64, Vec<usize>)>,
}

impl<'a> UnclaimedChanges<'a> {
    pub fn new(history: &'a KvHistory, index: &'a WriterIndex<'a>, floors: &'a [ObservedFloor]) -> Self {
        let ops = history.ops.iter().enumerate();
        let unknown = ops.filter(|(_, op)| op.outcome == OpOutcome::Unknown).map(|(at, _)| at).collect();
        Self { history, index, floors, unknown, found: Vec::new() }
    }

    /// Records a change of `state` at a revision. Returns a request that may have caused it, or the violation.
    pub fn happened(
        &mut self,
        state: &mut ReplayState,
        revision: i64,
        effect: &WriteEffect,
    ) -> Result<usize, Violation> {
        let writers = self.writers(effect);
        let possible: Vec<usize> = match writers.iter().next() {
            Some(&Some(writer)) if writers.len() == 1 => vec![writer],
            Some(_) => Vec::new(),
            None => self.unknown.clone(),
        };
        let candidates: Vec<usize> =
            possible.into_iter().filter(|&op| self.fits(op, state, revision, effect)).collect();
        let Some(&first) = candidates.first() else { return Err(self.explain(state, revision, effect, &writers)) };
        self.found.push((revision, candidates));
        Ok(first)
    }

    /// Whether any request may have caused a change. Records nothing.
    pub fn may_have_caused(&self, state: &mut ReplayState, revision: i64, effect: &WriteEffect) -> bool {
        self.unknown.iter().any(|&op| self.fits(op, state, revision, effect))
    }

    /// Assigns a separate request to every revision. Returns the number of requests, and a violation for each revision without one.
    pub fn assign_all(&self) -> (usize, Vec<Violation>) {
        let mut taken = HashMap::new();
        let mut violations = Vec::new();
        for (at, (revision, candidates)) in self.found.iter().enumerate() {
            if self.assign(at, &mut taken, &mut BTreeSet::new()) {
                continue;
            }
            let other = taken.get(&candidates[0]).map_or(*revision, |&other: &usize| self.found[other].0);
            let text = format!(
                "what happened at @{revision} and at @{other} was one request\n  request: {}",
                op_text(&self.history.ops[candidates[0]])
            );
            violations.push(Violation { property: "repeated write", text });
        }
        (taken.len(), violations)
    }

    /// Whether a request has no answer, was sent in time, and has exactly this effect at a revision.
    fn fits(&self, op: usize, state: &mut ReplayState, revision: i64, effect: &WriteEffect) -> bool {
        let unknown = self.history.ops[op].outcome == OpOutcome::Unknown && self.floors[op].revision < revision;
        unknown && state.effect_of(&self.history.ops[op].request, revision) == *effect
    }

    /// One step of bipartite matching: reassigns other revisions if they have an alternative.
    fn assign(&self, at: usize, taken: &mut HashMap<usize, usize>, tried: &mut BTreeSet<usize>) -> bool {
        for &op in &self.found[at].1 {
            if !tried.insert(op) {
                continue;
            }
            let holder = taken.get(&op).copied();
            if holder.is_none_or(|holder| self.assign(holder, taken, tried)) {
                taken.insert(op, at);
                return true;
            }
        }
        false
    }

    /// The requests that put the new values; none for a value that no request put.
    fn writers(&self, effect: &WriteEffect) -> BTreeSet<Option<usize>> {
        effect.values().flatten().map(|record| self.index.writer(record)).collect()
    }

    /// The violation for a change that no request explains.
    fn explain(
        &self,
        state: &mut ReplayState,
        revision: i64,
        effect: &WriteEffect,
        writers: &BTreeSet<Option<usize>>,
    ) -> Violation {
        let ops = &self.history.ops;
        let changes: Vec<_> = effect
            .iter()
            .map(|(key, after)| {
                let before = record_text(state.get(key));
                format!("\n  {}: {before} became {}", key.escape_ascii(), record_text(after.as_ref()))
            })
            .collect();
        let changes = format!("at @{revision}, which no answer claims:{}", changes.concat());
        let names = |op: usize| format!("\n  request: {}", op_text(&ops[op]));
        let told = |property, why: &str, who: &[usize]| {
            let who: String = who.iter().map(|&op| names(op)).collect();
            Violation { property, text: format!("{why} {changes}{who}") }
        };
        let partial = |op: usize, state: &mut ReplayState| {
            let whole = state.effect_of(&ops[op].request, revision);
            whole.len() > effect.len() && effect.iter().all(|(key, after)| whole.get(key) == Some(after))
        };
        let known: Vec<usize> = writers.iter().flatten().copied().collect();
        if writers.contains(&None) {
            return told("phantom value", "a value appeared that no request put,", &known);
        }
        let &[writer] = &known[..] else {
            if !known.is_empty() {
                return told("repeated revision", "several requests took effect", &known);
            }
            let half = self.unknown.iter().copied().find(|&op| partial(op, state));
            return match half {
                Some(op) => told("split transaction", "half of a request took effect", &[op]),
                None => told("lost write", "keys disappeared that no request deleted,", &[]),
            };
        };
        match (&ops[writer].outcome, ops[writer].place()) {
            (OpOutcome::Refused(_), _) => told("refused write", "a refused request took effect", &known),
            (_, Some(SerialPosition::Took(_))) => told("repeated write", "a request took effect again", &known),
            (_, Some(SerialPosition::Saw(_))) => {
                told("phantom value", "a request that changed nothing took effect", &known)
            }
            _ if self.floors[writer].revision >= revision => {
                told("real time", "a request took effect before it was sent,", &known)
            }
            _ if partial(writer, state) => told("split transaction", "half of a request took effect", &known),
            _ => told("wrong answer", "a request had the wrong effect,", &known),
        }
    }
}
