//! What the client of a watch stream may see. Watches are checked when they are created, and again when rights change.

use std::sync::Arc;

use braid_auth::{Access, RequestedKeys};
use braid_proto::key::KeyRange;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::tokens::IdentifyError;
use super::{Auth, RightsAge, UserCredentials};
use crate::audit::AuditContext;
use crate::user_range::user_range;

// Clients compare these texts with etcd's errors as Go prints them, and create the watch again after the first two.
const INVALID: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
const OLD: &str = "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old";
const NOBODY: &str = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// The client of one stream.
pub struct WatchAuthorizer {
    auth: Arc<Auth>,
    credentials: UserCredentials,
    /// The user that created the last watch. Its token may expire while the watches continue.
    name: Mutex<Option<Arc<str>>>,
    audit: AuditContext,
}

impl WatchAuthorizer {
    pub fn new(auth: Arc<Auth>, credentials: UserCredentials) -> Self {
        Self { auth, credentials, name: Mutex::default(), audit: AuditContext::current() }
    }

    /// The user that created the last watch.
    pub fn name(&self) -> Option<Arc<str>> {
        self.name.lock().clone()
    }

    /// Notifies when rights may have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.auth.changed.subscribe()
    }

    /// A version that changes whenever rights may have changed.
    pub fn version(&self) -> u64 {
        self.auth.version()
    }

    /// Whether watched ranges have to be remembered for later checks.
    pub fn needs_rechecks(&self) -> bool {
        !self.auth.is_off()
    }

    /// Fails, with the message for the client, unless it may start to watch `range`.
    ///
    /// # Errors
    /// The reason, in etcd's words.
    pub fn may_begin(&self, range: &KeyRange) -> Result<(), &'static str> {
        self.check_new(range).inspect_err(|why| self.audit_denial(Some(range), why))
    }

    fn check_new(&self, range: &KeyRange) -> Result<(), &'static str> {
        let name = self.auth.name(&self.credentials, RightsAge::Known).map_err(|refused| match refused {
            IdentifyError::Nobody => NOBODY,
            IdentifyError::Invalid | IdentifyError::NewKey => INVALID,
            IdentifyError::Old | IdentifyError::UsersUnknown => OLD,
        })?;
        let Some(name) = name else { return Ok(()) };
        *self.name.lock() = Some(Arc::clone(&name));
        self.may(&name, range)
    }

    /// The same for an existing watch. `None`: it was created while authentication was off, so its range was not remembered.
    ///
    /// # Errors
    /// The reason, in etcd's words.
    pub fn may_continue(&self, range: Option<&KeyRange>) -> Result<(), &'static str> {
        self.check_existing(range).inspect_err(|why| self.audit_denial(range, why))
    }

    fn check_existing(&self, range: Option<&KeyRange>) -> Result<(), &'static str> {
        if self.auth.is_off() {
            return Ok(());
        }
        let name = self.name.lock().clone();
        match (name, range) {
            (Some(name), Some(range)) => self.may(&name, range),
            // The client can create it again if it identifies itself.
            _ => match self.auth.name(&self.credentials, RightsAge::Known) {
                Ok(_) | Err(IdentifyError::UsersUnknown) => Err(OLD),
                Err(_) => Err(NOBODY),
            },
        }
    }

    /// A denied watch needs its own record, because its stream continues.
    fn audit_denial(&self, range: Option<&KeyRange>, why: &str) {
        let Some(mut record) = self.audit.record() else { return };
        if let Some(name) = self.name() {
            record.remote.user = Some(name);
        }
        if let Some((key, range_end)) = range.map(user_range) {
            record.key("read", &key, &range_end);
        }
        record.end(Some(&Status::permission_denied(why.split_once("desc = ").map_or(why, |(_, text)| text))));
    }

    fn may(&self, name: &str, range: &KeyRange) -> Result<(), &'static str> {
        let (key, range_end) = user_range(range);
        self.auth.may(name, &[(Access::Read, RequestedKeys { key, range_end })]).map_err(|_| DENIED)
    }
}
