//! The keys of a lease cannot be read for a while, for example because the process has too many open files.

use super::*;

impl PipelineFixture {
    /// A region with lease 7, which has 10 seconds and one key.
    fn with_leased_key() -> Self {
        let mut script = Self::with_lease();
        script.submit(2, put("a", 7));
        assert_eq!(script.go_on(10), 11);
        script.effects.clear();
        script
    }
}

/// Otherwise the lease would never end: its keys would stay, and so would clients that wait for its end.
#[test]
fn a_lease_that_is_over_is_tried_again_after_growing_pauses() {
    let mut script = PipelineFixture::with_leased_key();
    let mut tries = Vec::new();
    for now in (10 * SECOND..120 * SECOND).step_by(500) {
        script.pipeline.set_time(now);
        script.pipeline.tick(&mut script.effects);
        if script.misses(&KeyRange::default()) {
            tries.push(now);
        }
    }
    assert_eq!(tries, [10, 11, 12, 14, 18, 26, 42, 74].map(|second| second * SECOND));
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Wait, "its time is over");
    script.tick_at(74 * SECOND + 60 * SECOND);
    script.go_on(11);
    assert!(!script.live("a"));
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Gone);
}

#[test]
fn requests_for_keys_that_cannot_be_read_get_an_error() {
    let mut script = PipelineFixture::with_leased_key();
    let command = [LeaseCommand::Revoke(7).into(), first_page(7, false)];
    for (id, command) in (3..).zip(command) {
        script.pipeline.submit(id, command, EPOCH, true, &mut script.effects);
        assert!(script.misses(&KeyRange::default()));
        assert_eq!(error_of(&script.answer(id)), error::CORRUPT.message);
    }
    assert!(script.live("a"));
}
