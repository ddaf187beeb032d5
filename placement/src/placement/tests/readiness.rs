//! What placement's leader tells servers about their data, while one of them loses its disk and while another member leads.

use braid_proto::pb::readiness::Known;
use braid_proto::pb::{ListedMember, MemberList, ProxyHeartbeatRequest};

use super::scheduling::{World, lively, paused};
use super::*;
use crate::context::member_list;
use crate::membership::{change, replica_surge};

/// The member list's entry for the server with the store `n{number}`.
fn server(number: usize) -> ListedMember {
    let name = format!("n{number}");
    ListedMember { id: member_id(&name), peer_urls: vec![format!("http://{name}:1")], name, ..ListedMember::default() }
}

fn member_id(name: &str) -> u64 {
    100 + u64::from(name.as_bytes()[1])
}

impl World {
    /// What the leader tells the server `name`.
    async fn readiness_of(&self, name: &str) -> (Known, String) {
        let beat = ProxyHeartbeatRequest {
            cluster_id: CLUSTER.0,
            member_id: member_id(name),
            name: name.to_owned(),
            peer_urls: vec![format!("http://{name}:1")],
            ..Default::default()
        };
        let answer = self.group.ask(async |leader| {
            let answer =
                leader.service().proxy_heartbeat(Request::new(beat.clone())).await.expect("answered").into_inner();
            (answer.header.clone(), answer)
        });
        let readiness = answer.await.readiness.expect("this version says it");
        (readiness.known(), readiness.why)
    }

    async fn until_told(&self, name: &str, known: Known) -> String {
        let is_known = async |world: &World| {
            let (now, why) = world.readiness_of(name).await;
            (now == known).then_some(why)
        };
        self.until(&format!("{name} is told {known:?}"), is_known).await
    }

    /// Starts with paused schedulers, and a server on the member list for each store. The only real member has no store, and so can stay.
    async fn of_servers(count: usize) -> Self {
        let world = Self::start(1, count, paused).await;
        world.until_ready().await;
        let peer_urls = vec!["http://placement:1".to_owned()];
        let real = ListedMember { id: 1, name: "placement".to_owned(), peer_urls, ..ListedMember::default() };
        let members = std::iter::once(real).chain((1..=count).map(server)).collect();
        world
            .edit_member_list(|member_list| {
                *member_list = MemberList { members, replicas_max: 3, ..MemberList::default() }
            })
            .await;
        world
    }

    async fn edit_member_list(&self, edit: impl FnOnce(&mut MemberList)) {
        let context = Arc::clone(&self.group.leader().await.context);
        let edited = change::edit(&context, context.leader_term().expect("the only member leads"), |member_list| {
            edit(member_list);
            Ok(())
        });
        edited.await.expect("committed");
    }

    /// Adds and starts the next server, and checks that it is not ready while nothing is copied. Repair stays paused.
    async fn start_server(&mut self, learner: bool) -> ListedMember {
        assert_eq!(self.schedule(&["repair"], &[], &[]).await, "");
        let new = ListedMember { learner, is_new: true, ..server(self.ids.len() + 1) };
        let context = Arc::clone(&self.group.leader().await.context);
        self.edit_member_list(|member_list| {
            replica_surge::maybe_start(
                &context,
                context.leader_term().expect("the only member leads"),
                member_list,
                new.id,
            );
            member_list.members.push(new.clone());
        })
        .await;
        self.join(&new.name).await;
        self.until_told(&new.name, Known::Lacks).await;
        new
    }

    /// The same, and waits until it is a ready voter.
    async fn add_server(&mut self, learner: bool) {
        let new = self.start_server(learner).await;
        assert_eq!(self.schedule(&[], &["repair"], &[]).await, "");
        self.until_told(&new.name, Known::Ready).await;
        self.edit_member_list(|member_list| {
            let member = member_list::find(member_list, new.id).expect("it was added");
            (member.learner, member.is_new) = (false, true);
        })
        .await;
        self.until_told(&new.name, Known::Ready).await;
    }

    /// Removes a server while nothing is copied, and powers it off.
    async fn remove_server(&self, number: usize) {
        assert_eq!(self.schedule(&["repair"], &[], &[]).await, "");
        let (id, context) = (server(number).id, Arc::clone(&self.group.leader().await.context));
        self.edit_member_list(|member_list| member_list::find(member_list, id).expect("it is a member").leaves = true)
            .await;
        let has_left = async |_: &World| context.replica.read(|state| state.listed_member(id).is_none()).then_some(());
        self.until("the server has left", has_left).await;
        self.group.stores.take_down(self.ids[number - 1]);
    }

    async fn replicas_setting(&self) -> String {
        let settings = self.schedulers().await.settings;
        settings.into_iter().find(|setting| setting.name == "replicas").expect("it is listed").value
    }

    /// The fewest running voters that a region has.
    fn live_voters_min(&self) -> Option<usize> {
        let stores = &self.group.stores;
        let peers = stores.regions().into_iter().map(|region| region.peers);
        peers.map(|peers| peers.iter().filter(|peer| !peer.learner && !stores.is_down(peer.store_id)).count()).min()
    }
}

#[tokio::test(start_paused = true)]
async fn replacing_all_servers_by_add_then_remove_keeps_three_live_voters() {
    let mut world = World::of_servers(3).await;
    for (old, learner) in [(1, true), (2, false), (3, true)] {
        world.add_server(learner).await;
        world.remove_server(old).await;
        assert_eq!(world.live_voters_min(), Some(3), "without n{old}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn surge_ends_if_no_server_is_removed() {
    let mut world = World::of_servers(3).await;
    world.add_server(false).await;
    assert_eq!(world.live_voters_min(), Some(4));
    assert_eq!(world.schedule(&[], &[], &[("store-proven-seconds-min", "1")]).await, "");
    world.until("the surplus is dropped", async |world: &World| world.group.stores.all_have(3).then_some(())).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_surge_changes_no_setting_and_ends_with_a_drain() {
    let mut world = World::of_servers(3).await;
    world.start_server(false).await;
    assert_eq!(world.replicas_setting().await, "3");
    let health = world.health().await;
    assert!(!health.contains("too few replicas"), "{health}");
    assert_eq!(world.schedule(&[], &["repair", "drain"], &[]).await, "");
    world.until_told("n4", Known::Ready).await;
    assert_eq!(world.drain(world.ids[0], true).await, "");
    world
        .until("the store is empty", async |world: &World| (world.group.stores.held(world.ids[0]) == 0).then_some(()))
        .await;
    assert!(world.group.stores.all_have(3));
    assert_eq!(world.schedule(&[], &[], &[("replicas", "5")]).await, "");
    assert_eq!(world.replicas_setting().await, "5", "although there are only four servers");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_keeps_its_copy_and_does_not_count_as_being_drained() {
    let mut world = World::of_servers(3).await;
    world.start_server(true).await;
    assert_eq!(world.schedule(&[], &["repair", "balance-leaders"], &[("store-proven-seconds-min", "1")]).await, "");
    world.until_told("n4", Known::Ready).await;
    let ready_at = tokio::time::Instant::now();
    world.until("a surge would have ended", async |_| (ready_at.elapsed().as_secs() >= 5).then_some(())).await;
    assert_eq!((world.group.stores.held(world.ids[3]), world.readiness_of("n4").await.0), (12, Known::Ready));
    world.until_balanced().await;
    let health = world.health().await;
    assert!(!health.contains("the drain of"), "{health}");

    assert_eq!(world.schedule(&[], &[], &[("store-down-seconds-max", "6")]).await, "");
    world.group.stores.take_down(world.ids[3]);
    let context = Arc::clone(&world.group.leader().await.context);
    let has_ended = async |_: &World| context.replica.read(|state| !state.member_list().surge).then_some(());
    world.until("the surge ends with the lost learner", has_ended).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn new_server_of_a_sharded_cluster_waits_for_the_rebuild_of_a_removed_one() {
    let mut world = World::of_servers(5).await;
    world.remove_server(1).await;
    world.add_server(true).await;
    assert_eq!(world.live_voters_min(), Some(3));
    assert_eq!(world.group.stores.held(world.ids[5]), 0, "there is no surge");
    // Once it has been ready, later removals do not count. A restarted process gets the same answer.
    world.remove_server(2).await;
    world.until_told("n6", Known::Ready).await;
    assert_eq!(world.live_voters_min(), Some(2), "the rebuild is pending");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_is_ready_once_its_replicas_are_made_anew_and_the_others_all_the_time() {
    let mut world = World::start(1, 3, lively).await;
    for name in ["n1", "n2", "n3"] {
        world.until_told(name, Known::Ready).await;
    }
    assert_eq!(world.schedule(&["repair"], &[], &[]).await, "");
    world.group.stores.take_down(world.ids[2]);
    world.join("n3").await;
    let why = world.until_told("n3", Known::Lacks).await;
    assert!(
        why.starts_with("this server has lost its replicas of r") && why.contains(" and 11 other regions"),
        "{why}"
    );
    assert_eq!((world.readiness_of("n1").await.0, world.readiness_of("n2").await.0), (Known::Ready, Known::Ready));

    // Another leader draws no conclusions before it has reports from all stores.
    world.group.stop(1).await;
    world.group.open(1).await;
    for name in ["n1", "n3"] {
        assert_eq!(world.readiness_of(name).await.0, Known::Unknown);
    }
    world.until_told("n3", Known::Lacks).await;
    world.until_told("n1", Known::Ready).await;
    assert_eq!(world.schedule(&[], &["repair"], &[]).await, "");
    world.until_told("n3", Known::Ready).await;
    let stores = &world.group.stores;
    for region in stores.regions() {
        let votes = region.peers.iter().filter(|peer| !peer.learner && !stores.is_down(peer.store_id));
        assert_eq!(votes.count(), 3, "{region:?}");
    }
    // Readiness does not wait for the last step, which removes the lost peers.
    world.until("the lost peers are removed", async |_| stores.all_have(3).then_some(())).await;

    // The replacement of the second one waits until the first has been in use for long enough, or until the old stores are removed.
    world.group.stores.take_down(world.ids[1]);
    world.join("n2").await;
    let waits = async |world: &World| {
        let (known, why) = world.readiness_of("n2").await;
        (known == Known::Lacks && why.contains("which may disappear")).then_some(why)
    };
    let why = world.until("n2 is told what it is waiting for", waits).await;
    assert!(why.contains("braid admin store remove"), "{why}");
    world.group.stop_all().await;
}
