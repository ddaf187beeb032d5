//! The default sizes of a store's caches and buffers, and of the budget for requests, from the memory of the machine or of the process's
//! control group.

use std::path::Path;

use braid_world::machine::memory;
use tracing::warn;

/// The memory that is assumed if the system does not tell.
const ASSUMED_BYTES: u64 = 1 << 30;

/// Sizes for one store, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheSizes {
    pub block_cache: u64,
    pub record_cache: u64,
    pub memtable: u64,
    /// Memtables grow up to this with large data, as long as the disk has ample room.
    pub memtable_max: u64,
}

impl CacheSizes {
    /// For each of the `stores` of this process.
    pub fn here(stores: u32) -> Self {
        Self::of(memory_here(), stores)
    }

    /// The caches take at most a quarter. The kernel makes better use of the rest, because it keeps files compressed.
    fn of(memory: u64, stores: u32) -> Self {
        let share = memory / u64::from(stores.max(1));
        // A flush has to fit into the space that a full disk keeps free.
        let memtable = (share / 32).clamp(4 << 20, 32 << 20);
        Self {
            block_cache: (share / 16 * 3).max(8 << 20),
            // Every write fills it, whether anybody needs the record again or not.
            record_cache: (share / 16).min(256 << 20),
            memtable,
            // A restart reads logs of twice this size.
            memtable_max: (share / 64).clamp(memtable, 128 << 20),
        }
    }
}

/// What all requests of this process may hold together. Caches take another quarter. The rest is for the program, write buffers, raft,
/// connections, and what the allocator has not returned yet.
pub fn request_memory() -> u64 {
    memory_here() / 4
}

fn memory_here() -> u64 {
    memory(Path::new("/")).unwrap_or_else(|| {
        warn!("cannot determine the available memory; assuming 1 GiB for default sizes");
        ASSUMED_BYTES
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stores_of_a_process_share_its_memory() {
        let mib = |memory: u64, stores| {
            let CacheSizes { block_cache, record_cache, memtable, memtable_max } = CacheSizes::of(memory << 20, stores);
            [block_cache, record_cache, memtable, memtable_max].map(|bytes| bytes >> 20)
        };
        assert_eq!(mib(1_024, 1), [192, 64, 32, 32]);
        assert_eq!(mib(1_024, 4), [48, 16, 8, 8]);
        assert_eq!(mib(1_024, 64), [8, 1, 4, 4]);
        assert_eq!(mib(4_096, 1), [768, 256, 32, 64]);
        assert_eq!(mib(65_536, 1), [12_288, 256, 32, 128]);
    }

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        let root = tempfile::tempdir().unwrap();
        let with = |file: &str, text: &str| {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
            memory(root.path())
        };
        assert_eq!(with("proc/self/cgroup", "4:memory:/docker/1\n3:cpu:/other\n0::/pods/one\n"), None);
        assert_eq!(with("proc/meminfo", "MemTotal:    8 kB\nMemFree:    1 kB\n"), Some(8_192));
        assert_eq!(with("sys/fs/cgroup/pods/one/memory.max", "max\n"), Some(8_192));
        assert_eq!(with("sys/fs/cgroup/other/memory.max", "1\n"), Some(8_192));
        assert_eq!(with("sys/fs/cgroup/pods/memory.max", "7000\n"), Some(7_000));
        assert_eq!(with("sys/fs/cgroup/pods/one/memory.high", "6000\n"), Some(6_000));
        assert_eq!(with("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"), Some(5_000));
    }
}
