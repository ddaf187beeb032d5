//! The calls of a restore that can be resumed. The proxy keeps nothing between them, so each can be repeated at another one.
//!
//! Placement stores which backup is being restored, and how far that has come. Every call compares its source with that checkpoint, so
//! that two backups are never mixed. Regions skip changes that they already have, so the checkpoint may lag.

use std::sync::Arc;

use braid_proto::key::KeyRange;
use braid_proto::pb::checkpoint_restore_request::Change;
use braid_proto::pb::{
    BeginRestoreRequest, BeginRestoreResponse, CheckpointRestoreRequest, CheckpointRestoreResponse,
    FinishRestoreRequest, LeaseRange, LeaseSpan, LoadRestoreRequest, RestoreCheckpoint, RestoreDone, RestoreProgress,
};
use braid_store_client::read_revision::{self, placement_unavailable};
use tonic::{Code, Status, Streaming};

use super::region_queues::{self, RestoreBatch};
use super::{RestoreSession, WRITTEN, internal, must_be_empty, must_be_unwritten, pre_split};
use crate::backup::timeouts;
use crate::context::ProxyContext;

const SOURCE_BYTES_MAX: usize = 1_024;

pub async fn begin(shared: &Arc<ProxyContext>, request: BeginRestoreRequest) -> Result<BeginRestoreResponse, Status> {
    let BeginRestoreRequest { source, dry_run } = request;
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "braid: the source of a restore can have at most {SOURCE_BYTES_MAX} bytes"
        )));
    }
    let stored = ask_placement(shared, None).await?;
    let mut progress = None;
    if stored.is_unfinished && stored.checkpoint.is_some() {
        progress = unfinished(stored, &source)?.progress;
    } else {
        let (begun_epoch, begun_revision) = must_be_empty(shared).await?;
        if !dry_run {
            let checkpoint = RestoreCheckpoint {
                source: source.clone(),
                begun_epoch,
                begun_revision,
                ..RestoreCheckpoint::default()
            };
            unfinished(ask_placement(shared, Some(Change::Begin(checkpoint))).await?, &source)?;
            // This proxy rejects writes from now on, the others after their next heartbeats.
            shared.heartbeater.fresh_or_last_status().await;
        }
    }
    Ok(BeginRestoreResponse { progress, bytes_in_flight_max: region_queues::bytes_max(shared.budget().limit()) as u64 })
}

pub async fn load(shared: &Arc<ProxyContext>, request: LoadRestoreRequest) -> Result<(), Status> {
    let checkpoint = advance(shared, &request.source, request.progress).await?;
    // The request is late, or from a second command.
    if is_loaded(&checkpoint) {
        return Ok(());
    }
    abort_if_written(shared, &checkpoint).await?;
    let part = request.part.unwrap_or_default();
    if !part.cuts.is_empty() {
        let _restores = shared.heartbeater.restores();
        pre_split::split_at_keys(&shared.placement, &part.cuts).await;
    }
    let mut restoring = RestoreSession::again(shared);
    restoring.spread(RestoreBatch { txns: internal(part.txns), by_key: part.by_key, once_more: false }).await?;
    restoring.wait_for_delivery().await
}

pub async fn finish(
    shared: &Arc<ProxyContext>,
    mut requests: Streaming<FinishRestoreRequest>,
) -> Result<RestoreDone, Status> {
    let mut restoring = RestoreSession { is_closed: true, ..RestoreSession::again(shared) };
    let (source, end) = loop {
        let request = requests.message().await?.ok_or_else(|| Status::aborted("braid: the backup is incomplete"))?;
        for LeaseSpan { lease, first, last } in request.spans {
            let span = KeyRange::user(&first, &[&last[..], &[0]].concat());
            let ranges = restoring.ranges.entry(lease).or_default();
            for (route, _) in shared.regions.split_by_region(&span, timeouts()).await? {
                ranges.push(LeaseRange { start: route.range.start.clone(), end: route.range.end.clone() });
            }
            ranges.dedup();
        }
        let part = request.part.unwrap_or_default();
        restoring.leases.extend(part.leases);
        restoring.users.extend(part.users);
        restoring.settings.extend(part.settings);
        if let Some(end) = part.end {
            break (request.source, end);
        }
    };
    let stored = ask_placement(shared, None).await?;
    let is_repeated = stored.checkpoint.as_ref().is_some_and(|stored| stored.source == source && is_loaded(stored));
    if is_repeated && !stored.is_unfinished {
        // Only the response was lost, and clients may be using the cluster.
        return Ok(RestoreDone {
            revision: read_revision::take(&shared.sequencer, timeouts()).await?.revision,
            not_set: Vec::new(),
        });
    }
    if !is_repeated {
        let checkpoint = unfinished(stored, &source)?;
        abort_if_written(shared, &checkpoint).await?;
        advance(shared, &source, Some(RestoreProgress { is_loaded: true, ..RestoreProgress::default() })).await?;
    }
    let _restores = shared.heartbeater.restores();
    restoring.end(end).await
}

/// Keeps an earlier restore from resuming among the keys of another source.
pub async fn clear(shared: &ProxyContext) -> Result<(), Status> {
    match ask_placement(shared, Some(Change::Clear(true))).await {
        // The leader is older than 0.5.0.
        Err(status) if status.code() == Code::Unimplemented => Ok(()),
        cleared => cleared.map(drop),
    }
}

/// Ends the restore for good if a client has written, because the next sequencer could not tell.
async fn abort_if_written(shared: &ProxyContext, checkpoint: &RestoreCheckpoint) -> Result<(), Status> {
    let checked = must_be_unwritten(shared, (checkpoint.begun_epoch, checkpoint.begun_revision)).await;
    // A second command may have moved the sequencer meanwhile.
    if checked.as_ref().is_err_and(|status| status.code() == Code::Aborted)
        && !ask_placement(shared, None).await?.checkpoint.as_ref().is_some_and(is_loaded)
    {
        clear(shared).await?;
    }
    checked
}

fn is_loaded(checkpoint: &RestoreCheckpoint) -> bool {
    checkpoint.progress.as_ref().is_some_and(|progress| progress.is_loaded)
}

async fn advance(
    shared: &ProxyContext,
    source: &str,
    progress: Option<RestoreProgress>,
) -> Result<RestoreCheckpoint, Status> {
    let reported = RestoreCheckpoint { source: source.to_owned(), progress, ..RestoreCheckpoint::default() };
    unfinished(ask_placement(shared, Some(Change::Advance(reported))).await?, source)
}

/// The checkpoint, if `source` is being restored.
fn unfinished(stored: CheckpointRestoreResponse, source: &str) -> Result<RestoreCheckpoint, Status> {
    match stored.checkpoint.filter(|_| stored.is_unfinished) {
        Some(checkpoint) if checkpoint.source == source => Ok(checkpoint),
        Some(checkpoint) => Err(Status::failed_precondition(format!(
            "braid: an earlier restore into this cluster was not completed: resume it with {:?}, or start again with empty \
             data directories",
            checkpoint.source
        ))),
        None if stored.is_unfinished => Err(Status::aborted(WRITTEN)),
        None => Err(Status::failed_precondition(
            "braid: this cluster has no unfinished restore: check that all --endpoints belong to one cluster, and that no \
             other command has completed the restore",
        )),
    }
}

async fn ask_placement(shared: &ProxyContext, change: Option<Change>) -> Result<CheckpointRestoreResponse, Status> {
    let timeouts = timeouts();
    let asked = shared.placement.checkpoint_restore(CheckpointRestoreRequest { change }, timeouts.deadline).await;
    asked.map_err(|error| placement_unavailable(error, timeouts))
}
