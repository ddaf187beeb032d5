//! A lock whose primary is lost delays only requests that need its keys.

use super::*;
use crate::pipeline::two_phase::OVERDUE_TICKS;

const THIRD: TxnId = TxnId { high: 1, low: 3 };

/// A region in which `k` is locked for a primary that never answers.
fn with_lock() -> (PipelineFixture, LockToken) {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, lock(M, "lost", &["k"], true));
    (script, token)
}

impl PipelineFixture {
    /// Lets the lock become overdue. Request `id` has no answer before that.
    fn wait_until_overdue(&mut self, id: u32) {
        for _ in 0..OVERDUE_TICKS {
            assert_eq!(self.lock_answer(id), None);
            self.tick();
            self.settle();
        }
    }
}

/// Otherwise the keys of its other locks would be blocked, too.
#[test]
fn a_transaction_with_other_locks_does_not_wait_for_an_overdue_one() {
    let behind = |decided| match lock(OTHER, "a", &["k"], false) {
        Command::Lock(request) => Command::Lock(LockRequest { decided, ..request }),
        other => other,
    };
    for request in [lock(OTHER, "a", &["k"], true), behind(vec![M])] {
        let (mut script, _) = with_lock();
        script.work(2, request);
        script.wait_until_overdue(2);
        assert!(script.lock_answer(2).expect("answered").conflict);
    }
}

#[test]
fn the_first_lock_of_a_transaction_waits_for_an_overdue_one_and_delays_nobody() {
    let (mut script, token) = with_lock();
    script.work(2, lock(OTHER, "j", &["j", "k"], true));
    script.work(3, lock(THIRD, "j", &["j"], true));
    script.wait_until_overdue(3);
    assert!(script.lock_answer(3).expect("answered").token.is_some());
    script.work(4, Command::Release(THIRD));
    script.settle();
    assert_eq!(script.lock_answer(2), None);
    script.work(5, Command::ReleaseLock(token));
    script.settle();
    assert!(script.lock_answer(2).expect("answered").token.is_some());
}

/// A transaction may take long. Those behind it keep their places.
#[test]
fn a_lock_whose_primary_answers_is_not_overdue() {
    let (mut script, token) = with_lock();
    script.work(2, lock(OTHER, "a", &["k"], true));
    for _ in 0..3 * OVERDUE_TICKS {
        script.tick();
        script.pipeline.on_outcome(token, TxnOutcome::Undecided, 0);
    }
    script.work(3, Command::ReleaseLock(token));
    script.settle();
    assert!(script.lock_answer(2).expect("answered").token.is_some());
}
