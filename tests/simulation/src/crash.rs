//! Crashes processes between two disk writes, in the middle of whatever they are doing.
//!
//! The disk triggers the crash. After the chosen write it ignores all further ones, the process's network goes silent, and the writing task
//! unwinds. What other tasks do until the computer's turn ends has no effect.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic;
use std::sync::Arc;

use braid_host::memory_disk::{self, MemoryDisk};
use braid_judges::Random;
use braid_store::engine::{EVENTS, StoredKey};

use crate::net::{self, ComputerId};
use crate::server::{SimDataDir, name};
use crate::{computers, destroyed_replicas, files};

/// Counters that a host increments when it begins work that its next start has to finish: installing a raft snapshot, destroying a peer.
/// The work takes only a few writes, so a crash at a random write almost never interrupts it.
pub const CUES: [&str; 2] = ["braid_raft_snapshots_received_total", destroyed_replicas::DESTROYED];

/// Stands for the small files, which are on neither of a directory's disks. The moments before and after a sync count as their writes.
pub const FILES: usize = 2;

/// Which write is a process's last one.
#[derive(Clone, Copy, Debug)]
pub struct CrashPoint {
    /// The index of the directory's disk that makes the write, or [`FILES`].
    pub disk: usize,
    /// One of [`CUES`]: writes count only after the process has incremented it. `None`: they count at once.
    pub after: Option<&'static str>,
    /// How many writes from now on.
    pub writes: u64,
    /// Whether only synced writes count.
    pub synced: bool,
    /// The share of unsynced writes that survive, in thousandths. All do if only the process ends.
    pub kept: u64,
}

impl CrashPoint {
    /// Draws a moment at which small files are synced. A first start has some fifty of these, and a raft snapshot ten.
    pub fn of_files(random: &mut Random) -> Self {
        let most = [12, 56][random.below(2) as usize];
        let (writes, kept) = (1 + random.below(most), [0, 500, 1_000][random.below(3) as usize]);
        Self { disk: FILES, after: None, writes, synced: false, kept }
    }
}

/// A process whose last write is chosen.
struct ArmedCrash {
    dir: SimDataDir,
    last: CrashPoint,
}

thread_local! {
    static ARMED: RefCell<BTreeMap<ComputerId, ArmedCrash>> = const { RefCell::new(BTreeMap::new()) };
    static ENDED: RefCell<Vec<ComputerId>> = const { RefCell::new(Vec::new()) };
    static FORGOTTEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Clears the state of an earlier simulation.
pub fn begin() {
    ARMED.take();
    ENDED.take();
    FORGOTTEN.take();
}

/// Compaction boundaries that a disk has lost, although it must not.
pub fn forgotten() -> Vec<String> {
    FORGOTTEN.take()
}

/// Ends the process of `computer`. With `power`, its machine loses power: that function gets the number of a disk's unsynced writes, and
/// returns how many survive.
pub fn end(computer: ComputerId, folder: &SimDataDir, mut power: Option<&mut dyn FnMut(usize) -> usize>) {
    let SimDataDir { dir, disks, .. } = folder;
    let mut random = Random::new(computers::elapsed().as_millis() as u64, 18_000 + computer);
    files::end(dir, power.is_some().then_some(&mut random));
    let before = compacted(&disks[1]);
    disks.iter().for_each(|disk| disk.end(&mut |writes| power.as_mut().map_or(writes, |kept| kept(writes))));
    let after = compacted(&disks[1]);
    if after < before {
        let text =
            format!("{} had dropped history below @{before}, and knows of @{after} after it has ended", name(computer));
        FORGOTTEN.with_borrow_mut(|forgotten| forgotten.push(text));
    }
}

/// The revision below which a store may have dropped history, according to its disk (rule C1); 0: none.
fn compacted(store: &MemoryDisk) -> i64 {
    let row = StoredKey::Boundary.encode();
    let found = store.rows(EVENTS).into_iter().find(|(key, _)| **key == *row);
    found.and_then(|(_, floor)| Some(i64::from_be_bytes(*floor.first_chunk()?))).unwrap_or_default()
}

/// Makes the process of `computer`, which uses `folder`, crash after its `last` write. So does its next process, if this one ends earlier.
pub fn arm(computer: ComputerId, folder: SimDataDir, last: CrashPoint) {
    for (number, disk) in folder.disks.iter().enumerate() {
        disk.watch(Arc::new(move |synced| written(computer, number, synced)));
    }
    ARMED.with_borrow_mut(|armed| _ = armed.insert(computer, ArmedCrash { dir: folder, last }));
}

/// The current computer is about to sync a small file, or has just done so.
pub fn syncs_file() {
    if let Some(computer) = computers::current() {
        written(computer, FILES, true);
    }
}

/// The directory of `computer` is replaced, so a planned crash no longer applies.
pub fn changes_dir(computer: ComputerId) {
    ARMED.with_borrow_mut(|armed| _ = armed.remove(&computer));
}

/// Notes that the current computer has incremented `counter`.
pub fn on_counter(counter: &str) {
    ARMED.with_borrow_mut(|armed| {
        if let Some(armed) = computers::current().and_then(|computer| armed.get_mut(&computer)) {
            armed.last.after.take_if(|cue| *cue == counter);
        }
    });
}

/// Cancels all planned crashes.
pub fn disarm() {
    ARMED.take();
}

/// The computers whose process has crashed since the last call.
pub fn take_crashed() -> Vec<ComputerId> {
    ENDED.take()
}

fn written(computer: ComputerId, disk: usize, synced: bool) {
    // A write of the directory's next process, or of one that has ended already.
    if computers::current() != Some(computer) {
        return;
    }
    let is_last = |armed: &mut ArmedCrash| {
        if armed.last.after.is_none() && armed.last.disk == disk && (synced || !armed.last.synced) {
            armed.last.writes = armed.last.writes.saturating_sub(1);
        }
        armed.last.writes == 0
    };
    let ends = ARMED.with_borrow_mut(|armed| match armed.get_mut(&computer).is_some_and(is_last) {
        true => armed.remove(&computer),
        false => None,
    });
    if let Some(ArmedCrash { dir: folder, last }) = ends {
        let mut kept = |unsynced| (unsynced as u64 * last.kept).div_ceil(1_000) as usize;
        end(computer, &folder, (last.kept < 1_000).then_some(&mut kept));
        memory_disk::eject(&folder.dir);
        net::mute(computer);
        ENDED.with_borrow_mut(|ended| ended.push(computer));
        // This is not a failure, so the panic hook is skipped.
        panic::resume_unwind(Box::new("the process has ended"));
    }
}
