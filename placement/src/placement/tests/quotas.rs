//! Quotas outlive the leader, are listed for backups, and have events of their own.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::{QuotaListRequest, SchedulerListRequest};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::quota::State;
use braid_proto::quota::{QUOTA_NAME, REQUEST_LIMIT, is_setting, setting_name, setting_of};

use super::scheduling::{World, paused};
use super::*;

#[tokio::test(start_paused = true)]
async fn quotas_survive_a_restart() {
    let mut world = World::start(1, 3, paused).await;
    assert_eq!(world.schedule(&[], &[], &[(&setting_name(b"/a/"), "0")]).await, "");
    assert!(world.schedule(&[], &[], &[(&setting_name(b"/a/b"), "0")]).await.contains("cannot overlap"));
    let (name, limit) = (setting_of(QUOTA_NAME, b"/a/"), setting_of(REQUEST_LIMIT, b"ann"));
    assert_eq!(world.schedule(&[], &[], &[(&name, "shop"), (&limit, "4")]).await, "");
    world.group.stop(1).await;
    world.group.open(1).await;

    world.beat_all().await;
    let listed =
        world.admin().await.quota_list(Request::new(QuotaListRequest {})).await.expect("answered").into_inner();
    let quotas: Vec<_> = listed.quotas.iter().map(|quota| (quota.prefix.clone(), quota.state())).collect();
    assert_eq!(quotas, [(Bytes::from("/a/"), State::Blocked)]);
    assert_eq!((listed.quotas[0].id.as_str(), listed.request_limits[0].requests), ("shop", 4));
    world.group.stop_all().await;
}

/// A backup lists the settings, and a restore sets them again.
#[tokio::test(start_paused = true)]
async fn quotas_travel_among_the_settings_but_are_stored_and_recorded_as_quotas() {
    let mut world = World::start(1, 3, paused).await;
    let context = Arc::clone(&world.group.leader().await.context);
    let (shop, inner) = (setting_name(b"/shop/"), setting_name(b"/shop/a"));
    let stored = || context.replica.read(|state| (state.quotas().len(), state.scheduling().settings.len()));
    for invalid in [[(&*shop, "8MiB"), ("gather-ops", "many")], [(&*shop, "8"), ("gather-ops", "0")]] {
        assert_ne!(world.schedule(&[], &[], &invalid).await, "");
    }
    assert_ne!(world.schedule(&[], &[], &[(&shop, "0"), (&inner, "0"), ("gather-ops", "0")]).await, "");
    assert_eq!(stored(), (0, 0), "an invalid request changes nothing");

    assert_eq!(world.schedule(&[], &[], &[(&shop, "8MiB"), ("gather-ops", "0")]).await, "");
    assert_eq!(stored(), (1, 1));
    let listed = world.admin().await.scheduler_list(Request::new(SchedulerListRequest {})).await.expect("answered");
    let quotas = listed.into_inner().settings.into_iter().filter(|setting| is_setting(&setting.name));
    assert_eq!(Vec::from_iter(quotas.map(|quota| (quota.name, quota.value))), [(shop.clone(), "8388608".to_owned())]);

    assert_eq!(world.schedule(&[], &[], &[(&shop, "")]).await, "");
    let texts = |kind| Vec::from_iter(context.event_log.of_kind(kind).into_iter().map(|event| event.text));
    assert_eq!(
        texts(Kind::QuotaSet),
        [r#"the quota of "/shop/" was removed"#, r#"the quota of "/shop/" was set to 8.0 MiB"#]
    );
    assert_eq!(texts(Kind::Setting), ["the setting gather-ops was set to 0"]);
    drop(context);
    world.group.stop_all().await;
}
