//! The flags of `braid admin`.

use std::path::PathBuf;
use std::time::Duration;

use braid_command::client::User;
use braid_command::security::SecurityArgs;
use clap::{Args, Subcommand};

pub mod member;
pub mod recent;
pub mod recover;
pub mod region;
pub mod scheduler;
pub mod size;
pub mod store;
pub mod top;
pub mod types;

use member::MemberCommand;
use recent::RecentCommand;
use recover::RecoverArgs;
use region::RegionCommand;
use scheduler::{OperatorCommand, SchedulerCommand};
use store::StoreCommand;
use types::{Output, Target, seconds};

/// `braid admin`.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options of every admin command")]
pub struct AdminArgs {
    /// The cluster.
    #[command(flatten)]
    pub way: WayArgs,

    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table, global = true)]
    #[arg(alias = "write-out", short_alias = 'w')]
    pub output: Output,

    /// The command.
    #[command(subcommand)]
    pub command: AdminCommand,
}

/// How administrators reach a cluster.
#[derive(Args, Clone, Debug)]
pub struct WayArgs {
    /// Client addresses of the cluster; those that do not respond are skipped
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://127.0.0.1:2379", global = true)]
    pub endpoints: Vec<Target>,

    /// Certificates.
    #[command(flatten)]
    pub security: SecurityArgs,

    /// Seconds to wait for a response [default: 10; for `region check`, as long as it makes progress]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = seconds::<3600>)]
    pub command_timeout: Option<u64>,

    /// User with the role braid-admin or root, if authentication is enabled; may be NAME:PASSWORD
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; in BRAID_PASSWORD it does not show up in the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,
}

impl WayArgs {
    /// The user that makes the calls.
    pub fn user(&self) -> User {
        User::new(self.user.as_deref(), self.password.as_deref(), "the role braid-admin or root")
    }

    /// How long to wait for a response.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.command_timeout.unwrap_or(10))
    }
}

/// The commands of `braid admin`.
#[derive(Subcommand, Clone, Debug)]
pub enum AdminCommand {
    /// Stores: the processes that hold data
    #[command(subcommand)]
    Store(StoreCommand),
    /// Regions: the ranges that the keys are split into
    #[command(subcommand)]
    Region(RegionCommand),
    /// Members of the placement group, which knows where everything is
    #[command(subcommand)]
    Member(MemberCommand),
    /// Schedulers, which move, split and merge regions automatically, and their settings
    #[command(subcommand)]
    Scheduler(SchedulerCommand),
    /// Operators: changes of regions in progress
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Shows how far the cluster is from balance, and follows it until it is balanced; exits with 1 if it does not get there
    Rebalance {
        /// Only report the current state; exits with 1 if the cluster is not balanced
        #[arg(long)]
        status: bool,
        /// Seconds after which to give up [default: no limit while it makes progress]
        #[arg(long, value_name = "SECONDS", conflicts_with = "status", value_parser = seconds::<{ u64::MAX }>)]
        timeout: Option<u64>,
    },
    /// Gives up stores that are lost for good, and continues regions that have no majority without them from what is left
    Recover(RecoverArgs),
    /// Reports what is wrong with the cluster; exits with 0 if nothing is, 1 for warnings, 2 for errors or no response
    Health,
    /// Explains why nothing is moving: what each scheduler says, and what operators wait for
    Why,
    /// Shows whether the cluster has started, the leader of placement, and the newest revision
    Status,
    /// The last hour.
    #[command(flatten)]
    Recent(RecentCommand),
    /// Collects settings, health, regions, events, metrics and logs of all processes in one file, for a bug report; requires root
    Bundle(BundleArgs),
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
pub struct Wait {
    /// Follow the change until it has ended; exits with 1 if it fails
    #[arg(long)]
    pub wait: bool,
    /// Seconds after which --wait gives up; the change continues [default: after an hour without progress]
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: Option<u64>,
}

/// Whether to ask for confirmation.
#[derive(Args, Clone, Copy, Debug)]
pub struct Yes {
    /// Do not ask for confirmation; required without a terminal
    #[arg(long)]
    pub yes: bool,
}
