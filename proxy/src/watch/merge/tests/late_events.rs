//! Tests events that a store sends after it has promised that there are none.

use super::*;

/// The reported errors: revision and promised frontier.
fn broken_promises(script: &mut Script) -> Vec<(i64, i64)> {
    script.collect();
    let broken = script.effects.extract_if(.., |effect| matches!(effect, MergerEffect::Broken { .. }));
    let facts = broken.map(|effect| match effect {
        MergerEffect::Broken { store: S1, region: RegionId(1), revision, frontier, .. } => (revision, frontier),
        other => panic!("{other:?}"),
    });
    facts.collect()
}

#[test]
fn an_event_below_a_promise_is_said_and_told_in_order_while_nobody_has_counted_on_it() {
    let (mut script, client, one, two) = two_regions(MergerLimits::default());
    script.merge.store_frontier(S1, &frontier(110, &[]));
    script.merge.on_events(S2, &region_events(&[two], 107, &[(0, "n")]));
    script.merge.on_events(S1, &region_events(&[one], 105, &[(0, "b")]));
    assert_eq!(broken_promises(&mut script), [(105, 110)]);
    script.merge.store_frontier(S2, &frontier(110, &[]));
    assert_eq!(client.lines(), ["105 b", "107 n"]);
    assert!(broken_promises(&mut script).is_empty());
}

#[test]
fn a_watch_that_was_given_something_later_ends_and_others_go_on() {
    let (mut script, early, one, two) = two_regions(MergerLimits::default());
    let later = script.subscribe(2, ("a", "z"), 106, usize::MAX);
    script.merge.on_events(S2, &region_events(&[two], 107, &[(0, "n")]));
    script.merge.store_frontier(S1, &frontier(110, &[]));
    script.merge.store_frontier(S2, &frontier(110, &[]));
    assert_eq!((early.lines(), later.lines()), (vec!["107 n".to_owned()], vec!["107 n".to_owned()]));
    script.merge.on_events(S1, &region_events(&[one], 105, &[(0, "b")]));
    assert_eq!(broken_promises(&mut script), [(105, 110)]);
    assert_eq!(early.lines(), ["compacted 101"], "from where it began: others may still come late");
    assert!(later.lines().is_empty(), "it does not want the event");
    script.merge.on_events(S1, &region_events(&[one], 111, &[(0, "c")]));
    script.merge.store_frontier(S1, &frontier(111, &[]));
    script.merge.store_frontier(S2, &frontier(111, &[]));
    assert_eq!(later.lines(), ["111 c"]);
}

#[test]
fn a_promise_that_a_client_was_given_counts_as_something_later() {
    let (mut script, counts_on_it, one, _) = two_regions(MergerLimits::default());
    let does_not = script.subscribe(2, ("a", "z"), 101, usize::MAX);
    assert!(!script.merge.want(SubscriptionId(1), 110));
    script.merge.store_frontier(S1, &frontier(110, &[]));
    script.merge.store_frontier(S2, &frontier(110, &[]));
    assert_eq!(script.frontier(1), 110);
    script.merge.on_events(S1, &region_events(&[one], 105, &[(0, "b")]));
    assert_eq!((counts_on_it.lines(), does_not.lines()), (vec!["compacted 101".to_owned()], vec!["105 b".to_owned()]));
}

#[test]
fn a_client_without_room_hears_it_from_the_stores() {
    let (mut script, quick, one, _) = two_regions(MergerLimits::default());
    let slow = script.subscribe(2, ("a", "z"), 101, 0);
    script.merge.on_events(S1, &region_events(&[one], 107, &[(0, "b")]));
    script.merge.store_frontier(S1, &frontier(110, &[]));
    script.merge.store_frontier(S2, &frontier(110, &[]));
    script.merge.on_events(S1, &region_events(&[one], 105, &[(0, "c")]));
    assert_eq!(quick.lines(), ["107 b", "compacted 101"]);
    slow.give_room(9);
    script.merge.resume(SubscriptionId(2), 110);
    let (piece, range, _) = script.places().pop().expect("it is followed from where it was");
    assert_eq!(script.put(piece, &range, &[(1, "a", S1)])[0].after, 100);
}

#[test]
fn a_client_without_room_hears_that_it_lacks_something_when_it_has_some() {
    let (mut script, _quick, one, _) = two_regions(MergerLimits::default());
    let slow = script.subscribe(2, ("a", "z"), 101, 1);
    for revision in [107, 108] {
        script.merge.on_events(S1, &region_events(&[one], revision, &[(0, "b")]));
    }
    script.merge.store_frontier(S1, &frontier(110, &[]));
    script.merge.store_frontier(S2, &frontier(110, &[]));
    script.merge.on_events(S1, &region_events(&[one], 105, &[(0, "c")]));
    assert_eq!(slow.lines(), ["107 b"]);
    slow.give_room(9);
    script.merge.resume(SubscriptionId(2), 110);
    assert_eq!(slow.lines(), ["compacted 101"]);
}

/// Events that are repeated after a piece was followed again break no promise.
#[test]
fn duplicate_events_are_dropped() {
    let (mut script, client, one, _) = two_regions(MergerLimits::default());
    script.merge.on_events(S1, &region_events(&[one], 103, &[(0, "b")]));
    script.merge.store_frontier(S1, &frontier(103, &[]));
    script.merge.store_frontier(S2, &frontier(103, &[]));
    script.merge.on_left(S1, one, RelocateReason::Lost(S1));
    let (piece, range, _) = script.locate();
    let again = script.put(piece, &range, &[(1, "a", S1)])[0].clone();
    script.merge.on_joined(S1, again.id, again.after);
    script.merge.on_events(S1, &region_events(&[again.id], 103, &[(0, "b")]));
    script.merge.store_frontier(S1, &frontier(104, &[]));
    assert!(broken_promises(&mut script).is_empty());
    assert_eq!(client.lines(), ["103 b"]);
}
