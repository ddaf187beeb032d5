//! The number of threads of each kind, and of connections to a store.
//!
//! Processes with data have other threads that are just as busy during writes: raft and its log, apply, RocksDB. With one request thread
//! per core, they would compete, and each context switch costs. On two cores, a get takes a quarter to a third less CPU with one thread
//! than with two (`docs/decisions/threads.md`). So one core in four, and at least one, is left to the others.

use braid_backup::args::backup::BackupCommand;

use crate::args::Command;
use crate::args::groups::{ProcessArgs, StorageArgs};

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

/// The number of a proxy's connections for requests to each store.
pub fn store_streams(process: &ProcessArgs, cores: usize) -> usize {
    process.store_streams.map_or((cores / 4).clamp(1, 4), usize::from)
}

/// Whether the process should run at low priority. There may be servers on the machine, and their clients go first. A full restore has
/// none. `backup follow` has to keep up with them: if it falls behind, the stores must also read its changes from disk.
pub fn can_wait(command: &Command) -> bool {
    match command {
        Command::Backup(args) => !matches!(args.command, BackupCommand::Follow { .. }),
        Command::Restore(args) => args.keys().is_some() && args.branch.is_none(),
        _ => false,
    }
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
    fn raft_threads_apply_threads_and_streams_follow_from_cores_or_flags() {
        let numbers = |line: &str, cores| {
            let Command::Server(args) = crate::args::parse(line.split(' ').map(Into::into)).ok()?.command else {
                return None;
            };
            let (raft, apply) = for_store(&args.storage, cores);
            Some([raft, apply, store_streams(&args.process, cores)])
        };
        for (cores, expect) in [(0, [1, 1, 1]), (7, [1, 1, 1]), (8, [1, 2, 2]), (16, [2, 4, 4]), (256, [4, 8, 4])] {
            assert_eq!(numbers("braid server", cores), Some(expect), "{cores} cores");
        }
        assert_eq!(numbers("braid server --raft-threads 3 --apply-threads 16 --store-streams 5", 2), Some([3, 16, 5]));
        for wrong in ["--raft-threads 0", "--apply-threads 17", "--store-streams 0"] {
            assert_eq!(numbers(&format!("braid server {wrong}"), 2), None);
        }
    }

    #[test]
    fn backups_have_low_priority_unless_they_follow_the_cluster() {
        for (line, expect) in [("braid backup create dir", true), ("braid backup follow dir", false)] {
            let parsed = crate::args::parse(line.split(' ').map(Into::into));
            assert_eq!(can_wait(&parsed.unwrap_or_else(|_| panic!("{line} is right")).command), expect, "{line}");
        }
    }

    #[test]
    fn the_flag_decides() {
        assert_eq!(threads("braid server --worker-threads 5", 2), 5);
        assert_eq!(threads("braid proxy --placement-endpoints http://127.0.0.1:1 --worker-threads 2", 8), 2);
        assert!(crate::args::parse("braid dev --worker-threads 0".split(' ').map(Into::into)).is_err());
    }
}
