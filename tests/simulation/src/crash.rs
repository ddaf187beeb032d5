//! Processes that end between two writes of their disks, in the middle of whatever they were doing.
//!
//! The disk ends them: once it has done the write that was chosen it lets nobody write any more, the network falls silent, and
//! whoever has written unwinds. What other tasks do until the computer's turn is over goes nowhere.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic;
use std::sync::Arc;

use braid_host::memory::MemoryDisk;
use braid_store::engine::{EVENTS, StoredKey};

use crate::computers;
use crate::net::{self, Address};
use crate::server::name;

/// Counters that a host increments when it begins work that its next start has to finish: installing a raft snapshot, destroying a peer.
/// The work takes only a few writes, so a crash at a random write almost never interrupts it.
pub const CUES: [&str; 2] = ["braid_raft_snapshots_received_total", "braid_raft_peers_destroyed_total"];

/// Which write is a process's last one.
#[derive(Clone, Copy, Debug)]
pub struct Last {
    /// Which of the folder's disks writes it.
    pub disk: usize,
    /// One of [`CUES`]: writes count only after the process has incremented it. `None`: they count at once.
    pub after: Option<&'static str>,
    /// How many writes from now on.
    pub writes: u64,
    /// Whether only writes count that are synced.
    pub synced: bool,
    /// How much is left of what was not synced, in thousandths; a process that ends loses nothing.
    pub kept: u64,
}

/// A process whose last write is chosen.
struct Armed {
    disks: [MemoryDisk; 2],
    last: Last,
}

thread_local! {
    static ARMED: RefCell<BTreeMap<Address, Armed>> = const { RefCell::new(BTreeMap::new()) };
    static ENDED: RefCell<Vec<Address>> = const { RefCell::new(Vec::new()) };
    static FORGOTTEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Forgets everything of an earlier simulation.
pub fn begin() {
    ARMED.take();
    ENDED.take();
    FORGOTTEN.take();
}

/// What a disk has forgotten that it must not.
pub fn forgotten() -> Vec<String> {
    FORGOTTEN.take()
}

/// The process of `computer` ends, or its power does. Of so many writes of a disk that were not synced `kept` stay.
pub fn end(computer: Address, disks: &[MemoryDisk; 2], kept: &mut dyn FnMut(usize) -> usize) {
    let before = compacted(&disks[1]);
    disks.iter().for_each(|disk| disk.end(kept));
    let after = compacted(&disks[1]);
    if after < before {
        let text =
            format!("{} had dropped history below @{before}, and knows of @{after} after it has ended", name(computer));
        FORGOTTEN.with_borrow_mut(|forgotten| forgotten.push(text));
    }
}

/// The revision below which a store may have dropped history, by its disk (rule C1); 0: none.
fn compacted(store: &MemoryDisk) -> i64 {
    let row = StoredKey::Boundary.encode();
    let found = store.rows(EVENTS).into_iter().find(|(key, _)| **key == *row);
    found.and_then(|(_, floor)| Some(i64::from_be_bytes(*floor.first_chunk()?))).unwrap_or_default()
}

/// The process of `computer`, whose disks these are, ends with its `last` write.
pub fn arm(computer: Address, disks: &[MemoryDisk; 2], last: Last) {
    for (number, disk) in disks.iter().enumerate() {
        disk.watch(Arc::new(move |synced| written(computer, number, synced)));
    }
    ARMED.with_borrow_mut(|armed| _ = armed.insert(computer, Armed { disks: disks.clone(), last }));
}

/// Notes that the current computer has incremented `counter`.
pub fn cue(counter: &str) {
    ARMED.with_borrow_mut(|armed| {
        if let Some(armed) = computers::current().and_then(|computer| armed.get_mut(&computer)) {
            armed.last.after.take_if(|cue| *cue == counter);
        }
    });
}

/// Nobody is ended any more.
pub fn disarm() {
    ARMED.take();
}

/// Whose process has ended since the last call.
pub fn ended() -> Vec<Address> {
    ENDED.take()
}

fn written(computer: Address, disk: usize, synced: bool) {
    // A write of the folder's next process, or of one that has ended already.
    if computers::current() != Some(computer) {
        return;
    }
    let is_last = |armed: &mut Armed| {
        if armed.last.after.is_none() && armed.last.disk == disk && (synced || !armed.last.synced) {
            armed.last.writes = armed.last.writes.saturating_sub(1);
        }
        armed.last.writes == 0
    };
    let ends = ARMED.with_borrow_mut(|armed| match armed.get_mut(&computer).is_some_and(is_last) {
        true => armed.remove(&computer),
        false => None,
    });
    if let Some(Armed { disks, last }) = ends {
        end(computer, &disks, &mut |unsynced| (unsynced as u64 * last.kept).div_ceil(1_000) as usize);
        net::silence(computer);
        ENDED.with_borrow_mut(|ended| ended.push(computer));
        // Nothing has gone wrong, so the hook for panics has nothing to say.
        panic::resume_unwind(Box::new("the process has ended"));
    }
}
