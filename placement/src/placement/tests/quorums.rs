//! Regions that have lost their quorum for good.

use braid_control::pb::RecoverRequest;
use braid_control::pb::admin_server::Admin as _;

use super::removal::silence;
use super::scheduling::{World, paused};
use super::*;

/// One of its replicas may be the newest.
#[tokio::test(start_paused = true)]
async fn nothing_is_given_up_while_a_store_that_is_up_has_not_reported_its_replicas() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let [one, two, left] = world.ids[..] else { panic!("three stores") };
    [one, two].into_iter().for_each(|store| world.group.stores.take_down(store));
    silence().await;
    let beat = StoreHeartbeatRequest { leaders: Vec::new(), ..world.group.stores.full_beat(left) };
    assert_eq!(world.group.beat(beat).await.failed, "");
    let request = Request::new(RecoverRequest { lost: vec![one, two], go: true, ..RecoverRequest::default() });
    let failed = world.admin().await.recover(request).await.expect("answered").into_inner().failed;
    assert!(failed.contains("has not reported its replicas"), "{failed}");
    let recovery = world.group.leader().await.context.replica.read(|state| state.recovery().clone());
    assert!(recovery.lost.is_empty(), "{recovery:?}");
    world.group.stop_all().await;
}
