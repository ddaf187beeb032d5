//! Gives every new cluster the same layout, because the cost of a request depends on where the leaders are.
//!
//! Among servers, the leader of placement (or of etcd) becomes the first member and leads all regions. Separate stores get equal shares of
//! replicas and leaders. The schedulers stay paused afterwards.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{MovePeer, RegionState};
use braid_proto::etcd::etcdserverpb::StatusRequest;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::pb::Region;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::admin::{AdminEndpoint, REQUEST_TIMEOUT};
use crate::cluster::{ProcessCluster, ProcessRole, System};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long it may take until one more region is in place.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Regions that are moved at once.
const MOVES_MAX: usize = 48;

/// Arranges a cluster that is still empty, and has no users.
pub(super) async fn arrange(cluster: &mut ProcessCluster) -> anyhow::Result<()> {
    until_placed(async |placed| step(cluster, placed).await).await
}

/// Repeats a step until it succeeds, as long as it keeps raising its count of the regions that are done.
pub(crate) async fn until_placed(mut step: impl AsyncFnMut(&mut usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (mut placed, mut progressed) = (0, Instant::now());
    loop {
        let before = placed;
        let Err(error) = step(&mut placed).await else { return Ok(()) };
        if placed > before {
            progressed = Instant::now();
        }
        ensure!(progressed.elapsed() < PROGRESS_TIMEOUT, "cannot place the regions and leaders: {error:#}");
        sleep(POLL_INTERVAL).await;
    }
}

async fn step(cluster: &mut ProcessCluster, placed: &mut usize) -> anyhow::Result<()> {
    if !cluster.has_separate_roles() {
        let leader = timeout(REQUEST_TIMEOUT, leader(cluster)).await??;
        cluster.members.rotate_left(leader);
    }
    if cluster.system == System::Etcd {
        return Ok(());
    }
    let mut admin = AdminEndpoint::connect(&cluster.members[0].client).await?;
    admin.pause_schedulers(true).await?;
    let stores = cluster.members.iter().filter(|member| member.role.includes(ProcessRole::Store));
    let names: Vec<_> = stores.map(|member| member.name.as_str()).collect();
    let is_spread = cluster.has_separate_roles();
    place(&mut admin, &names, |region| stores_of(if is_spread { region } else { 0 }, names.len()), placed).await
}

/// Succeeds if everything is in place. Otherwise requests the next changes, and raises `placed` to the number of regions in place.
/// `stores_of` gives the stores of the n-th region as positions in `names`, its leader first.
pub(crate) async fn place(
    admin: &mut AdminEndpoint,
    names: &[&str],
    stores_of: impl Fn(usize) -> [usize; 3],
    placed: &mut usize,
) -> anyhow::Result<()> {
    let (stores, regions) = (admin.stores().await?, admin.regions().await?);
    let ids = names.iter().map(|name| {
        let store = stores.iter().find(|state| state.name == *name).and_then(|state| state.store.as_ref());
        store.map(|store| store.id).with_context(|| format!("{name} has not registered"))
    });
    let ids = ids.collect::<anyhow::Result<Vec<_>>>()?;
    let known = regions.iter().filter_map(region_of);
    // The last region ends at the empty key, where the first one starts.
    let is_complete = known.clone().zip(known.cycle().skip(1)).all(|(left, right)| left.end == right.start);
    ensure!(is_complete && !regions.is_empty(), "not all regions have reported");
    let mut changes = Vec::new();
    for (number, state) in regions.iter().enumerate() {
        let wanted = stores_of(number).map(|store| ids[store]);
        let region = region_of(state).context("a region has not reported")?;
        let held: Vec<_> = region.peers.iter().map(|peer| peer.store_id).collect();
        let is_changing = state.operator.is_some() || held.len() != wanted.len();
        let surplus = held.iter().copied().find(|store| !wanted.contains(store));
        let missing = wanted.into_iter().find(|store| !held.contains(store));
        if is_changing || missing.is_some() || state.leader_store != wanted[0] {
            let (mut admin, region_id) = (admin.clone(), region.id);
            changes.push(async move {
                ensure!(!is_changing, "r{region_id} is changing its replicas");
                match surplus.zip(missing) {
                    Some((from_store, to_store)) => {
                        admin.plan(Plan::MovePeer(MovePeer { region_id, from_store, to_store })).await.map(drop)
                    }
                    None => admin.transfer_leader(region_id, wanted[0]).await,
                }
            });
        }
    }
    let pending = changes.len();
    *placed = (regions.len() - pending).max(*placed);
    join_all(changes.into_iter().take(MOVES_MAX)).await.into_iter().collect::<anyhow::Result<()>>()?;
    ensure!(pending == 0, "{pending} regions are not in place");
    Ok(())
}

fn region_of(state: &RegionState) -> Option<&Region> {
    state.report.as_ref()?.region.as_ref()
}

async fn leader(cluster: &ProcessCluster) -> anyhow::Result<usize> {
    for (number, member) in cluster.members.iter().enumerate() {
        let status =
            MaintenanceClient::new(member.client.channel().await?).status(StatusRequest {}).await?.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(number);
        }
    }
    bail!("there is no leader")
}

/// The stores of a region, its leader first. A store's regions have their followers on all other stores in turn.
fn stores_of(region: usize, stores: usize) -> [usize; 3] {
    let follower = |number| 1 + (region / stores * 2 + number) % (stores - 1);
    [0, follower(0), follower(1)].map(|offset| (region + offset) % stores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_stores_get_equally_many_leaders_and_followers() {
        for stores in 3..10 {
            let regions: Vec<_> = (0..8 * stores).map(|region| stores_of(region, stores)).collect();
            assert!(regions.iter().all(|[a, b, c]| a != b && b != c && a != c));
            for store in 0..stores {
                assert_eq!([0, 1, 2].map(|peer| regions.iter().filter(|region| region[peer] == store).count()), [8; 3]);
            }
        }
    }
}
