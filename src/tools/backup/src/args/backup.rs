//! The flags of `braid backup`, and those with which `backup` and `restore` reach a cluster.

use std::time::Duration;

use braid_archive::name::BackupName;
use braid_command::client::{ClientUser, CommandClient};
use braid_command::duration::duration;
use braid_command::security::SecurityArgs;
use braid_proto::byte_size;
use braid_proto::url::{EndpointArg, Url};
use clap::{Args, Subcommand, ValueEnum};

/// Time limit for connecting to an endpoint.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an unresponsive connection is probed, and how long to wait for the response.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Receive windows of HTTP/2. With the default of 64 KiB, each page would take dozens of round trips.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// `braid backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// The cluster.
    #[command(flatten)]
    pub connection: ConnectionArgs,

    /// The command.
    #[command(subcommand)]
    pub command: BackupCommand,
}

/// How to reach a cluster, and as which user.
#[derive(Args, Clone, Debug)]
pub struct ConnectionArgs {
    /// Client URLs of the cluster; unresponsive ones are skipped
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://127.0.0.1:2379", global = true)]
    pub endpoints: Vec<EndpointArg>,

    /// Certificates.
    #[command(flatten)]
    pub security: SecurityArgs,

    /// User with the root role, if authentication is enabled; may be NAME:PASSWORD
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; use BRAID_PASSWORD to keep it out of the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,
}

impl ConnectionArgs {
    /// A client of a braid cluster whose version it checks. Dials nothing yet.
    pub(crate) fn client(&self) -> anyhow::Result<CommandClient> {
        Ok(self.etcd_client()?.checking_versions())
    }

    /// A client for long-running work with any server that has etcd's API. Dials nothing yet.
    pub(crate) fn etcd_client(&self) -> anyhow::Result<CommandClient> {
        let user = ClientUser::new(self.user.as_deref(), self.password.as_deref(), "the role root");
        CommandClient::open(&self.endpoints, &self.security, user, |endpoint| {
            let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).keep_alive_while_idle(true);
            let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
            endpoint.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW)
        })
    }
}

/// The commands of `braid backup`. DEST is a folder, or `s3://bucket/prefix`.
#[derive(Subcommand, Clone, Debug)]
pub enum BackupCommand {
    /// Creates an incremental backup, or a full one if none exists; resumes an interrupted backup
    Create {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
        /// Create a new full backup, even if complete or interrupted backups exist
        #[arg(long)]
        full: bool,
        /// Store no hash of the keys in a full backup; verify --level hash then has nothing to compare with
        #[arg(long)]
        no_hash: bool,
        /// When the next run is due, such as 2h: the cluster holds history for it until then, and braid admin health warns afterwards
        #[arg(long, value_name = "TIME", value_parser = time)]
        next_within: Option<Duration>,
        /// How fast it reads.
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Backs up changes continuously until stopped
    Follow {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
        /// Interval between backups
        #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
        every: Duration,
        /// How fast it reads.
        #[command(flatten)]
        pace: PaceArgs,
        /// Addresses that serve /metrics
        #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
        listen_metrics_urls: Vec<Url>,
    },
    /// Lists backups and the time range available for point-in-time restore
    List {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
        /// Print one tab-separated line per backup, for scripts
        #[arg(long)]
        simple: bool,
    },
    /// Checks backups without restoring them; exits with 1 if one is incomplete or damaged
    Verify {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
        /// Verification level
        #[arg(long, value_enum, default_value_t = VerifyLevel::Checksums)]
        level: VerifyLevel,
        /// Skip everything before this position, as shown in the progress of an interrupted run
        #[arg(long, value_name = "CLUSTER/BACKUP[/FILE]", value_parser = position)]
        resume_from: Option<VerifyPosition>,
    },
    /// Releases the history held for DEST and clears its overdue warnings, also on a standby, until the next run there; deletes no backups
    Forget {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
    },
    /// Permanently deletes old backups, except those that a retained backup depends on
    Prune {
        /// Directory or bucket
        #[command(flatten)]
        dest: DestArgs,
        /// Minimum number of full backups to keep, with all later incremental backups
        #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        keep: u32,
        /// Keep the backups needed to restore any point in this period, such as 30d; if unset, only --keep applies
        #[arg(long, value_name = "TIME", value_parser = time)]
        older_than: Option<Duration>,
        /// Only list what would be deleted
        #[arg(long)]
        dry_run: bool,
    },
}

/// Where backups are.
#[derive(Args, Clone, Debug)]
pub struct DestArgs {
    /// A directory, or s3://bucket/prefix with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL
    #[arg(value_name = "DEST")]
    pub dest: String,
}

/// How fast to read.
#[derive(Args, Clone, Copy, Debug)]
pub struct PaceArgs {
    /// Maximum bytes per second to read from the cluster, such as 100MB; unlimited by default
    #[arg(long, value_name = "BYTES", value_parser = rate)]
    pub rate: Option<u64>,
}

/// How thoroughly to check a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum VerifyLevel {
    /// Check that all files exist and have the expected sizes
    Files,
    /// Also read all files and verify their checksums
    Checksums,
    /// Also compare the keys of full backups with the hash that they had in the cluster
    Hash,
}

/// Where `braid backup verify` resumes.
#[derive(Clone, Debug)]
pub struct VerifyPosition {
    /// The first backup to check.
    pub backup: BackupName,
    /// The first of its files to read.
    pub file: Option<String>,
}

fn position(text: &str) -> Result<VerifyPosition, String> {
    let mut words = text.splitn(3, '/');
    let backup = words.next().zip(words.next()).and_then(|(cluster, dir)| BackupName::parse(cluster, dir));
    let backup = backup.ok_or("expected a position such as 619ae9db3c334798/20261230T090529Z-4-full")?;
    Ok(VerifyPosition { backup, file: words.next().map(str::to_owned) })
}

fn rate(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    match byte_size::parse(size).ok_or_else(|| format!("{text:?} is not a number of bytes such as 100MB"))? {
        // People who write everything in lower case mean bytes.
        _ if size.trim_end().ends_with('b') && size.contains(char::is_uppercase) => {
            Err("a small b means bits; specify bytes, such as 100MB".to_owned())
        }
        ..100_000 => Err("the rate is too low; specify at least 100KB".to_owned()),
        bytes => Ok(bytes),
    }
}

/// A duration as in other flags, or a number of days.
pub fn time(text: &str) -> Result<Duration, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let time = days.map(|days| Duration::from_secs(86_400 * u64::from(days))).or_else(|| duration(text));
    time.filter(|time| *time >= Duration::from_secs(1))
        .ok_or_else(|| format!("{text:?} is not a duration such as 5s, 12h or 30d"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_times_are_read_as_people_write_them() {
        assert_eq!(rate("100MB"), Ok(100_000_000));
        assert_eq!(rate("100 MiB/s"), Ok(100 << 20));
        assert_eq!(rate("5000000"), Ok(5_000_000));
        assert_eq!(rate("1.5GB"), Ok(1_500_000_000));
        assert_eq!(rate("100mb"), rate("100MB"));
        for wrong in ["", "fast", "100Mb/s", "1 Gib", "100XB", "1", "99999999999999999999"] {
            assert!(rate(wrong).is_err(), "{wrong}");
        }
        assert_eq!(time("30d"), Ok(Duration::from_secs(30 * 86_400)));
        assert_eq!(time("1h30m"), Ok(Duration::from_secs(5_400)));
        assert!(time("0s").is_err() && time("soon").is_err());
    }
}
