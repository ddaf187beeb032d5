//! The raft worker: one thread that owns the raft groups of its regions.
//!
//! ```text
//!  mailbox, tick ──────► step ──► collect ──► leaders' messages out, apply ──┐
//!        ▲                                                                   ▼
//!        └── while something is ready ◄── acks out ◄── finish ◄── one log write, one fsync for all regions
//! ```
//!
//! The log is written on this thread. So a store with a hanging disk also stops ticking, sending heartbeats and requesting support, and
//! loses its leaders, instead of keeping leaders that cannot commit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::Domain;
use crossbeam_channel::Receiver;
use raft::Ready;

use crate::context::HostContext;
use crate::error::fatal;
use crate::liveness::store_liveness::{MonotonicTime, SupportStatus};
use crate::liveness::vote_guard::{VoteGuard, is_vote_request};
use crate::log::LogOp;
use crate::log::retention::TruncateReason;
use crate::mailbox::{InboundMessage, IncomingSnapshot, NewPeer, PeerOrigin, TaskResult, WorkerMailbox, WorkerMsg};
use crate::merge_source::LeftoverSources;
use crate::meta::RaftState;
use crate::metrics;
use crate::peer::{PeerEffects, RaftPeer};
use crate::peer_handle::PeerHandle;
use crate::queue_delay::ThreadQueue;
use crate::region_map::{RegionMap, RegionSet, take_in_order};
use crate::region_table::RangeReservation;
use crate::snapshot_stream::SnapshotSendPermit;
use crate::tasks::{ApplyTask, BuildSnapshotTask, HelperTask};

mod create_peer;
mod destroy_peer;
mod election_clocks;
mod evict_leaders;
mod outbox;
mod tick_backlog;
mod ticks;

use create_peer::EarlyVotes;
use election_clocks::ElectionClocks;
use tick_backlog::TickBacklog;
use ticks::keep_awake;

/// How many notes, and how many pieces of mail, are taken before raft processes them.
const DRAIN_MAX: usize = 1024;
/// The limit for raft messages, which are counted separately because one piece of mail may contain all those of a frame.
const RAFT_MESSAGES_MAX: usize = 4096;
/// Shorter writes of the log explain no slow request. A busy worker is in one of them nearly all the time.
const SLOW_WRITE: Duration = Duration::from_millis(5);

pub(crate) struct RaftWorker {
    index: usize,
    core: Arc<HostContext>,
    mailbox: Arc<WorkerMailbox>,
    task_results: Receiver<TaskResult>,
    /// Boxed, because many slots of the table are empty.
    peers: RegionMap<Box<RaftPeer>>,
    /// Peers for which raft may have something to do.
    dirty: RegionSet,
    /// Peers that are ticked. All others sleep.
    awake: RegionSet,
    /// How this store and the others stood to each other at the last tick. Sleeping peers rely on it.
    support_statuses: Vec<SupportStatus>,
    /// The hosts that accepted no connection, as of the last tick.
    unreachable: Vec<u64>,
    election_clocks: ElectionClocks,
    tick_backlog: TickBacklog,
    ticks: u64,
    /// The last region that the patrol has woken.
    patrolled: Option<u64>,
    /// Visits that the patrol has not made yet, in peers times ticks.
    patrol_due: u64,
    /// The name of this worker in metrics.
    label: String,
    next_tick: MonotonicTime,
    /// When the last write of the log began and ended.
    last_write: (MonotonicTime, MonotonicTime),
    early_votes: EarlyVotes,
    /// Regions whose peer here is destroyed, but whose data is not deleted yet.
    destroying: BTreeSet<u64>,
    /// Since the last tick, a peer has waited for its entries to be applied. Otherwise applied data does not wake the worker.
    awaits_apply: bool,
    /// Entries were committed since the last tick.
    has_committed: bool,
    /// Truncations to include in the next log write.
    compactions: Vec<(u64, u64)>,
    next_gc: MonotonicTime,
    stopping: bool,
}

impl RaftWorker {
    pub fn new(index: usize, core: Arc<HostContext>, task_results: Receiver<TaskResult>) -> Self {
        let mail = Arc::clone(&core.worker_senders[index].mailbox);
        let now = MonotonicTime::monotonic();
        let next_gc = now.plus(core.env.timing.log_gc);
        let label = format!("{}-{index}", core.domain.as_str_name().to_lowercase());
        Self {
            index,
            core,
            mailbox: mail,
            task_results,
            peers: RegionMap::default(),
            dirty: RegionSet::default(),
            awake: RegionSet::default(),
            support_statuses: Vec::new(),
            unreachable: Vec::new(),
            election_clocks: ElectionClocks::new(),
            tick_backlog: TickBacklog::default(),
            ticks: 0,
            patrolled: None,
            patrol_due: 0,
            label,
            next_tick: now,
            last_write: (now, now),
            early_votes: EarlyVotes::default(),
            destroying: BTreeSet::new(),
            awaits_apply: false,
            has_committed: false,
            compactions: Vec::new(),
            next_gc,
            stopping: false,
        }
    }

    pub fn run(mut self) {
        while let Some(rest) = self.run_once() {
            if !rest.is_zero() && !self.drain() {
                self.mailbox.wakeup().sleep(Some(rest), !self.awaits_apply);
            }
        }
    }

    /// One step: takes waiting notes and mail, ticks if a tick is due, and does what raft wants. Returns how long the worker can wait if
    /// nothing arrives, or `None` after the last step.
    pub fn run_once(&mut self) -> Option<Duration> {
        self.drain();
        let now = MonotonicTime::monotonic();
        if now >= self.next_tick {
            // One worker stands for all, or a single pause would count several times.
            if self.index == 0 {
                self.core.env.support.latency().ticked(now.since(self.next_tick), now);
            }
            // Time in a write of the log is the disk's.
            let on_disk = self.last_write.1.since(self.last_write.0.max(self.next_tick));
            self.core.queue_delays.record(
                ThreadQueue::Raft(self.index),
                now.since(self.next_tick).saturating_sub(on_disk),
                now,
            );
            // After a stall there is one tick, not many: time that this worker has missed must not start elections.
            self.next_tick = now.plus(self.core.env.timing.tick);
            self.awaits_apply = false;
            self.tick(now);
        }
        self.handle_ready();
        if self.stopping {
            self.close();
            return None;
        }
        // If work is left over because a tick is due, the next step follows at once. It takes new mail first.
        let next = if self.dirty.is_empty() { self.next_tick } else { MonotonicTime(0) };
        Some(next.since(MonotonicTime::monotonic()))
    }

    /// Takes waiting notes and mail. Returns false if there were none.
    fn drain(&mut self) -> bool {
        self.mailbox.await_burst();
        self.tick_backlog = TickBacklog::default();
        let mut any = false;
        for _ in 0..DRAIN_MAX {
            let Ok(note) = self.task_results.try_recv() else { break };
            self.on_task_result(note);
            any = true;
        }
        let mut inbound_messages = 0;
        for _ in 0..DRAIN_MAX {
            let Ok(mail) = self.mailbox.receiver().try_recv() else { break };
            inbound_messages += self.on_worker_msg(mail.open());
            any = true;
            if inbound_messages >= RAFT_MESSAGES_MAX {
                break;
            }
        }
        any
    }

    /// Returns how many raft messages the mail contained.
    fn on_worker_msg(&mut self, mail: WorkerMsg) -> usize {
        let now = MonotonicTime::monotonic();
        let mut count = 0;
        match mail {
            WorkerMsg::Messages { host, incarnation, letters: inbound_messages } => {
                count = inbound_messages.len();
                for inbound_message in
                    inbound_messages.into_iter().filter(|inbound_message| inbound_message.from.store_id == host)
                {
                    self.on_raft_message(inbound_message, incarnation, now);
                }
            }
            WorkerMsg::Snapshot(parcel) => {
                if parcel.inbound.from.store_id == parcel.host {
                    self.on_snapshot(*parcel, now);
                }
            }
            WorkerMsg::Propose { region, term, data, done } => {
                self.core.worker_senders[self.index].posted_bytes.fetch_sub(data.len(), Ordering::AcqRel);
                match self.peers.get_mut(&region) {
                    Some(peer) => {
                        peer.propose(term, data, done);
                        self.mark_dirty(region);
                    }
                    None => done(crate::ProposalOutcome::Dropped),
                }
            }
            WorkerMsg::Command { region, command } => {
                let Some(command) = self.core.check_merge_command(region, command) else { return count };
                match self.peers.get_mut(&region) {
                    Some(peer) => {
                        peer.command(command, now, &self.core.env);
                        self.mark_dirty(region);
                    }
                    None => command.reject("the region is not open here"),
                }
            }
        }
        count
    }

    fn on_raft_message(&mut self, inbound_message: InboundMessage, incarnation: u64, now: MonotonicTime) {
        if inbound_message.to.store_id != self.core.env.host_id {
            return;
        }
        self.tick_backlog.count(inbound_message.message.get_msg_type());
        let region = inbound_message.region;
        let peer = match self.peers.get_mut(&region) {
            Some(peer) if peer.peer_id() == inbound_message.to.id && !inbound_message.gone => peer,
            Some(_) => return self.destroy_if_removed(&inbound_message),
            None if inbound_message.gone => return,
            None => {
                if !self.maybe_create_uninitialised(&inbound_message) {
                    return self.keep_early_vote(inbound_message, incarnation);
                }
                self.peers.get_mut(&region).expect("just created")
            }
        };
        if is_vote_request(&inbound_message.message) {
            // The candidate's tick may come before this worker's.
            peer.maybe_expire_election_timeout(&self.unreachable, now, &self.core.env);
        }
        peer.step(
            (inbound_message.from, inbound_message.conf_ver()),
            incarnation,
            inbound_message.message,
            now,
            &self.core.env,
        );
        keep_awake(&mut self.awake, region, peer);
        self.dirty.insert(region);
    }

    fn on_snapshot(&mut self, parcel: IncomingSnapshot, now: MonotonicTime) {
        let (inbound_message, manifest) = (&parcel.inbound, &parcel.manifest);
        let id = inbound_message.region;
        let Some(region) = manifest.region.as_ref().filter(|region| region.id == id) else { return };
        if inbound_message.to.store_id != self.core.env.host_id
            || region.peer_on(StoreId(self.core.env.host_id)).is_none()
        {
            return;
        }
        let ending = match self.core.leftovers(id, manifest) {
            LeftoverSources::Frozen(ending) => ending,
            LeftoverSources::Stale(stale) => {
                tracing::info!(
                    region = %RegionId(id),
                    left = stale.len(),
                    "rejected a raft snapshot: replicas of merged regions still exist on this host"
                );
                for (region, peer) in stale {
                    self.core.notify_worker(region, TaskResult::Destroy { region, peer, conf_ver: u64::MAX });
                }
                return;
            }
        };
        if !self.peers.contains_key(&id) && !self.maybe_create_uninitialised(inbound_message) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.peer_id() == inbound_message.to.id) else { return };
        ::metrics::counter!("braid_raft_snapshots_received_total").increment(1);
        {
            let mut table = self.core.table.lock();
            // The region is in the table, but this peer has no region state: it is about to be replaced by the peer that was created.
            let created = !peer.is_initialised() && table.get(id).is_some();
            if created || peer.is_installing() || !table.reserve_over(id, region.range(), &ending) {
                tracing::info!(region = %RegionId(id), "rejected a raft snapshot: its range or region is in use");
                return;
            }
        }
        if !peer.step_snapshot(parcel, now, &self.core.env) {
            self.core.table.lock().release(id, RangeReservation::Snapshot);
            self.core.table_changed.notify_all();
        }
        self.mark_dirty(id);
    }

    fn on_task_result(&mut self, note: TaskResult) {
        match note {
            TaskResult::Create(new_peer) => self.create(*new_peer),
            TaskResult::Applied { region, peer, index, bytes, effect } => {
                let core = Arc::clone(&self.core);
                let Some(live) = self.live(region, peer) else { return };
                live.on_applied((index, bytes), &effect, MonotonicTime::monotonic(), &core.env);
                if let Some((index, _)) = effect.truncated {
                    self.core.truncated(region, peer, index);
                }
            }
            TaskResult::IntentWritten(install) => {
                if let Some(live) = self.live(install.region.id, install.handle.0.peer.id) {
                    live.on_intent_written(install);
                }
            }
            TaskResult::Installed { region, peer, machine, apply } => {
                if let Some(live) = self.live(region, peer) {
                    live.on_installed(machine, apply);
                    let doom = live.take_deferred_removal();
                    self.maybe_destroy(region, peer, doom);
                    self.core.uninitialised_peers.lock().remove(&region);
                }
            }
            TaskResult::Generated { region, peer, to, result } => {
                let core = Arc::clone(&self.core);
                if let Some(live) = self.live(region, peer) {
                    live.on_generated(to, result, MonotonicTime::monotonic(), &core.env);
                }
            }
            TaskResult::Sent { region, peer, to, result } => {
                let core = Arc::clone(&self.core);
                if let Some(live) = self.live(region, peer) {
                    live.on_sent(to, &result, MonotonicTime::monotonic(), &core.env);
                }
            }
            TaskResult::Unreachable { region, peer, to } => {
                if let Some(live) = self.live(region, peer) {
                    live.on_unreachable(to);
                }
            }
            TaskResult::Destroy { region, peer, conf_ver } => self.maybe_destroy_by_placement(region, peer, conf_ver),
            TaskResult::Tombstoned { region, peer, buried: tombstoned, data } => {
                self.on_tombstoned(region, peer, tombstoned, data)
            }
            TaskResult::Cleared { region } => _ = self.destroying.remove(&region),
            TaskResult::StepDown { region, term } => {
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.step_down(term);
                    self.mark_dirty(region);
                }
            }
            TaskResult::Compact { region, peer, index } => {
                if self.live(region, peer).is_some() {
                    self.compactions.push((region, index));
                }
            }
            TaskResult::ForceCompact { region, is_log_damaged } => {
                let need = match (is_log_damaged, self.core.keeps_log()) {
                    (true, _) => TruncateReason::Damage,
                    (false, true) => TruncateReason::PinnedFiles,
                    (false, false) => TruncateReason::LowSpace,
                };
                if let Some(peer) = self.peers.get_mut(&region) {
                    peer.maybe_truncate_log(MonotonicTime::monotonic(), &self.core.env, need);
                    self.mark_dirty(region);
                }
            }
            TaskResult::Stop => self.stopping = true,
        }
    }

    /// The peer, if it is still the one that the note is about.
    fn live(&mut self, region: u64, peer: u64) -> Option<&mut RaftPeer> {
        let live = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer)?.as_mut();
        keep_awake(&mut self.awake, region, live);
        self.dirty.insert(region);
        Some(live)
    }

    /// Does what raft wants until nothing is left or a tick is due. Under constant load there is always something left, but support must be
    /// requested nevertheless.
    fn handle_ready(&mut self) {
        loop {
            let now = MonotonicTime::monotonic();
            if self.dirty.is_empty() && self.compactions.is_empty() {
                return;
            }
            let dirty = take_in_order(&mut self.dirty);
            let mut effects = PeerEffects::default();
            let room = self.core.apply.bytes() < self.core.env.queues.apply_bytes_max;
            let mut taken: Vec<(u64, Ready)> = Vec::with_capacity(dirty.len());
            for region in dirty {
                let Some(peer) = self.peers.get_mut(&region) else { continue };
                if let Some(ready) = peer.collect(now, &self.core.env, room, &mut effects) {
                    taken.push((region, ready));
                }
            }
            self.awaits_apply |= effects.awaits_apply;
            self.send(&mut effects);
            // Committed entries are on this disk already, so they need not wait for the sync of later ones.
            if !effects.has_admin {
                self.apply(&mut effects);
            }
            self.write(&mut effects);
            for (region, ready) in taken {
                let peer = self.peers.get_mut(&region).expect("taken from here");
                peer.finish(ready, now, &self.core.env, &mut effects);
                // Placement commits rarely, and its followers act on their own state.
                if self.core.domain == Domain::Placement {
                    peer.notify_commit();
                }
                if peer.is_busy() {
                    self.dirty.insert(region);
                }
            }
            self.send(&mut effects);
            // Only if the first write has committed a change of peers.
            self.write(&mut effects);
            self.dispatch_tasks(effects);
            if MonotonicTime::monotonic() >= self.next_tick {
                return;
            }
            // New mail is taken between passes, so that its entries share the next fsync.
            if !self.dirty.is_empty() {
                self.drain();
            }
        }
    }

    /// Writes the log once for all regions of the pass.
    fn write(&mut self, effects: &mut PeerEffects) {
        for (region, index) in self.compactions.drain(..) {
            effects.log.push(region, LogOp::Compact(index + 1));
        }
        let log = std::mem::take(&mut effects.log);
        if log.is_empty() {
            return;
        }
        let latency = self.core.env.support.latency();
        let start = MonotonicTime::monotonic();
        let is_measured = effects.sync && latency.write_begins(start);
        self.core.env.support.stall_detector().record_write(self.index, Some(start));
        if let Err(error) = self.core.log.write(log, effects.sync) {
            fatal(format_args!("the raft log cannot be written: {error}"));
        }
        let end = MonotonicTime::monotonic();
        self.core.env.support.stall_detector().record_write(self.index, None);
        self.last_write = (start, end);
        if end.since(start) >= SLOW_WRITE {
            self.core.worker_senders[self.index]
                .slow_log_us
                .fetch_add(end.since(start).as_micros() as u64, Ordering::Relaxed);
        }
        if is_measured {
            latency.write_ends(end);
        }
        metrics::logged(std::mem::take(&mut effects.appended), effects.sync, end.since(start));
    }

    fn apply(&mut self, effects: &mut PeerEffects) {
        let committed = std::mem::take(&mut effects.committed);
        if !committed.is_empty() {
            self.has_committed = true;
            metrics::committed(committed.iter().map(|committed| committed.entries.len()).sum());
            self.core.schedule_apply(ApplyTask::Committed(committed, MonotonicTime::monotonic()));
        }
    }

    /// Passes on everything that other threads do.
    fn dispatch_tasks(&mut self, mut effects: PeerEffects) {
        self.apply(&mut effects);
        effects.installs.into_iter().for_each(|task| self.core.schedule_helper(task));
        for (region, peer, to, is_repair) in effects.generate {
            // Only a few snapshots are made or sent at once. The others remain wanted, and are tried again.
            let Some(permit) = SnapshotSendPermit::take(&self.core.env.snapshot_sends, is_repair) else { continue };
            if let Some(live) = self.peers.get_mut(&region) {
                live.on_generating(MonotonicTime::monotonic(), &self.core.env);
            }
            self.core.schedule_helper(HelperTask::Generate(BuildSnapshotTask { region, peer, to, is_repair, permit }));
        }
    }

    /// Ends the worker: rejects all mail, and abandons its peers.
    fn close(&mut self) {
        self.mailbox.close();
        for peer in self.peers.values_mut() {
            peer.abandon();
        }
    }
}
