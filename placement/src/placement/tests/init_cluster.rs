//! A new cluster: stores join, and the first regions are created once, whoever leads.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;

use braid_control::pb::SetScheduling;
use braid_control::pb::placement_command::Op;
use braid_proto::pb::StoreStats;
use futures::poll;

use super::*;
use crate::regions::init_cluster::run;

/// Registers the store `name`, which then sends a heartbeat. Returns its id.
async fn join_as(group: &Group, name: &str) -> u64 {
    let id = group.register(newcomer(name)).await.store_id;
    group.beat(group.stores.full_beat(id)).await;
    id
}

/// The same for `n1` to `n<count>`.
async fn join(group: &Group, count: u64) -> Vec<u64> {
    let mut ids = Vec::new();
    for store in 1..=count {
        ids.push(join_as(group, &format!("n{store}")).await);
    }
    ids
}

/// Lets the stores report their regions until the cluster has started.
async fn bootstrapped(group: &Group, stores: &[u64]) {
    let reported = async || {
        for store in stores {
            group.beat(group.stores.full_beat(*store)).await;
        }
        group.status().await.bootstrapped.then_some(())
    };
    eventually("every first region has a leader", reported).await;
}

#[tokio::test(start_paused = true)]
async fn first_regions_wait_for_their_stores_and_are_created_with_the_leader_last() {
    let mut group = Group::start(3).await;
    let mut ids = join(&group, 2).await;
    let waits = "2 of 3 stores have joined";
    let status = group.status().await;
    assert_eq!((status.bootstrapped, status.waiting_for.as_str()), (false, waits));
    let routes = group.routes().await;
    assert_eq!((routes.routes.len(), routes.not_ready.as_str()), (0, waits));
    ids.push(join_as(&group, "n3").await);
    bootstrapped(&group, &ids).await;

    let routes = group.routes().await;
    assert_eq!(routes.not_ready, "");
    let regions: Vec<Region> = routes.routes.iter().filter_map(|route| route.region.clone()).collect();
    let bounds: Vec<_> = regions.iter().map(|region| (&region.start[..], &region.end[..])).collect();
    assert_eq!(bounds, [(&b""[..], &b"\x20g"[..]), (b"\x20g", b"\x20p"), (b"\x20p", b"")]);
    let leaders: Vec<u64> = routes.routes.iter().map(|route| route.leader_store).collect();
    assert_eq!(leaders.iter().collect::<BTreeSet<_>>().len(), 3, "each store leads one: {leaders:?}");
    // In each region, the store that should lead it was told last.
    let creations = group.stores.creations();
    for region in &regions {
        let stores: Vec<u64> =
            creations.iter().filter(|(_, ids)| ids.contains(&region.id)).map(|(store, _)| *store).collect();
        assert_eq!(stores.last(), Some(&region.peers[0].store_id), "{stores:?}");
    }

    // The next leader neither plans nor creates anything, and knows the regions before they are reported.
    let created = group.stores.creations().len();
    let first = group.leader().await.id();
    group.kill(first).await;
    assert_eq!(group.routes().await.routes.len(), 3);
    bootstrapped(&group, &ids).await;
    assert_eq!(group.stores.creations().len(), created);
    group.stop_all().await;
}

/// How many replicas the schedulers aim for.
async fn replicas_wanted(group: &Group) -> usize {
    let wanted = async || {
        let context = &group.leader().await.context;
        let term = context.leader_term()?;
        context.resync(term);
        let wanted = context.leader_cache(term).dispatch.settings().config.replicas;
        Some(wanted)
    };
    eventually("the leader's settings", wanted).await
}

#[tokio::test(start_paused = true)]
async fn the_number_of_replicas_at_the_beginning_does_not_change_with_later_flags() {
    for (first, flag, later) in [(5, 3, 3), (5, 5, 3), (3, 3, 5)] {
        let mut group = Group::start_with(1, |config, _| (config.replicas, config.replicas_max) = (first, flag)).await;
        let ids = join(&group, 5).await;
        bootstrapped(&group, &ids).await;
        let routes = group.routes().await.routes;
        let copies = routes.iter().filter_map(|route| route.region.as_ref()).map(|region| region.peers.len());
        assert_eq!(copies.collect::<BTreeSet<_>>(), BTreeSet::from([first]));
        assert_eq!(replicas_wanted(&group).await, first);
        group.stop(1).await;
        (group.config.replicas, group.config.replicas_max) = (later, 3);
        group.open(1).await;
        assert_eq!(replicas_wanted(&group).await, first, "founded with {first}, started again with {later}");
        group.stop_all().await;
    }
}

/// Otherwise the number at the beginning would replace what an administrator has set at the same time.
#[tokio::test(start_paused = true)]
async fn the_number_of_replicas_at_the_beginning_waits_for_the_change_before_it() {
    let mut group = Group::start_with(1, |config, _| config.replicas = 5).await;
    let mut ids = join(&group, 4).await;
    let leader = group.leader().await;
    let (context, service) = (Arc::clone(&leader.context), leader.service());
    let term = context.leader_term().expect("the only member leads");
    // The change gets its turn after the last store is registered, and before the cluster starts.
    let before = context.lock_changes().await.expect("nothing is changed");
    let mut last = service.register_store(Request::new(newcomer("n5")));
    let mut change = pin!(context.lock_changes());
    assert!(poll!(&mut last).is_pending() && poll!(&mut change).is_pending());
    drop(before);
    ids.push(last.await.expect("answered").into_inner().store_id);
    let turn = change.await.expect("the store is registered");
    group.beat(group.stores.full_beat(ids[4])).await;

    let mut beginning = Box::pin(run(&context, term));
    assert!(poll!(&mut beginning).is_pending());
    // Whatever was proposed before these ids is applied before them.
    context.allocate(term, 1).await.expect("the only member commits");
    let is_set = context.replica.read(|state| state.scheduling().settings.contains_key("replicas"));
    assert!(!is_set, "the change has its turn");
    drop(beginning);
    let settings = HashMap::from([("replicas".to_owned(), "3".to_owned())]);
    let change = Op::SetScheduling(SetScheduling { settings, ..Default::default() });
    context.commit_locked(turn, term, change).await.expect("the only member commits");
    bootstrapped(&group, &ids).await;
    assert_eq!(replicas_wanted(&group).await, 3);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_of_five_does_not_wait_for_ever_for_those_that_do_not_come() {
    let mut group = Group::start_with(1, |config, tuning| {
        config.replicas = 5;
        tuning.setup = |setup| {
            setup.paused = SchedulerKind::ALL.map(|kind| kind.name().to_owned()).to_vec();
            setup.stores_wait_max = Duration::ZERO;
        };
    })
    .await;
    let ids = join(&group, 3).await;
    bootstrapped(&group, &ids).await;
    let routes = group.routes().await.routes;
    let copies = routes.iter().filter_map(|route| route.region.as_ref()).map(|region| region.peers.len());
    assert_eq!(copies.collect::<BTreeSet<_>>(), BTreeSet::from([3]));
    assert_eq!(replicas_wanted(&group).await, 5, "the others get their replicas when they come");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_is_down_does_not_keep_the_others_from_beginning() {
    let mut group = Group::start(1).await;
    group.config.replicas = 3;
    let ids = join(&group, 2).await;
    group.stores.take_down(ids[0] + 2);
    let third = join_as(&group, "n3").await;
    assert_eq!(third, ids[0] + 2);
    bootstrapped(&group, &ids).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_has_not_begun_waits_for_the_folders_of_its_stores() {
    let mut group = Group::start(1).await;
    let mut ids = join(&group, 2).await;
    let missing = [ids[1], ids[1] + 1];
    missing.into_iter().for_each(|store| group.stores.take_down(store));
    ids.push(join_as(&group, "n3").await);
    eventually("the first store is told", async || (!group.stores.creations().is_empty()).then_some(())).await;
    // Other directories do not have the peers that the regions depend on.
    for name in ["n2", "n3"] {
        let other = group.register(newcomer(name)).await;
        assert!(other.failed.is_empty() && !ids.contains(&other.store_id), "{other:?}");
    }
    assert!(!group.status().await.bootstrapped);
    missing.into_iter().for_each(|store| group.stores.bring_back(store));
    bootstrapped(&group, &ids).await;
    group.stop_all().await;
}

/// Otherwise regions could depend on a store whose process has ended without having saved its id.
#[tokio::test(start_paused = true)]
async fn a_store_has_joined_when_it_sends_heartbeats() {
    let mut group = Group::start(1).await;
    let store = group.register(newcomer("n1")).await.store_id;
    assert_eq!(group.status().await.waiting_for, "0 of 3 stores have joined");
    group.beat(group.stores.full_beat(store)).await;
    assert_eq!(group.status().await.waiting_for, "1 of 3 stores have joined");
    // Another leader has not heard the store yet.
    group.stop(1).await;
    group.open(1).await;
    assert_eq!(group.status().await.waiting_for, "0 of 3 stores have joined");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_takes_over_in_the_middle_goes_on() {
    let mut group = Group::start(3).await;
    let ids = join(&group, 3).await;
    eventually("stores are told", async || (!group.stores.creations().is_empty()).then_some(())).await;
    // No region leader has been reported when this member dies.
    let first = group.leader().await.id();
    group.kill(first).await;
    bootstrapped(&group, &ids).await;
    let regions: BTreeSet<u64> = group.stores.creations().into_iter().flat_map(|(_, regions)| regions).collect();
    assert_eq!(regions.len(), 3, "the same regions, not new ones");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn who_may_join_and_under_which_id() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let n1 = leader.register(newcomer("n1")).await;
    assert_eq!((n1.store_id, n1.header.map(|header| header.cluster_id)), (1, Some(CLUSTER.0)));
    assert_eq!(leader.register(newcomer("n1")).await.store_id, 1, "the first response was lost");
    let moved = RegisterStoreRequest { store_id: 1, peer_addr: "elsewhere:1".into(), ..newcomer("n1") };
    assert_eq!(leader.register(moved).await.store_id, 1);
    assert_eq!(
        leader.beat(StoreHeartbeatRequest { incarnation: 1, ..group.stores.full_beat(1) }).await.stores[0].peer_addr,
        "elsewhere:1"
    );

    let failed = async |request| leader.register(request).await.failed;
    let unknown = RegisterStoreRequest { store_id: 9, ..newcomer("n9") };
    assert!(failed(unknown).await.contains("no store s9, although the store's data directory belongs to it"));
    let foreign = RegisterStoreRequest { store_id: 1, cluster_id: 5, ..newcomer("n1") };
    assert!(failed(foreign).await.contains("belongs to cluster 0000000000000005, this is cluster 000000000000004d"));
    let nameless = RegisterStoreRequest { name: String::new(), ..newcomer("n9") };
    assert!(failed(nameless).await.contains("must have a name"));

    let beat = |store, incarnation, cluster_id| StoreHeartbeatRequest {
        incarnation,
        cluster_id,
        ..group.stores.full_beat(store)
    };
    assert!(leader.beat(beat(9, 1, CLUSTER.0)).await.failed.contains("s9"));
    assert!(leader.beat(beat(1, 1, 5)).await.failed.contains("0005"));
    assert_eq!(leader.beat(beat(1, 4, CLUSTER.0)).await.failed, "");
    // Two processes use one directory, and both continue to count from its incarnation.
    let copy = leader.beat(StoreHeartbeatRequest { life: 9, ..beat(1, 4, CLUSTER.0) }).await;
    assert!(copy.failed.contains("this data directory is a copy"), "{}", copy.failed);
    assert!(copy.header.is_some_and(|header| header.copy));
    let moved = RegisterStoreRequest { store_id: 1, peer_addr: "copy:1".into(), life: 9, ..newcomer("n1") };
    assert!(failed(moved).await.contains("at elsewhere:1, so"));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn members_that_do_not_lead_say_who_does() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await.id();
    for member in group.members.values().filter(|member| member.id() != leader) {
        let refused =
            async || member.status().await.header.filter(|header| header.not_leader == format!("n{leader}:1"));
        let header = eventually("a follower knows its leader", refused).await;
        assert!(header.refused);
        assert_eq!(member.register(newcomer("n1")).await.store_id, 0);
        assert!(member.routes(b"").await.header.is_some_and(|header| header.refused));
    }
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_has_heard_more_than_was_given_out_stops_the_sequencer() {
    // N3, through a heartbeat: placement's state was restored from an old copy.
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    leader.register(newcomer("n1")).await;
    let heard = |heard_revision| StoreHeartbeatRequest {
        stats: Some(StoreStats { heard_revision, ..Default::default() }),
        ..group.stores.full_beat(1)
    };
    leader.beat(heard(1)).await;
    assert_eq!(leader.context.sequencer.status().behind, None);
    leader.beat(heard(50_000)).await;
    assert!(leader.status().await.waiting_for.contains("@50000"));
    group.stop_all().await;
}
