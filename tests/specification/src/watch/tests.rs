//! The bounds within which the model of watches is searched, and a counterexample for each of its clauses.

use super::*;
use crate::search::{assert_fails, assert_holds};

/// A put, and a transaction whose lock is in the put's region until the split moves the lock away.
const PUT: Plan = Plan { key: 0, locked_key: None };
const TXN: Plan = Plan { key: 2, locked_key: Some(1) };

fn model(leader_changes_max: u8, splits: bool) -> Watch {
    Watch { writes: vec![PUT, TXN], leader_changes_max, splits, without: None }
}

#[test]
fn a_watch_has_exactly_its_events_through_a_leader_change_and_a_split() {
    assert_holds(model(1, true));
}

#[test]
fn each_clause_of_frontiers_is_needed() {
    for (clause, model, property, cause) in [
        (Clause::HoldForRequested, model(0, false), EXACT, "Assign"),
        (Clause::HoldForUnapplied, model(0, false), EXACT, "Receive"),
        (Clause::HoldForLocks, model(0, false), EXACT, "Lock"),
        (Clause::SampleFirst, model(0, false), EXACT, "LookEarly"),
        (Clause::FrontierAfterEvents, model(0, false), EXACT, "Apply"),
        (Clause::Confirm, model(1, false), EXACT, "ChangeLeader"),
        (Clause::ApplyLogFirst, model(1, false), EXACT, "ChangeLeader"),
        (Clause::WaitForEveryKey, model(1, false), EXACT, "EndFollow"),
        (Clause::ResumeAtFrontier, model(1, false), EXACT, "BeginFollow"),
        (Clause::KeepHighest, model(1, false), MONOTONIC, "BeginFollow"),
        (Clause::HoldForSplit, model(0, true), EXACT, "Split"),
        (Clause::MoveLocks, model(0, true), EXACT, "Split"),
    ] {
        assert_fails(Watch { without: Some(clause), ..model }, property, |action| {
            format!("{action:?}").starts_with(cause)
        });
    }
}

/// For `make explore`.
mod checkers {
    use super::*;

    #[test]
    fn two_leader_changes_and_a_split() {
        assert_holds(model(2, true));
    }

    #[test]
    fn three_writes_and_a_leader_change() {
        let writes = vec![PUT, TXN, Plan { key: 1, locked_key: Some(2) }];
        assert_holds(Watch { writes, ..model(1, false) });
    }
}
