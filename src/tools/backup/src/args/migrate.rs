//! The flags of `braid migrate`.

use std::path::PathBuf;
use std::time::Duration;

use braid_command::security::{CertificateFlags, SecurityArgs};
use braid_proto::url::{EndpointArg, Url};
use clap::{Args, Subcommand};

use super::backup::{ConnectionArgs, time};

/// `braid migrate`.
#[derive(Args, Clone, Debug)]
pub struct MigrateArgs {
    /// Both clusters.
    #[command(flatten)]
    pub sides: SidesArgs,

    /// The command.
    #[command(subcommand)]
    pub command: MigrateCommand,
}

/// How to reach both clusters, and as which user.
#[derive(Args, Clone, Debug)]
pub struct SidesArgs {
    /// Client URLs of the source etcd cluster (the old side)
    #[arg(long, value_name = "URLS", value_delimiter = ',', global = true)]
    pub from: Vec<EndpointArg>,

    /// Client URLs of the target braid cluster (the new side)
    #[arg(long, value_name = "URLS", value_delimiter = ',', global = true)]
    pub to: Vec<EndpointArg>,

    /// CA bundle for verifying --from; defaults to the system's CAs
    #[arg(long, value_name = "FILE", global = true)]
    pub from_cacert: Option<PathBuf>,

    /// Certificate to present to --from
    #[arg(long, value_name = "FILE", global = true, requires = "from_key")]
    pub from_cert: Option<PathBuf>,

    /// Key for --from-cert
    #[arg(long, value_name = "FILE", global = true, requires = "from_cert")]
    pub from_key: Option<PathBuf>,

    /// Confirm that no etcd client has a certificate with the common name root; without this, a cut-over with --from-cert waits until etcd is stopped
    #[arg(long, global = true)]
    pub no_root_certificate: bool,

    /// CA bundle for verifying --to; defaults to the system's CAs
    #[arg(long, value_name = "FILE", global = true)]
    pub to_cacert: Option<PathBuf>,

    /// Certificate to present to --to
    #[arg(long, value_name = "FILE", global = true, requires = "to_key")]
    pub to_cert: Option<PathBuf>,

    /// Key for --to-cert
    #[arg(long, value_name = "FILE", global = true, requires = "to_cert")]
    pub to_key: Option<PathBuf>,

    /// User with the root role, if etcd has users; users are copied to the new cluster
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; use BRAID_PASSWORD to keep it out of the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,
}

impl SidesArgs {
    pub fn old_side(&self) -> ConnectionArgs {
        let flags = CertificateFlags { cacert: "--from-cacert", cert: "--from-cert", key: "--from-key" };
        self.side(&self.from, [&self.from_cacert, &self.from_cert, &self.from_key], flags)
    }

    pub fn new_side(&self) -> ConnectionArgs {
        let flags = CertificateFlags { cacert: "--to-cacert", cert: "--to-cert", key: "--to-key" };
        self.side(&self.to, [&self.to_cacert, &self.to_cert, &self.to_key], flags)
    }

    fn side(&self, endpoints: &[EndpointArg], files: [&Option<PathBuf>; 3], flags: CertificateFlags) -> ConnectionArgs {
        let [cacert, cert, cert_key] = files.map(Clone::clone);
        // As if --insecure-transport were not given: an address without a scheme uses TLS only if there is a certificate.
        let security =
            SecurityArgs { cacert, cert, cert_key, insecure_transport: true, flags, ..SecurityArgs::default() };
        let (user, password) = (self.user.clone(), self.password.clone());
        ConnectionArgs { endpoints: endpoints.to_vec(), security, user, password }
    }
}

/// The steps of a move.
#[derive(Subcommand, Clone, Debug)]
pub enum MigrateCommand {
    /// Copies etcd's data to the new cluster, then replicates changes until stopped. After a cut-over, keeps etcd in sync
    Follow {
        /// The state directory.
        #[command(flatten)]
        state_dir: StateDirArgs,
        /// Addresses that serve /metrics
        #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
        listen_metrics_urls: Vec<Url>,
    },
    /// Switches writes to the new cluster; may lose writes with --old-side-is-gone. Compares all keys, then briefly blocks writes to etcd
    /// to copy and compare the last changes. If etcd would still renew leases, waits until you have stopped it
    CutOver {
        /// The state directory.
        #[command(flatten)]
        state_dir: StateDirArgs,
        /// Abort and re-enable writes on etcd if they are blocked for longer than this
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time)]
        at_most: Duration,
        /// Loses all changes not yet copied: cut over without etcd, whose members have all stopped. Loses nothing after a cut-over has asked
        /// you to stop etcd
        #[arg(long)]
        old_side_is_gone: bool,
    },
    /// Switches writes back to etcd; may lose writes with --lose-writes or --new-side-is-gone. If etcd is kept in sync, it receives all
    /// writes first. Verifies that no migration state remains in etcd
    Undo {
        /// The state directory.
        #[command(flatten)]
        state_dir: StateDirArgs,
        /// If etcd is kept in sync: abort and re-enable writes on the new cluster if they are blocked for longer than this
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time)]
        at_most: Duration,
        /// Loses writes: roll back even if the new cluster has writes that etcd lacks. Ends all leases
        #[arg(long)]
        lose_writes: bool,
        /// May lose writes: roll back without the new cluster, whose servers have all stopped permanently. Ends all leases
        #[arg(long)]
        new_side_is_gone: bool,
    },
}

/// Where a move keeps its notes.
#[derive(Args, Clone, Debug)]
pub struct StateDirArgs {
    /// State directory of this migration, shared by all its commands. Initially needs space for an etcd snapshot
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
}
