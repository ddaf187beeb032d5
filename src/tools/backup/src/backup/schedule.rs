//! The schedule files of a destination, from which a standby learns its recovery point without reaching the source.
//!
//! An idle cluster gets no new backups, so backups alone cannot tell it from one whose backups have stopped. `follow` and
//! `create --next-within` therefore each keep rewriting a small file next to the cluster's backups: until when those have every write,
//! and when the next run is due. `braid backup forget` replaces their content by JSON's `null`. A missing file says nothing, because the
//! destination may have lost it. No restore depends on these files.

use std::time::Duration;

use anyhow::{Result, ensure};
use braid_archive::name::BackupName;
use serde::{Deserialize, Serialize};

use super::destination::Destination;
use super::https;

/// The command that writes a schedule file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// The schedule files of one cluster. A command that `forget` has ended is in neither list.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Schedules {
    pub announced: Vec<(ScheduledCommand, BackupSchedule)>,
    /// Commands whose file is missing, belongs to another user, or was cut off by a crash.
    pub unknown: Vec<ScheduledCommand>,
}

impl Schedules {
    pub fn iter(&self) -> impl Iterator<Item = &BackupSchedule> {
        self.announced.iter().map(|(_, schedule)| schedule)
    }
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

pub async fn read(destination: &Destination, cluster: u64) -> Result<Schedules> {
    let mut schedules = Schedules::default();
    for command in COMMANDS {
        let file = match destination.get_beside(cluster, command.file()).await {
            Err(error) if https::is_refused(&error) => {
                tracing::debug!(%error, "cannot read a schedule file");
                None
            }
            file => file?,
        };
        match file.and_then(|file| serde_json::from_slice::<Option<BackupSchedule>>(&file).ok()) {
            Some(schedule) => schedules.announced.extend(schedule.map(|schedule| (command, schedule))),
            None => schedules.unknown.push(command),
        }
    }
    Ok(schedules)
}

/// Tells the standbys of `cluster` to expect no more backups.
pub async fn end(destination: &Destination, cluster: u64) -> Result<()> {
    // Otherwise this would create the cluster's directory, perhaps as a user that locks the destination's owner out.
    let has_backups = destination.has_cluster(cluster).await?;
    ensure!(has_backups, "{} has no backups of cluster {cluster:016x}", destination.display_name());
    for command in COMMANDS {
        destination.put_beside(cluster, command.file(), serde_json::to_vec(&None::<BackupSchedule>)?).await?;
        destination.share_beside(cluster, command.file()).await?;
    }
    Ok(())
}
