//! A cluster of the previous release becomes safe when its version rises, and says so beforehand.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{HealthRequest, UpgradeStatusRequest};

use super::scheduling::{World, lively};
use super::*;

/// Starts twelve regions at cluster version 0.6, with a replica on each of the first `founders` stores. The others join afterwards. Each
/// letter of `machines` is the machine of a store.
async fn cluster(founders: usize, machines: &str) -> World {
    let group = Group::start_with(1, |config, tuning| {
        tuning.setup = lively;
        (config.replicas, config.first_version) = (founders, ClusterVersion::INITIAL);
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
    world.until_balanced().await;
    world
}

async fn announced_moves(world: &World) -> String {
    let answer = world.admin().await.upgrade_status(Request::new(UpgradeStatusRequest {})).await;
    answer.expect("answered").into_inner().status.expect("by the leader").moves.join("\n")
}

/// How many regions the loss of one machine would stop.
async fn stopped_by_a_machine(world: &World) -> Option<u32> {
    let health = world.admin().await.health(Request::new(HealthRequest {})).await.expect("answered").into_inner();
    health.tolerance?.domains.iter().find(|domain| domain.kind == "machine").map(|domain| domain.regions_stopped)
}

#[tokio::test(start_paused = true)]
async fn replicas_are_added_and_move_apart_once_the_version_rises() {
    for (founders, machines, announced) in [
        (1, "abcd", "the replication factor rises from 1 to 3"),
        // Machine a has half of the replicas, so some regions have two there in any balanced layout.
        (3, "aababc", "move apart, because they share a machine"),
    ] {
        let world = cluster(founders, machines).await;
        let moves = announced_moves(&world).await;
        assert!(moves.contains(announced), "{machines}: {moves}");
        assert!(stopped_by_a_machine(&world).await > Some(0), "{machines}: nothing changes before the rise");
        assert_eq!(world.health().await, "", "a warning would stop the rolling upgrade");

        let context = Arc::clone(&world.group.leader().await.context);
        let rise = Op::RaiseVersion(ClusterVersion::CURRENT.to_wire());
        context.commit(context.leader_term().expect("it leads"), rise).await.expect("committed");
        world
            .until("safety", async |world: &World| stopped_by_a_machine(world).await.filter(|regions| *regions == 0))
            .await;
        world.until_balanced().await;
        assert_eq!((stopped_by_a_machine(&world).await, announced_moves(&world).await), (Some(0), String::new()));
        drop(context);
        let mut group = world.group;
        group.stop_all().await;
    }
}
