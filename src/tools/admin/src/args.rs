//! The flags of `braid admin`.

use std::path::PathBuf;
use std::time::Duration;

use braid_command::client::ClientUser;
use braid_command::security::SecurityArgs;
use braid_common::peer_credential;
use clap::{Args, Subcommand};

pub mod delete;
pub mod member;
pub mod quota;
pub mod recent;
pub mod recover;
pub mod region;
pub mod scheduler;
pub mod size;
pub mod store;
pub mod top;
pub mod types;
pub mod upgrade;
pub mod usage;

use member::MemberCommand;
use quota::{LimitCommand, QuotaCommand};
use recent::RecentCommand;
use recover::RecoverArgs;
use region::RegionCommand;
use scheduler::{OperatorCommand, SchedulerCommand};
use store::StoreCommand;
use types::{EndpointArg, OutputFormat, seconds};
use upgrade::UpgradeCommand;

/// `braid admin`.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options of every admin command")]
pub struct AdminArgs {
    #[command(flatten)]
    pub way: AdminConnectArgs,

    /// Output format
    #[arg(long, short, value_enum, default_value_t = OutputFormat::Table, global = true)]
    #[arg(alias = "write-out", short_alias = 'w')]
    pub output: OutputFormat,

    #[command(subcommand)]
    pub command: AdminCommand,
}

/// How administrators reach a cluster.
#[derive(Args, Clone, Debug)]
pub struct AdminConnectArgs {
    /// Client URLs of the cluster; unresponsive ones are skipped
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://127.0.0.1:2379", global = true)]
    pub endpoints: Vec<EndpointArg>,

    #[command(flatten)]
    pub security: SecurityArgs,

    /// Seconds to wait for a response [default: 10; for `region check`, as long as it makes progress]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = seconds::<3600>)]
    pub command_timeout: Option<u64>,

    /// User with the role braid-admin or root, if authentication is enabled (braid-monitor suffices for health, load and usage --bytes); may be NAME:PASSWORD
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; use BRAID_PASSWORD to keep it out of the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,

    /// File with the output of `braid admin credential`. With authentication, proxies, new stores and commands need it or a certificate at peer ports
    #[arg(long, value_name = "FILE", global = true)]
    pub peer_credential_file: Option<PathBuf>,
}

impl AdminConnectArgs {
    /// The user that makes the calls. Fails if the file of the peer credential cannot be used.
    pub fn user(&self) -> anyhow::Result<ClientUser> {
        let user = ClientUser::new(self.user.as_deref(), self.password.as_deref(), "the role braid-admin or root");
        let Some(path) = &self.peer_credential_file else { return Ok(user) };
        let credential = peer_credential::read(path).map_err(anyhow::Error::msg)?;
        Ok(ClientUser { peer_credential: Some(credential.parse()?), ..user })
    }

    /// How long to wait for a response.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.command_timeout.unwrap_or(10))
    }
}

/// The commands of `braid admin`.
#[derive(Subcommand, Clone, Debug)]
pub enum AdminCommand {
    /// Manages stores, the processes that hold data
    #[command(subcommand)]
    Store(StoreCommand),
    /// Manages regions, the key ranges that data is sharded into
    #[command(subcommand)]
    Region(RegionCommand),
    /// Manages members of the placement driver, which tracks where regions are
    #[command(subcommand)]
    Member(MemberCommand),
    /// Manages schedulers, which move, split and merge regions automatically, and their settings
    #[command(subcommand)]
    Scheduler(SchedulerCommand),
    /// Manages operators, the region changes in progress
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Manages quotas, which limit the disk space of key prefixes
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Manages limits on the requests in progress of single users
    #[command(subcommand)]
    Limit(LimitCommand),
    /// Manages the cluster version, which rises after an upgrade and then prevents a downgrade
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Shows rebalancing progress until the cluster is balanced; exits with 1 if it does not reach balance
    Rebalance {
        /// Only report the current state; exits with 1 if the cluster is not balanced
        #[arg(long)]
        status: bool,
        /// Timeout in seconds [default: none while rebalancing makes progress]
        #[arg(long, value_name = "SECONDS", conflicts_with = "status", value_parser = seconds::<{ u64::MAX }>)]
        timeout: Option<u64>,
        /// Only list the replicas that will be copied, and the room for new data afterwards
        #[arg(long, conflicts_with_all = ["status", "timeout"])]
        dry_run: bool,
        /// Assume that this many stores join, each in the zone with the least capacity
        #[arg(long, value_name = "STORES", requires = "dry_run")]
        add: Option<u32>,
    },
    /// Recovers regions after quorum loss and may lose acknowledged writes; permanently removes the lost stores
    Recover(RecoverArgs),
    /// Checks cluster health; exits with 0 if healthy, 1 for warnings, 2 for errors or no response
    Health,
    /// Checks that processes can be stopped now without quorum loss; exits with 1 if not
    CanStop(CanStopArgs),
    /// Explains why nothing is moving: each scheduler's status, and what operators are waiting for
    Why,
    /// Shows whether the cluster is bootstrapped, the placement leader, and the latest revision
    Status,
    /// Prints the credential that proxies and new stores need if authentication is enabled and peers have no certificates; requires root
    Credential,
    /// Counts keys by prefix, largest first, like du; requires only read permission on them
    Usage(usage::UsageArgs),
    /// Deletes all keys with a prefix in small steps, so that watches keep up; can be repeated; requires only read and write permission on them
    Delete(delete::DeleteArgs),
    /// The last hour.
    #[command(flatten)]
    Recent(RecentCommand),
    /// Collects settings, health, regions, events, metrics and logs of all processes in one file, for a bug report; requires root
    Bundle(BundleArgs),
}

/// `braid admin can-stop`.
#[derive(Args, Clone, Debug)]
pub struct CanStopArgs {
    /// Servers, stores or placement members that would be stopped together, by name, id or peer URL [default: any one, as in a rolling restart]
    #[arg(value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<store::StoreSelector>,
    /// Processes that will be down by then
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub without: Vec<store::StoreSelector>,
    /// Leave out entries of --without that the cluster does not know, such as servers that never joined
    #[arg(long, requires = "without")]
    pub allow_unknown: bool,
    /// Wait until they can be stopped
    #[arg(long)]
    pub wait: bool,
    /// Timeout of --wait in seconds [default: an hour without progress]
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: Option<u64>,
}

/// `braid admin bundle`.
#[derive(Args, Clone, Debug)]
pub struct BundleArgs {
    /// The file to create [default: braid-bundle-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Include the keys of region bounds, slow requests and the busiest sources of load; values are never included
    #[arg(long)]
    pub with_keys: bool,
}

/// Whether to wait until the change has ended.
#[derive(Args, Clone, Copy, Debug)]
pub struct WaitArgs {
    /// Wait for the change to finish; exits with 1 if it fails
    #[arg(long)]
    pub wait: bool,
    /// Timeout of --wait in seconds; the change continues [default: an hour without progress]
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: Option<u64>,
}

/// Whether to ask for confirmation.
#[derive(Args, Clone, Copy, Debug)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation; required without a terminal
    #[arg(long)]
    pub yes: bool,
}
