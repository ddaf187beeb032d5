//! Tests which subscriptions are reported to have no leader.

use braid_proto::pb::{Busy, NotLeader, Peer, Refusal, refusal::Reason};

use super::*;

fn refused(reason: Reason) -> RelocateReason {
    RelocateReason::Rejected(S2, Refusal { reason: Some(reason) })
}

/// Runs this many checks while the piece at S2 is rejected each time. Returns whether the watch then has no leader.
fn after_checks(script: &mut Script, follow: &mut u64, checks: u32, reason: &RelocateReason) -> bool {
    for _ in 0..checks {
        script.merge.on_left(S2, *follow, reason.clone());
        let (piece, range, _) = script.locate();
        *follow = script.put(piece, &range, &[(2, "m", S2)])[0].id;
        script.merge.check(200);
    }
    script.merge.leaderless(&[SubscriptionId(1), SubscriptionId(7)]) == [SubscriptionId(1)]
}

#[test]
fn a_region_without_a_leader_for_longer_than_an_election_leaves_only_its_own_watches_leaderless() {
    let (mut script, _both, _, mut two) = two_regions(MergerLimits::default());
    let _left = script.subscribe(7, ("a", "m"), 101, usize::MAX);
    let (piece, range, _) = script.locate();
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
    for _ in 0..5 {
        assert!(script.merge.leaderless(&[SubscriptionId(1)]).is_empty());
        let (piece, ..) = script.locate();
        script.merge.not_located(piece);
        script.merge.check(100);
    }
    assert_eq!(script.merge.leaderless(&[SubscriptionId(1)]), [SubscriptionId(1)], "nobody has found its keys");
}

#[test]
fn a_busy_leader_counts_as_a_leader() {
    let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
    let busy = refused(Reason::Busy(Busy { what: "no quorum".to_owned(), retry_after_ms: 0, ..Default::default() }));
    assert!(!after_checks(&mut script, &mut two, 100, &busy));
}

/// The answer to a follow can wait behind the events of a large delete.
#[test]
fn silence_is_no_evidence_of_a_missing_leader() {
    let nobody = refused(Reason::NotLeader(NotLeader { leader: None }));
    for reason in [RelocateReason::None, RelocateReason::Lost(S2), nobody] {
        let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
        assert!(!after_checks(&mut script, &mut two, 1, &reason));
        (0..100).for_each(|_| script.merge.check(200));
        assert!(!after_checks(&mut script, &mut two, 0, &reason), "{reason:?}");
        assert!(!after_checks(&mut script, &mut two, 1, &reason), "a late answer: {reason:?}");
    }
}

#[test]
fn time_with_a_busy_leader_does_not_count_towards_an_election() {
    let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
    let busy = refused(Reason::Busy(Busy::default()));
    let nobody = refused(Reason::NotLeader(NotLeader { leader: None }));
    for _ in 0..3 {
        assert!(!after_checks(&mut script, &mut two, 10, &busy));
        assert!(!after_checks(&mut script, &mut two, 4, &nobody));
    }
    assert!(after_checks(&mut script, &mut two, 1, &nobody));
}

#[test]
fn named_leader_counts_only_if_it_answers() {
    let busy = refused(Reason::Busy(Busy::default()));
    let named = refused(Reason::NotLeader(NotLeader { leader: Some(Peer::voter(1, 1)) }));
    let nobody = refused(Reason::NotLeader(NotLeader { leader: None }));
    for (first, second, is_leaderless) in [(&busy, &named, false), (&named, &named, true), (&busy, &nobody, true)] {
        let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
        for _ in 0..5 {
            script.merge.on_left(S2, two, first.clone());
            let (piece, range, _) = script.locate();
            two = script.put(piece, &range, &[(2, "m", S2)])[0].id;
            after_checks(&mut script, &mut two, 1, second);
        }
        assert_eq!(after_checks(&mut script, &mut two, 0, second), is_leaderless, "{first:?}, then {second:?}");
    }
}

#[test]
fn failures_of_one_piece_count_for_others_in_its_region() {
    let (mut script, _client, _, mut two) = two_regions(MergerLimits::default());
    script.subscribe(2, ("n", "o"), 101, usize::MAX);
    let (piece, range, _) = script.locate();
    script.put(piece, &range, &[(2, "m", S2)]);
    assert!(after_checks(&mut script, &mut two, 5, &RelocateReason::Lost(S2)));
    assert_eq!(script.merge.leaderless(&[SubscriptionId(2)]), [SubscriptionId(2)]);
}
