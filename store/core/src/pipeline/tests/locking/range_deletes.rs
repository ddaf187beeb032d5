//! Requests for keys that a large delete has not reached yet.

use super::*;
use crate::pipeline::two_phase::PROGRESS_TICKS;

const KEYS: usize = 8 * DELETE_CHUNK_KEYS;

fn name(n: usize) -> String {
    format!("k{n:06}")
}

/// All keys are deleted at revision 30, and the first chunk is proposed.
fn wiping() -> PipelineFixture {
    wiping_beside(&[])
}

/// The same if the transaction also puts `others`.
fn wiping_beside(others: &[&str]) -> PipelineFixture {
    let mut script = (0..KEYS).fold(PipelineFixture::leading(10), |script, n| script.with_key(&name(n), "old", 5));
    let ranges = [vec![LockRange { start: key("k"), end: key("l"), exclusive: true }], exclusive(others)].concat();
    let request = LockRequest { txn: Some(M), primary: key("a"), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let range_deletes = vec![RangeDelete { start: key("k"), end: key("l"), first_sub: 0, lease: 0 }];
    let (changes, subs) = others.iter().map(|other| change(other, "new", 0)).zip(KEYS as u32..).unzip();
    script.work(2, commit(30, TxnShare { wipes: range_deletes, ..share(token, "k", changes, subs) }));
    let row = script.proposed();
    script.apply(row);
    script.answers();
    script
}

/// Applies the next entry. Every delete has the position of its key, and the rest stays in key order.
fn step(script: &mut PipelineFixture) {
    let next = script.proposed();
    for txn in RegionEntry::decode(next.1.clone()).expect("an entry").txns {
        assert!(txn.subs.is_sorted());
        assert!(txn.changes.iter().zip(&txn.subs).all(|(change, sub)| change.key == key(&name(*sub as usize))));
    }
    script.apply(next);
    assert!(script.rows().iter().all(|row| row.wipes.is_sorted_by(|a, b| a.end <= b.start)));
}

/// M8
#[test]
fn put_waits_only_for_its_delete_range_chunk() {
    for wanted in [name(KEYS / 2 + 7), name(KEYS - 1), name(KEYS / 2) + "+", "knew".to_owned()] {
        let mut script = wiping();
        script.submit(3, put(&wanted, "new"));
        for _ in 0..2 {
            assert!(script.asks_nothing());
            step(&mut script);
        }
        let (batch, _) = script.asked();
        script.numbered(batch, 30);
        while script.value(&wanted).is_none() {
            step(&mut script);
        }
        assert_eq!((script.answers(), script.rows().len()), (vec!["3 put @31".to_owned()], 1));
        while !script.rows().is_empty() {
            step(&mut script);
        }
        assert_eq!((script.applied.0.len(), script.applied.0[&key(&wanted)].version), (1, 1));
    }
}

#[test]
fn one_chunk_serves_all_waiting_puts() {
    let mut script = wiping();
    (0..40).for_each(|n| script.submit(3, put(&name(KEYS - 1 - 30 * n), "new")));
    (0..2).for_each(|_| step(&mut script));
    assert_eq!(script.asked().1, 40);
}

#[test]
fn locks_and_puts_with_leases_wait_only_for_their_keys() {
    let mut script = wiping();
    script.work(3, lock(OTHER, "knew", &["knew"], true));
    script.submit(4, EvalRequest::Put(PutRequest { lease: 7, ..put_request(&name(KEYS - 1), "new") }));
    (0..3).for_each(|_| step(&mut script));
    assert!(script.lock_answer(3).expect("answered").token.is_some());
    assert!(script.effects.iter().any(|effect| matches!(effect, Effect::RegisterLease { .. })));
}

#[test]
fn waiting_requests_hear_of_progress_only_if_there_is_some() {
    let wait = |script: &mut PipelineFixture| {
        (0..PROGRESS_TICKS).for_each(|_| script.pipeline.tick(&mut script.effects));
        script.answers().concat()
    };
    for command in [lock(OTHER, "knew", &["knew"], true), Command::Evaluate(put("knew", "new"))] {
        let mut script = wiping();
        wait(&mut script);
        script.work(3, command);
        assert_eq!(wait(&mut script), "");
        step(&mut script);
        assert!(wait(&mut script).contains("advances"));
    }
}

/// Otherwise the keys of its other locks would be blocked, too.
#[test]
fn txn_holding_locks_does_not_wait_for_delete_range() {
    for wait in [true, false] {
        let mut script = wiping();
        script.work(3, lock(OTHER, "a", &["knew"], wait));
        assert!(script.lock_answer(3).expect("answered").conflict);
        assert!(!script.pipeline.stalls_reads(&single("knew")), "serializable reads stay current");
    }
}

#[test]
fn a_transaction_with_other_locks_stops_waiting_when_a_wipe_begins() {
    let (mut script, own) = locked_for_wipe(KEYS, "a");
    script.work(3, lock(OTHER, "b", &["knew"], true));
    script.work(2, commit(30, own));
    let decision = script.proposed();
    script.apply(decision);
    assert!(script.lock_answer(3).expect("answered").conflict);
}

/// M8
#[test]
fn decided_lock_covers_only_remaining_delete_range() {
    let mut script = wiping_beside(&["note"]);
    step(&mut script);
    let frontier = script.pipeline.frontiers(40);
    assert_eq!(["note", "k000000", "knew"].map(|k| frontier.of(&single(k))), [40, 40, 29]);
    assert_eq!([29, 30].map(|after| frontier.of_changes(&single("knew"), after)), [29, 40]);
    script.work(3, lock(OTHER, "a", &["k000000", "note"], false));
    (0..2).for_each(|_| step(&mut script));
    assert!(script.lock_answer(3).expect("answered").token.is_some());
}

/// M9
#[test]
fn a_txn_that_reads_over_a_wipe_is_left_to_a_coordinator() {
    let mut script = wiping();
    let get = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let ops = [request_op::Request::RequestPut(put_request("note", "new")), request_op::Request::RequestRange(get)];
    let success = ops.map(|op| RequestOp { request: Some(op) }).to_vec();
    script.submit(3, EvalRequest::Txn(TxnRequest { success, ..Default::default() }));
    assert_eq!(script.answers(), ["3 TooLarge(TooLarge)"]);
}

#[test]
fn slow_commits_get_larger_chunks_and_the_rest_is_reported() {
    let (mut script, mut left) = (wiping(), Vec::new());
    while let Some(delete) = script.pipeline.running_delete() {
        assert_eq!(delete.revision, 30);
        left.push(delete.keys_left.expect("counted") as usize / DELETE_CHUNK_KEYS);
        script.pipeline.set_time(10 * left.len() as u64);
        step(&mut script);
    }
    assert_eq!(left, [7, 6, 5, 4, 0]);
}

#[test]
fn many_small_ranges_are_not_counted_again() {
    let mut script = (0..600).fold(PipelineFixture::leading(10), |script, n| script.with_key(&name(n), "old", 5));
    let ranges = vec![LockRange { start: key("k"), end: key("l"), exclusive: true }];
    let request = LockRequest { txn: Some(M), primary: key("a"), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let wipe = |(n, first_sub)| RangeDelete { start: key(&name(n)), end: key(&(name(n) + "/")), first_sub, lease: 0 };
    let wipes = (0..600).zip(0..).map(wipe).collect();
    script.work(2, commit(30, TxnShare { wipes, ..share(token, "k", Vec::new(), Vec::new()) }));
    let row = script.proposed();
    script.apply(row);
    let mut left = Vec::new();
    while let Some(delete) = script.pipeline.running_delete() {
        left.push(delete.keys_left);
        step(&mut script);
    }
    assert_eq!(left, [None, None, Some(0)]);
}

/// M8
#[test]
fn puts_are_applied_and_readable_before_delete_range() {
    let script = wiping_beside(&["note"]);
    assert_eq!(script.value("note"), Some(("new".to_owned(), 30)));
    assert_eq!(script.pipeline.read_blocker(&KeyRange::user(b"a", b"z"), 30, true), None);
    assert_eq!(script.applied.0.len(), KEYS + 1);
}

#[test]
fn puts_that_an_older_leader_has_left_in_the_row_are_applied_last() {
    let mut script = wiping();
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.effects.clear();
    let mut row =
        StoredLock { changes: vec![change("note", "new", 0)], subs: vec![KEYS as u32], ..script.rows()[0].clone() };
    row.ranges.extend(exclusive(&["note"]));
    script.pipeline.on_leader(Term(7), vec![row], Vec::new(), &mut script.effects);
    script.pump();
    assert!(script.pipeline.read_blocker(&KeyRange::user(b"note", b""), 30, true).is_some());
    script.settle();
    assert_eq!((script.value("note"), script.applied.0.len()), (Some(("new".to_owned(), 30)), 1));
}

#[test]
fn a_large_row_is_rewritten_less_often() {
    let mut script = wiping_beside(&[&"n".repeat(100 << 10)]);
    step(&mut script);
    assert_eq!(script.applied.0.len(), KEYS + 1 - 4 * DELETE_CHUNK_KEYS);
}

/// Locks `keys` keys and "note". The share puts that, and then wipes them.
fn locked_for_wipe(keys: usize, primary: &str) -> (PipelineFixture, TxnShare) {
    let mut script = (0..keys).fold(PipelineFixture::leading(10), |script, n| script.with_key(&name(n), "old", 5));
    let ranges = [vec![LockRange { start: key("k"), end: key("l"), exclusive: true }], exclusive(&["note"])].concat();
    let request = LockRequest { txn: Some(M), primary: key(primary), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Command::Lock(request));
    let range_deletes = vec![RangeDelete { start: key("k"), end: key("l"), first_sub: 1, lease: 0 }];
    (script, TxnShare { wipes: range_deletes, ..share(token, "k", vec![change("note", "new", 0)], vec![0]) })
}

#[test]
fn a_small_wipe_is_applied_and_unlocked_in_one_entry() {
    for primary in ["k", "a"] {
        let (mut script, own) = locked_for_wipe(2, primary);
        if primary == "k" {
            script.work(2, decide(vec![own]));
            let (batch, _) = script.asked();
            script.numbered(batch, 29);
        } else {
            script.work(2, commit(30, own));
        }
        let entry = script.proposed();
        assert_eq!(RegionEntry::decode(entry.1.clone()).expect("an entry").txns[0].subs, [0, 1, 2]);
        script.apply(entry);
        assert_eq!((script.applied.0.len(), script.rows().len()), (1, 0));
    }
}

#[test]
fn steps_rewrite_only_undelivered_shares() {
    let (mut script, own) = locked_for_wipe(KEYS, "k");
    let (token, slow) = (own.token.expect("a token"), LockToken { region_id: 10, ..ELSEWHERE });
    let other = |token, k, sub| share(token, k, vec![change(k, "new", 5)], vec![KEYS as u32 + sub]);
    script.work(2, decide(vec![own, other(ELSEWHERE, "y", 1), other(slow, "z", 2)]));
    let (batch, _) = script.asked();
    script.numbered(batch, 29);
    let decision = script.proposed();
    script.apply(decision);
    script.pipeline.on_share_delivered(token, ELSEWHERE);
    script.settle();
    assert_eq!(script.rows()[0].shares, [other(slow, "z", 2)]);
}
