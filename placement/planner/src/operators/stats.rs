//! Counts what operators have done.

use std::collections::BTreeMap;

use super::{Operator, OperatorOutcome, PlanOrigin};
use crate::OperatorStep;

/// What operators have done since this leader was elected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorStats {
    /// Ended operators, by origin and outcome.
    pub ended: BTreeMap<(PlanOrigin, &'static str), u64>,
    pub copies: u64,
    /// Bytes of these replicas.
    pub copied_bytes: u64,
    pub transfers: u64,
    pub splits: u64,
    /// Regions merged into a neighbour.
    pub merges: u64,
}

impl OperatorStats {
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
                OperatorStep::AddLearner { .. } => {
                    self.copies += 1;
                    self.copied_bytes += operator.bytes;
                }
                OperatorStep::TransferLeader { .. } => self.transfers += 1,
                OperatorStep::Split { .. } => self.splits += 1,
                OperatorStep::Merge { .. } => self.merges += 1,
                OperatorStep::ChangePeers { .. } | OperatorStep::RemovePeer { .. } => {}
            }
        }
    }
}
