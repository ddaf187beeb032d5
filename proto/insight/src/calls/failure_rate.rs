//! Judges whether so many calls fail that an operator has to be told before anything else.
//!
//! Each kind of call is also judged alone, because many reads that are served would hide that no write is. Clients' mistakes and the
//! cluster's failures are judged apart. Either ends with the first step that has few of them.

use braid_proto::pb::Failure;

use super::{ALL, CallKindSum, CallSums, NAMES};

/// From this share on, calls count as failing.
const PERCENT_MIN: u64 = 5;
/// Fewer calls are no pattern. A single client whose calls time out makes four in half a minute; mistakes are answered at once.
const FAILURES_MIN: u64 = 3;
const MISTAKES_MIN: u64 = 10;

#[derive(Clone, Debug, PartialEq)]
pub struct HighFailureRate {
    /// The kind of calls that the figures are about; `None` for all.
    pub kind: Option<&'static str>,
    /// How many were made.
    pub requests: u64,
    /// How many of them were mistakes, if `most_frequent` is one; otherwise how many failed without being one.
    pub failed: u64,
    /// The reason of most of those.
    pub most_frequent: Failure,
    /// The cluster is at fault, in three steps, or for most calls of two. A change of leader fails calls only for a moment, but that
    /// may lie in two steps.
    pub has_lasted: bool,
}

/// What is worst in `steps`, of which the newest is the last.
pub(crate) fn find(steps: &[&CallSums]) -> Option<HighFailureRate> {
    let kinds = ALL.map(|kind| (Some(NAMES[kind]), kind..kind + 1));
    let judged = std::iter::once((None, ALL)).chain(kinds).flat_map(|(name, kinds)| {
        let sums: Vec<CallKindSum> = steps.iter().map(|step| step.sum(kinds.clone())).collect();
        [true, false].map(|is_mistake| judge(name, &sums, is_mistake))
    });
    // Of equal ones this is the last, so a kind is named if no other one fails.
    judged.flatten().max_by_key(|failing| (failing.has_lasted, failing.failed))
}

fn judge(kind: Option<&'static str>, steps: &[CallKindSum], is_mistake: bool) -> Option<HighFailureRate> {
    let fails = |sum: &CallKindSum| {
        let failed = sum.failures.calls(is_mistake);
        failed > 0 && failed.saturating_mul(100) >= sum.requests.saturating_mul(PERCENT_MIN)
    };
    let mut total = CallKindSum::default();
    steps.iter().for_each(|step| total.merge(step));
    let failed = total.failures.calls(is_mistake);
    let least = if is_mistake { MISTAKES_MIN } else { FAILURES_MIN };
    if failed < least || !fails(&total) || !steps.last().is_some_and(fails) {
        return None;
    }
    let mostly_fails = |step: &&CallKindSum| step.failures.calls(is_mistake) > step.requests / 2;
    let is_long = steps.iter().filter(|step| fails(step)).count() > 2 || steps.iter().filter(mostly_fails).count() > 1;
    Some(HighFailureRate {
        kind,
        // A call's failure may be in one step, and its count in the next.
        requests: total.requests.max(failed),
        failed,
        most_frequent: total.failures.list().into_iter().find(|failure| failure.is_mistake == is_mistake)?,
        has_lasted: !is_mistake && is_long,
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::CallCounts;

    use super::*;
    use crate::calls::CallKind;

    /// Gets that were served; and puts that were served, failed, and were mistakes.
    fn step([gets, served, failed, mistakes]: [u64; 4]) -> CallSums {
        let failure = |(is_mistake, calls)| Failure { is_mistake, calls, ..Failure::default() };
        let failures = [(false, failed), (true, mistakes)].map(failure).to_vec();
        let puts = served + failed + mistakes;
        let mut sums = CallSums::default();
        for (kind, requests, failures) in [(CallKind::Range, gets, Vec::new()), (CallKind::Put, puts, failures)] {
            if requests > 0 {
                sums.add(&CallCounts { kind: kind as u32, requests, failures, ..CallCounts::default() });
            }
        }
        sums
    }

    #[test]
    fn failing_calls_are_told_while_they_last() {
        let (well, bad, none) = ([0, 100, 0, 0], [0, 20, 80, 0], [0; 4]);
        for (case, steps, expected) in [
            ("idle", [none; 3], None),
            ("a few in a hundred", [[0, 96, 4, 0]; 3], None),
            ("four of five", [bad; 3], Some((240, false, true))),
            ("among many gets", [[90_000, 20, 80, 0]; 3], Some((240, false, true))),
            ("one client that times out", [[0, 0, 1, 0]; 3], Some((3, false, true))),
            ("clients have left", [bad, bad, none], None),
            ("a change of leader", [well, well, bad], Some((80, false, false))),
            ("the same between two steps", [well, [0, 90, 10, 0], [0, 90, 10, 0]], Some((20, false, false))),
            ("most calls of two steps", [well, bad, bad], Some((160, false, true))),
            ("over", [bad, bad, well], None),
            ("only mistakes", [[0, 0, 0, 50]; 3], Some((150, true, false))),
            ("a slip of an operator", [none, none, [0, 0, 0, 3]], None),
            ("failures among more mistakes", [[0, 0, 10, 90]; 3], Some((30, false, true))),
        ] {
            let steps = steps.map(step);
            let found = find(&steps.each_ref());
            assert!(found.as_ref().is_none_or(|found| found.kind == Some("put")), "{case}");
            let found = found.map(|found| (found.failed, found.most_frequent.is_mistake, found.has_lasted));
            assert_eq!(found, expected, "{case}");
        }
    }
}
