//! A cluster becomes safe from the loss of a machine as stores join.

use braid_control::pb::HealthRequest;
use braid_control::pb::admin_server::Admin as _;

use super::scheduling::{World, lively};
use super::*;

/// Starts twelve regions, with a replica on each of the first `founders` stores. The others join afterwards. Each
/// letter of `machines` is the machine of a store.
async fn cluster(founders: usize, machines: &str) -> World {
    let group = Group::start_with(1, |config, tuning| {
        tuning.setup = lively;
        config.replicas = founders;
        config.split_keys = (0..11).map(|at| Bytes::from(vec![0x20, b'a' + at * 2])).collect();
    })
    .await;
    let mut world = World { group, ids: Vec::new() };
    for (number, machine) in (1..).zip(machines.chars()) {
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
