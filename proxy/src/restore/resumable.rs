//! The calls of a restore that can be resumed. The proxy keeps nothing between them, so each can be repeated at another one.
//!
//! Placement stores which backup is being restored, and how far that has come. Every call compares its source with that checkpoint, so
//! that two backups are never mixed. Regions skip changes that they already have, so the checkpoint may lag.
//!
//! History is compacted up to the checkpoint, never beyond it: regions recognise a repeated change by their history.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_control::admin::RESTORED_RANGES_MAX;
use braid_control::pb::checkpoint_restore_request::Change;
use braid_control::pb::standby_report::Finding;
use braid_control::pb::user_change::Change as AuthChange;
use braid_control::pb::{
    BeginRestoreRequest, BeginRestoreResponse, CheckpointRestoreRequest, CheckpointRestoreResponse,
    CompactRestoreRequest, FinishRestoreRequest, GetRestoreResponse, LeaseSpan, ListRestoredRequest,
    ListRestoredResponse, LoadRestoreRequest, MetadataContent, ReadRestoredRequest, RestoreCheckpoint, RestoreDone,
    RestoreEnd, RestorePart, RestoreProgress, RestoredLease, Standby, StandbyReport,
};
use braid_proto::etcd::etcdserverpb::RangeResponse;
use braid_proto::frozen_text::WATCHED;
use braid_proto::key::KeyRange;
use braid_proto::pb::{BackupKeys, BackupPosition, LeaseRange};
use braid_store_client::read_revision::{self, placement_unavailable};
use tokio::time::sleep;
use tonic::{Code, Status, Streaming};

use super::region_queues::{self, RestoreBatch};
use super::{
    RestoreSession, WRITTEN, can_end_leases, internal, loaded_keys, must_be_empty, must_be_unwritten, pre_split,
    put_blocks, skip_to, until_known, users, with_bump,
};
use crate::backup::{step, timeouts};
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;
use crate::restore_secret::SecretDigest;

const SOURCE_BYTES_MAX: usize = 1_024;
/// Two heartbeats, with which other proxies hear that the cluster is closed.
const CLOSING: Duration = Duration::from_secs(2);

pub async fn begin(
    context: &Arc<ProxyContext>,
    secret: &SecretDigest,
    is_root: bool,
    request: BeginRestoreRequest,
) -> Result<BeginRestoreResponse, Status> {
    check_begin(context, secret, &request)?;
    let BeginRestoreRequest { source, dry_run, standby, is_migration } = request;
    let stored = ask_placement(context, None).await?;
    let is_replaced = |last: &RestoreCheckpoint| is_unbound(last) && last.source != source;
    let checkpoint = if stored.is_unfinished && stored.checkpoint.as_ref().is_some_and(|last| !is_replaced(last)) {
        // A restore finds its secret in the backup, which it reads only after this check.
        let is_exempt = dry_run && !is_migration;
        usable(if is_exempt { unfinished(stored, &source)? } else { authorized(stored, &source, secret)? })?
    } else if stored.checkpoint.is_some_and(|last| last.source == source && is_loaded(&last)) {
        return Err(Status::already_exists("braid: this backup was restored into this cluster already"));
    } else {
        let (begun_epoch, begun_revision) = must_be_empty(context).await?;
        let new = RestoreCheckpoint {
            source: source.clone(),
            begun_epoch,
            begun_revision,
            standby: standby.map(|Standby { source_cluster, .. }| Standby { source_cluster, ..Standby::default() }),
            is_migration,
            secret_digest: secret.0.clone(),
            ..RestoreCheckpoint::default()
        };
        if dry_run {
            new
        } else {
            authorized(ask_placement(context, Some(Change::Begin(new))).await?, &source, secret)?
        }
    };
    if !dry_run && checkpoint.progress.is_none() {
        shut_out_clients(context).await?;
    }
    let checkpoint = shown_to(context, checkpoint, secret, is_root);
    Ok(BeginRestoreResponse {
        has_secret: !checkpoint.secret_digest.is_empty(),
        progress: checkpoint.progress,
        bytes_in_flight_max: region_queues::bytes_max(context.budget().limit()) as u64,
        cluster_version: context.placement.cluster_version().to_wire(),
        stores: context.regions.store_count() as u32,
    })
}

fn check_begin(context: &ProxyContext, secret: &SecretDigest, request: &BeginRestoreRequest) -> Result<(), Status> {
    if request.source.len() > SOURCE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "braid: the source of a restore can have at most {SOURCE_BYTES_MAX} bytes"
        )));
    }
    if request.is_migration && secret.0.is_empty() {
        return Err(Status::invalid_argument("braid: a migration needs a secret"));
    }
    if request.standby.is_some_and(|standby| standby.source_cluster == context.config.cluster_id.0) {
        return Err(Status::failed_precondition(
            "braid: these are this cluster's own backups, and it cannot be its own standby: specify the standby's --endpoints",
        ));
    }
    Ok(())
}

/// Waits until no proxy serves clients any more, before the first key is loaded.
async fn shut_out_clients(context: &ProxyContext) -> Result<(), Status> {
    // A proxy that is cut off from placement does not hear that the cluster is closed, but its requests fail once its users are outdated.
    users::void_tokens(context, 0).await?;
    if context.heartbeater.fresh_or_last_status().await.members.len() > 1 {
        sleep(CLOSING).await;
    }
    Ok(())
}

/// `checkpoint` without the fields that can contain keys, if its secret protects it from this caller.
fn shown_to(
    context: &ProxyContext,
    mut checkpoint: RestoreCheckpoint,
    secret: &SecretDigest,
    is_root: bool,
) -> RestoreCheckpoint {
    if secret.must_match(&checkpoint).is_err() && !is_root && !context.auth.is_off() {
        checkpoint.problem.clear();
        checkpoint.progress.iter_mut().for_each(|progress| progress.next_key.clear());
    }
    checkpoint
}

pub async fn get(context: &ProxyContext, secret: &SecretDigest, is_root: bool) -> Result<GetRestoreResponse, Status> {
    let CheckpointRestoreResponse { checkpoint, is_unfinished, .. } = ask_placement(context, None).await?;
    let checkpoint = checkpoint.map(|checkpoint| shown_to(context, checkpoint, secret, is_root));
    let cluster_id = context.config.cluster_id.0;
    // `Gate::Since0_8`: only commands of 0.7.0 read `stores_metadata`.
    Ok(GetRestoreResponse { checkpoint, is_unfinished, cluster_id, stores_metadata: true })
}

/// Returns a position if the request has blocks.
pub async fn load(
    context: &Arc<ProxyContext>,
    secret: &SecretDigest,
    request: LoadRestoreRequest,
) -> Result<Option<BackupPosition>, Status> {
    let stored = bound(authorized(ask_placement(context, None).await?, &request.source, secret)?)?;
    let adds_data = adds_data(&request);
    let progress = request.progress.unwrap_or_default();
    if adds_data || progress.revision > progress_of(&stored).revision {
        secret.must_match(&stored)?;
    }
    let (source, metadata, secret_digest) = (request.source, request.metadata, secret.0.clone());
    // In a call of its own, so that no progress is recorded while the ports are open. A later command would not load that part again.
    if request.root.is_some() && !secret_digest.is_empty() {
        let caller =
            RestoreCheckpoint { source: source.clone(), secret_digest: secret_digest.clone(), ..Default::default() };
        let change = Some(Change::Advance(caller));
        send(context, CheckpointRestoreRequest { change, root: request.root, ..Default::default() }).await?;
    }
    let reported =
        RestoreCheckpoint { source, progress: Some(progress), metadata, secret_digest, ..RestoreCheckpoint::default() };
    let checkpoint = report_progress(context, reported).await?;
    // The request is late, or from a second command.
    if is_loaded(&checkpoint) {
        let skip = |keys: BackupKeys| BackupPosition {
            next_key: keys.start,
            blocks: keys.blocks.len() as u32,
            ..Default::default()
        };
        return Ok(request.keys.map(skip));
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
    let delivered = match request.keys {
        Some(keys) => put_blocks(context, BackupKeys { after: done, ..keys }).await.map(Some),
        None => {
            let mut restoring = RestoreSession::new(context);
            restoring.spread(RestoreBatch { txns: internal(part.txns), by_key: part.by_key, once_more: false }).await?;
            restoring.wait_for_delivery().await.map(|()| None)
        }
    };
    match delivered {
        // The watch ends when its proxy hears that the cluster is closed.
        Err(status) if status.message().contains(WATCHED) => Err(Status::unavailable(status.message())),
        delivered => delivered,
    }
}

/// Whether `request` has keys or metadata, which [`load`] accepts only with the secret.
pub fn adds_data(request: &LoadRestoreRequest) -> bool {
    request.metadata.is_some()
        || request.keys.is_some()
        || request.part.as_ref().is_some_and(|part| *part != RestorePart::default())
}

pub async fn compact(
    context: &Arc<ProxyContext>,
    secret: &SecretDigest,
    request: CompactRestoreRequest,
) -> Result<(), Status> {
    let source = &request.source;
    let checkpoint = authorized(ask_placement(context, None).await?, source, secret)?;
    let done = progress_of(&checkpoint);
    if done.is_loaded || done.revision == 0 {
        return Ok(());
    }
    let revision = if request.revision > 0 { request.revision.min(done.revision) } else { done.revision };
    raise_revision(context, &checkpoint, revision).await?;
    RestoreSession::new(context).compact(revision).await?;
    // A standby finds out now, while there is time to replace it.
    let is_counted = checkpoint.standby.is_some() && done.sent <= done.revision && revision == done.revision;
    if let Some(expected) = done.keys.filter(|_| is_counted) {
        let keys = loaded_keys::count(context).await?;
        // Another command may have loaded more meanwhile.
        if keys != expected && progress_of(&unfinished(ask_placement(context, None).await?, source)?) == done {
            tracing::error!(keys, expected, revision = done.revision, "the standby's keys differ from its backups");
            let finding = Some(Finding::KeysMatch(false));
            report(context, secret, StandbyReport { source: source.clone(), recoveries: done.recoveries, finding })
                .await?;
        }
    }
    Ok(())
}

pub async fn list(
    context: &ProxyContext,
    secret: &SecretDigest,
    request: ListRestoredRequest,
) -> Result<ListRestoredResponse, Status> {
    let checkpoint = authorized(ask_placement(context, None).await?, &request.source, secret)?;
    secret.must_match(&checkpoint)?;
    raise_revision(context, &checkpoint, progress_of(&checkpoint).sent).await?;
    loaded_keys::page(context, request.start).await
}

/// Lets reads see everything up to the checkpoint's revision. Returns the newest revision.
pub async fn show(context: &Arc<ProxyContext>, secret: &SecretDigest, source: &str) -> Result<i64, Status> {
    let checkpoint = unfinished(ask_placement(context, None).await?, source)?;
    secret.must_protect(&checkpoint)?;
    end_write_check(context, &checkpoint).await?;
    let end = RestoreEnd { revision: progress_of(&checkpoint).revision, ..RestoreEnd::default() };
    RestoreSession::new(context).make_visible(end).await
}

pub async fn read(
    context: &ProxyContext,
    secret: &SecretDigest,
    request: ReadRestoredRequest,
) -> Result<Vec<RangeResponse>, Status> {
    if request.ranges.len() > RESTORED_RANGES_MAX {
        return Err(Status::invalid_argument(format!(
            "braid: at most {RESTORED_RANGES_MAX} ranges can be read at once"
        )));
    }
    secret.must_protect(&unfinished(ask_placement(context, None).await?, &request.source)?)?;
    loaded_keys::ranges(context, request.ranges).await
}

pub async fn report(context: &ProxyContext, secret: &SecretDigest, report: StandbyReport) -> Result<(), Status> {
    let source = report.source.clone();
    authorized(ask_placement(context, None).await?, &source, secret)?;
    unfinished(ask_placement(context, Some(Change::Report(report))).await?, &source).map(drop)
}

/// Every step can be repeated. The first one that changes anything fixes the keys and the stored metadata, and the last one opens the cluster.
pub async fn finish(
    context: &Arc<ProxyContext>,
    secret: &SecretDigest,
    mut requests: Streaming<FinishRestoreRequest>,
) -> Result<RestoreDone, Status> {
    let mut restoring = RestoreSession::new(context);
    let mut ttls = HashMap::new();
    let (last, end) = loop {
        let mut request =
            requests.message().await?.ok_or_else(|| Status::aborted("braid: the backup is incomplete"))?;
        for LeaseSpan { lease, first, last } in std::mem::take(&mut request.spans) {
            let span = KeyRange::user(&first, &[&last[..], &[0]].concat());
            let ranges = restoring.ranges.entry(lease).or_default();
            for (route, _) in context.regions.split_by_region(&span, step()).await? {
                ranges.push(LeaseRange { start: route.range.start.clone(), end: route.range.end.clone() });
            }
            ranges.dedup();
        }
        ttls.extend(request.leases_if_attached.iter().map(|lease| (lease.id, lease.ttl)));
        let part = request.part.take().unwrap_or_default();
        let end = part.end;
        restoring.add_metadata(part);
        if let Some(end) = end {
            break (request, end);
        }
    };
    let (source, done) = (last.source, last.progress.unwrap_or_default());
    let stored = ask_placement(context, None).await?;
    // Gate::Since0_8: the cut-over of 0.7.0 does not set `keep_leases`.
    let is_cut_over = end.bump == 0 && stored.checkpoint.as_ref().is_some_and(|last| last.is_migration);
    let has_ended_leases = !end.keep_leases && !is_cut_over && can_end_leases(context);
    if !stored.is_unfinished && stored.checkpoint.as_ref().is_some_and(|last| last.source == source && is_loaded(last))
    {
        // Only the response was lost, and clients may be using the cluster.
        drop_metadata(context).await;
        let revision = read_revision::take(&context.sequencer, step()).await?.revision;
        let auth_store = crate::backup::users(context).await?;
        let (users, has_auth) = (auth_store.user_names().len() as u64, auth_store.is_enabled());
        let leases = restoring.leases.len() as u64;
        return Ok(RestoreDone { revision, leases, users, has_auth, has_ended_leases, ..RestoreDone::default() });
    }
    let checkpoint = bound(authorized(stored, &source, secret)?)?;
    // Root needs no secret to promote a standby with what it has, because it then opens with the source's users.
    if last.stored_metadata.is_none() || done.revision > progress_of(&checkpoint).revision {
        secret.must_match(&checkpoint)?;
    }
    if let Some(digest) = &last.stored_metadata {
        // Also before the loading ends, which cannot be undone.
        must_have_metadata(&checkpoint, digest)?;
    }
    let accepts_wrong_keys = last.accepts_wrong_keys && checkpoint.standby.is_some();
    let checkpoint = Box::pin(end_loading(context, checkpoint, &done, accepts_wrong_keys)).await?;
    if let Some(digest) = &last.stored_metadata {
        let MetadataContent { part, leases_if_attached } = stored_metadata(context, &source, digest).await?;
        ttls = leases_if_attached.iter().map(|lease| (lease.id, lease.ttl)).collect();
        restoring = RestoreSession::new(context);
        restoring.add_metadata(part.unwrap_or_default());
    }
    let _restores = context.heartbeater.restores();
    let revision = match checkpoint.is_migration && end.bump == 0 {
        // No client has read here, and etcd can only follow back if no revision is skipped.
        true => restoring.make_visible(end).await?,
        false if last.has_explicit_bump => restoring.continue_above_reads(end).await?,
        false => restoring.continue_above_reads(with_bump(end)).await?,
    };
    if let Some(expected) = done.keys.filter(|_| !progress_of(&checkpoint).is_counted && !accepts_wrong_keys) {
        must_have_keys(context, &checkpoint, expected).await?;
        advance(context, &source, RestoreProgress { is_counted: true, ..done }).await?;
    }
    let mut leases_without_ttl = 0;
    if checkpoint.standby.is_some() || last.stored_metadata.is_some() || checkpoint.is_migration && last.unknown_ttl > 0
    {
        restoring.ranges = loaded_keys::leases(context, revision).await?;
        leases_without_ttl = add_attached_leases(&mut restoring, &ttls, last.unknown_ttl);
    }
    users::void_tokens(context, restoring.auth_revision).await?;
    users::restore(context, &restoring.users).await?;
    let changes = || restoring.users.iter().filter_map(|change| change.change.as_ref());
    let users = changes().filter(|change| matches!(change, AuthChange::AddUser(_))).count() as u64;
    let has_auth = changes().any(|change| matches!(change, AuthChange::Enable(_)));
    let opened = restoring.open(revision, has_ended_leases).await?;
    if checkpoint.metadata.is_some() {
        drop_metadata(context).await;
    }
    Ok(RestoreDone { leases_without_ttl, users, has_auth, ..opened })
}

/// Has placement delete the stored metadata of a restore that is complete. In an open cluster, any report of progress does that.
async fn drop_metadata(context: &ProxyContext) {
    if let Err(why) = ask_placement(context, Some(Change::Advance(RestoreCheckpoint::default()))).await {
        tracing::warn!(why = why.message(), "placement keeps its copy of the source's leases and users");
    }
}

fn must_have_metadata(checkpoint: &RestoreCheckpoint, digest: &[u8]) -> Result<(), Status> {
    match &checkpoint.metadata {
        Some(metadata) if metadata.digest == digest => Ok(()),
        _ => Err(Status::out_of_range("braid: this standby has stored other leases and users meanwhile")),
    }
}

async fn stored_metadata(context: &ProxyContext, source: &str, digest: &[u8]) -> Result<MetadataContent, Status> {
    let stored = send(context, CheckpointRestoreRequest { with_metadata: true, ..Default::default() }).await?;
    let checkpoint = unfinished(stored, source)?;
    must_have_metadata(&checkpoint, digest)?;
    let content = checkpoint.metadata.and_then(|metadata| metadata.content);
    content.ok_or_else(|| {
        Status::data_loss("braid: this standby has lost its stored leases and users: promote it from its backups")
    })
}

/// Has placement reject further keys, provided that `done` is all that the cluster has.
async fn end_loading(
    context: &ProxyContext,
    mut checkpoint: RestoreCheckpoint,
    done: &RestoreProgress,
    accepts_wrong_keys: bool,
) -> Result<RestoreCheckpoint, Status> {
    if !is_loaded(&checkpoint) {
        abort_if_written(context, &checkpoint).await?;
        let (source, progress) = (checkpoint.source, Some(RestoreProgress { is_loaded: true, ..done.clone() }));
        let reported = RestoreCheckpoint { source, progress, keys_differ: accepts_wrong_keys, ..Default::default() };
        checkpoint = report_progress(context, reported).await?;
    }
    let stored = progress_of(&checkpoint);
    if checkpoint.keys_differ && !accepts_wrong_keys {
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

async fn must_have_keys(context: &ProxyContext, checkpoint: &RestoreCheckpoint, expected: u64) -> Result<(), Status> {
    match loaded_keys::count(context).await? {
        keys if keys == expected => Ok(()),
        keys => Err(Status::data_loss(format!(
            "braid: the cluster has {keys} keys, but the backup has {expected}, so it stays closed: {}",
            advice_on_wrong_keys(checkpoint)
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

/// Moves the sequencer to `revision` while keys are still being loaded.
async fn raise_revision(context: &ProxyContext, checkpoint: &RestoreCheckpoint, revision: i64) -> Result<(), Status> {
    end_write_check(context, checkpoint).await?;
    until_known(false, |_| skip_to(&context.sequencer, revision)).await
}

/// Once the restore itself moves the sequencer, writes of clients cannot be detected any more. So a last check is made.
async fn end_write_check(context: &ProxyContext, checkpoint: &RestoreCheckpoint) -> Result<(), Status> {
    if checkpoint.begun_epoch != 0 {
        abort_if_written(context, checkpoint).await?;
        let stored = ask_placement(context, Some(Change::SkipRevisions(checkpoint.source.clone()))).await?;
        unfinished(stored, &checkpoint.source)?;
    }
    Ok(())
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
        ask_placement(context, Some(Change::Clear(true))).await?;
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
    let reported =
        RestoreCheckpoint { source: source.to_owned(), progress: Some(progress), ..RestoreCheckpoint::default() };
    report_progress(context, reported).await
}

async fn report_progress(context: &ProxyContext, reported: RestoreCheckpoint) -> Result<RestoreCheckpoint, Status> {
    let (source, recoveries) = (reported.source.clone(), progress_of(&reported).recoveries);
    let checkpoint = usable(unfinished(ask_placement(context, Some(Change::Advance(reported))).await?, &source)?)?;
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
    let problem = match checkpoint.standby {
        Some(_) => "this standby's keys differ from its backups, or its regions were recovered",
        None => "regions were recovered during the restore, and may have lost keys",
    };
    Status::failed_precondition(format!("braid: {problem}: {}", advice_on_wrong_keys(checkpoint)))
}

fn advice_on_wrong_keys(checkpoint: &RestoreCheckpoint) -> &'static str {
    match checkpoint.standby {
        Some(_) => "start again with empty data directories, or promote the standby with --accept-wrong-keys",
        None => "start again with empty data directories",
    }
}

/// Whether it is a standby whose source is not known yet.
fn is_unbound(checkpoint: &RestoreCheckpoint) -> bool {
    checkpoint.standby.is_some_and(|standby| standby.source_cluster == 0)
}

fn bound(checkpoint: RestoreCheckpoint) -> Result<RestoreCheckpoint, Status> {
    if is_unbound(&checkpoint) {
        return Err(Status::failed_precondition(
            "braid: this standby has found no backup yet, so it has nothing to load or open",
        ));
    }
    Ok(checkpoint)
}

/// Like [`unfinished`], for a caller with `secret`. The secret of a standby is in its backups, so only calls that need those check it.
fn authorized(
    stored: CheckpointRestoreResponse,
    source: &str,
    secret: &SecretDigest,
) -> Result<RestoreCheckpoint, Status> {
    if let Some(checkpoint) = stored.checkpoint.as_ref().filter(|last| stored.is_unfinished && last.standby.is_none()) {
        secret.must_match(checkpoint)?;
    }
    unfinished(stored, source)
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
    send(context, CheckpointRestoreRequest { change, ..Default::default() }).await
}

pub async fn send(
    context: &ProxyContext,
    request: CheckpointRestoreRequest,
) -> Result<CheckpointRestoreResponse, Status> {
    let timeouts = timeouts();
    let asked = context.placement.checkpoint_restore(request, timeouts.deadline).await;
    asked.map_err(|error| placement_unavailable(error, timeouts))
}
