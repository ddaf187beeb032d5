//! Crashes processes between two disk writes, in the middle of whatever they are doing.
//!
//! The disk triggers the crash. After the chosen write it ignores all further ones, the process's network goes silent, and the writing task
//! unwinds. What other tasks do until the computer's turn ends has no effect.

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
    /// The index of the folder's disk that makes the write.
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

/// Ends the process of `computer`, or cuts its power. `kept` gets the number of a disk's unsynced writes, and returns how many survive.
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

/// The revision below which a store may have dropped history, according to its disk (rule C1); 0: none.
fn compacted(store: &MemoryDisk) -> i64 {
    let row = StoredKey::Boundary.encode();
    let found = store.rows(EVENTS).into_iter().find(|(key, _)| **key == *row);
    found.and_then(|(_, floor)| Some(i64::from_be_bytes(*floor.first_chunk()?))).unwrap_or_default()
}

/// Makes the process of `computer`, which has these disks, crash after its `last` write.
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

/// Cancels all planned crashes.
pub fn disarm() {
    ARMED.take();
}

/// The computers whose process has crashed since the last call.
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
        // This is not a failure, so the panic hook is skipped.
        panic::resume_unwind(Box::new("the process has ended"));
    }
}
