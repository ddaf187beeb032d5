//! Repeats the write of a small file that has failed, for example on a full disk.

use std::io;
use std::time::Duration;

use tokio::task::JoinError;
use tokio::time::sleep;
use tracing::warn;

/// The pause before the first retry; doubles up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The pause before the next retry; `None` if the file is written.
#[derive(Debug, Default)]
pub struct WriteRetry(Option<Duration>);

impl WriteRetry {
    /// Takes the result of a write of `file`. Returns whether it has succeeded.
    pub fn is_written(&mut self, file: &str, ended: Result<io::Result<()>, JoinError>) -> bool {
        let ended = ended.map_err(io::Error::other).and_then(|written| written);
        let pause = self.0.map_or(PAUSE, |pause| (pause * 2).min(PAUSE_MAX));
        self.0 = ended.as_ref().err().map(|_| pause);
        if let Err(error) = &ended {
            warn!(%error, file, again_in = ?pause, "a file in the data folder cannot be written now");
        }
        ended.is_ok()
    }

    /// Returns when the write is to be repeated; never if it has succeeded.
    pub async fn due(&self) {
        match self.0 {
            Some(pause) => sleep(pause).await,
            None => std::future::pending().await,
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
        assert!(tokio::time::timeout(PAUSE_MAX * 2, retry.due()).await.is_err(), "nothing is left to be written");
        retry.is_written("file", full());
        assert_eq!(retry.0, Some(PAUSE));
    }
}
