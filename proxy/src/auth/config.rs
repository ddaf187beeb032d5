//! The configuration of authentication.

use std::sync::Arc;
use std::time::Duration;

use braid_auth::AuthStore;

use super::jwt::Jwt;

/// etcd's default for `--bcrypt-cost`.
pub const BCRYPT_COST: u32 = 10;
/// etcd's default for `--auth-token-ttl`.
pub const TOKEN_TTL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, Default)]
pub enum TokenKind {
    /// Signed with keys that the placement group stores. They are valid for as long as they are used.
    #[default]
    Simple,
    /// JSON Web Tokens, signed with the administrator's keys.
    Jwt(Arc<Jwt>),
}

#[derive(Clone, Debug)]
pub struct AuthConfig {
    pub tokens: TokenKind,
    /// How long an unused simple token is valid.
    pub token_ttl: Duration,
    /// The cost of hashing a new password. Each step doubles the work.
    pub bcrypt_cost: u32,
    /// Whether the common name of a client's certificate identifies the user if the request has no token, as with etcd's
    /// `--client-cert-auth`.
    pub by_certificate: bool,
    /// The users in the data directory. Until placement answers, they decide who may ask about the state of the cluster, and nothing else.
    pub saved_users: AuthStore,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            tokens: TokenKind::Simple,
            token_ttl: TOKEN_TTL,
            bcrypt_cost: BCRYPT_COST,
            by_certificate: false,
            saved_users: AuthStore::default(),
        }
    }
}
