//! Gives the real size of the heap the last word over the memory budget, whose charges are estimates.
//!
//! The heap is the anonymous resident memory of the process. Unlike the counters of one allocator, that covers both mimalloc and RocksDB's
//! allocator, and the memory that they have not returned yet.

use std::io;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use procfs::process::Process;

/// The heap may take this many sixteenths of the memory. The rest is for code, sockets and dirty pages, and for work that was admitted earlier.
const HEAP_SIXTEENTHS: u64 = 13;
/// The heap is measured often enough to notice in time if it grows at this rate.
const GROWTH_BYTES_PER_SECOND: f64 = 2e9;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Tells `budget` for ever how much of `memory` is free. That takes a thread of its own, because tasks are late when memory is in demand.
pub fn start(budget: MemoryBudget, memory: u64) {
    let heap_max = memory / 16 * HEAP_SIXTEENTHS;
    let start = || {
        let own = Process::myself().map_err(io::Error::other)?;
        std::thread::Builder::new().name("memory-guard".to_owned()).spawn(move || {
            loop {
                // This fails while the process has no file descriptor to spare. The last figure stands then.
                let heap = own.statm().map(|pages| pages.resident.saturating_sub(pages.shared) * procfs::page_size());
                let free = heap.map(|heap| heap_max as isize - heap as isize).inspect(|free| budget.set_free(*free));
                let pause = Duration::from_secs_f64(free.unwrap_or(0).max(0) as f64 / GROWTH_BYTES_PER_SECOND);
                std::thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
            }
        })
    };
    if let Err(error) = start() {
        tracing::warn!(%error, "cannot measure the heap; only estimates limit the memory of clients");
    }
}
