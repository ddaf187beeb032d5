//! What is below the write buffer: RocksDB, or rows in memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use crate::batch::Change;
use crate::memory::{Moment, Opened, Walk};
use crate::read::{Pinned, PinnedKind};
use crate::{DiskWaits, Error, Lengths, ReadOptions, waits};

pub(crate) enum Base {
    Disk(Files),
    Memory { path: PathBuf, rows: Opened },
}

/// RocksDB, and the names of its column families by their numbers.
pub(crate) struct Files {
    pub db: rocksdb::DB,
    pub names: Vec<String>,
    /// The lengths that were last recorded since it was opened. Locked during a sync.
    pub recorded: Mutex<Lengths>,
    pub kept_logs: Lengths,
    pub on_stuck: Option<StuckHandler>,
}

pub(crate) struct StuckHandler {
    pub timeout: Duration,
    pub call: fn(&Path) -> !,
}

impl Files {
    pub fn sync(&self) -> Result<(), Error> {
        crate::lengths::sync(&self.db, &self.recorded, &self.kept_logs)
    }

    pub fn family(&self, family: usize) -> &rocksdb::ColumnFamily {
        self.db.cf_handle(&self.names[family]).expect("opened with the database")
    }
}

pub(crate) enum BaseSnapshot<'a> {
    Disk(rocksdb::Snapshot<'a>),
    Memory(Moment),
}

impl Base {
    /// Writes all changes or none. They take about `bytes`.
    pub fn write<'a>(&self, changes: impl Iterator<Item = Change<'a>>, bytes: usize, sync: bool) -> Result<(), Error> {
        let files = match self {
            Self::Disk(files) => files,
            Self::Memory { rows, .. } => {
                rows.write(changes, sync);
                return Ok(());
            }
        };
        let families: Vec<_> = (0..files.names.len()).map(|family| files.family(family)).collect();
        let mut batch = rocksdb::WriteBatch::with_capacity_bytes(bytes);
        #[cfg(target_os = "linux")]
        crate::pages::ask_for_huge_pages(batch.data().as_ptr(), bytes);
        changes.for_each(|change| match change {
            Change::Row { family, key, value: Some(value) } => batch.put_cf(families[family], key, value),
            Change::Row { family, key, value: None } => batch.delete_cf(families[family], key),
            Change::DeleteRange { family, start, end } => batch.delete_range_cf(families[family], start, end),
        });
        files.db.write(batch)?;
        if sync { files.sync() } else { Ok(()) }
    }

    pub fn get(
        &self,
        family: usize,
        key: &[u8],
        options: &ReadOptions<'_>,
        waits: &DiskWaits,
    ) -> Result<Option<Pinned<'_>>, Error> {
        let found = match self {
            Self::Disk(files) => {
                let found = waits.observe(|| files.db.get_pinned_cf_opt(files.family(family), key, &options.for_one()));
                found.inspect_err(waits::note_miss)?.map(PinnedKind::Disk)
            }
            Self::Memory { rows, .. } => options.moment(rows).get(family, key).map(PinnedKind::Memory),
        };
        Ok(found.map(Pinned))
    }

    pub fn snapshot(&self) -> BaseSnapshot<'_> {
        match self {
            Self::Disk(files) => BaseSnapshot::Disk(files.db.snapshot()),
            Self::Memory { rows, .. } => BaseSnapshot::Memory(rows.now()),
        }
    }

    pub fn rows(&self, family: usize, options: &ReadOptions<'_>) -> BaseRows<'_> {
        match self {
            Self::Disk(files) => BaseRows::Disk(files.db.raw_iterator_cf_opt(files.family(family), options.for_many())),
            Self::Memory { rows, .. } => BaseRows::Memory(options.moment(rows).walk(family, options)),
        }
    }
}

pub(crate) enum BaseRows<'a> {
    Disk(rocksdb::DBRawIterator<'a>),
    Memory(Walk),
}

macro_rules! on_both {
    ($self:ident.$($call:tt)*) => {
        match $self {
            Self::Disk(rows) => rows.$($call)*,
            Self::Memory(rows) => rows.$($call)*,
        }
    };
}

impl BaseRows<'_> {
    pub fn seek(&mut self, key: &[u8]) {
        on_both!(self.seek(key));
    }

    pub fn seek_to_first(&mut self) {
        on_both!(self.seek_to_first());
    }

    pub fn seek_to_last(&mut self) {
        on_both!(self.seek_to_last());
    }

    pub fn next(&mut self) {
        on_both!(self.next());
    }

    pub fn prev(&mut self) {
        on_both!(self.prev());
    }

    pub fn key(&self) -> Option<&[u8]> {
        on_both!(self.key())
    }

    pub fn value(&self) -> Option<&[u8]> {
        on_both!(self.value())
    }

    pub fn status(&self) -> Result<(), Error> {
        match self {
            Self::Disk(rows) => rows.status().inspect_err(waits::note_miss),
            Self::Memory(_) => Ok(()),
        }
    }
}
