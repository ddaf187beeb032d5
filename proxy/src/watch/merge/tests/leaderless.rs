//! Tests which subscriptions are reported to have no leader.

use braid_proto::pb::{Busy, NotLeader, Refusal, refusal::Reason};

use super::*;

fn refused(reason: Reason) -> RelocateReason {
    RelocateReason::Rejected(S2, Refusal { reason: Some(reason) })
}

/// Runs this many checks while the piece at S2 is rejected each time. Returns whether the watch then has no leader.
fn after_checks(script: &mut Script, follow: &mut u64, checks: u32, trouble: &RelocateReason) -> bool {
    for _ in 0..checks {
        script.merge.on_left(S2, *follow, trouble.clone());
        let (piece, range, _) = script.place();
        *follow = script.put(piece, &range, &[(2, "m", S2)])[0].id;
        script.merge.check(200);
    }
    script.merge.leaderless(&[SubscriptionId(1), SubscriptionId(7)]) == [SubscriptionId(1)]
}

#[test]
fn a_region_without_a_leader_for_longer_than_an_election_leaves_only_its_own_watches_leaderless() {
    let (mut script, _both, _, mut two) = two_regions(MergerLimits::default());
    let _left = script.subscribe(7, ("a", "m"), 101, usize::MAX);
    let (piece, range, _) = script.place();
    let follow = script.put(piece, &range, &[(1, "a", S1)])[0].id;
    script.merge.on_joined(S1, follow, 100);
    let nobody = refused(Reason::NotLeader(NotLeader { leader: None }));
    assert!(!after_checks(&mut script, &mut two, 4, &nobody), "an election");
    script.merge.on_joined(S2, two, 100);
    assert!(!after_checks(&mut script, &mut two, 4, &nobody), "another one");
    assert!(after_checks(&mut script, &mut two, 1, &nobody));
    assert!(after_checks(&mut script, &mut two, 100, &RelocateReason::Lost(S2)));
    script.merge.on_joined(S2, two, 100);
    assert!(!after_checks(&mut script, &mut two, 0, &nobody));
}

#[test]
fn a_watch_that_has_just_begun_is_not_leaderless() {
    let mut script = Script::new(MergerLimits::default());
    let _client = script.subscribe(1, ("a", "z"), 101, usize::MAX);
    for _ in 0..4 {
        script.merge.check(100);
    }
    assert!(script.merge.leaderless(&[SubscriptionId(1)]).is_empty());
    script.merge.check(100);
    assert_eq!(script.merge.leaderless(&[SubscriptionId(1)]), [SubscriptionId(1)], "nobody has found its keys");
}

#[test]
fn a_leader_without_a_lease_is_one() {
    let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
    let busy = refused(Reason::Busy(Busy { what: "no lease".to_owned(), retry_after_ms: 0 }));
    assert!(!after_checks(&mut script, &mut two, 100, &busy));
}
