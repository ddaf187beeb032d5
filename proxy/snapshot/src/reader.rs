//! Reads a snapshot made by etcd or braid: validates all of it, and converts it to the parts that fill a new cluster.
//!
//! Rows are sorted by revision, as in etcd, and so are the resulting transactions. What etcd had already removed by compaction is missing.
//! What it had not removed yet is included, and compacted again.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_bolt::{BoltDatabase, BoltReadError, BucketCursor, ReadAtOffset};
use braid_control::pb::user_change::Change;
use braid_control::pb::{RestorePart, RestoredLease, UserChange};
use braid_proto::etcd::authpb::{Role, User};
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use prost::Message;
use ring::digest;
use thiserror::Error;

use super::schema::{self, Lease, RevisionKey};

/// Size of the hash at the end. Databases consist of whole blocks, so the length shows whether there is a hash.
const HASH: u64 = 32;
const BLOCK: u64 = 512;
/// Bytes of keys and values in a part.
const PART_BYTES: usize = 4 << 20;
/// The maximum, if a single transaction is larger.
const PART_BYTES_MAX: usize = 16 << 20;
/// A change that would make the part larger than this begins the next one, so that a part stays below the size that a proxy accepts.
const PART_ROOM: usize = 36 << 20;
const PART_LEASES: usize = 10_000;
/// Formats in which people keep snapshots: name, and the bytes that show it, with their position.
const PACKED: [(&str, usize, &[u8]); 6] = [
    ("gzip", 0, &[0x1f, 0x8b]),
    ("zip", 0, b"PK\x03\x04"),
    ("zstd", 0, &[0x28, 0xb5, 0x2f, 0xfd]),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("bzip2", 0, b"BZh"),
    ("tar", 257, b"ustar"),
];

/// Why a file cannot be restored.
#[derive(Debug, Error)]
pub enum EtcdSnapshotError {
    #[error(transparent)]
    Unreadable(#[from] BoltReadError),
    /// It is an archive, or compressed.
    #[error("it is compressed or archived ({0}): unpack it first")]
    Packed(&'static str),
    /// It was not saved as a snapshot, or was cut off.
    #[error(
        "it has no hash at its end: it is truncated, or was copied from an etcd data directory (member/snap/db); if \
         that etcd was stopped at the time, use --skip-hash-check"
    )]
    NoHash,
    /// It has changed since it was saved.
    #[error("its hash is wrong: it was damaged after it was saved; use another backup")]
    WrongHash,
    /// It is a database of another program.
    #[error("it is a database, but not etcd's: it has no bucket {0:?}")]
    NoBucket(&'static str),
    /// It has rows that etcd does not write.
    #[error("it is damaged: {0}")]
    Damaged(String),
    /// The receiver has stopped.
    #[error("the receiver has stopped")]
    GivenUp,
}

/// A short description of a file's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EtcdSnapshotSummary {
    /// The newest revision.
    pub revision: i64,
    /// The newest compacted revision; 0 if there is none.
    pub compacted: i64,
    /// Whether a key was deleted at that revision.
    pub has_delete_at_compacted: bool,
    /// Versions of keys, including deletes.
    pub changes: u64,
    pub leases: u64,
    pub users: u64,
}

impl EtcdSnapshotSummary {
    /// The revision at which a cluster with this content has to be compacted, so that no watch misses an event. Can be above
    /// [`Self::revision`].
    ///
    /// A compaction keeps a delete at its own revision, but not the put before it. Regions store a delete only as the end of a put, so they
    /// cannot restore this one, and a watch from there has to be rejected.
    pub fn compacted_when_restored(&self) -> i64 {
        self.compacted.saturating_add(i64::from(self.has_delete_at_compacted))
    }
}

/// An open file.
#[derive(Debug)]
pub struct EtcdSnapshot {
    file: File,
    /// Size of the database.
    bytes: u64,
    /// Whether the hash at its end was checked.
    is_checked: bool,
}

impl EtcdSnapshot {
    /// Opens `path` and checks its hash. A missing hash is accepted only with `skip_hash`.
    pub fn open(path: &Path, skip_hash: bool) -> Result<Self, EtcdSnapshotError> {
        let file = File::open(path).map_err(BoltReadError::from)?;
        let whole = file.metadata().map_err(BoltReadError::from)?.len();
        let has_hash = whole % BLOCK == HASH;
        let saved = Self { file, bytes: if has_hash { whole - HASH } else { whole }, is_checked: !skip_hash };
        // Whether it is a database is checked first, because that gives the better error.
        if let Err(why) = BoltDatabase::open(&saved.file, saved.bytes) {
            let packed = if matches!(why, BoltReadError::Foreign) { packed(&saved.file) } else { None };
            return Err(packed.map_or(EtcdSnapshotError::Unreadable(why), EtcdSnapshotError::Packed));
        }
        match has_hash {
            _ if skip_hash => {}
            true => {
                saved.compare_hash().map_err(BoltReadError::from)?.then_some(()).ok_or(EtcdSnapshotError::WrongHash)?
            }
            false => return Err(EtcdSnapshotError::NoHash),
        }
        Ok(saved)
    }

    /// The SHA-256 of the database.
    pub fn hash(&self) -> io::Result<Vec<u8>> {
        if self.is_checked { self.stored_hash() } else { self.compute_hash() }
    }

    fn compare_hash(&self) -> io::Result<bool> {
        Ok(self.compute_hash()? == self.stored_hash()?)
    }

    fn compute_hash(&self) -> io::Result<Vec<u8>> {
        let (mut hash, mut buffer, mut place) = (digest::Context::new(&digest::SHA256), vec![0; 1 << 20], 0);
        while place < self.bytes {
            let piece = usize::try_from(self.bytes - place).unwrap_or(usize::MAX).min(buffer.len());
            self.file.read_at(&mut buffer[..piece], place)?;
            hash.update(&buffer[..piece]);
            place += piece as u64;
        }
        Ok(hash.finish().as_ref().to_vec())
    }

    fn stored_hash(&self) -> io::Result<Vec<u8>> {
        let mut stored = vec![0; HASH as usize];
        self.file.read_at(&mut stored, self.bytes)?;
        Ok(stored)
    }

    /// Passes everything to `take`, in order, until that returns false.
    ///
    /// # Errors
    /// See [`EtcdSnapshotError`]. Some parts may have been passed on before.
    pub fn read(&self, take: &mut dyn FnMut(RestorePart) -> bool) -> Result<EtcdSnapshotSummary, EtcdSnapshotError> {
        let database = BoltDatabase::open(&self.file, self.bytes)?;
        let mut take = |part| if take(part) { Ok(()) } else { Err(EtcdSnapshotError::GivenUp) };
        let mut summary = EtcdSnapshotSummary::default();
        let keys = database.bucket(schema::KEY)?.ok_or(EtcdSnapshotError::NoBucket("key"))?;
        let mut meta = database.bucket(schema::META)?.ok_or(EtcdSnapshotError::NoBucket("meta"))?;
        while let Some((key, value)) = meta.next()? {
            if key == schema::FINISHED || key == schema::SCHEDULED {
                let place = RevisionKey::decode(value).ok_or_else(|| damaged("a compacted revision", value))?;
                summary.compacted = summary.compacted.max(place.revision);
            }
        }
        read_keys(keys, &mut summary, &mut take)?;
        summary.revision = summary.revision.max(summary.compacted);
        read_leases(&database, &mut summary, &mut take)?;
        let users = read_users(&database, &mut summary)?;
        take(RestorePart { users, ..RestorePart::default() })?;
        Ok(summary)
    }
}

/// The format of a packed file; `None` if it is none of [`PACKED`].
fn packed(file: &File) -> Option<&'static str> {
    let mut first = Vec::new();
    file.take(512).read_to_end(&mut first).ok()?;
    let is_it = |(_, at, bytes): &&(&str, usize, &[u8])| first.get(*at..).is_some_and(|rest| rest.starts_with(bytes));
    PACKED.iter().find(is_it).map(|(name, ..)| *name)
}

impl EtcdSnapshot {
    /// Reads only the users and roles, as the changes that create them.
    pub fn users(&self) -> Result<Vec<UserChange>, EtcdSnapshotError> {
        read_users(&BoltDatabase::open(&self.file, self.bytes)?, &mut EtcdSnapshotSummary::default())
    }
}

type SnapshotPartSink<'t> = &'t mut dyn FnMut(RestorePart) -> Result<(), EtcdSnapshotError>;

fn damaged(what: &str, bytes: &[u8]) -> EtcdSnapshotError {
    EtcdSnapshotError::Damaged(format!("{:02x?} is not {what}", &bytes[..bytes.len().min(32)]))
}

/// `summary` must have the compacted revision already.
fn read_keys<S: ReadAtOffset + ?Sized>(
    mut rows: BucketCursor<'_, S>,
    summary: &mut EtcdSnapshotSummary,
    take: SnapshotPartSink<'_>,
) -> Result<(), EtcdSnapshotError> {
    let (mut txns, mut bytes) = (Vec::<RestoredTxn>::new(), 0);
    while let Some((key, value)) = rows.next()? {
        let place = RevisionKey::decode(key).ok_or_else(|| damaged("a revision", key))?;
        let kv = KeyValue::decode(value).map_err(|_| damaged("a key", value))?;
        // No transaction has this revision; see `writer`.
        summary.revision = place.revision;
        if kv.key.is_empty() {
            continue;
        }
        let sub = u32::try_from(place.sub).map_err(|_| damaged("a revision", key))?;
        if !place.deleted && (kv.mod_revision != place.revision || kv.create_revision < 1 || kv.version < 1) {
            return Err(damaged("a valid key", value));
        }
        summary.changes += 1;
        summary.has_delete_at_compacted |= place.deleted && place.revision == summary.compacted;
        let is_next = txns.last().is_some_and(|last| last.revision < place.revision);
        let size = value.len() + key.len();
        let is_in_the_way = bytes > 0 && bytes + size > PART_ROOM;
        if bytes >= PART_BYTES && is_next || bytes >= PART_BYTES_MAX || is_in_the_way {
            take(RestorePart { txns: std::mem::take(&mut txns), ..RestorePart::default() })?;
            bytes = 0;
        }
        bytes += size;
        let change = RestoredChange { kv: Some(kv), sub, deleted: place.deleted };
        match txns.last_mut().filter(|last| last.revision == place.revision) {
            Some(txn) => txn.changes.push(change),
            None => txns.push(RestoredTxn { revision: place.revision, changes: vec![change] }),
        }
    }
    take(RestorePart { txns, ..RestorePart::default() })
}

fn read_leases(
    database: &BoltDatabase<'_, File>,
    summary: &mut EtcdSnapshotSummary,
    take: SnapshotPartSink<'_>,
) -> Result<(), EtcdSnapshotError> {
    let Some(mut rows) = database.bucket(schema::LEASE)? else { return Ok(()) };
    let mut leases = Vec::new();
    while let Some((_, value)) = rows.next()? {
        let Lease { id, ttl, .. } = Lease::decode(value).map_err(|_| damaged("a lease", value))?;
        leases.push(RestoredLease { id, ttl, ..Default::default() });
        summary.leases += 1;
        if leases.len() == PART_LEASES {
            take(RestorePart { leases: std::mem::take(&mut leases), ..RestorePart::default() })?;
        }
    }
    take(RestorePart { leases, ..RestorePart::default() })
}

/// The changes that create these users and roles.
fn read_users(
    database: &BoltDatabase<'_, File>,
    summary: &mut EtcdSnapshotSummary,
) -> Result<Vec<UserChange>, EtcdSnapshotError> {
    let mut changes = Vec::new();
    if let Some(mut rows) = database.bucket(schema::ROLES)? {
        while let Some((name, value)) = rows.next()? {
            let role = Role::decode(value).map_err(|_| damaged("a role", value))?;
            let name = text(name)?;
            changes.push(Change::AddRole(AuthRoleAddRequest { name: name.clone() }));
            for mut permission in role.key_permission {
                // Older versions of etcd have accepted the empty key as the first one.
                if permission.key.is_empty() {
                    permission.key = vec![0].into();
                }
                let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(permission) };
                changes.push(Change::GrantPermission(grant));
            }
        }
    }
    if let Some(mut rows) = database.bucket(schema::USERS)? {
        while let Some((name, value)) = rows.next()? {
            let user = User::decode(value).map_err(|_| damaged("a user", value))?;
            let name = text(name)?;
            let add = AuthUserAddRequest {
                name: name.clone(),
                hashed_password: STANDARD.encode(&user.password),
                options: user.options,
                ..AuthUserAddRequest::default()
            };
            changes.push(Change::AddUser(add));
            let grant = |role| Change::GrantRole(AuthUserGrantRoleRequest { user: name.clone(), role });
            changes.extend(user.roles.into_iter().map(grant));
            summary.users += 1;
        }
    }
    if let Some(mut rows) = database.bucket(schema::AUTH)? {
        while let Some((key, value)) = rows.next()? {
            if key == schema::ENABLED && value == [1] {
                changes.push(Change::Enable(AuthEnableRequest {}));
            }
        }
    }
    Ok(changes.into_iter().map(|change| UserChange { change: Some(change) }).collect())
}

fn text(name: &[u8]) -> Result<String, EtcdSnapshotError> {
    String::from_utf8(name.to_vec()).map_err(|_| damaged("a name in UTF-8", name))
}

#[cfg(test)]
mod tests;
