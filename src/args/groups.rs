//! Groups of flags that several roles share.

use std::path::PathBuf;

use braid_host::config::THREADS_MAX;
use braid_member::MemberSettings;
use braid_proto::validate::REQUEST_BYTES_MAX;
use braid_proxy::auth::config::{BCRYPT_COST, TOKEN_TTL};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::auth::AuthTokenFlag;
use super::discovery::DiscoveryArgs;
use super::effective::EffectiveSettings;
use super::elections::ElectionArgs;
use super::etcd::SettingRemark;
use super::http::HttpArgs;
use super::security::{ClientTlsArgs, PeerTlsArgs, ProtocolArgs};
use super::types::{
    ClusterState, DurationFlag, KeyArg, Label, LogFormat, LogOutput, NoticeInterval, Url, count, process_name, size,
};

/// A week: after that, placement may have dropped the key that signed a token.
const TOKEN_TTL_SECONDS_MAX: u32 = 604_800;

/// The settings of every server process.
#[derive(Args, Clone, Debug)]
pub struct ProcessArgs {
    /// Configuration file: TOML, keyed by flag name without the leading dashes, or etcd's format (YAML or JSON)
    #[arg(long, value_name = "FILE")]
    pub config_file: Option<PathBuf>,

    /// debug, info, warn, error, or tracing directives such as "info,braid_host=debug"
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: String,

    /// Format of log lines
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,

    /// Log destinations: stderr, stdout, or files to append to
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "stderr")]
    pub log_outputs: Vec<LogOutput>,

    /// File to append audit records to as JSON lines, or - for stdout: administrative requests, logins and denied requests
    #[arg(long, value_name = "FILE")]
    pub audit_log: Option<PathBuf>,

    /// Also record the keys and revisions of writes in the audit log
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub audit_writes: bool,

    /// URLs that serve /metrics and /health, in addition to the client URLs
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub listen_metrics_urls: Vec<Url>,

    /// Set SO_REUSEPORT, so that other processes that also set it can bind the same ports
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub socket_reuse_port: bool,

    #[command(flatten)]
    pub protocol: ProtocolArgs,

    #[command(flatten)]
    pub elections: ElectionArgs,

    /// Threads that serve requests; the default is one per core for a proxy, otherwise three quarters of the cores, rounded down, but at
    /// least one
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub worker_threads: Option<u16>,

    /// Request connections of a proxy or server to each remote store; each can saturate one core of that store [default: one for every 4
    /// cores, 1 to 4]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub store_streams: Option<u16>,

    /// Memory limit for all in-flight requests [default: 1/4 of the process's memory]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(16 << 20..=i64::MAX))]
    pub request_memory_bytes: Option<u64>,

    /// For testing only: reduces the number of keys that a region changes or reads at once
    #[arg(long, hide = true, value_name = "KEYS")]
    pub keys_at_once: Option<usize>,

    /// For testing only: shrinks RocksDB's memtables, files and levels, so that a few megabytes fill every level
    #[arg(long, hide = true)]
    pub tiny_levels: bool,

    /// Messages about the settings, for the log.
    #[arg(skip)]
    pub remarks: Vec<SettingRemark>,

    /// All settings of the process, for a bundle.
    #[arg(skip)]
    pub effective: EffectiveSettings,
}

/// How clients reach the process, and what they may do.
#[derive(Args, Clone, Debug)]
pub struct ClientArgs {
    /// URLs to listen on for client traffic: http://, https://, or a Unix socket with unix:// or unixs://
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2379", value_parser = Url::or_socket)]
    pub listen_client_urls: Vec<Url>,

    /// Additional client URLs. Unlike in etcd, all client URLs serve both HTTP and gRPC
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub listen_client_http_urls: Vec<Url>,

    /// Client URLs to advertise in the member list; defaults to --listen-client-urls
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub advertise_client_urls: Vec<Url>,

    /// Maximum encoded size of a write request, including all keys and values; capped at 50MiB
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864, value_parser = size::<usize>(0..=i64::MAX))]
    pub max_request_bytes: usize,

    /// Maximum number of operations in a transaction
    #[arg(long, value_name = "COUNT", default_value_t = 128, value_parser = count)]
    pub max_txn_ops: u32,

    /// Interval of progress notifications for idle watches that request them, plus up to 10% jitter
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        value_name = "DURATION",
        default_value = "10m",
        allow_hyphen_values = true
    )]
    pub watch_progress_notify_interval: NoticeInterval,

    /// Number of watch shards, each of which can use one core; defaults to one for every four cores, at most 8
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub watch_shards: Option<u16>,

    /// Reject membership changes that would cause quorum loss; regions keep their quorum regardless
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub strict_reconfig_check: bool,

    /// Maximum number of learner members
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = count)]
    pub max_learners: u32,

    /// Maximum concurrent requests per client connection; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = u32::MAX, value_parser = count)]
    pub max_concurrent_streams: u32,

    /// Interval of keepalive pings to idle clients; 0: disabled
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub grpc_keepalive_interval: DurationFlag,

    /// Timeout for the response to a keepalive ping; 0: 20s
    #[arg(long, value_name = "DURATION", default_value = "20s")]
    pub grpc_keepalive_timeout: DurationFlag,

    /// Log requests that take longer than this; 0: disabled
    #[arg(long, alias = "experimental-warning-unary-request-duration", value_name = "DURATION", default_value = "0")]
    pub warning_unary_request_duration: DurationFlag,

    /// Latency above which a request is listed as slow
    #[arg(long, value_name = "DURATION", default_value = "100ms")]
    pub slow_request_threshold: DurationFlag,

    /// Record the last hour of request statistics, slow requests and per-client load
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub record_requests: bool,

    /// Queue and reject requests while CPU or disks are saturated; memory limits apply regardless
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub admission_control: bool,

    #[command(flatten)]
    pub http: HttpArgs,

    #[command(flatten)]
    pub tls: ClientTlsArgs,

    /// Auth token type: simple, or jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m
    #[arg(long, value_name = "KIND", default_value = "simple")]
    pub auth_token: AuthTokenFlag,

    /// Seconds after which an unused simple token expires
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = count)]
    pub auth_token_ttl: u32,

    /// bcrypt cost for new passwords; each increment doubles the hashing time
    #[arg(long, value_name = "COST", default_value_t = 10, value_parser = count)]
    pub bcrypt_cost: u32,
}

impl ClientArgs {
    /// Replaces values that etcd starts with and braid does not support. As in etcd, an invalid cost and a TTL of 0 mean the defaults.
    pub fn clamp(&mut self) -> Vec<SettingRemark> {
        let bytes = self.max_request_bytes.min(REQUEST_BYTES_MAX);
        let ttl = if self.auth_token_ttl == 0 { TOKEN_TTL.as_secs() as u32 } else { self.auth_token_ttl };
        let cost = if (4..=31).contains(&self.bcrypt_cost) { self.bcrypt_cost } else { BCRYPT_COST };
        let remarks = [
            SettingRemark::replacing("max-request-bytes", &mut self.max_request_bytes, bytes),
            SettingRemark::replacing("auth-token-ttl", &mut self.auth_token_ttl, ttl.min(TOKEN_TTL_SECONDS_MAX)),
            SettingRemark::replacing("bcrypt-cost", &mut self.bcrypt_cost, cost),
            self.http.remark(),
        ];
        let warning = |text| SettingRemark::warning(format!("--auth-token: {text}"));
        remarks.into_iter().flatten().chain(self.auth_token.warnings.iter().map(warning)).collect()
    }

    /// All addresses for clients.
    pub fn served(&self) -> Vec<Url> {
        self.listen_client_urls.iter().chain(&self.listen_client_http_urls).cloned().collect()
    }
}

/// How a store keeps its data.
#[derive(Args, Clone, Debug)]
pub struct StorageArgs {
    /// Storage quota per store, above which writes fail with "database space exceeded"; 0: limited only by the disk
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = size::<i64>(i64::MIN..=i64::MAX)
    )]
    pub quota_backend_bytes: i64,

    /// Block cache size per store [default: up to 3/16 of its memory]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(8 << 20..=i64::MAX))]
    pub block_cache_bytes: Option<u64>,

    /// Cache size for recently written records, per store [default: up to 1/16 of its memory, at most 256MiB]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(0..=1 << 40))]
    pub record_cache_bytes: Option<u64>,

    /// Memtable size per column family; a store has several [default: 1/64 of its memory, 4MiB to 32MiB; up to 128MiB for large data sets]
    #[arg(long, value_name = "BYTES", value_parser = size::<u64>(1 << 20..=1 << 30))]
    pub memtable_bytes: Option<u64>,

    /// Threads that run the raft groups of a store [default: one for every 8 cores, 1 to 4]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=THREADS_MAX as i64))]
    pub raft_threads: Option<u16>,

    /// Threads that apply committed writes to the data of a store [default: one for every 4 cores, 1 to 8]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=THREADS_MAX as i64))]
    pub apply_threads: Option<u16>,

    /// Raft log entries retained per region for lagging replicas; a replica further behind receives a raft snapshot
    #[arg(long, value_name = "COUNT", default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub raft_log_keep_entries: u64,

    /// Raft log bytes retained per region for lagging replicas
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = size::<u64>(4096..=i64::MAX))]
    pub raft_log_keep_bytes: u64,

    /// Rate limit for this store's raft snapshots in each direction, if lower than the cluster's move-bytes-per-second; 0: no per-store
    /// limit [default: 0]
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
    /// Topology labels, used to spread replicas across failure domains: zone=a,rack=7
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    pub labels: Vec<Label>,
}

impl LabelArgs {
    /// A warning about a label that looks like several with a semicolon or space between them: replicas are not spread by the second.
    pub fn remark(&self) -> Option<SettingRemark> {
        let are_several = |label: &&Label| label.value.contains('=') && label.value.contains([';', ' ']);
        let Label { name, value } = self.labels.iter().find(are_several)?;
        Some(SettingRemark::warning(format!("--labels: {name}={value} is one label; separate several with commas")))
    }
}

/// How a placement member reaches the others, and how the cluster starts.
#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// This member's name in --initial-cluster; an existing data directory keeps its original name
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = process_name)]
    pub name: String,

    /// Path to the data directory; defaults to NAME.braid
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// URLs to listen on for peer traffic
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2380")]
    pub listen_peer_urls: Vec<Url>,

    /// Peer URL to advertise to the cluster; defaults to this member's URL in --initial-cluster or in its data directory
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub initial_advertise_peer_urls: Vec<Url>,

    /// Initial members: NAME=URL,NAME=URL,...; defaults to the members in the data directory, or this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    pub initial_cluster: Option<String>,

    #[command(flatten)]
    pub discovery: DiscoveryArgs,

    /// "new" to allow bootstrapping a cluster, "existing" to join one
    #[arg(long, value_enum, default_value_t = ClusterState::New)]
    pub initial_cluster_state: ClusterState,

    /// Distinguishes clusters that have the same members
    #[arg(long, value_name = "TOKEN", default_value = "braid-cluster")]
    pub initial_cluster_token: String,

    /// May lose acknowledged writes: force a one-member cluster from this member's data after the others are permanently lost. Rejected
    /// while a quorum exists. Once applied, it is ignored until the member has been started without it
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub force_new_cluster: bool,

    #[command(flatten)]
    pub bootstrap: BootstrapArgs,

    #[command(flatten)]
    pub tls: PeerTlsArgs,
}

impl MemberArgs {
    /// The flags that determine its cluster and its id.
    pub fn settings(&self) -> MemberSettings {
        MemberSettings {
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
            ..MemberSettings::default()
        }
    }
}

/// Replicas and regions of a new cluster.
#[derive(Args, Clone, Debug)]
pub struct BootstrapArgs {
    /// Replicas per region, 1 to 7; by default one per server, 3 from three stores on, and 5 with five servers and no other stores
    #[arg(long, value_name = "COUNT")]
    pub replicas: Option<u32>,

    /// Number of regions in a new cluster, split evenly over printable ASCII keys
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub initial_regions: Option<u32>,

    /// Keys at which to pre-split a new cluster, instead of --initial-regions; escape bytes as \xNN
    #[arg(long, value_name = "KEYS", value_delimiter = ',', value_parser = KeyArg::entry)]
    pub initial_split_keys: Vec<KeyArg>,

    /// Number of regions for lease records, split evenly over lease ids; all but the last are in addition to the regions for keys
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub initial_lease_regions: u32,
}
