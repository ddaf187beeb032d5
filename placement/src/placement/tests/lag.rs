//! A store that is behind in applying its log.

use braid_proto::id::StoreId;
use braid_proto::pb::StorePace;

use super::scheduling::{World, paused};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_warns_while_a_store_lags_in_applying() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let id = world.ids[1];
    let warning = format!("warning: {} lags 21 s in applying writes", StoreId(id).called("n2"));
    for (apply_lag_ms, is_told) in [(900, false), (21_300, true), (0, false)] {
        let pace = Some(StorePace { apply_lag_ms, ..StorePace::default() });
        world.group.beat(StoreHeartbeatRequest { pace, ..world.group.stores.full_beat(id) }).await;
        let health = world.health().await;
        assert_eq!([health.contains(&warning), health.contains("applying")], [is_told; 2], "{health}");
    }
    world.group.stop_all().await;
}
