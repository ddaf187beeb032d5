//! The calls of a restore that can be resumed. The proxy keeps nothing between them, so each can be repeated at another one.
//!
//! Placement stores which backup is being restored, and how far that has come. Every call compares its source with that checkpoint, so
//! that two backups are never mixed. Regions skip changes that they already have, so the checkpoint may lag.
//!
//! History is compacted up to the checkpoint, never beyond it: regions recognise a repeated change by their history.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::frozen_text::WATCHED;
use braid_proto::key::KeyRange;
use braid_proto::pb::checkpoint_restore_request::Change;
use braid_proto::pb::standby_report::Finding;
use braid_proto::pb::{
    BeginRestoreRequest, BeginRestoreResponse, CheckpointRestoreRequest, CheckpointRestoreResponse,
    FinishRestoreRequest, GetRestoreResponse, LeaseRange, LeaseSpan, ListRestoredRequest, ListRestoredResponse,
    LoadRestoreRequest, RestoreCheckpoint, RestoreDone, RestoreProgress, RestoredLease, Standby, StandbyReport,
};
use braid_store_client::read_revision::{self, placement_unavailable};
use tokio::time::sleep;
use tonic::{Code, Status, Streaming};

use super::leftover_check::Watches;
use super::region_queues::{self, RestoreBatch};
use super::{
    RestoreSession, WRITTEN, internal, loaded_keys, must_be_empty, must_be_unwritten, pre_split, skip_to, until_known,
    users,
};
use crate::backup::timeouts;
use crate::context::ProxyContext;

const SOURCE_BYTES_MAX: usize = 1_024;
/// Two heartbeats, with which other proxies hear that the cluster is closed.
const CLOSING: Duration = Duration::from_secs(2);

pub async fn begin(context: &Arc<ProxyContext>, request: BeginRestoreRequest) -> Result<BeginRestoreResponse, Status> {
    let BeginRestoreRequest { source, dry_run, standby } = request;
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "braid: the source of a restore can have at most {SOURCE_BYTES_MAX} bytes"
        )));
    }
    let stored = ask_placement(context, None).await?;
    let mut progress = None;
    if stored.is_unfinished && stored.checkpoint.is_some() {
        progress = usable(unfinished(stored, &source)?)?.progress;
    } else if stored.checkpoint.is_some_and(|last| last.source == source && is_loaded(&last)) {
        return Err(Status::already_exists("braid: this backup was restored into this cluster already"));
    } else {
        let (begun_epoch, begun_revision) = must_be_empty(context, Watches::Ignore).await?;
        if !dry_run {
            let standby =
                standby.map(|Standby { source_cluster, .. }| Standby { source_cluster, ..Standby::default() });
            let new = RestoreCheckpoint {
                source: source.clone(),
                begun_epoch,
                begun_revision,
                standby,
                ..RestoreCheckpoint::default()
            };
            unfinished(ask_placement(context, Some(Change::Begin(new))).await?, &source)?;
            // This proxy rejects clients from now on, the others after their next heartbeats.
            context.heartbeater.fresh_or_last_status().await;
        }
    }
    Ok(BeginRestoreResponse {
        progress,
        bytes_in_flight_max: region_queues::bytes_max(context.budget().limit()) as u64,
    })
}

pub async fn get(context: &ProxyContext) -> Result<GetRestoreResponse, Status> {
    let CheckpointRestoreResponse { checkpoint, is_unfinished, .. } = ask_placement(context, None).await?;
    Ok(GetRestoreResponse { checkpoint, is_unfinished })
}

pub async fn load(context: &Arc<ProxyContext>, request: LoadRestoreRequest) -> Result<(), Status> {
    let checkpoint = advance(context, &request.source, request.progress.unwrap_or_default()).await?;
    // The request is late, or from a second command.
    if is_loaded(&checkpoint) {
        return Ok(());
    }
    abort_if_written(context, &checkpoint).await?;
    let mut part = request.part.unwrap_or_default();
    // Likewise, and the history that would show it may be compacted.
    let done = progress_of(&checkpoint).revision;
    part.txns.retain(|txn| txn.revision > done);
    if !part.cuts.is_empty() {
        let _restores = context.heartbeater.restores();
        pre_split::split_at_keys(&context.placement, &part.cuts).await;
    }
    let mut restoring = RestoreSession::again(context);
    restoring.spread(RestoreBatch { txns: internal(part.txns), by_key: part.by_key, once_more: false }).await?;
    match restoring.wait_for_delivery().await {
        // The watch ends when its proxy hears that the cluster is closed.
        Err(status) if status.message().contains(WATCHED) => Err(Status::unavailable(status.message())),
        delivered => delivered,
    }
}

pub async fn compact(context: &Arc<ProxyContext>, source: &str) -> Result<(), Status> {
    let checkpoint = unfinished(ask_placement(context, None).await?, source)?;
    let done = progress_of(&checkpoint);
    if done.is_loaded || done.revision == 0 {
        return Ok(());
    }
    raise_revision(context, &checkpoint, done.revision).await?;
    RestoreSession::again(context).compact(done.revision).await?;
    // A standby finds out now, while there is time to replace it.
    if let Some(expected) = done.keys.filter(|_| checkpoint.standby.is_some() && done.sent <= done.revision) {
        let keys = loaded_keys::count(context).await?;
        // Another command may have loaded more meanwhile.
        if keys != expected && progress_of(&unfinished(ask_placement(context, None).await?, source)?) == done {
            tracing::error!(keys, expected, revision = done.revision, "the standby's keys differ from its backups");
            let finding = Some(Finding::KeysMatch(false));
            report(context, StandbyReport { source: source.to_owned(), recoveries: done.recoveries, finding }).await?;
        }
    }
    Ok(())
}

pub async fn list(context: &ProxyContext, request: ListRestoredRequest) -> Result<ListRestoredResponse, Status> {
    let checkpoint = unfinished(ask_placement(context, None).await?, &request.source)?;
    raise_revision(context, &checkpoint, progress_of(&checkpoint).sent).await?;
    loaded_keys::page(context, request.start).await
}

pub async fn report(context: &ProxyContext, report: StandbyReport) -> Result<(), Status> {
    let source = report.source.clone();
    unfinished(ask_placement(context, Some(Change::Report(report))).await?, &source).map(drop)
}

pub async fn finish(
    context: &Arc<ProxyContext>,
    mut requests: Streaming<FinishRestoreRequest>,
) -> Result<RestoreDone, Status> {
    let mut restoring = RestoreSession::again(context);
    let mut ttls = HashMap::new();
    let (source, end, done, unknown_ttl) = loop {
        let request = requests.message().await?.ok_or_else(|| Status::aborted("braid: the backup is incomplete"))?;
        for LeaseSpan { lease, first, last } in request.spans {
            let span = KeyRange::user(&first, &[&last[..], &[0]].concat());
            let ranges = restoring.ranges.entry(lease).or_default();
            for (route, _) in context.regions.split_by_region(&span, timeouts()).await? {
                ranges.push(LeaseRange { start: route.range.start.clone(), end: route.range.end.clone() });
            }
            ranges.dedup();
        }
        ttls.extend(request.leases_if_attached.iter().map(|lease| (lease.id, lease.ttl)));
        let part = request.part.unwrap_or_default();
        restoring.leases.extend(part.leases);
        restoring.users.extend(part.users);
        restoring.settings.extend(part.settings);
        if let Some(end) = part.end {
            break (request.source, end, request.progress.unwrap_or_default(), request.unknown_ttl);
        }
    };
    let stored = ask_placement(context, None).await?;
    if !stored.is_unfinished && stored.checkpoint.as_ref().is_some_and(|last| last.source == source && is_loaded(last))
    {
        // Only the response was lost, and clients may be using the cluster.
        let revision = read_revision::take(&context.sequencer, timeouts()).await?.revision;
        return Ok(RestoreDone { revision, leases: restoring.leases.len() as u64, ..RestoreDone::default() });
    }
    let checkpoint = end_loading(context, unfinished(stored, &source)?, &done).await?;
    let _restores = context.heartbeater.restores();
    let revision = restoring.continue_above_reads(end).await?;
    if let Some(expected) = done.keys.filter(|_| !progress_of(&checkpoint).is_counted) {
        must_have_keys(context, expected).await?;
        advance(context, &source, RestoreProgress { is_counted: true, ..done }).await?;
    }
    let mut leases_without_ttl = 0;
    if checkpoint.standby.is_some() {
        restoring.ranges = loaded_keys::leases(context, revision).await?;
        leases_without_ttl = add_attached_leases(&mut restoring, &ttls, unknown_ttl);
    }
    users::restore(context, &restoring.users).await?;
    Ok(RestoreDone { leases_without_ttl, ..restoring.open(revision).await? })
}

/// Has placement reject further keys, provided that `done` is all that the cluster has.
async fn end_loading(
    context: &ProxyContext,
    mut checkpoint: RestoreCheckpoint,
    done: &RestoreProgress,
) -> Result<RestoreCheckpoint, Status> {
    if !is_loaded(&checkpoint) {
        abort_if_written(context, &checkpoint).await?;
        checkpoint = advance(context, &checkpoint.source, RestoreProgress { is_loaded: true, ..done.clone() }).await?;
    }
    let stored = progress_of(&checkpoint);
    if checkpoint.keys_differ {
        return Err(keys_differ(&checkpoint));
    }
    if !stored.is_loaded || checkpoint.standby.is_some() && stored.revision != done.revision {
        return Err(Status::out_of_range(format!(
            "braid: this standby has changes up to revision {}, and cannot be opened at revision {}",
            stored.sent.max(stored.revision),
            done.revision
        )));
    }
    Ok(checkpoint)
}

async fn must_have_keys(context: &ProxyContext, expected: u64) -> Result<(), Status> {
    match loaded_keys::count(context).await? {
        keys if keys == expected => Ok(()),
        keys => Err(Status::data_loss(format!(
            "braid: the cluster has {keys} keys, but the backup has {expected}, so it stays closed: start again with \
             empty data directories"
        ))),
    }
}

/// Adds the leases that only keys name, because those would stay for ever. Returns how many of them are not in `ttls`.
fn add_attached_leases(restoring: &mut RestoreSession<'_>, ttls: &HashMap<i64, i64>, unknown_ttl: i64) -> u64 {
    let mut listed: Vec<i64> = restoring.leases.iter().map(|lease| lease.id).collect();
    listed.sort_unstable();
    let mut unknown = 0;
    for &id in restoring.ranges.keys().filter(|id| listed.binary_search(id).is_err()) {
        unknown += u64::from(!ttls.contains_key(&id));
        restoring.leases.push(RestoredLease { id, ttl: *ttls.get(&id).unwrap_or(&unknown_ttl), keys: Vec::new() });
    }
    unknown
}

/// Moves the sequencer to `revision` while keys are still being loaded. That ends the check for writes of clients, so a last one is made.
async fn raise_revision(context: &ProxyContext, checkpoint: &RestoreCheckpoint, revision: i64) -> Result<(), Status> {
    if checkpoint.begun_epoch != 0 {
        if context.heartbeater.status().members.len() > 1 {
            sleep(CLOSING).await;
        }
        abort_if_written(context, checkpoint).await?;
        let stored = ask_placement(context, Some(Change::SkipRevisions(checkpoint.source.clone()))).await?;
        unfinished(stored, &checkpoint.source)?;
    }
    until_known(false, |_| skip_to(&context.sequencer, revision)).await
}

/// Keeps an earlier restore from resuming among the keys of another source.
pub async fn clear(context: &ProxyContext) -> Result<(), Status> {
    ask_placement(context, Some(Change::Clear(true))).await.map(drop)
}

/// Ends the restore for good if a client has written, because the next sequencer could not tell.
async fn abort_if_written(context: &ProxyContext, checkpoint: &RestoreCheckpoint) -> Result<(), Status> {
    if checkpoint.begun_epoch == 0 {
        return Ok(());
    }
    let checked = must_be_unwritten(context, (checkpoint.begun_epoch, checkpoint.begun_revision)).await;
    if checked.as_ref().is_err_and(|status| status.code() == Code::Aborted) {
        // A second command may have moved the sequencer meanwhile.
        if ask_placement(context, None).await?.checkpoint.is_some_and(|now| is_loaded(&now) || now.begun_epoch == 0) {
            return Err(Status::unavailable("braid: another command is restoring the same backup"));
        }
        clear(context).await?;
    }
    checked
}

fn progress_of(checkpoint: &RestoreCheckpoint) -> RestoreProgress {
    checkpoint.progress.clone().unwrap_or_default()
}

fn is_loaded(checkpoint: &RestoreCheckpoint) -> bool {
    checkpoint.progress.as_ref().is_some_and(|progress| progress.is_loaded)
}

async fn advance(context: &ProxyContext, source: &str, progress: RestoreProgress) -> Result<RestoreCheckpoint, Status> {
    let (recoveries, progress) = (progress.recoveries, Some(progress));
    let reported = RestoreCheckpoint { source: source.to_owned(), progress, ..RestoreCheckpoint::default() };
    let checkpoint = usable(unfinished(ask_placement(context, Some(Change::Advance(reported))).await?, source)?)?;
    if progress_of(&checkpoint).recoveries != recoveries {
        return Err(Status::aborted(
            "braid: regions were recovered during the restore, so its keys have to be loaded again: run braid restore again",
        ));
    }
    Ok(checkpoint)
}

/// Fails if the keys differ for good. Those of a standby are compared with its next full backup.
fn usable(checkpoint: RestoreCheckpoint) -> Result<RestoreCheckpoint, Status> {
    if checkpoint.keys_differ && checkpoint.standby.is_none() { Err(keys_differ(&checkpoint)) } else { Ok(checkpoint) }
}

fn keys_differ(checkpoint: &RestoreCheckpoint) -> Status {
    Status::failed_precondition(match checkpoint.standby {
        Some(_) if !is_loaded(checkpoint) => {
            "braid: this standby's keys differ from its backups, or its regions were recovered: make a full backup while \
             braid restore --follow runs, or start again with empty data directories"
        }
        _ => {
            "braid: regions were recovered during the restore, and may have lost keys: start again with empty data directories"
        }
    })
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

async fn ask_placement(context: &ProxyContext, change: Option<Change>) -> Result<CheckpointRestoreResponse, Status> {
    let timeouts = timeouts();
    let asked = context.placement.checkpoint_restore(CheckpointRestoreRequest { change }, timeouts.deadline).await;
    asked.map_err(|error| placement_unavailable(error, timeouts))
}
