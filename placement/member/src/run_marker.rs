//! Notices that the previous process has stopped uncleanly: it was killed, has ended with an error, or its machine has failed.
//!
//! Each start adds its time to the directory's lock file, and an orderly stop empties that. So every start but the first in the file has
//! followed a crash. It only informs administrators, so a failure to write it stops
//! nothing.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use braid_world::{crashes, world};
use tracing::warn;

use crate::data_dir::{DataDir, LOCK_FILE};

/// How many starts are kept.
const STARTS_MAX: usize = 100;

/// A run of a process on its directory.
#[derive(Debug)]
#[must_use = "a run that is not ended counts as a crash"]
pub struct RunMarker {
    path: PathBuf,
}

impl RunMarker {
    /// Notes a start, and tells [`crashes`] about earlier ones. The directory must have admitted the process.
    pub fn begin(data_dir: &DataDir) -> Self {
        let (run, crashes_ms) = Self::begin_at(data_dir.path(), world::unix_ms());
        if !crashes_ms.is_empty() {
            warn!(
                in_a_row = crashes_ms.len(),
                "the previous process using this data directory did not shut down cleanly"
            );
        }
        crashes::set(crashes_ms);
        run
    }

    /// Notes an orderly stop, unless the process ends with an error. Returns `result`.
    pub fn end<T>(self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        result.inspect(|_| self.write(&[]))
    }

    /// Also returns the times of the starts that followed crashes.
    fn begin_at(data_dir: &Path, now_ms: u64) -> (Self, Vec<u64>) {
        let run = Self { path: data_dir.join(LOCK_FILE) };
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
            warn!(%error, file = %self.path.display(), "cannot record a start or stop; crashes may be miscounted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crashes_are_counted_until_an_orderly_stop() {
        let data_dir = tempfile::tempdir().unwrap();
        let start = |now_ms| RunMarker::begin_at(data_dir.path(), now_ms);
        assert!(start(1).1.is_empty());
        let (run, crashes_ms) = start(2);
        assert_eq!(crashes_ms, [2]);
        assert!(run.end::<()>(Err(anyhow::anyhow!("a fault"))).is_err());
        let (run, crashes_ms) = start(3);
        assert_eq!(crashes_ms, [2, 3]);
        run.end(Ok(())).unwrap();
        assert!(start(4).1.is_empty());
    }
}
