//! Assembles the services, starts the heartbeat, and serves the client port.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use braid_control::pb::admin_server::AdminServer;
use braid_control::pb::archival_server::ArchivalServer;
use braid_control::pb::bundle_server::BundleServer;
use braid_control::pb::inspect_server::InspectServer;
use braid_control::pb::restoration_server::RestorationServer;
use braid_placement_client::{PlacementClient, ProcessSampler, RevisionClient, report_steps};
use braid_proto::etcd::etcdserverpb::auth_server::AuthServer;
use braid_proto::etcd::etcdserverpb::cluster_server::ClusterServer;
use braid_proto::etcd::etcdserverpb::lease_server::LeaseServer;
use braid_proto::etcd::etcdserverpb::maintenance_server::MaintenanceServer;
use braid_proto::etcd::v3electionpb::election_server::ElectionServer;
use braid_proto::etcd::v3lockpb::lock_server::LockServer;
use braid_proto::pb::{InsightStep, Reporter};
use futures::future::BoxFuture;
use hyper_util::server::graceful::GracefulShutdown;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use crate::admission::AdmissionControl;
use crate::auth::Auth;
use crate::auth_service::AuthService;
use crate::backup::archival::ArchivalService;
use crate::capabilities::GZIP;
use crate::cluster::ClusterService;
use crate::cluster::admin::AdminForwarder;
use crate::cluster::bundle::BundleService;
use crate::cluster::inspect::InspectService;
use crate::cluster::maintenance::MaintenanceService;
use crate::config::ProxyConfig;
use crate::console;
use crate::context::ProxyContext;
use crate::grpc_health::HealthService;
use crate::heartbeat::Heartbeater;
use crate::http;
use crate::in_flight::InFlight;
use crate::kv::KvService;
use crate::lease::LeaseService;
use crate::metrics::call_metrics::CallMetrics;
use crate::metrics::member_metrics;
use crate::port::dispatch::ClientService;
use crate::port::serve::accept::ClientAcceptor;
use crate::port::serve::{serve, serve_client};
use crate::recipe::RecipeContext;
use crate::recipe::election::ElectionService;
use crate::recipe::lock::LockService;
use crate::request_recorder::RequestRecorder;
use crate::restore::{PART_BYTES_MAX, RestoreService};
use crate::watch::EventSource;
use crate::watch::service::WatchService;
use crate::watch::shards::WatchShards;
use crate::watch_starts::WatchStarts;
use braid_store_client::RegionClient;

/// A running proxy. It serves clients wherever [`Proxy::serve`] is called.
pub struct Proxy {
    context: Arc<ProxyContext>,
    watches: Arc<WatchShards>,
    client_service: ClientService,
    stop: watch::Sender<bool>,
    heartbeat: JoinHandle<()>,
    /// Keeps users and roles up to date.
    following: JoinHandle<()>,
    /// Reports the last hour.
    reporting: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy and its heartbeat. Must be called inside a tokio runtime.
    pub fn start(
        config: ProxyConfig,
        placement: Arc<PlacementClient>,
        numbers: Arc<RevisionClient>,
        regions: Arc<RegionClient>,
    ) -> Self {
        member_metrics::set_identity(config.member_id);
        let seen = Arc::default();
        let heartbeater = Heartbeater::new(Arc::clone(&placement), Arc::clone(&regions), &config);
        let (request_share, in_flight) = (regions.budget().half(), InFlight::new(regions.budget().clone()));
        tokio::spawn(in_flight.close_unread());
        let admission = admission(&config, Arc::clone(&regions), in_flight.clone());
        let context = Arc::new(ProxyContext {
            regions,
            txn_hints: Default::default(),
            get_bounds: Default::default(),
            page_counts: Default::default(),
            placement: Arc::clone(&placement),
            auth: Auth::new(&config.auth),
            requests: RequestRecorder::new(&config, Arc::clone(&heartbeater.quota_counters)),
            heartbeater,
            admission,
            request_share,
            rereads: Arc::default(),
            measuring: tokio::sync::Mutex::default(),
            in_flight,
            watch_starts: WatchStarts::new(Arc::clone(&numbers), Arc::clone(&seen)),
            seen,
            sequencer: numbers,
            changing: watch::Sender::new(()),
            config,
        });
        let (stop, stopped) = watch::channel(false);
        let watches = WatchShards::start(
            context.config.watch_shards,
            &context.regions,
            &context.sequencer,
            &context.auth,
            context.config.cluster_id,
        );
        let source = Arc::clone(&watches);
        context.heartbeater.set_held_back(move || source.held_back());
        let auth = Arc::clone(&context.auth);
        context.heartbeater.set_lacks_users_for(move || auth.lacks_users_for());
        let watch = WatchService::of(&context, Arc::clone(&watches) as Arc<dyn EventSource>, stopped.clone());
        let recipes =
            RecipeContext::new(Arc::clone(&context), Arc::clone(&watches) as Arc<dyn EventSource>, stopped.clone());
        let front = client_service(&context, placement, watch, recipes, stopped.clone());
        let beating = Arc::clone(&context);
        let heartbeat = tokio::spawn(async move { beating.heartbeater.run(stopped).await });
        let (auth, placement) = (Arc::clone(&context.auth), Arc::clone(&context.placement));
        let following = tokio::spawn(auth.follow(placement, context.config.cluster_id, context.config.member_id));
        let reporting = tokio::spawn(report(Arc::clone(&context), front.call_metrics()));
        Self { context, watches, client_service: front, stop, heartbeat, following, reporting }
    }

    /// Serves all connections to a port until [`Proxy::stop`]. May be called for several ports. When it stops, running requests have
    /// `grace` to finish.
    ///
    /// Boxed, because a future is compiled in the crate that polls it.
    pub fn serve(&self, arrivals: BoxFuture<'static, ClientAcceptor>, grace: Duration) -> BoxFuture<'static, ()> {
        let (client_service, mut stopped, config) =
            (self.client_service.clone(), self.stop.subscribe(), self.context.config.connections);
        Box::pin(async move {
            let stop = async move { _ = stopped.wait_for(|stop| *stop).await };
            serve(client_service, config, arrivals.await, stop, grace).await;
        })
    }

    /// Serves one client, on any kind of connection, until it ends.
    pub fn serve_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
    ) -> impl Future<Output = ()> + Send + use<S> {
        let client_service = self.client_service.for_client("this process".to_owned());
        let (graceful, config) = (GracefulShutdown::new(), self.context.config.connections);
        async move {
            serve_client(stream, client_service, config, graceful.watcher()).await;
            // Dropping it earlier would end the connection.
            drop(graceful);
        }
    }

    /// Only the HTTP pages (`/health`, `/version`, `/metrics`, ...), for ports without clients.
    pub fn pages(&self) -> Router {
        http::add_to(Router::new(), Arc::clone(&self.context)).with_state(())
    }

    /// Number of requests in progress, including idle streams.
    pub fn in_flight(&self) -> usize {
        self.context.in_flight.count() + self.context.in_flight.resting()
    }

    /// Number of requests that wait for their turn.
    pub fn queued(&self) -> usize {
        self.context.admission.waiting()
    }

    /// Stops the heartbeat and everything that [`Proxy::serve`] has started. Wait for that to return.
    pub fn stop(&self) {
        self.stop.send_replace(true);
        self.watches.stop();
        self.heartbeat.abort();
        self.following.abort();
        self.reporting.abort();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.watches.stop();
        self.heartbeat.abort();
        self.following.abort();
        self.reporting.abort();
    }
}

async fn report(context: Arc<ProxyContext>, calls: Arc<CallMetrics>) {
    let reporter = Reporter { store_id: 0, member_id: context.config.member_id, name: context.config.name.clone() };
    // In a server, the store reports the vitals of the process.
    let mut meter = context.config.peer_urls.is_empty().then(|| ProcessSampler::start("proxy"));
    let take = || {
        let (slow_requests, load) = context.requests.take();
        InsightStep {
            calls: calls.recent.take(),
            slow_requests,
            load: load.total.is_some().then_some(load),
            process: meter.as_mut().map(ProcessSampler::take),
            ..InsightStep::default()
        }
    };
    report_steps(Arc::clone(&context.placement), context.config.cluster_id, reporter, take).await;
}

/// Admission control that acts on this process's CPU and memory for calls, and on what the stores report.
fn admission(config: &ProxyConfig, regions: Arc<RegionClient>, in_flight: InFlight) -> AdmissionControl {
    if !config.admission_control {
        return AdmissionControl::new(|_| Default::default());
    }
    AdmissionControl::new(move |store| {
        let mut saturation = regions.saturation(store);
        // Every class needs both. Closed lanes keep the last places from calls that pile up at an unresponsive store.
        saturation.cpu |= braid_world::cpu_saturation::is_saturated() || in_flight.is_nearly_full();
        saturation
    })
}

fn client_service(
    context: &Arc<ProxyContext>,
    placement: Arc<PlacementClient>,
    watch: WatchService,
    recipes: Arc<RecipeContext>,
    stopped: watch::Receiver<bool>,
) -> ClientService {
    let kv = Arc::new(KvService::new(Arc::clone(context)));
    let lease = LeaseServer::new(LeaseService::new(Arc::clone(context), stopped.clone())).accept_compressed(GZIP);
    ClientService::new(kv, lease, other_services(context, placement, watch, recipes, stopped), Arc::clone(context))
}

/// All services except KV and Lease.
fn other_services(
    context: &Arc<ProxyContext>,
    placement: Arc<PlacementClient>,
    watch: WatchService,
    recipes: Arc<RecipeContext>,
    stopped: watch::Receiver<bool>,
) -> Router {
    let cluster = ClusterServer::new(ClusterService::new(Arc::clone(context))).accept_compressed(GZIP);
    let bytes_max = context.config.receive_bytes_max();
    let lock = LockServer::new(LockService::new(Arc::clone(&recipes))).max_decoding_message_size(bytes_max);
    let election = ElectionServer::new(ElectionService::new(recipes)).max_decoding_message_size(bytes_max);
    let routes = Routes::new(cluster)
        .add_service(MaintenanceServer::new(MaintenanceService::new(Arc::clone(context))).accept_compressed(GZIP))
        .add_service(AuthServer::new(AuthService::new(Arc::clone(context))).accept_compressed(GZIP))
        .add_service(watch)
        .add_service(lock.accept_compressed(GZIP))
        .add_service(election.accept_compressed(GZIP))
        .add_service(AdminServer::new(AdminForwarder::new(Arc::clone(context), placement)).accept_compressed(GZIP))
        .add_service(InspectServer::new(InspectService::new(Arc::clone(context))).accept_compressed(GZIP))
        .add_service(BundleServer::new(BundleService::new(Arc::clone(context))).accept_compressed(GZIP))
        .add_service(ArchivalServer::new(ArchivalService::new(Arc::clone(context))).accept_compressed(GZIP))
        .add_service(
            RestorationServer::new(RestoreService::new(Arc::clone(context)))
                .max_decoding_message_size(PART_BYTES_MAX)
                .accept_compressed(GZIP),
        )
        .add_service(
            HealthServer::new(HealthService { context: Arc::clone(context), stopped }).accept_compressed(GZIP),
        );
    http::add_to(routes.into_axum_router().merge(console::routes()), Arc::clone(context)).with_state(())
}
