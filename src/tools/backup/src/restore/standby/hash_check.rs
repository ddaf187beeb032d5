//! Compares a standby with the hash of each full backup, while it keeps loading.
//!
//! The standby passes a full backup's revision long before that backup is complete. So it is hashed first, and the manifest is awaited.
//!
//! A recovery of the standby's regions may have lost any of its changes, or none. The hash at its revision is then computed from the backups.

use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_archive::name::BackupName;
use braid_common::range_hash::never_zero;
use braid_control::pb::RestoreProgress;
use braid_control::pb::standby_report::Finding;
use braid_world::world;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::failures::Failures;
use super::follow::report;
use super::{Round, checkpoint, history};
use crate::backup::destination::{BackupCompleteness, Destination};
use crate::backup::read::{ChainReader, RestorePoint};
use crate::backup::verify::hash_chain;
use crate::backup::{say, warn};
use crate::calls;
use crate::restore::load::RestoreTarget;

/// Time between two checks whether the backup is complete.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A full backup at whose revision the standby is.
#[derive(Clone)]
pub struct Reached {
    pub full: BackupName,
    /// Those of the standby's progress at that time.
    pub recoveries: u32,
    pub history_id: String,
}

/// Checks each backup that is `reached`, unless the next one comes first. The sender sets [`RestoreTarget::needs_history`].
pub async fn run(target: &RestoreTarget, destination: &Destination, mut reached: watch::Receiver<Option<Reached>>) {
    while reached.changed().await.is_ok() {
        let Some(here) = reached.borrow_and_update().clone() else { continue };
        let mut next = reached.clone();
        tokio::select! {
            biased;
            _ = next.changed() => {}
            () = check(target, destination, here) => {}
        }
    }
}

async fn check(target: &RestoreTarget, destination: &Destination, here: Reached) {
    let Reached { full, recoveries, history_id } = here;
    let shown = destination.shown(full);
    let found = retry(async || hash_at(target, full.revision).await).await;
    target.needs_history.set(false);
    let Some(found) = found else {
        return warn(format_args!("the keys were not compared with {shown}, because its revision was compacted"));
    };
    let Some(expected) = retry(async || recorded_hash(destination, full, &history_id).await).await.map(never_zero)
    else {
        return;
    };
    retry(async || report_hash(target, recoveries, found, (expected, &shown)).await).await;
}

impl Round<'_> {
    /// Compares the keys with the backups if a recovery of regions has put them in doubt. That reads all backups up to their revision.
    pub(super) async fn check_recovered_keys(&mut self) -> Result<()> {
        let RestoreProgress { revision, recoveries, is_loaded, .. } = self.progress();
        if !self.checkpoint.keys_differ || recoveries == 0 || revision == 0 || is_loaded {
            return Ok(());
        }
        let shown = format!("revision {revision} of the backups");
        say(format_args!("regions were recovered: comparing the keys with {shown}"));
        let (destination, cluster) = (self.source.destination.clone(), Some(self.source.cluster));
        let chain = ChainReader::find(destination, cluster, RestorePoint::Revision(revision)).await?;
        let expected = never_zero(world::off_thread(move || hash_chain(&chain, String::new())).await??);
        // This lets the cluster read at that revision.
        self.target.compact().await?;
        let found = hash_at(self.target, revision).await?.context("another command has loaded later backups")?;
        report_hash(self.target, recoveries, found, (expected, &shown)).await?;
        self.checkpoint = checkpoint(self.target).await?.context("the cluster is no longer a standby")?;
        Ok(())
    }
}

/// Tells the cluster and the user whether the keys have the `expected` hash of the backups that are `shown`.
async fn report_hash(
    target: &RestoreTarget,
    recoveries: u32,
    found: u32,
    (expected, shown): (u32, &str),
) -> Result<()> {
    report(target, recoveries, Finding::KeysMatch(found == expected)).await?;
    match found == expected {
        true => say(format_args!("the keys have the hash of {shown}")),
        false => warn(format_args!("the keys have the hash {found:08x}, but {shown} has {expected:08x}")),
    }
    Ok(())
}

/// `None` if `revision` is compacted.
async fn hash_at(target: &RestoreTarget, revision: i64) -> Result<Option<u32>> {
    calls::hash(&target.client, revision, |session, message| target.request(session, message)).await
}

/// Waits out failures of the cluster and the bucket, because a standby whose keys differ loads nothing until a check has ended.
async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> T {
    let mut failures = Failures::default();
    loop {
        let begun = Instant::now();
        match attempt().await {
            Ok(result) => return result,
            Err(why) => {
                failures.note(&why.context("cannot compare the keys with a full backup"), begun);
                failures.pause(Duration::ZERO).await;
            }
        }
    }
}

/// Waits until `full` is complete. `None` if it has no hash or another history, or never will be complete.
async fn recorded_hash(destination: &Destination, full: BackupName, history_id: &str) -> Result<Option<u32>> {
    loop {
        let files = destination.files(full).await?;
        match destination.state(full, &files).await? {
            BackupCompleteness::Complete(manifest) => {
                return Ok(manifest.hash.filter(|_| !history::differs(history_id, &manifest)));
            }
            // In a replicated bucket, files may arrive after the manifest.
            BackupCompleteness::Unfinished | BackupCompleteness::Broken(_) if !files.is_empty() => {
                sleep(POLL_INTERVAL).await;
            }
            _ => return Ok(None),
        }
    }
}
