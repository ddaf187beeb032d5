//! Counts what operators have done.

use std::collections::BTreeMap;

use super::{By, Operator, OperatorOutcome};
use crate::Step;

/// What operators have done since this leader was elected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Ended operators, by origin and outcome.
    pub ended: BTreeMap<(By, &'static str), u64>,
    pub copies: u64,
    /// Bytes of these replicas.
    pub copied_bytes: u64,
    pub transfers: u64,
    pub splits: u64,
    /// Regions merged into a neighbour.
    pub merges: u64,
}

impl Tally {
    /// Operators that have completed all steps.
    pub fn done(&self) -> u64 {
        self.ended.iter().filter(|((_, how), _)| *how == OperatorOutcome::Done.name()).map(|(_, count)| count).sum()
    }

    pub(super) fn count(&mut self, operator: &Operator, outcome: &OperatorOutcome) {
        *self.ended.entry((operator.plan.by, outcome.name())).or_default() += 1;
        // A merge ends the region, so no report shows that this step is done.
        let done = if *outcome == OperatorOutcome::Done { operator.plan.steps.len() } else { operator.at };
        for step in &operator.plan.steps[..done] {
            match step {
                Step::AddLearner { .. } => {
                    self.copies += 1;
                    self.copied_bytes += operator.bytes;
                }
                Step::TransferLeader { .. } => self.transfers += 1,
                Step::Split { .. } => self.splits += 1,
                Step::Merge { .. } => self.merges += 1,
                Step::ChangePeers { .. } | Step::RemovePeer { .. } => {}
            }
        }
    }
}
