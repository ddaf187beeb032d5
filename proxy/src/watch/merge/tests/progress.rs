//! Tests which subscriptions wait for a progress report on all.

use super::*;

#[test]
fn one_subscription_represents_all_in_the_same_regions() {
    let (mut script, _both, _, _) = two_regions(MergerLimits::default());
    for id in 2..=100 {
        let (first_key, region, store) = if id <= 50 { ("a", 1, S1) } else { ("m", 2, S2) };
        script.subscribe(id, (&format!("{first_key}{id}"), ""), 101, usize::MAX);
        let (piece, range, _) = script.locate();
        let follow = script.put(piece, &range, &[(region, first_key, store)])[0].id;
        script.merge.on_joined(store, follow, 100);
    }
    script.subscribe(101, ("not located", ""), 101, usize::MAX);
    let ids: Vec<_> = (1..=101).map(SubscriptionId).collect();
    let chosen = script.merge.representatives(&ids);
    assert_eq!(chosen, [1, 2, 51, 101].map(SubscriptionId));
    for id in chosen {
        assert!(!script.merge.want(id, 110));
    }
    assert_eq!(script.nudges(), [(S1, 110), (S2, 110)]);
    for store in [S1, S2] {
        assert_eq!(script.merge.feeds[&store].hot.len(), 2);
        script.merge.store_frontier(store, &frontier(110, &[]));
    }
    assert!((1..=100).all(|id| script.frontier(id) == 110));
}
