//! Faults of `loadtest` in which a process stays alive: a broken link, a hanging disk, a store without placement.

use std::time::Duration;

use braid_loadtest::cluster::{Binary, ClusterSetup, ProcessCluster, System};
use braid_loadtest::disk::Medium;
use braid_loadtest::disk::testing::can_mount;
use braid_loadtest::faults::availability::AvailabilityProbes;
use braid_loadtest::faults::member_faults::stall::StallFault;
use braid_loadtest::faults::targets::FaultTargets;
use braid_loadtest::faults::{self, FaultCheck, FaultPlan, FaultType, leaders};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::harness::{WAIT_TIMEOUT, acquire_permit, texts};

/// A cluster with two regions, and the faults that this machine allows: only root with loop devices can make a disk hang.
async fn start(setup: ClusterSetup, dir: &TempDir) -> (ProcessCluster, Vec<FaultType>) {
    let disks = can_mount(Medium::Loop).then_some(Medium::Loop);
    let setup = ClusterSetup { relays: true, disks, placement_flags: texts(&["--initial-regions=2"]), ..setup };
    let binary = Binary::new(System::Braid, env!("CARGO_BIN_EXE_braid")).unwrap();
    let mut cluster = ProcessCluster::start(&binary, &setup, dir.path()).unwrap();
    cluster.ready(WAIT_TIMEOUT).await.unwrap();
    (
        cluster,
        [FaultType::BrokenLink, FaultType::NoPlacement].into_iter().chain(disks.map(|_| FaultType::HungDisk)).collect(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_one_process_of_each_role_every_fault_stops_puts_until_it_is_repaired() {
    let (_turn, dir) = (acquire_permit(), tempfile::tempdir().unwrap());
    let (cluster, faults) =
        start(ClusterSetup { members: 1, separate_roles: true, ..ClusterSetup::default() }, &dir).await;
    let prefixes = leaders::prefixes(&cluster).await.unwrap();
    assert_eq!(prefixes.len(), 2);
    let probes = AvailabilityProbes::start(&cluster.endpoints(), &prefixes);
    probes.all_served(&[]).await.unwrap();
    for fault in faults {
        let guard = StallFault::choose_targets(&cluster, fault, 0).await.unwrap().begin(&cluster).unwrap();
        assert!(timeout(Duration::from_secs(1), probes.all_served(&[])).await.is_err(), "{fault} has no effect");
        drop(guard);
        probes.all_served(&[]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_recover_from_every_fault_and_the_time_without_a_put_is_reported() {
    let (_turn, dir) = (acquire_permit(), tempfile::tempdir().unwrap());
    let (cluster, faults) = start(ClusterSetup { stores: 2, ..ClusterSetup::default() }, &dir).await;
    let (endpoints, mut targets) = (cluster.endpoints(), FaultTargets::Own(cluster));
    for fault in faults {
        let plan = FaultPlan {
            endpoints: endpoints.clone(),
            checks: vec![FaultCheck::Availability],
            faults: vec![fault],
            duration: Duration::from_secs(2),
            every: Duration::from_secs(1),
            clients: 1,
            watchers: 0,
            prefixes: texts(&["a/"]),
            seed: 1,
        };
        let verdict = faults::run(&plan, &mut targets, |step| eprintln!("{step}")).await.unwrap();
        assert!(verdict.violations.is_empty() && verdict.without_put.contains_key(&fault), "{verdict:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_region_takes_puts_while_a_fault_lasts() {
    let (_turn, dir) = (acquire_permit(), tempfile::tempdir().unwrap());
    let (cluster, faults) = start(ClusterSetup { stores: 2, ..ClusterSetup::default() }, &dir).await;
    let probes = AvailabilityProbes::start(&cluster.endpoints(), &leaders::prefixes(&cluster).await.unwrap());
    for fault in faults {
        probes.all_served(&[]).await.unwrap();
        let stall = StallFault::choose_targets(&cluster, fault, 0).await.unwrap();
        let _lasts = stall.begin(&cluster).unwrap();
        // The servers at both ends of a broken link still serve their own clients.
        let excused = if fault == FaultType::BrokenLink { &[][..] } else { &stall.members };
        probes.all_served(excused).await.unwrap_or_else(|why| panic!("{fault}: {why}"));
    }
}
