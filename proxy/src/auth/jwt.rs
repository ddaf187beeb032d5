//! JSON Web Tokens, signed with keys that administrators provide: `--auth-token jwt,sign-method=...`. The claims are etcd's: username,
//! revision, exp. `docs/decisions/json-and-jwt.md` says why no JWT crate is used.
//!
//! A restored copy, a standby or an etcd may have the same key, but other passwords. So a token that braid signs names its cluster in a
//! further claim, and its signature also covers that name a second time: a server that ignores the claim finds the signature invalid.
//! Tokens without the claim were issued elsewhere, and have a standard signature.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use braid_proto::cluster_version::{ClusterVersion, Gate};
use braid_tls::pem::{self, PrivateKeyDer};
use braid_tls::private_key;
use ring::rand::SystemRandom;
use ring::signature::{self as sign, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, UnparsedPublicKey};
use ring::{hmac, signature};
use serde_json::{Value, json};
use tonic::Status;

use super::tokens::Claims;

/// etcd's default for `ttl`.
pub const TTL: Duration = Duration::from_secs(300);
/// The claim that names the cluster which has signed a token.
const CLUSTER_CLAIM: &str = "braid-cluster";
/// The supported methods, for error messages.
const METHODS: &str = "HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA";

/// How signatures are made and checked.
#[derive(Clone, Copy)]
enum SignMethod {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn sign::RsaEncoding, &'static sign::RsaParameters),
    Ecdsa(&'static sign::EcdsaSigningAlgorithm, &'static sign::EcdsaVerificationAlgorithm),
    Ed25519,
}

enum JwtSigningKey {
    Hmac(hmac::Key),
    Rsa(RsaKeyPair, &'static dyn sign::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

pub struct Jwt {
    name: &'static str,
    method: SignMethod,
    /// `None` if tokens are issued elsewhere and only checked here.
    private: Option<JwtSigningKey>,
    /// Empty for methods without a public key.
    public: Vec<u8>,
    ttl: Duration,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("method", &self.name).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl Jwt {
    /// Creates tokens with this method. Keys are the contents of files: those that TLS takes, or the secret itself for HS256 and similar
    /// methods.
    ///
    /// # Errors
    /// What is wrong with the method or the keys, for people.
    pub fn new(name: &str, public: Option<&[u8]>, private: Option<&[u8]>, ttl: Duration) -> Result<Self, String> {
        let (name, method) = method(name).ok_or_else(|| match name {
            "" => format!("sign-method is missing; specify one of {METHODS}"),
            name => format!("sign-method is {name:?}, but must be one of {METHODS}"),
        })?;
        let private = private.map(|key| read_private(method, key)).transpose()?;
        let given = match (method, public) {
            (SignMethod::Hmac(_), _) | (_, None) => None,
            (_, Some(key)) => Some(pem::public_key(key).map_err(|why| format!("pub-key cannot be used: {why}"))?),
        };
        let own = private.as_ref().map(JwtSigningKey::public);
        let public = match (own, given) {
            (None, None) => {
                return Err("a key is missing; specify priv-key, or pub-key to only verify tokens".to_owned());
            }
            (Some(own), Some(given)) if own != given => {
                return Err("pub-key and priv-key do not match".to_owned());
            }
            (Some(key), _) | (None, Some(key)) => key,
        };
        Ok(Self { name, method, private, public, ttl })
    }

    /// Creates a token that only `cluster` accepts, for `name`, whose password was checked at `revision`.
    ///
    /// # Errors
    /// There is only a public key.
    pub fn sign(
        &self,
        name: &str,
        revision: u64,
        now_ms: u64,
        cluster: &str,
        version: ClusterVersion,
    ) -> Result<String, Status> {
        let verify_only = || Status::unknown("auth: token signing attempted with verify-only key");
        let private = self.private.as_ref().ok_or_else(verify_only)?;
        let header = json!({ "alg": self.name, "typ": "JWT" });
        let exp = now_ms / 1_000 + self.ttl.as_secs();
        let claims = json!({ "username": name, "revision": revision, "exp": exp, CLUSTER_CLAIM: cluster });
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let text = format!("{}.{}", part(header), part(claims));
        let signed = if version.allows(Gate::Since0_8) { bound_to(cluster, &text) } else { text.clone() };
        let signature = private.sign(signed.as_bytes());
        let signature = signature.ok_or_else(|| Status::internal("braid: cannot sign the token"))?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// The claims of a token, if its signature is valid, and no other cluster than `cluster` has signed it.
    pub fn read(&self, token: &str, now_ms: u64, cluster: &str) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let part = |text: &str| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let fits = |signed: &str| self.fits(signed.as_bytes(), &signature);
        if part(header)?["alg"] != self.name || !(fits(&bound_to(cluster, text)) || fits(text)) {
            return None;
        }
        let claims = part(claims)?;
        if claims.get(CLUSTER_CLAIM).is_some_and(|signer| signer != cluster) {
            return None;
        }
        let milliseconds = |name: &str, absent: u64| match &claims[name] {
            Value::Null => Some(absent),
            time => time.as_f64().map(|seconds| (seconds * 1_000.0) as u64),
        };
        if milliseconds("nbf", 0)? > now_ms {
            return None;
        }
        let until_ms = milliseconds("exp", u64::MAX)?;
        let revision = claims["revision"].as_f64()? as u64;
        Some(Claims { name: claims["username"].as_str()?.into(), revision, until_ms })
    }

    fn fits(&self, text: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn signature::VerificationAlgorithm = match (self.method, &self.private) {
            (_, Some(JwtSigningKey::Hmac(key))) => return hmac::verify(key, text, signature).is_ok(),
            (SignMethod::Hmac(_), _) => return false,
            (SignMethod::Rsa(_, checked), _) => checked,
            (SignMethod::Ecdsa(_, checked), _) => checked,
            (SignMethod::Ed25519, _) => &sign::ED25519,
        };
        UnparsedPublicKey::new(algorithm, &self.public).verify(text, signature).is_ok()
    }
}

impl JwtSigningKey {
    fn public(&self) -> Vec<u8> {
        match self {
            JwtSigningKey::Hmac(_) => Vec::new(),
            JwtSigningKey::Rsa(key, _) => key.public_key().as_ref().to_vec(),
            JwtSigningKey::Ecdsa(key) => key.public_key().as_ref().to_vec(),
            JwtSigningKey::Ed25519(key) => key.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let chance = SystemRandom::new();
        match self {
            JwtSigningKey::Hmac(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
            JwtSigningKey::Rsa(key, encoding) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(*encoding, &chance, text, &mut signature).ok()?;
                Some(signature)
            }
            JwtSigningKey::Ecdsa(key) => key.sign(&chance, text).ok().map(|signature| signature.as_ref().to_vec()),
            JwtSigningKey::Ed25519(key) => Some(key.sign(text).as_ref().to_vec()),
        }
    }
}

/// What `cluster` signs for a token whose first two parts are `text`.
fn bound_to(cluster: &str, text: &str) -> String {
    format!("{text}.{cluster}")
}

fn method(name: &str) -> Option<(&'static str, SignMethod)> {
    Some(match name {
        "HS256" => ("HS256", SignMethod::Hmac(hmac::HMAC_SHA256)),
        "HS384" => ("HS384", SignMethod::Hmac(hmac::HMAC_SHA384)),
        "HS512" => ("HS512", SignMethod::Hmac(hmac::HMAC_SHA512)),
        "RS256" => ("RS256", SignMethod::Rsa(&sign::RSA_PKCS1_SHA256, &sign::RSA_PKCS1_2048_8192_SHA256)),
        "RS384" => ("RS384", SignMethod::Rsa(&sign::RSA_PKCS1_SHA384, &sign::RSA_PKCS1_2048_8192_SHA384)),
        "RS512" => ("RS512", SignMethod::Rsa(&sign::RSA_PKCS1_SHA512, &sign::RSA_PKCS1_2048_8192_SHA512)),
        "PS256" => ("PS256", SignMethod::Rsa(&sign::RSA_PSS_SHA256, &sign::RSA_PSS_2048_8192_SHA256)),
        "PS384" => ("PS384", SignMethod::Rsa(&sign::RSA_PSS_SHA384, &sign::RSA_PSS_2048_8192_SHA384)),
        "PS512" => ("PS512", SignMethod::Rsa(&sign::RSA_PSS_SHA512, &sign::RSA_PSS_2048_8192_SHA512)),
        "ES256" => ("ES256", SignMethod::Ecdsa(&sign::ECDSA_P256_SHA256_FIXED_SIGNING, &sign::ECDSA_P256_SHA256_FIXED)),
        "ES384" => ("ES384", SignMethod::Ecdsa(&sign::ECDSA_P384_SHA384_FIXED_SIGNING, &sign::ECDSA_P384_SHA384_FIXED)),
        "EdDSA" => ("EdDSA", SignMethod::Ed25519),
        _ => return None,
    })
}

fn read_private(method: SignMethod, key: &[u8]) -> Result<JwtSigningKey, String> {
    let wrong = |why: &dyn fmt::Display| format!("priv-key cannot be used: {why}");
    if let SignMethod::Hmac(algorithm) = method {
        return match key {
            [] => Err(wrong(&"it is empty")),
            key => Ok(JwtSigningKey::Hmac(hmac::Key::new(algorithm, key))),
        };
    }
    let key = pem::key(key).map_err(|why| wrong(&why))?;
    let der = key.secret_der();
    match (method, &key) {
        (SignMethod::Rsa(encoding, _), PrivateKeyDer::Pkcs1(_)) => {
            RsaKeyPair::from_der(der).map(|key| JwtSigningKey::Rsa(key, encoding))
        }
        (SignMethod::Rsa(encoding, _), _) => RsaKeyPair::from_pkcs8(der).map(|key| JwtSigningKey::Rsa(key, encoding)),
        (SignMethod::Ecdsa(signs, _), _) => {
            let (private, public) =
                private_key::ec_parts(&key).ok_or_else(|| wrong(&"it does not match the sign-method"))?;
            let public = public
                .ok_or_else(|| wrong(&"it lacks the public key; add it with: openssl ec -in FILE -out NEW-FILE"))?;
            EcdsaKeyPair::from_private_key_and_public_key(signs, private, public, &SystemRandom::new())
                .map(JwtSigningKey::Ecdsa)
        }
        _ => Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(JwtSigningKey::Ed25519),
    }
    .map_err(|error| match private_key::rsa_refusal(&key).filter(|_| matches!(method, SignMethod::Rsa(..))) {
        Some(why) => wrong(&why),
        None => wrong(&format_args!("it does not match the sign-method, or is damaged ({error})")),
    })
}

#[cfg(test)]
mod tests;
