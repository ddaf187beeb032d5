//! The flags of `braid admin`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, Subcommand};

pub mod duration;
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

    /// Seconds to wait for a response
    #[arg(long, value_name = "SECONDS", default_value_t = 10, global = true, value_parser = seconds::<3600>)]
    pub command_timeout: u64,

    /// User with the role braid-admin or root, if authentication is enabled; may be NAME:PASSWORD
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; in BRAID_PASSWORD it does not show up in the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,
}

impl WayArgs {
    /// Name and password of the user, if given.
    pub fn login(&self) -> Option<(&str, &str)> {
        login(self.user.as_deref(), self.password.as_deref())
    }

    /// How long to wait for a response.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.command_timeout)
    }
}

/// Name and password of a user. As in etcdctl, the first flag may contain both.
pub fn login<'a>(user: Option<&'a str>, password: Option<&'a str>) -> Option<(&'a str, &'a str)> {
    let user = user?;
    Some(match password {
        Some(password) => (user, password),
        None => user.split_once(':').unwrap_or((user, "")),
    })
}

/// Names of the certificate flags, for error messages.
#[derive(Clone, Copy, Debug)]
pub struct CertificateFlags {
    /// Authorities.
    pub cacert: &'static str,
    /// The client's certificate.
    pub cert: &'static str,
    /// Its key.
    pub key: &'static str,
}

impl Default for CertificateFlags {
    fn default() -> Self {
        Self { cacert: "--cacert", cert: "--cert", key: "--key" }
    }
}

/// Certificates, with etcdctl's flags.
#[derive(Args, Clone, Debug, Default)]
pub struct SecurityArgs {
    /// Authorities that sign the endpoints' certificates; the default is the machine's own list
    #[arg(long, value_name = "FILE", global = true)]
    pub cacert: Option<PathBuf>,

    /// Certificate to present to endpoints
    #[arg(long, value_name = "FILE", global = true)]
    pub cert: Option<PathBuf>,

    /// Key for --cert; goes before the command, because some commands have another --key
    #[arg(long = "key", value_name = "FILE")]
    pub cert_key: Option<PathBuf>,

    /// Do not verify the endpoints' certificates; for tests only
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure_skip_tls_verify: bool,

    /// If false, endpoints without http:// or https:// use TLS, as they also do if a certificate is given
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure_transport: bool,

    /// The names of these flags. Some commands have others.
    #[arg(skip)]
    pub flags: CertificateFlags,
}

impl SecurityArgs {
    /// Whether endpoints without a scheme use TLS.
    pub fn wants_tls(&self) -> bool {
        !self.insecure_transport
            || self.insecure_skip_tls_verify
            || [&self.cacert, &self.cert, &self.cert_key].into_iter().any(Option::is_some)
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
        /// Seconds after which to give up
        #[arg(long, value_name = "SECONDS", default_value_t = 3600, conflicts_with = "status", value_parser = seconds::<{ u64::MAX }>)]
        timeout: u64,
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
    /// Seconds after which --wait gives up; the change continues
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, requires = "wait", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: u64,
}

impl Wait {
    /// How long to follow.
    pub fn time_limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

/// Whether to ask for confirmation.
#[derive(Args, Clone, Copy, Debug)]
pub struct Yes {
    /// Do not ask for confirmation; required without a terminal
    #[arg(long)]
    pub yes: bool,
}
