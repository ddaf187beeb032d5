//! The store of a process: opens, serves, stops.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_member::PlacementMember;
use braid_member::raft_transport::RaftTransport;
use braid_member::registration::StoreRegistration;
use braid_proto::id::ClusterId;
use braid_proto::pb::{Domain, RegisterStoreRequest};
use braid_store::{SpaceLimits, Store, StoreCondition, StoreConfig};
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::cluster_clients::ClusterClients;
use super::peer_port::DeferredStore;
use crate::args::groups::StorageArgs;
use crate::args::types::{Label, Url};
use crate::memory::budgets::{ColocatedRoles, StoreShares};
use crate::version;
use crate::{open_files, threads};

/// Bytes of raft log, over all regions of a store, after which old files are purged.
const LOG_PURGE_BYTES: u64 = 64 << 20;
/// How long a store may take to drain and close. With the peer port's grace and the exit, that makes less than five seconds.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// The first registration of a store with placement. `cluster` is that of the process, if it is known.
pub fn request(name: &str, peer: &Url, labels: &[Label], cluster: Option<ClusterId>) -> RegisterStoreRequest {
    let labels = labels.iter().filter(|label| !label.value.is_empty());
    RegisterStoreRequest {
        cluster_id: cluster.map_or(0, |cluster| cluster.0),
        peer_addr: peer.addr.clone(),
        labels: labels.map(|label| (label.name.clone(), label.value.clone())).collect(),
        version: version().to_owned(),
        name: name.to_owned(),
        ..RegisterStoreRequest::default()
    }
}

pub struct StorePart {
    store: Store,
    fabric: Arc<RaftTransport>,
}

impl StorePart {
    /// Opens the store in `dir`, and serves its regions through `deferred`. It shares the process's memory and open files with `roles`.
    pub async fn open(
        dir: PathBuf,
        registered: StoreRegistration,
        storage: &StorageArgs,
        roles: ColocatedRoles,
        links: &ClusterClients,
        fabric: &Arc<RaftTransport>,
        deferred: &DeferredStore,
    ) -> Result<Self> {
        let config = config(dir, registered, storage, roles)?;
        let StoreConfig {
            block_cache_bytes,
            record_cache_bytes,
            memtable_bytes,
            workers: raft_threads,
            appliers: apply_threads,
            ..
        } = config;
        let (placement, numbers) = (Arc::clone(&links.placement), Arc::clone(&links.numbers));
        let regions = Arc::clone(&links.regions);
        let store =
            Store::open(config, placement, numbers, regions, fabric.transport(), fabric.addresses.clone()).await?;
        fabric.registry.register(Domain::Store, store.store_id().0, store.inbound());
        deferred.set(&store);
        let cluster = format!("{:016x}", registered.cluster_id.0);
        info!(store = %store.store_id(), cluster, block_cache_bytes, record_cache_bytes, memtable_bytes, raft_threads, apply_threads, "the store is open");
        Ok(Self { store, fabric: Arc::clone(fabric) })
    }

    /// See [`Store::rejected`].
    pub fn rejected(&self) -> impl Future<Output = String> + Send + use<> {
        self.store.rejected()
    }

    /// See [`Store::condition`].
    pub fn condition(&self) -> impl Fn() -> StoreCondition + Send + Sync + use<> {
        self.store.condition()
    }

    /// Stops the store. Its leaders are first transferred to other stores, after the leadership of `member`, which they follow.
    pub async fn shutdown(self, member: Option<&PlacementMember>) {
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        let sequencer = match member {
            Some(member) => member.drain().await,
            None => None,
        };
        self.store.drain(sequencer.as_deref()).await;
        // Spawned, because dropping a store blocks until its threads have ended.
        if timeout_at(deadline, tokio::spawn(self.close())).await.is_err() {
            // CRASH: the process exits while the store still writes. Safe: acknowledged writes are in the raft log.
            warn!("the store's background work did not finish in time; shutting down without it");
        }
    }

    /// Stops the store without transferring its leaders.
    pub async fn close(self) {
        let id = self.store.store_id();
        self.store.close().await;
        self.fabric.registry.unregister(Domain::Store, id.0);
        info!(store = %id, "the store has stopped");
    }
}

fn config(
    dir: PathBuf,
    registered: StoreRegistration,
    storage: &StorageArgs,
    roles: ColocatedRoles,
) -> Result<StoreConfig> {
    let (workers, appliers) = threads::for_store(storage, threads::cores() / roles.stores.max(1) as usize);
    let sizes = StoreShares::for_this_process(roles);
    let bytes = |flag: &str, value: u64| usize::try_from(value).with_context(|| format!("--{flag} is too large"));
    Ok(StoreConfig {
        dir,
        cluster_id: registered.cluster_id,
        store_id: registered.store_id,
        workers,
        appliers,
        block_cache_bytes: bytes("block-cache-bytes", storage.block_cache_bytes.unwrap_or(sizes.block_cache))?,
        record_cache_bytes: bytes("record-cache-bytes", storage.record_cache_bytes.unwrap_or(sizes.record_cache))?,
        memtable_bytes: bytes("memtable-bytes", storage.memtable_bytes.unwrap_or(sizes.memtable))?,
        memtable_bytes_max: bytes("memtable-bytes", storage.memtable_bytes.unwrap_or(sizes.memtable_max))?,
        raft_queues: sizes.raft_queues,
        lease_bytes_max: sizes.leases,
        more_open_files: open_files::for_large_stores(open_files::limit()) / u64::from(roles.stores.max(1)),
        log_purge_bytes: LOG_PURGE_BYTES,
        log_keep_entries: storage.raft_log_keep_entries,
        log_keep_bytes: storage.raft_log_keep_bytes,
        snapshot_bytes_per_second: storage.snapshot_bytes_per_second,
        space: SpaceLimits { quota_bytes: storage.quota().unwrap_or(0), ..SpaceLimits::default() },
    })
}
