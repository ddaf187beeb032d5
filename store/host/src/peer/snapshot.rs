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

use super::{Effects, Env, Holds, OutgoingSnapshot, Peer};
use crate::RegionMachine;
use crate::change::votes;
use crate::mail::{InboundMessage, IncomingSnapshot, SnapshotDir};
use crate::meta::{ApplyState, RaftState};
use crate::storage::{ReadySnapshot, SnapshotSlot};
use crate::support::MonotonicTime;
use crate::tasks::{HelperTask, Install};

/// A region with fewer working voters cannot lose another one.
const SAFE_VOTERS: usize = 3;

pub(super) enum Arrival {
    /// raft has accepted it. These are its files; the next pass has its intent written.
    Accepted(Box<(SnapshotManifest, SnapshotDir)>),
    /// A helper is writing its intent.
    Intending,
    /// Its intent is durable. The next pass cleans the log.
    Intended(Box<Install>),
    /// Its data is being installed. These entries after it are already committed, and have to wait.
    Installing(Vec<Entry>),
    /// Its data is installed. The next pass hands these entries to the apply thread.
    Installed(Vec<Entry>),
}

/// The leader's side.
impl Peer {
    pub(super) fn want_snapshot(&mut self, now: MonotonicTime, env: &Env, effects: &mut Effects) {
        let SnapshotSlot::Wanted(to) = *self.raw.store().snapshots.borrow() else { return };
        let matched = self.matched(to).unwrap_or(0);
        let may_begin = self.reign().is_some_and(|reign| reign.attempts.may_begin(to, matched, now));
        // A frozen region is not sent, because it would not be frozen on the receiving side.
        if !may_begin || self.handle.frozen().is_some() {
            // raft will ask again.
            self.raw.store().snapshots.replace(SnapshotSlot::Idle);
            return;
        }
        let voters = || self.members.peers.iter().filter(|peer| votes(peer));
        let is_repair =
            voters().count() < SAFE_VOTERS || voters().any(|peer| peer.id == to || self.is_away(peer.id, now, env));
        effects.generate.push((self.region_id(), self.peer_id(), to, is_repair));
    }

    /// The requested snapshot is now being generated.
    pub fn on_generating(&mut self, now: MonotonicTime, env: &Env) {
        let SnapshotSlot::Wanted(to) = *self.raw.store().snapshots.borrow() else { return };
        self.raw.store().snapshots.replace(SnapshotSlot::Generating);
        let matched = self.matched(to).unwrap_or(0);
        if let Some(reign) = self.reign_mut() {
            reign.attempts.begin(to, matched, now, env.timing.tick);
        }
    }

    /// How much of the log a follower has, as far as this leader knows.
    pub(super) fn matched(&self, peer: u64) -> Option<u64> {
        self.raw.raft.prs().get(peer).map(|progress| progress.matched)
    }

    /// The raft snapshot for `to` could not be made, or did not arrive.
    fn on_failed_snapshot(&mut self, to: u64, why: &str) {
        metrics::counter!("braid_raft_snapshots_failed_total").increment(1);
        let Some(reign) = self.reign_mut() else { return };
        let is_news = reign.attempts.fail(to, why);
        let (region, to) = (RegionId(self.region_id()), PeerId(to));
        match is_news {
            true => tracing::warn!(%region, %to, why, "a raft snapshot failed; retrying with backoff"),
            false => tracing::debug!(%region, %to, why, "a raft snapshot failed again"),
        }
        self.publish_failed_snapshots();
    }

    /// Publishes which peers wait for another raft snapshot after one has failed.
    pub(super) fn publish_failed_snapshots(&self) {
        let failed = self.reign().map(|reign| reign.attempts.failed(|peer| self.matched(peer))).unwrap_or_default();
        let shown = &self.handle.0.failed_snapshots;
        if shown.load().as_deref().map_or(&[][..], Vec::as_slice) != failed {
            shown.store((!failed.is_empty()).then(|| Arc::new(failed)));
        }
    }

    /// A snapshot for `to` was made, or could not be made.
    pub fn on_generated(&mut self, to: u64, result: Result<Box<ReadySnapshot>, String>, now: MonotonicTime, env: &Env) {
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
    pub(super) fn send_snapshot(&mut self, message: Message, effects: &mut Effects) {
        let (to, index) = (message.to, message.get_snapshot().get_metadata().index);
        let slot = self.raw.store().snapshots.take();
        match (slot, self.envelope(message)) {
            (SnapshotSlot::Ready(ready), Some((host, message))) if ready.to == to => {
                self.raw.store().snapshots.replace(SnapshotSlot::Sending(to, Some(ready.guard)));
                let (region, peer, stream) = (self.region_id(), self.peer_id(), ready.stream);
                effects.snapshots.push(OutgoingSnapshot { region, peer, to, host, message, stream });
                if let Some(reign) = self.reign_mut() {
                    reign.attempts.send(to, index);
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
    pub fn on_sent(&mut self, to: u64, result: &Result<(), String>, now: MonotonicTime, env: &Env) {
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

    fn end_attempt(&mut self, to: u64, now: MonotonicTime, env: &Env) {
        if let Some(reign) = self.reign_mut() {
            reign.attempts.end(to, now, env.timing.tick);
        }
    }

    /// The transport has refused a message to `to`.
    pub fn on_unreachable(&mut self, to: u64) {
        self.raw.report_unreachable(to);
    }
}

/// The follower's side.
impl Peer {
    pub fn is_installing(&self) -> bool {
        !matches!(self.arrival, None | Some(Arrival::Installed(_)))
    }

    /// Whether a helper is writing the intent of a raft snapshot, or its data. Until that is done, nothing else happens to the peer.
    pub(super) fn awaits_data(&self) -> bool {
        matches!(self.arrival, Some(Arrival::Intending | Arrival::Installing(_)))
    }

    /// A raft snapshot has arrived, and its range is reserved. Returns whether raft accepts it; its files are then used.
    pub fn step_snapshot(&mut self, parcel: IncomingSnapshot, now: MonotonicTime, env: &Env) -> bool {
        let IncomingSnapshot { incarnation, letter, manifest, dir, .. } = parcel;
        let conf_ver = letter.conf_ver();
        let InboundMessage { from, message, .. } = letter;
        let listed = manifest.region.as_ref().and_then(|region| region.peer(PeerId(self.peer_id()))).is_some();
        if self.members.is_condemned() || self.arrival.is_some() || !listed {
            return false;
        }
        let index = message.get_snapshot().get_metadata().index;
        self.step((from, conf_ver), incarnation, message, now, env);
        let taken = self.raw.snap().is_some_and(|snapshot| snapshot.get_metadata().index == index);
        if taken {
            self.arrival = Some(Arrival::Accepted(Box::new((manifest, dir))));
        }
        taken
    }

    /// Whether raft has accepted a snapshot whose intent is not durable yet. That is written once all earlier entries are applied.
    pub(super) fn awaits_intent(&mut self, effects: &mut Effects) -> bool {
        let Some(snapshot) = self.raw.snap() else { return false };
        let is_due = |arrival: &mut Arrival| matches!(arrival, Arrival::Accepted(_)) && self.apply_bytes == 0;
        if let Some(Arrival::Accepted(files)) = self.arrival.take_if(is_due) {
            let ((manifest, dir), meta, raft) = (*files, snapshot.get_metadata(), &self.raw.raft);
            let region = manifest.region.clone().expect("checked when it was stepped");
            let replaced = self.is_initialised().then(|| (*self.handle.region()).clone());
            let apply = ApplyState::at(meta.index, meta.term);
            // raft's commit index may cover entries that have arrived since, and those become durable only after the intent.
            let raft_state =
                RaftState { peer_id: self.peer_id(), term: raft.term, vote: raft.vote, commit: meta.index };
            let install = Install { handle: self.handle.clone(), region, replaced, manifest, dir, apply, raft_state };
            effects.installs.push(HelperTask::Intend(Box::new(install)));
            self.arrival = Some(Arrival::Intending);
        }
        !matches!(self.arrival, Some(Arrival::Intended(_)))
    }

    /// The intent of `install` is durable.
    pub fn on_intended(&mut self, install: Box<Install>) {
        self.arrival = Some(Arrival::Intended(install));
    }

    /// raft returns the snapshot that it has accepted.
    pub(super) fn begin_install(&mut self, snapshot: &Snapshot) -> Box<Install> {
        let Some(Arrival::Intended(install)) = self.arrival.replace(Arrival::Installing(Vec::new())) else {
            panic!("r{}: raft has a snapshot without an intent", self.region_id());
        };
        let meta = snapshot.get_metadata();
        self.proposals.jumped(meta.index, meta.term);
        install
    }

    /// The data of the snapshot is installed and durable, and `machine` is opened on it.
    pub fn on_installed(&mut self, machine: Arc<dyn RegionMachine>, apply: ApplyState) {
        self.arrival = match self.arrival.take() {
            Some(Arrival::Installing(withheld)) if !withheld.is_empty() => Some(Arrival::Installed(withheld)),
            _ => None,
        };
        let region = self.handle.region();
        self.members.peers.clone_from(&region.peers);
        self.members.conf_ver = region.region_epoch().conf_ver;
        self.raw.advance_apply_to(apply.applied_index);
        self.holds = Holds::Region(machine);
        // The previous state machine was told the role; this makes the peer tell the new one too.
        self.role.term = 0;
    }
}
