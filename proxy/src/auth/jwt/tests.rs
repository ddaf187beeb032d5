//! Tests every method with a matching key, in all supported formats of keys.

use base64::engine::general_purpose::STANDARD;
use braid_proto::cluster_version::Release;
use braid_tls::CertificateAuthority;
use der::Decode as _;
use der::asn1::AnyRef;

use super::*;

const NOW: u64 = 1_000_000;
const CLUSTER: &str = "5/0";
const MINUTE: Duration = Duration::from_secs(60);
const RSA: &[u8] = include_bytes!("for_tests_only.pem");

fn pem_of(label: &str, der: &[u8]) -> Vec<u8> {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der)).into_bytes()
}

fn ec(signs: &'static sign::EcdsaSigningAlgorithm) -> Vec<u8> {
    EcdsaKeyPair::generate_pkcs8(signs, &SystemRandom::new()).expect("a key").as_ref().to_vec()
}

fn ed() -> Vec<u8> {
    let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).expect("a key");
    pem_of("PRIVATE KEY", key.as_ref())
}

fn claims(name: &str) -> Option<Claims> {
    Some(Claims { name: name.into(), revision: 7, until_ms: NOW + 60_000 })
}

#[test]
fn every_method_signs_and_checks() {
    let p256 = pem_of("PRIVATE KEY", &ec(&sign::ECDSA_P256_SHA256_FIXED_SIGNING));
    let p384 = pem_of("PRIVATE KEY", &ec(&sign::ECDSA_P384_SHA384_FIXED_SIGNING));
    for name in METHODS.split(", ") {
        let key = match name {
            "ES256" => p256.clone(),
            "ES384" => p384.clone(),
            "EdDSA" => ed(),
            _ if name.starts_with("HS") => b"a secret".to_vec(),
            _ => RSA.to_vec(),
        };
        let jwt = Jwt::new(name, None, Some(&key), MINUTE).unwrap_or_else(|why| panic!("{name}: {why}"));
        let token = jwt.sign("ann", 7, NOW, CLUSTER, ClusterVersion::CURRENT).expect("signed");
        assert_eq!(jwt.read(&token, NOW, CLUSTER), claims("ann"), "{name}");
        let (text, signature) = token.rsplit_once('.').expect("three parts");
        let changed = format!("{text}.{}{}", if signature.starts_with('A') { "B" } else { "A" }, &signature[1..]);
        assert_eq!(jwt.read(&changed, NOW, CLUSTER), None, "{name}");
        let other = if name == "HS256" { "HS512" } else { "HS256" };
        let other = Jwt::new(other, None, Some(b"a secret"), MINUTE).expect("a secret");
        assert_eq!(other.read(&token, NOW, CLUSTER), None, "a token may not choose its method");
    }
}

#[test]
fn a_token_is_valid_only_at_the_cluster_that_signed_it() {
    let jwt = Jwt::new("HS256", None, Some(b"a secret"), MINUTE).expect("a secret");
    // etcd and the previous release know only the standard signature, and ignore the claim.
    for (version, has_standard_signature) in
        [(ClusterVersion::CURRENT, false), (ClusterVersion(Release::PREVIOUS), true)]
    {
        let token = jwt.sign("ann", 7, NOW, CLUSTER, version).expect("signed");
        assert_eq!([CLUSTER, "6/0"].map(|cluster| jwt.read(&token, NOW, cluster)), [claims("ann"), None]);
        let (text, signature) = token.rsplit_once('.').expect("three parts");
        let signature = URL_SAFE_NO_PAD.decode(signature).expect("base64");
        assert_eq!(jwt.fits(text.as_bytes(), &signature), has_standard_signature, "{version}");
    }
}

#[test]
fn a_public_key_checks_and_does_not_sign() {
    let key = ec(&sign::ECDSA_P256_SHA256_FIXED_SIGNING);
    let fields = Vec::<AnyRef<'_>>::from_der(&key).expect("a version, an algorithm and a key");
    let (algorithm, old) = (fields[1].value(), pem_of("EC PRIVATE KEY", fields[2].value()));
    let signer = Jwt::new("ES256", None, Some(&old), MINUTE).expect("the older form");
    let element = |tag: u8, content: &[u8]| [&[tag, u8::try_from(content.len()).expect("short")], content].concat();
    let bits = element(3, &[&[0], &signer.public[..]].concat());
    let public = pem_of("PUBLIC KEY", &element(0x30, &[element(0x30, algorithm), bits].concat()));
    let checker = Jwt::new("ES256", Some(&public), None, MINUTE).expect("a public key");
    let token = signer.sign("ann", 7, NOW, CLUSTER, ClusterVersion::CURRENT).expect("signed");
    assert_eq!(checker.read(&token, NOW, CLUSTER), claims("ann"));
    assert!(
        checker
            .sign("ann", 7, NOW, CLUSTER, ClusterVersion::CURRENT)
            .expect_err("no key")
            .message()
            .contains("verify-only")
    );
    assert!(Jwt::new("ES256", Some(&public), Some(&old), MINUTE).is_ok());
    let stranger = pem_of("PRIVATE KEY", &ec(&sign::ECDSA_P256_SHA256_FIXED_SIGNING));
    let why = Jwt::new("ES256", Some(&public), Some(&stranger), MINUTE).expect_err("another key");
    assert!(why.contains("do not match"), "{why}");
}

#[test]
fn keys_are_read_as_people_save_them() {
    let text = std::str::from_utf8(RSA).expect("text");
    let wide = std::iter::once(0xfeff_u16).chain(text.encode_utf16()).flat_map(u16::to_le_bytes);
    let forms: [Vec<u8>; 5] = [
        text.replace('\n', "\r\n").into(),
        format!("\u{feff}{text}").into(),
        format!("a key, and again\n{text}{text}").into(),
        [&pem_of("EC PARAMETERS", &[5, 0])[..], RSA].concat(),
        wide.collect(),
    ];
    let token = |key: &[u8]| {
        let jwt = Jwt::new("RS256", None, Some(key), MINUTE).expect("a key");
        jwt.sign("ann", 7, NOW, CLUSTER, ClusterVersion::CURRENT).expect("signed")
    };
    for form in forms {
        assert_eq!(token(&form), token(RSA), "{}", String::from_utf8_lossy(&form));
    }
    let pair = CertificateAuthority::new("test")
        .and_then(|authority| authority.certificate("a", &[], 1))
        .expect("a certificate");
    let (certificate, key) = (pair.certificate.as_bytes(), pair.key.as_bytes());
    let signer = Jwt::new("ES256", Some(certificate), Some(key), MINUTE).expect("they belong together");
    let checker = Jwt::new("ES256", Some(certificate), None, MINUTE).expect("a public key");
    assert_eq!(
        checker.read(&signer.sign("ann", 7, NOW, CLUSTER, ClusterVersion::CURRENT).expect("signed"), NOW, CLUSTER),
        claims("ann")
    );
}

#[test]
fn what_is_missing_is_named() {
    let refused = |name, private: Option<&[u8]>| Jwt::new(name, None, private, MINUTE).expect_err("refused");
    assert!(refused("", None).starts_with("sign-method is missing"));
    assert!(refused("ES512", None).contains("must be one of HS256"));
    assert!(refused("RS256", None).starts_with("a key is missing"));
    assert!(refused("HS256", Some(b"")).contains("is empty"));
    assert!(refused("RS256", Some(b"no key")).contains("it contains no private key"));
    let locked = pem_of("ENCRYPTED PRIVATE KEY", &[0]);
    assert!(refused("RS256", Some(&locked)).contains("decrypt it: openssl pkey"));
    assert!(refused("ES256", Some(RSA)).starts_with("priv-key cannot be used"));
    let bare = include_bytes!("../../../../proto/tls/tests/keys/p256-no-public.key");
    assert!(refused("ES256", Some(bare)).contains("it lacks the public key; add it with: openssl ec"));
    let small = include_bytes!("../../../../proto/tls/tests/keys/rsa-1024.pem");
    assert!(refused("RS256", Some(small)).contains("with 1024 bits"));
}

#[test]
fn times_must_be_numbers() {
    let jwt = Jwt::new("HS256", None, Some(b"a secret"), MINUTE).expect("a secret");
    let read = |nbf: Value, exp: Value| {
        let parts = [json!({ "alg": "HS256" }), json!({ "username": "ann", "revision": 7, "nbf": nbf, "exp": exp })];
        let text = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"a secret"), text.as_bytes());
        jwt.read(&format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)), NOW, CLUSTER)
    };
    assert_eq!(read(json!(1_000), json!(1_060)), claims("ann"));
    assert_eq!(read(json!(1_001), json!(1_060)), None);
    assert_eq!(read(json!("1001"), json!(1_060)), None);
    assert_eq!(read(json!(1_000), json!("1060")), None);
}
