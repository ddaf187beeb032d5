//! The flags of `braid migrate`.

use std::path::PathBuf;
use std::time::Duration;

use braid_command::security::{CertificateFlags, SecurityArgs};
use braid_proto::url::{Target, Url};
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
    /// Client addresses of the etcd that clients use
    #[arg(long, value_name = "URLS", value_delimiter = ',', global = true)]
    pub from: Vec<Target>,

    /// Client addresses of the new braid cluster
    #[arg(long, value_name = "URLS", value_delimiter = ',', global = true)]
    pub to: Vec<Target>,

    /// Authorities that sign the certificates of --from; the default is the machine's own list
    #[arg(long, value_name = "FILE", global = true)]
    pub from_cacert: Option<PathBuf>,

    /// Certificate to present to --from
    #[arg(long, value_name = "FILE", global = true, requires = "from_key")]
    pub from_cert: Option<PathBuf>,

    /// Key for --from-cert
    #[arg(long, value_name = "FILE", global = true, requires = "from_cert")]
    pub from_key: Option<PathBuf>,

    /// No client of etcd has a certificate with the common name root. With --from-cert, etcd is kept in sync only if you confirm this
    #[arg(long, global = true)]
    pub no_root_certificate: bool,

    /// Authorities that sign the certificates of --to; the default is the machine's own list
    #[arg(long, value_name = "FILE", global = true)]
    pub to_cacert: Option<PathBuf>,

    /// Certificate to present to --to
    #[arg(long, value_name = "FILE", global = true, requires = "to_key")]
    pub to_cert: Option<PathBuf>,

    /// Key for --to-cert
    #[arg(long, value_name = "FILE", global = true, requires = "to_cert")]
    pub to_key: Option<PathBuf>,

    /// User with the role root, if etcd has users; the new cluster gets the same users
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,

    /// The user's password; in BRAID_PASSWORD it does not show up in the process list
    #[arg(long, value_name = "PASSWORD", global = true, hide_env_values = true)]
    pub password: Option<String>,
}

impl SidesArgs {
    /// The old side.
    pub fn old_side(&self) -> ConnectionArgs {
        let flags = CertificateFlags { cacert: "--from-cacert", cert: "--from-cert", key: "--from-key" };
        self.side(&self.from, [&self.from_cacert, &self.from_cert, &self.from_key], flags)
    }

    /// The new side.
    pub fn new_side(&self) -> ConnectionArgs {
        let flags = CertificateFlags { cacert: "--to-cacert", cert: "--to-cert", key: "--to-key" };
        self.side(&self.to, [&self.to_cacert, &self.to_cert, &self.to_key], flags)
    }

    fn side(&self, endpoints: &[Target], files: [&Option<PathBuf>; 3], flags: CertificateFlags) -> ConnectionArgs {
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
    /// Copies etcd's data to the new cluster, and then every change until it is stopped. After a cut-over it keeps etcd in sync
    Follow {
        /// The folder for notes.
        #[command(flatten)]
        notes: NotesArgs,
        /// Addresses that serve /metrics
        #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
        listen_metrics_urls: Vec<Url>,
    },
    /// Makes etcd refuse writes for some seconds, copies the last changes, compares both sides, and opens the new cluster
    CutOver {
        /// The folder for notes.
        #[command(flatten)]
        notes: NotesArgs,
        /// Give up, and let etcd accept writes again, if they are refused for longer than this
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time)]
        at_most: Duration,
        /// Open the new cluster without etcd, all of whose members have stopped for good. What has not been copied yet is lost
        #[arg(long)]
        old_side_is_gone: bool,
    },
    /// Closes the new cluster, opens etcd, and confirms that nothing of the move is left there. If etcd is kept in sync, it gets all writes
    /// first
    Undo {
        /// The folder for notes.
        #[command(flatten)]
        notes: NotesArgs,
        /// If etcd is kept in sync: give up, and let the new cluster accept writes again, if they are refused for longer than this
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time)]
        at_most: Duration,
        /// Go back even if clients have written to the new cluster: etcd will not have those writes
        #[arg(long)]
        lose_writes: bool,
        /// Go back without asking the new cluster, all of whose servers have stopped for good
        #[arg(long)]
        new_side_is_gone: bool,
    },
}

/// Where a move keeps its notes.
#[derive(Args, Clone, Debug)]
pub struct NotesArgs {
    /// Folder for the notes of this move, the same for all its commands. At first it needs space for a snapshot of etcd
    #[arg(value_name = "FOLDER")]
    pub folder: PathBuf,
}
