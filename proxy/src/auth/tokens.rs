//! Tokens prove that a client has recently logged in.
//!
//! A simple token is signed text that any proxy can check: key, auth revision, time and name, followed by an HMAC. It survives restarts and
//! changes of leader. As in etcd, it is valid for as long as it is used, so each proxy remembers when it last saw the token. This compares
//! wall clocks; a wrong one only makes tokens live longer or shorter.
//!
//! A limited token is issued without a leader, by a password that may have been changed since. It is a simple token behind a prefix, which
//! the signature covers. So [`TokenProvider::check`] rejects it.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use braid_auth::AuthStore;
use braid_common::generation::GenerationTracker;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::ClusterId;
use braid_world::world;
use parking_lot::RwLock;
use ring::hmac;
use rustc_hash::FxHasher;
use tonic::Status;

use super::config::{AuthConfig, TokenKind};

/// Maximum number of remembered tokens.
const SEEN_MAX: usize = 100_000;
/// Size of the part before the name: key, revision and time.
const HEAD: usize = 24;
/// Size of the signature.
const TAIL: usize = 32;
const LIMITED: &str = "diagnosis.";

/// Why no user could be identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentifyError {
    /// The request has no credentials.
    Nobody,
    /// The token is invalid or has expired.
    Invalid,
    /// The token is older than the user's current password.
    Old,
    /// The token is signed with a key that this proxy may learn of soon.
    NewKey,
    /// This proxy has discarded its users after a recovery, and has not received the current ones yet.
    UsersUnknown,
}

impl From<IdentifyError> for EtcdStatus {
    fn from(refused: IdentifyError) -> Self {
        match refused {
            IdentifyError::Nobody => error::USER_EMPTY,
            IdentifyError::Invalid | IdentifyError::NewKey => error::INVALID_AUTH_TOKEN,
            IdentifyError::Old | IdentifyError::UsersUnknown => error::AUTH_OLD_REVISION,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user.
    pub name: Arc<str>,
    /// The auth revision at which the password was checked.
    pub revision: u64,
    /// When it expires, in milliseconds since 1970.
    pub until_ms: u64,
}

struct CachedToken {
    name: Arc<str>,
    revision: u64,
    until_ms: AtomicU64,
}

pub struct TokenProvider {
    kind: TokenKind,
    ttl: Duration,
    /// The cluster of this proxy. Set before placement's first response.
    cluster: OnceLock<(ClusterId, GenerationTracker)>,
    /// Keyed by the whole token.
    seen: RwLock<HashMap<Box<str>, CachedToken, BuildHasherDefault<FxHasher>>>,
}

impl TokenProvider {
    pub fn new(config: &AuthConfig) -> Self {
        Self { kind: config.tokens.clone(), ttl: config.token_ttl, cluster: OnceLock::new(), seen: RwLock::default() }
    }

    pub(super) fn set_cluster(&self, cluster: ClusterId, generations: GenerationTracker) {
        self.cluster.get_or_init(|| (cluster, generations));
    }

    /// The cluster's name in JWTs. A copy of the data directories has the same id, but gets another generation when it is recovered.
    fn cluster(&self) -> String {
        self.cluster.get().map_or_else(String::new, |(id, generations)| format!("{id}/{}", generations.newest().0))
    }

    /// Creates a token for `name`, whose password was checked at `revision`.
    ///
    /// # Errors
    /// There is no key to sign with.
    pub fn issue(
        &self,
        name: &str,
        revision: u64,
        auth_store: &AuthStore,
        version: ClusterVersion,
    ) -> Result<String, Status> {
        match &self.kind {
            TokenKind::Simple => sign("", name, revision, world::unix_ms(), auth_store),
            TokenKind::Jwt(jwt) => jwt.sign(name, revision, world::unix_ms(), &self.cluster(), version),
        }
    }

    /// The user to whom `token` belongs.
    ///
    /// # Errors
    /// It is not valid, or no longer.
    pub fn check(&self, token: &str, auth_store: &AuthStore) -> Result<Arc<str>, IdentifyError> {
        let now = world::unix_ms();
        let sliding = matches!(self.kind, TokenKind::Simple);
        let known = self.seen.read().get(token).map(|seen| {
            let until_ms = seen.until_ms.load(Ordering::Relaxed);
            if sliding && until_ms > now {
                seen.until_ms.store(now + self.ttl_ms(), Ordering::Relaxed);
            }
            Claims { name: Arc::clone(&seen.name), revision: seen.revision, until_ms }
        });
        let claims = match known {
            Some(claims) => claims,
            None => {
                let claims = self.read(token, auth_store)?;
                if claims.until_ms > now {
                    let until_ms = if sliding { now + self.ttl_ms() } else { claims.until_ms };
                    self.remember(token, &claims, until_ms, now);
                }
                claims
            }
        };
        if claims.until_ms <= now {
            return Err(IdentifyError::Invalid);
        }
        match auth_store.is_token_valid(&claims.name, claims.revision) {
            true => Ok(claims.name),
            false if sliding => Err(IdentifyError::Invalid),
            false => Err(IdentifyError::Old),
        }
    }

    /// Like [`Self::issue`], for a limited token.
    pub(super) fn issue_limited(&self, name: &str, revision: u64, auth_store: &AuthStore) -> Result<String, Status> {
        sign(LIMITED, name, revision, world::unix_ms(), auth_store)
    }

    /// Like [`Self::check`], but accepts limited tokens too. Using them does not renew them.
    pub(super) fn check_limited(&self, token: &str, auth_store: &AuthStore) -> Result<Arc<str>, IdentifyError> {
        if !token.starts_with(LIMITED) {
            return self.check(token, auth_store);
        }
        let Claims { name, revision, until_ms } = read(LIMITED, token, self.ttl_ms(), auth_store)?;
        (until_ms > world::unix_ms() && auth_store.is_token_valid(&name, revision))
            .then_some(name)
            .ok_or(IdentifyError::Invalid)
    }

    fn read(&self, token: &str, auth_store: &AuthStore) -> Result<Claims, IdentifyError> {
        match &self.kind {
            TokenKind::Simple => read("", token, self.ttl_ms(), auth_store),
            TokenKind::Jwt(jwt) => jwt.read(token, world::unix_ms(), &self.cluster()).ok_or(IdentifyError::Invalid),
        }
    }

    fn remember(&self, token: &str, claims: &Claims, until_ms: u64, now: u64) {
        let mut seen = self.seen.write();
        if seen.len() >= SEEN_MAX {
            seen.retain(|_, seen| *seen.until_ms.get_mut() > now);
        }
        // A forgotten token is checked again, so one that is used rarely may expire early.
        if seen.len() >= SEEN_MAX {
            seen.clear();
        }
        let Claims { name, revision, .. } = claims.clone();
        seen.insert(token.into(), CachedToken { name, revision, until_ms: AtomicU64::new(until_ms) });
    }

    fn ttl_ms(&self) -> u64 {
        self.ttl.as_millis() as u64
    }
}

fn sign(prefix: &str, name: &str, revision: u64, now: u64, auth_store: &AuthStore) -> Result<String, Status> {
    let key =
        auth_store.token_keys().last().ok_or_else(|| Status::internal("braid: no token signing key is available"))?;
    let mut text = Vec::with_capacity(HEAD + name.len() + TAIL);
    for number in [key.id, revision, now] {
        text.extend_from_slice(&number.to_be_bytes());
    }
    text.extend_from_slice(name.as_bytes());
    let signature =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.secret), &[prefix.as_bytes(), &text[..]].concat());
    text.extend_from_slice(signature.as_ref());
    Ok(format!("{prefix}{}", URL_SAFE_NO_PAD.encode(text)))
}

fn read(prefix: &str, token: &str, ttl_ms: u64, auth_store: &AuthStore) -> Result<Claims, IdentifyError> {
    let token = token.strip_prefix(prefix).ok_or(IdentifyError::Invalid)?;
    let text = URL_SAFE_NO_PAD.decode(token).map_err(|_| IdentifyError::Invalid)?;
    let (text, signature) = text.split_last_chunk::<TAIL>().ok_or(IdentifyError::Invalid)?;
    let (head, name) = text.split_first_chunk::<HEAD>().ok_or(IdentifyError::Invalid)?;
    let number = |at: usize| head[at..at + 8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let (id, revision, made) = (number(0), number(8), number(16));
    let Some(key) = auth_store.token_keys().iter().find(|key| key.id == id) else {
        let newest = auth_store.token_keys().last().map_or(0, |key| key.id);
        return Err(if id == newest + 1 { IdentifyError::NewKey } else { IdentifyError::Invalid });
    };
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key.secret);
    hmac::verify(&key, &[prefix.as_bytes(), text].concat(), signature).map_err(|_| IdentifyError::Invalid)?;
    let name = std::str::from_utf8(name).map_err(|_| IdentifyError::Invalid)?;
    Ok(Claims { name: name.into(), revision, until_ms: made.saturating_add(ttl_ms) })
}

#[cfg(test)]
mod tests {
    use braid_common::generation::Generation;
    use braid_control::pb::TokenKey;
    use braid_control::pb::user_change::Change;
    use braid_proto::etcd::etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest};

    use super::*;
    use crate::auth::jwt::Jwt;

    fn key(secret: &str) -> Change {
        Change::TokenKey(TokenKey { id: 0, secret: secret.to_owned().into(), since_ms: 1 })
    }

    fn book() -> AuthStore {
        let mut auth_store = AuthStore::default();
        let ann = AuthUserAddRequest { name: "ann".into(), ..Default::default() };
        for change in [key("one"), Change::AddUser(ann)] {
            auth_store.apply(change).expect("done");
        }
        auth_store
    }

    fn tokens() -> TokenProvider {
        TokenProvider::new(&AuthConfig::default())
    }

    #[test]
    fn any_proxy_honours_a_token_until_its_key_is_the_last_but_one() {
        let mut auth_store = book();
        let token = tokens().issue("ann", auth_store.revision(), &auth_store, ClusterVersion::CURRENT).expect("signed");
        assert_eq!(tokens().check(&token, &auth_store).as_deref(), Ok("ann"));
        let before = auth_store.clone();
        auth_store.apply(key("two")).expect("done");
        let newer = tokens().issue("ann", auth_store.revision(), &auth_store, ClusterVersion::CURRENT).expect("signed");
        assert_eq!(tokens().check(&newer, &before), Err(IdentifyError::NewKey));
        let (user, stranger) = (tokens(), tokens());
        assert!(user.check(&token, &auth_store).is_ok());
        auth_store.apply(key("three")).expect("done");
        assert_eq!(stranger.check(&token, &auth_store), Err(IdentifyError::Invalid));
        assert!(user.check(&token, &auth_store).is_ok(), "it is in use here");
    }

    #[test]
    fn what_was_changed_or_never_signed_is_refused() {
        let mut auth_store = book();
        let token = tokens().issue("ann", auth_store.revision(), &auth_store, ClusterVersion::CURRENT).expect("signed");
        for at in [0, 20, token.len() - 1] {
            let other = if &token[at..=at] == "A" { "Q" } else { "A" };
            let changed = [&token[..at], other, &token[at + 1..]].concat();
            assert!(tokens().check(&changed, &auth_store).is_err(), "{at}");
        }
        assert_eq!(tokens().check("", &auth_store), Err(IdentifyError::Invalid));
        assert_eq!(tokens().check("abcdefgh.12", &auth_store), Err(IdentifyError::Invalid));
        let (known, change) = (tokens(), AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() });
        assert!(known.check(&token, &auth_store).is_ok());
        auth_store.apply(Change::ChangePassword(change)).expect("done");
        assert_eq!(known.check(&token, &auth_store), Err(IdentifyError::Invalid), "it was for another password");
    }

    #[test]
    fn a_limited_token_cannot_be_made_a_full_one_and_ends_with_its_password_or_its_time() {
        let mut auth_store = book();
        let token = tokens().issue_limited("ann", auth_store.revision(), &auth_store).expect("signed");
        assert_eq!(tokens().check_limited(&token, &auth_store).as_deref(), Ok("ann"));
        for shown in [&token[..], &token[LIMITED.len()..]] {
            assert_eq!(tokens().check(shown, &auth_store), Err(IdentifyError::Invalid));
        }
        let old = sign(LIMITED, "ann", auth_store.revision(), world::unix_ms() - 400_000, &auth_store).expect("signed");
        assert_eq!(tokens().check_limited(&old, &auth_store), Err(IdentifyError::Invalid));
        let change = AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() };
        auth_store.apply(Change::ChangePassword(change)).expect("done");
        assert_eq!(tokens().check_limited(&token, &auth_store), Err(IdentifyError::Invalid));
    }

    #[test]
    fn a_jwt_of_a_restored_or_recovered_copy_is_invalid_at_the_original() {
        let [original, restored, recovered] = [(1, 0), (2, 0), (1, 7)].map(|(cluster, generation)| {
            let jwt = Jwt::new("HS256", None, Some(b"a secret"), Duration::from_secs(60)).expect("a secret");
            let tokens =
                TokenProvider::new(&AuthConfig { tokens: TokenKind::Jwt(jwt.into()), ..AuthConfig::default() });
            let generations = GenerationTracker::default();
            generations.observe(Generation(generation));
            tokens.set_cluster(ClusterId(cluster), generations);
            tokens
        });
        let auth_store = book();
        for (signer, is_valid) in [(&original, true), (&restored, false), (&recovered, false)] {
            let token =
                signer.issue("ann", auth_store.revision(), &auth_store, ClusterVersion::CURRENT).expect("signed");
            assert!(signer.check(&token, &auth_store).is_ok());
            assert_eq!(original.check(&token, &auth_store).is_ok(), is_valid);
        }
    }

    #[test]
    fn a_token_that_nobody_uses_ends() {
        let auth_store = book();
        let made = world::unix_ms() - 400_000;
        let old = sign("", "ann", auth_store.revision(), made, &auth_store).expect("signed");
        assert_eq!(tokens().check(&old, &auth_store), Err(IdentifyError::Invalid));
        let longer = AuthConfig { token_ttl: Duration::from_secs(500), ..AuthConfig::default() };
        assert!(TokenProvider::new(&longer).check(&old, &auth_store).is_ok());
    }
}
