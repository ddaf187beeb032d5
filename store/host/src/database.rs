//! Opens a host's database.

use std::path::Path;
use std::sync::Once;
use std::time::Duration;
use std::{fs, io};

use braid_proto::pb::Domain;
use braid_rows::{ColumnFamilyDescriptor, DB, Error, Options, SyncedLengths, WalCheck};
use rocksdb::{BlockBasedOptions, Cache, DBRecoveryMode, Env};

use crate::StateMachine;
use crate::config::HostConfig;
use crate::error::{OpenError, fatal};
use crate::low_priority::blocking_at_low_priority;
use crate::memory_disk::MemoryDisk;
use crate::meta::{CF_HOST, IDENT};
use crate::recovery::corruption::{may_restart, restart_process};

/// Bytes of a file of RocksDB's messages (`LOG`), after which the next one begins.
const MESSAGES_BYTES_MAX: usize = 16 << 20;
/// Bytes of the manifest, after which RocksDB starts a new one. Every flush and compaction adds to it, and a start reads all of it. RocksDB
/// raises the limit to a multiple of what its live files need.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// How long an idle RocksDB may reject writes after space was freed. If it can resume, it tries every five seconds.
const RESUME_TIMEOUT: Duration = Duration::from_secs(12);

/// Opens or creates the database in `dir`.
pub(crate) fn open_db(config: &HostConfig, dir: &Path, machine: &dyn StateMachine) -> Result<DB, OpenError> {
    if let Some(disk) = MemoryDisk::at(&config.dir) {
        return Ok(DB::open_memory(&disk.rows, dir).with_buffer(config.buffer).with_stripes(config.appliers));
    }
    start_compaction_threads();
    let logs = WalCheck::run(dir).map_err(|why| OpenError::engine(dir, why))?;
    if logs.truncate().map_err(|error| OpenError::engine(dir, error))? {
        tracing::warn!(dir = %dir.display(), "discarded an incomplete write at the end of the write-ahead log");
    }
    if !config.dir.join(IDENT).exists() {
        reset_if_half_created(dir).map_err(|error| OpenError::io(dir, error))?;
    }
    let db = open_rocksdb(config, dir, machine).map_err(|error| OpenError::engine(dir, error))?;
    let db = db.with_recorded_tables(config.domain == Domain::Placement);
    Ok(db.with_buffer(config.buffer).with_stripes(config.appliers).with_stuck_handler(RESUME_TIMEOUT, restart))
}

/// An interrupted first start may leave a database without a log or a table, which RocksDB would not open.
fn reset_if_half_created(dir: &Path) -> io::Result<()> {
    let (current, has_rows) = (dir.join("CURRENT"), |name: &str| name.ends_with(".log") || name.ends_with(".sst"));
    if current.exists() && SyncedLengths::measure(dir, has_rows)?.0.is_empty() {
        fs::remove_file(current)?;
    }
    Ok(())
}

fn restart(dir: &Path) -> ! {
    tracing::error!(dir = %dir.display(), "the disk has space again, but RocksDB accepts no writes until a restart");
    if may_restart() {
        restart_process();
    }
    fatal(format_args!("{} cannot be written: restart the process", dir.display()))
}

fn open_rocksdb(config: &HostConfig, dir: &Path, machine: &dyn StateMachine) -> Result<DB, Error> {
    // With fallocate, each new file takes its full size from the disk at once, which no measurement of the free space foresees.
    let settings = format!(
        "allow_fallocate=false;avoid_flush_during_recovery={};track_and_verify_wals=true",
        lacks_space_to_flush(dir)
    );
    let mut options = Options::default().get_options_from_string(settings).expect("RocksDB has these options");
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Replay stops at a broken record, or where the chain of logs is broken: a power failure can take the end of one log and leave the
    // next. If it went on, an apply state would get ahead of its data.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_paranoid_checks(true);
    options.set_max_total_wal_size(2 * config.memtable_bytes as u64);
    // The raft log is on the same disk, and its writes wait for whatever is written at once.
    options.set_bytes_per_sync(1 << 20);
    options.set_wal_bytes_per_sync(512 << 10);
    // Its own messages: some megabytes a day, even if nothing happens.
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(MESSAGES_BYTES_MAX);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    options.set_max_background_jobs(background_jobs());
    options.set_max_open_files(open_files_max(config.more_open_files));
    let mut host = Options::default();
    host.set_write_buffer_size(config.memtable_bytes.min(8 << 20));
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&Cache::new_lru_cache(config.block_cache_bytes.min(8 << 20)));
    host.set_block_based_table_factory(&blocks);
    let mut families = machine.column_families();
    families.push(ColumnFamilyDescriptor::new(CF_HOST, host));
    let mut unused = Options::default();
    // After a write has found the disk full, RocksDB waits for room for its largest memtable.
    unused.set_write_buffer_size(64 << 10);
    families.push(ColumnFamilyDescriptor::new("default", unused));
    DB::open_cf_descriptors(&options, dir, families)
}

/// Whether the write-ahead logs in `dir` would take most of the free space if they were written to files. They stay in memory then.
fn lacks_space_to_flush(dir: &Path) -> bool {
    // If the directory cannot be read, opening it says why.
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let logs = files.filter(|file| file.path().extension().is_some_and(|kind| kind == "log"));
    let bytes: u64 = logs.filter_map(|log| Some(log.metadata().ok()?.len())).sum();
    braid_world::world::disk(dir).is_ok_and(|disk| disk.available < 2 * bytes)
}

/// Starts RocksDB's compaction threads, which all databases of the process share, so that they inherit a low priority. RocksDB's own
/// setting is so low that reads alone could starve them. If they fall behind, flow control slows puts down. Flushes keep their priority.
fn start_compaction_threads() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        if let Err(error) =
            blocking_at_low_priority(|| Env::new().map(|mut env| env.set_background_threads(background_jobs())))
        {
            tracing::warn!(%error, "compactions run at normal priority");
        }
    });
}

/// Threads for flushes and compactions, by the machine's cores. As long as one compaction at a time keeps up, RocksDB runs no more than
/// one, whatever this says. The others are for files that pile up in level 0, which would eventually make writes wait.
fn background_jobs() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.clamp(2, 8) as i32
}

/// How many files a database keeps open: an eighth of the process's limit. So two databases leave enough for logs, snapshots and
/// connections even if the limit is low. A database with more files opens and closes them in turn, which makes reads slower: with a limit
/// of 1,024, and files of 16 to 64 MiB, from 2 to 8 GB on. The process warns of such a limit when it starts.
/// Beyond 1,024, it has only the `more` that were reserved for it.
pub(crate) fn open_files_max(more: u64) -> i32 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    i32::try_from((limit / 8).clamp(32, 1_024) + more).unwrap_or(i32::MAX)
}
