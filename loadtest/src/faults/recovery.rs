//! Checks whether a cluster has recovered from a fault. That it recovers by itself is one of its guarantees.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_control::pb::{RegionState, StoreState};
use braid_proto::pb::Peer;
use tokio::time::{Instant, sleep};

use crate::admin::AdminEndpoint;
use crate::cluster::{ProcessCluster, System};
use crate::metrics::ScrapedMetrics;

/// Copies of each region in a cluster of at least three members.
const REPLICAS: usize = 3;
/// How long it may take until every region has them again, because other operators may have to end first.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many checks in a row must succeed, because a member that returns needs a moment to find out that it was replaced.
const CHECKS_IN_A_ROW: u32 = 5;

/// What does not recover. Nothing more can be judged then, so this is a verdict.
#[derive(Debug)]
pub struct NoRecovery(pub String);

impl fmt::Display for NoRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Waits until every member takes part and every region has all its replicas, so that the next fault cannot cost a majority. An etcd that
/// responds has that already.
pub async fn wait_fully_replicated(cluster: &ProcessCluster) -> anyhow::Result<()> {
    if cluster.system == System::Etcd {
        return Ok(());
    }
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    let mut well = 0;
    while well < CHECKS_IN_A_ROW {
        sleep(POLL_INTERVAL).await;
        match check(cluster).await {
            Ok(()) => well += 1,
            Err(why) if Instant::now() > deadline => {
                return Err(why.context(NoRecovery(format!("the cluster has not recovered after {REPAIR_TIMEOUT:?}"))));
            }
            Err(_) => well = 0,
        }
    }
    Ok(())
}

async fn check(cluster: &ProcessCluster) -> anyhow::Result<()> {
    for member in &cluster.members {
        let page =
            ScrapedMetrics::read(&member.client).await.with_context(|| format!("{} does not answer", member.name))?;
        ensure!(page.sum("braid_placement_takes_part") == 1, "{} is not in placement's group", member.name);
    }
    let mut admin = AdminEndpoint::connect(&cluster.members[0].client).await?;
    let there = live_stores(&admin.stores().await?);
    let regions = admin.regions().await?;
    ensure!(!regions.is_empty(), "placement knows of no region");
    regions.iter().try_for_each(|region| is_fully_replicated(region, &there))
}

/// The stores that are up and whose directories are kept. Among stores with the same name, the first one has the right directory. The
/// others had the empty ones, and may still count as up for a moment.
fn live_stores(stores: &[StoreState]) -> BTreeSet<u64> {
    let known = stores.iter().filter(|state| state.state != "removed");
    let mut known: Vec<(u64, &StoreState)> =
        known.filter_map(|state| Some((state.store.as_ref()?.id, state))).collect();
    known.sort_unstable_by_key(|(id, _)| *id);
    let mut names = BTreeSet::new();
    let first = known.into_iter().filter(|(_, state)| names.insert(&state.name));
    first.filter(|(_, state)| state.state == "up").map(|(id, _)| id).collect()
}

/// Whether a region has the right number of voters, all of them healthy and on these stores.
fn is_fully_replicated(region: &RegionState, there: &BTreeSet<u64>) -> anyhow::Result<()> {
    let report = region.report.as_ref().context("a region without a report")?;
    let known = report.region.as_ref().context("a report without a region")?;
    let ill = |peer: &Peer| report.down_peers.contains(&peer.id) || report.catching_up.contains(&peer.id);
    let well = known.peers.iter().filter(|peer| !peer.learner && there.contains(&peer.store_id) && !ill(peer));
    let well = well.count();
    ensure!(region.leader_store != 0, "r{} has no leader", known.id);
    ensure!(well >= REPLICAS, "r{} has {well} of {REPLICAS} healthy replicas", known.id);
    Ok(())
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Region, RegionReport, Store};

    use super::*;

    fn store(id: u64, name: &str, state: &str) -> StoreState {
        let store = Some(Store { id, ..Store::default() });
        StoreState { store, name: name.into(), state: state.into(), ..StoreState::default() }
    }

    #[test]
    fn what_does_not_recover_is_known_for_that_whatever_is_said_around_it() {
        let error = anyhow::anyhow!("it has ended").context(NoRecovery("n2 does not come back".into())).context("kill");
        assert!(error.is::<NoRecovery>());
        assert_eq!(format!("{error:#}"), "kill: n2 does not come back: it has ended");
        assert!(!anyhow::anyhow!("no file").context("kill").is::<NoRecovery>());
    }

    #[test]
    fn a_store_in_an_empty_folder_does_not_count() {
        let stores = [
            store(7, "n3", "up"),
            store(1, "n1", "up"),
            store(2, "n2", "disconnected"),
            store(3, "n3", "up"),
            store(4, "n4", "removed"),
            store(5, "n4", "up"),
        ];
        assert_eq!(live_stores(&stores), BTreeSet::from([1, 3, 5]));
    }

    #[test]
    fn a_region_is_whole_with_three_voters_that_are_well() {
        let mut region = RegionState {
            report: Some(RegionReport {
                region: Some(Region {
                    id: 9,
                    peers: (1..=3).map(|number| Peer::voter(10 + number, number)).collect(),
                    ..Region::default()
                }),
                ..RegionReport::default()
            }),
            leader_store: 1,
            ..RegionState::default()
        };
        let all = BTreeSet::from([1, 2, 3]);
        let lacks = |region: &RegionState, there: &BTreeSet<u64>| {
            is_fully_replicated(region, there).err().map(|error| error.to_string())
        };
        assert_eq!(lacks(&region, &all), None);
        assert_eq!(lacks(&region, &BTreeSet::from([1, 3])).unwrap(), "r9 has 2 of 3 healthy replicas");
        region.report.as_mut().unwrap().catching_up.push(12);
        assert!(lacks(&region, &all).unwrap().contains("2 of 3"));
        region.leader_store = 0;
        assert_eq!(lacks(&region, &all).unwrap(), "r9 has no leader");
    }
}
