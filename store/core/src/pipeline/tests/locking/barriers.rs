//! Locks and barriers: what waits for what, and what is known before a barrier begins (rules S3, S4).

use super::*;
use crate::pipeline::{BarrierCondition, BlockingAge, BlockingTxn, LONG_TICKS, TxnDependency};

const THIRD: TxnId = TxnId { high: 1, low: 3 };
const FOURTH: TxnId = TxnId { high: 1, low: 4 };

impl PipelineFixture {
    fn standing(&self) -> Option<BarrierId> {
        self.effects.iter().find_map(|effect| if let Effect::Drained(id) = effect { Some(*id) } else { None })
    }

    /// Whether a read of `k` has to wait for a lock.
    fn is_locked(&self, k: &str) -> bool {
        self.pipeline.read_blocker(&single(k), 1_000, false).is_some()
    }
}

/// S3: a split only waits for locks with keys on both sides. Other locks go to the half with their keys.
#[test]
fn split_barrier_waits_for_straddling_locks() {
    let mut script = PipelineFixture::leading(10).with_key("b", "old", 5);
    let (across, _) = script.locked(1, lock(M, "a", &["b", "x"], true));
    let (right, _) = script.locked(2, lock(OTHER, "a", &["y"], true));
    let barrier = script.pipeline.begin_barrier(BarrierCondition::NoLockAcross(key("m"))).expect("no other");
    script.pump();
    script.submit(3, put("c", "goes on"));
    script.number(20);
    script.locked(4, lock(THIRD, "a", &["d", "e"], true));
    script.work(5, lock(FOURTH, "a", &["f", "m"], true));
    assert!(script.lock_answer(5).is_none() && script.standing().is_none());
    script.work(6, commit(30, share(across, "b", vec![change("b", "new", 5)], vec![0])));
    script.settle();
    assert_eq!(script.standing(), Some(barrier));

    // A reader waits for a lock in the right half.
    script.pipeline.wait_unlocked(right, 7, &mut script.effects);
    assert!(script.is_locked("y") && script.is_locked("d"));
    script.answers();
    let epoch = Some(RegionEpoch { version: EPOCH.version + 1, ..EPOCH });
    let left = Region { id: 7, end: key("m"), epoch, ..Region::default() };
    script.pipeline.on_region(left, &mut script.effects);
    script.pipeline.end_barrier(barrier);
    script.pump();
    assert!(script.is_locked("d") && !script.is_locked("y"));
    assert_eq!(script.answers(), ["wake 7 false", "5 epoch mismatch"], "both have to go to the other half");
    let rows = script.rows().into_iter().cloned().collect();
    let mut other = PipelineFixture::leading(10);
    other.pipeline.on_leader(Term(9), rows, Vec::new(), &mut other.effects);
    assert!(other.is_locked("y"), "its leader loads the row");
}

/// A transaction may want several locks in one region, for example after two regions were merged. If it did not get them, it and the
/// barrier would wait for each other.
#[test]
fn a_transaction_that_a_barrier_waits_for_gets_its_other_locks() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    script.pipeline.begin_barrier(BarrierCondition::Empty).expect("no other");
    script.work(2, lock(OTHER, "b", &["b"], true));
    assert!(script.lock_answer(2).is_none(), "new transactions wait");
    script.locked(3, lock(M, "a", &["c"], true));
    script.work(4, Command::Release(M));
    script.settle();
    assert!(script.standing().is_some() && script.lock_answer(2).is_none());
}

/// The barrier waits for the first transaction, and the second transaction waits for the barrier. If the first waited for the second, all
/// three would wait forever.
#[test]
fn a_request_that_a_barrier_keeps_out_does_not_delay_one_that_it_lets_through() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    script.pipeline.begin_barrier(BarrierCondition::Empty).expect("no other");
    script.work(2, lock(OTHER, "c", &["c"], true));
    script.locked(3, lock(M, "a", &["c"], true));
    script.work(4, Command::Release(M));
    script.settle();
    assert!(script.standing().is_some() && script.lock_answer(2).is_none());
}

/// The one waits for the split, the other does not have to.
#[test]
fn a_lock_that_a_split_would_cut_does_not_delay_one_that_it_would_not() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["b", "x"], true));
    script.pipeline.begin_barrier(BarrierCondition::NoLockAcross(key("m"))).expect("no other");
    script.work(2, lock(OTHER, "a", &["c", "y"], true));
    script.locked(3, lock(THIRD, "a", &["c"], true));
    assert!(script.lock_answer(2).is_none());
}

#[test]
fn what_would_keep_a_barrier_waiting_for_long_is_known_before_it_begins() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["b", "x"], true));
    let obstacle = |script: &PipelineFixture, until| script.pipeline.blocking_txn(&until);
    let hangs_on_a = |since| Some(BlockingTxn { depends_on: TxnDependency::Primary(key("a")), since });
    for _ in 1..LONG_TICKS {
        script.pipeline.tick(&mut script.effects);
    }
    assert_eq!(obstacle(&script, BarrierCondition::Empty), hangs_on_a(BlockingAge::Recent));
    script.pipeline.tick(&mut script.effects);
    assert_eq!(obstacle(&script, BarrierCondition::Empty), hangs_on_a(BlockingAge::Long));
    assert_eq!(obstacle(&script, BarrierCondition::NoLockAcross(key("m"))), hangs_on_a(BlockingAge::Long));
    assert_eq!(obstacle(&script, BarrierCondition::NoLockAcross(key("y"))), None, "all its keys are on one side");
    assert_eq!(obstacle(&script, BarrierCondition::Idle), None);
    // A new leader does not know how old the lock is.
    let rows = script.rows().into_iter().cloned().collect();
    script.pipeline.on_leader(Term(9), rows, Vec::new(), &mut script.effects);
    assert_eq!(obstacle(&script, BarrierCondition::Empty), hangs_on_a(BlockingAge::EarlierTerm));
}

/// A coordinator that is still at work may keep a barrier waiting just as long as one that is gone.
#[test]
fn a_lock_is_in_the_way_however_often_its_coordinator_gives_signs_of_life() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    for _ in 0..LONG_TICKS {
        assert!(script.pipeline.on_txn_heartbeat(M));
        script.tick();
    }
    let working = BlockingTxn { depends_on: TxnDependency::Nowhere, since: BlockingAge::Long };
    assert_eq!(script.pipeline.blocking_txn(&BarrierCondition::Empty), Some(working));
}

/// A record remains until every region has done its share.
#[test]
fn a_record_names_the_region_that_it_waits_for() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    let there = share(ELSEWHERE, "z", vec![change("z", "1", 0)], vec![1]);
    script.work(2, decide(vec![share(token, "a", vec![change("a", "1", 0)], vec![0]), there]));
    script.number(20);
    for _ in 0..LONG_TICKS {
        script.pipeline.tick(&mut script.effects);
        script.pump();
    }
    let elsewhere = TxnDependency::Share(braid_proto::id::RegionId(ELSEWHERE.region_id));
    assert_eq!(
        script.pipeline.blocking_txn(&BarrierCondition::Empty),
        Some(BlockingTxn { depends_on: elsewhere, since: BlockingAge::Long })
    );
    assert_eq!(
        script.pipeline.blocking_txn(&BarrierCondition::NoLockAcross(key("a"))),
        None,
        "it goes to the half with its key"
    );
}

/// The message that a barrier is drained may arrive late. It must not count for the next barrier.
#[test]
fn a_barrier_is_known_by_its_name() {
    let mut script = PipelineFixture::leading(10);
    let first = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    script.pump();
    assert!(script.standing() == Some(first) && script.pipeline.is_drained(first));
    script.pipeline.end_barrier(first);
    script.submit(1, put("a", "1"));
    let next = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    script.pump();
    assert!(!script.pipeline.is_drained(first) && !script.pipeline.is_drained(next));
}
