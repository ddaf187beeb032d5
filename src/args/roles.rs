//! The flags of each role.

use std::path::PathBuf;

use clap::Args;

use super::compaction::CompactionArgs;
use super::groups::{ClientArgs, LabelArgs, MemberArgs, ProcessArgs, StorageArgs};
use super::replica_check::ReplicaCheckArgs;
use super::security::PeerTlsArgs;
use super::types::{Key, Url, host};

/// `braid server`.
#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    /// The settings of every process.
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The placement member, and the name and address of the store.
    #[command(flatten)]
    pub member: MemberArgs,
    /// Automatic compaction.
    #[command(flatten)]
    pub compaction: CompactionArgs,
    /// Comparing replicas.
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
    /// The proxy.
    #[command(flatten)]
    pub client: ClientArgs,
    /// The store.
    #[command(flatten)]
    pub storage: StorageArgs,
    /// Where the store is.
    #[command(flatten)]
    pub labels: LabelArgs,
}

/// `braid placement`.
#[derive(Args, Clone, Debug)]
pub struct PlacementArgs {
    /// The settings of every process.
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The placement member.
    #[command(flatten)]
    pub member: MemberArgs,
    /// Automatic compaction.
    #[command(flatten)]
    pub compaction: CompactionArgs,
    /// Comparing replicas.
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
}

/// `braid store`.
#[derive(Args, Clone, Debug)]
pub struct StoreArgs {
    /// The settings of every process.
    #[command(flatten)]
    pub process: ProcessArgs,

    /// This store's name, unique in the cluster
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,

    /// Folder for everything that this process stores; the default is NAME.braid
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// The --listen-peer-urls of one or more servers or placement members
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub placement_endpoints: Vec<Url>,

    /// Addresses for other processes of the cluster; the default is this machine's address towards placement, with the
    /// first free port of 2380, 2390, ...
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub listen_peer_urls: Vec<Url>,

    /// Address at which other processes of the cluster reach this one; the default is --listen-peer-urls
    #[arg(long, alias = "initial-advertise-peer-urls", value_name = "URL", value_delimiter = ',')]
    pub advertise_peer_urls: Vec<Url>,

    /// Certificates.
    #[command(flatten)]
    pub tls: PeerTlsArgs,
    /// The data.
    #[command(flatten)]
    pub storage: StorageArgs,
    /// Where the store is.
    #[command(flatten)]
    pub labels: LabelArgs,
}

/// `braid proxy`.
#[derive(Args, Clone, Debug)]
pub struct ProxyArgs {
    /// The settings of every process.
    #[command(flatten)]
    pub process: ProcessArgs,

    /// This proxy's name in the member list
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,

    /// The --listen-peer-urls of one or more servers or placement members
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub placement_endpoints: Vec<Url>,

    /// Certificates for connections to the other processes.
    #[command(flatten)]
    pub tls: PeerTlsArgs,
    /// The clients.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// `braid certificates`.
#[derive(Args, Clone, Debug)]
pub struct CertificatesArgs {
    /// Folder for the authority (ca.pem) and the certificates that it signs
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,

    /// Common name of the certificate, and name of its files; for a client, its user
    #[arg(long, value_name = "NAME")]
    pub name: String,

    /// Host names and addresses of the server; the default is those of the certificate that is replaced. Clients need none
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = host)]
    pub hosts: Vec<String>,

    /// Days for which it is valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub days: u16,
}

/// `braid dev`. Its defaults for logs and the client address are set in [`super::command`].
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    /// The settings of every process.
    #[command(flatten)]
    pub process: ProcessArgs,

    /// Folder for everything that the cluster stores
    #[arg(long, value_name = "DIR", default_value = "braid-dev-data")]
    pub data_dir: PathBuf,

    /// Stores in the process; with three or more, every region has three replicas
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub stores: Option<u32>,

    /// Number of regions in an empty folder, split evenly over keys of printable ASCII
    #[arg(long, alias = "initial-regions", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub regions: Option<u32>,

    /// Keys at which an empty folder is split into regions, instead of --regions; \xNN for other bytes
    #[arg(long, alias = "initial-split-keys", value_name = "KEYS", value_delimiter = ',', value_parser = Key::entry)]
    pub split_keys: Vec<Key>,

    /// Automatic compaction.
    #[command(flatten)]
    pub compaction: CompactionArgs,
    /// Comparing replicas.
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
    /// The proxy.
    #[command(flatten)]
    pub client: ClientArgs,
    /// The stores.
    #[command(flatten)]
    pub storage: StorageArgs,
}
