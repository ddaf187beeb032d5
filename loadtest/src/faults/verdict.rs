//! The results of breaking a cluster.

use std::collections::BTreeMap;

use braid_judges::Violation;
use serde::Serialize;

use super::FaultType;
use super::injector::InjectedFault;

/// All results.
#[derive(Debug, Clone, Default, Serialize)]
pub struct FaultsVerdict {
    /// How many faults were injected, by type.
    pub dealt: BTreeMap<FaultType, u64>,
    /// The longest that a client waited for an answer from healthy members, in seconds, by type of fault.
    pub waited: BTreeMap<FaultType, f64>,
    /// The longest that a region took no put through a healthy member, in seconds, by type of fault. From the check `availability`.
    pub without_put: BTreeMap<FaultType, f64>,
    /// Faults that could not be injected, with the last reason. They may have been injected at other times.
    pub refused: BTreeMap<FaultType, String>,
    /// What was done and observed, a line for each check.
    pub seen: Vec<String>,
    pub violations: Vec<String>,
}

impl FaultsVerdict {
    /// Requested faults that were never injected.
    pub fn never_injected(&self, asked: &[FaultType]) -> Vec<FaultType> {
        asked.iter().copied().filter(|fault| !self.dealt.contains_key(fault)).collect()
    }

    pub(super) fn count(&mut self, blows: Vec<InjectedFault>) {
        for scheduled_fault in blows {
            match scheduled_fault.refused {
                None => {
                    *self.dealt.entry(scheduled_fault.fault).or_default() += 1;
                    for (longest, time) in [
                        (&mut self.waited, scheduled_fault.waited),
                        (&mut self.without_put, scheduled_fault.without_put),
                    ] {
                        let Some(time) = time else { continue };
                        let longest = longest.entry(scheduled_fault.fault).or_default();
                        *longest = longest.max(time.as_secs_f64());
                    }
                }
                Some(why) => {
                    self.refused.insert(scheduled_fault.fault, why);
                }
            }
        }
    }

    pub(super) fn violated(&mut self, violations: &[Violation]) {
        self.violations.extend(violations.iter().map(ToString::to_string));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_was_never_dealt_is_known_and_what_clients_felt() {
        let mut verdict = FaultsVerdict::default();
        let scheduled_fault = |fault, rejected: Option<&str>, seconds| InjectedFault {
            fault,
            refused: rejected.map(str::to_owned),
            waited: Some(Duration::from_secs(seconds)),
            without_put: (seconds < 3).then(|| Duration::from_secs(seconds)),
        };
        verdict.count(vec![
            scheduled_fault(FaultType::Kill, None, 1),
            scheduled_fault(FaultType::Split, Some("no"), 9),
            scheduled_fault(FaultType::MovePeer, Some("no store"), 0),
            scheduled_fault(FaultType::Split, None, 2),
            scheduled_fault(FaultType::Kill, None, 3),
            scheduled_fault(FaultType::Kill, None, 2),
        ]);
        assert_eq!(
            verdict.never_injected(&[FaultType::Kill, FaultType::Split, FaultType::MovePeer]),
            [FaultType::MovePeer]
        );
        assert_eq!(verdict.refused[&FaultType::MovePeer], "no store");
        assert_eq!(verdict.waited, BTreeMap::from([(FaultType::Kill, 3.0), (FaultType::Split, 2.0)]));
        assert_eq!(verdict.without_put, BTreeMap::from([(FaultType::Kill, 2.0), (FaultType::Split, 2.0)]));
    }
}
