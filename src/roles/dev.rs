//! `braid dev`: a whole cluster in one process, with any number of stores, in one directory.
//!
//! The parts are the same as in production. They communicate within the process where possible (raft, regions, revision numbers), and
//! otherwise through loopback ports that are chosen automatically.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_control::pb::StoreListRequest;
use braid_member::cluster::Membership;
use braid_member::data_dir::identity::{DataDirRole, IdentityClaim};
use braid_member::data_dir::{DataDir, STORE};
use braid_member::raft_transport::RaftTransport;
use braid_member::registration::{self, register};
use braid_member::{InitialLayout, PlacementMember};
use braid_placement_client::PlacementClient;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::{ClusterId, StoreId};
use braid_proxy::control_calls::ControlCalls as _;
use braid_world::world;
use tokio::time::Instant;

use super::cluster_clients::ClusterClients;
use super::peer_port::{DeferredStore, PeerPort};
use super::process::ProcessContext;
use super::proxy_part::{self, Colocated, ProxyIdentity, ProxyPart};
use super::store_part::{self, StorePart};
use crate::args::roles::DevArgs;
use crate::args::types::Url;
use crate::bootstrap;
use crate::listen::{BoundPorts, WaitingPorts};
use crate::memory::budgets::ColocatedRoles;
use crate::security::Security;

/// Name of the only placement member and proxy.
const NAME: &str = "dev";
/// How long one request waits for placement to elect itself.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

struct DevCluster {
    args: DevArgs,
    process: ProcessContext,
    data_dir: DataDir,
    fabric: Arc<RaftTransport>,
    membership: Membership,
    stores: u32,
}

/// One of the stores, with its port and its part of the directory.
struct OpenStore {
    store: StorePart,
    port: PeerPort,
    _folder: DataDir,
}

/// Runs until a signal or a failure.
pub async fn run(args: DevArgs) -> Result<()> {
    let auto_compaction = args.compaction.mode();
    let checks = args.replica_check.schedule();
    let client_urls = proxy_part::advertised(&args.client)?;
    let cuts = bootstrap::split_keys(args.regions, &args.split_keys, "regions", "split-keys")?;
    let security = Security::default().with_clients(&args.client, &args.process.protocol)?;

    let process = ProcessContext::begin(&args.process, &security)?;
    let client_ports = BoundPorts::bind("--listen-client-urls", &args.client.served(), security.client_port()).await?;
    let client_ports = process.wait_at(client_ports);
    process.serve_pages(security.metrics_ports(&args.process).await?);
    let mut folder = DataDir::open(&args.data_dir)?;
    let known = folder.identity().is_some();
    let stores = args.stores.or(folder.identity().and_then(|identity| identity.stores())).unwrap_or(1);
    let cluster_id =
        folder.identity().and_then(|identity| identity.cluster_id()).unwrap_or(ClusterId(world::random_u64().max(1)));
    folder.claim(claim(DataDirRole::Dev, NAME, cluster_id, Some(stores)))?;
    let run = braid_member::RunMarker::begin(&folder);
    if known && (args.regions.is_some() || !args.split_keys.is_empty()) {
        tracing::warn!("the data directory already has regions: --regions and --split-keys have no effect");
    }

    let replicas = bootstrap::replicas(None, Some(stores as usize))?;
    let version = ClusterVersion::CURRENT;
    let layout = InitialLayout { replicas, replicas_max: replicas, has_replicas_flag: true, split_keys: cuts, version };
    let fabric = Arc::new(RaftTransport::within_process(cluster_id));
    let ports = BoundPorts::bind_any().await.context("cannot listen on the loopback address")?;
    let membership = Membership::alone(cluster_id, NAME, ports.urls().remove(0));
    let member = PlacementMember::open(&membership, true, layout, auto_compaction, checks, &folder, &fabric).await?;
    let dev = DevCluster { args, process, data_dir: folder, fabric, membership, stores };
    let mut peers = PeerPort::serve(&dev.fabric, ports, member.add_to(dev.fabric.routes()), &dev.process);
    let result = dev.serve(&member, client_urls, client_ports, &mut peers).await;
    member.shutdown().await;
    peers.stop().await;
    run.end(result)
}

impl DevCluster {
    /// Opens the stores and the proxy, with `member` as placement. Runs until a signal or a failure.
    async fn serve(
        &self,
        member: &PlacementMember,
        urls: Vec<Url>,
        ports: WaitingPorts,
        peers: &mut PeerPort,
    ) -> Result<()> {
        let placement = PlacementClient::new(vec![self.membership.me().url.addr.clone()]);
        let placement = Arc::new(placement.with_versions(self.fabric.versions.clone()));
        placement.generations().follow(self.fabric.generations.followed());
        let links = ClusterClients::new(
            self.membership.cluster_id,
            placement,
            Some(member.revision_service()),
            &self.args.process,
        );
        let mut stores = Vec::new();
        let mut result = self.open_stores(&links, &mut stores).await;
        if result.is_ok() {
            result = self.serve_clients(member, &links, &stores, urls, ports, peers).await;
        }
        let mut ports = Vec::with_capacity(stores.len());
        for OpenStore { store, port, _folder } in stores {
            store.close().await;
            ports.push(port);
        }
        for port in ports {
            port.stop().await;
        }
        links.numbers.stop();
        result
    }

    /// Opens the stores one after the other. Adds each to `stores`, so that they can be stopped even after a failure.
    async fn open_stores(&self, links: &ClusterClients, stores: &mut Vec<OpenStore>) -> Result<()> {
        let removed = tokio::select! {
            removed = removed_stores(&links.placement) => removed,
            () = self.process.stop.requested() => return Ok(()),
        };
        for number in 1..=self.stores {
            let name = format!("store-{number}");
            let mut folder = DataDir::open_without_reserve(&self.data_dir.subdir(&name)?)?;
            if folder.registered().is_some_and(|(_, id)| removed.contains(&id)) {
                let dir = folder.path().display();
                tracing::info!(
                    "{name} has been removed, and is not started; delete {dir} to add an empty store instead"
                );
                continue;
            }
            let claim = claim(DataDirRole::Store, &name, self.membership.cluster_id, None);
            folder.claim(claim.clone())?;
            let ports = BoundPorts::bind_any().await.context("cannot listen on the loopback address")?;
            let request = store_part::request(&name, &ports.urls()[0], &[], claim.cluster_id);
            let admitted = async {
                match registration::known(&folder) {
                    // It has another port at each start.
                    Some(known) => register(&links.placement, known.keeping(request)).await,
                    None => registration::admit(&links.placement, request, &mut folder, claim.clone()).await,
                }
            };
            let registered = tokio::select! {
                registered = admitted => registered?,
                () = self.process.stop.requested() => return Ok(()),
            };
            folder.claim(IdentityClaim { store_id: Some(registered.store_id), ..claim })?;
            let deferred = DeferredStore::default();
            let routes = deferred.add_to(self.fabric.routes());
            let port = PeerPort::serve(&self.fabric, ports, routes, &self.process);
            let (storage, fabric) = (&self.args.storage, &self.fabric);
            let dir = folder.subdir(STORE)?;
            let roles = ColocatedRoles { stores: self.stores, has_proxy: true };
            let store = StorePart::open(dir, registered, storage, roles, links, fabric, &deferred).await?;
            stores.push(OpenStore { store, port, _folder: folder });
        }
        Ok(())
    }

    async fn serve_clients(
        &self,
        member: &PlacementMember,
        links: &ClusterClients,
        stores: &[OpenStore],
        client_urls: Vec<Url>,
        ports: WaitingPorts,
        peers: &mut PeerPort,
    ) -> Result<()> {
        let mut colocated = Colocated::new(member, self.data_dir.path());
        stores.iter().for_each(|open| colocated.add(&open.store));
        let identity = ProxyIdentity {
            cluster_id: self.membership.cluster_id,
            member_id: self.membership.me().id,
            name: NAME.to_owned(),
            client_urls: client_urls.clone(),
            peer_urls: vec![self.membership.me().url.clone()],
        };
        let proxy = ProxyPart::start(identity, &self.args.client, links, colocated, ports, &self.process);
        let result = tokio::select! {
            () = self.announce_ready(&client_urls, stores.len()) => Ok(()),
            () = self.process.stop.requested() => Ok(()),
            error = peers.failed() => Err(error),
        };
        proxy.stop().await;
        result
    }

    /// Prints the cluster's address as soon as it answers; then waits for ever.
    async fn announce_ready(&self, urls: &[Url], stores: usize) {
        self.process.serving().await;
        let (url, dir) = (&urls[0], self.args.data_dir.display());
        // The cluster can be used even if this line cannot be printed.
        _ = writeln!(
            io::stdout(),
            "braid serves etcd v3 on {url} (stores: {stores}, data in {dir}, Ctrl-C stops it); \
             try: etcdctl --endpoints={url} put hello world"
        );
        if let Some(console) = proxy_part::console_url(urls) {
            _ = writeln!(io::stdout(), "The console is at {console}");
        }
        std::future::pending().await
    }
}

/// The stores that an administrator has removed. They can never rejoin.
async fn removed_stores(placement: &PlacementClient) -> Vec<StoreId> {
    loop {
        let deadline = Instant::now() + PLACEMENT_TIMEOUT;
        match placement.store_list(StoreListRequest {}, deadline).await {
            Ok(list) => {
                let removed = list.stores.into_iter().filter(|state| state.state == "removed");
                return removed.filter_map(|state| Some(StoreId(state.store?.id))).collect();
            }
            Err(error) => tracing::warn!(%error, "waiting for placement"),
        }
        tokio::time::sleep_until(deadline).await;
    }
}

fn claim(role: DataDirRole, name: &str, cluster_id: ClusterId, stores: Option<u32>) -> IdentityClaim {
    IdentityClaim { cluster_id: Some(cluster_id), stores, ..IdentityClaim::new(role, name) }
}
