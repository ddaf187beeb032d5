//! Alternating bursts against two servers in memory.

use std::time::Duration;

use braid_loadtest::runner::{RunPlan, bursts};
use braid_loadtest::workload::Workload;
use tokio::task::spawn_blocking;

use crate::memory_server::{MemoryServer, PutFault};
use crate::runner::plan;

/// One burst of eight as the warm-up, and one that counts.
fn two_bursts(workload: Workload, server: &MemoryServer) -> RunPlan {
    RunPlan {
        warmup: Duration::ZERO,
        duration: Duration::from_nanos(1),
        light: true,
        ..plan(workload, &server.address)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_get_the_same_bursts_and_the_warm_up_does_not_count() {
    let good = MemoryServer::start(|_| PutFault::None).await;
    let bad = MemoryServer::start(|put| if put % 4 == 0 { PutFault::Busy } else { PutFault::None }).await;
    let plans = [&good, &bad].map(|server| two_bursts(Workload::Put, server));
    let reports = spawn_blocking(move || bursts::run(&plans)).await.unwrap().unwrap();
    assert_eq!(reports.map(|report| (report.operations, report.failed())), [(8, 0), (6, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_create_adds_a_name_and_an_inode_also_in_a_repeated_run() {
    let servers = [MemoryServer::start(|_| PutFault::None).await, MemoryServer::start(|_| PutFault::None).await];
    for files in [16, 32] {
        let plans = servers.each_ref().map(|server| two_bursts(Workload::Create, server));
        let [report, _] = spawn_blocking(move || bursts::run(&plans)).await.unwrap().unwrap();
        assert_eq!((report.kinds["create"].count, report.failed()), (8, 0));
        // Both runs use the same 16 directories.
        assert_eq!(servers[0].state.lock().await.keys().len(), 16 + 2 * files);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_creates_share_one_directory() {
    let servers = [MemoryServer::start(|_| PutFault::None).await, MemoryServer::start(|_| PutFault::None).await];
    let plans = servers.each_ref().map(|server| two_bursts(Workload::CreateHot, server));
    let [report, _] = spawn_blocking(move || bursts::run(&plans)).await.unwrap().unwrap();
    assert_eq!((report.kinds["create"].count, report.failed()), (8, 0));
    assert_eq!(servers[0].state.lock().await.keys().len(), 1 + 2 * 16);
}
