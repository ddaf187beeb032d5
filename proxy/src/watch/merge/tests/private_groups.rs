//! Tests which subscriptions catch up together.

use super::*;

const NEWEST: i64 = 100_000;

fn resume_from(script: &mut Script, id: u64, start: i64, room: usize) -> Arc<Client> {
    let client = Client::new(room);
    let wanted = SubscriptionSpec { range: KeyRange::user(b"a", b"z"), start, prev_kv: false };
    script.merge.subscribe(SubscriptionId(id), wanted, client.clone(), NEWEST);
    client
}

/// Follows the only piece that has to be located, which must continue `after` this revision. Returns the follow's id.
fn join(script: &mut Script, after: i64) -> u64 {
    let (piece, range, _) = script.locate();
    let follow = script.put(piece, &range, &[(1, "a", S1)]).remove(0);
    assert_eq!(follow.after, after);
    script.merge.on_joined(S1, follow.id, after);
    follow.id
}

fn catch_up_to(script: &mut Script, id: u64, revision: i64) {
    let catching_up = vec![FollowFrontier { id, revision }];
    script.merge.store_frontier(S1, &StoreFrontier { catching_up, ..frontier(NEWEST, &[]) });
}

#[test]
fn watches_that_resume_together_share_one_follow() {
    let mut script = Script::new(MergerLimits::default());
    let clients: Vec<_> = (101..=400).map(|start| (start, resume_from(&mut script, start as u64, start, 9))).collect();
    let follow = join(&mut script, 100);
    for revision in [200, 500] {
        script.merge.on_events(S1, &region_events(&[follow], revision, &[(0, "b")]));
    }
    script.merge.store_frontier(S1, &frontier(NEWEST, &[]));
    for (start, client) in clients {
        let expected: &[&str] = if start <= 200 { &["200 b", "500 b"] } else { &["500 b"] };
        assert_eq!(client.lines(), expected, "from {start}");
    }
    assert_eq!(script.merge.counts().groups, 1);
    assert!(!script.merge.has_joinable_groups(), "the group is shared now");
}

#[test]
fn watch_joins_no_group_that_is_ahead_or_far_behind_or_blocked() {
    let mut script = Script::new(MergerLimits::default());
    resume_from(&mut script, 1, 101, 0);
    let first = join(&mut script, 100);
    resume_from(&mut script, 2, 90_001, 9);
    join(&mut script, 90_000);
    script.merge.on_events(S1, &region_events(&[first], 150, &[(0, "b")]));
    catch_up_to(&mut script, first, 200);
    resume_from(&mut script, 3, 301, 9);
    join(&mut script, 300);
    resume_from(&mut script, 4, 300, 9);
    join(&mut script, 299);
    (1..=4).for_each(|id| script.merge.unsubscribe(SubscriptionId(id)));
    assert!(!script.merge.has_joinable_groups());
}

#[test]
fn slow_member_does_not_delay_the_others_and_misses_nothing() {
    let mut script = Script::new(MergerLimits { backlog_events: 1, ..MergerLimits::default() });
    let (slow, quick) = (resume_from(&mut script, 1, 101, 1), resume_from(&mut script, 2, 101, 9));
    let follow = join(&mut script, 100);
    for revision in 101..=104 {
        script.merge.on_events(S1, &region_events(&[follow], revision, &[(0, "b")]));
        catch_up_to(&mut script, follow, revision);
    }
    assert_eq!((slow.lines().len(), quick.lines().len()), (1, 4));
    script.merge.resume(SubscriptionId(1), NEWEST);
    join(&mut script, 101);
}

#[test]
fn member_that_starts_after_a_large_delete_leaves_the_private_group() {
    let mut script = Script::new(MergerLimits::default());
    resume_from(&mut script, 1, 101, 9);
    resume_from(&mut script, 2, 501, 9);
    let follow = join(&mut script, 100);
    for revision in [200, 300] {
        catch_up_to(&mut script, follow, revision);
        script.merge.check(NEWEST);
    }
    assert!(script.places().is_empty(), "the group advances");
    script.merge.check(NEWEST);
    join(&mut script, 500);
    // A new watch waits for the history of neither.
    resume_from(&mut script, 3, NEWEST + 1, 9);
    join(&mut script, NEWEST);
}
