//! Judges an answer of `health` by what really happened in the cluster. Pure.
//!
//! | The truth | The answer |
//! |---|---|
//! | Processes that no fault has touched lately hold every majority | does not advise `recover` |
//! | The same, and nothing has changed for a while or is slow | has no error, except about a process that was harmed |
//! | Most calls have been failing for 30 s | is not "healthy", and names a harmed process while a fault lasts |
//!
//! An error about a harmed process is true although clients are served: the next loss may stop them. So is "not known yet" from a new
//! leader of placement (rule K2). The end of a run checks that errors do not outlast the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_control::pb::{HealthFinding, HealthResponse};
use braid_judges::Violation;

use crate::net::ComputerId;

/// An answer may still show a fault that ended so long ago: leaders are elected, connections made again, and reports sent.
pub const AFTERMATH: Duration = Duration::from_secs(15);
/// Calls count as failing if most of them have failed in each of [`PERIODS`] such periods in a row.
const PERIOD: Duration = Duration::from_secs(5);
const PERIODS: u32 = 6;
/// By then, `health` must know that calls fail.
pub const FAILING: Duration = PERIOD.saturating_mul(PERIODS);
/// For how long `health` remembers a failed call, if no others follow.
const REMEMBERED: Duration = Duration::from_secs(32);

/// The kind of the finding about failing calls.
pub const CALLS_FAIL: &str = "calls_fail";
/// The kind of the finding that a new leader of placement lacks reports.
const NOT_KNOWN_YET: &str = "not_known_yet";

/// The faults and the clients' calls of a run so far.
#[derive(Debug, Default)]
pub struct FaultHistory {
    /// When a link was last disturbed. A fault of a process counts for the link from it to itself.
    harms: BTreeMap<(ComputerId, ComputerId), Duration>,
    /// When each call ended, and whether it was served.
    calls: Vec<(Duration, bool)>,
}

impl FaultHistory {
    /// Notes that the link between two processes is disturbed `until` then, or the process itself if they are the same.
    pub fn record_fault(&mut self, one: ComputerId, other: ComputerId, until: Duration) {
        let last = self.harms.entry((one, other)).or_default();
        *last = until.max(*last);
    }

    /// Notes the end of a client's call.
    pub fn end_call(&mut self, at: Duration, is_served: bool) {
        self.calls.push((at, is_served));
    }

    /// The processes that had a fault, or a disturbed link, at `since` or later.
    pub fn harmed(&self, since: Duration) -> BTreeSet<ComputerId> {
        self.links(since).flat_map(|(one, other)| [one, other]).collect()
    }

    /// Whether these processes, and all links between them, have had no fault at `since` or later.
    pub fn has_spared(&self, copyset: &BTreeSet<ComputerId>, since: Duration) -> bool {
        !self.links(since).any(|(one, other)| copyset.contains(&one) && copyset.contains(&other))
    }

    fn links(&self, since: Duration) -> impl Iterator<Item = (ComputerId, ComputerId)> {
        self.harms.iter().filter(move |(_, last)| **last >= since).map(|(link, _)| *link)
    }

    /// How the calls have fared up to `now`.
    pub fn calls(&self, now: Duration) -> CallOutcomes {
        let failures = || self.calls.iter().filter(|(_, is_served)| !is_served).map(|(at, _)| *at);
        let mostly_fail = |period: u32| {
            let end = now - PERIOD * period;
            let count = |served| {
                self.calls.iter().filter(|call| call.1 == served && (end - PERIOD..end).contains(&call.0)).count()
            };
            count(false) > count(true)
        };
        if failures().any(|at| at + FAILING <= now) && (0..PERIODS).all(mostly_fail) {
            return CallOutcomes::Failing;
        }
        // Only the main clients' calls are noted, and a fault may have hit those of the others.
        let since = now.saturating_sub(REMEMBERED + AFTERMATH);
        if failures().any(|at| at >= since) || self.links(since).next().is_some() {
            CallOutcomes::Mixed
        } else {
            CallOutcomes::Served
        }
    }
}

/// What clients have got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcomes {
    /// Every call has been served for longer than `health` remembers.
    Served,
    /// Some may have failed in that time.
    Mixed,
    /// Most calls have been failing for [`FAILING`].
    Failing,
}

/// The truth while `health` was asked.
#[derive(Clone, Debug)]
pub struct HealthTruth {
    /// Some processes hold a majority of placement's group and of each region, and have been spared for [`AFTERMATH`].
    pub has_majority: bool,
    /// No fault has begun or ended for a while.
    pub is_steady: bool,
    /// Requests and watches may take seconds without any fault.
    pub is_slow: bool,
    /// Placement's leader has changed within [`AFTERMATH`].
    pub has_new_leader: bool,
    /// Some fault lasts.
    pub has_fault: bool,
    /// The names of all processes that were ever harmed, and the ids of their stores.
    pub harmed: BTreeSet<String>,
    /// What clients have got.
    pub calls: CallOutcomes,
}

impl HealthTruth {
    fn names_harmed(&self, finding: &HealthFinding) -> bool {
        finding.text.split(|letter: char| !letter.is_ascii_alphanumeric()).any(|word| self.harmed.contains(word))
    }

    /// Whether an error can be true although a majority works.
    fn explain(&self, error: &HealthFinding) -> bool {
        match error.kind.as_str() {
            NOT_KNOWN_YET => self.has_new_leader,
            CALLS_FAIL => self.calls != CallOutcomes::Served,
            _ => self.names_harmed(error),
        }
    }
}

/// What is wrong with `response`.
pub fn judge(facts: &HealthTruth, response: &HealthResponse) -> Vec<Violation> {
    let mut wrong = Vec::new();
    let is_served = facts.has_majority && facts.is_steady && !facts.is_slow;
    for finding in &response.findings {
        let text = || format!("a majority works, and `health` says ({}): {}", finding.kind, finding.text);
        if facts.has_majority && finding.text.contains("admin recover") {
            wrong.push(Violation { property: "false advice", text: text() });
        } else if is_served && finding.severity == "error" && !facts.explain(finding) {
            wrong.push(Violation { property: "false alarm", text: text() });
        }
    }
    // Just after a repair, "healthy" is true although calls have failed until then.
    if facts.calls == CallOutcomes::Failing && facts.is_steady {
        let said: Vec<&HealthFinding> = response.notices.iter().chain(&response.findings).collect();
        let missed = |what: String| Violation {
            property: "missed outage",
            text: format!("most calls have been failing for {FAILING:?}, and `health` {what}"),
        };
        if said.is_empty() {
            wrong.push(missed("says that nothing is wrong".to_owned()));
        } else if facts.has_fault && !said.iter().any(|finding| facts.names_harmed(finding)) {
            let texts: Vec<&str> = said.iter().map(|finding| finding.text.as_str()).collect();
            wrong.push(missed(format!("names none of {:?}: {}", facts.harmed, texts.join("; "))));
        }
    }
    wrong
}

#[cfg(test)]
mod tests;
