//! The access lists of this process: for each kind of port, a list of allowed names and one of revoked certificates.

use std::net::IpAddr;

use braid_proto::pb::{Guard, GuardKind, Guards};
use braid_proto::url::Url;
use braid_tls::{AllowedCertNames, CertAccessLists, LoadError, TlsCredentials, TlsSettings};

use super::Security;

/// The kinds for names and for revoked certificates.
type PortGuardKinds = [GuardKind; 2];

pub const PEERS: PortGuardKinds = [GuardKind::PeerNames, GuardKind::PeerRevoked];
pub const CLIENTS: PortGuardKinds = [GuardKind::ClientNames, GuardKind::ClientRevoked];

/// Whether clients on other machines need TLS. A local plaintext listener beside one with TLS is usual, and intended.
pub fn needs_tls(urls: &[Url]) -> bool {
    let is_loopback = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    urls.iter().any(Url::has_tls)
        && urls.iter().all(|url| url.has_tls() || url.host() == "localhost" || is_loopback(url.host()))
}

/// The access lists that `settings` set in vain, because their port asks for no certificates.
pub fn ineffective(settings: &TlsSettings, has_tls: bool, [names, revoked]: PortGuardKinds) -> Vec<Guard> {
    if has_tls && settings.require_client_cert {
        return Vec::new();
    }
    let AllowedCertNames { common_names, hosts } = settings.allowed.clone();
    let names = Guard { kind: names.into(), common_names, hosts, ..Guard::default() };
    let revoked = settings.revoked.as_ref().map(|_| Guard { kind: revoked.into(), ..Guard::default() });
    Some(names).filter(|names| names.has_names() && !names.allows_all()).into_iter().chain(revoked).collect()
}

impl Security {
    /// The access lists in force, as this process reports them to others.
    pub fn guards(&self, with_revoked: bool) -> Guards {
        let mut lists = Vec::new();
        for (credentials, [names, revoked]) in self.checking() {
            let (settings, in_force) = (credentials.settings(), credentials.in_force());
            if !in_force.lists.allowed.is_empty() {
                let AllowedCertNames { mut common_names, hosts } = in_force.lists.allowed.clone();
                let is_inherited = settings.allowed.is_empty();
                // A member need not list itself, but those who inherit its list must accept it.
                if names == GuardKind::PeerNames && !is_inherited && hosts.is_empty() && common_names != ["*"] {
                    let own = credentials.own_name().filter(|own| !common_names.contains(own));
                    common_names.extend(own);
                }
                lists.push(Guard { kind: names.into(), is_inherited, common_names, hosts, ..Guard::default() });
            }
            if !in_force.lists.revoked.is_empty() {
                let sent = in_force.lists.revoked.iter().filter(|_| with_revoked);
                lists.push(Guard {
                    kind: revoked.into(),
                    is_inherited: settings.revoked.is_none(),
                    revoked: sent.map(|der| der.clone().into()).collect(),
                    digest: in_force.revoked_digest,
                    ..Guard::default()
                });
            }
        }
        let peers = self.peers.iter().flat_map(|_| PEERS);
        let clients = self.checking().filter(|(_, kinds)| *kinds == CLIENTS).flat_map(|_| CLIENTS);
        let clients = clients.chain(self.ineffective.iter().filter(|guard| guard.is_for_clients()).map(Guard::kind));
        // A port without a CA cannot inherit names. With `*`, that is intended.
        let open = self.clients.iter().map(|clients| clients.settings());
        let open = open.filter(|settings| !settings.require_client_cert && settings.allowed.is_empty());
        let clients = clients.chain(open.map(|_| GuardKind::ClientNames));
        let lacking = peers.chain(clients).filter(|kind| lists.iter().all(|guard| guard.kind() != *kind));
        let ports = [("client", &self.clients), ("peer", &self.peers)].into_iter();
        let refusals = ports.filter_map(|(port, credentials)| {
            Some(format!("{port} port, from {}", credentials.as_ref()?.recent_rejection()?))
        });
        Guards {
            lacking: lacking.map(Into::into).collect(),
            lists,
            is_tls_optional: self.plain_peers,
            refusals: refusals.collect(),
            reload_errors: self.all().flat_map(|credentials| credentials.reload_errors()).collect(),
            ineffective_flags: self.ineffective.iter().map(|guard| guard.flag().to_owned()).collect(),
        }
    }

    /// The kinds that the process could apply, and that its flags do not set.
    pub(super) fn inheritable(&self) -> Vec<GuardKind> {
        let unset = self.checking().flat_map(|(credentials, [names, revoked])| {
            let settings = credentials.settings();
            [settings.allowed.is_empty().then_some(names), settings.revoked.is_none().then_some(revoked)]
        });
        unset.flatten().collect()
    }

    /// Applies `guards` where the flags have none. See [`CertAccessLists::is_unconfirmed`].
    pub(super) fn inherit(&self, guards: &[Guard], is_unconfirmed: bool) -> Result<(), LoadError> {
        let of = |kind| guards.iter().find(|guard| guard.kind() == kind).cloned().unwrap_or_default();
        for (credentials, [names, revoked]) in self.checking() {
            let Guard { common_names, hosts, .. } = of(names);
            let revoked = of(revoked).revoked.into_iter().map(Vec::from).collect();
            credentials.inherit(CertAccessLists {
                allowed: AllowedCertNames { common_names, hosts },
                revoked,
                is_unconfirmed,
            })?;
        }
        self.report_certificates();
        Ok(())
    }

    /// The credentials to which access lists apply. A port that asks for no certificates accepts every caller.
    fn checking(&self) -> impl Iterator<Item = (&TlsCredentials, PortGuardKinds)> {
        let peers = self.peers.as_deref().filter(|peers| peers.settings().require_client_cert || !self.listens);
        let clients = self.clients.as_deref().filter(|clients| clients.settings().require_client_cert);
        peers.map(|peers| (peers, PEERS)).into_iter().chain(clients.map(|clients| (clients, CLIENTS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_plaintext_listener_leaves_lists_in_effect() {
        let beside_tls = |url: &str| needs_tls(&["https://0.0.0.0:1", url].map(|url| url.parse().unwrap()));
        assert!(["http://127.0.0.1:2", "http://[::1]:2", "http://localhost:2"].into_iter().all(beside_tls));
        assert!(!beside_tls("http://0.0.0.0:2"));
    }
}
