//! A cluster becomes safe from the loss of a machine as stores join.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{HealthRequest, UpgradeStatusRequest};
use braid_proto::id::StoreId;

use super::scheduling::{World, lively};
use super::stores::{CAPACITY, REGION_BYTES};
use super::*;

/// Starts twelve regions, with a replica on each of the first `founders` stores. The others join afterwards. Each
/// letter of `machines` is the machine of a store.
async fn cluster(founders: usize, machines: &str) -> World {
    cluster_of(ClusterVersion::CURRENT, founders, &Vec::from_iter(machines.chars().map(String::from))).await
}

/// The same with the host of each store's address.
async fn cluster_of(version: ClusterVersion, founders: usize, hosts: &[String]) -> World {
    let group = Group::start_with(1, |config, tuning| {
        tuning.setup = lively;
        (config.replicas, config.first_version) = (founders, version);
        config.split_keys = (0..11).map(|at| Bytes::from(vec![0x20, b'a' + at * 2])).collect();
    })
    .await;
    let mut world = World { group, ids: Vec::new() };
    for (number, machine) in (1..).zip(hosts) {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let store = RegisterStoreRequest {
            peer_addr: format!("{machine}:{number}"),
            version,
            ..newcomer(&format!("d{number}"))
        };
        let id = world.group.register(store).await.store_id;
        world.ids.push(id);
        if number == founders {
            world.until("the start", async |world: &World| world.group.status().await.bootstrapped.then_some(())).await;
        }
    }
    world
}

/// How many regions the loss of one machine would stop.
async fn stopped_by_a_machine(world: &World) -> Option<u32> {
    let health = world.admin().await.health(Request::new(HealthRequest {})).await.expect("answered").into_inner();
    health.tolerance?.domains.iter().find(|domain| domain.kind == "machine").map(|domain| domain.regions_stopped)
}

#[tokio::test(start_paused = true)]
async fn replicas_are_added_and_move_apart() {
    // In the second cluster, two of the founders share a machine.
    for (founders, machines) in [(1, "abcd"), (3, "aababc")] {
        let world = cluster(founders, machines).await;
        world
            .until("safety", async |world: &World| stopped_by_a_machine(world).await.filter(|regions| *regions == 0))
            .await;
        world.until_balanced().await;
        assert_eq!(stopped_by_a_machine(&world).await, Some(0), "{machines}");
        let mut group = world.group;
        group.stop_all().await;
    }
}

async fn machines(world: &World) -> Vec<String> {
    let mut machines = Vec::new();
    for id in &world.ids {
        machines.push(world.store(*id).await.location["host"].clone());
    }
    machines
}

async fn announced_moves(world: &World) -> Vec<String> {
    let status = world.admin().await.upgrade_status(Request::new(UpgradeStatusRequest {})).await;
    status.expect("answered").into_inner().status.expect("by the leader").moves
}

#[tokio::test(start_paused = true)]
async fn kernels_count_from_the_rise_on_whose_moves_are_announced() {
    let mut world = cluster_of(ClusterVersion::PREVIOUS, 3, &["a", "b", "c", "d"].map(String::from)).await;
    world.ids.iter().zip([1, 1, 2, 3]).for_each(|(id, kernel)| world.group.stores.set_kernel(*id, kernel));
    world.until_balanced().await;
    assert_eq!(machines(&world).await, ["a", "b", "c", "d"]);
    // Each of four stores lacks a quarter of the regions.
    let mut sharing = 0;
    for id in &world.ids[..2] {
        sharing += world.store(*id).await.replicas;
    }
    let (moves, expected) = (announced_moves(&world).await, format!("replicas of {} regions", sharing - 12));
    assert!(moves.len() == 1 && moves[0].starts_with(&expected), "{moves:?}");

    let context = Arc::clone(&world.group.leader().await.context);
    let rise = Op::RaiseVersion(ClusterVersion::CURRENT.to_wire());
    context.commit(context.leader_term().expect("it leads"), rise).await.expect("committed");
    world
        .until("safety", async |world: &World| stopped_by_a_machine(world).await.filter(|regions| *regions == 0))
        .await;
    assert_eq!(machines(&world).await, ["a", "a", "c", "d"]);
    assert_eq!(announced_moves(&world).await, [""; 0]);
    let recorded = |id: &u64| context.record(StoreId(*id)).expect("it has joined").kernel;
    assert_eq!(
        Vec::from_iter(world.ids.iter().map(recorded)),
        [1, 1, 2, 3],
        "for a leader that does not hear the stores"
    );

    let rebooted =
        RegisterStoreRequest { store_id: world.ids[1], peer_addr: "b:2".to_owned(), kernel: 3, ..newcomer("d2") };
    assert_eq!(world.group.register(rebooted).await.failed, "");
    assert_eq!(machines(&world).await, ["a", "b", "c", "b"]);
    drop(context);
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn before_the_rise_a_name_and_an_ip_address_stay_one_machine() {
    let mut world = cluster_of(ClusterVersion::PREVIOUS, 3, &["a", "b", "c", "10.0.0.1"].map(String::from)).await;
    for _ in 0..10 {
        world.beat_all().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(world.store(world.ids[3]).await.replicas, 0, "stores of the previous release report no kernel");
    let balance = world.balance().await;
    assert!(format!("{balance:?}").contains("is unknown until it runs braid 0.8"), "{balance:?}");
    world.ids.iter().zip([1, 2, 3, 1]).for_each(|(id, kernel)| world.group.stores.set_kernel(*id, kernel));
    world.until("replicas", async |world: &World| (world.store(world.ids[3]).await.replicas > 0).then_some(())).await;
    world.until_balanced().await;
    assert_eq!(machines(&world).await, ["a", "b", "c", "a"]);
    assert_eq!((stopped_by_a_machine(&world).await, announced_moves(&world).await.len()), (Some(0), 0));
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_factor_rises_only_if_the_replicas_fit_on_the_disks() {
    let mut world = cluster(1, "aaa").await;
    for id in &world.ids {
        world.group.stores.set_available(*id, CAPACITY / 10 + 18 * REGION_BYTES);
        world.group.stores.set_disk(*id, 7);
    }
    let warned =
        async |world: &World| Some(world.health().await).filter(|health| health.contains("cannot rise from 1 to 3"));
    let health = world.until("the warning", warned).await;
    assert!(health.contains("only about 48.0 MiB of the 96.0 MiB of data would fit"), "{health}");
    world.ids.iter().for_each(|id| world.group.stores.set_disk(*id, *id));
    world.until("the rise", async |world: &World| (world.store(world.ids[2]).await.replicas == 12).then_some(())).await;
    world.group.stop_all().await;
}
