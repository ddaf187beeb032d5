//! The room for new data, as administrators and proxies are told.

use braid_control::pb::StoreListRequest;
use braid_control::pb::admin_server::Admin as _;
use braid_proto::id::StoreId;
use braid_proto::pb::{ProxyHeartbeatRequest, StoresSize};

use super::scheduling::{World, paused};
use super::stores::REGION_BYTES;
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
