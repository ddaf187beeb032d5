//! The lenient check of certificates. An input is an authority's certificate followed by a client's. The client's is checked as it is,
//! and again with a new signature, so that mutations reach the rules behind the signature.

use std::sync::LazyLock;
use std::time::Duration;

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};
use x509_cert::der::asn1::{BitString, OctetString};
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage};
use x509_cert::{Certificate, TbsCertificate, Version};

use crate::FuzzTarget;
use crate::certificate::{self, parse};
use crate::tls::lenient_verifier::{CLIENT_AUTH, LenientVerifier};

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

const NOW: Duration = Duration::from_secs(1_900_000_000);

macro_rules! fixture {
    ($name:literal) => {
        &include_bytes!(concat!("../../../../proto/tls/tests/lenient/", $name))[..]
    };
}

/// The authority, a certificate of version 1, and one that is marked as an authority.
static GENUINE: LazyLock<[Certificate; 3]> = LazyLock::new(|| {
    let read = |pem| Certificate::from_der(&CertificateDer::from_pem_slice(pem).expect("PEM")).expect("a certificate");
    [fixture!("ca.pem"), fixture!("old.pem"), fixture!("any.pem")].map(read)
});

static KEY: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
    let key = PrivatePkcs8KeyDer::from_pem_slice(fixture!("ca.key")).expect("PEM");
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_pkcs8_der(), &SystemRandom::new())
        .expect("a key")
});

fn seeds() -> Vec<Vec<u8>> {
    let extensions: [(&str, &[u8]); 4] = [
        // An authority that signs certificates, for clients, named *.a and 127.0.0.1.
        ("2.5.29.19", b"\x30\x03\x01\x01\xff"),
        ("2.5.29.15", b"\x03\x02\x02\x84"),
        ("2.5.29.37", b"\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02"),
        ("2.5.29.17", b"\x30\x0b\x82\x03*.a\x87\x04\x7f\0\0\x01"),
    ];
    let extensions = extensions.map(|(id, value)| Extension {
        extn_id: id.parse().expect("an id"),
        critical: true,
        extn_value: OctetString::new(value).expect("a few bytes"),
    });
    let forms = |genuine: &Certificate| {
        let (mut old, mut extended) = (genuine.clone(), genuine.clone());
        (old.tbs_certificate.version, old.tbs_certificate.extensions) = (Version::V1, None);
        (extended.tbs_certificate.version, extended.tbs_certificate.extensions) =
            (Version::V3, Some(extensions.to_vec()));
        [genuine, &old, &extended].map(|form| form.to_der().expect("a certificate"))
    };
    let clients = GENUINE[1..].iter().flat_map(forms);
    clients.flat_map(|client| forms(&GENUINE[0]).map(|authority| [&authority[..], &client].concat())).collect()
}

fn check(input: &[u8]) -> Option<()> {
    let authority = SliceReader::new(input).ok()?.tlv_bytes().ok()?;
    let client = &input[authority.len()..];
    if let Some(read) = certificate::Certificate::read(client) {
        assert_eq!(certificate::date(read.ends).len(), "2026-12-20 04:43 UTC".len());
        assert_eq!(read.is_for("b.a"), read.is_for("B.A"));
    }
    #[allow(deprecated, reason = "its key exchange is not used")]
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let lenient = LenientVerifier::new(&[authority.into()], algorithms);
    let accepts = |der: &[u8]| lenient.verify(der, CLIENT_AUTH, UnixTime::since_unix_epoch(NOW)) == Some(Ok(()));
    let is_accepted = accepts(client);
    let mut client = parse(client)?;
    assert!(!is_accepted || GENUINE.iter().any(|genuine| genuine.tbs_certificate == client.tbs_certificate), "forged");

    let signature = KEY.sign(&SystemRandom::new(), &client.tbs_certificate.to_der().ok()?).expect("a signature");
    client.signature = BitString::from_bytes(signature.as_ref()).expect("a few bytes");
    accepts(&client.to_der().ok()?).then(|| {
        let authority = parse(authority).expect("an authority").tbs_certificate;
        assert_eq!(client.signature_algorithm, client.tbs_certificate.signature);
        assert_eq!(client.tbs_certificate.issuer, authority.subject);
        must_be_valid(&client.tbs_certificate);
        must_be_valid(&authority);
        must_be_the_authority(&authority);
    })
}

fn must_be_valid(contents: &TbsCertificate) {
    assert!(
        (contents.validity.not_before.to_unix_duration()..=contents.validity.not_after.to_unix_duration())
            .contains(&NOW)
    );
    for extension in contents.extensions.iter().flatten().filter(|extension| extension.critical) {
        assert!(matches!(extension.extn_id.as_bytes(), [85, 29, 15 | 17 | 19 | 37]), "{extension:?} is ignored");
    }
    if let Some((_, purposes)) = contents.get::<ExtendedKeyUsage>().expect("readable purposes") {
        assert!(purposes.0.iter().any(|purpose| *purpose == CLIENT_AUTH || purpose.as_bytes() == [85, 29, 37, 0]));
    }
}

fn must_be_the_authority(contents: &TbsCertificate) {
    assert_eq!(contents.subject_public_key_info.subject_public_key.raw_bytes(), KEY.public_key().as_ref());
    assert!(contents.get::<KeyUsage>().expect("a readable usage").is_none_or(|(_, usage)| usage.key_cert_sign()));
    let is_marked = matches!(contents.get(), Ok(Some((_, BasicConstraints { ca: true, .. }))));
    assert!(is_marked || contents.version == Version::V1);
}
