//! Authentication and authorisation: users and roles as this proxy knows them, and the checks that all requests pass.
//!
//! ```text
//!   placement ──► long_poll ──► AuthStore ◄── Caller::authorize ◄── every service
//!                                 ▲
//!   token, certificate ──────► tokens ──► name
//! ```
//!
//! 1. With authentication off, a request costs one load of an atomic.
//! 2. Otherwise the caller is identified by its token, which this proxy can check by itself (`tokens`).
//! 3. The caller's rights are checked before anything is done. After a read they are checked again if they have changed in the meantime.
//! 4. What this proxy knows may be outdated (rule A1). Frequent requests carry its version, which the sequencer checks
//!    (`context::permissions`); the others ask placement first. Serializable reads and watches continue with the last known rights, as in
//!    etcd, until a store knows newer ones (rule A2). Without a leader, administrators can still log in, to ask about the cluster's state.
//!
//! This module depends on no service. Rights to leases need their keys, so [`crate::lease::permissions`] checks them.

pub mod config;
pub mod jwt;
pub mod passwords;
pub mod tokens;
pub mod watch_authorizer;

mod load_failure;
mod long_poll;

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use braid_auth::{Access, AuthStore, RequestedKeys, RequiredPermissions};
use braid_common::peer_credential::CredentialTracker;
use braid_placement_client::PlacementClient;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::frozen_text::USERS_UNKNOWN;
use braid_proto::key::KeyRange;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use braid_store_client::trace::{self, RequestPhase};
use braid_tls::CommonName;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::audit;
use crate::request_recorder::annotate;
use config::AuthConfig;
use load_failure::LoadFailure;
pub(crate) use long_poll::request_users;
use passwords::Passwords;
use tokens::{IdentifyError, TokenProvider};

/// How long a token waits if this proxy does not know its key yet.
const NEW_KEY_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a call that must work without a leader waits for a proxy that has just started to learn of the users.
const FIRST_USERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The target of log lines about logins and changes of users. `--log-level` may name it.
pub(crate) const LOG_TARGET: &str = "braid_proxy::auth::service";

/// The header in which etcd's clients send their token.
static TOKEN: HeaderName = HeaderName::from_static("token");

/// Values of `gate`, which requests look at first.
const UNHEARD: u8 = 0;
const ON: u8 = 1;
const OFF: u8 = 2;

/// How recent the rights for checking a request must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RightsAge {
    /// The current ones, which placement is asked for.
    Newest,
    /// Those that this proxy knows, for a request that carries their version, so that the sequencer checks them.
    Checked,
    /// Those that this proxy knows.
    Known,
    /// Any, for queries of the cluster's state. Limited tokens count, and before placement has answered, so do the saved users.
    Any,
}

/// What a request provides to identify its user.
#[derive(Clone, Copy, Debug, Default)]
pub struct CredentialsRef<'r> {
    token: Option<&'r str>,
    /// From a verified client certificate.
    common_name: Option<&'r Arc<str>>,
}

impl<'r> CredentialsRef<'r> {
    /// From the token in a request's metadata, or otherwise from the name in the client's certificate.
    pub fn by<T>(request: &'r Request<T>) -> Self {
        Self::new(request.metadata().as_ref(), request.extensions().get())
    }

    fn new(headers: &'r HeaderMap, common_name: Option<&'r CommonName>) -> Self {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let token = text(&TOKEN).or_else(|| text(&AUTHORIZATION));
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
        Self { token, common_name: common_name.map(|name| &name.0) }
    }
}

/// An owned version, for use after the request.
#[derive(Clone, Debug, Default)]
pub struct UserCredentials {
    token: Option<Arc<str>>,
    common_name: Option<Arc<str>>,
}

impl UserCredentials {
    pub fn of<T>(request: &Request<T>) -> Self {
        CredentialsRef::by(request).into()
    }

    /// The same for a request that was taken apart.
    pub fn new(metadata: &MetadataMap, common_name: Option<&CommonName>) -> Self {
        CredentialsRef::new(metadata.as_ref(), common_name).into()
    }

    pub(crate) fn borrowed(&self) -> CredentialsRef<'_> {
        CredentialsRef { token: self.token.as_deref(), common_name: self.common_name.as_ref() }
    }
}

impl From<CredentialsRef<'_>> for UserCredentials {
    fn from(CredentialsRef { token, common_name }: CredentialsRef<'_>) -> Self {
        Self { token: token.map(Arc::from), common_name: common_name.map(Arc::clone) }
    }
}

/// Users and roles as this proxy knows them.
pub struct Auth {
    gate: AtomicU8,
    state: RwLock<AuthStore>,
    /// The version of the book. It is set last, so what is decided after reading it is decided by this version or a later one.
    version: AtomicU64,
    /// Notifies of every response from placement, even if nothing has changed.
    heard: watch::Sender<()>,
    /// Notifies when rights may have changed.
    changed: watch::Sender<()>,
    /// Set before the first response arrives.
    placement: OnceLock<Arc<PlacementClient>>,
    /// How many requests [`Self::catch_up`] has begun.
    catch_ups_begun: AtomicU64,
    /// The number of the last of them that has succeeded. Locked while one is under way.
    caught_up: tokio::sync::Mutex<u64>,
    load_failure: LoadFailure,
    tokens: TokenProvider,
    passwords: Passwords,
}

impl Auth {
    /// Starts with the saved users, which count only for [`RightsAge::Any`].
    pub fn new(config: &AuthConfig) -> Arc<Self> {
        Arc::new(Self {
            gate: AtomicU8::new(UNHEARD),
            state: RwLock::new(config.saved_users.clone()),
            version: AtomicU64::new(0),
            heard: watch::Sender::new(()),
            changed: watch::Sender::new(()),
            placement: OnceLock::new(),
            catch_ups_begun: AtomicU64::new(0),
            caught_up: tokio::sync::Mutex::default(),
            load_failure: LoadFailure::new(),
            tokens: TokenProvider::new(config),
            passwords: Passwords::new(config.bcrypt_cost),
        })
    }

    #[inline]
    pub fn is_off(&self) -> bool {
        self.gate.load(Ordering::Acquire) == OFF
    }

    /// Identifies the caller, with rights as recent as `rights` demands.
    ///
    /// # Errors
    /// The request names no user, or its token is void; or placement did not answer in time.
    pub async fn caller(
        self: &Arc<Self>,
        credentials: &UserCredentials,
        rights: RightsAge,
        timeouts: Timeouts,
    ) -> Result<Caller, Status> {
        loop {
            self.heard(rights, timeouts).await?;
            let name = match self.name(credentials, rights) {
                Err(IdentifyError::NewKey) => self.name_by_new_key(credentials, rights, timeouts).await,
                name => name,
            };
            if name != Err(IdentifyError::UsersUnknown) {
                return self.named(name);
            }
        }
    }

    /// The same for requests that can be decided immediately. `None` if they have to wait.
    pub fn caller_now(
        self: &Arc<Self>,
        shown: CredentialsRef<'_>,
        rights: RightsAge,
    ) -> Option<Result<Caller, Status>> {
        if rights == RightsAge::Newest {
            return None;
        }
        let gate = self.gate.load(Ordering::Acquire);
        if gate != ON {
            // Not read again: this proxy may learn at this moment that authentication is on.
            return (gate == OFF).then_some(Ok(Caller::ANYBODY));
        }
        let state = self.state.read();
        match self.name_in(&state, shown, rights) {
            Err(IdentifyError::NewKey) => None,
            name => Some(self.named(name.map(Some))),
        }
    }

    /// The user of a call, as far as this proxy can tell at once. It decides about the call's turn, not about its rights.
    pub(crate) fn known_user(&self, headers: &HeaderMap, common_name: Option<&CommonName>) -> Option<Arc<str>> {
        let is_on = self.gate.load(Ordering::Acquire) == ON;
        is_on
            .then(|| self.name_in(&self.state.read(), CredentialsRef::new(headers, common_name), RightsAge::Any).ok())
            .flatten()
    }

    /// Checks a password against the users that this proxy knows. Returns the revision of their book.
    pub(crate) async fn check_password(&self, name: &str, password: String) -> Result<u64, Status> {
        let known = self.read(|auth_store| {
            auth_store.user(name).map(|user| (user.no_password, user.password.clone(), auth_store.revision()))
        });
        audit::login(known.is_some().then_some(name));
        let (no_password, hash, revision) = known.ok_or_else(|| audit::deny(error::AUTH_FAILED))?;
        if no_password {
            return Err(audit::deny(error::NO_PASSWORD_USER));
        }
        self.passwords().check(name, password, &hash).await.inspect_err(|why| {
            tracing::info!(target: LOG_TARGET, user = name, why = why.message(), "authentication failed");
        })?;
        Ok(revision)
    }

    fn named(self: &Arc<Self>, name: Result<Option<Arc<str>>, IdentifyError>) -> Result<Caller, Status> {
        let Some(name) = name.map_err(|why| audit::deny(EtcdStatus::from(why)))? else { return Ok(Caller::ANYBODY) };
        audit::with(|record| record.remote.user = Some(Arc::clone(&name)));
        Ok(Caller(Some(AuthenticatedUser { auth: Arc::clone(self), name })))
    }

    /// Like [`Self::name`], after waiting for the key with which the token was signed.
    async fn name_by_new_key(
        &self,
        credentials: &UserCredentials,
        rights: RightsAge,
        timeouts: Timeouts,
    ) -> Result<Option<Arc<str>>, IdentifyError> {
        let until = timeouts.deadline.min(Instant::now() + plus_round_trips(NEW_KEY_WAIT_MAX));
        let mut heard = self.heard.subscribe();
        loop {
            match self.name(credentials, rights) {
                Err(IdentifyError::NewKey) if matches!(timeout_at(until, heard.changed()).await, Ok(Ok(()))) => {}
                name => return name,
            }
        }
    }

    /// Waits until the known rights are as recent as `rights` demands.
    ///
    /// # Errors
    /// Placement did not answer in time.
    pub async fn heard(&self, rights: RightsAge, timeouts: Timeouts) -> Result<(), Status> {
        if rights == RightsAge::Newest {
            // Boxed, because the frequent requests do not need it.
            return Box::pin(self.catch_up(timeouts)).await;
        }
        self.wait_until_known(rights, timeouts).await
    }

    async fn wait_until_known(&self, rights: RightsAge, timeouts: Timeouts) -> Result<(), Status> {
        if self.knows(rights) {
            return Ok(());
        }
        let _wait = trace::wait(RequestPhase::Retry);
        let mut heard = self.heard.subscribe();
        while !self.knows(rights) {
            if !matches!(timeout_at(timeouts.leader_deadline(), heard.changed()).await, Ok(Ok(()))) {
                return Err(read_revision::no_leader(timeouts).into());
            }
        }
        Ok(())
    }

    /// Waits briefly until any rights are known. After that, saved users will do.
    pub(crate) async fn wait_until_loaded(&self) -> Result<(), Status> {
        let heard = self.heard(RightsAge::Known, Timeouts::within(plus_round_trips(FIRST_USERS_TIMEOUT))).await;
        if heard.is_ok() || self.read(AuthStore::is_enabled) { Ok(()) } else { Err(Status::unavailable(USERS_UNKNOWN)) }
    }

    /// For how long this proxy has lacked users and roles; `None`: it has them.
    pub(crate) fn lacks_users_for(&self) -> Option<Duration> {
        self.load_failure.get().map(|(lacks_for, _)| lacks_for)
    }

    /// Fails, with the reason, while this proxy lacks users and roles. A proxy that has just started gets a moment to load them.
    pub(crate) async fn must_be_loaded(&self, timeouts: Timeouts) -> Result<(), Status> {
        let mut heard = self.heard.subscribe();
        while let Some((lacks_for, why)) = self.load_failure.get() {
            let patience = plus_round_trips(FIRST_USERS_TIMEOUT).saturating_sub(lacks_for);
            if timeout_at(timeouts.deadline.min(Instant::now() + patience), heard.changed()).await.is_err() {
                return Err(Status::unavailable(format!("braid: users and roles are not loaded: {why}")));
            }
        }
        Ok(())
    }

    /// Whether the known rights are as recent as `rights` demands.
    pub(crate) fn knows(&self, rights: RightsAge) -> bool {
        match self.gate.load(Ordering::Acquire) {
            _ if rights == RightsAge::Newest => false,
            ON | OFF => true,
            _ => rights == RightsAge::Any,
        }
    }

    /// The user with these credentials; `None` if authentication is off.
    fn name(&self, credentials: &UserCredentials, rights: RightsAge) -> Result<Option<Arc<str>>, IdentifyError> {
        match self.gate.load(Ordering::Acquire) {
            ON => self.name_in(&self.state.read(), credentials.borrowed(), rights).map(Some),
            OFF => Ok(None),
            _ if rights == RightsAge::Any => self.name_by_saved_users(credentials),
            _ => Err(IdentifyError::UsersUnknown),
        }
    }

    /// The same before placement has answered. Everyone may ask only if nothing says that authentication is enabled.
    fn name_by_saved_users(&self, credentials: &UserCredentials) -> Result<Option<Arc<str>>, IdentifyError> {
        let state = self.state.read();
        if state.is_enabled() {
            return self.name_in(&state, credentials.borrowed(), RightsAge::Any).map(Some);
        }
        let was_enabled_since = CredentialTracker::of_process().is_some_and(CredentialTracker::is_required);
        if was_enabled_since { Err(IdentifyError::Nobody) } else { Ok(None) }
    }

    fn name_in(
        &self,
        state: &AuthStore,
        shown: CredentialsRef<'_>,
        rights: RightsAge,
    ) -> Result<Arc<str>, IdentifyError> {
        match (shown.token, shown.common_name) {
            (Some(token), _) if rights == RightsAge::Any => self.tokens.check_limited(token, state),
            (Some(token), _) => self.tokens.check(token, state),
            (None, Some(name)) => Ok(Arc::clone(name)),
            (None, None) => Err(IdentifyError::Nobody),
        }
    }

    /// The version of the book. If it changes, checks against the rights have to be repeated.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub fn read<T>(&self, reader: impl FnOnce(&AuthStore) -> T) -> T {
        reader(&self.state.read())
    }

    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Creates a token for `name`, whose password was checked at `revision`.
    ///
    /// # Errors
    /// There is no key to sign it with.
    pub fn issue(&self, name: &str, revision: u64) -> Result<String, Status> {
        let version = self.placement.get().map_or(ClusterVersion::INITIAL, |placement| placement.cluster_version());
        self.tokens.issue(name, revision, &self.state.read(), version)
    }

    /// The same while placement has no leader: only for administrators and monitors, and only for calls with [`RightsAge::Any`].
    pub(crate) fn issue_limited(&self, name: &str, revision: u64) -> Result<String, Status> {
        let state = self.state.read();
        if !state.is_monitor(name) {
            state.require_admin(name).map_err(|_| error::NO_LEADER)?;
        }
        self.tokens.issue_limited(name, revision, &state)
    }

    fn may(&self, name: &str, ranges: &[(Access, RequestedKeys)]) -> Result<(), EtcdStatus> {
        let state = self.state.read();
        let may = ranges.iter().all(|(access, keys)| state.is_permitted(name, *access, &keys.key, &keys.range_end));
        if may || !state.is_enabled() { Ok(()) } else { Err(error::PERMISSION_DENIED) }
    }
}

/// The user that makes a request. `None`: authentication is off, and everything is allowed.
#[derive(Clone)]
pub struct Caller(Option<AuthenticatedUser>);

#[derive(Clone)]
struct AuthenticatedUser {
    auth: Arc<Auth>,
    name: Arc<str>,
}

/// What a caller was allowed to do. It is checked again if rights change before the request is done.
pub struct AllowedRequest(Option<Box<GrantedAccess>>);

struct GrantedAccess {
    known: AuthenticatedUser,
    needs: RequiredPermissions,
    version: u64,
}

impl Caller {
    /// The proxy itself, or any client while authentication is off.
    pub const ANYBODY: Self = Self(None);

    /// Fails unless the caller may do what a request needs. `needs` is not called while authentication is off.
    ///
    /// # Errors
    /// Permission is denied, or `needs` fails.
    pub fn authorize(
        &self,
        needs: impl FnOnce() -> Result<RequiredPermissions, EtcdStatus>,
    ) -> Result<AllowedRequest, Status> {
        let Some(known) = &self.0 else {
            annotate::permitted_if(|_| true);
            return Ok(AllowedRequest(None));
        };
        let needs = needs()?;
        let version = known.auth.version();
        known.auth.may(&known.name, &needs.ranges).inspect_err(|_| audit::denied(&needs.ranges))?;
        annotate::permitted_if(|_| true);
        Ok(AllowedRequest(Some(Box::new(GrantedAccess { known: known.clone(), needs, version }))))
    }

    /// Fails unless the caller may run `braid admin`.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn require_admin(&self) -> Result<(), Status> {
        let Some(known) = &self.0 else { return Ok(()) };
        known.auth.state.read().require_admin(&known.name).map_err(audit::deny)
    }

    /// The same for calls that continue either way, and so are not audited as denied.
    pub fn is_admin(&self) -> bool {
        self.0.as_ref().is_none_or(|known| known.auth.state.read().require_admin(&known.name).is_ok())
    }

    /// Fails unless the caller has all rights.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn require_root(&self) -> Result<(), Status> {
        let Some(known) = &self.0 else { return Ok(()) };
        known.auth.state.read().require_root(&known.name).map_err(audit::deny)
    }

    /// The same for calls that continue either way, and so are not audited as denied.
    pub fn is_root(&self) -> bool {
        self.0.as_ref().is_none_or(|known| known.auth.state.read().require_root(&known.name).is_ok())
    }

    /// See [`AuthStore::is_monitor`].
    pub fn is_monitor(&self) -> bool {
        self.0.as_ref().is_none_or(|known| known.auth.state.read().is_monitor(&known.name))
    }

    /// Fails unless the caller has this access to all of `keys`.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn may_all<'a>(&self, access: Access, keys: impl IntoIterator<Item = &'a [u8]>) -> Result<(), Status> {
        let Some(known) = &self.0 else { return Ok(()) };
        let state = known.auth.state.read();
        let may = keys.into_iter().all(|key| state.is_permitted(&known.name, access, key, b""));
        if may { Ok(()) } else { Err(error::PERMISSION_DENIED.into()) }
    }

    /// See [`AuthStore::permitted`]. Empty while authentication is off.
    pub fn permitted(&self, access: Access) -> Vec<KeyRange> {
        self.0.as_ref().map_or_else(Vec::new, |known| known.auth.state.read().permitted(&known.name, access))
    }

    /// Whether the caller may read all keys of etcd's `(key, range_end)`.
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.0
            .as_ref()
            .is_none_or(|known| known.auth.state.read().is_permitted(&known.name, Access::Read, key, range_end))
    }

    /// Whether authentication is off for this caller.
    pub fn is_anybody(&self) -> bool {
        self.0.is_none()
    }

    /// Attributes the current call to this caller.
    pub(crate) fn note_user(&self) {
        if let Some(known) = &self.0 {
            annotate::user(&known.name);
        }
    }

    /// The caller's name; `None` if authentication is off.
    pub fn name(&self) -> Option<&str> {
        self.0.as_ref().map(|known| &*known.name)
    }
}

impl AllowedRequest {
    /// Leases that the request attaches to keys.
    pub fn leases(&self) -> &[i64] {
        self.0.as_ref().map_or(&[], |asked| &asked.needs.leases)
    }

    /// Fails if the caller has lost the right in the meantime. Then the data that was read must not be returned. A write has already
    /// happened, so there is nothing to withhold.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn recheck(&self) -> Result<(), Status> {
        let Some(GrantedAccess { known, needs, version }) = self.0.as_deref() else { return Ok(()) };
        if known.auth.version() == *version || needs.ranges.iter().any(|(access, _)| *access == Access::Write) {
            return Ok(());
        }
        known.auth.may(&known.name, &needs.ranges).inspect_err(|_| audit::denied(&needs.ranges)).map_err(Status::from)
    }
}

#[cfg(test)]
mod tests;
