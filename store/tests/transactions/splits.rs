//! Splits beside locks (rule S3): no lock is divided, and every other lock goes to the half that has its keys. Records do too.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::pb::SplitRegionResponse;
use tokio::time::timeout;

use super::atomicity_checker::{AtomicityChecker, Expect};
use super::cluster::Cluster;
use super::coordinator::{Coordinator, DecisionResult, LIMIT, Part, absent, existing};
use super::faults::Delivery;

/// A split that waits for nothing takes less.
const SOON: Duration = Duration::from_millis(700);

fn is_done(split: &SplitRegionResponse) -> bool {
    split.invalid.is_empty() && split.refusal.is_none() && split.right.is_some()
}

/// One transaction has keys on both sides of the split. The split does not wait for the others, because each of their locks goes to one
/// half. Each of them ends as if nothing had been split: two are decided, and one has to be given up.
#[tokio::test(start_paused = true)]
async fn split_waits_for_straddling_locks_and_moves_others() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let parts = [Part::of('a'), Part::of('n'), Part::of('u')];
    let mut across = Coordinator::seed(&world, "m/across", 1, &parts).await;
    let mut before = Coordinator::seed(&world, "before", 2, &parts).await;
    let mut behind = Coordinator::seed(&world, "o/behind", 3, &parts).await;
    let mut dead = Coordinator::seed(&world, "p/dead", 4, &parts).await;
    let witnesses = [&across, &before, &behind, &dead].map(AtomicityChecker::watch);
    for living in [&mut across, &mut before] {
        living.lock_all().await;
        living.keep_holding();
    }
    dead.lock_all().await;
    let at = existing('n', "m/across");
    let split = cluster.split(&at, 12);
    tokio::pin!(split);
    assert!(timeout(SOON, &mut split).await.is_err(), "a transaction has keys on both sides");
    assert!(across.is_locked(1).await);
    // New locks on one side are granted while the split waits.
    behind.lock_all().await;
    behind.keep_holding();
    let (decided, split) = tokio::join!(across.decide(), split);
    assert!(is_done(&split), "{split:?}");
    assert!(before.is_locked(1).await && behind.is_locked(1).await, "both halves know their locks");
    let (decided_before, decided_behind) = tokio::join!(before.decide(), behind.decide());
    let [first, second, third, fourth] = witnesses;
    tokio::join!(
        first.judge(Expect::Done, decided),
        second.judge(Expect::Done, decided_before),
        third.judge(Expect::Done, decided_behind),
        fourth.judge(Expect::Over, DecisionResult::Nothing)
    );
    cluster.forgets_all_locks(LIMIT).await;
}

/// The primary's region is split after the decision, and before any share has arrived: once at the primary, so that the record goes to the
/// new region, and once behind it, so that it stays.
#[tokio::test(start_paused = true)]
async fn shares_are_delivered_after_primary_region_split() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    for (number, name, child) in [(1, "moves", 21), (2, "remains", 22)] {
        world.faults.set_delivery(Delivery::Fails);
        let mut coordinator = Coordinator::seed(&world, name, number, &[Part::of('a'), Part::of('n')]).await;
        let witness = AtomicityChecker::watch(&coordinator);
        coordinator.lock_all().await;
        let decided = coordinator.decide().await;
        let primary = absent('a', name);
        let at = if name == "moves" { primary } else { format!("{primary}/behind") };
        let split = cluster.split(&at, child).await;
        assert!(is_done(&split), "{name}: {split:?}");
        assert!(cluster.lock_rows() > 0, "{name}: the record is still there");
        world.faults.set_delivery(Delivery::Works);
        witness.judge(Expect::Done, decided).await;
        cluster.forgets_all_locks(LIMIT).await;
    }
}
