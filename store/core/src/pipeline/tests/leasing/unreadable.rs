//! The keys of a lease cannot be read for a while, for example because the process has too many open files.

use super::*;

impl Script {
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
    let mut script = Script::with_leased_key();
    let mut tries = Vec::new();
    for now in (10 * SECOND..120 * SECOND).step_by(500) {
        script.pipeline.at(now);
        script.pipeline.tick(&mut script.effects);
        if script.misses(&KeyRange::default()) {
            tries.push(now);
        }
    }
    assert_eq!(tries, [10, 11, 12, 14, 18, 26, 42, 74].map(|second| second * SECOND));
    assert_eq!(script.pipeline.keep_lease(7), Keep::Wait, "its time is over");
    script.tick_at(74 * SECOND + 60 * SECOND);
    script.go_on(11);
    assert!(!script.live("a"));
    assert_eq!(script.pipeline.keep_lease(7), Keep::Gone);
}

#[test]
fn requests_for_keys_that_cannot_be_read_get_an_error() {
    let mut script = Script::with_leased_key();
    let work = [LeaseWork::Revoke(7), LeaseWork::Keys { id: 7, close: false, after: None }, LeaseWork::Detach(7)];
    for (id, work) in (3..).zip(work) {
        script.pipeline.submit(id, work.into(), EPOCH, true, &mut script.effects);
        assert!(script.misses(&KeyRange::default()));
        assert_eq!(error_of(&script.answer(id)), error::CORRUPT.message);
    }
    assert!(script.live("a"));
}
