//! Adds the curve P-521 for certificates and keys, which etcd accepts and ring does not support. It costs a millisecond or more per
//! handshake, and nothing afterwards.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use p521::pkcs8::DecodePrivateKey;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    alg_id,
};
use rustls::sign::{self, Signer, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

/// Size of a number on this curve in bytes.
const FIELD_BYTES: usize = 66;

/// Adds this curve to `provider`.
pub fn known_to(provider: CryptoProvider) -> CryptoProvider {
    let known = provider.signature_verification_algorithms;
    // In TLS 1.2, a scheme means a hash with any curve.
    let schemes = [
        (SignatureScheme::ECDSA_NISTP256_SHA256, &WITH_SHA256),
        (SignatureScheme::ECDSA_NISTP384_SHA384, &WITH_SHA384),
        (SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_SHA512),
    ];
    let mut mapping = known.mapping.to_vec();
    for (scheme, algorithm) in schemes {
        let algorithm: &'static dyn SignatureVerificationAlgorithm = algorithm;
        match mapping.iter_mut().find(|(known, _)| *known == scheme) {
            Some((_, algorithms)) => *algorithms = [*algorithms, &[algorithm]].concat().leak(),
            None => mapping.push((scheme, vec![algorithm].leak())),
        }
    }
    let all = [known.all, &[&WITH_SHA256, &WITH_SHA384, &WITH_SHA512]].concat();
    CryptoProvider {
        // rustls needs static references. They are made only once per process.
        signature_verification_algorithms: WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() },
        key_provider: Box::leak(Box::new(P521KeyProvider { others: provider.key_provider })),
        ..provider
    }
}

/// Verifies signatures over one kind of hash.
#[derive(Debug)]
struct P521Algorithm {
    hash: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
}

static WITH_SHA256: P521Algorithm = P521Algorithm { hash: &SHA256, id: alg_id::ECDSA_SHA256 };
static WITH_SHA384: P521Algorithm = P521Algorithm { hash: &SHA384, id: alg_id::ECDSA_SHA384 };
static WITH_SHA512: P521Algorithm = P521Algorithm { hash: &SHA512, id: alg_id::ECDSA_SHA512 };

impl SignatureVerificationAlgorithm for P521Algorithm {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        key.verify_prehash(&number(self.hash, message), &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// The number that is signed for `message`: its hash, which is shorter than a number on this curve.
fn number(hash: &'static digest::Algorithm, message: &[u8]) -> [u8; FIELD_BYTES] {
    let mut number = [0; FIELD_BYTES];
    number[FIELD_BYTES - hash.output_len()..].copy_from_slice(digest::digest(hash, message).as_ref());
    number
}

/// Loads keys on this curve, and leaves all others to ring.
#[derive(Debug)]
struct P521KeyProvider {
    others: &'static dyn KeyProvider,
}

impl KeyProvider for P521KeyProvider {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn sign::SigningKey>, Error> {
        let key = match &der {
            PrivateKeyDer::Pkcs8(der) => p521::SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
            PrivateKeyDer::Sec1(der) => p521::SecretKey::from_sec1_der(der.secret_sec1_der()).ok(),
            _ => None,
        };
        match key.and_then(|key| SigningKey::from_slice(&key.to_bytes()).ok()) {
            Some(key) => Ok(Arc::new(P521SigningKey(Arc::new(key)))),
            None => self.others.load_private_key(der),
        }
    }
}

#[derive(Clone)]
struct P521SigningKey(Arc<SigningKey>);

impl std::fmt::Debug for P521SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a P-521 key")
    }
}

impl sign::SigningKey for P521SigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let key = VerifyingKey::from(&*self.0).to_encoded_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, key.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Result<Signature, _> = self.0.try_sign(message);
        let signature = signature.map_err(|_| Error::General("signing with a P-521 key failed".to_owned()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;
    use std::path::Path;

    use rustls::pki_types::ServerName;
    use rustls::{ClientConnection, ServerConnection};

    use crate::{Protocol, TlsCredentials, TlsFile, TlsIdentity, TlsSettings};

    /// Both sides have a certificate on this curve. Its authority signs with another hash than they do.
    #[test]
    fn both_sides_may_have_such_certificates() {
        let file = |name| TlsFile { flag: "--cert-file", path: Path::new("tests/p521").join(name) };
        for version in ["TLS1.2", "TLS1.3"] {
            let version = Some(version.parse().unwrap());
            let credentials = TlsCredentials::load(TlsSettings {
                identity: TlsIdentity::Files { certificate: file("server.pem"), key: file("server.key") },
                authorities: Some(file("ca.pem")),
                require_client_cert: true,
                protocol: Protocol::new(version, version, &[]).unwrap(),
                ..TlsSettings::default()
            })
            .unwrap();
            let name = ServerName::try_from("localhost").unwrap();
            let mut client = ClientConnection::new(credentials.client(), name).unwrap();
            let mut server = ServerConnection::new(credentials.server().unwrap()).unwrap();
            for _ in 0..4 {
                let mut sent = Vec::new();
                while client.wants_write() {
                    client.write_tls(&mut sent).unwrap();
                }
                server.read_tls(&mut Cursor::new(&sent)).unwrap();
                server.process_new_packets().unwrap();
                sent.clear();
                while server.wants_write() {
                    server.write_tls(&mut sent).unwrap();
                }
                client.read_tls(&mut Cursor::new(&sent)).unwrap();
                client.process_new_packets().unwrap();
            }
            assert!(!client.is_handshaking() && !server.is_handshaking());
            assert_eq!(server.peer_certificates().map(<[_]>::len), Some(1));
        }
    }
}
