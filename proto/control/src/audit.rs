//! Audit records: who did what, from where, and with which result (`docs/operations/audit.md`).
//!
//! An [`AuditRecord`] is filled in while its call runs, and written when it is dropped, so that abandoned calls are recorded too. Its
//! [`AuditKind`] and result decide whether it goes to the process's log, to the audit file, or nowhere. Fields are copied from requests one
//! by one ([`Audited`]), which keeps values and passwords out.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use braid_world::world;
use tonic::{Code, Status};

mod requests;

pub use requests::Audited;

/// The target of audit records in the process's log.
pub const LOG_TARGET: &str = "braid::audit";
/// Longer names and keys are cut.
const TEXT_BYTES_MAX: usize = 1_024;
/// A record whose list of keys has reached this size takes no more of them.
const KEYS_BYTES_MAX: usize = 256 << 10;
/// How long `braid admin health` reports a dropped record.
const DROP_REPORTED_MS: u64 = 10 * 60_000;

static FILE: OnceLock<AuditSink> = OnceLock::new();
/// When the file last dropped a record, in milliseconds since 1970; 0: never.
static DROPPED_AT_MS: AtomicU64 = AtomicU64::new(0);

/// The audit file of the process.
pub struct AuditSink {
    /// Queues the members of a JSON object, without braces. Must not block.
    pub append: fn(AuditKind, &str),
    /// `--audit-writes`.
    pub has_writes: bool,
}

/// Sends all further records to `file`. Call it once.
pub fn install(file: AuditSink) {
    assert!(FILE.set(file).is_ok(), "a process has one audit file");
}

/// Whether the process has an audit file.
#[inline]
pub fn has_file() -> bool {
    FILE.get().is_some()
}

/// Whether writes to keys are recorded.
#[inline]
pub fn has_writes() -> bool {
    FILE.get().is_some_and(|file| file.has_writes)
}

/// Notes that the file has dropped a record.
pub fn note_dropped() {
    DROPPED_AT_MS.store(world::unix_ms(), Ordering::Relaxed);
}

/// Whether it has done so recently.
pub fn has_dropped_recently() -> bool {
    let at_ms = DROPPED_AT_MS.load(Ordering::Relaxed);
    at_ms > 0 && world::unix_ms().abs_diff(at_ms) <= DROP_REPORTED_MS
}

/// Where a call is recorded. A denied call of any kind goes only to the file, because anyone can cause those.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuditKind {
    /// Nowhere.
    #[default]
    Query,
    /// In the file: a login, a write or a repeated poll.
    Access,
    /// In the file and the log: an administrative change, a backup or a restore.
    Admin,
}

/// The other end of a connection. Requests on the peer port have it as an extension.
#[derive(Clone, Debug, Default)]
pub struct RemoteCaller {
    pub address: Arc<str>,
    /// The authenticated user, or else the common name of the certificate.
    pub user: Option<Arc<str>>,
    /// Whether the peer port has verified a certificate, which may lack a common name.
    pub has_peer_certificate: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuditOutcome {
    Started,
    Ok,
    Denied,
    Failed,
    Unknown,
}

impl AuditOutcome {
    fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// The record of one call. Dropping it writes it.
#[derive(Debug)]
pub struct AuditRecord {
    pub kind: AuditKind,
    pub remote: RemoteCaller,
    /// The revision in the response to a write.
    pub revision: Option<i64>,
    port: &'static str,
    method: Cow<'static, str>,
    /// The members of a JSON object.
    object: String,
    /// The elements of a JSON array.
    keys: String,
    keys_omitted: usize,
    outcome: AuditOutcome,
    /// Whether a check of the caller's identity or rights has failed.
    is_denied: bool,
    error: String,
}

impl AuditRecord {
    /// A query with an unknown result. `port` is `client` or `peer`.
    pub fn new(port: &'static str, method: Cow<'static, str>, remote: RemoteCaller) -> Self {
        Self {
            kind: AuditKind::Query,
            remote,
            revision: None,
            port,
            method,
            object: String::new(),
            keys: String::new(),
            keys_omitted: 0,
            outcome: AuditOutcome::Unknown,
            is_denied: false,
            error: String::new(),
        }
    }

    /// A new record with the same method and caller.
    pub fn fork(&self) -> Self {
        Self::new(self.port, self.method.clone(), self.remote.clone())
    }

    pub fn method(&self) -> &str {
        &self.method
    }

    /// Adds a name or key to the object of the call.
    pub fn text(&mut self, name: &'static str, text: impl AsRef<[u8]>) -> &mut Self {
        push_member(&mut self.object, name, text.as_ref());
        self
    }

    /// Adds a number or flag. It becomes a string, because many JSON readers round large numbers.
    pub fn display(&mut self, name: &'static str, value: impl Display) -> &mut Self {
        self.text(name, value.to_string())
    }

    /// Adds an operation on a key or range.
    pub fn key(&mut self, op: &'static str, key: &[u8], range_end: &[u8]) {
        if self.keys.len() >= KEYS_BYTES_MAX {
            self.keys_omitted += 1;
            return;
        }
        let opening = if self.keys.is_empty() { "{" } else { ",{" };
        self.keys.reserve(32 + key.len().min(TEXT_BYTES_MAX));
        self.keys.extend([opening, "\"op\":\"", op, "\""]);
        push_member(&mut self.keys, "key", key);
        if !range_end.is_empty() {
            push_member(&mut self.keys, "range_end", range_end);
        }
        self.keys.push('}');
    }

    pub fn clear_object(&mut self) -> &mut Self {
        self.object.clear();
        self
    }

    pub fn clear_keys(&mut self) {
        self.keys.clear();
        self.keys_omitted = 0;
    }

    /// Writes an additional record now, for a stream that may run for hours.
    pub fn write_start(&self) {
        self.write(AuditOutcome::Started);
    }

    /// Sets the result from the reason of a failure, such as the field `failed` of an admin response. It is empty after a success.
    pub fn end_order(&mut self, failed: &str) {
        self.outcome = if failed.is_empty() { AuditOutcome::Ok } else { AuditOutcome::Failed };
        failed.clone_into(&mut self.error);
    }

    /// Makes it the record of an operation that the client runs itself. `None` means that it starts.
    pub fn end_reported(&mut self, succeeded: Option<bool>) {
        self.kind = AuditKind::Admin;
        self.outcome = match succeeded {
            None => AuditOutcome::Started,
            Some(true) => AuditOutcome::Ok,
            Some(false) => AuditOutcome::Failed,
        };
    }

    /// Makes the call's error count as a denial. etcd's codes do not tell that: a caller without a name is an invalid argument.
    pub fn mark_denied(&mut self) {
        self.is_denied = true;
    }

    /// Forgets what an attempt with outdated permissions has recorded.
    pub fn restart(&mut self) {
        self.is_denied = false;
        self.clear_keys();
    }

    /// Sets the result from the call's error, if it has none yet.
    pub fn end(&mut self, error: Option<&Status>) {
        if self.outcome != AuditOutcome::Unknown {
            return;
        }
        let Some(status) = error.filter(|status| status.code() != Code::Ok) else {
            self.outcome = AuditOutcome::Ok;
            return;
        };
        let message = status.message();
        self.outcome = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => AuditOutcome::Denied,
            _ if self.is_denied => AuditOutcome::Denied,
            Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Unknown | Code::Internal => {
                AuditOutcome::Unknown
            }
            _ => AuditOutcome::Failed,
        };
        // etcd's texts are fixed. Others could quote the request.
        self.error = message.strip_prefix("etcdserver: ").map_or_else(|| format!("{:?}", status.code()), str::to_owned);
    }

    /// The members of its JSON object, as printable ASCII.
    pub fn to_json(&self) -> String {
        self.json(self.outcome)
    }

    fn json(&self, outcome: AuditOutcome) -> String {
        let mut json = String::with_capacity(192 + self.object.len() + self.keys.len());
        push_member(&mut json, "user", self.user().as_bytes());
        push_member(&mut json, "address", self.remote.address.as_bytes());
        json.extend([",\"port\":\"", self.port, "\""]);
        push_member(&mut json, "method", self.method.as_bytes());
        json.extend([",\"result\":\"", outcome.name(), "\""]);
        if !self.error.is_empty() {
            push_member(&mut json, "error", self.error.as_bytes());
        }
        // Writing to a String cannot fail.
        if let Some(revision) = self.revision {
            _ = write!(json, ",\"revision\":{revision}");
        }
        if !self.object.is_empty() {
            json.extend([",\"object\":{", self.object.as_str(), "}"]);
        }
        if !self.keys.is_empty() {
            json.extend([",\"keys\":[", self.keys.as_str(), "]"]);
        }
        if self.keys_omitted > 0 {
            _ = write!(json, ",\"keys_omitted\":{}", self.keys_omitted);
        }
        json
    }

    fn user(&self) -> &str {
        self.remote.user.as_deref().unwrap_or_default()
    }

    fn write(&self, outcome: AuditOutcome) {
        let kind = if outcome == AuditOutcome::Denied { AuditKind::Access } else { self.kind };
        if kind == AuditKind::Admin {
            let (user, address, method) = (self.user(), &*self.remote.address, self.method());
            let (port, result, object) = (self.port, outcome.name(), format!("{{{}}}", self.object));
            let why = (!self.error.is_empty()).then_some(self.error.as_str());
            tracing::info!(target: LOG_TARGET, user = user, address, port, method, result, why, %object, "administrative request");
        }
        if kind != AuditKind::Query
            && let Some(file) = FILE.get()
        {
            (file.append)(kind, &self.json(outcome));
        }
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        self.write(self.outcome);
    }
}

/// Appends `"name":"text"`. In the decoded string, backslashes and all bytes but printable ASCII read `\xNN`, and a cut text ends in
/// `\...`.
fn push_member(json: &mut String, name: &str, text: &[u8]) {
    let opening = if json.is_empty() { "\"" } else { ",\"" };
    json.extend([opening, name, "\":\""]);
    let kept = &text[..text.len().min(TEXT_BYTES_MAX)];
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    match std::str::from_utf8(kept) {
        Ok(plain) if plain.bytes().all(is_plain) => json.push_str(plain),
        _ => {
            let hex = |digit: u8| char::from(b"0123456789abcdef"[usize::from(digit)]);
            for &byte in kept {
                match byte {
                    b'"' => json.push_str("\\\""),
                    _ if is_plain(byte) => json.push(char::from(byte)),
                    _ => json.extend(['\\', '\\', 'x', hex(byte >> 4), hex(byte & 0xf)]),
                }
            }
        }
    }
    json.push_str(if kept.len() < text.len() { "\\\\...\"" } else { "\"" });
}
