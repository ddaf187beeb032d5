//! Queues for locks: whatever ends a lock wakes the requests that wait for it, in order of arrival. This does not depend on timers: nothing
//! here ticks.

use braid_proto::pb::LockResponse;

use super::*;

fn txn(low: u64) -> TxnId {
    TxnId { high: 2, low }
}

/// Changes a lock request.
fn with(command: Command, change: impl FnOnce(&mut LockRequest)) -> Command {
    match command {
        Command::Lock(mut request) => {
            change(&mut request);
            Command::Lock(request)
        }
        other => panic!("{other:?} is not a lock"),
    }
}

/// A lock request that waits only for transactions that have happened.
fn behind(txn: TxnId, keys: &[&str], decided: &[TxnId]) -> Command {
    with(lock(txn, "a", keys, false), |request| request.decided = decided.to_vec())
}

fn decide_for(txn: TxnId, shares: Vec<TxnShare>) -> Command {
    Command::Decide(DecideRequest { txn: Some(txn), shares, last_agent: None })
}

fn unchanged(key: &str, mod_revision: i64) -> Compare {
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: key.as_bytes().to_vec().into(),
        target_union: Some(compare::TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    }
}

impl PipelineFixture {
    /// Which requests have been granted a lock since the last call.
    fn locked_now(&mut self, ids: impl IntoIterator<Item = u32>) -> Vec<(u32, LockResponse)> {
        ids.into_iter().filter_map(|id| Some((id, self.lock_answer(id)?))).collect()
    }
}

/// Many transactions want the same key. Each costs one entry: the one that decides a transaction also grants the next lock.
#[test]
fn a_decision_hands_the_key_to_whoever_has_waited_longest() {
    const WAITERS: u32 = 48;
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (mut token, _) = script.locked(0, lock(txn(0), "a", &["a"], true));
    for id in 1..=WAITERS {
        script.work(id, lock(txn(id.into()), "a", &["a"], true));
    }
    assert!(script.asks_nothing() && script.locked_now(1..=WAITERS).is_empty());
    let mut mod_revision = 5;
    for id in 0..WAITERS {
        let own = share(token, "a", vec![change("a", "new", mod_revision)], vec![0]);
        let other = share(ELSEWHERE, "z", vec![change("z", "new", 0)], vec![1]);
        script.work(1_000 + id, decide_for(txn(id.into()), vec![own, other]));
        let (batch, _) = script.asked();
        script.numbered(batch, mod_revision + 10);
        let entry = script.proposed();
        assert!(
            !script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })),
            "one entry is enough for both"
        );
        script.apply(entry);
        let next = script.locked_now(1..=WAITERS);
        let [(next, response)] = &next[..] else { panic!("one is next after {id}: {next:?}") };
        assert_eq!(*next, id + 1, "in order of arrival");
        assert_eq!(response.decided, [txn(id.into())], "whose other locks are about to end");
        mod_revision = response.data[0].kvs[0].mod_revision;
        token = response.token.expect("a lock");
        // The next lock was granted before the last share was done. Now it is.
        let done = script.delivered();
        done.into_iter()
            .for_each(|(record, _, share)| script.pipeline.on_share_delivered(record, share.token.expect("a token")));
    }
    assert_eq!(script.pipeline.depth().0, 0, "nobody is left");
}

/// The next request also gets the lock if a transaction gives up, or is aborted.
#[test]
fn whatever_ends_a_lock_wakes_the_next() {
    let mut script = PipelineFixture::leading(10).with_key("z", "old", 5);
    let (token, _) = script.locked(1, lock(txn(1), "a", &["z"], true));
    for id in 2..=4 {
        script.work(id, lock(txn(id.into()), "a", &["z"], true));
    }
    script.pipeline.on_outcome(token, TxnOutcome::Over, 0);
    script.pump();
    script.settle();
    assert_eq!(
        script.locked_now(2..=4).into_iter().map(|(id, _)| id).collect::<Vec<_>>(),
        [2],
        "the first transaction was aborted"
    );
    script.work(10, Command::Release(txn(2)));
    script.settle();
    assert_eq!(
        script.locked_now(3..=4).into_iter().map(|(id, _)| id).collect::<Vec<_>>(),
        [3],
        "the second transaction has given up"
    );
    // Requests that still wait may be withdrawn too, and then block nobody.
    script.work(11, lock(txn(5), "a", &["z"], true));
    script.work(12, Command::Release(txn(4)));
    script.work(13, Command::Release(txn(3)));
    script.settle();
    assert_eq!(script.locked_now(4..=11).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [11]);
}

/// A single lock can be released. The next request gets it, and the transaction keeps its other locks and requests.
#[test]
fn a_lock_that_is_given_back_is_not_the_transaction() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "a", &["y"], true));
    let (other, _) = script.locked(2, lock(M, "a", &["z"], true));
    script.work(3, lock(OTHER, "a", &["y", "z"], true));
    script.work(4, lock(M, "a", &["y"], true));
    script.work(5, Command::ReleaseLock(token));
    script.settle();
    assert!(
        script.locked_now(3..=4).is_empty(),
        "one lock is left, and nobody overtakes the request that waits for it"
    );
    script.work(6, Command::ReleaseLock(token));
    script.work(7, Command::ReleaseLock(other));
    script.settle();
    assert_eq!(script.locked_now(3..=4).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [3]);
    script.work(8, Command::Release(OTHER));
    script.settle();
    assert_eq!(script.locked_now(3..=4).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [4]);
    let released = |id: u32| format!("{id} Release(ReleaseResponse)");
    assert_eq!(script.answers(), [5, 6, 7, 8].map(released));
}

/// After a merge, a transaction may want two locks in one region. If it waited behind those who wait for its first one, all of them would
/// wait until its client gives up.
#[test]
fn a_transaction_goes_on_in_front_of_those_who_wait_for_it() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    script.work(2, lock(OTHER, "a", &["a", "c"], true));
    script.work(3, lock(txn(3), "c", &["c"], true));
    script.locked(4, lock(M, "a", &["c"], true));
    assert!(script.locked_now(2..=3).is_empty());
    script.work(5, Command::Release(M));
    script.settle();
    assert_eq!(script.locked_now(2..=3).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [2]);
}

/// A lock for a client that is gone would block all others until it is aborted.
#[test]
fn who_is_gone_gets_no_lock() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline =
        std::mem::replace(&mut script.pipeline, Pipeline::new(Region::default())).with_cancel_check(|id| id % 2 == 0);
    script.locked(1, lock(txn(1), "a", &["a"], true));
    for id in 2..=5 {
        script.work(id, lock(txn(id.into()), "a", &["a"], true));
    }
    script.work(11, Command::Release(txn(1)));
    script.settle();
    assert_eq!(script.locked_now(2..=5).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [3]);
    script.work(13, Command::Release(txn(3)));
    script.settle();
    assert_eq!(script.locked_now(2..=5).into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [5]);
}

/// The lock of a transaction that has happened ends without further action. So requests of transactions that hold other locks may wait for
/// it, and get theirs in the same entry that does the share.
#[test]
fn a_try_waits_for_who_has_happened() {
    let mut script = PipelineFixture::leading(10).with_key("z", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], true));
    script.work(2, behind(OTHER, &["z"], &[]));
    assert!(script.lock_answer(2).expect("an answer").conflict, "the request does not say that M has happened");
    script.submit(3, put("z", "beside"));
    script.work(4, behind(OTHER, &["y", "z"], &[txn(9), M]));
    script.settle();
    assert!(script.lock_answer(4).is_none(), "it waits, even behind a put that waits only for this lock");
    script.work(5, commit(30, share(token, "z", vec![change("z", "new", 5)], vec![0])));
    // The put takes a number, and everything after it in the region waits for that.
    script.settle();
    script.number(30);
    let response = script.lock_answer(4).expect("an answer");
    assert_eq!((response.conflict, response.data[1].kvs[0].mod_revision), (false, 31));
}

/// The transaction may hold locks that others wait for. So it does not wait for transactions that might wait for those.
#[test]
fn a_try_waits_for_nobody_who_may_wait_himself() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["x"], true));
    script.locked(2, lock(OTHER, "a", &["y"], true));
    let conflicts = |script: &mut PipelineFixture, id| script.lock_answer(id).is_some_and(|response| response.conflict);
    script.work(3, behind(txn(3), &["x", "y"], &[M]));
    assert!(conflicts(&mut script, 3), "one of the two transactions has not happened");
    // A put that waits for both keys comes before later requests for one of them.
    let both =
        ["x", "y"].map(|key| RequestOp { request: Some(request_op::Request::RequestPut(put_request(key, "1"))) });
    script.submit(4, EvalRequest::Txn(TxnRequest { success: both.to_vec(), ..Default::default() }));
    script.work(5, behind(txn(5), &["x"], &[M]));
    assert!(conflicts(&mut script, 5));
    script.locked(6, lock(txn(6), "a", &["w"], true));
    script.work(7, lock(txn(7), "a", &["v", "w"], true));
    script.work(8, behind(txn(8), &["v"], &[txn(6)]));
    assert!(conflicts(&mut script, 8), "an older request for a lock comes first");
}

/// As long as old locks exist, a barrier allows no new ones. The owners of the old locks may wait for locks of this transaction.
#[test]
fn a_try_that_waits_is_told_of_a_barrier() {
    let mut script = PipelineFixture::leading(10).with_key("z", "old", 5);
    let (token, _) = script.locked(1, lock(M, "a", &["z"], true));
    script.locked(2, lock(OTHER, "a", &["y"], true));
    script.work(3, behind(txn(3), &["z"], &[M]));
    script.pipeline.begin_barrier(BarrierCondition::Empty).expect("no other");
    script.work(4, commit(30, share(token, "z", vec![change("z", "new", 5)], vec![0])));
    assert!(script.lock_answer(3).expect("an answer").conflict);
}

/// A transaction that would change nothing needs no lock. All losers are told at once, when what they have seen is applied, and nobody
/// behind them has to wait.
#[test]
fn losers_hear_it_without_a_lock() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let optimist = |id: u32, mod_revision| {
        let compares = vec![unchanged("a", mod_revision)];
        with(lock(txn(id.into()), "a", &["a"], true), |request| request.compares = compares)
    };
    let (token, _) = script.locked(1, optimist(1, 5));
    for id in 2..=9 {
        script.work(id, optimist(id, 5));
    }
    script.work(10, lock(txn(10), "a", &["a"], true));
    script.work(11, decide_for(txn(1), vec![share(token, "a", vec![change("a", "new", 5)], vec![0])]));
    let (batch, count) = script.asked();
    assert_eq!(count, 1, "only the decision takes a number");
    script.numbered(batch, 20);
    let entry = script.proposed();
    assert_eq!(
        RegionEntry::decode(entry.1.clone()).expect("an entry").locks.len(),
        2,
        "one lock ends, another one begins"
    );
    assert!(script.answers().is_empty(), "what they have seen is not applied yet");
    script.apply(entry);
    assert!(script.lock_answer(10).expect("an answer").token.is_some());
    let responses = script.answers();
    for id in 2..=9 {
        assert!(responses.iter().any(|said| said.starts_with(&format!("{id} judged")) && said.contains("fails: true")));
    }
    script.work(12, Command::Release(txn(10)));
    script.work(14, optimist(14, 5));
    assert!(
        script.asks_nothing() && script.answers().iter().any(|said| said.starts_with("14 judged")),
        "it needs no entry"
    );
    script.work(13, optimist(13, 21));
    script.settle();
    assert!(script.lock_answer(13).expect("an answer").token.is_some(), "it has seen the newest version");
}

#[test]
fn the_waits_for_a_lock_a_number_and_an_entry_are_told_apart() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline = script.pipeline.with_unparked(|id, times| *id = times.now_ms as u32);
    let (token, _) = script.locked(1, lock(txn(1), "a", &["z"], true));
    script.submit(2, put("z", "new"));
    script.pipeline.set_time(100);
    script.pipeline.on_outcome(token, TxnOutcome::Over, 0);
    script.pump();
    script.settle();
    let (batch, _) = script.asked();
    script.pipeline.set_time(120);
    script.numbered(batch, 10);
    script.pipeline.set_time(125);
    script.settle();
    script.pipeline.set_time(200);
    assert_eq!(script.pipeline.wait_times(), WaitTimes { now_ms: 200, sequencer_ms: 20, entries_ms: 5 });
    assert!(script.answers()[0].starts_with("100 "), "it was unparked at 100");
}
