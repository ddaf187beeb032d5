//! The cluster port of a process.

use std::time::Duration;

use anyhow::{Result, anyhow};
use braid_host::transport::RaftService;
use braid_member::raft_transport::RaftTransport;
use braid_proto::pb::region_store_server::RegionStoreServer;
use braid_proto::pb::region_watch_server::RegionWatchServer;
use braid_store::{RegionStoreService, RegionWatchService, Store};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::bundle::OwnDescription;
use super::process::ProcessContext;
use super::process_health::StorePage;
use crate::deferred_service::DeferredService;
use crate::listen::{BoundPorts, ListenError};
use crate::stop::StopSignal;

/// The services of a store that registers after its port is already being served.
#[derive(Clone, Default)]
pub struct DeferredStore {
    regions: DeferredService<RegionStoreServer<RegionStoreService>>,
    watch: DeferredService<RegionWatchServer<RegionWatchService>>,
    page: StorePage,
}

impl DeferredStore {
    /// Adds its services and its health page to those of a cluster port.
    pub fn add_to(&self, routes: Routes) -> Routes {
        let services = routes.add_service(self.regions.clone()).add_service(self.watch.clone());
        Routes::from(self.page.add_to(services.into_axum_router()))
    }

    pub fn set(&self, store: &Store) {
        self.regions.set(region_store(store.service()));
        self.watch.set(region_watch(store.watch_service()));
        self.page.set(store);
    }
}

/// Maximum size of a message between processes. A list of ten thousand regions takes a few MiB.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a frame of requests to a store, or of an order to follow a range.
const REQUESTS_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
// A client's largest request can follow others of up to a MiB, and the order for a watch of one key contains that key twice.
const _: () = assert!(2 * braid_proto::validate::REQUEST_BYTES_MAX + (4 << 20) <= REQUESTS_BYTES_MAX);
/// How long peers may take to finish. When the cluster port stops, all parts behind it have stopped, so this is only for responses that are
/// being sent.
const GRACE: Duration = Duration::from_millis(200);

/// The service for a store's regions, with its message limits. Rejecting a message would break the connection for all others. Responses
/// have no limit, because clients that do not accept pieces need them whole.
fn region_store(service: RegionStoreService) -> RegionStoreServer<RegionStoreService> {
    RegionStoreServer::new(service).max_decoding_message_size(REQUESTS_BYTES_MAX).max_encoding_message_size(usize::MAX)
}

/// The watch service for a store's regions, with its message limits. What it sends has none: one transaction can delete many large values,
/// which are sent together, and rejecting that message would end all watches of a proxy here.
fn region_watch(service: RegionWatchService) -> RegionWatchServer<RegionWatchService> {
    RegionWatchServer::new(service).max_decoding_message_size(REQUESTS_BYTES_MAX).max_encoding_message_size(usize::MAX)
}

pub struct PeerPort {
    stop: watch::Sender<bool>,
    raft: RaftService,
    serving: JoinHandle<Result<(), ListenError>>,
}

impl PeerPort {
    pub fn serve(fabric: &RaftTransport, ports: BoundPorts, routes: Routes, process: &ProcessContext) -> Self {
        let (stop, wish) = StopSignal::manual();
        let routes = routes.add_service(OwnDescription::server(process, fabric.addresses.clone()));
        let routes = process.peer_routes(fabric.guard(routes), fabric.versions.clone());
        let serving = ports.with_own_connections().serve(routes, wish, GRACE);
        Self { stop, raft: fabric.raft.clone(), serving: tokio::spawn(serving) }
    }

    /// Resolves with the reason if the port stops being served without having been told to.
    pub async fn failed(&mut self) -> anyhow::Error {
        match (&mut self.serving).await {
            Ok(Err(error)) => error.into(),
            Ok(Ok(())) => anyhow!("the peer listener has stopped"),
            Err(error) => anyhow!("the peer listener failed: {error}"),
        }
    }

    pub async fn stop(self) {
        self.raft.stop();
        self.stop.send_replace(true);
        // If it ended earlier, `failed` has reported why, and has taken the result. Waiting for that again would panic.
        if !self.serving.is_finished() {
            let _ = self.serving.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_host::transport::LocalRegistry;
    use braid_proto::id::ClusterId;

    use super::*;

    /// Otherwise the process would end with a panic instead of the reason.
    #[tokio::test]
    async fn a_port_that_has_failed_can_still_be_stopped() {
        let (stop, _wish) = StopSignal::manual();
        let raft = RaftService::new(ClusterId(1), LocalRegistry::default());
        let mut port = PeerPort { stop, raft, serving: tokio::spawn(async { Ok(()) }) };
        assert_eq!(port.failed().await.to_string(), "the peer listener has stopped");
        port.stop().await;
    }
}
