//! What placement's leader tells servers about their data, while one of them loses its disk and while another member leads.

use braid_proto::pb::ProxyHeartbeatRequest;
use braid_proto::pb::readiness::Known;

use super::scheduling::{World, lively};
use super::*;

impl World {
    /// What the leader tells the server `name`.
    async fn readiness_of(&self, name: &str) -> (Known, String) {
        let beat = ProxyHeartbeatRequest {
            cluster_id: CLUSTER.0,
            member_id: 100 + u64::from(name.as_bytes()[1]),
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
