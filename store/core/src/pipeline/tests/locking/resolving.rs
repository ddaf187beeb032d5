//! How waits for locks end early, and who goes next.

use std::cell::Cell;

use super::*;

fn changed(command: Command, change: impl FnOnce(&mut LockRequest)) -> Command {
    let Command::Lock(mut request) = command else { unreachable!() };
    change(&mut request);
    Command::Lock(request)
}

#[test]
fn disconnect_aborts_the_records_of_that_connection() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, changed(lock(M, "a", &["a"], true), |lock| lock.connection = 1));
    script.locked(2, changed(lock(OTHER, "b", &["b"], true), |lock| lock.connection = 2));
    script.pipeline.on_disconnected(1, &mut script.effects);
    script.pump();
    script.settle();
    assert_eq!([M, OTHER].map(|txn| script.pipeline.outcome(txn)), [TxnOutcome::Over, TxnOutcome::Undecided]);
}

#[test]
fn participant_expects_a_decision_until_a_disconnect_or_a_timeout() {
    for disconnects in [true, false] {
        let mut script = PipelineFixture::leading(10);
        let command = changed(lock(M, "a", &["z"], false), |lock| (lock.connection, lock.last_agent) = (1, true));
        let (token, _) = script.locked(1, command);
        assert!(script.pipeline.expects_decision(token));
        match disconnects {
            true => script.pipeline.on_disconnected(1, &mut script.effects),
            false => (0..UNRESPONSIVE_TICKS_MAX).for_each(|_| script.tick()),
        }
        assert!(!script.pipeline.expects_decision(token) && !script.asks().is_empty());
        assert_eq!(script.rows().len(), 1, "only the primary aborts");
    }
}

#[test]
fn waiting_writes_poll_the_primary_once() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], false));
    script.submit(2, put("z", "1"));
    script.submit(3, put("z", "2"));
    assert!(matches!(script.effects[..], [Effect::PollTxnStatus { .. }]) && script.pipeline.needs_polling(token));
    script.pipeline.on_outcome(token, TxnOutcome::Committed(20), 0);
    assert!(!script.pipeline.needs_polling(token));
}

#[test]
fn release_wakes_only_the_next_owner() {
    thread_local!(static WOKEN: Cell<u32> = const { Cell::new(0) });
    let mut script = PipelineFixture::leading(10);
    script.pipeline = script.pipeline.with_unparked(|_, _| WOKEN.set(WOKEN.get() + 1));
    let txn = |id: u32| TxnId { high: 2, low: id.into() };
    (0..50).for_each(|id| script.work(id, lock(txn(id), "a", &["a"], true)));
    for id in 0..50 {
        script.settle();
        assert!(script.lock_answer(id).is_some(), "{id} is next");
        script.work(100, Command::Release(txn(id)));
    }
    assert_eq!(WOKEN.get(), 49);
}

#[test]
fn late_transaction_goes_behind_those_that_have_time() {
    let mut script = PipelineFixture::leading(10);
    let txn = |id: u32| TxnId { high: 2, low: id.into() };
    for id in 0..3 {
        script.pipeline.set_time(400 * u64::from(id));
        script.work(id, changed(lock(txn(id), "a", &["a"], true), |lock| lock.timeout_ms = 1_000));
    }
    script.pipeline.set_time(1_300);
    for id in [0, 2, 1] {
        script.settle();
        assert!(script.lock_answer(id).is_some(), "{id} is next");
        script.work(100, Command::Release(txn(id)));
    }
}

#[test]
fn share_can_be_read_before_it_is_applied() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], false));
    script.work(2, commit(20, share(token, "z", vec![change("z", "new", 0)], vec![0])));
    let read = |script: &PipelineFixture, at| script.pipeline.committed(&key("z"), at).map(|version| version.revision);
    assert_eq!([19, 20].map(|at| read(&script, at)), [None, Some(20)]);
    script.submit(3, put("z", "later"));
    assert_eq!(read(&script, 30), None, "the put may be at or below the read");
}

#[test]
fn loser_of_a_swap_gets_its_response_with_the_winner() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let EvalRequest::Txn(swap) = guarded_put("a", CompareResult::Equal, 5) else { unreachable!() };
    let (token, _) = script.locked(1, lock(M, "a", &["a"], true));
    script.work(
        2,
        changed(lock(OTHER, "a", &["a"], true), |lock| (lock.compares, lock.returns_failed_txn) = (swap.compare, true)),
    );
    script.work(3, decide(vec![share(token, "a", vec![change("a", "new", 5)], vec![0])]));
    script.number(40);
    assert_eq!(script.answers()[1..], ["2 judged txn false @41"]);
}
