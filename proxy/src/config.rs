//! The configuration of a proxy.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_control::pb::DescribeResponse;
use braid_proto::id::ClusterId;
use braid_proto::pb::ProxyMember;
use braid_proto::service::BoxFuture;
use braid_store_client::deadline::request_timeout;

use crate::auth::config::AuthConfig;
use origin_policy::OriginPolicy;

mod connection;
pub mod origin_policy;

pub use connection::ConnectionConfig;

/// etcd's default for `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 1_572_864;
/// etcd's default for `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;
/// The lowest limit for the requests in progress of one connection. A client that does not wait for responses must not lock out the others.
pub const MAX_IN_FLIGHT_OF_CLIENT: usize = 25_000;
/// The memory of a request in progress, without its keys and values.
pub const CALL_BYTES: usize = 8 << 10;
/// For a single reader, asking the leader how far it is takes as long as asking it for the key. Several readers share one such request.
pub const FOLLOWER_READS_FROM: usize = 8;
/// etcd's default for `--watch-progress-notify-interval`.
pub const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// The state of the stores in a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalStoreStatus {
    /// Size of their data.
    pub bytes: u64,
    /// Space that they may use.
    pub capacity_bytes: u64,
    /// Regions whose data cannot be read there.
    pub damaged_regions: usize,
    /// Why one of them cannot finish requests, if so.
    pub unfit: Option<&'static str>,
}

/// Checks whether a placement member takes part in its group; the error says why not.
pub type MemberCheck = Arc<dyn Fn() -> BoxFuture<Result<(), String>> + Send + Sync>;

/// Describes the process for a bundle, with at most this many bytes of its log.
pub type Describe = Arc<dyn Fn(u32) -> DescribeResponse + Send + Sync>;

/// The configuration of a proxy. A maximum of 0 allows nothing.
#[derive(Clone)]
pub struct ProxyConfig {
    pub cluster_id: ClusterId,
    /// Its id in `MemberList` and in the header of every response. Not 0, and the same after a restart.
    pub member_id: u64,
    /// Its name in `MemberList`. Not empty, because clients skip members without a name.
    pub name: String,
    /// URLs at which clients reach it.
    pub client_urls: Vec<String>,
    /// URLs at which other processes reach this one.
    pub peer_urls: Vec<String>,
    /// Maximum encoded size of a write. gRPC accepts 512 KiB more, as in etcd.
    pub max_request_bytes: usize,
    /// Maximum number of compares, and of operations in each branch of a transaction.
    pub max_txn_ops: usize,
    /// Whether calls are queued and rejected while CPU or disks are saturated.
    pub admission_control: bool,
    /// Maximum number of requests in progress of one connection.
    pub max_in_flight_of_client: usize,
    /// From this many requests in progress on, ranges whose leader is elsewhere are served by replicas in this process.
    pub follower_reads_from: usize,
    /// Maximum duration of a request. A shorter timeout of the client takes precedence.
    pub request_timeout: Duration,
    /// Interval of progress notifications for idle watches that request them. Up to a tenth is added at random.
    pub watch_progress_interval: Duration,
    /// Number of independent parts among which watches are divided.
    pub watch_shards: usize,
    /// The member list of this process's placement member, used until placement's leader answers. Empty if there is none.
    pub members: Vec<ProxyMember>,
    /// Returns the state of the stores in this process. `None` if it has none.
    pub database: Option<Arc<dyn Fn() -> LocalStoreStatus + Send + Sync>>,
    /// Checks whether this process's placement member takes part in its group. `None` if there is no member.
    pub member: Option<MemberCheck>,
    /// Settings for all client connections.
    pub connections: ConnectionConfig,
    /// Calls that take longer are logged. `None` logs none.
    pub slow_call: Option<Duration>,
    /// Whether slow calls and the sources of load are recorded.
    pub record_requests: bool,
    /// Calls that take longer are recorded as slow.
    pub slow_request: Duration,
    /// The directory in which backups are sorted; `None` means the system's directory for temporary files.
    pub spool: Option<PathBuf>,
    /// Only add and remove members if a responding majority remains.
    pub strict_reconfig_check: bool,
    /// Maximum number of members without a vote.
    pub max_learners: u32,
    /// Settings for passwords and tokens.
    pub auth: AuthConfig,
    /// What is served over HTTP, and to which clients.
    pub origin_policy: OriginPolicy,
    pub describe: Describe,
    /// Its command line without secrets, for `/debug/vars`, which everyone can read.
    pub command_line: Vec<String>,
    /// Renders `/metrics`.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
}

impl ProxyConfig {
    /// The defaults of etcd, without addresses, files and metrics.
    pub fn new(cluster_id: ClusterId, member_id: u64, name: impl Into<String>) -> Self {
        Self {
            cluster_id,
            member_id,
            name: name.into(),
            client_urls: Vec::new(),
            peer_urls: Vec::new(),
            max_request_bytes: MAX_REQUEST_BYTES,
            max_txn_ops: MAX_TXN_OPS,
            admission_control: true,
            max_in_flight_of_client: MAX_IN_FLIGHT_OF_CLIENT,
            follower_reads_from: FOLLOWER_READS_FROM,
            request_timeout: request_timeout(),
            watch_progress_interval: WATCH_PROGRESS_INTERVAL,
            watch_shards: 1,
            members: Vec::new(),
            database: None,
            member: None,
            connections: ConnectionConfig::default(),
            slow_call: None,
            record_requests: true,
            slow_request: Duration::from_millis(100),
            spool: None,
            strict_reconfig_check: true,
            max_learners: 1,
            auth: AuthConfig::default(),
            origin_policy: OriginPolicy::default(),
            describe: Arc::new(|_| DescribeResponse::default()),
            command_line: Vec::new(),
            metrics: Arc::new(String::new),
        }
    }

    /// Lets one connection have as many requests in progress as take a quarter of the limit of `budget`, if that is more.
    pub fn within(self, budget: &MemoryBudget) -> Self {
        Self { max_in_flight_of_client: self.max_in_flight_of_client.max(budget.limit() / 4 / CALL_BYTES), ..self }
    }

    /// Maximum size of a received gRPC message.
    pub fn receive_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(512 << 10)
    }
}

impl fmt::Debug for ProxyConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyConfig")
            .field("cluster_id", &self.cluster_id)
            .field("member_id", &self.member_id)
            .field("name", &self.name)
            .field("client_urls", &self.client_urls)
            .field("peer_urls", &self.peer_urls)
            .field("max_request_bytes", &self.max_request_bytes)
            .field("max_txn_ops", &self.max_txn_ops)
            .field("max_in_flight_of_client", &self.max_in_flight_of_client)
            .field("request_timeout", &self.request_timeout)
            .field("watch_progress_interval", &self.watch_progress_interval)
            .finish_non_exhaustive()
    }
}
