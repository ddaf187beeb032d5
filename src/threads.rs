//! The number of threads of each kind, and of connections to a store.
//!
//! Processes with data have other threads that are just as busy during writes: raft and its log, apply, RocksDB. With one request thread
//! per core, they would compete, and each context switch costs. On two cores, a get takes a quarter to a third less CPU with one thread
//! than with two (`docs/decisions/0012-request-threads.md`). So one core in four, and at least one, is left to the others.

use crate::args::Command;
use crate::args::groups::StorageArgs;

/// The cores that the process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// The number of runtime threads for `command` on a machine with `cores` cores.
pub fn for_requests(command: &Command, cores: usize) -> usize {
    let Some(process) = command.process() else { return 1 };
    let left = if matches!(command, Command::Proxy(_)) { 0 } else { cores.div_ceil(4) };
    process.worker_threads.map_or(cores.saturating_sub(left).max(1), usize::from)
}

/// The numbers of raft threads and apply threads for a store that has `cores` cores. There are fewer raft threads, because each sends
/// frames and writes the log by itself.
pub fn for_store(storage: &StorageArgs, cores: usize) -> (usize, usize) {
    (
        storage.raft_threads.map_or((cores / 8).clamp(1, 4), usize::from),
        storage.apply_threads.map_or((cores / 4).clamp(1, 8), usize::from),
    )
}

/// Whether the process should run at low priority. There may be servers on the machine, and a backup is not urgent.
pub fn can_wait(command: &Command) -> bool {
    matches!(command, Command::Backup(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threads(line: &str, cores: usize) -> usize {
        let parsed = crate::args::parse(line.split(' ').map(Into::into));
        for_requests(&parsed.unwrap_or_else(|_| panic!("{line} is right")).command, cores)
    }

    #[test]
    fn what_holds_data_leaves_cores_to_its_other_threads() {
        for (cores, expect) in [(1, 1), (2, 1), (3, 2), (4, 3), (5, 3), (8, 6), (64, 48)] {
            assert_eq!(threads("braid server", cores), expect, "{cores} cores");
        }
        assert_eq!(threads("braid proxy --placement-endpoints http://127.0.0.1:1", 8), 8);
    }

    #[test]
    fn the_flag_decides() {
        assert_eq!(threads("braid server --worker-threads 5", 2), 5);
        assert_eq!(threads("braid proxy --placement-endpoints http://127.0.0.1:1 --worker-threads 2", 8), 2);
        assert!(crate::args::parse("braid dev --worker-threads 0".split(' ').map(Into::into)).is_err());
    }
}
