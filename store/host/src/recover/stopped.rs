//! Reads the folder of a host that does not run, and changes nothing in its engines.

use std::fs::File;
use std::path::{Path, PathBuf};

use braid_proto::id::Term;
use raft::eraftpb::EntryType;
use rocksdb::{DB, Options};

use crate::Entry;
use crate::log::{EngineLog, LogStore as _, Unopened, each_after};
use crate::meta::{Admin, ApplyState, CF_HOST, Key};

/// Such a folder. No host can start in it while this exists.
pub struct StoppedFolder {
    dir: PathBuf,
    db: DB,
    family: &'static str,
    _lock: File,
}

impl StoppedFolder {
    /// Opens `dir`, to read one column family of its state machine.
    ///
    /// # Errors
    /// It is in use, or its database does not open.
    pub fn open(dir: &Path, family: &'static str) -> Result<Self, String> {
        let lock = super::lock(dir).map_err(|error| error.to_string())?;
        let mut options = Options::default();
        options.set_max_open_files(crate::database::open_files_max(0));
        let db = DB::open_cf_for_read_only(&options, dir.join("kv"), [CF_HOST, family], false)?;
        Ok(Self { dir: dir.to_owned(), db, family, _lock: lock })
    }

    /// Visits the rows in key order.
    ///
    /// # Errors
    /// One cannot be read, or `visit` fails.
    pub fn rows(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), String>) -> Result<(), String> {
        let mut rows = self.db.raw_iterator_cf(self.db.cf_handle(self.family).expect("opened with the database"));
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            visit(key, value)?;
            rows.next();
        }
        rows.status().map_err(String::from)
    }

    /// Visits the data entries that are in the log and not in the rows, in order for each region. The last ones may not be committed.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn unapplied(&self, mut visit: impl FnMut(Entry)) -> Result<(), String> {
        let log = EngineLog::open(&self.dir.join("log"), 1 << 30, true).map_err(|error| match error {
            Unopened::Lost(what) => what,
            Unopened::Failed(error) => error.to_string(),
        })?;
        let host = self.db.cf_handle(CF_HOST).expect("opened with the database");
        for region in log.regions() {
            let apply = self.db.get_cf(host, Key::ApplyState(region).encode())?;
            let Some(apply) = apply.and_then(|bytes| ApplyState::decode(&bytes)) else { continue };
            let read = each_after(&*log, region, apply.applied_index, |entry| {
                let is_data = matches!(Admin::decode(&entry.context, &entry.data), Ok(None));
                if is_data && entry.get_entry_type() == EntryType::EntryNormal {
                    visit(Entry { index: entry.index, term: Term(entry.term), data: entry.data.clone() });
                }
            });
            read.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
