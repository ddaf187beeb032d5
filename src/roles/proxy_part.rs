//! The proxy of a process: starts, serves clients, stops.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use braid_member::PlacementMember;
use braid_placement::AuthStore;
use braid_proto::id::ClusterId;
use braid_proto::pb::ProxyMember;
use braid_proxy::auth::config::AuthConfig;
use braid_proxy::config::ConnectionConfig;
use braid_proxy::config::LocalStoreStatus;
use braid_proxy::{Proxy, ProxyConfig};
use braid_store::StoreCondition;
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

use super::cluster_clients::ClusterClients;
use super::process::ProcessContext;
use super::store_part::StorePart;
use crate::args::groups::ClientArgs;
use crate::args::types::Url;
use crate::listen::WaitingPorts;

/// When the process stops, how long running requests may take to finish.
const GRACE: Duration = Duration::from_secs(5);
/// The shortest time between two pings of a client, as in Go's gRPC. In etcd's config files, a number without a unit is in nanoseconds, and
/// a server with `7200` would do nothing but ping.
const PROBE_EVERY_MIN: Duration = Duration::from_secs(1);

pub struct ProxyIdentity {
    pub cluster_id: ClusterId,
    /// Its id in the member list, which survives restarts.
    pub member_id: u64,
    /// `--name`.
    pub name: String,
    /// The URLs that clients dial.
    pub client_urls: Vec<Url>,
    /// The URLs that other processes dial; none for a separate proxy.
    pub peer_urls: Vec<Url>,
}

/// The other parts of the process.
#[derive(Default)]
pub struct Colocated {
    /// Return the condition of its stores.
    stores: Vec<Box<dyn Fn() -> StoreCondition + Send + Sync>>,
    /// The member list as known to its placement member.
    members: Vec<ProxyMember>,
    /// Users and roles as known to its placement member.
    users: AuthStore,
    dir: Option<PathBuf>,
}

impl Colocated {
    /// A process with this data directory, and with this placement member. Stores are added later.
    pub fn new(member: &PlacementMember, dir: &Path) -> Self {
        Self { members: member.proxies(), users: member.users(), dir: Some(dir.to_owned()), ..Self::default() }
    }

    pub fn add(&mut self, store: &StorePart) {
        self.stores.push(Box::new(store.condition()));
    }
}

/// The sum over several stores, as shown to clients.
fn database(stores: &[Box<dyn Fn() -> StoreCondition + Send + Sync>]) -> LocalStoreStatus {
    stores.iter().map(|read| read()).fold(LocalStoreStatus::default(), |sum, store| LocalStoreStatus {
        bytes: sum.bytes + store.data_bytes,
        capacity_bytes: sum.capacity_bytes + store.capacity_bytes,
        damaged_regions: sum.damaged_regions + store.damaged_regions,
        unfit: sum.unfit.or(store.unfit),
    })
}

pub struct ProxyPart {
    proxy: Proxy,
    serving: JoinSet<()>,
    announcing: JoinHandle<()>,
}

impl ProxyPart {
    pub fn start(
        identity: ProxyIdentity,
        client: &ClientArgs,
        links: &ClusterClients,
        colocated: Colocated,
        ports: WaitingPorts,
        process: &ProcessContext,
    ) -> Self {
        if let Some(url) = identity.client_urls.iter().find(|url| url.is_wildcard()) {
            warn!(%url, "the advertised client URLs are reachable only from this machine; see --advertise-client-urls");
        }
        let texts = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        let Colocated { stores, members, users, dir } = colocated;
        let has_stores = !stores.is_empty();
        let read = move || database(&stores);
        let config = ProxyConfig {
            client_urls: texts(&identity.client_urls),
            peer_urls: texts(&identity.peer_urls),
            max_request_bytes: client.max_request_bytes,
            max_txn_ops: client.max_txn_ops as usize,
            watch_progress_interval: client.watch_progress_notify_interval.0,
            watch_shards: watch_shards(client, crate::threads::cores()),
            members,
            spool: dir,
            database: has_stores.then(|| Arc::new(read) as Arc<dyn Fn() -> LocalStoreStatus + Send + Sync>),
            member: Some(process.member(identity.cluster_id)),
            connections: connection_config(client),
            strict_reconfig_check: client.strict_reconfig_check,
            max_learners: client.max_learners,
            admission_control: client.admission_control,
            record_requests: client.record_requests,
            slow_request: client.slow_request_threshold.0,
            slow_call: client.warning_unary_request_duration.unless_zero(),
            auth: AuthConfig {
                tokens: client.auth_token.kind.clone(),
                token_ttl: Duration::from_secs(client.auth_token_ttl.into()),
                bcrypt_cost: client.bcrypt_cost,
                by_certificate: client.tls.client_cert_auth,
                saved_users: users,
            },
            origin_policy: client.http.origin_policy(&[client.served(), identity.client_urls.clone()].concat()),
            describe: Arc::clone(&process.describe),
            command_line: process.command_line.clone(),
            metrics: process.render(),
            ..ProxyConfig::new(identity.cluster_id, identity.member_id, identity.name)
        }
        .within(links.regions.budget());
        let proxy =
            Proxy::start(config, Arc::clone(&links.placement), Arc::clone(&links.numbers), Arc::clone(&links.regions));
        let mut serving = JoinSet::new();
        for arrivals in ports.begin() {
            serving.spawn(proxy.serve(Box::pin(arrivals), GRACE));
        }
        process.set_ready_with(proxy.pages());
        let healthy = process.healthy();
        let announcing = tokio::spawn(async move {
            healthy.await;
            info!("healthy: clients are served");
        });
        Self { proxy, serving, announcing }
    }

    /// Stops accepting connections, and lets running requests finish.
    pub async fn stop(mut self) {
        self.proxy.stop();
        self.announcing.abort();
        while self.serving.join_next().await.is_some() {}
    }
}

/// The number of shards for watches on a machine with `cores` cores. Each has its own stream to every store, so more are not free.
fn watch_shards(client: &ClientArgs, cores: usize) -> usize {
    client.watch_shards.map_or((cores / 4).clamp(1, 8), usize::from)
}

fn connection_config(client: &ClientArgs) -> ConnectionConfig {
    ConnectionConfig {
        keepalive_interval: client.grpc_keepalive_interval.unless_zero().map(|every| every.max(PROBE_EVERY_MIN)),
        // As in Go's gRPC, 0 means the default.
        keepalive_timeout: client
            .grpc_keepalive_timeout
            .unless_zero()
            .unwrap_or(ConnectionConfig::default().keepalive_timeout),
        streams_max: match client.max_concurrent_streams {
            0 => u32::MAX,
            bound => bound,
        },
    }
}

/// The address of the console, unless clients are served only through sockets.
pub fn console_url(client_urls: &[Url]) -> Option<String> {
    client_urls.iter().find(|url| url.socket().is_none()).map(|url| format!("{url}/console"))
}

pub fn announce_console(client_urls: &[Url]) {
    if let Some(url) = console_url(client_urls) {
        info!(%url, "serving the web console");
    }
}

/// The URLs that clients are told to dial: the flag's if given, otherwise those that are served.
pub fn advertised(client: &ClientArgs) -> Result<Vec<Url>> {
    if !client.advertise_client_urls.is_empty() {
        return Ok(client.advertise_client_urls.clone());
    }
    let served = client.served();
    match served.iter().find(|url| url.is_wildcard()) {
        Some(url) => bail!("clients cannot dial {url}; specify --advertise-client-urls http://HOST:PORT"),
        None => Ok(served),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, parse};

    fn client(flags: &str) -> ClientArgs {
        let line = ["braid", "server"].into_iter().chain(flags.split_whitespace()).map(Into::into);
        match parse(line).map(|cli| cli.command) {
            Ok(Command::Server(args)) => args.client,
            other => panic!("{flags}: {other:?}"),
        }
    }

    #[test]
    fn shards_for_watches_follow_from_the_cores_or_the_flag() {
        assert_eq!([1, 2, 8, 16, 128].map(|cores| watch_shards(&client(""), cores)), [1, 1, 2, 4, 8]);
        assert_eq!(watch_shards(&client("--watch-shards 3"), 2), 3);
    }

    #[test]
    fn clients_are_pinged_once_a_second_at_most() {
        let every =
            |flag: &str| connection_config(&client(&format!("--grpc-keepalive-interval={flag}"))).keepalive_interval;
        assert_eq!(every("7200ns"), Some(PROBE_EVERY_MIN));
        assert_eq!(every("2h"), Some(Duration::from_secs(7_200)));
        assert_eq!(every("0"), None);
    }

    #[test]
    fn clients_are_told_what_the_flags_say_and_no_wildcard_by_itself() {
        let given = client("--listen-client-urls http://0.0.0.0:1 --advertise-client-urls http://0.0.0.0:2");
        assert_eq!(advertised(&given).unwrap(), ["http://0.0.0.0:2".parse().unwrap()]);
        let rejected = advertised(&client("--listen-client-urls http://0.0.0.0:1")).unwrap_err().to_string();
        assert!(rejected.contains("specify --advertise-client-urls"), "{rejected}");
        assert_eq!(client("--max-request-bytes 100").max_request_bytes, 100, "as in etcd, however small");
    }
}
