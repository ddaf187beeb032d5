//! How a new member finds the other members if `--initial-cluster` does not list them. The flags have etcd's names and meanings.

use std::path::PathBuf;

use braid_command::client::User;
use braid_command::security::{CertificateFlags, SecurityArgs};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::types::{Target, Time};

/// Where to find the other members.
#[derive(Args, Clone, Debug)]
pub struct DiscoveryArgs {
    /// Client addresses of a running etcd or braid in which the members of a new cluster find each other, instead of --initial-cluster
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub discovery_endpoints: Vec<Target>,

    /// Name of the new cluster there. /_etcd/registry/TOKEN/_config/size must contain its number of members
    #[arg(long, value_name = "TOKEN")]
    pub discovery_token: Option<String>,

    /// How long connecting to one of --discovery-endpoints may take; 0: no limit
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    pub discovery_dial_timeout: Time,

    /// How long a request to one of them may take; 0: no limit
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    pub discovery_request_timeout: Time,

    /// How often the connection is checked while this member waits for others; 0: never
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    pub discovery_keepalive_time: Time,

    /// How long the response to such a check may take; 0: 20s
    #[arg(long, value_name = "DURATION", default_value = "6s")]
    pub discovery_keepalive_timeout: Time,

    /// If false, --discovery-endpoints without http:// or https:// use TLS, as they also do if a certificate is given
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

    /// Authorities that sign the certificates of --discovery-endpoints; the default is the machine's own list
    #[arg(long, value_name = "FILE")]
    pub discovery_cacert: Option<PathBuf>,

    /// User there, if authentication is enabled; may be NAME:PASSWORD
    #[arg(long, value_name = "NAME", hide_env_values = true)]
    pub discovery_user: Option<String>,

    /// The user's password
    #[arg(long, value_name = "PASSWORD", hide_env_values = true)]
    pub discovery_password: Option<String>,

    /// Domain whose SRV records name the members, instead of --initial-cluster: _etcd-server-ssl._tcp.DOMAIN if they use TLS with each
    /// other, otherwise _etcd-server._tcp.DOMAIN
    #[arg(long, value_name = "DOMAIN")]
    pub discovery_srv: Option<String>,

    /// For several clusters in one domain: the records are _etcd-server-ssl-NAME._tcp.DOMAIN and so on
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
    pub fn user(&self, rights: &str) -> User {
        let user = User::new(self.discovery_user.as_deref(), self.discovery_password.as_deref(), rights);
        User { flag_prefix: "discovery-", ..user }
    }
}
