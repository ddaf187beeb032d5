//! The room for new data, as administrators and proxies are told, and whether an order fits into it.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DrainStores, DryRunRequest, SetReplicas, StoreListRequest, StoreSetRequest};
use braid_proto::id::StoreId;
use braid_proto::pb::{ProxyHeartbeatRequest, StoresSize};

use super::scheduling::{World, paused};
use super::stores::{CAPACITY, REGION_BYTES};
use super::*;

#[tokio::test(start_paused = true)]
async fn store_list_and_proxies_get_the_room_of_the_limiting_store() {
    let mut world = World::start(1, 3, paused).await;
    let (small, used_bytes) = (world.ids[2], 12 * REGION_BYTES);
    world.group.stores.set_available(small, 1 << 20);
    let size = StoresSize { used_bytes, capacity_bytes: used_bytes + (1 << 20) };
    let told = async |world: &World| {
        let beat = ProxyHeartbeatRequest { member_id: 50, name: "p".to_owned(), ..Default::default() };
        (world.group.proxy_beat(beat).await.data == Some(size)).then_some(())
    };
    world.until("a proxy to be told", told).await;
    let listed = world.admin().await.store_list(Request::new(StoreListRequest {})).await.expect("answered");
    let room = listed.into_inner().room.expect("by the leader");
    assert_eq!((room.used_bytes, room.available_bytes, room.limiting_stores), (used_bytes, 1 << 20, vec![small]));
    assert_eq!(room.limited_by, format!("store n3 ({})", StoreId(small)));
    world.group.stop_all().await;
}

/// Five stores, of which the first three have all data. Each of the others has this many per cent of the data free above its reserve.
async fn with_two_empty_stores(percent: [u64; 2]) -> World {
    let world = World::start(1, 5, paused).await;
    for (id, percent) in world.ids[3..].iter().zip(percent) {
        world.group.stores.set_available(*id, CAPACITY / 10 + 12 * REGION_BYTES * percent / 100);
    }
    world.until_ready().await;
    world
}

/// The severity and the text of the risk `space`.
async fn risk_to_space(world: &World, order: Order) -> Option<String> {
    world.beat_all().await;
    let verdict = world.admin().await.dry_run(Request::new(DryRunRequest { order: Some(order) })).await;
    let verdict = verdict.expect("answered").into_inner();
    assert_eq!(verdict.failed, "");
    verdict.risks.iter().find(|risk| risk.kind == "space").map(|risk| format!("{}: {}", risk.severity, risk.text))
}

fn drain(id: u64) -> Order {
    Order::Drain(DrainStores { store_ids: vec![id] })
}

#[tokio::test(start_paused = true)]
async fn a_drain_needs_space_above_the_reserve_and_a_shared_disk_counts_once() {
    let mut world = with_two_empty_stores([75, 75]).await;
    assert_eq!(risk_to_space(&world, drain(world.ids[0])).await, None);
    world.ids[3..].iter().for_each(|id| world.group.stores.set_disk(*id, 7));
    let risk = risk_to_space(&world, drain(world.ids[0])).await.expect("a risk");
    assert!(risk.starts_with("error: The other stores lack the space: only about 72.0 MiB of the 96.0 MiB"), "{risk}");
    assert_eq!(risk_to_space(&world, drain(world.ids[3])).await, None, "it holds nothing");
    assert_eq!(world.drain(world.ids[0], true).await, "");
    assert_eq!(risk_to_space(&world, drain(world.ids[0])).await, None, "the command only follows the drain");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_needs_space_in_its_own_zone_and_after_the_drains_in_progress() {
    let mut world = with_two_empty_stores([50, 150]).await;
    assert_eq!(risk_to_space(&world, drain(world.ids[0])).await, None);
    assert_eq!(world.drain(world.ids[1], true).await, "");
    assert!(risk_to_space(&world, drain(world.ids[0])).await.is_some());
    assert_eq!(world.drain(world.ids[1], false).await, "");
    for (store_id, zone) in world.ids.iter().copied().zip(["a", "b", "c", "a", "b"]) {
        let labels = [("zone".to_owned(), zone.to_owned())].into();
        assert_eq!(world.set_store(StoreSetRequest { store_id, labels, ..Default::default() }).await, "");
    }
    let risk = risk_to_space(&world, drain(world.ids[0])).await.expect("a risk");
    assert!(risk.contains("48.0 MiB of the 96.0 MiB") && risk.contains("in zone a"), "{risk}");
    assert_eq!(risk_to_space(&world, drain(world.ids[1])).await, None);
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn more_replicas_that_do_not_fit_are_a_warning() {
    for (percent, fits) in [(101, true), (99, false)] {
        let mut world = with_two_empty_stores([200, percent]).await;
        let risk = risk_to_space(&world, Order::SetReplicas(SetReplicas { replicas: 5 })).await;
        assert_eq!(risk.as_ref().map(|risk| risk.starts_with("warning")), (!fits).then_some(true), "{risk:?}");
        world.group.stop_all().await;
    }
}
