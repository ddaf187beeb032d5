//! Flags for TLS, with etcd's names and meanings.

use std::path::PathBuf;

use braid_proto::typed::entry;
use braid_tls::Version;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::etcd::Remark;

/// TLS settings for every port.
#[derive(Args, Clone, Debug)]
pub struct ProtocolArgs {
    /// Oldest accepted version of TLS: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION")]
    pub tls_min_version: Option<Version>,

    /// Newest accepted version of TLS
    #[arg(long, value_name = "VERSION")]
    pub tls_max_version: Option<Version>,

    /// Cipher suites for TLS 1.2, by their registered names; the default is all that braid has
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = entry)]
    pub cipher_suites: Vec<String>,

    /// Years for which certificates of --auto-tls and --peer-auto-tls are valid
    #[arg(long, value_name = "YEARS", default_value_t = 1, value_parser = super::types::count)]
    pub self_signed_cert_validity: u32,
}

/// Cipher suites that etcd accepts and braid does not have, because they should no longer be used.
const OLD_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

impl ProtocolArgs {
    /// Removes the suites that braid does not have, if others remain: those are still among the allowed ones.
    pub fn leave_out_old_suites(&mut self) -> Option<Remark> {
        let is_old = |suite: &String| OLD_SUITES.contains(&suite.as_str());
        let (old, good): (Vec<_>, Vec<_>) = self.cipher_suites.iter().cloned().partition(is_old);
        if old.is_empty() || good.is_empty() {
            return None;
        }
        self.cipher_suites = good;
        Some(Remark::warning(format!(
            "--cipher-suites: braid does not have these old suites, and ignores them: {}",
            old.join(", ")
        )))
    }
}

/// The certificate of the client port, and which clients are served.
#[derive(Args, Clone, Debug)]
pub struct ClientTlsArgs {
    /// Certificate of the client port, for its https:// addresses
    #[arg(long, value_name = "FILE")]
    pub cert_file: Option<PathBuf>,

    /// Key for --cert-file
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,

    /// Authorities that sign certificates of clients; with it, clients must present one
    #[arg(long, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,

    /// Serve only clients that present a certificate; its common name is the client's user
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub client_cert_auth: bool,

    /// Revoked client certificates (a revocation list)
    #[arg(long, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,

    /// Serve only clients whose certificate has one of these common names; * allows all
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = entry)]
    pub client_cert_allowed_cn: Vec<String>,

    /// Serve only clients whose certificate is for one of these hosts
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = entry)]
    pub client_cert_allowed_hostname: Vec<String>,

    /// Create a certificate for the client port at each start, if --cert-file names none
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub auto_tls: bool,
}

/// The certificate for connections within the cluster, and which processes are accepted.
#[derive(Args, Clone, Debug)]
pub struct PeerTlsArgs {
    /// Certificate for connections to other processes of the cluster, if their addresses are https://
    #[arg(long, value_name = "FILE")]
    pub peer_cert_file: Option<PathBuf>,

    /// Key for --peer-cert-file
    #[arg(long, value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,

    /// A different certificate for outgoing connections
    #[arg(long, value_name = "FILE")]
    pub peer_client_cert_file: Option<PathBuf>,

    /// Key for --peer-client-cert-file
    #[arg(long, value_name = "FILE")]
    pub peer_client_key_file: Option<PathBuf>,

    /// Authorities that sign certificates of the cluster's processes; with it, all must present one
    #[arg(long, value_name = "FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,

    /// Accept only processes that present a certificate
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub peer_client_cert_auth: bool,

    /// Revoked certificates of processes (a revocation list)
    #[arg(long, value_name = "FILE")]
    pub peer_crl_file: Option<PathBuf>,

    /// Accept only processes whose certificate has one of these common names; * allows all
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = entry)]
    pub peer_cert_allowed_cn: Vec<String>,

    /// Accept only processes whose certificate is for one of these hosts
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = entry)]
    pub peer_cert_allowed_hostname: Vec<String>,

    /// Create a certificate at each start, if --peer-cert-file names none: encrypts connections, but lets anybody connect
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub peer_auto_tls: bool,

    /// Also accept processes without TLS, while a cluster changes from http:// to https:// between its processes, or back
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub peer_tls_optional: bool,
}
