//! In-memory disks for simulations. Each replaces the engines of a directory, outlives the processes that use it, and loses unsynced writes
//! when its power fails. Small files remain real files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use braid_proto::pb::{Peer, Region};
use braid_rows::memory::WriteObserver;
pub use braid_rows::memory::rows_read;
use braid_rows::{DB, IteratorMode, Row};
use parking_lot::Mutex;
use prost::Message as _;

use crate::log::memory::MemoryLog;
use crate::meta::{ApplyState, CF_HOST, HostKey, PeerState, RegionState};

/// A region as the peer on one disk has applied it.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskReplica {
    pub region: Region,
    /// Whether the peer no longer takes part.
    pub is_gone: bool,
    /// The peer, if it was destroyed, and not given up with a damaged directory.
    pub destroyed: Option<Peer>,
    /// Regions that this one has absorbed, and those that they had absorbed.
    pub absorbed: Vec<u64>,
}

/// The raft log and the rows of one host.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    pub(crate) log: MemoryLog,
    pub(crate) rows: braid_rows::memory::MemoryRowDisk,
    user: Arc<Mutex<DiskOwner>>,
}

/// The process that has last opened a disk.
enum DiskOwner {
    Runs(Weak<DB>),
    /// It has crashed, and had these rows of the host.
    Crashed(Vec<Row>),
}

impl Default for DiskOwner {
    fn default() -> Self {
        Self::Runs(Weak::new())
    }
}

thread_local! {
    /// `None`: the process that mounted the disk has ended.
    static DISKS: RefCell<BTreeMap<PathBuf, Option<MemoryDisk>>> = const { RefCell::new(BTreeMap::new()) };
}

impl MemoryDisk {
    /// From now on, hosts that this thread opens in `dir` keep their data here.
    pub fn mount(&self, dir: &Path) {
        DISKS.with_borrow_mut(|disks| _ = disks.insert(dir.to_owned(), Some(self.clone())));
    }

    /// The disk that was mounted at `dir`. The caller unwinds if its process has ended.
    pub(crate) fn at(dir: &Path) -> Option<Self> {
        DISKS.with_borrow(|disks| disks.get(dir).cloned()).map(|disk| disk.unwrap_or_else(|| end_process()))
    }

    /// Ends the process that uses this disk right after so many more writes to its log or rows, or after so many `synced` ones: the last
    /// writer unwinds without a result. Returns the counter of these writes.
    pub fn end_after(&self, writes: u64, synced: bool) -> Arc<AtomicU64> {
        let count = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&count);
        let witness = Arc::new(move |is_synced: bool| {
            if (is_synced || !synced) && counted.fetch_add(1, Ordering::SeqCst) + 1 == writes {
                end_process();
            }
        });
        self.watch(witness);
        count
    }

    /// From now on `witness` is called for each write to log and rows, after the write is done and before its caller continues.
    pub fn watch(&self, witness: WriteObserver) {
        self.log.watch(Arc::clone(&witness));
        self.rows.watch(witness);
    }

    /// A process has opened the rows as `db`.
    pub(crate) fn set_owner(&self, db: &Arc<DB>) {
        *self.user.lock() = DiskOwner::Runs(Arc::downgrade(db));
    }

    fn host_rows(&self) -> Vec<Row> {
        let db = match &*self.user.lock() {
            DiskOwner::Runs(db) => db.upgrade(),
            DiskOwner::Crashed(rows) => return rows.clone(),
        };
        let read = |db: Arc<DB>| Some(db.iterator_cf(db.cf_handle(CF_HOST)?, IteratorMode::Start).flatten().collect());
        db.and_then(read).unwrap_or_else(|| self.rows.rows(CF_HOST))
    }

    /// The state of each region that has or had a peer here, as it was last applied. What a crash has undone is applied again.
    pub fn replicas(&self) -> Vec<DiskReplica> {
        let states = self.host_rows().into_iter().filter_map(|(key, state)| {
            let Some(HostKey::RegionState(_)) = HostKey::decode(&key) else { return None };
            RegionState::decode(&*state).ok()
        });
        let replica = |state: RegionState| {
            let is_gone = state.state == PeerState::Tombstone as i32;
            let destroyed = state.own.filter(|_| is_gone && !state.missed);
            Some(DiskReplica { region: state.region?, is_gone, destroyed, absorbed: state.absorbed })
        };
        states.filter_map(replica).collect()
    }

    /// The applied index of each replica here, by region id.
    pub fn applied_indexes(&self) -> BTreeMap<u64, u64> {
        let indexes = self.host_rows().into_iter().filter_map(|(key, state)| {
            let Some(HostKey::ApplyState(region)) = HostKey::decode(&key) else { return None };
            Some((region, ApplyState::decode(&state)?.applied_index))
        });
        indexes.collect()
    }

    /// Another disk with the same content.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self { log: self.log.copy(), rows: self.rows.copy(), user: Arc::default() }
    }

    pub fn row_bytes(&self) -> u64 {
        self.rows.bytes()
    }

    /// All rows of a column family, as seen from outside of any process.
    pub fn rows(&self, family: &str) -> Vec<Row> {
        self.rows.rows(family)
    }

    /// The process that uses it ends, or the whole machine does. `kept` gets the number of writes since the last sync, and returns how many
    /// of them survive, starting with the oldest.
    pub fn end(&self, kept: &mut dyn FnMut(usize) -> usize) {
        let applied = self.host_rows();
        *self.user.lock() = DiskOwner::Crashed(applied);
        self.log.fail_power(kept(self.log.unsynced()));
        self.rows.fail_power(kept(self.rows.unsynced()));
    }
}

/// The process that has mounted disks in `directory` has ended, although some of its tasks still run. They cannot open these disks, as a
/// new process would, until they are mounted again.
pub fn eject(directory: &Path) {
    DISKS.with_borrow_mut(|disks| {
        for (_, disk) in disks.iter_mut().filter(|(dir, _)| dir.starts_with(directory)) {
            *disk = None;
        }
    });
}

/// This is not a failure, so the panic hook is skipped.
fn end_process() -> ! {
    panic::resume_unwind(Box::new("the disk's process has ended"))
}

/// Forgets all disks of this thread.
pub fn unmount_all() {
    DISKS.with_borrow_mut(BTreeMap::clear);
}
