//! Tests which regions delay watches, and for how long.

use std::time::Duration;

use braid_proto::pb::{NotLeader, Refusal, refusal::Reason};

use super::*;
use crate::watch::{WatchDelay, WatchDelayReason};

fn check_at(script: &mut Script, second: u64, heard: i64) -> Option<(u64, WatchDelayReason, u64)> {
    script.merge.set_time(Duration::from_secs(second));
    script.merge.check(heard);
    script.merge.held_back().map(|WatchDelay { region, why, held }| (region.0, why, held.as_secs()))
}

#[test]
fn a_region_that_lags_is_named_with_its_reason_until_it_has_come_up() {
    let (mut script, _client, _, two) = two_regions(MergerLimits::default());
    assert_eq!(check_at(&mut script, 1, 100), None);
    script.merge.store_frontier(S2, &frontier(110, &[(2, 105)]));
    assert_eq!(check_at(&mut script, 2, 110), None, "something is always under way");
    script.merge.store_frontier(S2, &frontier(120, &[(2, 110)]));
    assert_eq!(check_at(&mut script, 3, 120), None, "it has come to where the others were");
    assert_eq!(check_at(&mut script, 5, 130), Some((2, WatchDelayReason::Unfinished, 2)));
    let nobody = Refusal { reason: Some(Reason::NotLeader(NotLeader { leader: None })) };
    script.merge.on_left(S2, two, RelocateReason::Rejected(S2, nobody));
    assert_eq!(
        check_at(&mut script, 9, 130),
        Some((2, WatchDelayReason::NoLeader, 6)),
        "the same region since the same moment"
    );
    let (piece, range, _) = script.locate();
    let again = script.put(piece, &range, &[(2, "m", S1)])[0].id;
    script.merge.on_joined(S1, again, 110);
    script.merge.store_frontier(S1, &frontier(130, &[]));
    assert_eq!(check_at(&mut script, 10, 130), None, "what the store before said of it means nothing");
}

#[test]
fn a_region_that_is_gone_holds_nobody_back_while_nothing_happens() {
    let (mut script, _client, _, _) = two_regions(MergerLimits::default());
    script.merge.on_connection_lost(S1);
    assert_eq!(check_at(&mut script, 1, 100), None);
    assert_eq!(check_at(&mut script, 60, 100), None);
    assert_eq!(check_at(&mut script, 61, 101), None);
    assert_eq!(check_at(&mut script, 70, 101), Some((1, WatchDelayReason::NoLeader, 9)));
}

#[test]
fn a_watch_that_starts_after_a_large_delete_leaves_the_group_that_waits_for_it() {
    let (mut script, earlier, one, _) = two_regions(MergerLimits::default());
    let later = script.subscribe(2, ("a", "z"), 102, usize::MAX);
    let held = StoreFrontier { catching_up: vec![FollowFrontier { id: one, revision: 100 }], ..frontier(110, &[]) };
    script.merge.store_frontier(S1, &held);
    check_at(&mut script, 1, 110);
    assert!(script.places().is_empty(), "most locks end soon");
    check_at(&mut script, 2, 110);
    let (piece, range, _) = script.locate();
    let follow = script.put(piece, &range, &[(1, "a", S1)]).remove(0);
    assert_eq!(follow.after, 101);
    script.merge.on_joined(S1, follow.id, 101);
    script.merge.on_events(S1, &region_events(&[one, follow.id], 105, &[(0, "b")]));
    script.merge.store_frontier(S1, &held);
    assert_eq!(later.lines(), ["105 b"]);
    assert!(earlier.lines().is_empty());
}
