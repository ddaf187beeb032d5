//! Shows other runs that a full backup is in progress: the run that makes it keeps rewriting a small file next to its parts.
//!
//! The file has a different length each time, so a listing is enough to notice that it was rewritten, in a directory as in a bucket,
//! without comparing clocks. Correctness does not depend on it; it only keeps two runs from doing the same work.

use std::time::Duration;

use anyhow::Result;
use braid_archive::name::BackupName;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::destination::{Destination, FileSizes};
use super::full::FullBackupContext;

/// Prefix of the file's name. The run's id follows.
const ALIVE: &str = "alive-";
/// Time between two renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a renewal, a run is considered dead. If it is not, it will notice that others have continued its parts.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// The file cycles through this many lengths, so that two checks within [`DEAD_AFTER`] never see the same length by chance.
const LENGTHS: usize = 60;

/// A run's sign of life, renewed until this is dropped, except while the run is stalled.
pub struct BackupHeartbeat {
    renewing: JoinHandle<()>,
}

impl BackupHeartbeat {
    /// Starts renewing it.
    pub async fn start(context: &FullBackupContext, backup: BackupName, run: &str) -> Result<Self> {
        let name = format!("{ALIVE}{run}");
        let (destination, activity) = (context.destination.clone(), context.activity.clone());
        destination.put_soon(backup, &name, text(0)).await?;
        let renewing = tokio::spawn(async move {
            for at in (0..LENGTHS).cycle().skip(1) {
                sleep(RENEW_INTERVAL).await;
                activity.until_active().await;
                // Other runs may then consider this one dead and repeat its work.
                if let Err(error) = destination.put_soon(backup, &name, text(at)).await {
                    tracing::debug!(%error, "cannot renew the backup's heartbeat file");
                }
            }
        });
        Ok(Self { renewing })
    }

    /// Stops renewing it. Afterwards nothing writes to the file any more, so it can be deleted.
    pub async fn end(mut self) {
        self.renewing.abort();
        _ = (&mut self.renewing).await;
    }
}

impl Drop for BackupHeartbeat {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

fn text(at: usize) -> Vec<u8> {
    format!("a run of braid backup is writing here{}\n", ".".repeat(at)).into_bytes()
}

fn heartbeats(files: &FileSizes) -> FileSizes {
    files.iter().filter(|(name, _)| name.starts_with(ALIVE)).map(|(name, bytes)| (name.clone(), *bytes)).collect()
}

/// Whether a run is writing `backup`, whose `files` were just listed. Waits until the run renews its sign of life, or until it should have.
pub async fn is_written(destination: &Destination, backup: BackupName, files: &FileSizes) -> Result<bool> {
    let (seen, since) = (heartbeats(files), Instant::now());
    if seen.is_empty() {
        return Ok(false);
    }
    while since.elapsed() < DEAD_AFTER {
        sleep(RENEW_INTERVAL).await;
        if heartbeats(&destination.files(backup).await?) != seen {
            return Ok(true);
        }
    }
    Ok(false)
}
