//! TLS for the process: validates the flags, loads the certificates, and reloads them when they change.
//!
//! | URLs | Certificates | The process |
//! |---|---|---|
//! | `http://` | none | uses no TLS |
//! | `http://` | some | does not start |
//! | `https://` | none | does not start |
//! | `https://` | some | uses TLS |
//!
//! Clients can be served on both kinds of addresses. Between processes of a cluster, either all addresses use TLS or none do, because a
//! single one without TLS would bypass all certificates. Only while a running cluster is being switched do they accept both on the same
//! address (`--peer-tls-optional`).
//!
//! Lists of allowed names and of revoked certificates are its [`access_lists`]. A process that joins without them takes those of the
//! members ([`inheritance`]).
//!
//! While authentication is enabled, a peer without a verified certificate needs the cluster's credential ([`credential_guard`]).

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use braid_common::peer_credential;
use braid_proto::pb::{CertificateStatus, ClientBound, Guard};
use braid_proto::{cert_expiry, limits_reached};
use braid_tls::{
    Acceptor, AllowedCertNames, Callers, Dialler, LoadError, LoadedCertFile, Protocol, ProtocolError, TlsCredentials,
    TlsFile, TlsIdentity, TlsSettings,
};
use braid_world::world;
use tracing::{error, warn};

use crate::args::groups::{ClientArgs, ProcessArgs};
use crate::args::security::{ClientTlsArgs, PeerTlsArgs, ProtocolArgs};
use crate::args::types::Url;
use crate::listen::{BoundPorts, ListenError, PeerDialler};

mod access_lists;
pub mod credential_fetch;
pub mod credential_guard;
pub mod inheritance;

/// Pause between two checks of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Days per year, for the validity of self-signed certificates.
const YEAR_DAYS: i64 = 365;

/// Flags about certificates that contradict each other.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    #[error("{url} uses TLS, which needs a certificate: specify {certificate} and {key}, or {own}")]
    NoCertificate { url: Url, certificate: &'static str, key: &'static str, own: &'static str },
    #[error("{given} needs {missing}")]
    Half { given: &'static str, missing: &'static str },
    #[error("{one} and {other} cannot be used together; remove one of them")]
    Both { one: &'static str, other: &'static str },
    #[error("peer URLs must either all use TLS or all be plaintext, but {tls} uses TLS and {plain} does not")]
    Mixed { tls: Url, plain: Url },
    #[error(
        "{flag} has no effect, because {urls} has no https:// URL, so the traffic would be neither encrypted nor authenticated: use https://, or remove the flag"
    )]
    Unused { flag: &'static str, urls: &'static str },
    #[error("{flag} needs {authorities}, because a certificate from any public CA would be accepted otherwise")]
    NoAuthority { flag: &'static str, authorities: &'static str },
    #[error("{0}")]
    Credential(String),
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    #[error(transparent)]
    Load(#[from] LoadError),
}

#[derive(Clone, Default)]
pub struct Security {
    clients: Option<Arc<TlsCredentials>>,
    peers: Option<Arc<TlsCredentials>>,
    /// Those of the client ports. Metrics ports are left out, so that scrapes do not hide failing handshakes.
    callers: Arc<Callers>,
    /// Whether the process has a cluster port.
    listens: bool,
    /// Whether processes without TLS are accepted too.
    plain_peers: bool,
    /// From `--peer-credential-file`.
    pub peer_credential: Option<String>,
    /// Lists of ports that ask for no certificates.
    ineffective: Vec<Guard>,
    /// Flags whose lists allow only certificates with empty names.
    nameless: Vec<&'static str>,
    /// The addresses that the process announces to clients.
    client_urls: Vec<Url>,
    /// The one for other processes. A member knows it only after it has asked the others.
    peer_url: Arc<OnceLock<Url>>,
}

impl Security {
    /// Loads the files for the client port, if the process has one.
    pub fn with_clients(mut self, client: &ClientArgs, protocol: &ProtocolArgs) -> Result<Self, SecurityError> {
        let (urls, tls) = (client.served(), &client.tls);
        let settings = clients(tls, protocol, &urls)?;
        self.ineffective.extend(access_lists::ineffective(
            &settings,
            access_lists::needs_tls(&urls),
            access_lists::CLIENTS,
        ));
        self.nameless.extend(flags_with_empty_names([
            ("--client-cert-allowed-cn", &tls.client_cert_allowed_cn),
            ("--client-cert-allowed-hostname", &tls.client_cert_allowed_hostname),
        ]));
        match urls.iter().find(|url| url.has_tls()) {
            Some(url) if settings.identity == TlsIdentity::Nobody => {
                return Err(SecurityError::NoCertificate {
                    url: url.clone(),
                    certificate: "--cert-file",
                    key: "--key-file",
                    own: "--auto-tls",
                });
            }
            Some(_) if tls.client_cert_auth && tls.trusted_ca_file.is_none() => {
                return Err(SecurityError::NoAuthority {
                    flag: "--client-cert-auth",
                    authorities: "--trusted-ca-file",
                });
            }
            Some(_) => self.clients = Some(Arc::new(TlsCredentials::load(settings)?)),
            None => reject_unused(
                "--listen-client-urls",
                &[
                    ("--cert-file", tls.cert_file.is_some()),
                    ("--auto-tls", tls.auto_tls),
                    ("--trusted-ca-file", tls.trusted_ca_file.is_some()),
                    ("--client-cert-auth", tls.client_cert_auth),
                    ("--client-crl-file", tls.client_crl_file.is_some()),
                    ("--client-cert-allowed-cn", is_restricting(&tls.client_cert_allowed_cn)),
                    ("--client-cert-allowed-hostname", is_restricting(&tls.client_cert_allowed_hostname)),
                ],
            )?,
        }
        Ok(self)
    }

    /// Loads the files for communication between processes. `urls` are all addresses in the flags; `listens` is whether the process has a
    /// cluster port.
    pub fn with_peers<'a>(
        mut self,
        tls: &PeerTlsArgs,
        protocol: &ProtocolArgs,
        urls: impl IntoIterator<Item = &'a Url>,
        listens: bool,
    ) -> Result<Self, SecurityError> {
        let urls: Vec<&Url> = urls.into_iter().collect();
        let has_tls = urls.iter().find(|url| url.has_tls());
        let settings = peers(tls, protocol, &urls)?;
        if listens {
            self.ineffective.extend(access_lists::ineffective(&settings, has_tls.is_some(), access_lists::PEERS));
        }
        self.nameless.extend(flags_with_empty_names([
            ("--peer-cert-allowed-cn", &tls.peer_cert_allowed_cn),
            ("--peer-cert-allowed-hostname", &tls.peer_cert_allowed_hostname),
        ]));
        match (has_tls, urls.iter().find(|url| !url.has_tls())) {
            (Some(tls), Some(plain)) => {
                return Err(SecurityError::Mixed { tls: (*tls).clone(), plain: (*plain).clone() });
            }
            (Some(url), None) if listens && settings.identity == TlsIdentity::Nobody => {
                return Err(SecurityError::NoCertificate {
                    url: (*url).clone(),
                    certificate: "--peer-cert-file",
                    key: "--peer-key-file",
                    own: "--peer-auto-tls",
                });
            }
            (Some(_), None) if tls.peer_client_cert_auth && tls.peer_trusted_ca_file.is_none() => {
                let (flag, authorities) = ("--peer-client-cert-auth", "--peer-trusted-ca-file");
                return Err(SecurityError::NoAuthority { flag, authorities });
            }
            (Some(_), None) => {
                self.peers = Some(Arc::new(TlsCredentials::load(settings)?));
                (self.listens, self.plain_peers) = (listens, tls.peer_tls_optional);
            }
            (None, _) => reject_unused(
                if listens { "--listen-peer-urls" } else { "--placement-endpoints" },
                &[
                    ("--peer-cert-file", tls.peer_cert_file.is_some()),
                    ("--peer-client-cert-file", tls.peer_client_cert_file.is_some()),
                    ("--peer-auto-tls", tls.peer_auto_tls),
                    ("--peer-trusted-ca-file", tls.peer_trusted_ca_file.is_some()),
                    ("--peer-client-cert-auth", tls.peer_client_cert_auth),
                    ("--peer-crl-file", tls.peer_crl_file.is_some()),
                    ("--peer-cert-allowed-cn", is_restricting(&tls.peer_cert_allowed_cn)),
                    ("--peer-cert-allowed-hostname", is_restricting(&tls.peer_cert_allowed_hostname)),
                ],
            )?,
        }
        let credential = tls.peer_credential_file.as_deref().map(peer_credential::read);
        self.peer_credential = credential.transpose().map_err(SecurityError::Credential)?;
        Ok(self)
    }

    /// Has health check whether the certificate names the hosts at which clients are told to connect.
    pub fn announced_at(self, client_urls: &[Url]) -> Self {
        Self { client_urls: client_urls.to_vec(), ..self }
    }

    /// The same for the peer port. Call it once.
    pub fn announce_peer(&self, url: &Url) {
        _ = self.peer_url.set(url.clone());
    }

    pub fn client_port(&self) -> Option<Acceptor> {
        self.clients.clone().map(|clients| acceptor(clients).reporting_to(Arc::clone(&self.callers)))
    }

    pub fn peer_port(&self) -> Option<Acceptor> {
        self.peers.clone().map(|peers| acceptor(peers).with_plain(self.plain_peers))
    }

    /// Binds `--listen-metrics-urls`, with the client port's certificate if there is one.
    pub async fn metrics_ports(&self, process: &ProcessArgs) -> Result<BoundPorts, ListenError> {
        let tls = self.all().next().cloned().map(acceptor);
        BoundPorts::bind("--listen-metrics-urls", &process.listen_metrics_urls, tls).await
    }

    /// Uses the certificates for outgoing connections from now on, and watches the files for changes. Call it once per process.
    pub fn begin(&self) {
        for flag in &self.nameless {
            warn!("{flag} accepts only certificates with an empty name: add a name, or remove the flag");
        }
        for flag in self.ineffective.iter().map(Guard::flag) {
            warn!(
                "{flag} has no effect, because its port asks for no certificates: use https:// and a trusted CA file"
            );
        }
        if self.plain_peers {
            warn!(
                "processes without certificates can act as members of this cluster: restart without \
                 --peer-tls-optional once all of them have https:// addresses"
            );
        }
        world::dial_with(PeerDialler {
            network: Dialler::new(self.peers.clone()).with_plain(self.plain_peers),
            verifies_callers: self.peers.as_ref().is_some_and(|peers| peers.settings().require_client_cert),
        });
        self.report_certificates();
        if self.all().next().is_none() {
            return;
        }
        let security = self.clone();
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(RELOAD_INTERVAL);
            loop {
                ticks.tick().await;
                let security = security.clone();
                let checked = tokio::task::spawn_blocking(move || {
                    security.all().for_each(|credentials| credentials.reload_changed());
                    security.report_certificates();
                });
                if let Err(error) = checked.await {
                    error!(%error, "no longer watching the certificates for changes: restart the process after replacing them");
                    return;
                }
            }
        });
    }

    fn all(&self) -> impl Iterator<Item = &Arc<TlsCredentials>> {
        self.clients.iter().chain(&self.peers)
    }

    /// Reports in the metrics when the certificates expire. Reports in the process's health which of them is overdue, which announced host
    /// they do not name, and which guards the process lacks or has inherited. Reports in both on the clients' certificates.
    fn report_certificates(&self) {
        let loaded: Vec<LoadedCertFile> = self.all().flat_map(|credentials| credentials.loaded()).collect();
        for (file, valid) in loaded.iter().map(|loaded| (loaded.file.to_string(), loaded.first_to_end())) {
            metrics::gauge!("braid_certificate_expiry_timestamp_seconds", "file" => file.clone()).set(valid.end as f64);
            metrics::gauge!("braid_certificate_lifetime_seconds", "file" => file).set((valid.end - valid.start) as f64);
        }
        let now = i64::try_from(world::unix_ms() / 1_000).unwrap_or(i64::MAX);
        let first = loaded.iter().filter_map(|loaded| Some((loaded.overdue_end(now)?, loaded.file.to_string()))).min();
        let (ends, file) = first.unzip();
        let callers = self.callers.report(now);
        let (client_ends, client_name) = callers.first_overdue.map(|it| (it.ends, it.common_name.clone())).unzip();
        if self.clients.is_some() {
            metrics::gauge!("braid_client_certificate_expiry_timestamp_seconds").set(client_ends.unwrap_or(0) as f64);
            for (result, count) in [("accepted", callers.accepted), ("failed", callers.failed)] {
                metrics::counter!("braid_client_handshakes_total", "result" => result).absolute(count);
            }
        }
        let clients = self.client_urls.iter().map(|url| (&self.clients, url));
        let (unnamed_host, unnamed_in) = clients
            .chain(self.peer_url.get().map(|url| (&self.peers, url)))
            .filter(|(_, url)| url.has_tls() && url.socket().is_none() && !url.is_wildcard())
            .find_map(|(credentials, url)| {
                Some((url.host().to_owned(), credentials.as_ref()?.lacks(url.host())?.to_string()))
            })
            .unwrap_or_default();
        let mut guards = self.guards(false);
        guards.lists.retain(|guard| guard.is_inherited);
        let has_status = !loaded.is_empty() || !self.ineffective.is_empty();
        cert_expiry::set_status(has_status.then(|| CertificateStatus {
            file: file.unwrap_or_default(),
            ends,
            unnamed_host,
            unnamed_in,
            guards: Some(guards),
            client_ends,
            client_name: client_name.unwrap_or_default(),
            client_handshakes_fail: callers.is_failing,
        }));
    }
}

/// An acceptor that reports to the health checks when there are too many handshakes at once.
fn acceptor(credentials: Arc<TlsCredentials>) -> Acceptor {
    Acceptor::new(credentials).when_full(|| _ = limits_reached::reached(ClientBound::Handshakes))
}

/// Fails if one of `flags` is set, although no URL in the flag `urls` uses TLS.
fn reject_unused(urls: &'static str, flags: &[(&'static str, bool)]) -> Result<(), SecurityError> {
    flags.iter().find(|(_, is_set)| *is_set).map_or(Ok(()), |&(flag, _)| Err(SecurityError::Unused { flag, urls }))
}

/// Whether a list of allowed names would reject some certificate.
fn is_restricting(names: &[String]) -> bool {
    names.iter().any(|name| name != "*")
}

fn file(flag: &'static str, path: &Option<PathBuf>) -> Option<TlsFile> {
    path.clone().map(|path| TlsFile { flag, path })
}

/// Certificate and key, which must be given together.
fn pair(
    certificate: Option<TlsFile>,
    key: Option<TlsFile>,
    flags: [&'static str; 2],
) -> Result<Option<(TlsFile, TlsFile)>, SecurityError> {
    match (certificate, key) {
        (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
        (None, None) => Ok(None),
        (Some(_), None) => Err(SecurityError::Half { given: flags[0], missing: flags[1] }),
        (None, Some(_)) => Err(SecurityError::Half { given: flags[1], missing: flags[0] }),
    }
}

/// The given files, or a self-signed certificate for the hosts of `urls` if `own`.
fn identity<'a>(
    files: Option<(TlsFile, TlsFile)>,
    own: bool,
    protocol: &ProtocolArgs,
    urls: impl IntoIterator<Item = &'a Url>,
) -> TlsIdentity {
    match files {
        Some((certificate, key)) => TlsIdentity::Files { certificate, key },
        None if own => {
            let mut hosts: Vec<String> = urls.into_iter().map(|url| url.host().to_owned()).collect();
            hosts.sort();
            hosts.dedup();
            TlsIdentity::Own { hosts, days: YEAR_DAYS * i64::from(protocol.self_signed_cert_validity) }
        }
        None => TlsIdentity::Nobody,
    }
}

/// The flags whose lists have only empty names. Such a list is not the same as none: without a list, every name is allowed.
fn flags_with_empty_names(lists: [(&'static str, &Vec<String>); 2]) -> impl Iterator<Item = &'static str> {
    lists.into_iter().filter(|(_, names)| names.iter().any(String::is_empty)).map(|(flag, _)| flag)
}

fn versions(protocol: &ProtocolArgs) -> Result<Protocol, ProtocolError> {
    Protocol::new(protocol.tls_min_version, protocol.tls_max_version, &protocol.cipher_suites)
}

fn clients(tls: &ClientTlsArgs, protocol: &ProtocolArgs, urls: &[Url]) -> Result<TlsSettings, SecurityError> {
    if !tls.client_cert_allowed_cn.is_empty() && !tls.client_cert_allowed_hostname.is_empty() {
        return Err(SecurityError::Both { one: "--client-cert-allowed-cn", other: "--client-cert-allowed-hostname" });
    }
    let (certificate, key) = (file("--cert-file", &tls.cert_file), file("--key-file", &tls.key_file));
    let files = pair(certificate, key, ["--cert-file", "--key-file"])?;
    Ok(TlsSettings {
        identity: identity(files, tls.auto_tls, protocol, urls),
        authorities: file("--trusted-ca-file", &tls.trusted_ca_file),
        revoked: file("--client-crl-file", &tls.client_crl_file),
        require_client_cert: tls.client_cert_auth || tls.trusted_ca_file.is_some(),
        // The client port's certificates are not used for outgoing connections.
        trusts_anybody: true,
        allowed: AllowedCertNames {
            common_names: tls.client_cert_allowed_cn.clone(),
            hosts: tls.client_cert_allowed_hostname.clone(),
        },
        protocol: versions(protocol)?,
        ..TlsSettings::default()
    })
}

fn peers(tls: &PeerTlsArgs, protocol: &ProtocolArgs, urls: &[&Url]) -> Result<TlsSettings, SecurityError> {
    if !tls.peer_cert_allowed_cn.is_empty() && !tls.peer_cert_allowed_hostname.is_empty() {
        return Err(SecurityError::Both { one: "--peer-cert-allowed-cn", other: "--peer-cert-allowed-hostname" });
    }
    let (certificate, key) =
        (file("--peer-cert-file", &tls.peer_cert_file), file("--peer-key-file", &tls.peer_key_file));
    let files = pair(certificate, key, ["--peer-cert-file", "--peer-key-file"])?;
    let (certificate, key) = (
        file("--peer-client-cert-file", &tls.peer_client_cert_file),
        file("--peer-client-key-file", &tls.peer_client_key_file),
    );
    let identity = identity(files, tls.peer_auto_tls, protocol, urls.iter().copied());
    Ok(TlsSettings {
        // Without a common authority, a process cannot verify the self-signed certificates of others.
        trusts_anybody: matches!(identity, TlsIdentity::Own { .. }),
        identity,
        dials_as: pair(certificate, key, ["--peer-client-cert-file", "--peer-client-key-file"])?,
        authorities: file("--peer-trusted-ca-file", &tls.peer_trusted_ca_file),
        revoked: file("--peer-crl-file", &tls.peer_crl_file),
        require_client_cert: tls.peer_client_cert_auth || tls.peer_trusted_ca_file.is_some(),
        allowed: AllowedCertNames {
            common_names: tls.peer_cert_allowed_cn.clone(),
            hosts: tls.peer_cert_allowed_hostname.clone(),
        },
        protocol: versions(protocol)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, parse};

    /// The settings of a server's client port and of its connections to others, with these flags.
    fn settings(flags: &[&str]) -> Result<[TlsSettings; 2], SecurityError> {
        let line = ["braid", "server"].iter().chain(flags).map(Into::into);
        let Ok(Command::Server(args)) = parse(line).map(|cli| cli.command) else { panic!("{flags:?}") };
        let protocol = &args.process.protocol;
        Ok([clients(&args.client.tls, protocol, &[])?, peers(&args.member.tls, protocol, &[])?])
    }

    /// Why a server with these flags does not start; empty if it does.
    fn refusal(flags: &str) -> String {
        let line = ["braid", "server"].into_iter().chain(flags.split_whitespace()).map(Into::into);
        let Ok(Command::Server(args)) = parse(line).map(|cli| cli.command) else { panic!("{flags}") };
        let (protocol, member) = (&args.process.protocol, &args.member);
        let security = Security::default().with_clients(&args.client, protocol);
        let security = security.and_then(|it| it.with_peers(&member.tls, protocol, &member.listen_peer_urls, true));
        security.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn certificate_flags_that_would_protect_nothing_prevent_the_start() {
        assert_eq!(refusal("--client-cert-auth=false --client-cert-allowed-cn=*"), "");
        for (flags, expected) in [
            (
                "--auto-tls --listen-client-urls https://a:1 --client-cert-auth",
                "--client-cert-auth needs --trusted-ca-file",
            ),
            (
                "--peer-auto-tls --listen-peer-urls https://a:1 --peer-client-cert-auth",
                "--peer-client-cert-auth needs --peer-trusted-ca-file",
            ),
            ("--cert-file a --key-file b", "--cert-file has no effect, because --listen-client-urls has no https://"),
            ("--peer-auto-tls", "--peer-auto-tls has no effect, because --listen-peer-urls has no https://"),
            ("--client-cert-auth", "--client-cert-auth has no effect"),
            ("--trusted-ca-file a", "--trusted-ca-file has no effect"),
            ("--peer-trusted-ca-file a", "--peer-trusted-ca-file has no effect"),
            ("--client-cert-allowed-cn a", "--client-cert-allowed-cn has no effect"),
            ("--peer-credential-file /dev/null", "--peer-credential-file: /dev/null does not begin with a credential"),
        ] {
            assert!(refusal(flags).starts_with(expected), "{flags}: {}", refusal(flags));
        }
    }

    #[test]
    fn empty_names_in_a_list_allow_nobody() {
        let suite = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let [clients, peers] = settings(&[
            "--client-cert-allowed-cn= alice ,,bob,",
            "--peer-cert-allowed-hostname=,a.example",
            &format!("--cipher-suites={suite},"),
        ])
        .unwrap();
        assert_eq!(clients.allowed.common_names, ["alice", "bob"]);
        assert_eq!(peers.allowed.hosts, ["a.example"]);
        assert_eq!(clients.protocol, Protocol::new(None, None, &[suite.to_owned()]).unwrap());
        // Servers start with a list of nothing else, as they always did, and it does not allow everyone.
        let [clients, peers] = settings(&["--client-cert-allowed-cn=,", "--peer-cert-allowed-hostname=,"]).unwrap();
        let lists = [("clients", &clients.allowed.common_names), ("peers", &peers.allowed.hosts)];
        assert!(lists.iter().all(|(_, names)| names.iter().all(String::is_empty) && !names.is_empty()));
        assert_eq!(flags_with_empty_names(lists).collect::<Vec<_>>(), ["clients", "peers"]);
    }
}
