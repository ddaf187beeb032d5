//! What every server process has: logs, metrics, signal handling, and the pages `/metrics`, `/health`, `/livez` and `/readyz`, in addition
//! to the client port.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use braid_common::peer_credential::CredentialTracker;
use braid_common::version_tracker::{OWN_RELEASE, RELEASE_HEADER, VersionTracker};
use braid_proto::id::ClusterId;
use braid_proto::service::BoxFuture;
use braid_proxy::config::Describe;
use serde_json::json;
use tonic::codegen::Service as _;
use tonic::service::Routes;

use super::{bundle, process_health};
use crate::args::etcd::SettingRemark;
use crate::args::groups::ProcessArgs;
use crate::listen::{self, BoundPorts, WaitingPorts};
use crate::logging::recent::RecentLog;
use crate::metrics::Metrics;
use crate::security::credential_fetch::{self, CredentialFetcher};
use crate::security::{Security, credential_guard};
use crate::stop::{self, StopSignal};
use crate::{logging, open_files, sd_notify, version};

const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// When the process stops, how long a request for a page may still take.
const PAGES_GRACE: Duration = Duration::from_millis(200);

/// Pause between two checks of the process's own health. It depends on other processes, so there is no event to wait for.
const HEALTH_PAUSE: Duration = Duration::from_millis(50);
/// The pause grows to this while the process waits for its data, because each check queries placement.
const CATCH_UP_PAUSE_MAX: Duration = Duration::from_millis(400);

const HEALTH_PAGES: [&str; 5] = ["/health", "/livez", "/livez/{check}", "/readyz", "/readyz/{check}"];

/// What answers them once the process has started completely.
#[derive(Clone)]
enum HealthHandlers {
    /// Its parts, behind the services of its cluster port.
    Parts(Router),
    /// Its proxy, which checks by reading a key.
    Proxy(Router),
}

pub struct ProcessContext {
    pub metrics: Metrics,
    /// Describes it for a bundle.
    pub describe: Describe,
    /// Its command line, without secrets.
    pub command_line: Vec<String>,
    /// Its certificates and guards.
    pub security: Security,
    /// What it knows of the credential of peer ports.
    pub credential: &'static CredentialTracker,
    pub stop: StopSignal,
    health: Arc<OnceLock<HealthHandlers>>,
    /// The services of its cluster port. While a member waits for others, there are fewer.
    services: Mutex<Router>,
}

impl ProcessContext {
    /// Starts logging, metrics, TLS and signal handling. Call it once per process.
    pub fn begin(args: &ProcessArgs, security: &Security) -> Result<Self> {
        let log = RecentLog::new(&args.effective.secrets);
        logging::start(&args.log_level, args.log_format, &args.log_outputs, log.clone())?;
        tracing::info!(version = version(), "braid is starting");
        args.remarks.iter().for_each(SettingRemark::log);
        if args.socket_reuse_port {
            listen::share_ports();
        }
        open_files::raise_and_divide();
        let metrics = Metrics::install().context("cannot start metrics")?;
        metrics.keep_folded();
        logging::audit_file::start(args.audit_log.as_deref(), args.audit_writes)?;
        security.begin();
        let stop = stop::on_signals().context("cannot install signal handlers")?;
        // The flags, the environment and the data directory have everything that a restart needs.
        braid_host::allow_restart().context("cannot start threads")?;
        let describe = bundle::describer(&args.effective, metrics.clone(), log);
        Ok(Self {
            metrics,
            describe,
            command_line: args.effective.command_line.clone(),
            security: security.clone(),
            credential: CredentialTracker::new(security.peer_credential.clone()).install(),
            stop,
            health: Arc::default(),
            services: Mutex::default(),
        })
    }

    /// Waits for `work`; `None` if the process should stop first.
    pub async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        tokio::select! {
            biased;
            done = work => done.map(Some),
            () = self.stop.requested() => Ok(None),
        }
    }

    /// Declares the process complete, without a proxy. Its cluster port is being served.
    pub fn set_ready(&self) {
        self.complete(HealthHandlers::Parts(self.services().clone()));
    }

    /// Declares the process complete. `pages` are its proxy's HTTP routes.
    pub fn set_ready_with(&self, pages: Router) {
        self.complete(HealthHandlers::Proxy(pages));
    }

    fn services(&self) -> MutexGuard<'_, Router> {
        self.services.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn complete(&self, health: HealthHandlers) {
        let first = self.health.set(health).is_ok();
        assert!(first, "a process becomes complete once");
        if sd_notify::is_wanted() {
            let health = Arc::clone(&self.health);
            tokio::spawn(async move { notify_when_ready(&health, sd_notify::report_state).await });
        }
    }

    /// Returns a function that checks whether the process's placement member, if any, takes part in its group.
    pub fn member(&self, cluster: ClusterId) -> Arc<dyn Fn() -> BoxFuture<Result<(), String>> + Send + Sync> {
        let services = self.services().clone();
        Arc::new(move || Box::pin(process_health::check_participation(services.clone(), cluster.0)))
    }

    pub fn render(&self) -> Arc<dyn Fn() -> String + Send + Sync> {
        let metrics = self.metrics.clone();
        Arc::new(move || metrics.render())
    }

    /// Resolves once `/health` reports success.
    pub fn healthy(&self) -> impl Future<Output = ()> + Send + use<> {
        let health = Arc::clone(&self.health);
        async move { wait_until(|| passes(&health, "/health")).await }
    }

    /// Resolves once the process serves, even if an alarm is raised or a restore has closed the cluster.
    pub async fn serving(&self) {
        wait_until(|| serves(&self.health)).await;
    }

    /// `/metrics` and the health pages, which are served from the start.
    pub fn pages(&self) -> Router {
        let (metrics, health) = (self.metrics.clone(), Arc::clone(&self.health));
        let page = move || std::future::ready(([(header::CONTENT_TYPE, METRICS_TYPE)], metrics.render()));
        let health = move |request: Request| health_response(health.get().cloned(), request);
        let pages = Router::new().route("/metrics", get(page));
        HEALTH_PAGES.into_iter().fold(pages, |pages, path| pages.route(path, get(health.clone())))
    }

    /// Serves the same pages on client ports until there is a proxy.
    pub fn wait_at(&self, ports: BoundPorts) -> WaitingPorts {
        ports.wait(&self.pages().fallback(starting))
    }

    /// Asks the members of `cluster` for the credential, as the process at `peer_addr`.
    pub fn credential_fetcher(&self, cluster: ClusterId, peer_addr: &str) -> CredentialFetcher {
        CredentialFetcher { tracker: self.credential, cluster, peer_addr: peer_addr.to_owned() }
    }

    /// Everything that a peer port with these services serves, behind the check of the credential.
    pub fn peer_routes(&self, services: Routes, versions: VersionTracker) -> Routes {
        let services = services.add_service(credential_fetch::address_proof()).into_axum_router();
        // A process can have several such ports only if it has a proxy, which answers for all parts.
        *self.services() = services.clone().layer(map_request(with_own_release));
        credential_guard::guard(Routes::from(services.merge(self.pages())), self.credential, versions)
    }

    /// Serves the pages on the ports of `--listen-metrics-urls` until the process ends.
    pub fn serve_pages(&self, ports: BoundPorts) {
        let (routes, stop) = (Routes::from(self.pages()), self.stop.clone());
        tokio::spawn(async move {
            if let Err(error) = ports.serve(routes, stop, PAGES_GRACE).await {
                tracing::error!(%error, "the metrics listener has stopped");
            }
        });
    }
}

/// The process's own health checks pass the guard of its cluster port, which refuses a call without a release.
async fn with_own_release(mut request: Request) -> Request {
    request.headers_mut().insert(RELEASE_HEADER, HeaderValue::from_static(OWN_RELEASE));
    request
}

async fn starting() -> (StatusCode, &'static str) {
    (StatusCode::SERVICE_UNAVAILABLE, "braid: this process is still starting; its log says what it is waiting for\n")
}

async fn wait_until<F: Future<Output = bool>>(holds: impl Fn() -> F) {
    let mut pause = tokio::time::interval(HEALTH_PAUSE);
    loop {
        pause.tick().await;
        if holds().await {
            return;
        }
    }
}

/// Whether the process serves. A proxy's `/health` also fails for alarms and restores, which are states of the whole cluster, and may need
/// this very start to end.
async fn serves(health: &OnceLock<HealthHandlers>) -> bool {
    let has_proxy = matches!(health.get(), Some(HealthHandlers::Proxy(_)));
    passes(health, if has_proxy { "/readyz/linearizable_read" } else { "/health" }).await
}

/// Reports readiness once the process serves and has its data. `/readyz` would also wait for a learner's promotion, which tools
/// request only after the start.
async fn notify_when_ready(health: &OnceLock<HealthHandlers>, mut tell: impl FnMut(sd_notify::NotifyState)) {
    wait_until(|| serves(health)).await;
    let mut pause = HEALTH_PAUSE;
    while !passes(health, "/readyz/caught_up").await {
        tell(sd_notify::NotifyState::CatchingUp);
        tokio::time::sleep(pause).await;
        pause = CATCH_UP_PAUSE_MAX.min(pause * 2);
    }
    tell(sd_notify::NotifyState::Ready);
}

async fn passes(health: &OnceLock<HealthHandlers>, page: &str) -> bool {
    let question = Request::get(page).body(Body::empty()).expect("a fixed request is well-formed");
    braid_proxy::uncounted(health_response(health.get().cloned(), question)).await.status().is_success()
}

async fn health_response(health: Option<HealthHandlers>, mut request: Request) -> Response {
    let path = request.uri().path().to_owned();
    // A process that is starting, or whose parts are waiting for others, is alive.
    let lives = path.starts_with("/livez");
    let well = match health {
        Some(HealthHandlers::Proxy(mut pages)) => {
            // The proxy's routes parse the path again. Without this, they would find the parameters twice.
            request.extensions_mut().clear();
            let answer: Result<Response, Infallible> = pages.call(request).await;
            return answer.unwrap_or_else(|never| match never {});
        }
        _ if lives => Ok(()),
        Some(HealthHandlers::Parts(services)) => process_health::of_parts(services, path.starts_with("/readyz")).await,
        None => Err("starting".to_owned()),
    };
    let (status, reason) = match well {
        Ok(()) => (StatusCode::OK, String::new()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
    };
    match path.as_str() {
        // JSON with the content type of plain text, like etcd.
        "/health" => {
            let health = if reason.is_empty() { "true" } else { "false" };
            (status, json!({"health": health, "reason": reason}).to_string()).into_response()
        }
        _ if reason.is_empty() => "ok\n".into_response(),
        _ => (status, format!("{reason}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test]
    async fn start_timeout_is_extended_until_the_server_has_its_data_and_an_alarm_does_not_delay_readiness() {
        static HAS_DATA: AtomicBool = AtomicBool::new(false);
        let caught_up = || match HAS_DATA.swap(true, Ordering::Relaxed) {
            true => ready(StatusCode::OK),
            false => ready(StatusCode::SERVICE_UNAVAILABLE),
        };
        let pages = Router::new()
            .route("/health", get(|| ready((StatusCode::SERVICE_UNAVAILABLE, "ALARM NOSPACE"))))
            .route("/readyz/linearizable_read", get(|| ready("ok")))
            .route("/readyz/caught_up", get(caught_up));
        let mut sent = Vec::new();
        let health = OnceLock::from(HealthHandlers::Proxy(pages));
        let notified = notify_when_ready(&health, |state| sent.push(state));
        tokio::time::timeout(Duration::from_secs(30), notified).await.expect("it reports readiness");
        assert_eq!(sent, [sd_notify::NotifyState::CatchingUp, sd_notify::NotifyState::Ready]);
    }
}
