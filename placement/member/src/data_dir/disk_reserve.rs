//! A file that holds disk space back for the day when other programs fill the disk.
//!
//! It is made once the disk begins to run short. When even deletes have no room, a part of it is released, so that the process can delete
//! and move replicas away. Whatever has filled the disk may take that too, so the rest is kept for a start. Most of it is also released
//! if deleted data cannot be freed without it.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use braid_common::free_space::{NO_RESERVE, RELEASE_RESERVE, STORE};
use braid_common::task_monitor::TaskMonitor;
use braid_world::backoff::Backoff;
use braid_world::world::{self, DiskBytes};
use tracing::error;

/// Its name in the data directory. It may be deleted at any time.
pub const FILE: &str = "RESERVE";
/// The part that is released only for a start.
const START_BYTES: u64 = 16 << 20;
/// Its size: one part in so many of the disk, up to [`BYTES_MAX`].
const DISK_SHARE: u64 = 16;
const BYTES_MAX: u64 = 80 << 20;
/// Added to the part for a start if the disk is large enough. After a kill, a start applies the write buffer's entries again before it
/// serves reads. That takes 32 MiB for RocksDB's log, as much for their flush, and the free space below which nothing is applied.
const REPLAY_BYTES: u64 = 80 << 20;
const _: () = assert!(START_BYTES + REPLAY_BYTES >= (64 << 20) + STORE.apply);
/// Time between two checks. It grows after an error.
const INTERVAL: Backoff = Backoff::from_millis(500, 60_000);

/// Makes and releases the reserve until it is dropped. It has a thread of its own, because all others may be waiting for the disk.
#[derive(Debug)]
pub struct DiskReserve {
    _stop: mpsc::Sender<()>,
}

impl DiskReserve {
    #[allow(clippy::disallowed_methods, reason = "a simulation opens its folders without a reserve")]
    pub fn start(dir: &Path) -> io::Result<Self> {
        let (dir, (stop, stopped)) = (dir.to_owned(), mpsc::channel());
        thread::Builder::new().name("reserve".to_owned()).spawn(move || {
            let (mut interval, mut was_full) = (INTERVAL, false);
            let monitor = TaskMonitor::new(format!("reserve disk space in {}", dir.join(FILE).display()));
            while stopped.recv_timeout(interval.advance()) == Err(RecvTimeoutError::Timeout) {
                if let Some(is_full) = monitor.record(adjust(&dir, was_full)) {
                    (interval, was_full) = (INTERVAL, is_full);
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}

pub fn release_for_start(dir: &Path) -> io::Result<()> {
    let start = start_part(size(dir));
    for (kept, needed) in [(start, RELEASE_RESERVE.max(start)), (0, start)] {
        if size(dir) > kept && world::disk(dir)?.available < needed {
            resize(dir, kept)?;
            report_full(dir);
        }
    }
    Ok(())
}

/// Returns whether the disk is full.
fn adjust(dir: &Path, was_full: bool) -> io::Result<bool> {
    let disk = world::disk(dir)?;
    let is_full = disk.available < RELEASE_RESERVE || braid_host::writes_wait_for_space();
    let kept = if braid_host::take_reserve_request() { START_BYTES } else { u64::MAX };
    resize(dir, wanted(size(dir), disk, is_full).min(kept))?;
    if is_full && !was_full {
        report_full(dir);
    }
    Ok(is_full)
}

fn report_full(dir: &Path) {
    error!(
        folder = %dir.display(),
        "the disk is full, and braid is using its emergency reserve: delete keys and compact, \
         remove other files from the disk, or enlarge it"
    );
}

/// The size that a reserve of `held` bytes should have. It never takes the room that a store keeps for deletes.
fn wanted(held: u64, disk: DiskBytes, is_full: bool) -> u64 {
    if is_full {
        return held.min(start_part(held));
    }
    let share = (disk.total / DISK_SHARE).max(START_BYTES);
    let fits = |bytes: &u64| *bytes <= share && (STORE.puts + bytes..NO_RESERVE).contains(&disk.available);
    [BYTES_MAX + REPLAY_BYTES, share.min(BYTES_MAX)].into_iter().find(fits).map_or(held, |whole| whole.max(held))
}

/// The part of a reserve of `held` bytes that is released only for a start.
fn start_part(held: u64) -> u64 {
    if held > BYTES_MAX { START_BYTES + REPLAY_BYTES } else { START_BYTES }
}

fn size(dir: &Path) -> u64 {
    fs::metadata(dir.join(FILE)).map_or(0, |file| file.len())
}

fn resize(dir: &Path, bytes: u64) -> io::Result<()> {
    let held = size(dir);
    if bytes == held {
        return Ok(());
    }
    let mut file = File::options().create(true).append(true).open(dir.join(FILE))?;
    if bytes < held {
        return file.set_len(bytes);
    }
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        // Random bytes, because such a file system may compress.
        Err(rustix::io::Errno::OPNOTSUPP) => {
            io::copy(&mut File::open("/dev/urandom")?.take(bytes - held), &mut file).map(drop)
        }
        allocated => Ok(allocated?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_made_when_space_gets_short_and_a_part_outlasts_a_full_disk() {
        let mut held = 0;
        let sizes = [20_000, 335, 336, 0, 16_000, 100, 0, 64, 0, 415, 416, 20_000].map(|mib: u64| {
            held = wanted(held, DiskBytes { total: 1 << 40, free: mib << 20, available: mib << 20 }, mib == 0);
            held >> 20
        });
        assert_eq!(sizes, [0, 0, 80, 16, 160, 160, 96, 96, 96, 96, 160, 160]);
    }
}
