//! A process's data directory: creates it, locks it, checks its disk for free space, and ties it to one cluster, role and name.
//!
//! 1. [`DataDir::open`] creates the directory if needed, rejects etcd's data, takes the lock and checks free space. It does not
//!    create a directory whose name looks like a mistake.
//! 2. [`DataDir::check_identity`] compares the process with the directory's identity. [`DataDir::claim`] also writes the identity, at the
//!    first start and again once the process knows which cluster it belongs to.
//!
//! Nothing else in the directory is touched before both have succeeded, so a wrong flag never damages anything.
//!
//! A disk that is not mounted leaves an empty directory, which counts as new. For what follows, see
//! `placement/planner/src/replaced_stores.rs` for stores and `placement/src/membership.rs` for members.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use braid_common::free_space;
use braid_common::version_tracker::VersionState;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::user_input::likely_mistake;
use braid_world::durable;
use thiserror::Error;
use tracing::{info, warn};

pub mod access_lists;
pub mod credential_file;
mod disk_reserve;
pub mod founded_marker;
pub mod generation;
pub mod identity;
pub mod members;
pub mod saved_endpoints;
pub mod store_addresses;
pub mod version_file;
mod write_retry;

use identity::{DataDirIdentity, IDENTITY_FILE, IdentityClaim, IdentityError};
use version_file::SavedVersion;

use crate::cluster::known_cluster::KnownCluster;

/// The lock on this file shows that a process is using the directory.
pub(crate) const LOCK_FILE: &str = "LOCK";
/// The subdirectory of a placement member.
pub const PLACEMENT: &str = "placement";
pub const STORE: &str = "store";
/// Names that braid creates only after the identity. A first start would overwrite or adopt them.
const DATA_NAMES: [&str; 7] =
    [founded_marker::FILE, PLACEMENT, STORE, "IDENT", saved_endpoints::FILE, generation::FILE, store_addresses::FILE];

#[derive(Debug, Error)]
pub enum DataDirError {
    #[error("cannot {what} the data directory {path}: {source}", path = path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "there is no data directory {path:?}, and its name {oddity}: correct --data-dir, or the file that sets it; if the name is \
         intended, create the directory first"
    )]
    Mistyped { path: PathBuf, oddity: &'static str },
    #[error("the data directory {path} is a file; specify another --data-dir", path = .0.display())]
    File(PathBuf),
    #[error(
        "the data directory {path} is a link to {target}, which does not exist; mount its disk, or correct the link",
        path = path.display(),
        target = target.display()
    )]
    Dangling { path: PathBuf, target: PathBuf },
    #[error(
        "the data directory {path} contains braid data, but no {IDENTITY_FILE}; restore that file from a copy, or treat the directory as \
         lost; if {found:?} belongs to another program, specify another --data-dir",
        path = path.display()
    )]
    Nameless { path: PathBuf, found: &'static str },
    #[error(
        "the data directory {path} contains member/, which was created by etcd or etcdutl, and which braid cannot read; to import a \
         snapshot (`etcdctl snapshot save`), start a cluster with empty data directories and run `braid restore`; to start without \
         that data, move member/ away",
        path = .0.display()
    )]
    Etcds(PathBuf),
    #[error(
        "the new data directory contains an existing one, {path}; correct --data-dir, or move that directory away",
        path = .0.display()
    )]
    Nested(PathBuf),
    #[error("another process is using the data directory {path}; stop it or specify another --data-dir", path = .0.display())]
    InUse(PathBuf),
    #[error(
        "the disk of the data directory {path} has {free_mib} MiB free and braid needs {need_mib} MiB to start; free some space",
        path = path.display()
    )]
    NoSpace { path: PathBuf, free_mib: u64, need_mib: u64 },
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// An open data directory. Its lock is held until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Option<DataDirIdentity>,
    version: SavedVersion,
    _reserve: Option<disk_reserve::DiskReserve>,
    _lock: File,
}

impl DataDir {
    /// Opens `path` for this process only, and keeps a reserve of disk space in it.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let data_dir = Self::open_without_reserve(path)?;
        let keeper = disk_reserve::DiskReserve::start(path).map_err(|source| data_dir.unwritable(source))?;
        Ok(Self { _reserve: Some(keeper), ..data_dir })
    }

    /// Opens a directory inside of another one, or on a simulated disk.
    pub fn open_without_reserve(path: &Path) -> Result<Self, DataDirError> {
        let failed = |what| move |source| DataDirError::Io { what, path: path.to_owned(), source };
        reject_mistyped(path)?;
        make(path)?;
        let identity = DataDirIdentity::read(path)?;
        // At every start, because etcd's restore procedure puts `member/` beside existing data. With `--wal-dir` it has no `wal/`.
        if ["member/wal", "member/snap"].iter().any(|name| path.join(name).is_dir()) {
            return Err(DataDirError::Etcds(path.to_owned()));
        }
        if identity.is_none() {
            check_new(path)?;
        }
        let lock = File::options().create(true).append(true).open(path.join(LOCK_FILE)).map_err(failed("write to"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => DataDirError::InUse(path.to_owned()),
            TryLockError::Error(source) => failed("lock")(source),
        })?;
        disk_reserve::release_for_start(path).map_err(failed("release the reserve of"))?;
        let space = braid_world::world::disk(path).map_err(failed("determine the free space of"))?;
        // Read again under the lock, because another process may have written it in the meantime.
        let identity = DataDirIdentity::read(path)?;
        let needed = if identity.is_some() { free_space::RESTART } else { free_space::STORE.puts };
        check_space(path, space.available, needed)?;
        let saved = identity.as_ref().map(DataDirIdentity::version).unwrap_or_default();
        let version = SavedVersion::new(saved.merged(VersionState::default()));
        Ok(Self { path: path.to_owned(), identity, version, _reserve: None, _lock: lock })
    }

    /// The directory's identity; `None` before its first start.
    pub fn identity(&self) -> Option<&DataDirIdentity> {
        self.identity.as_ref()
    }

    /// The cluster and the id of the store in the directory, once placement has assigned them.
    pub fn registered(&self) -> Option<(ClusterId, StoreId)> {
        let identity = self.identity.as_ref()?;
        Some((identity.cluster_id()?, identity.store_id()?))
    }

    /// Whether the directory shows that its cluster has existed: it has had a store, or its member has taken part in placement's group.
    pub fn knows_cluster(&self) -> bool {
        self.registered().is_some() || founded_marker::is_marked(&self.path)
    }

    /// The members of the directory's cluster. `None` in a new directory, whatever an interrupted start has left there, and in a directory
    /// from an older braid.
    pub fn known_cluster(&self) -> Result<Option<KnownCluster>, DataDirError> {
        let Some(identity) = &self.identity else { return Ok(None) };
        let known_cluster = members::load(&self.path)?;
        match known_cluster.as_ref().map(|known_cluster| known_cluster.cluster_id) {
            found if found.is_none() || found == identity.cluster_id() => Ok(known_cluster),
            _ => {
                let what = format!("its cluster id does not match {IDENTITY_FILE}");
                Err(IdentityError::Damaged { path: self.path.join(members::MEMBERS_FILE), what }.into())
            }
        }
    }

    /// Saves the members of the cluster. Must be called before [`Self::claim`], which ties the directory to the cluster.
    pub fn save_members(&self, known_cluster: &KnownCluster) -> Result<(), DataDirError> {
        members::write(&self.path, known_cluster).map_err(|source| self.unwritable(source))
    }

    /// Checks that the directory belongs to this process, or to none yet. Writes nothing.
    pub fn check_identity(&self, claim: IdentityClaim) -> Result<(), DataDirError> {
        match &self.identity {
            Some(known) => known.admit(claim, &self.path).map(drop)?,
            None => DataDirIdentity::first(claim).map(drop)?,
        }
        Ok(())
    }

    /// Checks that the directory belongs to this process, and saves whatever the directory's identity did not include yet. Closes
    /// the directory to releases before the previous one (docs/decisions/cluster-version.md), and adds checksums to their files.
    pub fn claim(&mut self, claim: IdentityClaim) -> Result<&DataDirIdentity, DataDirError> {
        let identity = match &self.identity {
            Some(known) => known.admit(claim, &self.path)?,
            None => DataDirIdentity::first(claim)?,
        };
        let version = self.version.lock();
        let identity = identity.with_version(*version);
        if self.identity.as_ref() != Some(&identity) || identity::lacks_checksum(&self.path, IDENTITY_FILE)? {
            identity.write(&self.path).map_err(|source| self.unwritable(source))?;
            info!(folder = %self.path.display(), file = IDENTITY_FILE, "wrote the identity of the data directory");
        }
        drop(version);
        if identity::lacks_checksum(&self.path, members::MEMBERS_FILE)?
            && let Some(known_cluster) = members::load(&self.path)?
        {
            self.save_members(&known_cluster)?;
        }
        Ok(self.identity.insert(identity))
    }

    /// Raises the cluster version in the directory's identity. A new directory gets it with its first identity.
    pub fn raise_version(&self, state: VersionState) -> Result<(), DataDirError> {
        self.version.raise(&self.path, state).map_err(|source| self.unwritable(source))
    }

    fn unwritable(&self, source: io::Error) -> DataDirError {
        DataDirError::Io { what: "write to", path: self.path.clone(), source }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A subdirectory, created if needed.
    pub fn subdir(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(name);
        make(&path)?;
        Ok(path)
    }
}

/// Starting without an existing directory means a new store or a new cluster. If the name is a mistake, that would hide the right
/// directory.
fn reject_mistyped(path: &Path) -> Result<(), DataDirError> {
    match likely_mistake(&path.to_string_lossy()) {
        Some(oddity) if !path.exists() => Err(DataDirError::Mistyped { path: path.to_owned(), oddity }),
        _ => Ok(()),
    }
}

fn make(path: &Path) -> Result<(), DataDirError> {
    if path.is_file() {
        return Err(DataDirError::File(path.to_owned()));
    }
    if let Some(target) = fs::read_link(path).ok().filter(|_| path.try_exists().is_ok_and(|exists| !exists)) {
        return Err(DataDirError::Dangling { path: path.to_owned(), target });
    }
    durable::create_private_dir(path).map_err(|source| DataDirError::Io { what: "make", path: path.to_owned(), source })
}

/// Checks a directory that has no identity. Unrelated files are allowed, as in etcd, but may indicate a wrong `--data-dir`.
fn check_new(path: &Path) -> Result<(), DataDirError> {
    if let Some(found) = DATA_NAMES.into_iter().find(|name| path.join(name).exists()) {
        return Err(DataDirError::Nameless { path: path.to_owned(), found });
    }
    let entries =
        fs::read_dir(path).map_err(|source| DataDirError::Io { what: "read", path: path.to_owned(), source })?;
    let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).filter(|name| name != "lost+found").collect();
    // A server that is given the parent of its data directory must not start an empty cluster.
    if let Some(inner) = names.iter().map(|name| path.join(name)).find(|inner| inner.join(IDENTITY_FILE).exists()) {
        return Err(DataDirError::Nested(inner));
    }
    // An interrupted first start has logged the warning, and left files of its own.
    if let Some(example) = names.first().filter(|_| !path.join(LOCK_FILE).exists()) {
        warn!(folder = %path.display(), ?example, "the new data directory contains other files; ignoring them");
    }
    Ok(())
}

fn check_space(path: &Path, free: u64, needed: u64) -> Result<(), DataDirError> {
    if free >= needed {
        return Ok(());
    }
    Err(DataDirError::NoSpace { path: path.to_owned(), free_mib: free >> 20, need_mib: needed >> 20 })
}

#[cfg(test)]
mod tests;
