//! Reads the directory of a host that does not run. It writes nothing there, so the directory may be on a read-only mount.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use braid_proto::id::Term;
use braid_rows::WalCheck;
use prost::Message as _;
use raft::eraftpb::EntryType;
use rocksdb::{DB, IteratorMode, Options};

use crate::DataEntry;
use crate::error::OpenError;
use crate::log::{EngineLog, EngineOpenError, LogStore, each_after};
use crate::meta::{AdminEntry, ApplyState, CF_HOST, HostKey, PeerState, RegionState};

/// The engines in such a directory.
pub struct OfflineHostDir {
    dir: PathBuf,
    db: DB,
    family: &'static str,
}

impl OfflineHostDir {
    /// Keeps hosts from starting in `dir` while the result exists. Directories that were set aside have no lock.
    ///
    /// # Errors
    /// A host runs there.
    pub fn lock(dir: &Path) -> Result<Option<File>, OpenError> {
        let path = dir.join("LOCK");
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| OpenError::io(&path, error))?,
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Err(OpenError::Locked { dir: dir.to_owned() }),
            Err(TryLockError::Error(error)) => Err(OpenError::io(&path, error)),
        }
    }

    /// Opens `dir`, to read one column family of its state machine.
    ///
    /// # Errors
    /// Its database does not open.
    pub fn open(dir: &Path, family: &'static str) -> Result<Self, String> {
        let mut options = Options::default();
        options.set_max_open_files(crate::database::open_files_max(0));
        let db = DB::open_cf_for_read_only(&options, dir.join("kv"), [CF_HOST, family], false)?;
        Ok(Self { dir: dir.to_owned(), db, family })
    }

    /// Visits the rows in key order.
    ///
    /// # Errors
    /// One cannot be read, some are lost, or `visit` fails.
    pub fn rows(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), String>) -> Result<(), String> {
        let mut rows = self.db.raw_iterator_cf(self.db.cf_handle(self.family).expect("opened with the database"));
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            visit(key, value)?;
            rows.next();
        }
        rows.status()?;
        WalCheck::run(self.db.path())?.require_no_gap()
    }

    /// Visits the data entries that are in the log and not in the rows, in order for each region. The last ones may not be committed.
    ///
    /// # Errors
    /// Some may be missing. All that can be read have been visited.
    pub fn unapplied(&self, mut visit: impl FnMut(DataEntry)) -> Result<(), String> {
        let copy = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let copy = copy.map_err(|error| format!("reading the raft log requires a directory under TMPDIR: {error}"))?;
        let copied = mirror(&self.dir.join("log"), copy.path());
        let mut whole = copied.map_err(|error| format!("the raft log cannot be read, or copied to TMPDIR: {error}"));
        let open = |lenient| {
            EngineLog::open(copy.path(), 1 << 30, lenient).map_err(|error| match error {
                EngineOpenError::Lost(what) => what,
                EngineOpenError::Failed(error) => error.to_string(),
            })
        };
        let log = match open(false) {
            Ok(log) => log,
            Err(why) => {
                whole = whole.and(Err(why.clone()));
                open(true).map_err(|_| why)?
            }
        };
        for row in
            self.db.iterator_cf(self.db.cf_handle(CF_HOST).expect("opened with the database"), IteratorMode::Start)
        {
            let (key, value) = row?;
            let is_replaced = || RegionState::decode(&*value).is_ok_and(|state| state.state() == PeerState::Applying);
            let (region, read) = match HostKey::decode(&key) {
                Some(HostKey::ApplyState(region)) => (region, after(&*log, region, &value, &mut visit)),
                Some(HostKey::RegionState(region)) if is_replaced() => {
                    (region, Err("its rows were being replaced by a raft snapshot".to_owned()))
                }
                _ => continue,
            };
            whole = whole.and(read.map_err(|why| format!("r{region}: {why}")));
        }
        whole
    }
}

/// Visits the data entries of `region` after its encoded `apply` state, and fails if the log lacks some.
fn after(log: &dyn LogStore, region: u64, apply: &[u8], visit: &mut dyn FnMut(DataEntry)) -> Result<(), String> {
    let apply = ApplyState::decode(apply).ok_or("its apply state cannot be read")?;
    let applied = apply.applied_index;
    let read = each_after(log, region, applied, |entry| {
        let is_data = matches!(AdminEntry::decode(&entry.context, &entry.data), Ok(None));
        if is_data && entry.get_entry_type() == EntryType::EntryNormal {
            visit(DataEntry { index: entry.index, term: Term(entry.term), data: entry.data.clone() });
        }
    });
    read.map_err(|error| error.to_string())?;
    let (first, last) = log.span(region).unwrap_or((applied, applied));
    let is_whole = match log.raft_state(region).map_err(|error| error.to_string())? {
        Some(stored) => first <= applied + 1 && stored.commit <= last.max(applied),
        None => apply == ApplyState::INITIAL,
    };
    if is_whole { Ok(()) } else { Err(format!("its raft log lacks entries after {applied}")) }
}

/// Makes `to` a log like that in `from`, as far as that can be read. raft-engine opens a log only for writing. So the files that it may
/// change are copied, the newest of each kind, and the others are linked.
fn mirror(from: &Path, to: &Path) -> io::Result<()> {
    let from = std::path::absolute(from)?;
    let names = fs::read_dir(&from)?.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<String>>>()?;
    names.sort_unstable();
    let mut copied = Ok(());
    for kind in ["SYNCED", "LENGTHS", ".raftlog", ".rewrite"] {
        let mut files = names.iter().filter(|name| name.ends_with(kind));
        let Some(newest) = files.next_back() else { continue };
        files.try_for_each(|name| symlink(from.join(name), to.join(name)))?;
        let copy = || io::copy(&mut File::open(from.join(newest))?, &mut File::create(to.join(newest))?);
        copied = copied.and(copy().map(drop));
    }
    copied
}
