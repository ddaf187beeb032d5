//! The flags of each role.

use std::path::PathBuf;

use clap::Args;

use super::compaction::CompactionArgs;
use super::groups::{ClientArgs, LabelArgs, MemberArgs, ProcessArgs, StorageArgs};
use super::replica_check::ReplicaCheckArgs;
use super::security::PeerTlsArgs;
use super::types::{KeyArg, Url, host, process_name};

/// `braid server`.
#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    #[command(flatten)]
    pub process: ProcessArgs,
    #[command(flatten)]
    pub member: MemberArgs,
    #[command(flatten)]
    pub compaction: CompactionArgs,
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
    #[command(flatten)]
    pub client: ClientArgs,
    #[command(flatten)]
    pub storage: StorageArgs,
    #[command(flatten)]
    pub labels: LabelArgs,
}

/// `braid placement`.
#[derive(Args, Clone, Debug)]
pub struct PlacementArgs {
    #[command(flatten)]
    pub process: ProcessArgs,
    #[command(flatten)]
    pub member: MemberArgs,
    #[command(flatten)]
    pub compaction: CompactionArgs,
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
}

/// `braid store`.
#[derive(Args, Clone, Debug)]
pub struct StoreArgs {
    #[command(flatten)]
    pub process: ProcessArgs,

    /// This store's name, unique in the cluster
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = process_name)]
    pub name: String,

    /// Path to the data directory; defaults to NAME.braid
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// The --listen-peer-urls of one or more servers or placement members
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub placement_endpoints: Vec<Url>,

    /// URLs to listen on for peer traffic; defaults to the local address that routes to the placement driver, with the first free port of
    /// 2380, 2390, ...
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub listen_peer_urls: Vec<Url>,

    /// Peer URL to advertise to the cluster; defaults to --listen-peer-urls
    #[arg(long, alias = "initial-advertise-peer-urls", value_name = "URL", value_delimiter = ',')]
    pub advertise_peer_urls: Vec<Url>,

    #[command(flatten)]
    pub tls: PeerTlsArgs,
    #[command(flatten)]
    pub storage: StorageArgs,
    #[command(flatten)]
    pub labels: LabelArgs,
}

/// `braid proxy`.
#[derive(Args, Clone, Debug)]
pub struct ProxyArgs {
    #[command(flatten)]
    pub process: ProcessArgs,

    /// This proxy's name in the member list
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = process_name)]
    pub name: String,

    /// The --listen-peer-urls of one or more servers or placement members
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub placement_endpoints: Vec<Url>,

    #[command(flatten)]
    pub tls: PeerTlsArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// `braid certificates`.
#[derive(Args, Clone, Debug)]
pub struct CertificatesArgs {
    /// Directory for the CA (ca.pem) and the certificates that it signs
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,

    /// Common name and file name of the certificate; for a client, its user name
    #[arg(long, value_name = "NAME")]
    pub name: String,

    /// Host names and IP addresses of the server; defaults to those of the certificate being replaced. Not needed for clients
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = host)]
    pub hosts: Vec<String>,

    /// Validity period in days
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub days: u16,
}

/// `braid dev`. Its defaults for logs and the client address are set in [`super::command`].
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    #[command(flatten)]
    pub process: ProcessArgs,

    /// Path to the cluster's data directory
    #[arg(long, value_name = "DIR", default_value = "braid-dev-data")]
    pub data_dir: PathBuf,

    /// Number of stores; with three or more, every region has three replicas
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub stores: Option<u32>,

    /// Number of regions in a new cluster, split evenly over printable ASCII keys
    #[arg(long, alias = "initial-regions", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub regions: Option<u32>,

    /// Keys at which to pre-split a new cluster, instead of --regions; escape bytes as \xNN
    #[arg(long, alias = "initial-split-keys", value_name = "KEYS", value_delimiter = ',', value_parser = KeyArg::entry)]
    pub split_keys: Vec<KeyArg>,

    #[command(flatten)]
    pub compaction: CompactionArgs,
    #[command(flatten)]
    pub replica_check: ReplicaCheckArgs,
    #[command(flatten)]
    pub client: ClientArgs,
    #[command(flatten)]
    pub storage: StorageArgs,
}
