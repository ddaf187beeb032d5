//! Scripts for one region's part in transactions over several regions (rules M2 to M8).

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::pb::{
    Change, CommitRequest, DecideRequest, LockRange, LockRead, LockRequest, LockToken, LockedData, RangeDelete,
    StoredLock, TxnId, TxnShare,
};
use braid_proto::queue_limits::{PARKED_MAX, QueueClass};

use super::*;
use crate::eval::RECORDS_READ_MAX;
use crate::pipeline::two_phase::{DELETE_CHUNK_KEYS, OVERDUE_TICKS};
use crate::placeholder::OWN;

mod age;
mod barriers;
mod batching;
mod bounds;
mod last_agent;
mod overdue;
mod range_deletes;
mod resolving;
mod stalls;
mod unpark;
mod waiting;

pub(super) const M: TxnId = TxnId { high: 1, low: 1 };
const OTHER: TxnId = TxnId { high: 1, low: 2 };

fn key(key: &str) -> Bytes {
    user_key(key.as_bytes())
}

fn exclusive(keys: &[&str]) -> Vec<LockRange> {
    let single = |k: &&str| KeyRange::single(key(k));
    let range = |range: KeyRange| LockRange { start: range.start, end: range.end, exclusive: true };
    keys.iter().map(single).map(range).collect()
}

/// Locks and reads `keys` for `txn`, which has this `primary`.
pub(super) fn lock(txn: TxnId, primary: &str, keys: &[&str], wait: bool) -> Command {
    let ranges = exclusive(keys);
    let read = |range: &LockRange| LockRead {
        start: range.start.clone(),
        end: range.end.clone(),
        count_only: false,
        ..LockRead::default()
    };
    let reads = ranges.iter().map(read).collect();
    Command::Lock(LockRequest {
        txn: Some(txn),
        primary: key(primary),
        ranges,
        reads,
        wait,
        puts: true,
        ..Default::default()
    })
}

pub(super) fn change(k: &str, value: &str, supersedes: i64) -> Change {
    let (create_revision, version) = if supersedes == 0 { (OWN, 1) } else { (supersedes, 2) };
    Change { key: key(k), supersedes, create_revision, version, value: value.to_owned().into(), ..Default::default() }
}

pub(super) fn share(token: LockToken, k: &str, changes: Vec<Change>, subs: Vec<u32>) -> TxnShare {
    TxnShare { key: key(k), token: Some(token), changes, subs, wipes: Vec::new() }
}

pub(super) fn decide(shares: Vec<TxnShare>) -> Command {
    Command::Decide(DecideRequest { txn: Some(M), shares, last_agent: None })
}

pub(super) fn commit(revision: i64, share: TxnShare) -> Command {
    Command::Commit(CommitRequest { txn: Some(M), revision, share: Some(share) })
}

const ELSEWHERE: LockToken = LockToken { region_id: 9, term: 3, seq: 77 };

impl PipelineFixture {
    /// Proposes, applies and answers everything that needs no number.
    fn settle(&mut self) {
        while self.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
            let proposed = self.proposed();
            self.apply(proposed);
        }
    }

    /// Expects a lock to be granted at once. Returns its token and the data under it.
    fn locked(&mut self, id: u32, command: Command) -> (LockToken, Vec<LockedData>) {
        self.work(id, command);
        assert!(self.asks_nothing(), "a lock takes no number");
        self.settle();
        match self.lock_answer(id) {
            Some(response) => (response.token.expect("a token"), response.data),
            None => panic!("no answer for {id}: {:?}", self.effects),
        }
    }

    fn lock_answer(&mut self, id: u32) -> Option<braid_proto::pb::LockResponse> {
        let position = self.effects.iter().position(|effect| match effect {
            Effect::Reply { to, answer: response } => {
                *to == id && matches!(response.result, Some(region_response::Result::Lock(_)))
            }
            _ => false,
        })?;
        match self.effects.remove(position) {
            Effect::Reply {
                answer: RegionResponse { result: Some(region_response::Result::Lock(lock)), .. }, ..
            } => Some(lock),
            _ => unreachable!(),
        }
    }

    /// Numbers the next batch, from the revision after `base` on, and applies it.
    fn number(&mut self, base: i64) {
        let (batch, _) = self.asked();
        self.numbered(batch, base);
        self.settle();
    }

    fn value(&self, k: &str) -> Option<(String, i64)> {
        self.applied.0.get(&key(k)).map(|record| (text(&record.value).to_owned(), record.mod_revision))
    }

    fn rows(&self) -> Vec<&StoredLock> {
        self.applied.1.values().collect()
    }

    /// Takes out the shares that the region has to deliver to others.
    fn delivered(&mut self) -> Vec<(LockToken, i64, TxnShare)> {
        let mut found = Vec::new();
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                Effect::DeliverShare { token, revision, share, .. } => found.push((token, revision, share)),
                other => self.effects.push(other),
            }
        }
        found
    }

    fn tick(&mut self) {
        self.pipeline.tick(&mut self.effects);
        self.pump();
    }

    fn asks(&mut self) -> Vec<(LockToken, Bytes)> {
        let mut found = Vec::new();
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                Effect::CheckTxnStatus { token, primary, .. } => found.push((token, primary)),
                other => self.effects.push(other),
            }
        }
        found
    }

    fn blocker(&self, k: &str, revision: i64) -> Option<ReadBlocker> {
        let in_flight = self.pipeline.in_flight(&single(k), revision).map(ReadBlocker::InFlight);
        in_flight.or_else(|| self.pipeline.read_blocker(&single(k), revision, false))
    }
}

/// M3, M4: the lock is the record, the decision takes the number, and the record is deleted when every share is done.
#[test]
fn a_primary_decides_delivers_and_forgets() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, data) = script.locked(1, lock(M, "a", &["a"], true));
    assert_eq!(data[0].kvs[0].mod_revision, 5);
    assert_eq!(script.rows().len(), 1);
    let own = share(token, "a", vec![change("a", "new", 5)], vec![1]);
    let other = share(ELSEWHERE, "z", vec![change("z", "new", 0)], vec![0]);
    script.work(2, decide(vec![own, other]));
    script.number(40);
    assert_eq!(script.answers(), ["2 Decide(DecideResponse { over: false, revision: 41 })"]);
    assert_eq!(script.value("a"), Some(("new".to_owned(), 41)));
    let delivered = script.delivered();
    let [(record, 41, share)] = &delivered[..] else { panic!("one share is delivered: {delivered:?}") };
    assert_eq!((*record, share.token), (token, Some(ELSEWHERE)));
    assert_eq!(share.changes[0].create_revision, 41, "the placeholder is filled in");
    assert_eq!(script.rows()[0].revision, 41, "the record stays until the share is done");
    script.pipeline.on_share_delivered(token, ELSEWHERE);
    script.tick();
    script.settle();
    assert_eq!(script.rows().len(), 1, "the record waits for the next entry");
    assert!(script.pipeline.is_quiescent() && script.pipeline.has_ticks());
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Over, "late copies of its locks do not wait for that");
    script.pipeline.set_time(FINISHED_WAIT_MS);
    script.tick();
    script.settle();
    assert_eq!(script.rows().len(), 0);
    assert!(!script.pipeline.has_locks());
}

/// M3, if the primary is locked together with the others: once a participant was told that there is no record, none can be created any
/// more. The same is true for a lock that was meant for another term or region.
#[test]
fn denied_txn_cannot_lock_primary() {
    let beside = |txn, region, term| match lock(txn, "a", &["a"], false) {
        Command::Lock(request) => Command::Lock(LockRequest { primary_region: region, primary_term: term, ..request }),
        _ => unreachable!(),
    };
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Over);
    script.work(1, beside(M, 7, 5));
    assert!(script.lock_answer(1).expect("an answer").conflict);
    script.work(2, beside(OTHER, 7, 4));
    assert!(script.lock_answer(2).expect("an answer").conflict, "the leader of that term may have declared it over");
    script.work(3, beside(OTHER, 8, 5));
    assert!(script.lock_answer(3).expect("an answer").conflict, "so may the leader of that region");
    script.locked(4, beside(OTHER, 7, 5));
    assert_eq!(script.pipeline.outcome(OTHER), TxnOutcome::Undecided);
}

/// M2: requests that read or write a locked key wait before they ask for a number. Others pass.
#[test]
fn lock_waiters_run_in_arrival_order() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5).with_key("b", "old", 6);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    script.submit(2, guarded_put("a", compare::CompareResult::Equal, 5));
    script.submit(3, put("a", "third"));
    assert!(script.asks_nothing(), "both wait for the lock");
    script.submit(4, put("b", "passes"));
    script.number(20);
    assert_eq!(script.answers(), ["4 put @21"]);
    script.work(5, commit(30, share(token, "a", vec![change("a", "by M", 5)], vec![0])));
    script.settle();
    script.number(30);
    assert_eq!(
        script.answers(),
        ["5 Commit(CommitResponse)", "2 judged txn false @30", "3 put @31"],
        "the compare sees what M has written, and the put comes after that"
    );
    assert_eq!(script.value("a"), Some(("third".to_owned(), 31)));
}

#[test]
fn work_that_waits_for_a_lock_leaves_room_for_its_owner() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "a", &["k"], true));
    for _ in 0..PARKED_MAX {
        script.pipeline.submit(2, Command::Evaluate(put("k", "waits")), EPOCH, true, &mut script.effects);
    }
    for _ in PARKED_MAX..QueueClass::Normal.limit() {
        script.pipeline.submit(2, lock(OTHER, "a", &["k"], true), EPOCH, true, &mut script.effects);
    }
    script.pump();
    script.work(3, lock(OTHER, "x", &["x"], true));
    let rejected = script.answers();
    assert!(matches!(&rejected[..], [only] if only.starts_with("3 ") && only.contains("usy")), "{rejected:?}");
    script.locked(4, lock(M, "a", &["y"], true));
    script.work(5, commit(30, share(token, "k", vec![change("k", "by M", 0)], vec![0])));
    script.settle();
    assert_eq!(script.answers(), ["5 Commit(CommitResponse)"]);
}

#[test]
fn work_that_waits_for_a_lock_leaves_room_for_other_keys() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["k"], true));
    (0..QueueClass::Normal.limit()).for_each(|_| script.submit(2, put("k", "waits")));
    let rejected = script.answers();
    assert_eq!(
        rejected.iter().filter(|response| response.contains("usy")).count(),
        QueueClass::Normal.limit() - PARKED_MAX
    );
    script.submit(3, put("other", "passes"));
    script.number(10);
    assert_eq!(script.answers(), ["3 put @11"]);
}

/// M2: a lock does not overtake what was evaluated before it.
#[test]
fn lock_is_proposed_after_earlier_writes() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    script.submit(1, put("a", "first"));
    let (batch, _) = script.asked();
    script.work(2, lock(M, "a", &["a"], true));
    assert!(!script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })));
    script.numbered(batch, 50);
    script.settle();
    let response = script.lock_answer(2).expect("locked");
    assert_eq!(response.data[0].kvs[0].mod_revision, 51, "its answer shows the put, with its number");
}

/// M5: a late copy of a lock request creates another lock, and a decision about the first one does not affect it.
#[test]
fn two_phase_decision_checks_lock_tokens() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (first, _) = script.locked(1, lock(M, "a", &["a"], true));
    script.work(2, Command::Release(M));
    script.settle();
    let (second, _) = script.locked(3, lock(M, "a", &["a"], true));
    assert_ne!(first, second);
    script.work(4, decide(vec![share(first, "a", vec![change("a", "new", 5)], vec![0])]));
    script.number(40);
    script.work(5, commit(60, share(first, "a", vec![change("a", "new", 5)], vec![0])));
    assert_eq!(
        script.answers(),
        [
            "2 Release(ReleaseResponse)",
            "4 judged Decide(DecideResponse { over: true, revision: 0 })",
            "5 judged Commit(CommitResponse)"
        ]
    );
    assert_eq!(script.value("a"), Some(("old".to_owned(), 5)));
    assert_eq!(script.rows().len(), 1, "the second lock remains");
}

/// M6: only a current leader can say that a share is done already. One that was deposed does not know about newer locks.
#[test]
fn a_share_without_its_lock_is_answered_by_a_leader_in_office() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    script.work(1, commit(60, share(ELSEWHERE, "a", vec![change("a", "new", 5)], vec![0])));
    assert_eq!(script.answers(), ["1 judged Commit(CommitResponse)"]);
    assert_eq!(script.value("a"), Some(("old".to_owned(), 5)));
}

/// M6: the record remains until every share is done, no matter how often one of them is reported.
#[test]
fn two_phase_share_counts_once() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    let elsewhere_too = LockToken { seq: 78, ..ELSEWHERE };
    let other = share(ELSEWHERE, "y", vec![change("y", "new", 0)], vec![0]);
    let third = share(elsewhere_too, "z", vec![change("z", "new", 0)], vec![0]);
    script.work(2, decide(vec![share(token, "a", vec![change("a", "new", 5)], vec![1]), other, third]));
    script.number(40);
    for _ in 0..3 {
        script.pipeline.on_share_delivered(token, ELSEWHERE);
        script.pump();
        script.settle();
        assert_eq!(script.rows().len(), 1, "one of two is done");
    }
    script.pipeline.on_share_delivered(token, elsewhere_too);
    script.tick();
    script.settle();
    assert!(!script.pipeline.has_locks());
}

/// M5: a late copy of the primary's lock does not change what is reported about the transaction, no matter in which order a new leader
/// finds the rows.
#[test]
fn oldest_txn_record_determines_outcome() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    let other = share(ELSEWHERE, "z", vec![change("z", "new", 0)], vec![0]);
    script.work(2, decide(vec![share(token, "a", vec![change("a", "new", 5)], vec![1]), other]));
    script.number(40);
    script.locked(3, lock(M, "a", &["a"], true));
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Committed(41));
    for (term, reversed) in [(7, false), (8, true)] {
        let mut rows: Vec<StoredLock> = script.rows().into_iter().cloned().collect();
        if reversed {
            rows.reverse();
        }
        script.pipeline.on_leader(Term(term), rows, Vec::new(), &mut script.effects);
        assert_eq!(script.pipeline.outcome(M), TxnOutcome::Committed(41), "reversed: {reversed}");
    }
}

/// M4: a late copy of a decision takes no second number, and gets the first one as long as the record exists.
#[test]
fn duplicate_decision_returns_original_outcome() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    let shares = || {
        let own = share(token, "a", vec![change("a", "new", 5)], vec![1]);
        vec![own, share(ELSEWHERE, "z", vec![change("z", "new", 0)], vec![0])]
    };
    script.work(2, decide(shares()));
    script.work(3, decide(shares()));
    let responses = script.answers();
    assert!(
        responses.len() == 1 && responses[0].contains("being decided"),
        "the first one has no number yet: {responses:?}"
    );
    script.number(40);
    assert_eq!(script.answers(), ["2 Decide(DecideResponse { over: false, revision: 41 })"]);
    script.work(4, decide(shares()));
    script.number(50);
    assert_eq!(script.answers(), ["4 judged Decide(DecideResponse { over: false, revision: 41 })"]);
    assert_eq!(script.value("a"), Some(("new".to_owned(), 41)));
}

/// M3: after the record is gone, a decision finds nothing.
#[test]
fn decision_after_abort_has_no_effect() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    for _ in 0..=UNRESPONSIVE_TICKS_MAX {
        script.tick();
    }
    script.settle();
    assert!(!script.pipeline.has_locks(), "the coordinator has been silent for too long");
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Over);
    script.work(2, decide(vec![share(token, "a", vec![change("a", "new", 5)], vec![0])]));
    script.number(40);
    assert_eq!(script.answers(), ["2 judged Decide(DecideResponse { over: true, revision: 0 })"]);
    assert_eq!(script.value("a"), Some(("old".to_owned(), 5)));
}

/// M4: a transaction is not given up while its coordinator gives signs of life.
#[test]
fn slow_coordinator_keeps_locks() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    for _ in 0..10 * UNRESPONSIVE_TICKS_MAX {
        assert!(script.pipeline.on_txn_heartbeat(M));
        script.tick();
    }
    assert!(script.pipeline.has_locks());
    assert!(!script.pipeline.on_txn_heartbeat(OTHER), "the other transaction is unknown");
}

/// M4: leadership is not handed over meanwhile.
#[test]
fn a_new_leader_awaits_signs_of_life_for_a_limited_time() {
    for (primary, ticks) in [("k", UNRESPONSIVE_TICKS_MAX + 1), ("a", OVERDUE_TICKS)] {
        for is_heard in [true, false] {
            let mut script = PipelineFixture::leading(10);
            let (token, _) = script.locked(1, lock(M, primary, &["k"], true));
            assert!(!script.pipeline.awaits_txn_heartbeat(), "it has granted the lock itself");
            script.pipeline.on_follower(Term(6), None, &mut script.effects);
            let rows = script.rows().into_iter().cloned().collect();
            script.pipeline.on_leader(Term(7), rows, Vec::new(), &mut script.effects);
            for _ in 1..ticks {
                script.tick();
                assert!(script.pipeline.awaits_txn_heartbeat());
            }
            match (is_heard, primary) {
                (true, "k") => assert!(script.pipeline.on_txn_heartbeat(M)),
                (true, _) => script.pipeline.on_outcome(token, TxnOutcome::Undecided, 0),
                (false, _) => script.tick(),
            }
            assert!(!script.pipeline.awaits_txn_heartbeat(), "primary {primary}, heard: {is_heard}");
        }
    }
}

/// M3, M4: a participant does not abort anything by itself. It asks the primary, and acts on the answer.
#[test]
fn participant_checks_txn_status_at_primary() {
    let mut script = PipelineFixture::leading(10).with_key("z", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], true));
    for _ in 0..STATUS_CHECK_TICKS {
        script.tick();
    }
    assert_eq!(script.asks(), [(token, key("a"))]);
    script.pipeline.on_outcome(token, TxnOutcome::Undecided, 15);
    script.pump();
    assert!(script.pipeline.has_locks());
    script.pipeline.on_outcome(token, TxnOutcome::Over, 0);
    script.pump();
    script.settle();
    assert!(!script.pipeline.has_locks());
    assert_eq!(script.value("z"), Some(("old".to_owned(), 5)));
}

/// M7: reads pass at or below the floor. Above it, they pass as far as the primary's answer allows.
#[test]
fn reads_bypass_lock_below_floor_or_after_status_check() {
    let mut script = PipelineFixture::leading(10).with_key("z", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], true));
    assert_eq!(script.blocker("z", 10), None);
    assert!(matches!(script.blocker("z", 11), Some(ReadBlocker::Lock { .. })));
    assert_eq!(script.blocker("y", 1000), None, "other keys can be read");
    assert_eq!(script.pipeline.frontier(1000), 10);
    script.pipeline.on_outcome(token, TxnOutcome::Undecided, 20);
    assert_eq!(script.blocker("z", 20), None);
    assert!(script.blocker("z", 21).is_some());
    assert_eq!(script.pipeline.frontier(1000), 20);
    script.pipeline.on_outcome(token, TxnOutcome::Committed(30), 0);
    assert_eq!(script.blocker("z", 29), None);
    assert!(script.blocker("z", 30).is_some());
    assert_eq!(script.pipeline.frontier(1000), 29);
    script.pipeline.wait_unlocked(token, 8, &mut script.effects);
    script.work(2, commit(30, share(token, "z", vec![change("z", "new", 5)], vec![3])));
    assert_eq!(script.answers(), ["wake 8 again"]);
    assert!(matches!(script.blocker("z", 30), Some(ReadBlocker::InFlight(_))), "decided, but not applied yet");
    assert_eq!(script.pipeline.frontier(1000), 29);
    script.settle();
    assert_eq!(script.blocker("z", 30), None);
    assert_eq!(script.pipeline.frontier(1000), 1000);
}

/// M7: at the primary, a read passes until the number is requested, and waits from then on.
#[test]
fn reads_at_the_primary_wait_only_for_a_number_on_its_way() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    assert_eq!(script.blocker("a", 500), None);
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Undecided);
    script.work(2, decide(vec![share(token, "a", vec![change("a", "new", 5)], vec![0])]));
    assert!(matches!(script.blocker("a", 500), Some(ReadBlocker::InFlight(_))));
    assert!(matches!(script.pipeline.outcome(M), TxnOutcome::Wait(_)));
    script.number(40);
    assert_eq!(script.blocker("a", 500), None);
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Over, "no other region had a share");
}

/// N6, M4: a decision that got no number has not happened. The transaction can still be decided or aborted.
#[test]
fn a_decision_without_a_number_is_taken_back() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    let own = || share(token, "a", vec![change("a", "new", 5)], vec![0]);
    script.work(2, decide(vec![own(), share(ELSEWHERE, "z", Vec::new(), Vec::new())]));
    let (batch, _) = script.asked();
    script.submit(3, put("a", "waits again"));
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["2 timed out", "3 timed out"]);
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Undecided);
    script.submit(4, put("a", "behind the lock"));
    assert!(script.asks_nothing());
    script.work(5, decide(vec![own()]));
    script.number(40);
    assert_eq!(script.value("a"), Some(("behind the lock".to_owned(), 42)));
}

/// N6, M2: a lock is cancelled because something before it got no number. It then blocks nobody.
#[test]
fn whoever_has_met_a_lock_that_is_taken_back_goes_on() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("b", "in front"));
    let (batch, _) = script.asked();
    script.work(2, lock(M, "elsewhere", &["a"], true));
    script.submit(3, put("a", "waits"));
    let Some(ReadBlocker::Lock { token, .. }) = script.blocker("a", 1000) else { panic!("no lock") };
    script.pipeline.wait_unlocked(token, 9, &mut script.effects);
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["1 timed out", "2 timed out", "wake 9 again"]);
    script.number(20);
    assert_eq!(script.answers(), ["3 put @21"]);
}

/// O1, O2: a new leader finds the locks in the applied rows, and continues what was decided.
#[test]
fn new_leader_resumes_two_phase_commit_from_lock_rows() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5).with_key("z", "old", 6);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    script.locked(2, lock(OTHER, "b", &["z"], true));
    let own = share(token, "a", vec![change("a", "new", 5)], vec![0]);
    let other = share(ELSEWHERE, "y", vec![change("y", "new", 0)], vec![1]);
    script.work(3, decide(vec![own, other]));
    script.number(40);
    assert_eq!(script.delivered().len(), 1);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    assert!(!script.pipeline.has_locks());
    script.answers();
    let rows = script.rows().into_iter().cloned().collect();
    script.pipeline.on_leader(Term(7), rows, Vec::new(), &mut script.effects);
    script.pump();
    let delivered = script.delivered();
    assert_eq!(delivered.len(), 1, "the share is delivered again");
    assert_eq!(delivered[0].1, 41);
    script.submit(4, put("z", "waits"));
    assert!(script.asks_nothing(), "the undecided lock remains");
    assert!(script.blocker("z", 11).is_some());
}

/// A try does not wait, and nobody overtakes older waiters.
#[test]
fn tries_answer_conflicts_and_locks_queue_behind_older_waiters() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    script.work(2, lock(OTHER, "a", &["a", "b"], false));
    assert!(script.lock_answer(2).expect("an answer").conflict);
    script.work(3, lock(OTHER, "a", &["a", "b"], true));
    script.work(4, lock(TxnId { high: 1, low: 3 }, "b", &["b"], true));
    script.settle();
    assert!(script.lock_answer(3).is_none() && script.lock_answer(4).is_none());
    script.work(5, commit(30, share(token, "a", vec![change("a", "new", 5)], vec![0])));
    script.settle();
    assert!(script.lock_answer(3).is_some(), "the older request comes first");
    assert!(script.lock_answer(4).is_none());
    script.work(6, Command::Release(OTHER));
    script.settle();
    assert!(script.lock_answer(4).is_some());
}

#[test]
fn a_region_with_all_the_locks_it_may_have_takes_more_of_those_who_hold_them() {
    let mut script = PipelineFixture::leading(10);
    let txn = |low| TxnId { high: 2, low };
    for number in 0..LOCKS_MAX as u64 {
        let k = format!("{number:04}");
        script.work(number as u32, lock(txn(number), &k, &[&k], false));
    }
    script.settle();
    let answered = (0..LOCKS_MAX as u32).filter(|id| script.lock_answer(*id).is_some()).count();
    assert_eq!(answered, LOCKS_MAX);
    script.work(9_000, lock(OTHER, "x", &["x"], false));
    script.work(9_001, lock(OTHER, "x", &["x"], true));
    script.settle();
    assert!(script.lock_answer(9_000).expect("answered").conflict, "it may hold higher locks, so it must not wait");
    assert!(script.lock_answer(9_001).is_none(), "there are too many locks");
    let (token, _) = script.locked(9_002, lock(txn(7), "0007", &["y"], false));
    assert!(token.seq > 0);
}

/// Shared locks: several transactions may read, and nobody may write.
#[test]
fn what_is_only_read_is_shared() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let shared = |txn| match lock(txn, "a", &["a"], false) {
        Command::Lock(mut request) => {
            request.ranges[0].exclusive = false;
            Command::Lock(request)
        }
        _ => unreachable!(),
    };
    script.locked(1, shared(M));
    script.locked(2, shared(OTHER));
    assert_eq!(script.blocker("a", 1000), None, "nobody is going to write here");
    script.submit(3, put("a", "waits"));
    assert!(script.asks_nothing());
    script.work(4, Command::Release(M));
    script.settle();
    assert!(script.asks_nothing());
    script.work(5, Command::Release(OTHER));
    script.settle();
    script.number(50);
    assert_eq!(script.value("a"), Some(("waits".to_owned(), 51)));
}

#[test]
fn a_lock_answers_no_more_than_it_is_asked() {
    let mut script =
        PipelineFixture::leading(10).with_key("a", "one", 5).with_key("b", "two", 6).with_key("c", "three", 7);
    let range = LockRange { start: key("a"), end: key("d"), exclusive: true };
    let read = LockRead { start: range.start.clone(), end: range.end.clone(), ..LockRead::default() };
    let older_than = |revision| Compare {
        key: "a".into(),
        range_end: "d".into(),
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    };
    let reads = vec![
        LockRead { keys_only: true, ..read.clone() },
        LockRead { compare: Some(older_than(7)), ..read.clone() },
        LockRead { compare: Some(older_than(8)), ..read },
    ];
    let request =
        LockRequest { txn: Some(M), primary: key("a"), ranges: vec![range], reads, wait: true, ..Default::default() };
    let (_, data) = script.locked(1, Command::Lock(request));
    let shown = |data: &LockedData| -> Vec<(Bytes, Bytes)> {
        data.kvs.iter().map(|kv| (kv.key.clone(), kv.value.clone())).collect()
    };
    assert_eq!(shown(&data[0]), ["a", "b", "c"].map(|key| (key.into(), Bytes::new())));
    assert_eq!(shown(&data[1]), [("c".into(), "three".into())], "this key decides");
    assert_eq!(shown(&data[2]), [("a".into(), "one".into())], "all keys give the same result");
}

/// What would delay others for too long is left to the coordinator, if it supports that.
#[test]
fn lock_defers_large_reads_to_coordinator() {
    let mut script = PipelineFixture::leading(10).with_key("a", "one", 5);
    for n in 0..=RECORDS_READ_MAX {
        script = script.with_key(&format!("k{n:06}"), "old", 5);
    }
    let all = LockRange { start: key("a"), end: key("z"), exclusive: true };
    let many = LockRead { start: key("k"), end: key("l"), may_be_left: true, ..LockRead::default() };
    let result = CompareResult::Greater.into();
    let compare = Compare { key: "k".into(), range_end: "l".into(), result, ..Compare::default() };
    let one = KeyRange::single(key("a"));
    let reads = vec![
        many.clone(),
        LockRead { compare: Some(compare), ..many.clone() },
        LockRead { start: one.start, end: one.end, ..many.clone() },
        LockRead { may_be_left: false, ..many },
    ];
    let request =
        LockRequest { txn: Some(M), primary: key("a"), ranges: vec![all], reads, wait: true, ..Default::default() };
    let (_, data) = script.locked(1, Command::Lock(request));
    let shown: Vec<_> = data.iter().map(|data| (data.left, data.kvs.len())).collect();
    assert_eq!(shown, [(true, 0), (true, 0), (false, 1), (false, RECORDS_READ_MAX + 1)]);
}

/// Within one region, a transaction may read that much too.
#[test]
fn values_that_do_not_fit_into_the_response_of_a_lock_are_left_to_its_coordinator() {
    let (keys, value) = (["a", "b", "c", "d"], &*"v".repeat(12 << 20).leak());
    let mut script = keys.iter().fold(PipelineFixture::leading(10), |script, key| script.with_key(key, value, 5));
    let Command::Lock(mut request) = lock(M, "a", &keys, true) else { unreachable!("it is a lock") };
    request.reads.iter_mut().for_each(|read| read.may_be_left = true);
    let (_, data) = script.locked(1, Command::Lock(request));
    let shown: Vec<_> = data.iter().map(|data| (data.left, data.kvs.len())).collect();
    assert_eq!(shown, [(false, 1), (false, 1), (true, 0), (true, 0)]);
}

/// Otherwise the entry would be too large, and rejected in every term.
#[test]
fn a_chunk_of_a_wipe_has_few_very_long_keys() {
    let mut script = PipelineFixture::leading(10);
    let long = "k".repeat(600 << 10);
    for n in 0..3 {
        script = script.with_key(&format!("{long}{n}"), "old", 5);
    }
    let range = KeyRange { start: key("k"), end: key("l") };
    let ranges = vec![LockRange { start: range.start.clone(), end: range.end.clone(), exclusive: true }];
    let request = LockRequest { txn: Some(M), primary: key("a"), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let range_delete = RangeDelete { start: range.start.clone(), end: range.end, first_sub: 0, lease: 0 };
    let part = TxnShare { key: range.start, token: Some(token), wipes: vec![range_delete], ..Default::default() };
    script.work(2, commit(30, part));
    let row = script.proposed();
    script.apply(row);
    for deleted in [2, 1] {
        let chunk = script.proposed();
        let entry = RegionEntry::decode(chunk.1.clone()).expect("an entry");
        assert_eq!(entry.txns[0].changes.len(), deleted);
        script.apply(chunk);
    }
}

#[test]
fn a_wipe_of_large_values_waits_for_disk_space_between_small_chunks() {
    let large: &str = "v".repeat(2 << 20).leak();
    let mut script =
        ["k1", "k2", "k3"].iter().fold(PipelineFixture::leading(10), |script, k| script.with_key(k, large, 5));
    let ranges = vec![LockRange { start: key("k"), end: key("l"), exclusive: true }];
    let request = LockRequest { txn: Some(M), primary: key("a"), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let range_deletes = vec![RangeDelete { start: key("k"), end: key("l"), ..Default::default() }];
    script.work(
        2,
        commit(30, TxnShare { key: key("k"), token: Some(token), wipes: range_deletes, ..Default::default() }),
    );
    let mut entry = script.proposed();
    for deleted in [2, 1] {
        script.pipeline.set_lacks_space(true);
        script.apply(entry);
        assert!(!script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })));
        script.pipeline.set_lacks_space(false);
        script.pipeline.tick(&mut script.effects);
        script.pump();
        entry = script.proposed();
        assert_eq!(RegionEntry::decode(entry.1.clone()).expect("an entry").txns[0].changes.len(), deleted);
    }
}

/// Otherwise the entry would be too large, and rejected in every term.
#[test]
fn locks_of_very_long_keys_do_not_end_in_one_entry() {
    let mut script = PipelineFixture::leading(10);
    let long = "k".repeat(1 << 20);
    for n in 0..8 {
        let k = format!("{long}{n}");
        script.locked(n, lock(M, &k, &[&k], true));
    }
    script.work(9, Command::Release(M));
    while script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
        let entry = script.proposed();
        assert!(entry.1.len() <= BATCH_BYTES_MAX, "{} bytes", entry.1.len());
        script.apply(entry);
    }
    assert_eq!(script.answers(), ["9 Release(ReleaseResponse)"]);
    assert!(script.rows().is_empty() && !script.pipeline.has_locks());
}

#[test]
fn small_budget_makes_entries_smaller() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.cross_term.budget = MemoryBudget::new(64 << 20);
    let long = "k".repeat(100 << 10);
    for n in 0..8 {
        let k = format!("{long}{n}");
        script.locked(n, lock(M, &k, &[&k], true));
    }
    script.work(9, Command::Release(M));
    while script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
        let entry = script.proposed();
        assert!(entry.1.len() <= 1 << 20, "{} bytes", entry.1.len());
        script.apply(entry);
    }
    assert_eq!(script.answers(), ["9 Release(ReleaseResponse)"]);
}

#[test]
fn a_lock_whose_row_would_be_too_large_is_refused() {
    let mut script = PipelineFixture::leading(10);
    let long = "k".repeat(crate::eval::EFFECT_BYTES_MAX / 6);
    let keys = ["1", "2", "3"].map(|n| format!("{long}{n}"));
    script.work(1, lock(M, &keys[0], &keys.each_ref().map(String::as_str), true));
    assert_eq!(script.answers(), ["1 TooLarge(TooLarge)"]);
    assert!(!script.pipeline.has_locks());
}

/// M8: a large share is done in chunks under the lock, continues after a leader change, and unlocks at its end.
#[test]
fn chunked_delete_range_survives_leader_change() {
    let mut script = PipelineFixture::leading(10);
    let keys = 5 * DELETE_CHUNK_KEYS / 2;
    for n in 0..keys {
        script = script.with_key(&format!("k{n:06}"), "old", 5);
    }
    let range = KeyRange { start: key("k"), end: key("l") };
    let ranges = vec![LockRange { start: range.start.clone(), end: range.end.clone(), exclusive: true }];
    let read = LockRead { start: range.start.clone(), end: range.end.clone(), count_only: true, ..LockRead::default() };
    let request =
        LockRequest { txn: Some(M), primary: key("a"), ranges, reads: vec![read], wait: true, ..Default::default() };
    let (token, data) = script.locked(1, Command::Lock(request));
    assert_eq!((data[0].count, data[0].kvs.len()), (keys as i64, 0));
    let range_delete = RangeDelete { start: range.start.clone(), end: range.end.clone(), first_sub: 100, lease: 0 };
    let part =
        TxnShare { key: range.start.clone(), token: Some(token), wipes: vec![range_delete], ..Default::default() };
    script.work(2, commit(30, part.clone()));
    let row = script.proposed();
    script.apply(row);
    let first = script.proposed();
    let entry = RegionEntry::decode(first.1.clone()).expect("an entry");
    assert_eq!(entry.txns[0].changes.len(), DELETE_CHUNK_KEYS);
    assert_eq!((entry.txns[0].revision, entry.txns[0].subs[0]), (30, 100));
    script.apply(first);
    assert_eq!(script.blocker("k000300", 30), Some(ReadBlocker::Share(token)), "nobody sees what is half done");
    let all = KeyRange { start: key("a"), end: key("z") };
    assert_eq!(script.pipeline.read_blocker(&all, 30, true), None, "a reader that leaves out deleted keys may pass");
    let wiped =
        |at| script.pipeline.pending_range_deletes(std::slice::from_ref(&all), at, &script.applied).expect("no wait");
    assert_eq!(wiped(29), []);
    let [left] = &wiped(30)[..] else { panic!("one range is left") };
    assert!(left.contains(&key(&format!("k{:06}", keys - 1))) && left.end == key("l"));
    assert_eq!(script.blocker("k000300", 29), None);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.effects.clear();
    let rows = script.rows().into_iter().cloned().collect();
    script.pipeline.on_leader(Term(7), rows, Vec::new(), &mut script.effects);
    script.pump();
    let next = format!("k{:06}", 2 * DELETE_CHUNK_KEYS);
    script.submit(3, put(&next, "after"));
    script.work(4, commit(30, part));
    let second = script.proposed();
    let entry = RegionEntry::decode(second.1.clone()).expect("an entry");
    assert_eq!(entry.txns[0].subs[0], 100 + DELETE_CHUNK_KEYS as u32, "it continues where the old leader stopped");
    script.apply(second);
    let third = script.proposed();
    let entry = RegionEntry::decode(third.1.clone()).expect("an entry");
    assert_eq!(entry.txns[0].changes.len(), keys - 2 * DELETE_CHUNK_KEYS);
    let last = format!("k{:06}", keys - 1);
    assert!(matches!(script.blocker(&last, 30), Some(ReadBlocker::InFlight(_))));
    script.apply(third);
    script.number(30);
    assert_eq!(script.value(&next), Some(("after".to_owned(), 31)));
    assert_eq!(script.applied.0.len(), 1);
    assert_eq!(script.rows().len(), 0);
}

/// M7: participants and their readers do not wait for the primary's own share.
#[test]
fn the_outcome_is_known_while_the_primary_wipes() {
    let mut script = PipelineFixture::leading(10);
    for n in 0..=DELETE_CHUNK_KEYS {
        script = script.with_key(&format!("k{n:06}"), "old", 5);
    }
    let (start, end) = (key("k"), key("l"));
    let ranges = vec![LockRange { start: start.clone(), end: end.clone(), exclusive: true }];
    let request = LockRequest { txn: Some(M), primary: start.clone(), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let range_delete = RangeDelete { start: start.clone(), end, first_sub: 0, lease: 0 };
    script.work(
        2,
        decide(vec![TxnShare { key: start, token: Some(token), wipes: vec![range_delete], ..Default::default() }]),
    );
    let (batch, _) = script.asked();
    script.numbered(batch, 40);
    let decision = script.proposed();
    script.apply(decision);
    let _first_chunk = script.proposed();
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Committed(41));
}
