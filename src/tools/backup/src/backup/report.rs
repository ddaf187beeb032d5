//! Reports to the cluster how current a backup of it is, so that `braid admin health` and an alert notice if the backup falls behind, fails
//! from the start, or is no longer made.

use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;
use braid_control::backup_status;
use braid_control::pb::FollowedRequest;
use braid_control::pb::archival_client::ArchivalClient;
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

/// The name under which the cluster knows what `braid backup create` writes to `dest`. What `follow` writes there is another backup, and
/// has the name `dest`.
pub fn created(dest: &str) -> String {
    format!("{}{}", bare(dest), backup_status::SCHEDULED_SUFFIX)
}

/// Shells add a slash when they complete the name of a directory. It is the same directory without.
pub fn bare(destination: &str) -> &str {
    destination.trim_end_matches('/')
}

/// Reports that a backup is about to be made, and that the next one is due after `next`.
pub async fn announce(client: &CommandClient, destination: &str, next: Duration) -> Result<()> {
    send_report(client, || backup_status::announced(bare(destination), next)).await
}

/// Reports that the backup has everything up to `time`, in seconds since 1970. The next report is due after `next`.
pub async fn is_at(client: &CommandClient, destination: &str, time: i64, next: Duration) -> Result<()> {
    let next_ms = next.as_millis() as u64;
    send_report(client, || {
        let behind_ms = (now() - time).max(0).unsigned_abs() * 1_000;
        FollowingBackup { place: bare(destination).to_owned(), behind_ms, next_ms, ..FollowingBackup::default() }
    })
    .await
}

/// Runs `braid backup forget`.
pub async fn forget(args: &ConnectionArgs, dest: &str) -> Result<()> {
    let client = args.client()?;
    destination_hold::forget(&client, dest).await?;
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
