//! The transport that connects the hosts of this process with each other, and with other processes of the same cluster.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use braid_common::generation::{Generation, GenerationTracker};
use braid_common::pool::precheck;
use braid_common::version_tracker::{PeerRelease, VersionTracker};
use braid_host::Transport;
use braid_host::transport::{AddressBook, GrpcTransport, LocalRegistry, RaftService};
use braid_proto::cluster_version::Release;
use braid_proto::id::ClusterId;
use braid_proto::relay;
use futures::StreamExt as _;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::service::Routes;

/// Calls that a process of any release may make: those of commands, those by which a process finds out about the cluster, and those
/// whose handlers refuse the caller by name.
const FOR_ANY_RELEASE: [&str; 8] = [
    "/braid.Admin/",
    "/braid.Bundle/",
    "/braid.Meeting/",
    "/braid.Nothing/",
    "/braid.Placement/GetStatus",
    "/braid.Placement/RegisterStore",
    "/braid.Placement/ProxyHeartbeat",
    braid_placement::STORE_HEARTBEAT,
];

/// The raft transport of a process.
pub struct RaftTransport {
    /// Hosts of this process.
    pub registry: LocalRegistry,
    /// Where its parts save the addresses of hosts in other processes.
    pub addresses: AddressBook,
    /// What the process knows of recoveries.
    pub generations: GenerationTracker,
    /// What the process knows of the cluster version.
    pub versions: VersionTracker,
    cluster_id: ClusterId,
    /// Receives from other processes.
    pub raft: RaftService,
    transport: Arc<GrpcTransport>,
}

impl RaftTransport {
    /// A transport for hosts of cluster `cluster_id`, in this process and others.
    pub fn new(cluster_id: ClusterId, generations: GenerationTracker, versions: VersionTracker) -> Self {
        let addresses = AddressBook::default();
        Self { generations, versions, ..Self::with(cluster_id, addresses.clone(), addresses) }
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
        let (generations, versions) = Default::default();
        Self { registry, addresses, generations, versions, cluster_id, raft, transport }
    }

    /// For a host to send with.
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.transport) as Arc<dyn Transport>
    }

    /// The services of a cluster port: raft first. Callers add those of the process's parts.
    pub fn routes(&self) -> Routes {
        Routes::new(self.raft.clone().into_server())
    }

    /// Makes `routes` reject calls that are meant for another process, come too late, follow another generation of placement, or come
    /// from a release that must not take part.
    pub fn guard(&self, routes: Routes) -> Routes {
        let (ours, hosts, generations) = (self.cluster_id, self.registry.clone(), self.generations.clone());
        let refuse =
            middleware::from_fn(move |request, next| checked(ours, hosts.clone(), generations.clone(), request, next));
        let versions = self.versions.clone();
        let of_release = middleware::from_fn(move |request, next| of_admitted_release(versions.clone(), request, next));
        Routes::from(routes.into_axum_router().layer(of_release).layer(refuse))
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

/// Serves a call only while the cluster version admits its sender's release.
async fn of_admitted_release(versions: VersionTracker, mut request: Request, next: Next) -> Response {
    let (release, path) = (PeerRelease::of_arriving(request.headers_mut()), request.uri().path());
    let is_open = !path.starts_with("/braid.") || FOR_ANY_RELEASE.iter().any(|open| path.starts_with(open));
    // The target of a relayed call checks it.
    if is_open || relay::is_wrapped(&request) {
        return next.run(request).await;
    }
    if let Some(why) = versions.refusal("the calling process", release) {
        return Status::failed_precondition(why).into_http();
    }
    if release.newest() >= Release::CURRENT {
        return next.run(request).await;
    }
    // A proxy that is cut off from placement does not delay the rise, and must not keep its streams afterwards.
    let is_over = versions.wait_for(move |known| !known.version.admits(release.newest()));
    next.run(request.map(|body| Body::from_stream(body.into_data_stream().take_until(is_over)))).await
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::Router;
    use braid_common::version_tracker::{RELEASE_HEADER, VersionState};
    use braid_proto::cluster_version::ClusterVersion;
    use bytes::Bytes;
    use futures::{FutureExt as _, stream};
    use tonic::codegen::Service as _;

    use super::*;

    /// The refusal of a call at a port that reads each request to its end.
    async fn refusal(transport: &RaftTransport, path: &str, release: Option<&str>, body: Body) -> Option<String> {
        let mut port = transport.guard(Routes::from(Router::new().fallback(async |_: Bytes| ()))).into_axum_router();
        let request = release.into_iter().fold(Request::post(path), |request, it| request.header(RELEASE_HEADER, it));
        let Ok(response) = port.call(request.body(body).unwrap()).await;
        Status::from_header_map(response.headers()).map(|status| status.message().to_owned())
    }

    #[tokio::test]
    async fn the_rise_ends_the_calls_of_the_previous_release_but_not_those_of_its_commands() {
        const RAFT: &str = "/braid.Raft/Stream";
        let transport = RaftTransport::within_process(ClusterId(1));
        let [previous, current, next, later] = [0, 1, 2, 3].map(|step| format!("0.{}", Release::PREVIOUS.minor + step));
        let call = async |path: &str, release: Option<&str>| refusal(&transport, path, release, Body::empty()).await;
        assert_eq!((call(RAFT, Some(&previous)).await, call(RAFT, Some(&next)).await), (None, None));
        assert!(call(RAFT, Some(&later)).await.is_some_and(|why| why.contains(&format!("runs braid {later}"))));
        assert!(call(RAFT, None).await.is_some_and(|why| why.contains("runs braid 0.6 or older")));
        let endless = || Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
        let mut old_stream = Box::pin(refusal(&transport, RAFT, Some(&previous), endless()));
        let mut new_stream = Box::pin(refusal(&transport, RAFT, Some(&current), endless()));
        assert_eq!(((&mut old_stream).now_or_never(), (&mut new_stream).now_or_never()), (None, None));

        transport.versions.observe(VersionState::at(ClusterVersion::CURRENT));
        assert_eq!((old_stream.now_or_never(), new_stream.now_or_never()), (Some(None), None));
        assert!(call(RAFT, Some(&previous)).await.is_some_and(|why| why.contains(&format!("runs braid {previous}"))));
        for path in ["/braid.Admin/Health", "/braid.Placement/RegisterStore", "/metrics"] {
            assert_eq!(call(path, Some(&previous)).await, None, "{path}");
        }
    }
}
