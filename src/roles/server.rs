//! `braid server`: a placement member, a store and a proxy in one process.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_common::pool::PoolPeer;
use braid_member::PlacementMember;
use braid_member::cluster::{InitialCluster, Membership};
use braid_member::data_dir::identity::DataDirRole;
use braid_member::data_dir::store_addresses;
use braid_member::data_dir::{DataDir, STORE};
use braid_member::join::claim;
use braid_member::raft_transport::RaftTransport;
use braid_member::registration::{self, StoreRegistration, wait_for_duplicate, wait_for_rejection};
use braid_placement_client::PlacementClient;
use tracing::info;

use super::cluster_clients::ClusterClients;
use super::member::{self, ResolvedMember};
use super::peer_port::{DeferredStore, PeerPort};
use super::process::ProcessContext;
use super::proxy_part::{self, Colocated, ProxyIdentity, ProxyPart};
use super::store_part::{self, StorePart};
use crate::args::roles::ServerArgs;
use crate::args::types::Url;
use crate::listen::{BoundPorts, WaitingPorts};
use crate::memory::budgets::ColocatedRoles;
use crate::security::Security;

/// If a member no longer takes part, it learns within this time whether it was removed.
const REMOVAL: Duration = Duration::from_secs(3);

/// A process whose flags are valid and whose ports and directory have been claimed.
struct ServerProcess {
    args: ServerArgs,
    membership: Membership,
    client_urls: Vec<Url>,
    process: ProcessContext,
    dir: DataDir,
    fabric: Arc<RaftTransport>,
    store: DeferredStore,
}

/// Runs until a signal or a failure.
pub async fn run(mut args: ServerArgs) -> Result<ExitCode> {
    let settings = member::load_settings(&mut args.member);
    let listed = InitialCluster::of(&settings)?;
    // It is read again once all members are known: until then wrong flags change nothing.
    member::layout(&args.member.bootstrap, listed.first_members())?;
    let auto_compaction = args.compaction.mode();
    let checks = args.replica_check.schedule();
    let client_urls = proxy_part::advertised(&args.client)?;
    let path = member::data_dir(&args.member, &listed)?;
    let security = Security::default().with_clients(&args.client, &args.process.protocol)?.with_peers(
        &args.member.tls,
        &args.process.protocol,
        listed.urls(&settings),
        true,
    )?;
    let security = security.announced_at(&args.client.advertise_client_urls);

    let process = ProcessContext::begin(&args.process, &security)?;
    proxy_part::announce_console(&client_urls);
    if listed.members.len() == 1 && listed.me().1.host() == "localhost" {
        info!(url = %listed.me().1, "only processes on this machine can join; to change that, set --initial-advertise-peer-urls");
    }
    let peer_ports =
        BoundPorts::bind("--listen-peer-urls", &args.member.listen_peer_urls, security.peer_port()).await?;
    let client_ports = BoundPorts::bind("--listen-client-urls", &args.client.served(), security.client_port()).await?;
    let client_ports = process.wait_at(client_ports);
    process.serve_pages(security.metrics_ports(&args.process).await?);
    let mut folder = member::open_data_dir(&path, &listed).await?;
    braid_member::force_new_cluster::record_flag(&settings, &folder)?;
    let found = member::discover(listed, &args.member, DataDirRole::Server, &folder, &process.stop).await?;
    let Some(listed) = found else { return Ok(ExitCode::SUCCESS) };
    let layout = member::layout(&args.member.bootstrap, listed.first_members())?;
    let settled =
        member::resolve_membership(&settings, DataDirRole::Server, &listed, &mut folder, peer_ports, &process).await?;
    let Some(ResolvedMember { membership, ports: peer_ports, guards }) = settled else { return Ok(ExitCode::SUCCESS) };
    args.member.name.clone_from(&membership.me().name);

    let run = braid_member::RunMarker::begin(&folder);
    let _own = PoolPeer::own(&membership.me().url.addr, peer_ports.addresses());
    let placement = Arc::new(PlacementClient::new(membership.endpoints()));
    let fabric = Arc::new(RaftTransport::new(
        membership.cluster_id,
        placement.generations().clone(),
        placement.versions().clone(),
    ));
    let mut server =
        ServerProcess { args, membership, client_urls, process, dir: folder, fabric, store: DeferredStore::default() };
    let mut member = PlacementMember::open(
        &server.membership,
        settings.is_new,
        layout,
        auto_compaction,
        checks,
        &server.dir,
        &server.fabric,
    )
    .await?;
    member.persist_addresses_in(server.dir.path(), server.membership.roster());
    let routes = server.store.add_to(member.add_to(server.fabric.routes()));
    let mut peers = PeerPort::serve(&server.fabric, peer_ports, routes, &server.process);
    let _credential = member::follow_members(guards, &server.membership, &server.dir, &server.fabric, &server.process)?;
    let result = server.serve(&member, placement, client_ports, &mut peers).await;
    member.shutdown().await;
    peers.stop().await;
    let code = run.end(result)?;
    if code == ExitCode::SUCCESS {
        crate::stop::start_exit_watchdog();
    }
    Ok(code)
}

impl ServerProcess {
    /// Opens the store and the proxy, with the placement member running. Returns after a signal or a failure.
    async fn serve(
        &mut self,
        member: &PlacementMember,
        placement: Arc<PlacementClient>,
        ports: WaitingPorts,
        peers: &mut PeerPort,
    ) -> Result<ExitCode> {
        if member.maybe_force_new_cluster(self.process.stop.requested()).await?.is_break() {
            return Ok(ExitCode::SUCCESS);
        }
        placement.set_cluster_id(self.membership.cluster_id);
        let me = &self.membership.me().url;
        let request =
            store_part::request(&self.args.member.name, me, &self.args.labels.labels, Some(self.membership.cluster_id));
        let claim = claim(DataDirRole::Server, &self.args.member.settings(), Some(&self.membership));
        let admitted = tokio::select! {
            biased;
            admitted = registration::admit(&placement, request.clone(), &mut self.dir, claim) => admitted?,
            () = self.process.stop.requested() => return Ok(ExitCode::SUCCESS),
            error = peers.failed() => return Err(error),
            error = member.left_behind() => return Err(error),
        };
        store_addresses::load(self.dir.path(), &self.fabric.addresses);
        let remember = store_addresses::persist_changes(Arc::from(self.dir.path()), self.fabric.addresses.clone());
        let remembering = tokio::spawn(remember);
        let links = ClusterClients::new(
            self.membership.cluster_id,
            Arc::clone(&placement),
            Some(member.revision_service()),
            &self.args.process,
        );
        let unwanted = wait_for_rejection(&placement, request, admitted);
        let result = self.serve_clients(member, admitted, &links, ports, peers, unwanted).await;
        links.numbers.stop();
        remembering.abort();
        result
    }

    async fn serve_clients(
        &self,
        member: &PlacementMember,
        registered: StoreRegistration,
        links: &ClusterClients,
        ports: WaitingPorts,
        peers: &mut PeerPort,
        unwanted: impl Future<Output = anyhow::Error>,
    ) -> Result<ExitCode> {
        let (dir, storage): (PathBuf, _) = (self.dir.subdir(STORE)?, &self.args.storage);
        let store =
            StorePart::open(dir, registered, storage, ColocatedRoles::SERVER, links, &self.fabric, &self.store).await?;
        let mut colocated = Colocated::new(member, self.dir.path());
        colocated.add(&store);
        let identity = ProxyIdentity {
            cluster_id: self.membership.cluster_id,
            member_id: self.membership.me().id,
            name: self.args.member.name.clone(),
            client_urls: self.client_urls.clone(),
            peer_urls: vec![self.membership.me().url.clone()],
        };
        let proxy = ProxyPart::start(identity, &self.args.client, links, colocated, ports, &self.process);
        // Other stores may depend on the data of a removed server until it has been copied.
        let (removed, refused) = (member.removed(), store.rejected());
        let gone = async {
            removed.await;
            _ = refused.await;
        };
        let result = tokio::select! {
            biased;
            () = self.process.stop.requested() => Ok(ExitCode::SUCCESS),
            error = peers.failed() => Err(error),
            error = member.left_behind() => Err(error),
            error = wait_for_duplicate(&links.placement) => Err(error),
            () = gone => Ok(member::report_removed()),
            // If a removed server is started again, it first learns that its store was removed.
            error = unwanted => match tokio::time::timeout(REMOVAL, member.removed()).await {
                Ok(()) => Ok(member::report_removed()),
                Err(_) => Err(error),
            },
        };
        proxy.stop().await;
        store.shutdown(Some(member)).await;
        result
    }
}
