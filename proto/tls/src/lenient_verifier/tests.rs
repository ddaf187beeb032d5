//! Tests with certificates made by openssl and signed by one authority: `old` has version 1, `any` and `serves` are marked as authorities.

use std::io::Cursor;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

use super::*;
use crate::issue::{CertAndKey, CertificateAuthority};
use crate::{Protocol, TlsCredentials, TlsFile, TlsIdentity, TlsSettings, pem};

fn path(name: &str) -> PathBuf {
    Path::new("tests/lenient").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap()
}

fn der(text: &str) -> CertificateDer<'static> {
    pem::certificates(text.as_bytes()).unwrap().remove(0)
}

/// The verdict on `certificate` at the start of `year`, if `trusted` is trusted.
fn judged(trusted: &str, certificate: &str, year: u64) -> Option<Result<(), CertificateError>> {
    let lenient = LenientVerifier::new(&[der(trusted)], crate::provider().signature_verification_algorithms);
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs((year - 1970) * 31_557_600));
    lenient.verify(&der(certificate), CLIENT_AUTH, now)
}

#[test]
fn they_are_judged_as_others_are() {
    let (ca, old) = (read("ca.pem"), read("old.pem"));
    let authority = CertificateAuthority::of(CertAndKey { certificate: ca.clone(), key: read("ca.key") }).unwrap();
    let usual = authority.certificate("usual", &[], 1).unwrap().certificate;
    assert_eq!(judged(&ca, &usual, 2030), None, "webpki judges it");
    for name in ["old.pem", "any.pem"] {
        assert_eq!(judged(&ca, &read(name), 2030), Some(Ok(())), "{name}");
    }
    let refused = |trusted: &str, certificate: &str, year| {
        judged(trusted, certificate, year).expect("judged here").expect_err("refused")
    };
    assert_eq!(refused(&ca, &old, 2020), CertificateError::NotValidYet);
    assert_eq!(refused(&ca, &old, 2200), CertificateError::Expired);
    assert_eq!(refused(&ca, &read("serves.pem"), 2030), CertificateError::InvalidPurpose);
    // An authority with the same name and another key, and trusted certificates that have not signed this one.
    let namesake = CertificateAuthority::new("the authority").unwrap();
    for trusted in [&namesake.pair().certificate, &old, &usual] {
        assert_eq!(refused(trusted, &old, 2030), CertificateError::UnknownIssuer);
    }
}

#[test]
fn an_authority_may_be_trusted_under_its_expired_certificate_too() {
    let renewed = der(&read("ca.pem"));
    let mut expired = x509_cert::Certificate::from_der(&renewed).unwrap();
    expired.tbs_certificate.validity.not_after = expired.tbs_certificate.validity.not_before;
    let expired = CertificateDer::from(expired.to_der().unwrap());
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_900_000_000));
    let judged = |trusted: &[CertificateDer<'_>]| {
        let lenient = LenientVerifier::new(trusted, crate::provider().signature_verification_algorithms);
        lenient.verify(&der(&read("old.pem")), CLIENT_AUTH, now)
    };
    assert_eq!(judged(std::slice::from_ref(&expired)), Some(Err(CertificateError::Expired)));
    assert_eq!(judged(&[expired.clone(), renewed.clone()]), Some(Ok(())));
    assert_eq!(judged(&[renewed, expired]), Some(Ok(())));
}

#[test]
fn a_byte_that_the_authority_has_not_signed_is_noticed() {
    let old = der(&read("old.pem"));
    let lenient = LenientVerifier::new(&[der(&read("ca.pem"))], crate::provider().signature_verification_algorithms);
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_900_000_000));
    for at in 0..old.len() {
        let mut changed = old.to_vec();
        changed[at] ^= 1;
        assert_ne!(lenient.verify(&changed, CLIENT_AUTH, now), Some(Ok(())), "byte {at}");
    }
}

/// Does a handshake in which the client shows the certificate `name`, and returns whether the server accepts it.
fn shakes_hands(name: &str, key: &str, version: &str) -> Result<(), Error> {
    let file = |name: &str| TlsFile { flag: "--cert-file", path: path(name) };
    let load = |certificate: &str, key: &str| {
        let version = Some(version.parse().unwrap());
        TlsCredentials::load(TlsSettings {
            identity: TlsIdentity::Files { certificate: file(certificate), key: file(key) },
            authorities: Some(file("ca.pem")),
            require_client_cert: true,
            protocol: Protocol::new(version, version, &[]).unwrap(),
            ..TlsSettings::default()
        })
        .unwrap()
    };
    let host = ServerName::try_from("localhost").unwrap();
    let mut client = ClientConnection::new(load(name, key).client(), host).unwrap();
    let mut server = ServerConnection::new(load("any.pem", "any.key").server().unwrap()).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut sent = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut sent).unwrap();
        }
        server.read_tls(&mut Cursor::new(&sent)).unwrap();
        server.process_new_packets()?;
        sent.clear();
        while server.wants_write() {
            server.write_tls(&mut sent).unwrap();
        }
        client.read_tls(&mut Cursor::new(&sent)).unwrap();
        client.process_new_packets()?;
    }
    Ok(())
}

#[test]
fn who_has_one_is_let_in_with_its_key_only() {
    for version in ["TLS1.2", "TLS1.3"] {
        shakes_hands("old.pem", "old.key", version).expect("it has the key");
        shakes_hands("any.pem", "any.key", version).expect("it has the key");
        let stolen = shakes_hands("old.pem", "any.key", version);
        assert!(matches!(stolen, Err(Error::InvalidCertificate(_))), "{version}: {stolen:?}");
    }
}

#[test]
fn a_name_that_takes_long_to_sort_is_not_parsed() {
    let with_attributes = |count: usize| {
        let mut certificate = parse(&der(&read("old.pem"))).unwrap();
        let attributes: Vec<_> = (0..count).map(|number| format!("O={number:03}")).collect();
        certificate.tbs_certificate.subject = attributes.join("+").parse().unwrap();
        certificate.to_der().unwrap()
    };
    assert!(is_old(&with_attributes(64)));
    assert!(!is_old(&with_attributes(65)));
}

#[test]
fn both_places_must_name_the_same_algorithm() {
    let mut certificate = parse(&der(&read("old.pem"))).unwrap();
    certificate.tbs_certificate.signature.oid = ObjectIdentifier::new_unwrap("1.2.840.10045.4.3.3");
    let lenient = LenientVerifier::new(&[der(&read("ca.pem"))], crate::provider().signature_verification_algorithms);
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_900_000_000));
    assert_eq!(
        lenient.verify(&certificate.to_der().unwrap(), CLIENT_AUTH, now),
        Some(Err(CertificateError::BadEncoding))
    );
}
