//! The administrator's settings for TLS: files, who may connect, versions.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{ProtocolVersion, SupportedProtocolVersion};
use thiserror::Error;

/// A file, and the flag that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFile {
    /// With its dashes.
    pub flag: &'static str,
    pub path: PathBuf,
}

impl fmt::Display for TlsFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.flag, self.path.display())
    }
}

/// The identity that the process shows to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TlsIdentity {
    /// None. It shows no certificate, and can only make connections, not accept them.
    #[default]
    Nobody,
    Files {
        /// Its certificate, followed by intermediate ones.
        certificate: TlsFile,
        /// Its private key.
        key: TlsFile,
    },
    /// A certificate that it makes itself. Connections are then encrypted, but others cannot verify who it is.
    Own {
        /// Host names and addresses that it is for.
        hosts: Vec<String>,
        /// For how many days it is valid.
        days: i64,
    },
}

/// Which of the certificates signed by a trusted authority are accepted. If nothing is set, all are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedCertNames {
    /// Accepts certificates with one of these common names; `*` alone stands for all.
    pub common_names: Vec<String>,
    /// Accepts certificates for one of these hosts.
    pub hosts: Vec<String>,
}

/// The lists by which certificates of a trusted authority are rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertAccessLists {
    pub allowed: AllowedCertNames,
    /// Revocation lists, as DER.
    pub revoked: Vec<Vec<u8>>,
    /// The names may be outdated, so they apply only to incoming connections: the process must be able to fetch newer ones.
    pub is_unconfirmed: bool,
}

/// All TLS settings for one kind of ports and connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// The process's own certificate.
    pub identity: TlsIdentity,
    /// Certificate and key for outgoing connections, if they are different.
    pub dials_as: Option<(TlsFile, TlsFile)>,
    /// The authorities that sign the certificates of others; `None`: those in the machine's own list.
    pub authorities: Option<TlsFile>,
    /// A list of revoked certificates.
    pub revoked: Option<TlsFile>,
    /// Whether callers must show a certificate.
    pub require_client_cert: bool,
    /// Whether outgoing connections accept any certificate.
    pub trusts_anybody: bool,
    /// Which certificates are accepted.
    pub allowed: AllowedCertNames,
    /// Versions and ciphers.
    pub protocol: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// 1.2
    Tls12,
    /// 1.3
    Tls13,
}

impl FromStr for TlsVersion {
    type Err = ProtocolError;

    fn from_str(text: &str) -> Result<Self, ProtocolError> {
        match text {
            "TLS1.2" => Ok(Self::Tls12),
            "TLS1.3" => Ok(Self::Tls13),
            _ => Err(ProtocolError::Version(text.to_owned())),
        }
    }
}

/// Why the settings for versions and ciphers are invalid.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ProtocolError {
    /// No such version.
    #[error("unsupported TLS version {0:?}; use TLS1.2 or TLS1.3")]
    Version(String),
    /// The lowest version is above the highest.
    #[error("--tls-min-version is above --tls-max-version; use TLS1.2 and TLS1.3, or the same version for both")]
    Order,
    /// No such cipher suite.
    #[error("unsupported cipher suite {name:?}; supported suites: {known}")]
    Suite { name: String, known: String },
    /// Cipher suites are set, but only TLS 1.3 is allowed, which has its own.
    #[error("--cipher-suites is only for TLS 1.2, but --tls-min-version allows only TLS 1.3; remove one of the flags")]
    NoChoice,
}

/// Versions and ciphers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    least: TlsVersion,
    greatest: TlsVersion,
    /// For TLS 1.2; empty: all.
    suites: Vec<String>,
}

impl Default for Protocol {
    fn default() -> Self {
        Self { least: TlsVersion::Tls12, greatest: TlsVersion::Tls13, suites: Vec::new() }
    }
}

impl Protocol {
    /// Allows the versions from `least` to `greatest`, and for TLS 1.2 the suites with these names, which are those of etcd. TLS 1.3 always
    /// has all of its own, as in etcd.
    ///
    /// # Errors
    /// If they contradict each other, or there is no such suite.
    pub fn new(
        least: Option<TlsVersion>,
        greatest: Option<TlsVersion>,
        suites: &[String],
    ) -> Result<Self, ProtocolError> {
        let least = least.unwrap_or(TlsVersion::Tls12);
        let greatest = greatest.unwrap_or(TlsVersion::Tls13);
        if least > greatest {
            return Err(ProtocolError::Order);
        }
        if least == TlsVersion::Tls13 && !suites.is_empty() {
            return Err(ProtocolError::NoChoice);
        }
        let known: Vec<String> = crate::provider().cipher_suites.iter().map(|suite| name(suite.suite())).collect();
        let read = |given: &String| {
            let found = known.iter().find(|known| *known == given || known.strip_suffix("_SHA256") == Some(given));
            found.cloned().ok_or_else(|| ProtocolError::Suite { name: given.clone(), known: known.join(", ") })
        };
        Ok(Self { least, greatest, suites: suites.iter().map(read).collect::<Result<_, _>>()? })
    }

    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [(TlsVersion::Tls12, &rustls::version::TLS12), (TlsVersion::Tls13, &rustls::version::TLS13)];
        let within = |version: &TlsVersion| (self.least..=self.greatest).contains(version);
        all.into_iter().filter(|(version, _)| within(version)).map(|(_, version)| version).collect()
    }

    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let provider = crate::provider();
        if self.suites.is_empty() {
            return provider;
        }
        let mut provider = CryptoProvider::clone(&provider);
        provider.cipher_suites.retain(|suite| {
            suite.version().version == ProtocolVersion::TLSv1_3 || self.suites.contains(&name(suite.suite()))
        });
        Arc::new(provider)
    }
}

/// The registered name of a suite, which etcd uses, too.
fn name(suite: rustls::CipherSuite) -> String {
    suite.as_str().map_or_else(|| format!("{suite:?}"), |name| name.replace("TLS13_", "TLS_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn protocol(least: &str, greatest: &str, suites: &[&str]) -> Result<Protocol, ProtocolError> {
        let suites: Vec<String> = suites.iter().map(|suite| (*suite).to_owned()).collect();
        Protocol::new(Some(least.parse()?), Some(greatest.parse()?), &suites)
    }

    #[test]
    fn versions_and_suites_have_etcds_names() {
        let suites = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"];
        let chosen = protocol("TLS1.2", "TLS1.3", &suites).unwrap();
        assert_eq!(chosen.provider().cipher_suites.len(), 2 + 3, "two of TLS 1.2, all of TLS 1.3");
        assert_eq!(chosen.versions().len(), 2);
        assert_eq!(protocol("TLS1.2", "TLS1.2", &[]).unwrap().versions(), [&rustls::version::TLS12]);
        assert_eq!(protocol("TLS1.3", "TLS1.2", &[]), Err(ProtocolError::Order));
        assert_eq!(protocol("TLS1.3", "TLS1.3", &suites), Err(ProtocolError::NoChoice));
        assert!(matches!(protocol("TLS1.1", "TLS1.2", &[]), Err(ProtocolError::Version(_))));
        let weak = protocol("TLS1.2", "TLS1.3", &["TLS_RSA_WITH_RC4_128_SHA"]).unwrap_err().to_string();
        assert!(weak.contains("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"), "{weak}");
    }
}
