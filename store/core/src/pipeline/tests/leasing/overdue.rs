//! Revocations that meet a lock whose primary is lost.

use super::super::locking::{M, lock};
use super::*;
use crate::pipeline::two_phase::OVERDUE_TICKS;

/// The key `a` has lease 7. `locked` has an overdue lock, which may attach these leases.
fn with_overdue_lock(locked: &str, attaches: Vec<i64>) -> PipelineFixture {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    let newest = script.go_on(10);
    let Command::Lock(request) = lock(M, "lost", &[locked], true) else { unreachable!() };
    script.work(3, Command::Lock(LockRequest { attaches, ..request }));
    script.go_on(newest);
    assert!(matches!(script.answer(3), region_response::Result::Lock(response) if response.token.is_some()));
    (0..OVERDUE_TICKS).for_each(|_| script.tick_at(0));
    script
}

#[test]
fn a_revocation_that_waits_for_it_keeps_nobody_from_its_keys() {
    let mut script = with_overdue_lock("b", vec![7]);
    script.work(4, first_page(7, true));
    let other = TxnId { high: 2, low: 1 };
    script.work(5, lock(other, "a", &["a"], true));
    script.go_on(20);
    assert!(matches!(script.answer(5), region_response::Result::Lock(response) if response.token.is_some()));
    script.work(6, Command::Release(other));
    script.go_on(20);
    assert_eq!(script.answered(4), None);
    script.work(7, Command::Release(M));
    script.go_on(20);
    assert!(script.answered(4).is_some());
}

/// Otherwise the revocation would wait for it with one of its store's few turns, and with the keys of all other regions.
#[test]
fn keys_under_it_are_not_listed_for_a_revocation() {
    for (locked, is_listed) in [("a", false), ("b", true)] {
        let mut script = with_overdue_lock(locked, Vec::new());
        script.work(4, first_page(7, true));
        script.go_on(20);
        assert_eq!(script.answered(4).is_some(), is_listed, "{locked}");
        script.work(5, Command::Release(M));
        script.go_on(20);
        assert_eq!(script.answered(4).is_some(), !is_listed, "{locked}");
    }
}

/// Otherwise the revocation would skip this region, although nothing is lost any more.
#[test]
fn they_are_listed_as_soon_as_the_primary_answers_again() {
    let mut script = with_overdue_lock("a", Vec::new());
    script.work(4, first_page(7, true));
    let asked =
        |effect: &Effect<u32, u32>| if let Effect::CheckTxnStatus { token, .. } = effect { Some(*token) } else { None };
    let token = script.effects.iter().find_map(asked).expect("the primary was asked");
    script.pipeline.on_outcome(token, TxnOutcome::Undecided, 0);
    script.pump();
    script.go_on(20);
    assert!(matches!(script.answer(4), region_response::Result::AttachedKeys(keys) if keys.count == 1));
}
