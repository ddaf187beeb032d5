//! Notices that the previous process has stopped uncleanly: it was killed, has ended itself after a fault, or its machine has failed.
//!
//! Each start adds its time to the folder's lock file, and an orderly stop empties that. So every start but the first in the file has
//! followed a crash. Versions before 0.3.0 ignore the file's content. It only informs administrators, so a failure to write it stops nothing.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use braid_world::{crashes, world};
use tracing::warn;

use crate::folder::{Folder, LOCK_FILE};

/// How many starts are kept.
const STARTS_MAX: usize = 100;

/// A run of a process on its folder. Dropping it counts as an orderly stop, except in a panic.
#[derive(Debug)]
pub struct Run {
    path: PathBuf,
}

impl Run {
    /// Notes a start, and tells [`crashes`] about earlier ones. The folder must have admitted the process.
    pub fn begin(folder: &Folder) -> Self {
        let (run, crashes_ms) = Self::begin_at(folder.path(), world::unix_ms());
        if !crashes_ms.is_empty() {
            warn!(in_a_row = crashes_ms.len(), "the previous process on this data folder has stopped uncleanly");
        }
        crashes::set(crashes_ms);
        run
    }

    /// Also returns the times of the starts that followed crashes.
    fn begin_at(folder: &Path, now_ms: u64) -> (Self, Vec<u64>) {
        let run = Self { path: folder.join(LOCK_FILE) };
        let noted = fs::read_to_string(&run.path).unwrap_or_default();
        let mut starts_ms: Vec<u64> = noted.lines().filter_map(|line| line.parse().ok()).collect();
        starts_ms.push(now_ms);
        starts_ms.drain(..starts_ms.len().saturating_sub(STARTS_MAX));
        run.write(&starts_ms);
        (run, starts_ms.split_off(1))
    }

    /// Writes in place, because the lock belongs to this file.
    fn write(&self, starts_ms: &[u64]) {
        let lines: Vec<String> = starts_ms.iter().map(u64::to_string).collect();
        let written = File::create(&self.path).and_then(|mut file| {
            file.write_all(lines.join("\n").as_bytes())?;
            world::sync(&file)
        });
        if let Err(error) = written {
            warn!(%error, file = %self.path.display(), "cannot note a start or stop; crashes may be miscounted");
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.write(&[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crashes_are_counted_until_an_orderly_stop() {
        let folder = tempfile::tempdir().unwrap();
        let start_and_crash = |now_ms| {
            let (run, crashes_ms) = Run::begin_at(folder.path(), now_ms);
            std::mem::forget(run);
            crashes_ms
        };
        assert!(start_and_crash(1).is_empty());
        assert_eq!(start_and_crash(2), [2]);
        assert_eq!(start_and_crash(3), [2, 3]);
        drop(Run::begin_at(folder.path(), 4));
        assert!(start_and_crash(5).is_empty());
    }
}
