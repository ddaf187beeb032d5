//! Repeats the write of a small file that has failed, for example on a full disk.

use std::io;

use braid_world::backoff::Backoff;
use tokio::task::JoinError;
use tokio::time::sleep;
use tracing::warn;

const BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

/// How many writes in a row have failed.
#[derive(Debug, Default)]
pub struct WriteRetry(u32);

impl WriteRetry {
    /// Takes the result of a write of `file`. Returns whether it has succeeded.
    pub fn is_written(&mut self, file: &str, ended: Result<io::Result<()>, JoinError>) -> bool {
        let ended = ended.map_err(io::Error::other).and_then(|written| written);
        if let Err(error) = &ended {
            warn!(%error, file, again_in = ?BACKOFF.after(self.0), "failed to write a file in the data directory");
        }
        self.0 = if ended.is_ok() { 0 } else { self.0 + 1 };
        ended.is_ok()
    }

    /// Returns when the write is to be repeated; never if it has succeeded.
    pub async fn due(&self) {
        match self.0 {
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
        assert!(retry.is_written("file", Ok(Ok(()))));
        assert!(
            tokio::time::timeout(BACKOFF.longest() * 2, retry.due()).await.is_err(),
            "nothing is left to be written"
        );
        retry.is_written("file", full());
        assert_eq!(retry.0, 1, "the pauses start again");
    }
}
