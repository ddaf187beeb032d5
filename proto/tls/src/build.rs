//! Makes rustls's configurations from the contents of files.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore, ServerConfig};

use crate::certificate::Certificate;
use crate::lenient::{self, Lenient};
use crate::pem;
use crate::reload::{Contents, InForce, LoadError, Loaded};
use crate::revoked::Revoked;
use crate::settings::{Allowed, File, Identity, Lists, Settings};
use crate::verify::{Callers, Dialled, Judge};

/// Protocols on braid's ports. The first one is preferred.
const ALPN: [&str; 2] = ["h2", "http/1.1"];

/// The configurations for ports and connections.
pub struct Built {
    /// For ports; `None`: the process has no certificate.
    pub server: Option<Arc<ServerConfig>>,
    /// For connections to others.
    pub client: Arc<ClientConfig>,
    /// The files that they were made from.
    pub loaded: Vec<Loaded>,
    /// The process's own certificate on its port, if it comes from a file.
    pub shown: Option<(File, Certificate)>,
    /// The lists that they apply.
    pub in_force: Arc<InForce>,
    /// The certificates that those revoke.
    pub revoked: Arc<Revoked>,
    /// When they were made, in seconds since 1970. Before that, they may lack a trusted certificate that has not expired.
    pub since: i64,
    /// When the next trusted certificate expires. Then both have to be made again.
    pub until: i64,
}

/// Makes both configurations. `now`: seconds since 1970.
pub fn build(settings: &Settings, contents: &Contents, now: i64) -> Result<Built, LoadError> {
    let provider = settings.protocol.provider();
    let mut loaded = Vec::new();
    let mut pair = |certificate: &File, key: &File, [chain, secret]: [&[u8]; 2]| {
        let chain = certificates(certificate, chain)?;
        let ends = chain.iter().filter_map(|der| Certificate::read(der)).map(|certificate| certificate.ends).min();
        loaded.push(Loaded { file: certificate.clone(), ends: ends.unwrap_or(i64::MAX) });
        identity(&provider, certificate, key, chain, secret)
    };
    let own = |name| File { flag: name, path: "(made by braid)".into() };
    let me = match (&settings.identity, &contents.identity) {
        (Identity::Files { certificate, key }, Some([chain, secret])) => Some(pair(certificate, key, [chain, secret])?),
        (Identity::Own { .. }, Some([chain, secret])) => {
            Some(pair(&own("the certificate"), &own("the key"), [chain, secret])?)
        }
        _ => None,
    };
    let shown = match (&settings.identity, &me) {
        (Identity::Files { certificate, .. }, Some(me)) => {
            Certificate::read(&me.cert[0]).map(|read| (certificate.clone(), read))
        }
        _ => None,
    };
    let dials_as = match (&settings.dials_as, &contents.dials_as) {
        (Some((certificate, key)), Some([chain, secret])) => Some(pair(certificate, key, [chain, secret])?),
        _ => me.clone(),
    };

    let trusted = match (&settings.authorities, &contents.authorities) {
        (Some(file), Some(bytes)) => {
            let trusted = certificates(file, bytes)?;
            // A bundle may still have authorities that have expired. It is useless only when all have.
            loaded.push(Loaded { file: file.clone(), ends: trusted.iter().map(end).max().unwrap_or(i64::MAX) });
            trusted
        }
        _ => contents.listed.clone(),
    };
    let (in_force, revoked) = lists(settings, contents)?;
    let own = me.as_ref().and_then(|me| me.cert.first().cloned()).filter(|_| settings.authorities.is_none());
    let until = trusted.iter().map(end).filter(|end| *end >= now).min().unwrap_or(i64::MAX);
    let (allowed, revoked) = (in_force.lists.allowed.clone(), Arc::new(revoked));
    let trust = Trust { settings, provider: &provider, own, trusted, now, revoked: Arc::clone(&revoked), allowed };

    let server = me.map(|me| trust.server(me)).transpose()?;
    let trust = if in_force.lists.is_unconfirmed { Trust { allowed: Allowed::default(), ..trust } } else { trust };
    let client = trust.client(dials_as)?;
    Ok(Built { server, client, loaded, shown, in_force: Arc::new(in_force), revoked, since: now, until })
}

/// The process's own lists, or the inherited ones where it has none.
fn lists(settings: &Settings, contents: &Contents) -> Result<(InForce, Revoked), LoadError> {
    let inherited = &contents.inherited;
    let allowed = if settings.allowed.is_empty() { &inherited.allowed } else { &settings.allowed };
    let lists: Vec<CertificateRevocationListDer<'_>> = match (&settings.revoked, &contents.revoked) {
        (Some(file), Some(bytes)) => {
            pem::revocation_lists(bytes).map_err(|error| LoadError::Content { file: file.clone(), error })?
        }
        _ => inherited.revoked.iter().map(|der| der.as_slice().into()).collect(),
    };
    let revoked = Revoked::read(&lists).map_err(|why| match &settings.revoked {
        Some(file) => LoadError::List { file: file.clone(), why },
        None => LoadError::InheritedList { why },
    })?;
    let is_unconfirmed = inherited.is_unconfirmed && settings.allowed.is_empty();
    let lists =
        Lists { allowed: allowed.clone(), revoked: lists.iter().map(|der| der.to_vec()).collect(), is_unconfirmed };
    let mut digest = DefaultHasher::new();
    lists.revoked.hash(&mut digest);
    Ok((InForce { lists, revoked_digest: digest.finish().max(1) }, revoked))
}

/// When a certificate expires, in seconds since 1970.
fn end(der: &CertificateDer<'_>) -> i64 {
    Certificate::read(der).map_or(i64::MAX, |certificate| certificate.ends)
}

fn certificates(file: &File, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    pem::certificates(bytes).map_err(|error| LoadError::Content { file: file.clone(), error })
}

/// Loads a certificate and its key, and checks that they belong together.
fn identity(
    provider: &CryptoProvider,
    certificate: &File,
    key: &File,
    chain: Vec<CertificateDer<'static>>,
    secret: &[u8],
) -> Result<CertifiedKey, LoadError> {
    let secret = pem::key(secret).map_err(|error| LoadError::Content { file: key.clone(), error })?;
    let secret = provider.key_provider.load_private_key(secret);
    let secret = secret.map_err(|_| LoadError::Key { file: key.clone() })?;
    let identity = CertifiedKey::new(chain, secret);
    match identity.keys_match() {
        // Not all kinds of keys can be compared. The handshake will show it.
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(identity),
        Err(rustls::Error::InvalidCertificate(_)) if lenient::is_old(&identity.cert[0]) => Ok(identity),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(LoadError::Apart { certificate: certificate.clone(), key: key.clone() })
        }
        Err(error) => Err(error.into()),
    }
}

/// Whose certificates the process trusts.
struct Trust<'a> {
    settings: &'a Settings,
    provider: &'a Arc<CryptoProvider>,
    /// Its own certificate, if it names no authorities. A server that is the only member connects to itself, and nobody has to tell it whom
    /// to trust for that.
    own: Option<CertificateDer<'static>>,
    trusted: Vec<CertificateDer<'static>>,
    now: i64,
    revoked: Arc<Revoked>,
    allowed: Allowed,
}

impl Trust<'_> {
    /// The configuration of a port that shows the certificate `me`.
    fn server(&self, me: CertifiedKey) -> Result<Arc<ServerConfig>, LoadError> {
        let versions = self.settings.protocol.versions();
        let config =
            ServerConfig::builder_with_provider(Arc::clone(self.provider)).with_protocol_versions(&versions)?;
        let config = match self.settings.require_client_cert {
            true => config.with_client_cert_verifier(Arc::new(self.callers()?)),
            false => config.with_no_client_auth(),
        };
        let mut config = config.with_cert_resolver(Arc::new(SingleCertAndKey::from(me)));
        config.alpn_protocols = ALPN.map(Vec::from).into();
        // No session is resumed: a client that returns is verified again, because its certificate may have expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// The configuration of connections to others, which see the certificate `me`.
    fn client(&self, me: Option<CertifiedKey>) -> Result<Arc<ClientConfig>, LoadError> {
        let versions = self.settings.protocol.versions();
        let config =
            ClientConfig::builder_with_provider(Arc::clone(self.provider)).with_protocol_versions(&versions)?;
        let config = config.dangerous().with_custom_certificate_verifier(Arc::new(self.dialled()?));
        let mut config = match me {
            Some(me) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(me))),
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = vec![ALPN[0].into()];
        Ok(Arc::new(config))
    }

    /// The authorities that have not expired, because rustls does not check that. If all have, health reports it, and the last one to
    /// expire still counts: a running cluster is not stopped for that.
    fn roots(&self) -> Result<Arc<RootCertStore>, LoadError> {
        let counts_from = self.trusted.iter().map(end).max().unwrap_or(i64::MAX).min(self.now);
        let counting = self.trusted.iter().filter(|der| end(der) >= counts_from);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(counting.cloned());
        if roots.is_empty() {
            // Those that have not expired cannot be used.
            roots.add_parsable_certificates(self.trusted.iter().cloned());
        }
        match (roots.len(), &self.settings.authorities) {
            (0, Some(file)) => Err(LoadError::NoAuthority { file: file.clone() }),
            (0, None) => Err(LoadError::NoList),
            _ => Ok(Arc::new(roots)),
        }
    }

    fn callers(&self) -> Result<Callers, LoadError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?, Arc::clone(self.provider))
            .build()
            .map_err(unusable)?;
        Ok(Callers {
            verifier,
            lenient: self.lenient(),
            trusted: self.trusted.clone(),
            revoked: Arc::clone(&self.revoked),
            allowed: self.allowed.clone(),
        })
    }

    fn dialled(&self) -> Result<Dialled, LoadError> {
        let judge = if self.settings.trusts_anybody { Judge::Anybody } else { self.judge()? };
        Ok(Dialled {
            judge,
            lenient: self.lenient(),
            provider: Arc::clone(self.provider),
            trusted: self.own.iter().chain(&self.trusted).cloned().collect(),
            revoked: Arc::clone(&self.revoked),
            allowed: self.allowed.clone(),
        })
    }

    fn lenient(&self) -> Lenient {
        Lenient::new(&self.trusted, self.provider.signature_verification_algorithms)
    }

    fn judge(&self) -> Result<Judge, LoadError> {
        let roots = match self.roots() {
            // Not an error: many processes never make connections with these settings.
            Err(LoadError::NoList) => return Ok(Judge::Nobody),
            roots => roots?,
        };
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(self.provider)).build().map_err(unusable)?;
        Ok(Judge::By(verifier))
    }
}

fn unusable(error: VerifierBuilderError) -> LoadError {
    LoadError::Tls(rustls::Error::General(error.to_string()))
}

#[cfg(test)]
mod tests {
    use rustls::CertificateError;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::{ServerName, UnixTime};
    use rustls::server::danger::ClientCertVerifier as _;

    use super::*;
    use crate::certificate::now;
    use crate::issue::{Authority, Pair};

    /// Whether a port accepts a caller with this certificate. The arguments are the contents of files.
    fn judged(trusted: &str, revoked: &str, shown: &Pair) -> Result<(), rustls::Error> {
        judged_at(now(), trusted, revoked, shown)
    }

    /// The same if the authorities are judged by another time.
    fn judged_at(now: i64, trusted: &str, revoked: &str, shown: &Pair) -> Result<(), rustls::Error> {
        let (settings, provider) = (Settings::default(), crate::provider());
        let certificates = |text: &str| pem::certificates(text.as_bytes()).unwrap();
        let revoked = Revoked::read(&pem::revocation_lists(revoked.as_bytes()).unwrap()).unwrap();
        let trust = Trust {
            settings: &settings,
            provider: &provider,
            own: None,
            trusted: certificates(trusted),
            now,
            revoked: Arc::new(revoked),
            allowed: Allowed::default(),
        };
        let callers = trust.callers().unwrap();
        callers.verify_client_cert(&certificates(&shown.certificate)[0], &[], UnixTime::now()).map(drop)
    }

    #[test]
    fn a_process_without_authorities_of_its_own_trusts_itself() {
        let (settings, provider) = (Settings::default(), crate::provider());
        let certificates = |pair: &Pair| pem::certificates(pair.certificate.as_bytes()).unwrap();
        let authority = Authority::new("authority").unwrap();
        let signed = || certificates(&authority.certificate("n1", &["localhost".to_owned()], 1).unwrap()).remove(0);
        let (own, other) = (signed(), signed());
        let listed = certificates(Authority::new("in the machine's list").unwrap().pair());
        for trusted in [Vec::new(), listed] {
            let (me, revoked) = (Some(own.clone()), Arc::new(Revoked::default()));
            let trust = Trust {
                settings: &settings,
                provider: &provider,
                own: me,
                trusted,
                now: now(),
                revoked,
                allowed: Allowed::default(),
            };
            let dialled = trust.dialled().unwrap();
            let is_accepted = |shown: &CertificateDer<'_>, host: &'static str| {
                let host = ServerName::try_from(host).unwrap();
                dialled.verify_server_cert(shown, &[], &host, &[], UnixTime::now()).is_ok()
            };
            assert!(is_accepted(&own, "localhost"));
            assert!(!is_accepted(&own, "elsewhere") && !is_accepted(&other, "localhost"));
        }
    }

    #[test]
    fn a_revoked_certificate_is_refused_even_if_it_is_itself_trusted() {
        let authority = Authority::new("authority").unwrap();
        let [lost, kept] = ["lost", "kept"].map(|name| authority.certificate(name, &[], 1).unwrap());
        let list = authority.revoke(&[&lost.certificate]).unwrap();
        let alone = authority.pair().certificate.clone();
        for trusted in [&alone, &format!("{alone}{}{}", lost.certificate, kept.certificate)] {
            assert_eq!(judged(trusted, &list, &lost), Err(CertificateError::Revoked.into()));
            assert_eq!(judged(trusted, &list, &kept), Ok(()));
        }
    }

    #[test]
    fn an_authority_that_has_expired_counts_only_if_no_other_is_left() {
        let [old, new] = ["old", "new"].map(|name| Authority::new(name).unwrap());
        let [lost, shown] = ["lost", "someone"].map(|name| old.certificate(name, &[], 1).unwrap());
        let list = old.revoke(&[&lost.certificate]).unwrap();
        let own = old.pair().certificate.clone();
        let both = format!("{own}{}", new.certificate("trusted itself", &[], 5_000).unwrap().certificate);
        let later = now() + 4_000 * 86_400;
        assert_eq!((judged(&both, &list, &shown), judged_at(later, &own, &list, &shown)), (Ok(()), Ok(())));
        assert_eq!(judged_at(later, &both, &list, &shown), Err(CertificateError::UnknownIssuer.into()));
        let unusable = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(judged_at(later, &format!("{own}{unusable}"), &list, &shown), Ok(()));
    }

    #[test]
    fn authorities_of_one_name_have_lists_of_their_own() {
        let authorities = [(); 2].map(|()| Authority::new("authority").unwrap());
        let made = authorities.each_ref().map(|authority| {
            let [lost, kept] = ["lost", "kept"].map(|name| authority.certificate(name, &[], 1).unwrap());
            let list = authority.revoke(&[&lost.certificate]).unwrap();
            (lost, kept, list)
        });
        let trusted: String = authorities.iter().map(|authority| authority.pair().certificate.as_str()).collect();
        let lists: String = made.iter().map(|(_, _, list)| list.as_str()).collect();
        for (lost, kept, _) in &made {
            assert_eq!(judged(&trusted, &lists, lost), Err(CertificateError::Revoked.into()));
            assert_eq!(judged(&trusted, &lists, kept), Ok(()));
        }
    }
}
