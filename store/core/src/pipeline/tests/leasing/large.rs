//! Leases with more keys than are listed or deleted at once.

use braid_proto::pb::{Change, ListedKeys, RangeDelete, TxnShare};

use super::super::locking::{M, change, commit, share};
use super::*;

impl PipelineFixture {
    /// The page for request `id`, and how many turns it has waited.
    fn page(&mut self, id: u32) -> (AttachedKeysResponse, usize) {
        let mut turns = 0;
        loop {
            self.go_on(10);
            if let Some(region_response::Result::AttachedKeys(page)) = self.answered(id) {
                return (page, turns);
            }
            self.effects.retain(|effect| matches!(effect, Effect::Resume { .. }));
            self.resume();
            turns += 1;
        }
    }
}

#[test]
fn pages_add_up_to_all_keys() {
    for (close, pages) in [(true, 5), (false, 2)] {
        let (mut script, keys) = with_many_keys();
        let (mut found, mut after) = (Vec::new(), ListedKeys::default());
        for number in 1..=pages {
            script.work(2, LeaseCommand::Keys { id: 7, close, after }.into());
            let (page, _) = script.page(2);
            assert_eq!(page.more, number < pages);
            found.extend(page.keys);
            after = ListedKeys { count: page.count, first: page.first, last: page.last, skipped: Vec::new() };
        }
        assert_eq!(found, keys);
        assert_eq!(
            (after.count as usize, Some(&after.first), Some(&after.last)),
            (keys.len(), keys.first(), keys.last())
        );
    }
}

#[test]
fn later_pages_of_a_query_are_large_unless_others_wait() {
    for (others, expected) in [(0, RECORDS_READ_MAX), (1, TURN_KEYS / 2)] {
        let (mut script, keys) = with_many_keys();
        script.work(2, first_page(7, true));
        script.page(2);
        let after = ListedKeys { count: 1, first: keys[0].clone(), last: keys[0].clone(), skipped: Vec::new() };
        script.work(3, LeaseCommand::Keys { id: 7, close: false, after }.into());
        (0..others).for_each(|_| script.work(4, first_page(7, true)));
        assert_eq!(script.page(3).0.keys, keys[1..=expected]);
    }
}

/// Otherwise it would take a healthy region for lost.
#[test]
fn a_revocation_gets_its_page_soon_behind_many_others() {
    for close in [true, false] {
        let (mut script, _) = with_many_keys();
        (0..32).for_each(|_| script.work(2, first_page(7, close)));
        script.work(3, first_page(7, true));
        let (_, turns) = script.page(3);
        assert!(turns <= 2, "{turns} turns");
    }
}

#[test]
fn keys_are_not_listed_for_a_caller_that_has_left() {
    let (mut script, _) = with_many_keys();
    script.work(2, first_page(7, true));
    assert!(script.page(2).0.more, "the turn is used up");
    script.work(3, first_page(7, true));
    script.pipeline = script.pipeline.with_cancel_check(|_| true);
    script.resume();
    assert!(script.effects.is_empty() && script.pipeline.depth() == (0, 0), "{:?}", script.effects);
}

#[test]
fn reads_of_few_keys_pass_while_a_lease_is_wiped() {
    let (script, keys) = with_many_keys();
    let mut script = script.with_key("03000/other", "v", 5);
    let KeyRange { start, end } = user_range("0", "1");
    let ranges = vec![LockRange { start: start.clone(), end: end.clone(), exclusive: true }];
    script.work(2, Command::Lock(LockRequest { txn: Some(M), primary: user_key(b"!"), ranges, ..Default::default() }));
    script.go_on(10);
    let region_response::Result::Lock(lock) = script.answer(2) else { panic!("not locked") };
    let (token, range_deletes) =
        (lock.token.expect("granted"), vec![RangeDelete { start, end, first_sub: 0, lease: 7 }]);
    script.work(3, commit(11, TxnShare { wipes: range_deletes, ..share(token, "0", Vec::new(), Vec::new()) }));
    let decided = script.proposed();
    script.apply(decided);

    let read = |start, end, revision| {
        let span = user_range(start, end);
        assert_eq!(script.pipeline.read_blocker(&span, revision, true), None);
        script.pipeline.pending_range_deletes(&[span], revision, &script.applied)
    };
    assert_eq!(read("03000/other", "03000/other\0", 11), Ok(Vec::new()));
    assert_eq!(read("03000", "03001", 11), Ok(vec![KeyRange::single(keys[3_000].clone())]));
    assert_eq!(read("03000", "03001", 10), Ok(Vec::new()));
    assert!(matches!(read("00000", "00001", 11), Err(ReadBlocker::InFlight(_))));
    assert_eq!(read("0", "1", 11), Err(ReadBlocker::Share(token)));

    script.submit(4, put("03000", 0));
    let first = script.proposed();
    script.apply(first);
    let being_wiped = script.pipeline.pending_range_deletes(&[user_range("03000", "03001")], 11, &script.applied);
    assert!(matches!(being_wiped, Err(ReadBlocker::InFlight(_))));
    let second = script.proposed();
    script.apply(second);
    assert!(!script.asks_nothing(), "a put waits only for the chunk with its key");
    script.go_on(11);
    assert_eq!(script.applied.0[&keys[3_000]].version, 1);
    assert!(script.applied.0.values().all(|record| record.lease == 0));
}

#[test]
fn skipped_ranges_are_not_listed() {
    let (mut script, keys) = with_many_keys();
    let range = |start: usize, end: usize| LeaseRange { start: keys[start].clone(), end: keys[end].clone() };
    let last = keys.len() - 1;
    let after = ListedKeys { skipped: vec![range(1, 9), range(10, last)], ..ListedKeys::default() };
    script.work(2, LeaseCommand::Keys { id: 7, close: false, after }.into());
    let (page, _) = script.page(2);
    assert_eq!((page.keys, page.more), ([0, 9, last].map(|at| keys[at].clone()).to_vec(), false));
}

#[test]
fn lease_key_listing_waits_for_puts_but_not_delete_range() {
    let (mut script, _) = with_many_keys();
    let KeyRange { start, end } = user_range("0", "1");
    let ranges = vec![LockRange { start: start.clone(), end: user_key(b"z"), exclusive: true }];
    let request =
        LockRequest { txn: Some(M), primary: user_key(b"!"), ranges, attaches: vec![7], ..Default::default() };
    script.work(2, Command::Lock(request));
    script.go_on(10);
    let region_response::Result::Lock(lock) = script.answer(2) else { panic!("not locked") };
    script.work(3, first_page(7, false));
    // Pauses the wipe.
    script.pipeline.set_lacks_space(true);
    let (token, range_deletes) =
        (lock.token.expect("granted"), vec![RangeDelete { start, end, first_sub: 1, lease: 0 }]);
    let put = Change { lease: 7, create_revision: 11, ..change("note", "v", 0) };
    script.work(4, commit(11, TxnShare { wipes: range_deletes, ..share(token, "0", vec![put], vec![0]) }));
    script.go_on(11);
    let region_response::Result::AttachedKeys(page) = script.answer(3) else { panic!("not listed") };
    assert_eq!(page.keys, [user_key(b"note")]);
    script.work(5, first_page(7, true));
    assert_eq!(script.page(5).0.keys, [user_key(b"note")], "a revocation does not wait for deleted keys either");
    assert!(script.pipeline.has_locks());
}
