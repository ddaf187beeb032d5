//! How a new member finds the other members if `--initial-cluster` does not list them. The flags have etcd's names and meanings.

use std::path::PathBuf;

use braid_command::client::ClientUser;
use braid_command::security::{CertificateFlags, SecurityArgs};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::types::{DurationFlag, EndpointArg};

/// Where to find the other members.
#[derive(Args, Clone, Debug)]
pub struct DiscoveryArgs {
    /// Client URLs of the discovery service (a running etcd or braid) that bootstraps a new cluster, instead of --initial-cluster
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub discovery_endpoints: Vec<EndpointArg>,

    /// Name of the new cluster in the discovery service. /_etcd/registry/TOKEN/_config/size must contain its member count
    #[arg(long, value_name = "TOKEN")]
    pub discovery_token: Option<String>,

    /// Dial timeout for each discovery endpoint; 0: no timeout
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    pub discovery_dial_timeout: DurationFlag,

    /// Timeout for discovery requests; 0: no timeout
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    pub discovery_request_timeout: DurationFlag,

    /// Keepalive interval of the discovery connection while waiting for other members; 0: disabled
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    pub discovery_keepalive_time: DurationFlag,

    /// Keepalive timeout of the discovery connection; 0: 20s
    #[arg(long, value_name = "DURATION", default_value = "6s")]
    pub discovery_keepalive_timeout: DurationFlag,

    /// If false, use TLS for --discovery-endpoints without a scheme; specifying a certificate has the same effect
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub discovery_insecure_transport: bool,

    /// Do not verify the certificates of --discovery-endpoints; for tests only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub discovery_insecure_skip_tls_verify: bool,

    /// Certificate to present to --discovery-endpoints
    #[arg(long, value_name = "FILE")]
    pub discovery_cert: Option<PathBuf>,

    /// Key for --discovery-cert
    #[arg(long, value_name = "FILE")]
    pub discovery_key: Option<PathBuf>,

    /// CA bundle for verifying --discovery-endpoints; defaults to the system's CAs
    #[arg(long, value_name = "FILE")]
    pub discovery_cacert: Option<PathBuf>,

    /// User for the discovery service, if it requires authentication: NAME or NAME:PASSWORD
    #[arg(long, value_name = "NAME", hide_env_values = true)]
    pub discovery_user: Option<String>,

    /// Password for --discovery-user
    #[arg(long, value_name = "PASSWORD", hide_env_values = true)]
    pub discovery_password: Option<String>,

    /// Domain whose SRV records list the members, instead of --initial-cluster: _etcd-server-ssl._tcp.DOMAIN with peer TLS, otherwise
    /// _etcd-server._tcp.DOMAIN
    #[arg(long, value_name = "DOMAIN")]
    pub discovery_srv: Option<String>,

    /// SRV name suffix that distinguishes clusters in one domain, as in _etcd-server-ssl-NAME._tcp.DOMAIN
    #[arg(long, value_name = "NAME")]
    pub discovery_srv_name: Option<String>,
}

impl DiscoveryArgs {
    /// The certificates for `--discovery-endpoints`.
    pub fn security(&self) -> SecurityArgs {
        SecurityArgs {
            cacert: self.discovery_cacert.clone(),
            cert: self.discovery_cert.clone(),
            cert_key: self.discovery_key.clone(),
            insecure_skip_tls_verify: self.discovery_insecure_skip_tls_verify,
            insecure_transport: self.discovery_insecure_transport,
            flags: CertificateFlags { cacert: "--discovery-cacert", cert: "--discovery-cert", key: "--discovery-key" },
        }
    }

    /// The user there, who needs `rights`.
    pub fn user(&self, rights: &str) -> ClientUser {
        let user = ClientUser::new(self.discovery_user.as_deref(), self.discovery_password.as_deref(), rights);
        ClientUser { flag_prefix: "discovery-", ..user }
    }
}
