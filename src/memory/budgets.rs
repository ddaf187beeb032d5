//! Divides the memory of the machine, or of the process's control group, among the parts of a process.
//!
//! Clients come first, because their share decides what can be served. Write buffers and raft's queues follow. Caches only add speed, so
//! they get what is left. A flag replaces one share and leaves the others unchanged.

use std::path::Path;

use braid_common::budget::MemoryBudget;
use braid_host::config::RaftQueues;
use braid_world::resource_limits::memory;
use tracing::warn;

/// The memory that is assumed if the system does not tell.
const ASSUMED_BYTES: u64 = 1 << 30;
/// Code, thread stacks, a placement member, and the buffers of the raft log and of peer connections.
const BASE_BYTES: u64 = 48 << 20;
/// The memory for a store's unflushed writes, in memtables. The write-ahead log forces a flush at two, and three more are allowed for
/// flushes in progress. The write buffer has two layers of up to one each, and a spill copies one of them.
const MEMTABLES: u64 = 8;

/// The roles that share a process with a store.
#[derive(Clone, Copy, Debug)]
pub struct ColocatedRoles {
    /// At least one.
    pub stores: u32,
    pub has_proxy: bool,
}

impl ColocatedRoles {
    pub const SERVER: Self = Self { stores: 1, has_proxy: true };
    pub const STORE: Self = Self { stores: 1, has_proxy: false };
}

/// The shares of one store, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreShares {
    pub block_cache: u64,
    pub record_cache: u64,
    pub memtable: u64,
    /// Memtables grow up to this with large data, as long as the disk has ample room.
    pub memtable_max: u64,
    pub raft_queues: RaftQueues,
    /// Not set aside, because most clusters have few leases: they use what the other shares leave.
    pub leases: u64,
}

impl StoreShares {
    /// For each store of this process.
    pub fn for_this_process(roles: ColocatedRoles) -> Self {
        Self::of(memory_here(), roles)
    }

    fn of(memory: u64, roles: ColocatedRoles) -> Self {
        let stores = u64::from(roles.stores.max(1));
        let share = memory / stores;
        // A restart reads logs of twice this size.
        let memtable_max = (share / 64).clamp(4 << 20, 128 << 20);
        let raft_queues = RaftQueues::within((share / 16) as usize);
        // The kernel needs some for sockets and dirty pages.
        let available = (memory - memory / 32).saturating_sub(outside_stores(memory, roles.has_proxy)) / stores;
        let left = available.saturating_sub(MEMTABLES * memtable_max + raft_queues.bytes() as u64);
        // The kernel makes better use of more, because it keeps files compressed.
        let caches = left.min(share / 4);
        Self {
            block_cache: (caches / 4 * 3).max(8 << 20),
            // Every write fills it, whether anybody needs the record again or not.
            record_cache: (caches / 4).min(256 << 20),
            // A flush has to fit into the space that a full disk keeps free.
            memtable: memtable_max.min(32 << 20),
            memtable_max,
            raft_queues,
            leases: share / 4,
        }
    }
}

/// The budget for the clients of this process. `request_bytes` is `--request-memory-bytes`. Raising that flag raises the total in
/// proportion. Lowering it leaves the total as it is, because it says nothing about the rest of the memory.
pub fn client_budget(request_bytes: Option<u64>) -> MemoryBudget {
    let default = request_budget(memory_here());
    let [limit, default] =
        [request_bytes.unwrap_or(default), default].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    let budget = MemoryBudget::with_total(limit, MemoryBudget::total_for(limit.max(default)));
    if let Some(memory) = memory(Path::new("/")) {
        super::guard::start(budget.clone(), memory);
    }
    budget
}

fn request_budget(memory: u64) -> u64 {
    memory / 4
}

/// The sum of the shares that belong to no store.
fn outside_stores(memory: u64, has_proxy: bool) -> u64 {
    let budget = request_budget(memory);
    // A store has no clients' connections. Its allowance is for those of proxies, and for their watches.
    let clients = if has_proxy { MemoryBudget::total_for(budget as usize) as u64 } else { budget + memory / 16 };
    BASE_BYTES + clients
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

    fn dev(stores: u32) -> ColocatedRoles {
        ColocatedRoles { stores, has_proxy: true }
    }

    #[test]
    fn shares_add_up_to_less_than_the_limit() {
        for memory in (256..8_192).chain((13..=20).map(|power| 1_u64 << power)).map(|mib| mib << 20) {
            assert!(outside_stores(memory, true) < memory, "a proxy with {memory} bytes");
            for roles in [ColocatedRoles::STORE, ColocatedRoles::SERVER, dev(3), dev(64)] {
                let stores = u64::from(roles.stores);
                let limit = stores * memory;
                let shares = StoreShares::of(limit, roles);
                let writes = MEMTABLES * shares.memtable_max + shares.raft_queues.bytes() as u64;
                let store = shares.block_cache + shares.record_cache + writes;
                let sum = outside_stores(limit, roles.has_proxy) + stores * store;
                assert!(sum < limit, "{roles:?} take {sum} of {limit} bytes: {shares:?}");
            }
        }
    }

    #[test]
    fn caches_get_what_is_left_up_to_a_quarter() {
        let mib = |memory: u64, roles| {
            let shares = StoreShares::of(memory << 20, roles);
            [shares.block_cache, shares.record_cache, shares.memtable, shares.memtable_max].map(|bytes| bytes >> 20)
        };
        assert_eq!(mib(64, ColocatedRoles::SERVER), [8, 0, 4, 4]);
        assert_eq!(mib(256, ColocatedRoles::SERVER), [12, 4, 4, 4]);
        assert_eq!(mib(256, ColocatedRoles::STORE), [42, 14, 4, 4]);
        assert_eq!(mib(512, ColocatedRoles::SERVER), [60, 20, 8, 8]);
        assert_eq!(mib(1_024, ColocatedRoles::SERVER), [156, 52, 16, 16]);
        assert_eq!(mib(1_024, dev(4)), [39, 13, 4, 4]);
        assert_eq!(mib(1_024, dev(64)), [8, 0, 4, 4]);
        assert_eq!(mib(2_048, ColocatedRoles::SERVER), [384, 128, 32, 32]);
        assert_eq!(mib(4_096, ColocatedRoles::SERVER), [768, 256, 32, 64]);
        assert_eq!(mib(65_536, ColocatedRoles::SERVER), [12_288, 256, 32, 128]);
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
