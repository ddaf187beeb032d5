//! Counts what many seeds have found, by kind of finding. Pure.
//!
//! Seeds run in processes of their own, so the input is the text of their [reports](crate::SimReport).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Begins the line of a report that lists its kinds of finding, separated by [`SEPARATOR`].
pub const KINDS_LINE: &str = "  found: ";
pub const SEPARATOR: &str = ", ";
/// The kind of finding of a failed seed whose output names none, such as one whose process has crashed.
const UNNAMED: &str = "failure without a report";

#[derive(Debug, Default)]
pub struct Tally {
    seeds: u64,
    failed: u64,
    /// The seeds that have each kind of finding.
    by_kind: BTreeMap<String, BTreeSet<u64>>,
}

impl Tally {
    /// Counts a seed that has found nothing.
    pub fn record_pass(&mut self) {
        self.seeds += 1;
    }

    /// Counts a seed that has failed with this `report`.
    pub fn record_failure(&mut self, seed: u64, report: &str) {
        self.seeds += 1;
        self.failed += 1;
        let kinds = report.lines().rev().find_map(|line| line.strip_prefix(KINDS_LINE)).unwrap_or(UNNAMED);
        for kind in kinds.split(SEPARATOR) {
            self.by_kind.entry(kind.to_owned()).or_default().insert(seed);
        }
    }

    /// The number of seeds that were counted.
    pub fn seeds(&self) -> u64 {
        self.seeds
    }

    /// The number of seeds that have found something.
    pub fn failed(&self) -> u64 {
        self.failed
    }
}

/// The totals, and then a line for each kind of finding with its count and its lowest seed.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} of {} seeds found something", self.failed, self.seeds)?;
        for (kind, seeds) in &self.by_kind {
            let lowest = seeds.first().expect("a kind is added with a seed");
            writeln!(f, "{:>6}  {kind}, such as seed {lowest}", seeds.len())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use braid_judges::Violation;

    use super::*;
    use crate::{SimReport, SimSetup};

    fn report(properties: &[&'static str], stuck: Option<&str>) -> String {
        let violations = properties.iter().map(|property| Violation { property, text: "a put, and\na get".to_owned() });
        let (setup, stuck) = (SimSetup::of(1), stuck.map(str::to_owned));
        SimReport { setup, violations: violations.collect(), stuck, lasted: Duration::ZERO, faults: 0, trace: 0 }
            .to_string()
    }

    #[test]
    fn summary_has_a_count_and_a_seed_for_each_kind_of_finding() {
        let mut tally = Tally::default();
        tally.record_failure(9, &report(&["kept waiting", "collapse", "kept waiting"], None));
        tally.record_pass();
        tally.record_failure(7, &report(&["kept waiting"], Some("clients still wait")));
        tally.record_failure(11, "");
        let summary = [
            "3 of 4 seeds found something",
            "     1  collapse, such as seed 9",
            "     1  failure without a report, such as seed 11",
            "     2  kept waiting, such as seed 7",
            "     1  no progress, such as seed 7",
        ];
        assert_eq!(tally.to_string().lines().collect::<Vec<_>>(), summary);
    }
}
