//! Gets the cluster and the id of a store from placement. Waits as long as that takes, because processes start in any order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use braid_common::generation::Generation;
use braid_common::version_tracker::VersionState;
use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::{RegisterStoreRequest, StatusRequest};
use braid_proto::url::Url;
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use crate::data_dir::identity::{IDENTITY_FILE, IdentityClaim};
use crate::data_dir::{DataDir, STORE};
use crate::release_check;

/// Duration of one attempt. After each one, the log says why the process is still waiting.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two attempts, in case something other than placement answers there immediately every time.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a new store tries to join while placement cannot reach it. The port of a container may be forwarded a moment after its start.
const UNREACHABLE_MAX: Duration = Duration::from_secs(10);
/// The same if the store advertises a host name, whose absence name servers may have cached.
const UNREACHABLE_NAME_MAX: Duration = Duration::from_secs(60);

/// Placement's answer to a store that registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreRegistration {
    /// The cluster that the store now belongs to.
    pub cluster_id: ClusterId,
    pub store_id: StoreId,
}

impl StoreRegistration {
    /// The second registration of a new store, by which it keeps the id that `first` has got it. Until placement has answered this one, it
    /// gives the same id to the next empty directory with that name and address. So a store must not save the id before.
    pub fn keeping(self, first: RegisterStoreRequest) -> RegisterStoreRequest {
        RegisterStoreRequest { store_id: self.store_id.0, cluster_id: self.cluster_id.0, ..first }
    }
}

/// The identity with which the store in `data_dir` continues; `None` at its first start, and if nothing is left of it. In the second case
/// placement offers a new id if the store may have had replicas, and the directory rejects it. So a store that has forgotten its votes does
/// not start.
pub fn known(data_dir: &DataDir) -> Option<StoreRegistration> {
    let (cluster_id, store_id) = data_dir.registered()?;
    braid_host::is_used(&data_dir.path().join(STORE)).then_some(StoreRegistration { cluster_id, store_id })
}

/// The id of the store in `data_dir`. If it has none that is [`known`], gets one and saves it. Placement binds the id before it is saved,
/// so no later empty directory gets it. After a crash in between, the next start gets another one.
pub async fn admit(
    placement: &PlacementClient,
    mut request: RegisterStoreRequest,
    data_dir: &mut DataDir,
    process: IdentityClaim,
) -> Result<StoreRegistration> {
    let claim = |StoreRegistration { cluster_id, store_id }| IdentityClaim {
        cluster_id: Some(cluster_id),
        store_id: Some(store_id),
        ..process.clone()
    };
    if let Some(known) = known(data_dir) {
        // Its regions need not wait for placement's leader.
        data_dir.claim(claim(known))?;
        return Ok(known);
    }
    if request.cluster_id == 0 {
        request.cluster_id = cluster_of(placement).await?.0;
    }
    reject_second_id(data_dir)?;
    let offered = register(placement, request.clone()).await?;
    // A directory that rejects the id, or cannot be written to, must not use up one with every start.
    data_dir.check_identity(claim(offered))?;
    data_dir.raise_version(placement.versions().known())?;
    data_dir.claim(IdentityClaim { store_id: None, ..claim(offered) })?;
    let dir = data_dir.subdir(STORE)?;
    // Without this, a crash just after the id is saved would look like a store of which nothing is left.
    braid_host::begin_use(&dir).with_context(|| format!("cannot write to {}", dir.display()))?;
    let kept = register(placement, offered.keeping(request)).await?;
    data_dir.claim(claim(kept))?;
    Ok(kept)
}

/// Fails if the directory has a store whose id was deleted from its identity. That store could not be opened under a new one.
fn reject_second_id(data_dir: &DataDir) -> Result<()> {
    let dir = data_dir.path().join(STORE);
    let Some(owner) = braid_host::owner(&dir)? else { return Ok(()) };
    bail!(
        "{} has the data of store {}, but {IDENTITY_FILE} has no store id: add the line `store-id = {owner}` there; or move that \
         subdirectory away to join as a new store",
        dir.display(),
        StoreId(owner)
    )
}

pub fn placement_client(endpoints: &[Url]) -> Result<PlacementClient> {
    if endpoints.is_empty() {
        bail!("--placement-endpoints is missing; specify the --listen-peer-urls of the placement members");
    }
    Ok(PlacementClient::new(endpoints.iter().map(|url| url.addr.clone()).collect()))
}

pub async fn register(placement: &PlacementClient, request: RegisterStoreRequest) -> Result<StoreRegistration> {
    let (has_crashed, kernel) = (braid_world::crashes::has_crashed(), braid_world::world::kernel());
    let request = RegisterStoreRequest { has_crashed, kernel, ..request };
    let limit = if request.peer_addr.parse::<SocketAddr>().is_ok() { UNREACHABLE_MAX } else { UNREACHABLE_NAME_MAX };
    let mut unreachable_since = None;
    loop {
        let begun = Instant::now();
        match placement.register_store(request.clone(), begun + ATTEMPT_TIMEOUT).await {
            Ok(answer) if answer.failed.is_empty() => {
                let header = answer.header.unwrap_or_default();
                release_check::after_answer(&header)?;
                let cluster_id = ClusterId(header.cluster_id);
                return Ok(StoreRegistration { cluster_id, store_id: StoreId(answer.store_id) });
            }
            Ok(answer) if answer.is_unreachable && unreachable_since.get_or_insert(begun).elapsed() < limit => {
                warn!(why = answer.failed, "placement does not admit this store yet");
                tokio::time::sleep_until(begun + PAUSE).await;
            }
            Ok(answer) => bail!("placement rejected this store: {}", answer.failed),
            Err(error) => pause_after(&error, begun).await,
        }
    }
}

/// Registers a store that placement has admitted before, while the store is already opening, and again if placement continues from a copy
/// that lacks the store or its address. Resolves only if placement rejects it, or knows it by another id.
pub async fn wait_for_rejection(
    placement: &PlacementClient,
    request: RegisterStoreRequest,
    known: StoreRegistration,
) -> anyhow::Error {
    let request = known.keeping(request);
    loop {
        match register(placement, request.clone()).await {
            Ok(now) if now == known => placement.has_forgotten(&request.peer_addr).await,
            Ok(now) => {
                let (now, known) = (now.store_id, known.store_id);
                return anyhow!(
                    "this store is {now} according to placement, but {known} according to its data directory"
                );
            }
            Err(error) => return error,
        }
        info!("placement does not have this store's address: registering again");
    }
}

/// Resolves once another process uses the same store.
pub async fn wait_for_duplicate(placement: &PlacementClient) -> anyhow::Error {
    placement.is_copy().await;
    anyhow!(
        "another process is running this store, so this data directory is a copy; only one process may use a data directory or a copy of it"
    )
}

/// Logs why an attempt that started at `begun` has failed, and returns when it is time for the next one.
async fn pause_after(error: &ClientError, begun: Instant) {
    let hint = matches!(error, ClientError::Refused(status) if status.code() == Code::Unimplemented)
        .then_some("no placement member responds at these addresses: correct --placement-endpoints");
    warn!(%error, hint, "waiting for placement");
    tokio::time::sleep_until(begun + PAUSE).await;
}

/// Determines the cluster of the placement members. From then on, `placement` ignores members of other clusters: if another cluster now
/// uses one of the addresses, the majority decides.
pub async fn cluster_of(placement: &PlacementClient) -> Result<ClusterId> {
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    loop {
        let begun = Instant::now();
        let header = match placement.get_status(StatusRequest {}, begun + ATTEMPT_TIMEOUT).await {
            Ok(status) => status.header.unwrap_or_default(),
            Err(error) => {
                pause_after(&error, begun).await;
                continue;
            }
        };
        let leads = ClusterId(header.cluster_id);
        if !leads.is_valid() {
            bail!("placement does not report its cluster");
        }
        let reported = placement.clusters().await;
        match most_named(&reported, placement.endpoints().len(), Instant::now() < deadline) {
            Some(cluster) => {
                placement.set_cluster_id(cluster);
                if cluster == leads {
                    release_check::after_answer(&header)?;
                    placement.generations().observe(Generation(header.generation));
                    placement.versions().observe(VersionState::of_header(&header));
                    return Ok(cluster);
                }
            }
            None => {
                let named: BTreeSet<String> = reported.iter().map(ClusterId::to_string).collect();
                let named = Vec::from_iter(named).join(", ");
                info!(clusters = named, "waiting for more members at --placement-endpoints to report their cluster");
                tokio::time::sleep_until(begun + PAUSE).await;
            }
        }
    }
}

/// The cluster reported by most of those who have answered, out of `all` that were asked. `None` if there is a tie, or if fewer than half
/// of all reported it and others may still answer.
fn most_named(reported: &[ClusterId], all: usize, may_answer: bool) -> Option<ClusterId> {
    let mut counts: BTreeMap<ClusterId, usize> = BTreeMap::new();
    reported.iter().for_each(|cluster| *counts.entry(*cluster).or_default() += 1);
    let most = *counts.values().max()?;
    let mut named = counts.into_iter().filter(|(_, count)| *count == most).map(|(cluster, _)| cluster);
    let is_few = may_answer && 2 * most < all;
    named.next().filter(|_| named.next().is_none() && !is_few)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::identity::DataDirRole;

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

    #[test]
    fn a_store_of_which_nothing_is_left_does_not_continue_under_its_id() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut data_dir = DataDir::open(dir.path()).expect("it is free");
        let (name, cluster_id, store_id) = ("n1".to_owned(), Some(ClusterId(5)), Some(StoreId(3)));
        data_dir
            .claim(IdentityClaim {
                role: DataDirRole::Store,
                name,
                cluster_id,
                member_id: None,
                store_id,
                stores: None,
            })
            .expect("it is new");
        assert_eq!(known(&data_dir), None);
        let part = data_dir.subdir(STORE).expect("created");
        assert_eq!(known(&data_dir), None, "like a disk that is not mounted");
        braid_host::begin_use(&part).expect("written");
        assert_eq!(known(&data_dir).map(|known| known.store_id), store_id);
    }
}
