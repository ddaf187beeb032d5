//! Certificates that their authorities have revoked.
//!
//! As in etcd, every certificate that the other side shows is looked up: its own, even if that is itself among the trusted ones, and those
//! of intermediate authorities. A certificate is identified by the name of its issuer and its serial number; etcd compares only the number.
//!
//! The lists of all authorities with the same name apply to the certificates of each, so a number that two of them use is revoked for both.
//! That may reject a good certificate, but never accepts a revoked one. webpki is not asked, because it uses only the first list with the
//! issuer's name. If another authority of that name has signed this list, webpki rejects every certificate of the issuer.

use std::collections::{BTreeMap, BTreeSet};

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode as _, Reader as _, SliceReader};
use x509_cert::ext::Extensions;

/// First bytes of DER elements.
const INTEGER: u8 = 0x02;
const SEQUENCE: u8 = 0x30;
const CONTEXT_0: u8 = 0xa0;

/// The serial numbers of revoked certificates, by issuer.
#[derive(Debug, Default)]
pub struct RevokedSerials(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

impl RevokedSerials {
    /// Reads revocation lists. The error says why one of them cannot be used.
    pub fn read(lists: &[CertificateRevocationListDer<'_>]) -> Result<Self, &'static str> {
        let mut revoked = Self::default();
        for list in lists {
            let ParsedCrl { issuer, serials, is_complete } = list_of(list).ok_or("it is damaged")?;
            if !is_complete {
                return Err("delta and indirect CRLs are not supported; specify the CA's complete list");
            }
            revoked.0.entry(issuer.to_vec()).or_default().extend(serials);
        }
        Ok(revoked)
    }

    /// Checks a certificate, and the others that were shown with it.
    pub fn check(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), CertificateError> {
        if self.0.is_empty() {
            return Ok(());
        }
        for der in others.iter().chain([own]) {
            let (issuer, serial) = identity(der).ok_or(CertificateError::BadEncoding)?;
            if self.0.get(issuer).is_some_and(|serials| serials.contains(serial)) {
                return Err(CertificateError::Revoked);
            }
        }
        Ok(())
    }
}

/// Appends those `others` to the DER `lists` that revoke a further certificate.
pub fn merge_crls<T: AsRef<[u8]> + Clone>(lists: &mut Vec<T>, others: &[T]) {
    let mut revoked = RevokedSerials::default();
    let mut adds = |der: &T| {
        let Some(list) = list_of(der.as_ref()) else { return false };
        let serials = revoked.0.entry(list.issuer.to_vec()).or_default();
        let before = serials.len();
        serials.extend(list.serials);
        serials.len() > before
    };
    lists.iter().for_each(|der| _ = adds(der));
    lists.extend(others.iter().filter(|der| adds(der)).cloned());
}

/// The contents of a revocation list.
struct ParsedCrl<'a> {
    issuer: &'a [u8],
    serials: Vec<Vec<u8>>,
    is_complete: bool,
}

/// Parses a list by hand, because x509-cert does not read version 1, which `openssl ca -gencrl` makes.
fn list_of(der: &[u8]) -> Option<ParsedCrl<'_>> {
    let fields = elements(elements(der)?.first()?)?;
    // Version 1 does not name itself.
    let [_algorithm, issuer, _time, rest @ ..] = &fields[usize::from(fields.first()?[0] == INTEGER)..] else {
        return None;
    };
    let part = |tag: u8| rest.iter().find(|part| part[0] == tag);
    let mut is_complete = match part(CONTEXT_0) {
        Some(extensions) => is_plain(elements(extensions)?.first()?),
        None => true,
    };
    let mut serials = Vec::new();
    let entries = match part(SEQUENCE) {
        Some(entries) => elements(entries)?,
        None => Vec::new(),
    };
    for entry in entries {
        let entry = elements(entry)?;
        let [number, _time, extensions @ ..] = &entry[..] else { return None };
        is_complete &= extensions.iter().all(|extensions| is_plain(extensions));
        serials.push(serial(number)?.to_vec());
    }
    Some(ParsedCrl { issuer, serials, is_complete })
}

/// Extensions that do not change what a list or an entry means: number, reason, time of the loss, place of the list, key of the issuer.
const PLAIN: [&str; 5] = ["2.5.29.20", "2.5.29.21", "2.5.29.24", "2.5.29.28", "2.5.29.35"];

/// Whether these extensions do not change what a list or an entry means.
fn is_plain(extensions: &[u8]) -> bool {
    let is_known =
        |all: Extensions| all.iter().all(|one| !one.critical || PLAIN.contains(&one.extn_id.to_string().as_str()));
    Extensions::from_der(extensions).is_ok_and(is_known)
}

/// The issuer and the serial number of a certificate.
fn identity(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let fields = elements(elements(der)?.first()?)?;
    // Version 1 does not name itself.
    let [number, _algorithm, issuer, ..] = &fields[usize::from(fields.first()?[0] == CONTEXT_0)..] else { return None };
    Some((*issuer, serial(number)?))
}

/// A serial number without leading zeros.
fn serial(integer: &[u8]) -> Option<&[u8]> {
    let value = AnyRef::from_der(integer).ok()?.value();
    let zeros = value.iter().take_while(|byte| **byte == 0).count();
    Some(&value[zeros..])
}

/// The elements of a sequence, each with its header.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = SliceReader::new(AnyRef::from_der(sequence).ok()?.value()).ok()?;
    let mut all = Vec::new();
    while !rest.is_finished() {
        all.push(rest.tlv_bytes().ok()?);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pem;

    #[test]
    fn known_extensions_may_be_critical() {
        // The first one is the number of a list. The second one says that the list has only changes.
        for (id, expect) in [(0x14, true), (0x1b, false)] {
            let critical = [0x30, 15, 0x30, 13, 6, 3, 0x55, 0x1d, id, 1, 1, 0xff, 4, 3, 2, 1, 5];
            assert_eq!(is_plain(&critical), expect, "{id:#x}");
        }
    }

    fn read(name: &str) -> Vec<u8> {
        std::fs::read(std::path::Path::new("tests/lenient").join(name)).unwrap()
    }

    fn revoked(name: &str) -> Result<RevokedSerials, &'static str> {
        RevokedSerials::read(&pem::revocation_lists(&read(name)).unwrap())
    }

    #[test]
    fn a_list_as_openssl_makes_it_counts() {
        let revoked = revoked("revokes-old.pem").unwrap();
        let certificate = |name: &str| pem::certificates(&read(name)).unwrap().remove(0);
        let (old, any) = (certificate("old.pem"), certificate("any.pem"));
        assert_eq!(revoked.check(&old, &[]), Err(CertificateError::Revoked));
        assert_eq!(revoked.check(&any, &[old]), Err(CertificateError::Revoked), "an intermediate one");
        assert_eq!(revoked.check(&any, std::slice::from_ref(&any)), Ok(()));
        assert_eq!(revoked.check(&CertificateDer::from(vec![1, 2]), &[]), Err(CertificateError::BadEncoding));
    }

    #[test]
    fn a_list_of_changes_is_refused() {
        assert!(revoked("changes.pem").expect_err("it is incomplete").contains("complete list"));
        assert_eq!(RevokedSerials::read(&[vec![0x30, 0].into()]).expect_err("it is empty"), "it is damaged");
    }
}
