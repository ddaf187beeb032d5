//! Makes certificates: for `--auto-tls`, for experiments, and for tests.

use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData as _,
    RevokedCertParams, SerialNumber,
};
use thiserror::Error;
use time::{Duration, OffsetDateTime};
use x509_cert::der::{Decode as _, Encode as _};

use crate::certificate::Certificate;

/// For how many days an authority is valid.
const AUTHORITY_DAYS: i64 = 3_650;
/// How much clocks may differ. Certificates are valid from this long ago.
const CLOCKS_DIFFER: Duration = Duration::minutes(5);

/// Why a certificate cannot be made.
#[derive(Debug, Error)]
pub enum IssueError {
    /// It cannot be encoded or signed.
    #[error("cannot make a certificate: {0}")]
    Failed(rcgen::Error),
    /// The authority was not made by braid.
    #[error("the certificate and key of the authority do not belong together, or were not made by braid")]
    Foreign,
}

impl From<rcgen::Error> for IssueError {
    fn from(error: rcgen::Error) -> Self {
        Self::Failed(error)
    }
}

/// A certificate and its key, as PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

/// Signs certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pair: Pair,
}

impl Authority {
    /// Makes a new one.
    ///
    /// # Errors
    /// If the machine provides no random numbers.
    pub fn new(name: &str) -> Result<Self, IssueError> {
        let (params, key) = (authority(name)?, new_key()?);
        let pair = Pair { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() };
        Ok(Self { issuer: Issuer::new(params, key), pair })
    }

    /// Loads one that was made here before.
    ///
    /// # Errors
    /// If these are not the certificate and key of such an authority.
    pub fn of(pair: Pair) -> Result<Self, IssueError> {
        let der = crate::pem::certificates(pair.certificate.as_bytes()).map_err(|_| IssueError::Foreign)?;
        let key = crate::pem::key(pair.key.as_bytes()).map_err(|_| IssueError::Foreign)?;
        let key = KeyPair::try_from(&key)?;
        let contents = x509_cert::Certificate::from_der(&der[0]).map_err(|_| IssueError::Foreign)?.tbs_certificate;
        let is_its_key =
            contents.subject_public_key_info.to_der().is_ok_and(|der| der == key.subject_public_key_info());
        // What an authority signs depends only on its name and key, and the authorities made here have nothing but a common name.
        let name = Certificate::read(&der[0]).and_then(|certificate| certificate.common_name);
        let name = name.filter(|_| is_its_key && contents.subject.0.len() == 1).ok_or(IssueError::Foreign)?;
        Ok(Self { issuer: Issuer::new(authority(&name)?, key), pair })
    }

    /// Its own certificate and key.
    pub fn pair(&self) -> &Pair {
        &self.pair
    }

    /// Makes a certificate for both servers and clients, which is valid for this many days (negative: it has already expired).
    ///
    /// # Errors
    /// If a host is neither a name nor an address.
    pub fn certificate(&self, name: &str, hosts: &[String], days: i64) -> Result<Pair, IssueError> {
        let key = new_key()?;
        let certificate = leaf(name, hosts, days)?.signed_by(&key, &self.issuer)?;
        Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Makes a list that revokes these certificates, which are given as PEM.
    ///
    /// # Errors
    /// If one of them cannot be read.
    pub fn revoke(&self, certificates: &[&str]) -> Result<String, IssueError> {
        let now = OffsetDateTime::now_utc();
        let revoked = certificates.iter().map(|pem| {
            let serial = serial(pem).ok_or(rcgen::Error::CouldNotParseCertificate)?;
            Ok(RevokedCertParams {
                serial_number: serial,
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            })
        });
        let list = CertificateRevocationListParams {
            this_update: now - CLOCKS_DIFFER,
            next_update: now + Duration::days(AUTHORITY_DAYS),
            crl_number: SerialNumber::from(now.unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect::<Result<_, rcgen::Error>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }
}

/// Makes a self-signed certificate.
pub fn self_signed(name: &str, hosts: &[String], days: i64) -> Result<Pair, IssueError> {
    let key = new_key()?;
    let certificate = leaf(name, hosts, days)?.self_signed(&key)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A P-256 key. With rcgen's default, P-384, a handshake takes four times the CPU.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn authority(name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(name, &[], AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn leaf(name: &str, hosts: &[String], days: i64) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(name, hosts, days)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn params(name: &str, hosts: &[String], days: i64) -> Result<CertificateParams, rcgen::Error> {
    let hosts = hosts.iter().map(|host| {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        bare.parse::<IpAddr>().map_or_else(|_| host.clone(), |address| address.to_string())
    });
    let mut params = CertificateParams::new(hosts.collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_after = OffsetDateTime::now_utc() + Duration::days(days);
    params.not_before = params.not_after.min(OffsetDateTime::now_utc()) - CLOCKS_DIFFER;
    Ok(params)
}

fn serial(pem: &str) -> Option<SerialNumber> {
    let der = crate::pem::certificates(pem.as_bytes()).ok()?;
    let certificate = x509_cert::Certificate::from_der(&der[0]).ok()?;
    Some(SerialNumber::from_slice(certificate.tbs_certificate.serial_number.as_bytes()))
}
