//! The schedule files of a destination, from which a standby learns its recovery point without reaching the source.
//!
//! An idle cluster gets no new backups, so backups alone cannot tell it from one whose backups have stopped. `follow` and
//! `create --next-within` therefore each keep rewriting a small file next to the cluster's backups: until when those have every write,
//! and when the next run is due. Only `braid backup forget` deletes these files. No restore depends on them.

use std::time::Duration;

use anyhow::Result;
use braid_archive::name::BackupName;
use serde::{Deserialize, Serialize};

use super::destination::Destination;
use super::https;

/// The command that writes a schedule file.
#[derive(Clone, Copy)]
pub enum ScheduledCommand {
    Follow,
    Create,
}

const COMMANDS: [ScheduledCommand; 2] = [ScheduledCommand::Follow, ScheduledCommand::Create];

/// The content of a schedule file. Times are seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// The revision and the time in the name of the newest backup.
    pub revision: i64,
    pub backup_time: i64,
    /// The backups up to that one have every write that was acknowledged before this time.
    pub complete_until: i64,
    /// The next backup is due this long after `complete_until`.
    pub next_within_seconds: u64,
}

impl ScheduledCommand {
    fn file(self) -> &'static str {
        match self {
            Self::Follow => "schedule-follow",
            Self::Create => "schedule-create",
        }
    }
}

pub async fn write(
    destination: &Destination,
    command: ScheduledCommand,
    newest: BackupName,
    complete_until: i64,
    next_within: Duration,
) -> Result<()> {
    let BackupName { cluster, revision, time: backup_time, .. } = newest;
    let schedule = BackupSchedule { revision, backup_time, complete_until, next_within_seconds: next_within.as_secs() };
    destination.put_beside(cluster, command.file(), serde_json::to_vec(&schedule)?).await
}

/// The schedules of `cluster`. Leaves out a file that belongs to another user or that a crash has cut off: backups do not depend on it.
pub async fn read(destination: &Destination, cluster: u64) -> Result<Vec<BackupSchedule>> {
    let mut schedules = Vec::new();
    for command in COMMANDS {
        match destination.get_beside(cluster, command.file()).await {
            Ok(file) => schedules.extend(file.and_then(|file| serde_json::from_slice::<BackupSchedule>(&file).ok())),
            Err(error) if https::is_refused(&error) => tracing::debug!(%error, "cannot read a schedule file"),
            Err(error) => return Err(error),
        }
    }
    Ok(schedules)
}

pub async fn delete(destination: &Destination, cluster: u64) -> Result<()> {
    for command in COMMANDS {
        destination.delete_beside(cluster, command.file()).await?;
    }
    Ok(())
}
