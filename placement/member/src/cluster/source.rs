//! How a member of a new cluster knows the others: by its flags, or because they find each other.

use thiserror::Error;

use crate::MemberSettings;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoverySource<'a> {
    /// `--initial-cluster` lists them, or there are none.
    Flags,
    /// They register in a running etcd or braid.
    Registry {
        /// The name of the new cluster there.
        token: &'a str,
    },
    /// SRV records in DNS name them.
    Records {
        domain: &'a str,
        /// The name of the cluster in them.
        service: Option<&'a str>,
    },
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum DiscoverySourceError {
    #[error("{0} and {1} both define the members; specify only one")]
    Both(&'static str, &'static str),
    #[error("{given} requires {missing}; specify both or neither")]
    Half { given: &'static str, missing: &'static str },
}

const LISTED: &str = "--initial-cluster";
const ENDPOINTS: &str = "--discovery-endpoints";
const TOKEN: &str = "--discovery-token";
const RECORDS: &str = "--discovery-srv";
const SERVICE: &str = "--discovery-srv-name";

impl<'a> DiscoverySource<'a> {
    /// Reads the flags of a placement member.
    pub fn of(settings: &'a MemberSettings) -> Result<Self, DiscoverySourceError> {
        let half = |given, missing| Err(DiscoverySourceError::Half { given, missing });
        let registry = match (&settings.discovery_token, settings.has_discovery_endpoints) {
            (Some(token), true) => Some(Self::Registry { token }),
            (Some(_), false) => return half(TOKEN, ENDPOINTS),
            (None, true) => return half(ENDPOINTS, TOKEN),
            (None, false) => None,
        };
        let service = settings.discovery_srv_name.as_deref();
        let records = match (&settings.discovery_srv, service) {
            (Some(domain), service) => Some(Self::Records { domain, service }),
            (None, Some(_)) => return half(SERVICE, RECORDS),
            (None, None) => None,
        };
        match (settings.initial_cluster.is_some(), registry, records) {
            (true, Some(_), _) => Err(DiscoverySourceError::Both(LISTED, ENDPOINTS)),
            (true, _, Some(_)) => Err(DiscoverySourceError::Both(LISTED, RECORDS)),
            (_, Some(_), Some(_)) => Err(DiscoverySourceError::Both(ENDPOINTS, RECORDS)),
            (_, registry, records) => Ok(registry.or(records).unwrap_or(Self::Flags)),
        }
    }
}
