//! The hold that keeps the history for the next backup of a destination, between runs and while the destination fails.
//!
//! Placement stores it under the destination's name, at the last saved revision. `follow` and `create --next-within` keep it. A plain
//! `create` has it only until its full backup is saved, so that an interrupted one can be resumed. Losing it costs a full backup, but never
//! leaves a gap unnoticed: stores reject reads of what they have dropped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_archive::marks::Marks;
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::destination_hold_request::Change;
use braid_control::pb::{BackupRun, DestinationHoldRequest, DestinationHoldResponse};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{report, warn};

/// How long the hold outlasts `follow` or an interrupted full backup: until after the next run of an hourly job.
pub const DEFAULT_TTL: Duration = Duration::from_secs(90 * 60);
/// Each renewal is a write in placement.
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// What tells the histories of one cluster apart: the fields `history_id` and `marks` of a [`braid_archive::manifest::Manifest`].
#[derive(Clone, Debug, Default)]
pub struct SourceHistory {
    pub id: Option<String>,
    pub marks: Marks,
}

/// A run's access to the hold. It is renewed until this is dropped.
pub struct DestinationHold {
    client: Arc<CommandClient>,
    /// See [`report::name_of`].
    pub name: String,
    /// How long the hold outlasts a successful run.
    ttl: Option<Duration>,
    /// The revision to which the hold has yet to move.
    saved: Arc<Mutex<Option<i64>>>,
    renewing: JoinHandle<()>,
}

impl DestinationHold {
    pub fn start(client: Arc<CommandClient>, dest: &str, ttl: Option<Duration>) -> Self {
        let (name, saved) = (report::name_of(dest), Arc::default());
        let renewing = tokio::spawn(keep_renewing(Arc::clone(&client), name.clone(), ttl, Arc::clone(&saved)));
        Self { client, name, ttl, saved, renewing }
    }

    /// Whether another backup is expected after this run.
    pub fn is_lasting(&self) -> bool {
        self.ttl.is_some()
    }

    pub async fn begin_full(&self, revision: i64) {
        if let Err(error) = change(&self.client, request(&self.name, Change::Begin(revision), DEFAULT_TTL)).await {
            warn(format_args!("this backup may not be resumable if it is interrupted: {error:#}"));
        }
    }

    /// Notes that the next backup needs nothing before `revision`. The cluster is told with the next renewal.
    pub fn note_saved(&self, revision: i64) {
        *self.saved.lock() = Some(revision);
    }

    /// Tells the cluster at once. This ends a hold that is not lasting.
    pub async fn save(&self, revision: i64) {
        *self.saved.lock() = None;
        match change(&self.client, request(&self.name, Change::Saved(revision), self.ttl.unwrap_or_default())).await {
            Ok(()) => {}
            Err(error) if self.is_lasting() => {
                self.note_saved(revision);
                warn(format_args!("a compaction may force a full backup: {error:#}"));
            }
            Err(error) => tracing::debug!(%error, "the hold on history will expire instead"),
        }
    }
}

impl Drop for DestinationHold {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

/// Extends the hold of `dest`, if there is one, and gives its record the name `name`.
pub async fn renew(client: &CommandClient, dest: &str, name: &str, ttl: Duration) -> Result<()> {
    let alias = report::bare(dest).to_owned();
    change(client, DestinationHoldRequest { alias, ..request(name, Change::Renew(true), ttl) }).await
}

/// Tells the cluster how a run has ended.
pub async fn end_run(client: &CommandClient, name: &str, run: BackupRun) -> Result<()> {
    change(client, request(name, Change::Run(run), Duration::ZERO)).await
}

/// Ends the hold of the destination `name`.
pub async fn forget(client: &CommandClient, name: &str) -> Result<()> {
    let request = request(name, Change::Forget(true), Duration::ZERO);
    client.call_with_retry(async |session| send(&session, request.clone()).await).await.map(drop)
}

/// Has the cluster cover `revision`, which it has reached, with a mark. Returns the cluster's history.
pub async fn mark(session: &EndpointSession, revision: i64) -> Result<SourceHistory, Status> {
    let request = DestinationHoldRequest { marked_revision: revision, ..DestinationHoldRequest::default() };
    let DestinationHoldResponse { history_id, marks, .. } = send(session, request).await?;
    Ok(SourceHistory { id: Some(history_id), marks: Marks::from_wire(&marks) })
}

async fn change(client: &CommandClient, request: DestinationHoldRequest) -> Result<()> {
    let sent = client.call_with_retry(async |session| send(&session, request.clone()).await);
    timeout(REQUEST_TIMEOUT, sent).await.context("the cluster has not confirmed the hold on history")?.map(drop)
}

fn request(name: &str, change: Change, ttl: Duration) -> DestinationHoldRequest {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    DestinationHoldRequest { destination: name.to_owned(), change: Some(change), ttl_ms, ..Default::default() }
}

async fn send(session: &EndpointSession, request: DestinationHoldRequest) -> Result<DestinationHoldResponse, Status> {
    let response = ArchivalClient::new(session.channel.clone()).hold_for_destination(session.request(request)).await?;
    Ok(response.into_inner())
}

async fn keep_renewing(
    client: Arc<CommandClient>,
    name: String,
    ttl: Option<Duration>,
    saved: Arc<Mutex<Option<i64>>>,
) {
    loop {
        sleep(RENEW_INTERVAL).await;
        let revision = saved.lock().take_if(|_| ttl.is_some());
        let request = request(&name, revision.map_or(Change::Renew(true), Change::Saved), ttl.unwrap_or(DEFAULT_TTL));
        let sent = timeout(REQUEST_TIMEOUT, async { send(&client.session().await?, request).await }).await;
        if !matches!(sent, Ok(Ok(_))) {
            tracing::debug!(?sent, "cannot renew the hold on history");
            client.skip_endpoint();
            let mut saved = saved.lock();
            *saved = saved.or(revision);
        }
    }
}
