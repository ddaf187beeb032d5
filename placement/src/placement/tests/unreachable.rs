//! Stores that send heartbeats, although others cannot connect to them.

use braid_control::pb::StoreListRequest;
use braid_control::pb::admin_server::Admin as _;
use braid_proto::id::StoreId;
use braid_proto::pb::StoreLink;

use super::scheduling::{World, lively, paused};
use super::*;

async fn until_state(world: &World, id: u64, state: &str) {
    world.until(state, async |world: &World| (world.store(id).await.state == state).then_some(())).await;
}

async fn room(world: &World) -> u64 {
    let listed = world.admin().await.store_list(Request::new(StoreListRequest {})).await.expect("answered");
    listed.into_inner().room.expect("by the leader").available_bytes
}

/// Lets the stores report for longer than any number of checks takes.
async fn wait(world: &World, meanwhile: impl AsyncFn()) {
    for _ in 0..12 {
        world.beat_all().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        meanwhile().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_store_that_nobody_reaches_adds_no_room_and_is_left_out_of_repairs() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let (before, cut_off) = (room(&world).await, world.join("disk5").await);
    world.group.stores.block(None, cut_off);
    until_state(&world, cut_off, "unreachable").await;
    assert_eq!(room(&world).await, before);
    let (health, name) = (world.health().await, StoreId(cut_off).with_name("disk5"));
    let expected = format!("warning: {name} cannot be reached by the placement leader at disk5:1 (refused)");
    assert!(health.contains(&expected) && health.contains("--advertise-peer-urls"), "{health}");

    world.group.stores.take_down(world.ids[2]);
    until_state(&world, world.ids[2], "disconnected").await;
    assert_eq!(world.remove(world.ids[2], false).await, "");
    assert_eq!(world.schedule(&[], &["repair"], &[]).await, "");
    world
        .until("the repair", async |world: &World| (world.store(world.ids[3]).await.replicas == 12).then_some(()))
        .await;
    assert_eq!(world.store(cut_off).await.replicas, 0);

    world.group.stores.unblock_all();
    until_state(&world, cut_off, "up").await;
    assert!(!world.health().await.contains("cannot be reached"));
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_only_placement_reaches_stays_unreachable_until_a_store_reaches_it() {
    let mut world = World::start(1, 4, lively).await;
    world.until_balanced().await;
    let (cut_off, others) = (world.ids[3], &world.ids[..3]);
    others.iter().for_each(|other| world.group.stores.block(Some(*other), cut_off));
    until_state(&world, cut_off, "unreachable").await;
    let health = world.health().await;
    assert!(health.starts_with("error: n4") && health.contains("cannot be reached by n1"), "{health}");

    assert_eq!(world.drain(cut_off, true).await, "");
    world.until("the drain", async |world: &World| (world.store(cut_off).await.replicas == 0).then_some(())).await;
    assert_eq!(world.drain(cut_off, false).await, "");
    wait(&world, async || {
        let store = world.store(cut_off).await;
        assert_eq!(
            (store.state.as_str(), store.replicas),
            ("unreachable", 0),
            "although nobody reports the links any more"
        );
    })
    .await;

    world.group.stores.unblock_all();
    world.until("replicas", async |world: &World| (world.store(cut_off).await.replicas > 0).then_some(())).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn no_store_is_unreachable_because_it_has_stopped_or_because_of_one_link() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    world.group.stores.take_down(world.ids[3]);
    world.ids[..3].iter().for_each(|id| world.group.stores.block(None, *id));
    world.group.stores.block(Some(world.ids[0]), world.ids[1]);
    wait(&world, async || {
        for id in &world.ids {
            assert_ne!(world.store(*id).await.state, "unreachable", "s{id}");
        }
    })
    .await;
    let health = world.health().await;
    assert!(health.contains("cannot be reached by n1"), "one end has reported the link: {health}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_names_the_store_that_has_the_same_address() {
    let mut world = World::start(1, 3, paused).await;
    let twin = RegisterStoreRequest { peer_addr: "n3:1".to_owned(), ..newcomer("twin") };
    let twin = world.group.register(twin).await.store_id;
    world.ids.push(twin);
    world.group.stores.block(None, twin);
    until_state(&world, twin, "unreachable").await;
    let health = world.health().await;
    assert!(
        health.contains(&format!("at n3:1 (n3 ({}) advertises the same address)", StoreId(world.ids[2]))),
        "{health}"
    );
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_link_counts_only_between_stores_that_share_a_region() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    for (other, is_reported) in [(world.ids[3], false), (world.ids[1], true)] {
        let links = vec![StoreLink { store_id: other, not_reached_seconds: 0, not_heard_seconds: 5 }];
        world.group.beat(StoreHeartbeatRequest { links, ..world.group.stores.full_beat(world.ids[0]) }).await;
        let health = world.health().await;
        assert_eq!(health.contains("cannot be reached"), is_reported, "{health}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_is_not_blamed_for_a_witness_that_placement_cannot_ask() {
    let mut world = World::start(1, 3, paused).await;
    let (cut_off, others) = (world.ids[2], &world.ids[..2]);
    others.iter().for_each(|other| world.group.stores.block(Some(*other), cut_off));
    until_state(&world, cut_off, "unreachable").await;
    others.iter().for_each(|other| world.group.stores.block(None, *other));
    until_state(&world, cut_off, "up").await;
    world.group.stop_all().await;
}
