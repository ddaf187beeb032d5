//! Finds the leaders of a cluster that was started here, and moves them, so that a fault hits a process that has work.

use anyhow::{Context, bail, ensure};
use braid_control::pb::MovePeer;
use braid_control::pb::region_plan_request::Plan;
use braid_proto::key::{strip_user, user_key};
use braid_proto::pb::Region;
use braid_world::backoff::Backoff;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::targets::READY;
use crate::admin::{AdminEndpoint, REQUEST_TIMEOUT};
use crate::cluster::{ProcessCluster, ProcessRole, System};
use crate::metrics::ScrapedMetrics;

/// Between two attempts.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// The member that leads placement, or etcd.
pub async fn of_cluster(cluster: &ProcessCluster) -> anyhow::Result<usize> {
    let metric = match cluster.system {
        System::Braid => "braid_placement_is_leader",
        System::Etcd => "etcd_server_is_leader",
    };
    retry(async || {
        let mut leaders = Vec::new();
        for number in cluster.with_role(ProcessRole::Placement) {
            if ScrapedMetrics::read(&cluster.members[number].client).await?.sum(metric) == 1 {
                leaders.push(number);
            }
        }
        ensure!(leaders.len() == 1, "{} members say that they lead", leaders.len());
        Ok(leaders[0])
    })
    .await
}

/// A prefix for keys in each region of a braid cluster.
pub async fn prefixes(cluster: &ProcessCluster) -> anyhow::Result<Vec<Bytes>> {
    let mut admin = AdminEndpoint::connect(&cluster.members[0].client).await?;
    let regions = retry(async || regions(&mut admin).await).await?;
    let prefix = |region: &Region| [&strip_user(&region.start).unwrap_or_default()[..], b"\0"].concat().into();
    Ok(regions.iter().map(|(region, _)| prefix(region)).collect())
}

/// Makes sure that the first of these stores leads a region which has replicas on all of them. Returns how many regions it leads.
pub async fn give_region(cluster: &ProcessCluster, stores: &[String]) -> anyhow::Result<usize> {
    let mut admin = AdminEndpoint::connect(&cluster.members[0].client).await?;
    // Schedulers change regions too, so each step is chosen anew.
    retry(async || {
        let ids = ids(&mut admin, stores).await?;
        let regions = regions(&mut admin).await?;
        let votes = |region: &Region, id: u64| region.peers.iter().any(|peer| peer.store_id == id && !peer.learner);
        let missing = |region: &Region| ids.iter().copied().filter(|id| !votes(region, *id)).collect::<Vec<_>>();
        let nearest = regions.iter().min_by_key(|(region, leader)| (missing(region).len(), *leader != ids[0]));
        let (region, leader) = nearest.context("there is no region")?;
        if let Some(to) = missing(region).first() {
            let from = region.peers.iter().find(|peer| !ids.contains(&peer.store_id)).context("too few replicas")?;
            let step = MovePeer { region_id: region.id, from_store: from.store_id, to_store: *to };
            let operator = admin.plan(Plan::MovePeer(step)).await?;
            admin.follow(&operator, REQUEST_TIMEOUT).await?;
        } else if *leader != ids[0] {
            admin.transfer_leader(region.id, ids[0]).await?;
        } else {
            return Ok(regions.iter().filter(|(_, leader)| *leader == ids[0]).count());
        }
        bail!("r{} does not stay with {}", region.id, stores[0])
    })
    .await
}

async fn ids(admin: &mut AdminEndpoint, names: &[String]) -> anyhow::Result<Vec<u64>> {
    let stores = admin.stores().await?;
    let id = |name: &String| {
        let up = stores.iter().filter(|state| state.name == *name && state.state == "up");
        // Later stores of the same name had empty directories.
        up.filter_map(|state| Some(state.store.as_ref()?.id)).min().with_context(|| format!("{name} is not up"))
    };
    names.iter().map(id).collect()
}

/// The regions with keys of clients, each with its leader's store. Fails unless placement knows all of them.
async fn regions(admin: &mut AdminEndpoint) -> anyhow::Result<Vec<(Region, u64)>> {
    let listed = admin.regions().await?.into_iter();
    let mut regions: Vec<_> = listed.filter_map(|state| Some((state.report?.region?, state.leader_store))).collect();
    regions.sort_by(|(one, _), (other, _)| one.start.cmp(&other.start));
    let first_key = user_key(b"\0");
    regions.retain(|(region, _)| region.end.is_empty() || region.end > first_key);
    let is_whole = regions.first().is_some_and(|(region, _)| region.start <= first_key)
        && regions.windows(2).all(|pair| pair[0].0.end == pair[1].0.start)
        && regions.last().is_some_and(|(region, _)| strip_user(&region.end).is_none());
    ensure!(is_whole, "some regions have not reported to placement");
    Ok(regions)
}

async fn retry<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (deadline, mut backoff) = (Instant::now() + READY, BACKOFF);
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(backoff.advance()).await,
            ended => return ended,
        }
    }
}
