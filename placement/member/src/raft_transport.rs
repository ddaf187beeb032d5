//! The transport that connects the hosts of this process with each other, and with other processes of the same cluster.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use braid_common::generation::{Generation, GenerationTracker};
use braid_common::pool::precheck;
use braid_host::Transport;
use braid_host::transport::{AddressBook, GrpcTransport, LocalRegistry, RaftService};
use braid_proto::id::ClusterId;
use braid_proto::relay;
use futures::StreamExt as _;
use tokio::runtime::Handle;
use tonic::service::Routes;

/// The raft transport of a process.
pub struct RaftTransport {
    /// Hosts of this process.
    pub registry: LocalRegistry,
    /// Where its parts save the addresses of hosts in other processes.
    pub addresses: AddressBook,
    /// What the process knows of recoveries.
    pub generations: GenerationTracker,
    cluster_id: ClusterId,
    /// Receives from other processes.
    pub raft: RaftService,
    transport: Arc<GrpcTransport>,
}

impl RaftTransport {
    /// A transport for hosts of cluster `cluster_id`, in this process and others.
    pub fn new(cluster_id: ClusterId, generations: GenerationTracker) -> Self {
        let addresses = AddressBook::default();
        Self { generations, ..Self::with(cluster_id, addresses.clone(), addresses) }
    }

    /// A transport for a cluster whose hosts are all in this process. Addresses are ignored, so a host that is not open yet is not looked
    /// for elsewhere.
    pub fn within_process(cluster_id: ClusterId) -> Self {
        Self::with(cluster_id, AddressBook::default(), AddressBook::default())
    }

    fn with(cluster_id: ClusterId, addresses: AddressBook, reached: AddressBook) -> Self {
        let registry = LocalRegistry::default();
        let runtime = Handle::current();
        let transport = Arc::new(GrpcTransport::new(runtime, cluster_id, reached, registry.clone()));
        let raft = RaftService::new(cluster_id, registry.clone());
        Self { registry, addresses, generations: GenerationTracker::default(), cluster_id, raft, transport }
    }

    /// For a host to send with.
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.transport) as Arc<dyn Transport>
    }

    /// The services of a cluster port: raft first. Callers add those of the process's parts.
    pub fn routes(&self) -> Routes {
        Routes::new(self.raft.clone().into_server())
    }

    /// Makes `routes` reject calls that are meant for another process, come too late, or follow another generation of placement.
    pub fn guard(&self, routes: Routes) -> Routes {
        let (ours, hosts, generations) = (self.cluster_id, self.registry.clone(), self.generations.clone());
        let refuse =
            middleware::from_fn(move |request, next| checked(ours, hosts.clone(), generations.clone(), request, next));
        Routes::from(routes.into_axum_router().layer(refuse))
    }
}

async fn checked(
    ours: ClusterId,
    hosts: LocalRegistry,
    generations: GenerationTracker,
    request: Request,
    next: Next,
) -> Response {
    match precheck::rejection(&request, ours, |domain, id| hosts.get(domain, id).is_some()) {
        Some(refusal) => refusal,
        None => precheck::stamped(in_its_generation(&generations, request, next).await),
    }
}

/// Serves a call that states a generation only while that is the newest one (rule G3).
async fn in_its_generation(generations: &GenerationTracker, request: Request, next: Next) -> Response {
    if relay::is_wrapped(&request) {
        return next.run(request).await;
    }
    // Placement rejects such a heartbeat itself, after it has asked the store for confirmation.
    if let Some(refusal) = generations.rejection_of_newer(request.headers())
        && request.uri().path() != braid_placement::STORE_HEARTBEAT
    {
        return refusal;
    }
    let Some(theirs) = Generation::stated(request.headers()) else { return next.run(request).await };
    if let Some(refusal) = generations.rejection(theirs) {
        return refusal;
    }
    // Streams last for days. What is in progress is answered, and the caller then connects again.
    let is_over = generations.after(theirs);
    next.run(request.map(|body| Body::from_stream(body.into_data_stream().take_until(is_over)))).await
}
