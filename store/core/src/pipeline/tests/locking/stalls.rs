//! What a region does by itself for transactions, while it cannot read its data or evaluates nothing.

use super::*;

/// Otherwise the keys would remain locked until the next term.
#[test]
fn a_wipe_that_cannot_read_is_tried_again_after_growing_pauses() {
    let mut script = PipelineFixture::leading(10).with_key("k", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["k"], true));
    let KeyRange { start, end } = single("k");
    let range_delete = RangeDelete { start, end, first_sub: 0, lease: 0 };
    let part = TxnShare { key: key("k"), token: Some(token), wipes: vec![range_delete], ..TxnShare::default() };
    script.pipeline.submit(2, commit(30, part), EPOCH, true, &mut script.effects);
    assert!(!script.misses(&single("k")), "the error is left to the first step");
    let (entry, data) = script.proposed();
    script.applied.apply(&data);
    script.pipeline.on_entry_outcome(entry, EntryOutcome::Applied, &mut script.effects);
    assert!(script.misses(&single("k")));
    let mut tries = Vec::new();
    for tick in 1..=40 {
        script.pipeline.tick(&mut script.effects);
        if script.misses(&single("k")) {
            tries.push(tick);
        }
    }
    assert_eq!(tries, [1, 2, 4, 8, 16, 32]);
    for _ in 40..64 {
        script.tick();
        script.settle();
    }
    assert!(!script.pipeline.has_locks() && script.value("k").is_none());
}

/// Otherwise the queue would fill up, and requests would be rejected.
#[test]
fn ticks_queue_nothing_twice_while_a_barrier_stops_evaluation() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    let (over, _) = script.locked(2, lock(OTHER, "elsewhere", &["b"], true));
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    for _ in 0..100 {
        script.tick();
        script.pipeline.on_outcome(over, TxnOutcome::Over, 0);
    }
    assert_eq!(script.pipeline.depth().0, 1, "one check of all locks");
    assert!(script.pipeline.on_txn_heartbeat(M));
    script.pipeline.end_barrier(barrier);
    script.pump();
    script.settle();
    assert_eq!(script.blocker("b", 1_000), None);
    assert_eq!(script.pipeline.outcome(M), TxnOutcome::Undecided, "its coordinator has given a sign of life in time");
}
