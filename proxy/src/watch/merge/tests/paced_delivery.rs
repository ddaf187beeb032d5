//! Delayed events are delivered in parts, in order, and nothing else waits.

use std::time::Duration;

use super::*;

const MS: Duration = Duration::from_millis(1);

/// 1,000 events of r1 while r2 is not followed for this long; then r2 is followed again.
fn held_for(held: Duration) -> (Script, Arc<Client>) {
    let (mut script, client, one, two) = two_regions(MergerLimits::default());
    script.merge.set_time(1_000 * MS);
    script.merge.on_left(S2, two, RelocateReason::Lost(S2));
    for revision in 101..=1_100 {
        script.merge.on_events(S1, &region_events(&[one], revision, &[(0, "b")]));
    }
    script.merge.store_frontier(S1, &frontier(1_100, &[]));
    script.merge.set_time(1_000 * MS + held);
    let (piece, range, _) = script.locate();
    let again = script.put(piece, &range, &[(2, "m", S2)])[0].id;
    script.merge.on_joined(S2, again, 100);
    script.merge.store_frontier(S2, &frontier(1_100, &[]));
    (script, client)
}

#[test]
fn what_was_held_back_comes_in_order_over_a_moment_and_reports_stay_true() {
    let (mut script, client) = held_for(2_000 * MS);
    assert!(script.merge.is_pacing());
    assert!(!script.merge.want(SubscriptionId(1), 1_100), "not all of it has been said");
    let mut heard: Vec<String> = client.lines();
    let mut largest = heard.len();
    for part in 1..=20 {
        script.merge.set_time(3_000 * MS + part * 5 * MS);
        script.merge.deliver_paced();
        let lines = client.lines();
        largest = largest.max(lines.len());
        heard.extend(lines);
        assert_eq!(script.frontier(1), if part < 20 { 100 + heard.len() as i64 } else { 1_100 });
    }
    let expected: Vec<String> = (101..=1_100).map(|revision| format!("{revision} b")).collect();
    assert_eq!(heard, expected);
    assert!(largest <= 60, "{largest} at once");
    assert!(!script.merge.is_pacing());
    script.collect();
    assert!(script.effects.contains(&MergerEffect::Reached { id: SubscriptionId(1), revision: 1_100 }));
}

#[test]
fn what_has_waited_for_a_moment_comes_at_once() {
    let (script, client) = held_for(100 * MS);
    assert_eq!(client.lines().len(), 1_000);
    assert!(!script.merge.is_pacing());
}

#[test]
fn a_store_that_does_not_come_to_its_turn_delays_nothing_longer() {
    let (mut script, client) = held_for(2_000 * MS);
    script.merge.set_time(9_000 * MS);
    script.merge.deliver_paced();
    assert_eq!((client.lines().len(), script.merge.is_pacing()), (1_000, false));
}

#[test]
fn a_watch_gets_what_there_is_before_it_hears_that_history_is_gone() {
    let (mut script, client) = held_for(2_000 * MS);
    let (_, last) = script.follows.pop().expect("the last follow");
    script.merge.left_compacted(S2, last.id, 1_103);
    let lines = client.lines();
    assert_eq!((lines.len(), lines.last().map(String::as_str)), (1_001, Some("compacted 1103")));
}
