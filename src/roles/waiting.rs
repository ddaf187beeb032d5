//! Waits for placement, as long as it takes, because the processes of a cluster start in any order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::id::ClusterId;
use braid_proto::pb::{RegisterStoreRequest, StatusRequest};
use braid_store::{OpenError, Registered, register};
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use crate::args::types::Url;

/// Duration of one attempt. After each one, the log says why the process is still waiting.
const TRY: Duration = Duration::from_secs(5);
/// Minimum time between two attempts, in case something other than placement answers there immediately every time.
const PAUSE: Duration = Duration::from_secs(1);

/// A client of the placement members at `endpoints`.
pub fn placement_client(endpoints: &[Url]) -> Result<PlacementClient> {
    if endpoints.is_empty() {
        bail!("--placement-endpoints is missing; give the --listen-peer-urls of the placement members");
    }
    Ok(PlacementClient::new(endpoints.iter().map(|url| url.addr.clone()).collect()))
}

/// Registers a store with placement.
pub async fn registered(placement: &PlacementClient, request: RegisterStoreRequest) -> Result<Registered> {
    loop {
        let begun = Instant::now();
        match register(placement, request.clone(), begun + TRY).await {
            Ok(registered) => return Ok(registered),
            Err(OpenError::Placement(error)) => again(&error, begun).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Registers a store that placement has admitted before, while the store is already opening, and again if placement continues from a copy
/// that lacks the store or its address. Resolves only if placement refuses it, or knows it by another id.
pub async fn refused(placement: &PlacementClient, request: RegisterStoreRequest, known: Registered) -> anyhow::Error {
    let request = known.keeping(request);
    loop {
        match registered(placement, request.clone()).await {
            Ok(now) if now == known => placement.has_forgotten(&request.peer_addr).await,
            Ok(now) => {
                let (now, known) = (now.store_id, known.store_id);
                return anyhow!("this store is {now} according to placement, but {known} according to its folder");
            }
            Err(error) => return error,
        }
        info!("placement does not have this store at its address: registering again");
    }
}

/// Resolves once another process uses the same store.
pub async fn copied(placement: &PlacementClient) -> anyhow::Error {
    placement.is_copy().await;
    anyhow!(
        "another process is running the store of this one, so the data folder of this one is a copy; only one process \
         may use a folder or a copy of it"
    )
}

/// Logs why an attempt that started at `begun` has failed, and returns when it is time for the next one.
async fn again(error: &ClientError, begun: Instant) {
    let hint = matches!(error, ClientError::Refused(status) if status.code() == Code::Unimplemented)
        .then_some("no placement member answers there: correct --placement-endpoints");
    warn!(%error, hint, "waiting for placement");
    tokio::time::sleep_until(begun + PAUSE).await;
}

/// Determines the cluster of the placement members. From then on, `placement` ignores members of other clusters: if another cluster now
/// uses one of the addresses, the majority decides.
pub async fn cluster_of(placement: &PlacementClient) -> Result<ClusterId> {
    let patience = Instant::now() + TRY;
    loop {
        let begun = Instant::now();
        let leads = match placement.get_status(StatusRequest {}, begun + TRY).await {
            Ok(status) => ClusterId(status.header.map_or(0, |header| header.cluster_id)),
            Err(error) => {
                again(&error, begun).await;
                continue;
            }
        };
        if !leads.is_valid() {
            bail!("placement does not report its cluster");
        }
        let said = placement.clusters().await;
        match most_named(&said, placement.endpoints().len(), Instant::now() < patience) {
            Some(cluster) => {
                placement.belong_to(cluster);
                if cluster == leads {
                    return Ok(cluster);
                }
            }
            None => {
                let named: BTreeSet<String> = said.iter().map(ClusterId::to_string).collect();
                let named = Vec::from_iter(named).join(", ");
                info!(clusters = named, "waiting for more members at --placement-endpoints to report their cluster");
                tokio::time::sleep_until(begun + PAUSE).await;
            }
        }
    }
}

/// The cluster reported by most of those who have answered, out of `all` that were asked. `None` if there is a tie, or if fewer than half
/// of all reported it and others may still answer.
fn most_named(said: &[ClusterId], all: usize, may_answer: bool) -> Option<ClusterId> {
    let mut counts: BTreeMap<ClusterId, usize> = BTreeMap::new();
    said.iter().for_each(|cluster| *counts.entry(*cluster).or_default() += 1);
    let most = *counts.values().max()?;
    let mut named = counts.into_iter().filter(|(_, count)| *count == most).map(|(cluster, _)| cluster);
    let is_few = may_answer && 2 * most < all;
    named.next().filter(|_| named.next().is_none() && !is_few)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_members_say_which_cluster_it_is() {
        let (a, b) = (ClusterId(1), ClusterId(2));
        assert_eq!(most_named(&[b, a, a], 3, true), Some(a));
        assert_eq!(most_named(&[a], 1, true), Some(a));
        assert_eq!(most_named(&[a], 2, true), Some(a));
        assert_eq!(most_named(&[a, b], 3, false), None, "one of them is a stranger");
        assert_eq!((most_named(&[b], 3, true), most_named(&[b], 3, false)), (None, Some(b)));
        assert_eq!(most_named(&[], 3, false), None);
    }
}
