//! History cursors hold back automatic compaction.

use braid_control::pb::HealthRequest;
use braid_control::pb::admin_server::Admin as _;
use braid_proto::key::user_key;

use super::*;
use crate::placement::tests::scheduling::{World, paused};

const WINDOW: Duration = Duration::from_millis(500);
const LEASE: i64 = 7;

/// Three stores, and the prefix `c/` over two regions. No revision is assigned yet.
async fn start(members: u64) -> World {
    let group = Group::start_with(members, |config, tuning| {
        config.auto_compaction = AutoCompaction::Periodic(WINDOW);
        config.split_keys = vec![user_key(b"c/m")];
        tuning.setup = paused;
    })
    .await;
    let mut world = World { group, ids: Vec::new() };
    for name in ["n1", "n2", "n3"] {
        world.join(name).await;
    }
    world.until_ready().await;
    assert_eq!(world.schedule(&[], &[], &[("history-cursors", "c/")]).await, "");
    world
}

/// Waits until `revision` is compacted, and checks that no later one is for several windows.
async fn compacts_up_to(world: &World, revision: i64) {
    let reached = async |world: &World| (world.group.status().await.compacted >= revision).then_some(());
    world.until("a compaction", reached).await;
    let begin = tokio::time::Instant::now();
    world.until("several windows to pass", async |_: &World| (begin.elapsed() > 8 * WINDOW).then_some(())).await;
    assert_eq!(world.group.status().await.compacted, revision);
}

async fn until_notice(world: &World, part: &str) {
    let noticed = async |world: &World| {
        let health = world.admin().await.health(Request::new(HealthRequest {})).await.expect("answered").into_inner();
        health.notices.iter().any(|notice| notice.text.contains(part)).then_some(())
    };
    world.until(part, noticed).await;
}

#[tokio::test(start_paused = true)]
async fn automatic_compaction_stops_at_the_oldest_of_many_cursors() {
    let mut world = start(1).await;
    let stores = Arc::clone(&world.group.stores);
    for number in 0..300 {
        stores.put(&format!("c/a{number}"), "90", LEASE);
        stores.put(&format!("c/x{number}"), "80", LEASE);
    }
    stores.put("c/z", "40", LEASE);
    stores.put("c/unleased", "10", 0);
    stores.put("c/word", "secret", LEASE);
    stores.put("c0", "10", LEASE);
    world.group.number(1, 99).await;
    compacts_up_to(&world, 40).await;
    until_notice(&world, "\"c/z\" (lease 0000000000000007), the oldest of 601, is at revision 40").await;
    until_notice(&world, "\"c/word\" (lease 0000000000000007) holds nothing, because its value is no revision").await;

    stores.put("c/z", "60", LEASE);
    compacts_up_to(&world, 60).await;
    assert_eq!(world.group.compact(70).await, Ok(100), "an explicit compaction ignores cursors");
    compacts_up_to(&world, 80).await;
    until_notice(&world, "its revision 60 is below the compacted revision 80").await;
    assert_eq!(world.schedule(&[], &[], &[("history-cursors", "")]).await, "");
    compacts_up_to(&world, 100).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_cursors_stop_compaction_until_a_store_is_short_of_space() {
    let mut world = start(1).await;
    compacts_up_to(&world, 1).await;
    world.group.stores.refuse_reads();
    world.group.number(1, 99).await;
    until_notice(&world, "the history cursors cannot be read").await;
    compacts_up_to(&world, 1).await;
    world.group.stores.set_available(world.ids[0], 1 << 30);
    compacts_up_to(&world, 100).await;
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn cursor_holds_under_a_new_leader_and_gives_way_before_a_store_fills() {
    let mut world = start(3).await;
    world.group.stores.put("c/feed", "40", LEASE);
    world.group.number(1, 99).await;
    compacts_up_to(&world, 40).await;
    let leader = world.group.leader().await.id();
    world.group.kill(leader).await;
    compacts_up_to(&world, 40).await;
    world.group.stores.set_available(world.ids[0], 9 << 30);
    let passed = async |world: &World| (world.group.status().await.compacted >= 100).then_some(());
    world.until("a compaction beyond the cursor", passed).await;
    world.group.stop_all().await;
}
