//! Old directories come back after other stores have replaced them, or after a removal: regions that still depend on them find them.

use std::collections::BTreeSet;

use braid_control::pb::MergeInto;

use super::super::scheduling::lively;
use super::*;
use crate::diagnostics::health::replaced_stores::findings;

/// The store registers with the id from its directory.
pub async fn comes_back(world: &World, store: u64, name: &str) {
    world.group.stores.bring_back(store);
    let known = RegisterStoreRequest { store_id: store, cluster_id: CLUSTER.0, ..newcomer(name) };
    let answer = world.group.register(known).await;
    assert_eq!((answer.store_id, answer.failed.as_str()), (store, ""));
}

/// Waits until every region has a replica on `store`, according to its leader, and a quorum.
pub async fn until_all_serve(world: &World, store: u64) {
    let serve = async |world: &World| {
        let all = world.store(store).await.replicas == 12;
        (all && !world.health().await.contains("no quorum")).then_some(())
    };
    world.until("every region has its quorum", serve).await;
}

/// The warnings for administrators about stores that share a name or are back.
async fn warnings(world: &World) -> String {
    let answer = async || {
        let context = &world.group.leader().await.context;
        let term = context.leader_term()?;
        context.resync(term);
        Some(findings(context, &context.leader_cache(term), |id| id.to_string()).join("\n"))
    };
    eventually("an answer of the leader", answer).await
}

#[tokio::test(start_paused = true)]
async fn two_of_three_stores_start_with_empty_folders_for_a_while_and_nothing_is_lost() {
    let mut world = World::start(1, 3, lively).await;
    world.until_ready().await;
    let [one, two, three] = world.ids[..] else { panic!("three stores") };
    world.group.stores.take_down(three);
    let third = world.join("n3").await;
    let moved = async |world: &World| (world.group.stores.held(three) == 0).then_some(());
    world.until("the first one's replicas are rebuilt", moved).await;
    world.group.stores.take_down(two);
    let second = world.join("n2").await;
    let waits = async |world: &World| {
        let list = world.schedulers().await.schedulers;
        let message = list.into_iter().find(|one| one.name == "repair").expect("listed").said;
        message.contains("may disappear").then_some(message)
    };
    let message = world.until("repair waits", waits).await;
    assert!(message.contains(&format!("s{second}")) && message.contains(&format!("s{third}")), "{message}");
    assert_eq!(world.group.stores.held(second), 0, "no region depends on both of them");

    for store in [second, third] {
        world.group.stores.take_down(store);
    }
    comes_back(&world, two, "n2").await;
    comes_back(&world, three, "n3").await;
    let all = BTreeSet::from([one, two, three]);
    let whole = async |world: &World| {
        let on = |region: &Region| region.peers.iter().map(|peer| peer.store_id).collect::<BTreeSet<u64>>() == all;
        (world.group.stores.regions().iter().all(on) && world.group.stores.all_have(3)).then_some(())
    };
    world.until("every region is where it was", whole).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn both_are_back_before_anything_was_copied() {
    let mut world = World::start(1, 3, lively).await;
    world.until_ready().await;
    let [_, two, three] = world.ids[..] else { panic!("three stores") };
    for store in [two, three] {
        world.group.stores.take_down(store);
    }
    let (second, third) = (world.join("n2").await, world.join("n3").await);
    let health = world.health().await;
    assert!(health.contains("12 regions have no quorum of healthy voters"), "{health}");
    let is_stuck = async |world: &World| {
        warnings(world).await.contains("12 regions cannot be rebuilt without a quorum").then_some(())
    };
    world.until("no rebuild is promised", is_stuck).await;
    // The next leader of placement has never received a report on a region that depends on them.
    world.group.stop(1).await;
    world.group.open(1).await;
    for store in [second, third] {
        world.group.stores.take_down(store);
    }
    comes_back(&world, two, "n2").await;
    comes_back(&world, three, "n3").await;
    let changes = world.group.stores.changes();
    until_all_serve(&world, two).await;
    assert!(world.group.stores.all_have(3));
    assert_eq!(world.group.stores.changes(), changes, "nothing had to be copied");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn what_was_begun_in_place_of_a_store_gives_way_when_it_is_heard_again() {
    let mut world = World::start(1, 3, lively).await;
    world.until_ready().await;
    assert_eq!(world.schedule(&["balance-replicas", "balance-leaders"], &[], &[]).await, "");
    let old = world.ids[1];
    world.group.stores.take_down(old);
    // No learner is ever added, so every operator stays at its first step.
    world.group.stores.lose_changes();
    let new = world.join("n2").await;
    let begun = async |world: &World| {
        let operators = world.operators(false).await;
        operators.iter().any(|one| one.by == "repair" && one.why.contains("has the same name")).then_some(())
    };
    world.until("replicas are about to be rebuilt", begun).await;
    let silent =
        format!("s{old} is unresponsive, and s{new} has the same name: the replicas of 12 regions are being rebuilt");
    assert!(warnings(&world).await.contains(&silent), "{}", warnings(&world).await);
    comes_back(&world, old, "n2").await;
    let given_way = async |world: &World| world.operators(false).await.is_empty().then_some(());
    world.until("no operator is in progress", given_way).await;
    let ended = world.operators(true).await;
    let cancelled =
        |one: &braid_control::pb::OperatorState| one.said == format!("cancelled: s{old} is reachable again");
    assert!(ended.iter().any(cancelled), "{ended:#?}");
    assert_eq!((world.group.stores.held(old), world.group.stores.held(new)), (12, 0));
    assert!(warnings(&world).await.starts_with(&format!("s{old} and s{new} are both up with the same name")));
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_store_that_comes_back_serves_until_its_replicas_are_elsewhere() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let old = world.ids[0];
    world.group.stores.take_down(old);
    silence().await;
    world.beat_all().await;
    assert_eq!(world.remove(old, false).await, "");
    let elsewhere = RegisterStoreRequest { store_id: old, peer_addr: "elsewhere:1".into(), ..newcomer("n1") };
    let refused = world.group.register(elsewhere).await.failed;
    assert!(refused.contains("regions still depend on it") && refused.contains("n1:1"), "{refused}");
    comes_back(&world, old, "n1").await;
    let beat = world.group.beat(world.group.stores.full_beat(old)).await;
    assert_eq!(beat.failed, "");
    assert!(beat.stores.iter().any(|store| store.id == old), "others get its address");
    assert!(warnings(&world).await.starts_with(&format!("s{old} was removed but is running again: it serves until")));
    // Its replicas count, so another store may fail.
    let other = world.ids[1];
    world.group.stores.take_down(other);
    silence().await;
    world.beat_all().await;
    assert!(!world.health().await.contains("no quorum"), "{}", world.health().await);
    world.group.stores.bring_back(other);

    assert_eq!(world.schedule(&[], &["drain", "repair"], &[]).await, "");
    let emptied = async |world: &World| (world.group.stores.held(old) == 0).then_some(());
    world.until("its replicas are elsewhere", emptied).await;
    assert!(world.group.stores.all_have(3));
    assert!(world.group.stores.regions().iter().all(|region| region.peer_on(StoreId(old)).is_none()));
    let refused = world.until_refused(old).await;
    assert!(refused.contains("can never rejoin, because no region depends on its data"), "{refused}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn merge_moves_no_replica_to_a_drained_or_removed_store() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let (old, spare) = (world.ids[0], world.ids[3]);
    let [left, right] = [0, 1].map(|at| world.group.stores.regions()[at].id);
    let away = Wanted::MovePeer(MovePeer { region_id: left, from_store: old, to_store: spare });
    let operator = world.plan(away).await.expect("begun");
    assert_eq!(world.until_ended(operator.id).await.state, "done");
    let merge = async |world: &World, region_id: u64, target_id: u64| {
        world.beat_all().await;
        world.plan(Wanted::Merge(MergeInto { region_id, target_id })).await
    };

    assert_eq!(world.drain(old, true).await, "");
    let why = merge(&world, left, right).await.expect_err("its store is being drained");
    assert!(why.ends_with(&format!("(s{old}) is being drained")), "{why}");

    world.group.stores.take_down(old);
    silence().await;
    world.beat_all().await;
    assert_eq!(world.remove(old, false).await, "");
    comes_back(&world, old, "n1").await;
    let why = merge(&world, left, right).await.expect_err("its store is removed");
    assert!(why.contains(&format!("s{old} has been removed")), "{why}");

    // A merge in the other direction takes a replica off the removed store.
    let operator = merge(&world, right, left).await.expect("begun");
    assert_eq!(world.until_ended(operator.id).await.state, "done");
    assert_eq!(world.group.stores.held(old), 10);
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_process_with_a_copy_of_a_stores_folder_takes_no_leader_off_the_map() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let leads =
        async |world: &World| world.group.routes().await.routes.into_iter().find(|route| route.leader_store != 0);
    let route = world.until("a region has a leader", leads).await;
    let (store, region) = (route.leader_store, route.region.expect("a region").id);
    let copy = StoreHeartbeatRequest { life: 9, leaderless: vec![region], ..world.group.stores.full_beat(store) };
    assert!(world.group.beat(copy).await.failed.contains("is a copy"));
    let routes = world.group.routes().await.routes;
    let known = routes.iter().find(|known| known.region.as_ref().is_some_and(|known| known.id == region));
    assert_eq!(known.map(|route| route.leader_store), Some(store));
    world.group.stop_all().await;
}
