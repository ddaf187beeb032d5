//! Accessors of an *access list*: a list of allowed certificate names or of revoked certificates. The admin API's message for one is
//! [`Guard`], and a data directory keeps them in the file `guards`. Those two names are public, and stay.

use crate::pb::{Guard, GuardKind};

impl Guard {
    pub fn flag(&self) -> &'static str {
        match (self.kind(), self.hosts.is_empty()) {
            (GuardKind::PeerNames, true) => "--peer-cert-allowed-cn",
            (GuardKind::PeerNames, false) => "--peer-cert-allowed-hostname",
            (GuardKind::PeerRevoked, _) => "--peer-crl-file",
            (GuardKind::ClientNames, true) => "--client-cert-allowed-cn",
            (GuardKind::ClientNames, false) => "--client-cert-allowed-hostname",
            (GuardKind::ClientRevoked, _) => "--client-crl-file",
        }
    }

    pub fn is_for_clients(&self) -> bool {
        matches!(self.kind(), GuardKind::ClientNames | GuardKind::ClientRevoked)
    }

    /// Whether it is the wildcard, which allows every name.
    pub fn allows_all(&self) -> bool {
        self.common_names == ["*"]
    }

    /// Whether it has allowed names, and not revocation lists.
    pub fn has_names(&self) -> bool {
        !self.common_names.is_empty() || !self.hosts.is_empty()
    }
}
