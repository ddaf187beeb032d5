//! Measures how much memory an idle region takes: three stores in one process, regions with a replica on each, and no requests. Prints the
//! heap bytes, the allocations and the resident bytes of one replica, and how long it took to create the regions.
//!
//! `cargo run --profile release -p braid-store --example idle_regions [REGIONS]`. The default is 2,000. The heap is what this program
//! itself has allocated; RocksDB's allocations only count as resident.

#![allow(clippy::disallowed_methods, reason = "it runs on the machine")]
#![allow(unsafe_code, reason = "an allocator that counts is one by an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use braid_proto::key::user_key;
use braid_proto::pb::{Peer, Region, RegionEpoch};
use braid_store::Store;

use support::{Site, UNLIMITED, close_all, create_regions};

#[path = "../tests/support.rs"]
mod support;

const STORES: u64 = 3;
/// Time between two checks of the heap. It has settled when it is the same, within one per cent, after this many checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CHECKS_IN_A_ROW: u32 = 12;

/// The system's allocator, which also counts what is allocated.
struct Counting {
    bytes: AtomicUsize,
    pieces: AtomicUsize,
}

#[global_allocator]
static HEAP: Counting = Counting { bytes: AtomicUsize::new(0), pieces: AtomicUsize::new(0) };

// SAFETY: every call is passed on unchanged to the system's allocator; counting does not touch the allocated memory.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.bytes.fetch_add(layout.size(), Ordering::Relaxed);
        self.pieces.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller guarantees what the system's allocator requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        self.bytes.fetch_sub(layout.size(), Ordering::Relaxed);
        self.pieces.fetch_sub(1, Ordering::Relaxed);
        // SAFETY: the caller guarantees what the system's allocator requires.
        unsafe { System.dealloc(at, layout) }
    }
}

/// The memory in use at one moment.
#[derive(Clone, Copy)]
struct Held {
    bytes: usize,
    pieces: usize,
    resident: usize,
}

impl Held {
    fn now() -> Self {
        let status = std::fs::read_to_string("/proc/self/status").expect("Linux reports it");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux reports it");
        let kib: usize = line.trim().trim_end_matches(" kB").parse().expect("a number of KiB");
        let (bytes, pieces) = (HEAP.bytes.load(Ordering::Relaxed), HEAP.pieces.load(Ordering::Relaxed));
        Self { bytes, pieces, resident: kib << 10 }
    }

    /// Waits until nothing has changed for a while.
    async fn settled() -> Self {
        let mut before = Self::now();
        let mut same = 0;
        while same < CHECKS_IN_A_ROW {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = Self::now();
            if now.bytes.abs_diff(before.bytes) > before.bytes / 100 {
                (before, same) = (now, 0);
            } else {
                same += 1;
            }
        }
        Self::now()
    }
}

/// Regions with ids from `first`. Each is led by another store than the one before.
fn regions(first: u64, count: u64) -> Vec<Region> {
    let key = |id: u64| user_key(format!("idle/{id:012}").as_bytes());
    let peers = |id: u64| {
        (0..STORES).map(move |at| (id + at) % STORES + 1).map(move |store| Peer::voter(id * 10 + store, store))
    };
    let region = |id| Region {
        id,
        start: key(id),
        end: key(id + 1),
        epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: peers(id).collect(),
    };
    (first..first + count).map(region).collect()
}

/// Lets all stores create their peers. As with placement, those that campaign at once come last.
async fn create(stores: &[Store], regions: &[Region]) {
    for campaigns in [false, true] {
        for store in stores {
            let first = |region: &&Region| (region.peers[0].store_id == store.store_id().0) == campaigns;
            create_regions(store, regions.iter().filter(first).cloned().collect()).await;
        }
    }
}

#[tokio::main]
async fn main() {
    let count = std::env::args().nth(1).map_or(2_000, |count| count.parse().expect("a number of regions"));
    let site = Site::new(UNLIMITED);
    let (mut stores, mut dirs) = (Vec::new(), Vec::new());
    for id in 1..=STORES {
        let dir = tempfile::tempdir().expect("a temporary folder");
        stores.push(site.open(id, &dir).await.0);
        dirs.push(dir);
    }
    // The first few regions allocate what all of them share.
    create(&stores, &regions(1, 30)).await;
    let before = Held::settled().await;
    let begin = Instant::now();
    create(&stores, &regions(1_000, count)).await;
    println!("{count} regions created in {:?}", begin.elapsed());
    let after = Held::settled().await;
    let replicas = (count * STORES) as usize;
    println!("{:>8} bytes of heap a replica", (after.bytes - before.bytes) / replicas);
    println!("{:>8} allocations a replica", (after.pieces - before.pieces) / replicas);
    println!("{:>8} bytes resident a replica", after.resident.saturating_sub(before.resident) / replicas);
    close_all(stores);
}
