//! Quotas outlive the leader, and the list names the processes that do not enforce them.

use braid_proto::pb::admin_server::Admin as _;
use braid_proto::pb::quota::State;
use braid_proto::pb::{ProxyHeartbeatRequest, QuotaListRequest, QuotaReport};
use braid_proto::quota::setting_name;

use super::scheduling::{World, paused};
use super::*;

#[tokio::test(start_paused = true)]
async fn quotas_survive_a_restart_and_outdated_processes_are_named() {
    let mut world = World::start(1, 3, paused).await;
    assert_eq!(world.schedule(&[], &[], &[(&setting_name(b"/a/"), "0")]).await, "");
    assert!(world.schedule(&[], &[], &[(&setting_name(b"/a/b"), "0")]).await.contains("cannot overlap"));
    world.group.stop(1).await;
    world.group.open(1).await;

    world.beat_all().await;
    let upgraded = world.group.stores.full_beat(world.ids[0]);
    world.group.beat(StoreHeartbeatRequest { quotas: Some(QuotaReport::default()), ..upgraded }).await;
    for (member_id, knows_quotas) in [(50, true), (51, false)] {
        let beat =
            ProxyHeartbeatRequest { member_id, name: format!("x{member_id}"), knows_quotas, ..Default::default() };
        world.group.leader().await.service().proxy_heartbeat(Request::new(beat)).await.expect("answered");
    }
    let listed =
        world.admin().await.quota_list(Request::new(QuotaListRequest {})).await.expect("answered").into_inner();
    assert_eq!(listed.not_enforced_by, ["n2", "n3", "x51"]);
    let quotas: Vec<_> = listed.quotas.iter().map(|quota| (quota.prefix.clone(), quota.state())).collect();
    assert_eq!(quotas, [(Bytes::from("/a/"), State::Blocked)]);
    world.group.stop_all().await;
}
