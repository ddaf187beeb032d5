//! The results of breaking a cluster.

use std::collections::BTreeMap;

use braid_judges::Violation;
use serde::Serialize;

use super::Fault;
use super::dealer::Dealt;

/// All results.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Verdict {
    /// How many faults were injected, by type.
    pub dealt: BTreeMap<Fault, u64>,
    /// The longest that a client waited for an answer from healthy members, in seconds, by type of fault.
    pub waited: BTreeMap<Fault, f64>,
    /// The longest that a region took no put through a healthy member, in seconds, by type of fault. From the check `availability`.
    pub without_put: BTreeMap<Fault, f64>,
    /// Faults that could not be injected, with the last reason. They may have been injected at other times.
    pub refused: BTreeMap<Fault, String>,
    /// What was done and observed, a line for each check.
    pub seen: Vec<String>,
    pub violations: Vec<String>,
}

impl Verdict {
    /// Requested faults that were never injected.
    pub fn never_dealt(&self, asked: &[Fault]) -> Vec<Fault> {
        asked.iter().copied().filter(|fault| !self.dealt.contains_key(fault)).collect()
    }

    pub(super) fn count(&mut self, blows: Vec<Dealt>) {
        for blow in blows {
            match blow.refused {
                None => {
                    *self.dealt.entry(blow.fault).or_default() += 1;
                    for (longest, time) in [(&mut self.waited, blow.waited), (&mut self.without_put, blow.without_put)]
                    {
                        let Some(time) = time else { continue };
                        let longest = longest.entry(blow.fault).or_default();
                        *longest = longest.max(time.as_secs_f64());
                    }
                }
                Some(why) => {
                    self.refused.insert(blow.fault, why);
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
        let mut verdict = Verdict::default();
        let blow = |fault, refused: Option<&str>, seconds| Dealt {
            fault,
            refused: refused.map(str::to_owned),
            waited: Some(Duration::from_secs(seconds)),
            without_put: (seconds < 3).then(|| Duration::from_secs(seconds)),
        };
        verdict.count(vec![
            blow(Fault::Kill, None, 1),
            blow(Fault::Split, Some("no"), 9),
            blow(Fault::MovePeer, Some("no store"), 0),
            blow(Fault::Split, None, 2),
            blow(Fault::Kill, None, 3),
            blow(Fault::Kill, None, 2),
        ]);
        assert_eq!(verdict.never_dealt(&[Fault::Kill, Fault::Split, Fault::MovePeer]), [Fault::MovePeer]);
        assert_eq!(verdict.refused[&Fault::MovePeer], "no store");
        assert_eq!(verdict.waited, BTreeMap::from([(Fault::Kill, 3.0), (Fault::Split, 2.0)]));
        assert_eq!(verdict.without_put, BTreeMap::from([(Fault::Kill, 2.0), (Fault::Split, 2.0)]));
    }
}
