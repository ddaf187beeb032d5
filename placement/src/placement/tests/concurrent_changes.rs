//! Changes that are requested at the same time. Each is possible alone, and is checked against the result of the one before.

use std::pin::pin;

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::{RecoverRequest, StoreSetRequest};
use braid_proto::id::StoreId;
use braid_proto::pb::{CensusPart, HeldReplica, Holdings};
use futures::{FutureExt as _, poll};

use super::removal::silence;
use super::scheduling::{World, paused};
use super::*;

/// Checks that one of two requests was rejected, for this reason.
fn one_is_refused(mut answers: [String; 2], why: &str) {
    answers.sort_unstable();
    assert!(answers[0].is_empty() && answers[1].contains(why), "{answers:?}");
}

#[tokio::test(start_paused = true)]
async fn of_two_settings_that_contradict_each_other_the_second_is_refused() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let (merge, split) = ([("merge-bytes", "64MiB")], [("split-bytes", "128MiB")]);
    let (one, other) = tokio::join!(world.schedule(&[], &[], &merge), world.schedule(&[], &[], &split));
    one_is_refused([one, other], "at most a quarter");

    let store_id = world.ids[0];
    let labels = |letter: char| StoreSetRequest {
        store_id,
        labels: (0..40).map(|number| (format!("{letter}{number}"), "x".to_owned())).collect(),
        ..Default::default()
    };
    let (one, other) = tokio::join!(world.set_store(labels('a')), world.set_store(labels('b')));
    one_is_refused([one, other], "would have 80 labels; the maximum is 64");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_does_not_wait_without_end_for_the_one_before() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let (store, before) =
        (world.ids[0], world.group.leader().await.context.lock_changes().await.expect("nothing is changed"));
    let (drain, remove, pause) =
        tokio::join!(world.drain(store, true), world.remove(store, true), world.schedule(&["hot"], &[], &[]));
    for answer in [drain, remove, pause] {
        assert!(answer.contains("has not committed the previous change yet"), "{answer}");
    }
    drop(before);
    assert_eq!(world.schedule(&["hot"], &[], &[]).await, "");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn of_two_new_stores_with_one_name_the_second_is_refused() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let at = |addr: &str| RegisterStoreRequest { peer_addr: addr.to_owned(), ..newcomer("n1") };
    let mut both = Box::pin(async { tokio::join!(leader.register(at("a:1")), leader.register(at("b:1"))) });
    // The first one gets the first id, and sends heartbeats from then on.
    let (one, other) = loop {
        tokio::select! {
            answers = &mut both => break answers,
            () = tokio::time::sleep(Duration::from_millis(50)) => {
                leader.beat(group.stores.full_beat(1)).await;
            }
        }
    };
    drop(both);
    one_is_refused([one.failed, other.failed], "is up and has the name n1; store names must be unique");
    group.stop_all().await;
}

/// Otherwise two stores that are up would have the same name.
#[tokio::test(start_paused = true)]
async fn a_silent_store_keeps_its_name_if_it_comes_back_before_another_one_gets_its_turn() {
    let mut group = Group::start(1).await;
    let store = group.register(newcomer("n1")).await.store_id;
    silence().await;
    let leader = group.leader().await;
    let (service, context) = (leader.service(), Arc::clone(&leader.context));
    let before = context.lock_changes().await.expect("nothing is changed");
    let other = RegisterStoreRequest { peer_addr: "b:1".to_owned(), ..newcomer("n1") };
    let mut registration = service.register_store(Request::new(other));
    let mut change = pin!(context.lock_changes());
    assert!(poll!(&mut registration).is_pending() && poll!(&mut change).is_pending());
    drop(before);
    // It finds that the old store is unresponsive. Then it needs another turn, and the change comes first.
    assert!(poll!(&mut registration).is_pending());
    let turn = change.await.expect("the registration has let it pass");
    leader.beat(group.stores.full_beat(store)).await;
    drop(turn);
    let answer = loop {
        tokio::select! {
            answer = &mut registration => break answer.expect("answered").into_inner(),
            () = tokio::time::sleep(Duration::from_millis(50)) => {
                leader.beat(group.stores.full_beat(store)).await;
            }
        }
    };
    assert!(answer.failed.contains("is up and has the name n1"), "{answer:?}");
    group.stop_all().await;
}

/// Otherwise the next store of the same name would not find this one.
#[tokio::test(start_paused = true)]
async fn a_registration_has_its_turn_until_it_is_decided() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let service = leader.service();
    for name in ["n1", "n2", "n3", "n4", "n5"] {
        // It is proposed, but the store does not wait for the result. If this thread is preempted, the result may be there at once.
        _ = service.register_store(Request::new(newcomer(name))).now_or_never();
        let _turn = leader.context.lock_changes().await.expect("the registration is decided");
        assert!(leader.context.replica.read(|state| state.stores().any(|record| record.name == name)), "{name}");
    }
    group.stop_all().await;
}

/// The store has lost the answer to its first request. Meanwhile another leader may have removed it.
#[tokio::test(start_paused = true)]
async fn a_known_store_gets_no_answer_from_a_member_that_has_stopped_leading() {
    let mut group = Group::start(3).await;
    assert_eq!(group.register(newcomer("n1")).await.failed, "");
    let leader = group.leader().await;
    let (before, service) = (leader.context.lock_changes().await.expect("nothing is changed"), leader.service());
    let (answer, ()) = tokio::join!(service.register_store(Request::new(newcomer("n1"))), async {
        group.net.isolate(leader.id());
        eventually("the loss of its quorum", async || leader.context.leader_term().is_none().then_some(())).await;
        drop(before);
    });
    assert_eq!(answer.map_or(0, |answer| answer.into_inner().store_id), 0);
    group.net.heal();
    group.stop_all().await;
}

/// If both were decided at once, the second decision would replace the first one, and the regions would never continue.
#[tokio::test(start_paused = true)]
async fn replicas_that_were_chosen_for_lost_regions_outlive_a_request_made_at_the_same_time() {
    let mut world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let [one, two, left] = world.ids[..] else { panic!("three stores") };
    [one, two].into_iter().for_each(|store| world.group.stores.take_down(store));
    silence().await;
    let copy = |region: Region| HeldReplica {
        is_unled: true,
        peer_id: region.peer_on(StoreId(left)).map_or(0, |peer| peer.id),
        region: Some(region),
        term: 6,
        last_index: 9,
        ..Default::default()
    };
    let context = Arc::clone(&world.group.leader().await.context);
    context
        .leader_cache(context.leader_term().expect("the only member leads"))
        .inventory
        .request(tokio::time::Instant::now());
    let replicas = world.group.stores.regions().into_iter().map(copy).collect();
    let holdings = Some(Holdings { census: Some(CensusPart { replicas, ..Default::default() }), ..Default::default() });
    let beat = StoreHeartbeatRequest { leaders: Vec::new(), holdings, ..world.group.stores.full_beat(left) };
    world.group.beat(beat).await;
    let recover = async |lost: Vec<u64>| {
        let request = Request::new(RecoverRequest { lost, go: true, ..RecoverRequest::default() });
        world.admin().await.recover(request).await.expect("answered").into_inner().failed
    };
    let (all, part) = tokio::join!(recover(vec![one, two]), recover(vec![one]));
    assert_eq!((all.as_str(), part.as_str()), ("", ""));
    let decided = world.group.leader().await.context.replica.read(|state| state.recovery().copies.len());
    assert_eq!(decided, 12);
    world.group.stop_all().await;
}
