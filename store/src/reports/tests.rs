//! On a real host with many regions of one peer each: busy regions are reported, idle ones are not even looked at.

use std::time::Duration;

use braid_proto::pb::{Peer, RegionEpoch, region_response};
use tokio::time::Instant;

use super::*;
use crate::tests::{TestStore, until};

const REGIONS: u64 = 600;
const LIMIT: Duration = Duration::from_secs(60);

fn gather(reports: &mut RegionReporter, scene: &TestStore, full: bool) -> Vec<RegionReport> {
    reports.gather(&scene.regions, &scene.context, full)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_regions_are_reported_and_idle_ones_are_not_looked_at() {
    let scene = TestStore::open(REGIONS);
    let mut reports = RegionReporter::default();
    let begun = Instant::now();
    // Each region is reported when its leader is elected.
    let mut led = BTreeSet::new();
    while led.len() < REGIONS as usize {
        led.extend(
            gather(&mut reports, &scene, false).iter().map(|report| report.region.as_ref().expect("a region").id),
        );
        assert!(begun.elapsed() < LIMIT, "{} lead", led.len());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(reports.led(), REGIONS as usize);
    // Then they are quiet.
    while !scene.context.active.due_reports().is_empty() || !reports.watched.is_empty() {
        gather(&mut reports, &scene, false);
        assert!(begun.elapsed() < LIMIT, "{:?} do not become quiet", reports.watched);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let turn = (REGIONS as usize).div_ceil(TURNS);
    for _ in 0..10 {
        assert_eq!(gather(&mut reports, &scene, false), [], "nothing has happened");
        assert!(reports.checked() <= turn, "{} of {REGIONS} regions looked at", reports.checked());
    }
    assert!(!reports.is_used());
    for turn in 0..200 {
        let response = scene.put(7, &turn.to_string(), 1_000).await.result;
        assert!(matches!(response, Some(region_response::Result::Put(_))), "{response:?}");
    }
    let news = gather(&mut reports, &scene, false);
    assert_eq!(news.iter().map(|report| report.leader_peer).collect::<Vec<_>>(), [1_007]);
    let busy = &news[0];
    assert!(busy.ops_per_second >= OPS_LEAST && busy.written_per_second >= 1_024, "{busy:?}");
    assert!(reports.is_used() && reports.checked() <= turn + 1);
    assert_eq!(gather(&mut reports, &scene, true).len(), REGIONS as usize, "everything is reported if placement asks");
    assert_eq!(reports.unreported_load().ops(), 0, "nothing is counted twice");
    futures::future::join_all((100..300).map(|region| scene.put(region, "thin", 10))).await;
    let news = gather(&mut reports, &scene, false);
    assert!(news.iter().all(|report| report.leader_peer == 1_007 || report.ops_per_second == 0));
    assert!(reports.unreported_load().ops() > 0 && reports.unreported_load().bytes() > 0);
    scene.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_small_keys_are_reported_exactly() {
    let (scene, mut reports) = (TestStore::open(1), RegionReporter::default());
    for keys in 1..=3 {
        until("it leads", async || {
            matches!(scene.put(1, &keys.to_string(), 1).await.result, Some(region_response::Result::Put(_)))
        })
        .await;
        gather(&mut reports, &scene, false);
        scene.regions.get(RegionId(1)).expect("just created").data().build_counts().expect("readable");
        let report = gather(&mut reports, &scene, true).remove(0);
        assert!(report.approximate_keys == keys && report.approximate_bytes > 0, "{report:?}");
        assert!(!report.are_keys_estimated, "{report:?}");
    }
    scene.close().await;
}

#[tokio::test]
async fn an_early_heartbeat_does_not_take_a_transfer_for_a_lost_leader() {
    let store = TestStore::open(0);
    let (epoch, peers) = (RegionEpoch { conf_ver: 1, version: 1 }, vec![Peer::voter(1, 1), Peer::voter(2, 2)]);
    store.host.create_regions(vec![Region { id: 2, epoch: Some(epoch), peers, ..Region::default() }]).expect("created");
    let mut reports = RegionReporter { lost: [(RegionId(2), 0)].into(), ..RegionReporter::default() };
    assert_eq!([200, 1_000, 2_000].map(|now| reports.leaderless(&store.regions, now)), [vec![], vec![2], vec![]]);
    store.close().await;
}
