//! Changes holds on history and the checkpoint of a restore for proxies. [`crate::state::backup_state`] explains what is stored.

use std::sync::Arc;

use braid_control::pb::backup_state_server::BackupState;
use braid_control::pb::checkpoint_restore_request::Change;
use braid_control::pb::destination_hold_request::Change as HoldChange;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    CheckpointRestoreRequest, CheckpointRestoreResponse, DestinationHoldRequest, DestinationHoldResponse, HistoryHold,
    HistoryHolds, HoldHistoryRequest, HoldHistoryResponse, MetadataContent, RestoreState, SetStandbyMetadata,
};
use braid_proto::cluster_version::Gate;
use braid_proto::id::Term;
use braid_proto::pb::ClusterEvent;
use braid_proto::pb::cluster_event::Kind;
use braid_world::world;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::context::event_log::event;
use crate::membership::change::{self, MemberListChangeError};
use crate::state::{PlacementState, backup_state};
use crate::users::auth_versions::Followers;
use crate::users::{AuthChangeError, source_users};

pub mod checkpoint;
pub mod findings;
pub mod marks;
pub mod standby_findings;

/// Commits the operation that `decide` returns, if any, one change at a time. All of them can be repeated.
async fn commit(
    context: &PlacementContext,
    term: Term,
    decide: impl FnOnce(&PlacementState) -> Option<Op>,
) -> Result<(), String> {
    let turn = context.lock_changes().await?;
    let Some(op) = context.replica.read(decide) else { return Ok(()) };
    context.commit_locked(turn, term, op).await.map(drop).map_err(|error| error.to_string())
}

async fn edit_holds(
    context: &PlacementContext,
    term: Term,
    edit: impl FnOnce(&mut Vec<HistoryHold>),
) -> Result<(), Status> {
    let decide = |state: &PlacementState| {
        let mut holds = state.holds().to_vec();
        edit(&mut holds);
        (holds != state.holds()).then_some(Op::SetHolds(HistoryHolds { holds }))
    };
    commit(context, term, decide).await.map_err(Status::unavailable)
}

/// `edit` returns the new content of the checkpoint's metadata, if any.
async fn edit_restore(
    context: &PlacementContext,
    term: Term,
    edit: impl FnOnce(&mut RestoreState, &PlacementState) -> Option<MetadataContent>,
) -> Result<(), String> {
    let decide = |state: &PlacementState| {
        let mut restore = state.restore().clone();
        match edit(&mut restore, state) {
            None => (restore != *state.restore()).then_some(Op::SetRestore(restore)),
            content => Some(Op::SetStandbyMetadata(SetStandbyMetadata { restore: Some(restore), content })),
        }
    };
    commit(context, term, decide).await
}

async fn close_for_restore(context: &PlacementContext, term: Term) -> Result<(), Status> {
    change::set_restoring(context, term, true).await.map_err(|error| match error {
        MemberListChangeError::Judged(error) => error.into(),
        MemberListChangeError::NotLeader => Status::unavailable("the placement leader has changed"),
        MemberListChangeError::NotDone(why) | MemberListChangeError::Unknown(why) => Status::unavailable(why),
    })
}

/// Every cause may pass, so the command repeats its call.
fn users_not_copied(error: AuthChangeError) -> Status {
    let why = match error {
        AuthChangeError::Judged(error) => error.message.to_owned(),
        AuthChangeError::NotYet(why) | AuthChangeError::NotDone(why) | AuthChangeError::Unknown(why) => why,
    };
    Status::unavailable(format!("braid: cannot copy the source's users: {why}"))
}

/// Tells an unfinished restore that a recovery may lose what it has loaded.
pub async fn note_recovery(context: &PlacementContext, term: Term) -> Result<(), String> {
    if !context.replica.read(|state| state.closed_by().restore) {
        return Ok(());
    }
    let edit = |restore: &mut RestoreState, _: &PlacementState| {
        restore.checkpoint.iter_mut().for_each(checkpoint::on_recovery);
        None
    };
    edit_restore(context, term, edit).await
}

/// Keeps every backup from continuing a chain from before this call.
pub async fn change_history_id(context: &PlacementContext, term: Term) -> Result<(), String> {
    let edit = |restore: &mut RestoreState, _: &PlacementState| {
        restore.fills += 1;
        None
    };
    edit_restore(context, term, edit).await
}

/// Draws the secret for standbys if it is due. Before authentication is on, anyone could read it.
async fn draw_standby_secret(context: &PlacementContext, term: Term) -> Result<(), String> {
    let is_due = |state: &PlacementState| state.users().is_enabled() && state.restore().standby_secret.is_empty();
    if !context.replica.read(is_due) {
        return Ok(());
    }
    let edit = |restore: &mut RestoreState, state: &PlacementState| {
        if is_due(state) {
            restore.standby_secret = format!("{:016x}{:016x}", world::random_u64(), world::random_u64());
        }
        None
    };
    edit_restore(context, term, edit).await
}

/// Stores a mark that covers `revision`, unless there is one.
async fn mark(context: &PlacementContext, term: Term, revision: i64) -> Result<(), String> {
    let is_due = |state: &PlacementState| !marks::covers(state.restore(), revision);
    if !context.replica.read(is_due) {
        return Ok(());
    }
    let edit = |restore: &mut RestoreState, _: &PlacementState| {
        marks::cover(restore, revision, term, world::random_u64());
        None
    };
    edit_restore(context, term, edit).await
}

/// The text of the event for `request`, if it has one, and whether that is a warning.
fn outcome(request: &DestinationHoldRequest) -> Option<(String, bool)> {
    let name = &request.destination;
    Some(match request.change.as_ref()? {
        HoldChange::Run(run) if run.failure.is_empty() => {
            (format!("the backup to {name} is complete, up to revision {}", run.revision), false)
        }
        HoldChange::Run(run) => (format!("the backup to {name} has failed: {}", run.failure), true),
        HoldChange::Forget(_) => (format!("backups to {name} are no longer expected"), false),
        _ => return None,
    })
}

/// Applies a proxy's `change` to `stored`. Returns the new content of the checkpoint's metadata, if any.
fn apply(stored: &mut RestoreState, state: &PlacementState, change: Change) -> Option<MetadataContent> {
    stored.fills += u64::from(matches!(change, Change::Begin(_) | Change::Clear(_)));
    match (change, stored.checkpoint.as_mut().filter(|_| state.closed_by().restore)) {
        (Change::Begin(new), None) => stored.checkpoint = Some(new),
        (Change::Begin(new), Some(checkpoint)) if checkpoint::is_unbound(checkpoint) => *checkpoint = new,
        (Change::Advance(reported), Some(checkpoint)) if !checkpoint::is_unbound(checkpoint) => {
            return checkpoint::advance_with_metadata(checkpoint, reported);
        }
        (Change::SkipRevisions(source), Some(checkpoint)) => checkpoint::skip_revisions(checkpoint, &source),
        (Change::Report(report), Some(checkpoint)) => checkpoint::report(checkpoint, report, world::unix_ms()),
        (Change::Clear(_), _) => stored.checkpoint = None,
        // The restore is complete, so its metadata is not needed any more.
        (Change::Advance(_), None) => stored.checkpoint.iter_mut().for_each(|checkpoint| checkpoint.metadata = None),
        (Change::Begin(_) | Change::Advance(_) | Change::SkipRevisions(_) | Change::Report(_), _) => {}
    }
    None
}

pub struct BackupService {
    pub context: Arc<PlacementContext>,
    pub followers: Arc<Followers>,
}

#[tonic::async_trait]
impl BackupState for BackupService {
    async fn hold_history(
        &self,
        request: Request<HoldHistoryRequest>,
    ) -> Result<Response<HoldHistoryResponse>, Status> {
        let ((header, term), request) = (self.context.confirmed_header().await, request.into_inner());
        if let Some(term) = term {
            let now_ms = world::unix_ms();
            edit_holds(&self.context, term, |holds| backup_state::hold(holds, request.revision, now_ms)).await?;
        }
        Ok(Response::new(HoldHistoryResponse { header: Some(header) }))
    }

    async fn hold_for_destination(
        &self,
        request: Request<DestinationHoldRequest>,
    ) -> Result<Response<DestinationHoldResponse>, Status> {
        let ((header, term), mut request) = (self.context.confirmed_header().await, request.into_inner());
        let marked_revision = request.marked_revision;
        if let Some(term) = term.filter(|_| request.change.is_some()) {
            let outcome = outcome(&request);
            if let Some(HoldChange::Run(run)) = &mut request.change
                && !self.context.replica.read(|state| state.cluster_version().allows(Gate::Since0_8))
            {
                run.failure.clear();
            }
            let now_ms = world::unix_ms();
            let floor = self.context.leader_cache(term).history_floor;
            let edit = |holds: &mut _| backup_state::hold_for_destination(holds, request, floor, now_ms);
            edit_holds(&self.context, term, edit).await?;
            if let Some((text, is_warning)) = outcome {
                self.context.event_log.record_once(ClusterEvent { is_warning, ..event(term, Kind::Backup) }, text);
            }
        }
        if let Some(term) = term {
            draw_standby_secret(&self.context, term).await.map_err(Status::unavailable)?;
            mark(&self.context, term, marked_revision).await.map_err(Status::unavailable)?;
        }
        Ok(Response::new(self.context.replica.read(|state| DestinationHoldResponse {
            history_id: backup_state::history_id(state, header.generation),
            standby_secret: state.restore().standby_secret.clone(),
            marks: state.restore().marks.clone(),
            header: Some(header),
        })))
    }

    async fn checkpoint_restore(
        &self,
        request: Request<CheckpointRestoreRequest>,
    ) -> Result<Response<CheckpointRestoreResponse>, Status> {
        let ((header, term), request) = (self.context.confirmed_header().await, request.into_inner());
        if let Some((term, change)) = term.zip(request.change) {
            self.context.leader_cache(term).liveness.note_restore(Instant::now());
            let begins = matches!(change, Change::Begin(_));
            let secret_digest = match &change {
                Change::Advance(reported) => reported.secret_digest.clone(),
                _ => Default::default(),
            };
            let edited = edit_restore(&self.context, term, |stored, state| apply(stored, state, change)).await;
            edited.map_err(Status::unavailable)?;
            // CRASH: a checkpoint in an open cluster. Safe: no key is loaded before it is closed, and the next restore replaces it.
            if begins {
                close_for_restore(&self.context, term).await?;
            }
            // After the edit, with which a standby takes its secret. Without a secret, its command would be locked out.
            if let Some(root) = request.root {
                let copied = Box::pin(source_users::copy_administrators(
                    &self.context,
                    &self.followers,
                    term,
                    &secret_digest,
                    root,
                ))
                .await;
                copied.map_err(users_not_copied)?;
            }
        }
        if let Some((term, users)) = term.zip(request.users) {
            Box::pin(source_users::install(&self.context, &self.followers, term, users))
                .await
                .map_err(users_not_copied)?;
        }
        let (checkpoint, is_unfinished) = self.context.replica.read(|state| {
            let mut checkpoint = state.restore().checkpoint.clone();
            if let Some(metadata) = checkpoint.as_mut().and_then(|it| it.metadata.as_mut()) {
                metadata.content = state.standby_metadata().filter(|_| request.with_metadata).cloned();
            }
            (checkpoint, state.closed_by().restore)
        });
        Ok(Response::new(CheckpointRestoreResponse { header: Some(header), checkpoint, is_unfinished }))
    }
}
