//! The bounds within which the model of commits is searched, and a counterexample for each of its clauses.

use super::Path::{LastAgent, Locked, OneRegion};
use super::*;
use crate::search::{assert_fails, assert_holds};

const fn write(path: Path, primary: usize) -> Plan {
    Plan { path, primary, writes: true }
}

const fn unchanged(path: Path, primary: usize) -> Plan {
    Plan { path, primary, writes: false }
}

/// Every pair of a transaction over both regions and any other write.
fn pairs() -> Vec<Vec<Plan>> {
    let plans = |paths: &[Path], plan: fn(Path, usize) -> Plan| -> Vec<Plan> {
        paths.iter().flat_map(|path| REGIONS.map(|primary| plan(*path, primary))).collect()
    };
    let all = [plans(&[Locked, LastAgent], unchanged), plans(&[Locked, LastAgent, OneRegion], write)].concat();
    let firsts = all.iter().enumerate().filter(|(_, first)| first.path != OneRegion);
    let pairs = firsts.flat_map(|(index, first)| all[index..].iter().map(|second| vec![*first, *second]));
    pairs.filter(|pair| pair[1].writes).collect()
}

#[test]
fn two_transactions_and_a_read_are_serializable_through_two_faults() {
    for txns in pairs() {
        assert_holds(Commit { txns, faults_max: 2, without: None });
    }
}

/// Switches `clause` off, and expects a counterexample to `property` that has an action whose name begins with `cause`.
fn assert_needed(clause: Clause, txns: &[Plan], faults_max: u8, property: &'static str, cause: &str) {
    let model = Commit { txns: txns.to_vec(), faults_max, without: Some(clause) };
    assert_fails(model, property, |action| format!("{action:?}").starts_with(cause));
}

#[test]
fn each_clause_of_the_locked_commit_is_needed() {
    let (locked, put_at_primary, put_at_participant) = (write(Locked, 0), write(OneRegion, 0), write(OneRegion, 1));
    assert_needed(Clause::ConfirmLocks, &[unchanged(Locked, 0), put_at_participant], 1, SERIALIZABLE, "Abort");
    assert_needed(Clause::LockAfterWrites, &[locked, put_at_participant], 0, SERIALIZABLE, "Lock");
    assert_needed(Clause::WaitForLock, &[locked, put_at_participant], 0, SERIALIZABLE, "Decide(1)");
    assert_needed(Clause::OverIsFinal, &[locked], 0, ATOMIC, "Ask");
    assert_needed(Clause::KnownLeader, &[locked], 1, ATOMIC, "ChangeLeader(0)");
    assert_needed(Clause::DecideUnderLock, &[locked], 1, ATOMIC, "Ask");
    assert_needed(Clause::LogParticipantLock, &[locked], 1, ATOMIC, "ChangeLeader(1)");
    assert_needed(Clause::OnlyPrimaryAborts, &[locked], 1, ATOMIC, "Abort(1)");
    assert_needed(Clause::Tokens, &[locked, put_at_primary], 2, SERIALIZABLE, "LockAgain");
    assert_needed(Clause::Redeliver, &[locked], 1, LOCKS_END, "ChangeLeader(0)");
    assert_needed(Clause::KeepRecord, &[locked], 0, ATOMIC, "CleanUp");
    assert_needed(Clause::WaitInKeyOrder, &[locked, write(Locked, 1)], 0, LOCKS_END, "Lock");
}

#[test]
fn each_clause_of_the_last_agent_is_needed() {
    let last_agent = write(LastAgent, 0);
    assert_needed(Clause::WaitForLock, &[last_agent, write(Locked, 0)], 0, SERIALIZABLE, "Decide(0)");
    assert_needed(Clause::OverIsFinal, &[last_agent], 1, ATOMIC, "Ask");
    assert_needed(Clause::KnownLeader, &[last_agent], 2, ATOMIC, "ChangeLeader(0)");
    assert_needed(Clause::RecheckAtBound, &[unchanged(LastAgent, 0), write(OneRegion, 1)], 1, SERIALIZABLE, "Ask");
    assert_needed(Clause::NoReleaseInDoubt, &[last_agent], 0, ATOMIC, "Release");
    assert_needed(Clause::ExpectDecision, &[last_agent], 0, READS_ABORT_NOTHING, "Ask");
    assert_needed(Clause::EndExpectation, &[last_agent], 1, LOCKS_END, "Lock");
    assert_needed(Clause::AbortOutOfOrder, &[last_agent, write(LastAgent, 1)], 0, LOCKS_END, "Lock");
}

#[test]
fn each_clause_of_reads_beside_locks_is_needed() {
    for txn in [write(Locked, 0), write(LastAgent, 0)] {
        assert_needed(Clause::StoreFloor, &[txn], 1, SERIALIZABLE, "ChangeLeader(1)");
        assert_needed(Clause::AskAboveFloor, &[txn], 0, SERIALIZABLE, "Read(1)");
        assert_needed(Clause::LaterThanBound, &[txn], 0, SERIALIZABLE, "Ask");
        assert_needed(Clause::LaterOnlyBeforeNumber, &[txn], 0, SERIALIZABLE, "Ask");
        assert_needed(Clause::ReadAfterWrites, &[txn], 0, SERIALIZABLE, "Read(0)");
    }
}

/// For `make explore`.
mod checkers {
    use super::*;

    #[test]
    fn two_transactions_and_four_faults() {
        for txns in pairs() {
            assert_holds(Commit { txns, faults_max: 4, without: None });
        }
    }

    #[test]
    fn three_transactions_and_two_faults() {
        let txns = vec![write(Locked, 0), write(LastAgent, 0), write(LastAgent, 1)];
        assert_holds(Commit { txns, faults_max: 2, without: None });
    }
}
