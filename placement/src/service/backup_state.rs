//! Changes holds on history and the checkpoint of a restore for proxies.

use braid_proto::alarm::UNFINISHED_RESTORE;
use braid_proto::id::Term;
use braid_proto::pb::backup_state_server::BackupState;
use braid_proto::pb::checkpoint_restore_request::Change;
use braid_proto::pb::placement_command::Op;
use braid_proto::pb::{
    ChangeMembersRequest, CheckpointRestoreRequest, CheckpointRestoreResponse, DestinationHoldRequest,
    DestinationHoldResponse, HoldHistoryRequest, HoldHistoryResponse, StoredBackupState, change_members_request,
};
use braid_world::world;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::PlacementService;
use crate::backup_state::{self, checkpoint};
use crate::context::PlacementContext;
use crate::membership::change::{self, MemberListChangeError};
use crate::state::{PlacementState, StoreRecord};

impl PlacementService {
    /// Commits what `edit` changes, one change at a time. All of them can be repeated.
    async fn edit_backup_state(
        &self,
        term: Term,
        edit: impl FnOnce(&mut StoredBackupState, &PlacementState),
    ) -> Result<(), Status> {
        let turn = self.context.lock_changes().await.map_err(Status::unavailable)?;
        let command = self.context.replica.read(|state| {
            let mut stored = backup_state::load(state.scheduling());
            edit(&mut stored, state);
            backup_state::save(state.scheduling(), &stored)
        });
        let Some(command) = command else { return Ok(()) };
        let committed = self.context.commit_locked(turn, term, Op::SetScheduling(command)).await;
        committed.map(drop).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn close_for_restore(&self, term: Term) -> Result<(), Status> {
        let raise = Some(change_members_request::Change::Raise(UNFINISHED_RESTORE));
        match change::change(&self.context, term, ChangeMembersRequest { change: raise, ..Default::default() }).await {
            Ok(_) => Ok(()),
            Err(MemberListChangeError::Judged(error)) => Err(error.into()),
            Err(MemberListChangeError::NotLeader) => Err(Status::unavailable("the placement leader has changed")),
            Err(MemberListChangeError::NotDone(why) | MemberListChangeError::Unknown(why)) => {
                Err(Status::unavailable(why))
            }
        }
    }
}

/// Tells an unfinished restore that a recovery may lose what it has loaded.
pub(super) async fn note_recovery(context: &PlacementContext, term: Term) -> Result<(), String> {
    if !context.replica.read(is_unfinished) {
        return Ok(());
    }
    let turn = context.lock_changes().await?;
    let command = context.replica.read(|state| {
        let mut stored = backup_state::load(state.scheduling());
        stored.restore.iter_mut().for_each(checkpoint::on_recovery);
        backup_state::save(state.scheduling(), &stored)
    });
    let Some(command) = command else { return Ok(()) };
    context.commit_locked(turn, term, Op::SetScheduling(command)).await.map(drop).map_err(|error| error.to_string())
}

fn is_unfinished(state: &PlacementState) -> bool {
    state.member_list().alarms.contains(&UNFINISHED_RESTORE)
}

#[tonic::async_trait]
impl BackupState for PlacementService {
    async fn hold_history(
        &self,
        request: Request<HoldHistoryRequest>,
    ) -> Result<Response<HoldHistoryResponse>, Status> {
        let ((header, term), request) = (self.context.header(), request.into_inner());
        if let Some(term) = term {
            let now_ms = world::unix_ms();
            self.edit_backup_state(term, |stored, _| backup_state::hold(&mut stored.holds, request, now_ms)).await?;
        }
        let is_old =
            |record: &StoreRecord| matches!(record.store.version.get(..4), Some("0.1." | "0.2." | "0.3." | "0.4."));
        let has_old_stores = self.context.replica.read(|state| state.present_stores().any(is_old));
        Ok(Response::new(HoldHistoryResponse { header: Some(header), has_old_stores }))
    }

    async fn hold_for_destination(
        &self,
        request: Request<DestinationHoldRequest>,
    ) -> Result<Response<DestinationHoldResponse>, Status> {
        let ((header, term), request) = (self.context.header(), request.into_inner());
        if let Some(term) = term.filter(|_| request.change.is_some()) {
            let now_ms = world::unix_ms();
            self.edit_backup_state(term, |stored, _| {
                backup_state::hold_for_destination(&mut stored.holds, request, now_ms);
            })
            .await?;
        }
        let history_id = self.context.replica.read(|state| backup_state::history_id(state, header.generation));
        Ok(Response::new(DestinationHoldResponse { header: Some(header), history_id }))
    }

    async fn checkpoint_restore(
        &self,
        request: Request<CheckpointRestoreRequest>,
    ) -> Result<Response<CheckpointRestoreResponse>, Status> {
        let (header, term) = self.context.header();
        if let Some((term, change)) = term.zip(request.into_inner().change) {
            self.context.leader_cache(term).liveness.note_restore(Instant::now());
            let begins = matches!(change, Change::Begin(_));
            let fills = begins || matches!(change, Change::Clear(_));
            self.edit_backup_state(term, |stored, state| {
                stored.fills += u64::from(fills);
                match (change, stored.restore.as_mut().filter(|_| is_unfinished(state))) {
                    (Change::Begin(new), None) => stored.restore = Some(new),
                    (Change::Advance(reported), Some(checkpoint)) => checkpoint::advance(checkpoint, reported),
                    (Change::SkipRevisions(source), Some(checkpoint)) => {
                        checkpoint::skip_revisions(checkpoint, &source)
                    }
                    (Change::Report(report), Some(checkpoint)) => {
                        checkpoint::report(checkpoint, report, world::unix_ms())
                    }
                    (Change::Clear(_), _) => stored.restore = None,
                    (Change::Begin(_), Some(_))
                    | (Change::Advance(_) | Change::SkipRevisions(_) | Change::Report(_), None) => {}
                }
            })
            .await?;
            // CRASH: a checkpoint without the alarm. Safe: no key is loaded without both, and the next restore replaces it.
            if begins {
                self.close_for_restore(term).await?;
            }
        }
        let read = |state: &PlacementState| (backup_state::load(state.scheduling()).restore, is_unfinished(state));
        let (checkpoint, is_unfinished) = self.context.replica.read(read);
        Ok(Response::new(CheckpointRestoreResponse { header: Some(header), checkpoint, is_unfinished }))
    }
}
