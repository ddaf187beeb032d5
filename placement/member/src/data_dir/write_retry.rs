//! Repeats the write of a small file that has failed, for example on a full disk.

use std::io;

use braid_common::task_monitor::TaskMonitor;
use braid_world::backoff::Backoff;
use tokio::task::JoinError;
use tokio::time::sleep;

const BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

/// The failed writes of one file since its last successful one.
#[derive(Debug, Default)]
pub struct WriteRetry {
    failures: u32,
    monitor: Option<TaskMonitor>,
}

impl WriteRetry {
    /// Takes the result of a write of `file`. Returns whether it has succeeded.
    pub fn is_written(&mut self, file: &str, ended: Result<io::Result<()>, JoinError>) -> bool {
        let ended = ended.map_err(io::Error::other).and_then(|written| written);
        let monitor =
            self.monitor.get_or_insert_with(|| TaskMonitor::new(format!("write {file} in the data directory")));
        let is_written = monitor.record(ended).is_some();
        self.failures = if is_written { 0 } else { self.failures + 1 };
        is_written
    }

    /// Returns when the write is to be repeated; never if it has succeeded.
    pub async fn due(&self) {
        match self.failures {
            0 => std::future::pending().await,
            failures => sleep(BACKOFF.after(failures - 1)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_until_the_file_is_written() {
        let mut retry = WriteRetry::default();
        let full = || Ok(Err(io::Error::from(io::ErrorKind::StorageFull)));
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert!(!retry.is_written("file", full()));
            let begun = tokio::time::Instant::now();
            retry.due().await;
            pauses.push(begun.elapsed().as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        let failing = braid_common::task_monitor::failing_tasks();
        assert!(failing.iter().any(|task| task.action == "write file in the data directory"), "{failing:?}");
        assert!(retry.is_written("file", Ok(Ok(()))));
        assert!(
            tokio::time::timeout(BACKOFF.longest() * 2, retry.due()).await.is_err(),
            "nothing is left to be written"
        );
        retry.is_written("file", full());
        assert_eq!(retry.failures, 1, "the pauses start again");
    }
}
