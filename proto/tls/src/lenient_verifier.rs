//! Verifies certificates that Go accepts, and so etcd, but webpki does not. They are common, because scripts make them:
//!
//! | Certificate | Made by |
//! |---|---|
//! | of X.509's version 1 | `openssl x509 -req -CA ca.pem` without a file of extensions |
//! | marked as an authority | `openssl req -x509 -CA ca.pem`, or one set of extensions for everything |
//!
//! The rules are the same as for others: signed by a trusted authority, both valid now, meant for this purpose. Nothing else is relaxed: a
//! certificate with an unknown critical extension, or one signed by an intermediate authority, is still rejected.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_cert::certificate::{TbsCertificate, Version};
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use crate::certificate::{parse, seconds};

/// The purpose that a client's certificate must have, and a server's.
pub const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");
pub const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
/// A certificate with this purpose is good for all of them.
const ANYTHING: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");

/// Whether the other side has the key to its certificate.
type SignatureResult = Result<HandshakeSignatureValid, Error>;

/// Verifies such certificates.
#[derive(Clone, Debug)]
pub struct LenientVerifier {
    authorities: Vec<TbsCertificate>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl LenientVerifier {
    /// Trusts those of `trusted` that are authorities.
    pub fn new(trusted: &[CertificateDer<'_>], algorithms: WebPkiSupportedAlgorithms) -> Self {
        let read = trusted.iter().filter_map(|der| parse(der));
        let authorities = read.map(|certificate| certificate.tbs_certificate).filter(may_sign).collect();
        Self { authorities, algorithms }
    }

    /// Verifies a certificate for `purpose`; `None`: it is of a kind that webpki verifies.
    pub fn verify(&self, der: &[u8], purpose: ObjectIdentifier, now: UnixTime) -> Option<Result<(), CertificateError>> {
        let certificate = parse(der)?;
        let contents = &certificate.tbs_certificate;
        if contents.version != Version::V1 && !is_marked_as_ca(contents) {
            return None;
        }
        if certificate.signature_algorithm != contents.signature {
            return Some(Err(CertificateError::BadEncoding));
        }
        let signed = signed_part(der)?;
        let (algorithm, signature) = (content(&certificate.signature_algorithm)?, certificate.signature.as_bytes()?);
        let by = |authority: &&TbsCertificate| {
            authority.subject == contents.issuer
                && self.has_signed(&authority.subject_public_key_info, &algorithm, signed, signature)
        };
        let counts = |authority: &TbsCertificate| {
            in_time(contents, now).and_then(|()| in_time(authority, now)).and_then(|()| match () {
                () if !is_understood(contents) => Err(CertificateError::UnhandledCriticalExtension),
                () if !is_for(contents, purpose) || !is_for(authority, purpose) => {
                    Err(CertificateError::InvalidPurpose)
                }
                () => Ok(()),
            })
        };
        // An authority that was renewed may be there twice, with the same key: one of them is enough.
        let judged = self.authorities.iter().filter(by).map(counts).reduce(|first, next| next.or(first));
        Some(judged.unwrap_or(Err(CertificateError::UnknownIssuer)))
    }

    /// Whether the other side has the key to its certificate of version 1, according to what it has signed in TLS 1.2; `None`: the
    /// certificate has another version.
    pub fn has_key_tls12(&self, message: &[u8], der: &[u8], signed: &DigitallySignedStruct) -> Option<SignatureResult> {
        let key = old_key(der)?;
        let kind = content(&key.algorithm)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut fits = of_scheme.flat_map(|(_, all)| *all).filter(|known| known.public_key_alg_id().as_ref() == kind);
        let key = key.subject_public_key.as_bytes()?;
        Some(match fits.any(|known| known.verify_signature(key, message, signed.signature()).is_ok()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        })
    }

    /// The same in TLS 1.3.
    pub fn has_key_tls13(&self, message: &[u8], der: &[u8], signed: &DigitallySignedStruct) -> Option<SignatureResult> {
        let key = SubjectPublicKeyInfoDer::from(old_key(der)?.to_der().ok()?);
        Some(verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms))
    }

    /// Whether `issuer` has signed `der`, regardless of dates and purposes.
    pub fn is_issued_by(&self, der: &[u8], issuer: &[u8]) -> bool {
        let verify = || {
            let (certificate, issuer) = (parse(der)?, parse(issuer)?.tbs_certificate);
            let (algorithm, signature) =
                (content(&certificate.signature_algorithm)?, certificate.signature.as_bytes()?);
            let is_named = issuer.subject == certificate.tbs_certificate.issuer;
            Some(is_named && self.has_signed(&issuer.subject_public_key_info, &algorithm, signed_part(der)?, signature))
        };
        verify().unwrap_or(false)
    }

    fn has_signed(&self, key: &SubjectPublicKeyInfoOwned, algorithm: &[u8], signed: &[u8], signature: &[u8]) -> bool {
        let Some(kind) = content(&key.algorithm) else { return false };
        let fits = self.algorithms.all.iter().filter(|known| {
            known.signature_alg_id().as_ref() == algorithm && known.public_key_alg_id().as_ref() == kind
        });
        let Some(key) = key.subject_public_key.as_bytes() else { return false };
        fits.into_iter().any(|known| known.verify_signature(key, signed, signature).is_ok())
    }
}

/// The key in a certificate of version 1, which webpki does not read.
fn old_key(der: &[u8]) -> Option<SubjectPublicKeyInfoOwned> {
    let contents = parse(der)?.tbs_certificate;
    (contents.version == Version::V1).then_some(contents.subject_public_key_info)
}

/// Whether `der` has version 1.
pub fn is_old(der: &[u8]) -> bool {
    old_key(der).is_some()
}

/// The part of a certificate that the authority has signed, byte by byte.
fn signed_part(der: &[u8]) -> Option<&[u8]> {
    let outer = AnyRef::from_der(der).ok()?;
    SliceReader::new(outer.value()).ok()?.tlv_bytes().ok()
}

/// An algorithm in rustls's form: without the header of its sequence.
fn content(algorithm: &impl x509_cert::der::Encode) -> Option<Vec<u8>> {
    let der = algorithm.to_der().ok()?;
    Some(AnyRef::from_der(&der).ok()?.value().to_vec())
}

fn is_marked_as_ca(contents: &TbsCertificate) -> bool {
    matches!(contents.get::<BasicConstraints>(), Ok(Some((_, constraints))) if constraints.ca)
}

/// Whether a trusted certificate may sign others. One of version 1 cannot say so, and may.
fn may_sign(contents: &TbsCertificate) -> bool {
    let signs = match contents.get::<KeyUsage>() {
        Ok(usage) => usage.is_none_or(|(_, usage)| usage.key_cert_sign()),
        Err(_) => false,
    };
    let is_limited = contents.extensions.iter().flatten().any(|extension| extension.extn_id == NameConstraints::OID);
    is_understood(contents) && !is_limited && signs && (contents.version == Version::V1 || is_marked_as_ca(contents))
}

/// Whether it has no critical extension that is unknown here.
fn is_understood(contents: &TbsCertificate) -> bool {
    let known = [BasicConstraints::OID, KeyUsage::OID, ExtendedKeyUsage::OID, SubjectAltName::OID];
    contents.extensions.iter().flatten().all(|extension| !extension.critical || known.contains(&extension.extn_id))
}

fn is_for(contents: &TbsCertificate, purpose: ObjectIdentifier) -> bool {
    match contents.get::<ExtendedKeyUsage>() {
        Ok(None) => true,
        Ok(Some((_, usage))) => usage.0.contains(&purpose) || usage.0.contains(&ANYTHING),
        Err(_) => false,
    }
}

fn in_time(contents: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    match () {
        () if now < seconds(contents.validity.not_before) => Err(CertificateError::NotValidYet),
        () if now > seconds(contents.validity.not_after) => Err(CertificateError::Expired),
        () => Ok(()),
    }
}

#[cfg(test)]
mod tests;
