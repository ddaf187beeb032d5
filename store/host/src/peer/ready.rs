//! What raft wants done: collected in `collect`, acknowledged in `finish`.

use braid_proto::pb::RaftMessage;
use braid_world::sabotage;
use raft::Ready;
use raft::eraftpb::{Entry, EntryType};

use super::snapshot::SnapshotInstall;
use super::{PeerContext, RaftPeer};
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::entry_bytes;
use crate::log::{LogOp, LogWrite};
use crate::meta::RaftState;
use crate::recovery::data_loss::peer_records;
use crate::snapshot_stream::SnapshotStream;
use crate::tasks::{CommittedEntries, HelperTask};

/// Everything that the peers of a worker want done in one pass.
#[derive(Default)]
pub(crate) struct PeerEffects {
    /// Messages, each with the host it is sent to.
    pub messages: Vec<(u64, RaftMessage)>,
    pub log: LogWrite,
    pub sync: bool,
    /// Steps in the installation of raft snapshots, which begin after `log` is written.
    pub installs: Vec<HelperTask>,
    pub committed: Vec<CommittedEntries>,
    /// `committed` has entries other than data, and is applied only after `log` is written.
    pub has_admin: bool,
    /// A peer has reads or further entries that wait for the apply thread.
    pub awaits_apply: bool,
    /// Raft snapshots to make: (region, peer, receiving peer, whether it is a repair).
    pub generate: Vec<(u64, u64, u64, bool)>,
    pub snapshots: Vec<OutgoingSnapshot>,
    /// Number of entries in `log`, for metrics.
    pub appended: u64,
}

pub(crate) struct OutgoingSnapshot {
    pub region: u64,
    pub peer: u64,
    pub to: u64,
    pub host: u64,
    pub message: RaftMessage,
    pub stream: SnapshotStream,
}

impl RaftPeer {
    /// Collects what raft wants done. `room` says whether the apply thread can take more. The result must be passed to `finish`.
    pub fn collect(
        &mut self,
        now: MonotonicTime,
        env: &PeerContext,
        room: bool,
        effects: &mut PeerEffects,
    ) -> Option<Ready> {
        if self.members.is_destroying() {
            return None;
        }
        self.observe_role(now, env);
        self.send_removal_notices(effects);
        self.want_snapshot(now, env, effects);
        self.write_peer_record(effects);
        let is_held = (!room && self.apply_bytes > 0)
            || (self.apply_bytes >= env.queues.backlog_bytes_max() && !self.is_leader());
        effects.awaits_apply |=
            is_held || self.leader_state().is_some_and(|leader_state| !leader_state.reads.is_empty());
        if is_held || self.awaits_data() {
            self.note_apply_backlog();
            return None;
        }
        if let Some(SnapshotInstall::Installed(withheld)) =
            self.snapshot_install.take_if(|it| matches!(it, SnapshotInstall::Installed(_)))
        {
            self.schedule_apply(withheld, effects);
        }
        if self.awaits_intent(effects) {
            return None;
        }
        self.request_read_index();
        if !self.raw.has_ready() {
            self.note_apply_backlog();
            return None;
        }
        let mut ready = self.raw.ready();
        if let Some(leader_state) = &mut self.leader_state {
            for state in ready.take_read_states() {
                leader_state.reads.on_response(&state.request_ctx, state.index);
            }
            leader_state.reads.applied(self.handle.applied_index());
        }
        let messages = ready.take_messages();
        self.send(messages, effects);
        let (region, peer_id) = (self.region_id(), self.peer_id());
        if let Some(hard) = ready.hs() {
            self.raw.mut_store().state = RaftState { peer_id, term: hard.term, vote: hard.vote, commit: hard.commit };
        }
        if !ready.snapshot().is_empty() {
            effects.log.push(region, LogOp::Clean);
            let install = self.begin_install(ready.snapshot());
            effects.log.push(region, peer_records::of_region(&install.region));
            self.recorded_epoch = install.region.region_epoch();
            effects.installs.push(HelperTask::Install(install));
        }
        if !ready.entries().is_empty() {
            effects.appended += ready.entries().len() as u64;
            effects.log.push(region, LogOp::Append(ready.entries().clone()));
        }
        // If only the commit index has changed, the next tick writes it.
        if ready.must_sync() {
            effects.log.push(region, LogOp::State(self.raw.store().state));
            self.logged_commit = self.raw.store().state.commit;
            effects.sync = true;
        }
        let committed = ready.take_committed_entries();
        self.schedule_apply(committed, effects);
        Some(ready)
    }

    /// The log write that `collect` requested is done.
    pub fn finish(&mut self, mut ready: Ready, now: MonotonicTime, env: &PeerContext, effects: &mut PeerEffects) {
        let store = self.raw.mut_store();
        if !ready.snapshot().is_empty() {
            let meta = ready.snapshot().get_metadata();
            store.reset(meta.index, meta.term);
        }
        store.append(ready.entries());
        let messages = ready.take_persisted_messages();
        self.send(messages, effects);
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().state.commit = commit;
        }
        let messages = light.take_messages();
        self.send(messages, effects);
        let committed = light.take_committed_entries();
        match &mut self.snapshot_install {
            // These entries follow the raft snapshot and came in the same pass.
            Some(SnapshotInstall::Installing(withheld)) => *withheld = committed,
            _ => self.schedule_apply(committed, effects),
        }
        self.note_apply_backlog();
        self.notify_commit_if_urgent();
        self.report_failed_snapshot();
        let retries = true;
        sabotage!(O3, let retries = false);
        if retries {
            self.retry();
        }
        self.observe_role(now, env);
    }

    /// Notes in the log which region this is and where its other peers are, if that has changed. Nothing waits for this write.
    fn write_peer_record(&mut self, effects: &mut PeerEffects) {
        let region = self.handle.0.region.load();
        if region.region_epoch() != self.recorded_epoch && self.is_initialised() && !self.awaits_data() {
            self.recorded_epoch = region.region_epoch();
            effects.log.push(region.id, peer_records::of_region(&region));
        }
    }

    /// Writes the last raft state again. Returns false if there is none, or if this peer's log is about to be replaced or removed.
    pub fn rewrite_raft_state(&self, effects: &mut PeerEffects) -> bool {
        let state = self.raw.store().state;
        let stays = self.is_initialised() && !self.awaits_data() && !self.members.is_destroying();
        let settled = stays && state.term > 0;
        if settled {
            effects.log.push(self.region_id(), LogOp::State(state));
        }
        settled
    }

    /// Writes the commit index if it has moved. A killed process loses its write buffer, and can apply only that far again without a
    /// leader.
    pub fn log_commit(&mut self, effects: &mut PeerEffects) {
        let commit = self.raw.store().state.commit;
        if commit > self.logged_commit && self.rewrite_raft_state(effects) {
            self.logged_commit = commit;
        }
    }

    /// If a caller has asked whether this peer leads, asks the other voters.
    fn request_read_index(&mut self) {
        let is_asked = self.leader_state().is_some_and(|leader_state| !leader_state.reads.is_empty());
        if !is_asked || !self.raw.raft.commit_to_current_term() {
            return;
        }
        // If there is one voter, raft takes the leader for it and asks nobody. A leader without a vote hands over, which ends the wait.
        if self.raw.raft.prs().is_singleton() && !self.raw.raft.promotable() {
            return;
        }
        if let Some(context) = self.leader_state_mut().and_then(|leader_state| leader_state.reads.next_context()) {
            self.raw.read_index(context);
        }
    }

    /// Updates `has_apply_backlog` at the end of a pass. Within a pass, entries that have just been committed would count as a backlog.
    fn note_apply_backlog(&mut self) {
        let log = &self.raw.raft.raft_log;
        self.has_apply_backlog = log.committed.min(log.persisted) > self.scheduled_index.max(log.applied);
    }

    /// Passes committed entries to the apply thread.
    fn schedule_apply(&mut self, entries: Vec<Entry>, effects: &mut PeerEffects) {
        let Some(last) = entries.last() else { return };
        self.scheduled_index = last.index;
        // A crash may undo a change of peers that is applied. If the log knows that it is committed, raft does not campaign before it is
        // applied again.
        if entries.iter().any(|entry| entry.get_entry_type() == EntryType::EntryConfChangeV2) {
            effects.log.push(self.region_id(), LogOp::State(self.raw.store().state));
            effects.sync = true;
        }
        let done = self.proposals.committed(&entries);
        let lead = self.leader_state.as_mut().and_then(|leader_state| leader_state.announce(&entries));
        let bytes = entries.iter().map(entry_bytes).sum();
        self.apply_bytes += bytes;
        let (region, peer) = (self.region_id(), self.peer_id());
        let is_data =
            entries.iter().all(|entry| entry.context.is_empty() && entry.get_entry_type() == EntryType::EntryNormal);
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.notified_commit.is_urgent |= !is_data || lead.is_some();
        }
        effects.has_admin |= !is_data;
        let can_wait = !self.is_leader() && done.is_empty() && is_data;
        effects.committed.push(CommittedEntries { region, peer, entries, done, lead, bytes, can_wait });
    }
}
