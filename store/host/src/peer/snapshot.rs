//! Raft snapshots from the point of view of one peer: a leader requests, generates and sends them; a follower receives and installs them.
//!
//! A follower installs a snapshot in this order. Each step is durable before the next one (for the details see `crate::snapshot`):
//!
//! 1. RocksDB: "applying", with what to install and the resulting apply state.
//! 2. Log: cleaned, raft state at the snapshot. From here on the snapshot may be acknowledged.
//! 3. RocksDB: the region's old data is deleted, the files are ingested.
//! 4. RocksDB: "normal".

use std::sync::Arc;

use braid_proto::id::{PeerId, RegionId};
use braid_proto::pb::SnapshotManifest;
use raft::SnapshotStatus;
use raft::eraftpb::{Entry, Message, Snapshot};

use super::{InitState, OutgoingSnapshot, PeerContext, PeerEffects, RaftPeer};
use crate::RegionMachine;
use crate::admin::conf_change::votes;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::{ReadySnapshot, SnapshotSlot};
use crate::mailbox::{InboundMessage, IncomingSnapshot, SnapshotDir};
use crate::meta::{ApplyState, RaftState};
use crate::tasks::{HelperTask, InstallSnapshotTask};

/// A region with fewer working voters cannot lose another one.
const SAFE_VOTERS: usize = 3;

pub(super) enum SnapshotInstall {
    /// raft has accepted it. These are its files; the next pass has its intent written.
    Accepted(Box<(SnapshotManifest, SnapshotDir)>),
    /// A helper is writing its intent.
    WritingIntent,
    /// Its intent is durable. The next pass cleans the log.
    IntentWritten(Box<InstallSnapshotTask>),
    /// Its data is being installed. These entries after it are already committed, and have to wait.
    Installing(Vec<Entry>),
    /// Its data is installed. The next pass hands these entries to the apply thread.
    Installed(Vec<Entry>),
}

/// The leader's side.
impl RaftPeer {
    pub(super) fn want_snapshot(&mut self, now: MonotonicTime, env: &PeerContext, effects: &mut PeerEffects) {
        let SnapshotSlot::Wanted(to) = *self.raw.store().snapshots.borrow() else { return };
        let matched = self.matched(to).unwrap_or(0);
        let may_begin =
            self.leader_state().is_some_and(|leader_state| leader_state.snapshot_backoff.may_begin(to, matched, now));
        // A frozen region is not sent, because it would not be frozen on the receiving side.
        if !may_begin || self.handle.frozen().is_some() {
            // raft will ask again.
            self.raw.store().snapshots.replace(SnapshotSlot::Idle);
            return;
        }
        let voters = || self.members.peers.iter().filter(|peer| votes(peer));
        let is_repair = voters().count() < SAFE_VOTERS
            || voters().any(|peer| peer.id == to || self.is_down_and_unresponsive(peer.id, now, env));
        effects.generate.push((self.region_id(), self.peer_id(), to, is_repair));
    }

    /// The requested snapshot is now being generated.
    pub fn on_generating(&mut self, now: MonotonicTime, env: &PeerContext) {
        let SnapshotSlot::Wanted(to) = *self.raw.store().snapshots.borrow() else { return };
        self.raw.store().snapshots.replace(SnapshotSlot::Generating);
        let matched = self.matched(to).unwrap_or(0);
        if let Some(leader_state) = self.leader_state_mut() {
            leader_state.snapshot_backoff.begin(to, matched, now, env.timing.tick);
        }
    }

    /// How much of the log a follower has, as far as this leader knows.
    pub(super) fn matched(&self, peer: u64) -> Option<u64> {
        self.raw.raft.prs().get(peer).map(|progress| progress.matched)
    }

    /// The raft snapshot for `to` could not be made, or did not arrive.
    fn on_failed_snapshot(&mut self, to: u64, why: &str) {
        metrics::counter!("braid_raft_snapshots_failed_total").increment(1);
        let Some(leader_state) = self.leader_state_mut() else { return };
        let is_news = leader_state.snapshot_backoff.fail(to, why);
        let (region, to) = (RegionId(self.region_id()), PeerId(to));
        match is_news {
            true => tracing::warn!(%region, %to, why, "a raft snapshot failed; retrying with backoff"),
            false => tracing::debug!(%region, %to, why, "a raft snapshot failed again"),
        }
        self.publish_failed_snapshots();
    }

    /// Publishes which peers wait for another raft snapshot after one has failed.
    pub(super) fn publish_failed_snapshots(&self) {
        let failed = self
            .leader_state()
            .map(|leader_state| leader_state.snapshot_backoff.failed(|peer| self.matched(peer)))
            .unwrap_or_default();
        let shown = &self.handle.0.failed_snapshots;
        if shown.load().as_deref().map_or(&[][..], Vec::as_slice) != failed {
            shown.store((!failed.is_empty()).then(|| Arc::new(failed)));
        }
    }

    /// A snapshot for `to` was made, or could not be made.
    pub fn on_generated(
        &mut self,
        to: u64,
        result: Result<Box<ReadySnapshot>, String>,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        let leads = self.is_leader();
        let slot = match result {
            Ok(ready) if leads => SnapshotSlot::Ready(ready),
            Ok(_) => SnapshotSlot::Idle,
            Err(why) => {
                self.end_attempt(to, now, env);
                self.on_failed_snapshot(to, &why);
                SnapshotSlot::Idle
            }
        };
        let is_ready = matches!(slot, SnapshotSlot::Ready(_));
        self.raw.store().snapshots.replace(slot);
        // Otherwise raft would send it only after the follower's next heartbeat response.
        if is_ready && self.raw.raft.prs().get(to).is_some() {
            self.raw.raft.send_append(to);
        }
    }

    /// Sends the snapshot that raft has taken, with its files.
    pub(super) fn send_snapshot(&mut self, message: Message, effects: &mut PeerEffects) {
        let (to, index) = (message.to, message.get_snapshot().get_metadata().index);
        let slot = self.raw.store().snapshots.take();
        match (slot, self.envelope(message)) {
            (SnapshotSlot::Ready(ready), Some((host, message))) if ready.to == to => {
                self.raw.store().snapshots.replace(SnapshotSlot::Sending(to, Some(ready.guard)));
                let (region, peer, stream) = (self.region_id(), self.peer_id(), ready.stream);
                effects.snapshots.push(OutgoingSnapshot { region, peer, to, host, message, stream });
                if let Some(leader_state) = self.leader_state_mut() {
                    leader_state.snapshot_backoff.send(to, index);
                }
            }
            // The peer has lost its role meanwhile, and with it the files. This is treated like a failure of the transport.
            _ => _ = self.raw.store().snapshots.replace(SnapshotSlot::Failed(to)),
        }
    }

    /// Tells raft that a snapshot could not be sent.
    pub(super) fn report_failed_snapshot(&mut self) {
        let SnapshotSlot::Failed(to) = *self.raw.store().snapshots.borrow() else { return };
        self.raw.store().snapshots.replace(SnapshotSlot::Idle);
        self.raw.report_snapshot(to, SnapshotStatus::Failure);
    }

    /// A snapshot has reached `to`, or could not be sent.
    pub fn on_sent(&mut self, to: u64, result: &Result<(), String>, now: MonotonicTime, env: &PeerContext) {
        self.end_attempt(to, now, env);
        let is_cancelled = matches!(*self.raw.store().snapshots.borrow(), SnapshotSlot::Sending(_, None));
        if let Err(why) = result
            && !is_cancelled
        {
            self.on_failed_snapshot(to, why);
        }
        if matches!(*self.raw.store().snapshots.borrow(), SnapshotSlot::Sending(peer, _) if peer == to) {
            self.raw.store().snapshots.replace(SnapshotSlot::Idle);
        }
        let status = if result.is_ok() { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to, status);
    }

    fn end_attempt(&mut self, to: u64, now: MonotonicTime, env: &PeerContext) {
        if let Some(leader_state) = self.leader_state_mut() {
            leader_state.snapshot_backoff.end(to, now, env.timing.tick);
        }
    }

    /// The transport has rejected a message to `to`.
    pub fn on_unreachable(&mut self, to: u64) {
        self.raw.report_unreachable(to);
    }
}

/// The follower's side.
impl RaftPeer {
    pub fn is_installing(&self) -> bool {
        !matches!(self.snapshot_install, None | Some(SnapshotInstall::Installed(_)))
    }

    /// Whether a helper is writing the intent of a raft snapshot, or its data. Until that is done, nothing else happens to the peer.
    pub(super) fn awaits_data(&self) -> bool {
        matches!(self.snapshot_install, Some(SnapshotInstall::WritingIntent | SnapshotInstall::Installing(_)))
    }

    /// A raft snapshot has arrived, and its range is reserved. Returns whether raft accepts it; its files are then used.
    pub fn step_snapshot(&mut self, parcel: IncomingSnapshot, now: MonotonicTime, env: &PeerContext) -> bool {
        let IncomingSnapshot { incarnation, inbound: inbound_message, manifest, dir, .. } = parcel;
        let conf_ver = inbound_message.conf_ver();
        let InboundMessage { from, message, .. } = inbound_message;
        let listed = manifest.region.as_ref().and_then(|region| region.peer(PeerId(self.peer_id()))).is_some();
        if self.members.is_destroying() || self.snapshot_install.is_some() || !listed {
            return false;
        }
        let index = message.get_snapshot().get_metadata().index;
        self.step((from, conf_ver), incarnation, message, now, env);
        let taken = self.raw.snap().is_some_and(|snapshot| snapshot.get_metadata().index == index);
        if taken {
            self.snapshot_install = Some(SnapshotInstall::Accepted(Box::new((manifest, dir))));
        }
        taken
    }

    /// Whether raft has accepted a snapshot whose intent is not durable yet. That is written once all earlier entries are applied.
    pub(super) fn awaits_intent(&mut self, effects: &mut PeerEffects) -> bool {
        let Some(snapshot) = self.raw.snap() else { return false };
        let is_due =
            |arrival: &mut SnapshotInstall| matches!(arrival, SnapshotInstall::Accepted(_)) && self.apply_bytes == 0;
        if let Some(SnapshotInstall::Accepted(files)) = self.snapshot_install.take_if(is_due) {
            let ((manifest, dir), meta, raft) = (*files, snapshot.get_metadata(), &self.raw.raft);
            let region = manifest.region.clone().expect("checked when it was stepped");
            let replaced = self.is_initialised().then(|| (*self.handle.region()).clone());
            let apply = ApplyState::at(meta.index, meta.term);
            // raft's commit index may cover entries that have arrived since, and those become durable only after the intent.
            let raft_state =
                RaftState { peer_id: self.peer_id(), term: raft.term, vote: raft.vote, commit: meta.index };
            let install =
                InstallSnapshotTask { handle: self.handle.clone(), region, replaced, manifest, dir, apply, raft_state };
            effects.installs.push(HelperTask::WriteIntent(Box::new(install)));
            self.snapshot_install = Some(SnapshotInstall::WritingIntent);
        }
        !matches!(self.snapshot_install, Some(SnapshotInstall::IntentWritten(_)))
    }

    /// The intent of `install` is durable.
    pub fn on_intent_written(&mut self, install: Box<InstallSnapshotTask>) {
        self.snapshot_install = Some(SnapshotInstall::IntentWritten(install));
    }

    /// raft returns the snapshot that it has accepted.
    pub(super) fn begin_install(&mut self, snapshot: &Snapshot) -> Box<InstallSnapshotTask> {
        let Some(SnapshotInstall::IntentWritten(install)) =
            self.snapshot_install.replace(SnapshotInstall::Installing(Vec::new()))
        else {
            panic!("r{}: raft has a snapshot without an intent", self.region_id());
        };
        let meta = snapshot.get_metadata();
        self.proposals.on_snapshot(meta.index, meta.term);
        install
    }

    /// The data of the snapshot is installed and durable, and `machine` is opened on it.
    pub fn on_installed(&mut self, machine: Arc<dyn RegionMachine>, apply: ApplyState) {
        self.snapshot_install = match self.snapshot_install.take() {
            Some(SnapshotInstall::Installing(withheld)) if !withheld.is_empty() => {
                Some(SnapshotInstall::Installed(withheld))
            }
            _ => None,
        };
        let region = self.handle.region();
        self.members.peers.clone_from(&region.peers);
        self.members.conf_ver = region.region_epoch().conf_ver;
        self.raw.advance_apply_to(apply.applied_index);
        self.init_state = InitState::Initialised(machine);
        // The previous state machine was told the role; this makes the peer tell the new one too.
        self.role.term = 0;
    }
}
