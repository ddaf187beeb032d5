//! What administrators read first when servers and stores fail, one or two at a time.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DryRunRequest, HealthRequest, Processes, StopProcesses, StoreSetRequest};
use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::id::StoreId;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::members_server::Members as _;
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{ChangeMembersRequest, ProxyHeartbeatRequest, RaisedAlarm, StoreStats};

use super::removal::silence;
use super::scheduling::{World, lively, paused};
use super::*;

impl World {
    /// Raises or lowers an alarm.
    pub async fn change_alarm(&self, change: Change) {
        let service = MembersService::new(Arc::clone(&self.group.leader().await.context));
        let request = ChangeMembersRequest { cluster_id: CLUSTER.0, change: Some(change), ..Default::default() };
        assert_eq!(service.change_members(Request::new(request)).await.expect("answered").into_inner().error, None);
    }
}

/// Ends a member that does not lead, and the store in its process. Returns their number.
async fn end_server(world: &mut World) -> usize {
    let leader = world.group.leader().await.id();
    let victim = world.group.members.keys().copied().find(|id| *id != leader).expect("a follower");
    world.group.kill(victim).await;
    world.group.stores.take_down(world.ids[victim as usize - 1]);
    silence().await;
    victim as usize
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_down_is_one_finding_which_also_names_a_full_disk() {
    let mut world = World::start(3, 3, paused).await;
    world.until_ready().await;
    let down = end_server(&mut world).await;
    world.beat_all().await;
    let health = world.health().await;
    let begins = format!("warning: n{down} is down. Restart it; the other 2 serve all keys until then. It has been");
    assert!(health.starts_with(&begins), "{health}");
    assert_eq!(health.matches(" is down").count(), 1, "{health}");

    let full = world.ids.iter().position(|id| !world.group.stores.is_down(*id)).expect("two are up");
    let (id, name) = (world.ids[full], format!("n{}", full + 1));
    let stats = Some(StoreStats { full: Full::Disk.into(), ..StoreStats::default() });
    world.group.beat(StoreHeartbeatRequest { stats, ..world.group.stores.full_beat(id) }).await;
    let (health, name) = (world.health().await, StoreId(id).with_name(&name));
    let begins =
        format!("error: n{down} is down. Restart it, and free some space on {name}: puts may fail until then.");
    assert!(health.starts_with(&begins), "{health}");
    assert!(health.contains(&format!("\nerror: {name} rejects puts, because its disk is full")), "{health}");
    assert!(health.contains("lack a majority of replicas with space"), "{health}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_fails_during_the_dry_run_of_a_stop_is_not_counted_on() {
    let mut world = World::start(3, 3, paused).await;
    world.until_ready().await;
    let leader = world.group.leader().await.id();
    let victim = world.group.members.keys().copied().find(|id| *id != leader).expect("a follower");
    let stopped = Some(Processes { member_ids: vec![leader], ..Processes::default() });
    let request = DryRunRequest { order: Some(Order::Stop(StopProcesses { stopped, without: None })) };
    let admin = world.admin().await;
    let (verdict, ()) = tokio::join!(admin.dry_run(Request::new(request)), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        world.group.net.isolate(victim);
    });
    let verdict = verdict.expect("answered").into_inner();
    let text = format!("placement would have no quorum: n{victim} is unresponsive");
    assert!(verdict.risks.iter().any(|risk| risk.text == text), "{verdict:?}");
    world.group.net.heal();
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_refuses_changes_is_not_healthy() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    for (change, why) in [
        (
            Change::SetRestoring(true),
            "error: all writes are rejected, because a restore into this cluster was not completed",
        ),
        (
            Change::Raise(RaisedAlarm { member_id: 1, kind: AlarmType::Corrupt.into() }),
            "error: all writes are rejected as \"corrupt cluster\"",
        ),
    ] {
        world.change_alarm(change).await;
        let health = world.health().await;
        assert!(health.contains(why), "{health}");
        assert!(!health.contains("empty data directories"), "the proxy of a restore has yet to report: {health}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn data_at_revisions_that_were_never_assigned_is_an_error_except_in_a_restore() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let context = Arc::clone(&world.group.leader().await.context);
    let assigned = context.sequencer.status().revision.0;
    let admin = world.admin().await;
    let is_found = async |world: &World, newest_revision| {
        let stats = Some(StoreStats { newest_revision, ..StoreStats::default() });
        world.group.beat(StoreHeartbeatRequest { stats, ..world.group.stores.full_beat(world.ids[0]) }).await;
        let health = admin.health(Request::new(HealthRequest {})).await.expect("answered").into_inner();
        health.findings.iter().any(|finding| finding.text.contains("the sequencer has stopped"))
    };
    assert!(!is_found(&world, assigned).await);
    world.change_alarm(Change::SetRestoring(true)).await;
    assert!(!is_found(&world, assigned + 1).await);
    world.change_alarm(Change::SetRestoring(false)).await;
    assert!(is_found(&world, assigned + 1).await);
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn stores_without_which_keys_cannot_be_read_come_before_a_drain_that_waits_for_them() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    assert_eq!(world.drain(world.ids[2], true).await, "");
    world.ids[..2].iter().for_each(|store| world.group.stores.take_down(*store));
    silence().await;
    world.beat_all().await;
    let health = world.health().await;
    let name = |at: usize| StoreId(world.ids[at]).with_name(&format!("n{}", at + 1));
    let begins =
        format!("error: {} is down. Restart it; some keys cannot be read or written until then. It has", name(0));
    assert!(health.starts_with(&begins), "{health}");
    let missing = format!("their keys cannot be read or written; bring {}, {} back", name(0), name(1));
    assert!(health.contains(&missing), "{health}");
    assert!(!health.contains("admin recover"), "they may only be restarting: {health}");
    assert!(
        health.contains(&format!("\nwarning: the drain of {} is waiting, so keep it running: ", name(2))),
        "{health}"
    );
    world.group.stop_all().await;
}

/// It has no reports on what they hold.
#[tokio::test(start_paused = true)]
async fn a_new_leader_does_not_call_silent_stores_empty() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    world.ids[..3].iter().for_each(|store| world.group.stores.take_down(*store));
    world.group.stop(1).await;
    world.group.open(1).await;
    let name = StoreId(world.ids[0]).with_name("n1");
    let begins =
        format!("error: {name} is down. Restart it; some keys cannot be read or written until then. It has been");
    let told = async |world: &World| Some(world.health().await).filter(|health| health.contains(&begins));
    let health = world.until("health tells of the silent stores", told).await;
    assert!(!health.contains("holds no replicas"), "{health}");
    world.group.stop_all().await;
}

/// Exit code 1 would tell a script that availability is not at risk.
#[tokio::test(start_paused = true)]
async fn a_new_leader_without_reports_does_not_stop_at_a_warning() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    world.ids.iter().for_each(|store| world.group.stores.take_down(*store));
    world.group.stop(1).await;
    world.group.open(1).await;
    let answered = async |world: &World| Some(world.health().await).filter(|health| !health.is_empty());
    let health = world.until("the new leader answers", answered).await;
    let is_error = |line: &str| line.starts_with("error: ") && line.contains("not known yet");
    assert!(health.lines().any(is_error), "{health}");
    world.group.stop_all().await;
}

/// The leader is ready at once, because every store has reported all the regions that it leads: none.
#[tokio::test(start_paused = true)]
async fn a_new_leader_that_is_ready_reports_an_error_while_no_store_leads_a_region() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    // From now on, the stores send only the heartbeats below.
    world.ids.iter().for_each(|store| world.group.stores.take_down(*store));
    world.group.stop(1).await;
    world.group.open(1).await;
    for store in &world.ids {
        world.group.beat(StoreHeartbeatRequest { leaders: Vec::new(), ..world.group.stores.full_beat(*store) }).await;
    }
    world.until_ready().await;
    let health = world.health().await;
    assert!(health.starts_with("error: "), "{health}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_concludes_nothing_from_reports_that_could_not_have_arrived() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let leads = |id: &u64| !world.group.stores.full_beat(*id).leaders.is_empty();
    let first = world.ids.iter().copied().find(leads).expect("some store leads");
    world.group.stop(1).await;
    world.group.open(1).await;
    world.group.beat(world.group.stores.full_beat(first)).await;
    let health = world.health().await;
    assert!(health.contains("nothing is scheduled yet"), "{health}");
    assert!(
        ["no quorum", "unresponsive replicas", "no known leader"].iter().all(|it| !health.contains(it)),
        "{health}"
    );
    assert!(!health.contains("admin recover"), "{health}");
    world.group.stop_all().await;
}

async fn set_zone(world: &World, store_id: u64, zone: &str) {
    let labels = [("zone".to_owned(), zone.to_owned())].into();
    assert_eq!(world.set_store(StoreSetRequest { store_id, labels, ..Default::default() }).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_zone_with_a_majority_is_reported_until_the_advice_is_followed() {
    let mut world = World::start(1, 3, lively).await;
    world.until_balanced().await;
    for id in &world.ids {
        set_zone(&world, *id, "a").await;
    }
    assert!(!world.health().await.contains("zone"), "nobody expects one zone to survive its loss");
    set_zone(&world, world.ids[0], "b").await;
    let health = world.health().await;
    assert!(health.contains("warning: the loss of zone a would cause quorum loss in 12 regions"), "{health}");
    assert!(health.contains("add a store in a zone that has none in service"), "{health}");
    let new = world.join("n4").await;
    set_zone(&world, new, "c").await;
    let ends = async |world: &World| (!world.health().await.contains("zone")).then_some(());
    world.until("the warning ends", ends).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn regions_are_named_once_most_of_their_stores_are_full() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    for (id, is_majority) in world.ids.iter().zip([false, true]) {
        let stats = Some(StoreStats { full: Full::Quota.into(), ..StoreStats::default() });
        world.group.beat(StoreHeartbeatRequest { stats, ..world.group.stores.full_beat(*id) }).await;
        let health = world.health().await;
        assert!(health.contains("add a store, start it with a larger --quota-backend-bytes, or delete"), "{health}");
        assert_eq!(health.contains("lack a majority of replicas with space"), is_majority, "{health}");
        let beat = ProxyHeartbeatRequest { cluster_id: CLUSTER.0, member_id: 50, ..Default::default() };
        let told = world.group.proxy_beat(beat).await;
        assert_eq!((told.full.is_empty(), told.has_space_for_all), (false, !is_majority));
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn events_say_what_administrators_have_done_and_which_stores_were_full() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let (id, context) = (world.ids[0], Arc::clone(&world.group.leader().await.context));
    let name = StoreId(id).with_name("n1");
    let count = |text: &str| context.event_log.events(0).iter().filter(|event| event.text == text).count();
    for drain in [true, true, false] {
        assert_eq!(world.drain(id, drain).await, "");
    }
    let shown = async || world.store(id).await.evicts_leaders;
    let evict = StoreSetRequest { store_id: id, evict_leaders: Some(true), ..Default::default() };
    assert_eq!(world.set_store(evict).await, "");
    assert_eq!(shown().await, Some(true));
    // Gate::Since0_8: as a command of 0.7.0 stops it.
    let labels = [("evict-leaders".to_owned(), String::new())].into();
    assert_eq!(world.set_store(StoreSetRequest { store_id: id, labels, ..Default::default() }).await, "");
    assert_eq!(shown().await, Some(false));
    assert!(context.record(StoreId(id)).is_some_and(|record| record.set_labels.is_empty()));
    set_zone(&world, id, "a").await;
    assert_eq!(world.schedule(&[], &["split"], &[("gather-ops", "0")]).await, "");
    let alarm = RaisedAlarm { member_id: 1, kind: AlarmType::Nospace.into() };
    for change in [Change::Raise(alarm), Change::Raise(alarm), Change::Lower(alarm)] {
        world.change_alarm(change).await;
    }
    for text in [
        format!("the drain of {name} has started"),
        format!("the drain of {name} was stopped"),
        format!("the eviction of the leaders of {name} has started"),
        format!("the eviction of the leaders of {name} was stopped"),
        format!("the label zone of {name} was set to a"),
        "schedulers were resumed: split".to_owned(),
        "the setting gather-ops was set to 0".to_owned(),
        "the alarm NOSPACE was raised".to_owned(),
        "the alarm NOSPACE was disarmed".to_owned(),
    ] {
        assert_eq!(count(&text), 1, "{text}: {:#?}", context.event_log.events(0));
    }
    for (full, what) in [(Full::Disk, "rejects puts, because its disk is full"), (Full::NotFull, "accepts puts again")]
    {
        let stats = Some(StoreStats { full: full.into(), ..StoreStats::default() });
        world.group.beat(StoreHeartbeatRequest { stats, ..world.group.stores.full_beat(id) }).await;
        eventually(what, async || (count(&format!("{name} {what}")) == 1).then_some(())).await;
    }
    drop(context);
    world.group.stop_all().await;
}
