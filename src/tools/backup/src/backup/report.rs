//! Reports to the cluster how current a backup of it is, so that `braid admin health` and an alert notice if the backup falls behind, fails
//! from the start, or is no longer made.

use std::path::{Component, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;
use braid_control::backup_status;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{BackupRun, FollowedRequest};
use braid_proto::pb::FollowingBackup;
use tokio::time::timeout;
use tonic::Status;

use super::destination::Destination;
use super::{destination_hold, history_hold, now, say, schedule, warn};
use crate::args::backup::ConnectionArgs;

/// Time limit for the response of one endpoint. It takes up to five round trips, which may last a second each.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for ending the schedule files. A destination is often forgotten because it is gone.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// The name under which the cluster knows `dest`: for a directory, its absolute path. Links are not resolved, because a job whose link is
/// moved would leave a record that stays late.
pub fn name_of(dest: &str) -> String {
    let Some(path) = std::path::absolute(dest).ok().filter(|_| !dest.contains("://")) else {
        return bare(dest).to_owned();
    };
    let mut name = PathBuf::new();
    path.components().for_each(|part| if part == Component::ParentDir { _ = name.pop() } else { name.push(part) });
    name.display().to_string()
}

/// The place in the reports of `braid backup create` to the destination `name`. Those of `follow` have `name` itself.
pub fn created(name: &str) -> String {
    format!("{name}{}", backup_status::SCHEDULED_SUFFIX)
}

/// Shells add a slash when they complete the name of a directory. It is the same directory without.
pub fn bare(destination: &str) -> &str {
    destination.trim_end_matches('/')
}

/// Reports that a backup is about to be made, and that the next one is due after `next`.
pub async fn announce(client: &CommandClient, place: &str, next: Duration) -> Result<()> {
    send_report(client, || backup_status::announced(place, next)).await
}

/// Reports that a run has failed with `error`, but does not wait long: the cluster may be the cause.
pub async fn failure(client: &CommandClient, name: &str, is_follow: bool, error: &anyhow::Error) {
    let run = BackupRun { is_follow, failure: format!("{error:#}"), ..BackupRun::default() };
    let sent = timeout(RESPONSE_TIMEOUT, destination_hold::end_run(client, name, run)).await;
    tracing::debug!(?sent, "reported the failure to the cluster");
}

/// The milliseconds since `time`, which is in seconds since 1970.
pub fn behind_ms(time: i64) -> u64 {
    (now() - time).max(0).unsigned_abs() * 1_000
}

/// Reports that the backup has everything up to `time`, in seconds since 1970. The next report is due after `next`.
pub async fn is_at(client: &CommandClient, place: &str, time: i64, next: Duration) -> Result<()> {
    send_report(client, || FollowingBackup { behind_ms: behind_ms(time), ..backup_status::announced(place, next) })
        .await
}

/// Runs `braid backup forget`.
pub async fn forget(args: &ConnectionArgs, dest: &str) -> Result<()> {
    let client = args.client()?;
    // Releases before 0.8.0 named a record as the user had written it.
    destination_hold::forget(&client, bare(dest)).await?;
    if let Some(name) = Some(name_of(dest)).filter(|name| name != bare(dest)) {
        destination_hold::forget(&client, &name).await?;
    }
    say(format_args!(
        "the cluster expects no more backups in {dest} and holds no history for them, until the next run there"
    ));
    let ended = timeout(END_TIMEOUT, end_schedules(&client, dest)).await.context("no response");
    if let Ok(Err(error)) | Err(error) = ended {
        warn(format_args!(
            "a standby of {dest} still expects backups, until this command runs with access to that destination: {error:#}"
        ));
    }
    Ok(())
}

async fn end_schedules(client: &CommandClient, dest: &str) -> Result<()> {
    schedule::end(&Destination::open(dest, false)?, history_hold::status(client).await?.cluster_id).await
}

/// Asks one endpoint after another until one of them has taken the report, which is made anew for each.
async fn send_report(client: &CommandClient, report: impl Fn() -> FollowingBackup) -> Result<()> {
    let told = client.call_with_retry(async |session| {
        let request = session.request(FollowedRequest { backup: Some(report()) });
        let told = timeout(RESPONSE_TIMEOUT, ArchivalClient::new(session.channel.clone()).followed(request)).await;
        told.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))).map(drop)
    });
    told.await
}
