//! A store that is behind in applying its log, or late for lack of CPU.

use braid_proto::id::StoreId;
use braid_proto::pb::{StoreLink, StorePace};

use super::scheduling::{World, paused};
use super::*;

#[tokio::test(start_paused = true)]
async fn health_warns_while_a_store_lags_in_applying() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let id = world.ids[1];
    let warning = format!("warning: {} lags 21 s in applying writes", StoreId(id).with_name("n2"));
    for (apply_lag_ms, is_told) in [(900, false), (21_300, true), (0, false)] {
        let pace = Some(StorePace { apply_lag_ms, ..StorePace::default() });
        world.group.beat(StoreHeartbeatRequest { pace, ..world.group.stores.full_beat(id) }).await;
        let health = world.health().await;
        assert_eq!([health.contains(&warning), health.contains("applying")], [is_told; 2], "{health}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_names_a_lack_of_cpu_before_the_network() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let (first, second) = (world.ids[0], world.ids[1]);
    let starved = format!(
        "{} waits 400 ms for a CPU, so add CPU capacity first; if that does not help, ",
        StoreId(second).with_name("n2")
    );
    for (wake_ms, cpu) in [(1, ""), (400, starved.as_str())] {
        for (id, other, wake_ms) in [(first, second, 0), (second, first, wake_ms)] {
            let links = vec![StoreLink { store_id: other, not_reached_seconds: 9, not_heard_seconds: 9 }];
            let pace = Some(StorePace { wake_ms, ..StorePace::default() });
            world.group.beat(StoreHeartbeatRequest { links, pace, ..world.group.stores.full_beat(id) }).await;
        }
        let health = world.health().await;
        assert!(health.contains(&format!("in both directions: {cpu}check its network")), "{health}");
    }
    world.group.stop_all().await;
}
