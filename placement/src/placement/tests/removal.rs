//! Stores that are removed by an administrator, or automatically when another one with the same name replaces them; and removed stores that
//! come back.

use braid_control::pb::placement_command::Op;
use braid_control::pb::region_plan_request::Plan as Wanted;
use braid_control::pb::{MovePeer, RemoveStore};
use braid_proto::id::StoreId;
use braid_proto::pb::ListedMember;
use futures::FutureExt as _;

use super::scheduling::{World, paused};
use super::*;
use crate::membership::{change, leave};

mod returns;

/// Longer than it takes until a store counts as unresponsive.
pub async fn silence() {
    tokio::time::sleep(crate::stores::liveness::DISCONNECTED + Duration::from_millis(200)).await;
}

impl World {
    /// Why a store is rejected, once the answers to the orders that remove its last replicas have arrived.
    async fn until_refused(&self, store: u64) -> String {
        let refused = async |world: &World| {
            let beat = world.group.beat(world.group.stores.full_beat(store)).await;
            (!beat.failed.is_empty()).then_some(beat.failed)
        };
        self.until("the store is refused", refused).await
    }

    /// Puts the server of the second store on the member list, as a member that is leaving.
    async fn let_n2_leave(&self) {
        let context = Arc::clone(&self.group.leader().await.context);
        let term = context.leader_term().expect("the only member leads");
        let leaving = ListedMember {
            id: 9,
            name: "n2".to_owned(),
            peer_urls: vec!["http://n2:1".to_owned()],
            leaves: true,
            ..ListedMember::default()
        };
        let changed = change::edit(&context, term, |member_list| {
            change::initial_member_list(&context, member_list);
            member_list.members.push(leaving);
            Ok(())
        });
        changed.await.expect("committed");
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_store_is_rebuilt_at_once_and_refused_for_ever() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let store = world.ids[0];
    let alive = world.remove(store, true).await;
    assert!(alive.contains("is up and holds") && alive.contains("store drain"), "{alive}");
    let unknown = world.remove(9_999, false).await;
    assert!(unknown.contains("there is no store s9999"), "{unknown}");
    world.group.stores.take_down(store);
    let silent = async |world: &World| (world.store(store).await.state == "disconnected").then_some(());
    world.until("the store is silent", silent).await;
    assert_eq!(world.remove(store, false).await, "");
    assert_eq!(world.store(store).await.state, "removed");
    let again = world.remove(store, false).await;
    assert!(again.contains("has been removed"), "{again}");
    assert_eq!(world.schedule(&[], &["repair"], &[]).await, "");
    let rebuilt = async |world: &World| (world.group.stores.held(store) == 0).then_some(());
    world.until("its replicas are elsewhere", rebuilt).await;
    // Until placement has heard of that, it accepts a heartbeat of the store, and then lists the store for some seconds.
    let context = Arc::clone(&world.group.leader().await.context);
    let term = context.leader_term().expect("the only member leads");
    let spared = async |_: &World| (!context.leader_cache(term).dispatch.may_need(StoreId(store))).then_some(());
    world.until("no region depends on it", spared).await;

    world.group.stores.bring_back(store);
    let failed = world.until_refused(store).await;
    assert!(failed.contains("has been removed from the cluster") && failed.contains("another --data-dir"), "{failed}");
    let register = RegisterStoreRequest { store_id: store, cluster_id: CLUSTER.0, ..newcomer("n1") };
    let register = world.group.register(register).await;
    assert!(register.failed.contains("can never rejoin"), "{}", register.failed);
    // Other stores no longer learn about it, and its name is free.
    let other = world.group.beat(world.group.stores.full_beat(world.ids[1])).await;
    assert!(other.stores.iter().all(|known| known.id != store));
    let anew = world.group.register(newcomer("n1")).await;
    assert!(anew.failed.is_empty() && !world.ids.contains(&anew.store_id), "{anew:?}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_is_not_removed_while_regions_need_it_unless_it_must_be() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    for store in [world.ids[0], world.ids[1]] {
        world.group.stores.take_down(store);
    }
    silence().await;
    world.beat_all().await;
    let needed = world.remove(world.ids[0], false).await;
    assert!(needed.contains("would have no quorum") && needed.contains("--force"), "{needed}");
    let health = world.health().await;
    assert!(health.contains("error: 12 regions have no quorum of healthy voters"), "{health}");
    assert!(!health.contains("in service, 3 replicas"), "they may come back: {health}");
    assert_eq!(world.remove(world.ids[0], true).await, "");
    let health = world.health().await;
    assert!(health.contains("1 store is in service, 3 replicas of a region need as many"), "{health}");

    // A store that was given up may still come back, even to a leader that does not know the regions that need it.
    world.group.stop(1).await;
    world.group.open(1).await;
    returns::comes_back(&world, world.ids[0], "n1").await;
    returns::until_all_serve(&world, world.ids[0]).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_removal_does_not_rely_on_a_store_that_is_on_its_way_out() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let [lost, leaving, _] = world.ids[..] else { panic!("three stores") };
    world.group.stores.take_down(lost);
    let silent = async |world: &World| (world.store(lost).await.state != "up").then_some(());
    world.until("the store is silent", silent).await;
    world.let_n2_leave().await;
    world.beat_all().await;
    let why = world.remove(lost, false).await;
    assert!(why.contains("would have no quorum"), "{why}");

    // Its member has left, and its process still serves.
    let context = Arc::clone(&world.group.leader().await.context);
    let term = context.leader_term().expect("the only member leads");
    let remove = Op::RemoveStore(RemoveStore { store_id: leaving, why: "its server was removed".to_owned() });
    context.commit(term, remove).await.expect("committed");
    world.beat_all().await;
    let why = world.remove(lost, false).await;
    assert!(why.contains("would have no quorum"), "{why}");
    assert_eq!(world.remove(lost, true).await, "");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_lost_its_folder_takes_the_place_of_its_old_self_but_not_of_one_that_lives() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let old = world.ids[0];
    // The old store sends heartbeats while the new one registers.
    let leader = world.group.leader().await;
    let mut ask = Box::pin(leader.register(newcomer("n1")));
    let refused = loop {
        tokio::select! {
            answer = &mut ask => break answer.failed,
            () = tokio::time::sleep(Duration::from_millis(50)) => world.beat_all().await,
        }
    };
    drop(ask);
    assert!(refused.contains("is up and has the name n1; store names must be unique"), "{refused}");
    let known = RegisterStoreRequest { store_id: world.ids[1], cluster_id: CLUSTER.0, ..newcomer("n1") };
    let renamed = world.group.register(known).await.failed;
    assert!(renamed.contains("the name n1 belongs to"), "{renamed}");

    world.group.stores.take_down(old);
    let new = world.join("n1").await;
    assert_ne!(new, old);
    assert_ne!(world.store(old).await.state, "removed", "it may still come back");
    assert_eq!(world.schedule(&[], &["repair"], &[]).await, "");
    let rebuilt = async |world: &World| (world.group.stores.held(old) == 0).then_some(());
    world.until("its replicas are elsewhere, long before silent stores are given up", rebuilt).await;
    assert!(world.group.stores.all_have(3));
    // No region depends on it, so it is removed from the list after the longest silence that is waited for.
    assert_ne!(world.store(old).await.state, "removed");
    let short = [("store-down-seconds-max", "6"), ("store-proven-seconds-min", "6")];
    assert_eq!(world.schedule(&[], &[], &short).await, "");
    let removed = async |world: &World| (world.store(old).await.state == "removed").then_some(());
    world.until("the old store is removed", removed).await;
    let known = RegisterStoreRequest { store_id: old, cluster_id: CLUSTER.0, ..newcomer("n1") };
    let refused = world.group.register(known).await.failed;
    assert!(refused.contains(&format!("s{new} had its name, and no region depended on it any more")), "{refused}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn an_id_that_a_folder_has_kept_goes_to_no_other_folder_though_it_has_no_replicas() {
    let mut world = World::start(1, 4, paused).await;
    let first = world.ids[3];
    assert_eq!(world.group.register(newcomer("n4")).await.store_id, first, "the answer may have been lost");
    let keeping = RegisterStoreRequest { store_id: first, cluster_id: CLUSTER.0, ..newcomer("n4") };
    assert_eq!(world.group.register(keeping.clone()).await.store_id, first);
    assert_eq!(world.group.stores.held(first), 0);
    world.group.stores.take_down(first);
    assert!(world.join("n4").await > first);
    assert_eq!(world.group.register(keeping).await.store_id, first, "the first folder comes back");

    // A store before 0.1.0 (768648f) registers only once.
    let older = world.join("n5").await;
    let context = Arc::clone(&world.group.leader().await.context);
    world.until("its heartbeats bind its id", async |_| context.binding(StoreId(older)).is_none().then_some(())).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_is_told_of_a_removed_peer_it_never_asked_about() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let region = world.group.stores.regions()[3].clone();
    let to = *world.ids.iter().find(|id| region.peer_on(StoreId(**id)).is_none()).expect("a store without it");
    let peer = region.peers[1];
    let move_peer = MovePeer { region_id: region.id, from_store: peer.store_id, to_store: to };
    let operator = world.plan(Wanted::MovePeer(move_peer)).await.expect("begun");
    assert_eq!(world.until_ended(operator.id).await.state, "done");
    let removed = async || {
        let answer = world.group.beat(world.group.stores.full_beat(peer.store_id)).await;
        answer.gone.first().cloned()
    };
    let gone = eventually("the store is told", removed).await;
    assert_eq!((gone.region_id, gone.peer_id), (region.id, peer.id));
    let now = world.group.stores.regions()[3].region_epoch();
    assert_eq!(gone.epoch.unwrap_or_default().conf_ver + 1, now.conf_ver, "what has applied more has seen its removal");
    world.group.stop_all().await;
}

/// A leader of placement that has just been elected has received reports from some stores but not from others.
#[tokio::test(start_paused = true)]
async fn a_store_that_a_young_leader_has_not_heard_yet_is_not_down() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    world.group.stop(1).await;
    world.group.open(1).await;
    let first = world.ids[0];
    world.group.beat(world.group.stores.full_beat(first)).await;
    let leader = world.group.leader().await;
    let member = ListedMember { id: 1, peer_urls: vec!["http://n1:1".to_owned()], ..ListedMember::default() };
    let term = leader.context.leader_term().expect("it has answered");
    let why = leave::reject_loss(&leader.context, term, &member, tokio::time::Instant::now())
        .await
        .expect_err("two stores have not reported");
    assert!(why.contains("is still waiting for reports"), "{why}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_dispensable_before_another_one_was_admitted_stays_if_a_store_fails_meanwhile() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    world.beat_all().await;
    let context = Arc::clone(&world.group.leader().await.context);
    let term = context.leader_term().expect("it has answered");
    let admits = context.joining.lock().await;
    world.let_n2_leave().await;
    let mut removes = Box::pin(leave::run(&context, term));
    assert!(removes.as_mut().now_or_never().is_none(), "it waits for the member that is being admitted");
    world.group.stores.take_down(world.ids[2]);
    world.beat_all().await;
    drop(admits);
    assert!(tokio::time::timeout(Duration::from_millis(500), removes).await.is_err(), "it looks again and again");
    assert_ne!(world.store(world.ids[1]).await.state, "removed", "without it no region would have a majority");
    world.group.stop_all().await;
}
