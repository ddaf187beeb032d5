//! Groups of flags that several roles share.

use std::path::PathBuf;

use braid_host::config::THREADS_MAX;
use braid_member::Settings;
use braid_proto::check::REQUEST_BYTES_MAX;
use braid_proxy::auth::config::{BCRYPT_COST, TOKEN_TTL};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::auth::Tokens;
use super::discovery::DiscoveryArgs;
use super::effective::Effective;
use super::elections::ElectionArgs;
use super::etcd::Remark;
use super::http::HttpArgs;
use super::security::{ClientTlsArgs, PeerTlsArgs, ProtocolArgs};
use super::types::{ClusterState, Key, Label, LogFormat, LogOutput, NoticeInterval, Time, Url, count, size};

/// A week: after that, placement may have dropped the key that signed a token.
const TOKEN_TTL_SECONDS_MAX: u32 = 604_800;

/// The settings of every server process.
#[derive(Args, Clone, Debug)]
pub struct ProcessArgs {
    /// File with any of these settings: in TOML, with the flags' names without dashes as keys, or in etcd's own format (YAML or JSON)
    #[arg(long, value_name = "FILE")]
    pub config_file: Option<PathBuf>,

    /// debug, info, warn, error, or tracing directives such as "info,braid_host=debug"
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: String,

    /// Format of log lines
    #[arg(long, alias = "log-formats", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,

    /// Where log lines go: stderr, stdout, or files to append to
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "stderr")]
    pub log_outputs: Vec<LogOutput>,

    /// Addresses that serve /metrics and /health, in addition to the client address
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub listen_metrics_urls: Vec<Url>,

    /// Let other processes listen on the same ports, if they allow it too
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub socket_reuse_port: bool,

    /// TLS on all ports.
    #[command(flatten)]
    pub protocol: ProtocolArgs,

    /// When leaders are replaced.
    #[command(flatten)]
    pub elections: ElectionArgs,

    /// Threads that serve requests; the default is one per core for a proxy, otherwise three quarters of the cores, rounded down, but at
    /// least one
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub worker_threads: Option<u16>,

    /// Connections for requests to each store in another process; one can keep one core of that store busy [default: one for every 4
    /// cores, 1 to 4]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub store_streams: Option<u16>,

    /// Memory that all requests of the process may hold together [default: 1/4 of its memory]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(16 << 20..=i64::MAX))]
    pub request_memory_bytes: Option<u64>,

    /// For tests of braid: reduces the number of keys that a region changes or reads at once
    #[arg(long, hide = true, value_name = "KEYS")]
    pub keys_at_once: Option<usize>,

    /// For tests of braid: shrinks RocksDB's memtables, files and levels, so that a few megabytes fill every level
    #[arg(long, hide = true)]
    pub tiny_levels: bool,

    /// Messages about the settings, for the log.
    #[arg(skip)]
    pub remarks: Vec<Remark>,

    /// All settings of the process, for a bundle.
    #[arg(skip)]
    pub effective: Effective,
}

/// How clients reach the process, and what they may do.
#[derive(Args, Clone, Debug)]
pub struct ClientArgs {
    /// Addresses for clients: http:// or https://, or a socket file with unix:// or unixs://
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2379", value_parser = Url::or_socket)]
    pub listen_client_urls: Vec<Url>,

    /// More addresses for clients. In etcd, these serve only HTTP and the others only gRPC; here, all serve both
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub listen_client_http_urls: Vec<Url>,

    /// Addresses that the member list gives to clients; the default is --listen-client-urls
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub advertise_client_urls: Vec<Url>,

    /// Largest write of a client, encoded, with all its keys and values; values above 50MiB count as 50MiB
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864, value_parser = size::<usize>(0..=i64::MAX))]
    pub max_request_bytes: usize,

    /// Most operations in one transaction
    #[arg(long, value_name = "COUNT", default_value_t = 128, value_parser = count)]
    pub max_txn_ops: u32,

    /// How often an idle watch gets a progress notification, if it wants them; up to a tenth is added at random
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        value_name = "DURATION",
        default_value = "10m",
        allow_hyphen_values = true
    )]
    pub watch_progress_notify_interval: NoticeInterval,

    /// Parts among which watches are divided, each of which can use a core; the default is one for every four cores, at most 8
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub watch_shards: Option<u16>,

    /// Refuse to add or remove members if too few running ones would remain; regions keep their majority either way
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub strict_reconfig_check: bool,

    /// Most members without a vote at a time
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = count)]
    pub max_learners: u32,

    /// Most concurrent requests on one client connection; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = u32::MAX, value_parser = count)]
    pub max_concurrent_streams: u32,

    /// How often an idle client is pinged; 0: never
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub grpc_keepalive_interval: Time,

    /// How long its response may take; 0: 20s
    #[arg(long, value_name = "DURATION", default_value = "20s")]
    pub grpc_keepalive_timeout: Time,

    /// Log calls that take longer than this; 0: none
    #[arg(long, alias = "experimental-warning-unary-request-duration", value_name = "DURATION", default_value = "0")]
    pub warning_unary_request_duration: Time,

    /// Calls that take longer than this are listed as slow requests
    #[arg(long, value_name = "DURATION", default_value = "100ms")]
    pub slow_request_threshold: Time,

    /// Record the last hour of calls, slow requests, and which clients cause the load
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub record_requests: bool,

    /// Settings for HTTP.
    #[command(flatten)]
    pub http: HttpArgs,

    /// Certificates.
    #[command(flatten)]
    pub tls: ClientTlsArgs,

    /// Kind of users' tokens: simple, or jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m
    #[arg(long, value_name = "KIND", default_value = "simple")]
    pub auth_token: Tokens,

    /// Seconds after which an unused simple token expires
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = count)]
    pub auth_token_ttl: u32,

    /// Cost of hashing a new password; each step doubles it
    #[arg(long, value_name = "COST", default_value_t = 10, value_parser = count)]
    pub bcrypt_cost: u32,
}

impl ClientArgs {
    /// Replaces values that etcd starts with and braid does not support. As in etcd, an invalid cost and a TTL of 0 mean the defaults.
    pub fn clamp(&mut self) -> Vec<Remark> {
        let bytes = self.max_request_bytes.min(REQUEST_BYTES_MAX);
        let ttl = if self.auth_token_ttl == 0 { TOKEN_TTL.as_secs() as u32 } else { self.auth_token_ttl };
        let cost = if (4..=31).contains(&self.bcrypt_cost) { self.bcrypt_cost } else { BCRYPT_COST };
        let remarks = [
            Remark::replacing("max-request-bytes", &mut self.max_request_bytes, bytes),
            Remark::replacing("auth-token-ttl", &mut self.auth_token_ttl, ttl.min(TOKEN_TTL_SECONDS_MAX)),
            Remark::replacing("bcrypt-cost", &mut self.bcrypt_cost, cost),
        ];
        let ignored = |option| Remark::warning(format!("--auth-token: ignoring the unknown option {option:?}"));
        remarks.into_iter().flatten().chain(self.auth_token.ignored.iter().map(ignored)).collect()
    }

    /// All addresses for clients.
    pub fn served(&self) -> Vec<Url> {
        self.listen_client_urls.iter().chain(&self.listen_client_http_urls).cloned().collect()
    }
}

/// How a store keeps its data.
#[derive(Args, Clone, Debug)]
pub struct StorageArgs {
    /// Bytes that a store may hold before it refuses writes with etcd's "database space exceeded"; 0: as much as the disk has
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = size::<i64>(i64::MIN..=i64::MAX)
    )]
    pub quota_backend_bytes: i64,

    /// Memory for blocks read from disk, for each store [default: 3/16 of its memory]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(8 << 20..=i64::MAX))]
    pub block_cache_bytes: Option<u64>,

    /// Memory for the most recently written records, for each store [default: 1/16 of its memory, at most 256MiB]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(0..=1 << 40))]
    pub record_cache_bytes: Option<u64>,

    /// Memory for recent writes of one kind of data before they are flushed to disk; a store has several of these [default: 1/32 of
    /// its memory, 4MiB to 32MiB; up to 128MiB with large data]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(1 << 20..=1 << 30))]
    pub memtable_bytes: Option<u64>,

    /// Threads that run the raft groups of a store [default: one for every 8 cores, 1 to 4]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=THREADS_MAX as i64))]
    pub raft_threads: Option<u16>,

    /// Threads that apply committed writes to the data of a store [default: one for every 4 cores, 1 to 8]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=THREADS_MAX as i64))]
    pub apply_threads: Option<u16>,

    /// Entries of its raft log that a region keeps for replicas that lag; one that needs more gets a snapshot
    #[arg(long, value_name = "COUNT", default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub raft_log_keep_entries: u64,

    /// Bytes of its raft log that a region keeps for them
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = size::<u64>(4096..=i64::MAX))]
    pub raft_log_keep_bytes: u64,

    /// Limits the replica data that this store sends, and that it receives, to less than the cluster's move-bytes-per-second;
    /// 0: no limit of its own [default: 0]
    #[arg(
        long,
        value_name = "BYTES",
        value_parser = size::<u64>(0..=i64::MAX)
    )]
    pub snapshot_bytes_per_second: Option<u64>,
}

impl StorageArgs {
    /// The quota, if there is one. As in etcd, a negative number means none.
    pub fn quota(&self) -> Option<u64> {
        u64::try_from(self.quota_backend_bytes).ok().filter(|bytes| *bytes > 0)
    }
}

/// Where a store runs, so that replicas can be spread.
#[derive(Args, Clone, Debug)]
pub struct LabelArgs {
    /// Where the store runs, so that replicas can be spread: zone=a,rack=7
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    pub labels: Vec<Label>,
}

impl LabelArgs {
    /// A warning about a label that looks like several with a semicolon or space between them: replicas are not spread by the second.
    pub fn remark(&self) -> Option<Remark> {
        let are_several = |label: &&Label| label.value.contains('=') && label.value.contains([';', ' ']);
        let Label { name, value } = self.labels.iter().find(are_several)?;
        Some(Remark::warning(format!("--labels: {name}={value} is one label; separate several with commas")))
    }
}

/// How a placement member reaches the others, and how the cluster starts.
#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// This member's name in --initial-cluster; a data folder keeps its first name
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,

    /// Folder for everything that this process stores; the default is NAME.braid
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Addresses for other processes of the cluster
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2380")]
    pub listen_peer_urls: Vec<Url>,

    /// Address at which other processes of the cluster reach this one; the default is its URL in --initial-cluster, or in its data folder
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub initial_advertise_peer_urls: Vec<Url>,

    /// All members that start the cluster: NAME=URL,NAME=URL,...; the default is those in the data folder, or this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    pub initial_cluster: Option<String>,

    /// Other ways to find the members.
    #[command(flatten)]
    pub discovery: DiscoveryArgs,

    /// "new" if this start may create the cluster, "existing" if it already exists
    #[arg(long, value_enum, default_value_t = ClusterState::New)]
    pub initial_cluster_state: ClusterState,

    /// Distinguishes clusters that have the same members
    #[arg(long, value_name = "TOKEN", default_value = "braid-cluster")]
    pub initial_cluster_token: String,

    /// The other members are lost for good: continue with this one alone, and with the data it has. Refused while there is a majority, and
    /// ignored if it was already carried out, until the member has been started once without it
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub force_new_cluster: bool,

    /// The first regions.
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,

    /// Certificates.
    #[command(flatten)]
    pub tls: PeerTlsArgs,
}

impl MemberArgs {
    /// The flags that determine its cluster and its id.
    pub fn settings(&self) -> Settings {
        Settings {
            name: self.name.clone(),
            listen_peer_urls: self.listen_peer_urls.clone(),
            initial_advertise_peer_urls: self.initial_advertise_peer_urls.clone(),
            initial_cluster: self.initial_cluster.clone(),
            initial_cluster_token: self.initial_cluster_token.clone(),
            is_new: self.initial_cluster_state == ClusterState::New,
            force_new_cluster: self.force_new_cluster,
            has_discovery_endpoints: !self.discovery.discovery_endpoints.is_empty(),
            discovery_token: self.discovery.discovery_token.clone(),
            discovery_srv: self.discovery.discovery_srv.clone(),
            discovery_srv_name: self.discovery.discovery_srv_name.clone(),
            ..Settings::default()
        }
    }
}

/// Replicas and regions of a new cluster.
#[derive(Args, Clone, Debug)]
pub struct BootstrapArgs {
    /// Replicas of every region: 1 to 7; the default is 3, with fewer servers one on each, and 5 in a new cluster of five or more
    #[arg(long, value_name = "COUNT")]
    pub replicas: Option<u32>,

    /// Number of regions in an empty cluster, split evenly over keys of printable ASCII
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub initial_regions: Option<u32>,

    /// Keys at which an empty cluster is split into regions, instead of --initial-regions; \xNN for other bytes
    #[arg(long, value_name = "KEYS", value_delimiter = ',', value_parser = Key::entry)]
    pub initial_split_keys: Vec<Key>,

    /// Number of regions for lease records, split evenly over lease ids; all but the last are in addition to the regions for keys
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub initial_lease_regions: u32,
}
