//! The apply threads: each applies the committed entries of its share of the host's regions (`delegates`), for each region in index order.
//!
//! For each group of entries from a worker:
//!
//! 1. Data entries go to the state machine, with a batch that already contains the apply state. Host entries are applied by the host
//!    itself.
//! 2. The applied index that readers see is advanced.
//! 3. The proposers get their results, together with those of the pass's other regions (`results`).
//! 4. The raft worker is told.
//!
//! A region's data and its apply state are always in the same batch, so after a crash exactly a prefix of the log is applied.
//! Entries that nothing waits for are collected and applied together (`deferred`). While reads wait for the disk, the state machine reads
//! ahead for the entries of many regions at once (`batch`). A follower that is far behind does not hold up other regions (`backlog`).
//!
//! Nothing here waits for a sync, except the entries of a recovery. What a crash undoes is applied again from the log, and whatever must
//! not outlast it follows a sync on another thread: `docs/protocol.md` lists these steps under "Writes to disk".

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::id::{PeerId, RegionId, StoreId, Term};
use braid_proto::pb::Region;
use braid_rows::{WriteBatch, WriteOptions};
use crossbeam_channel::Receiver;
use raft::eraftpb::{Entry as RaftEntry, EntryType};

use crate::admin::conf_change;
use crate::admin::merge::reject_frozen;
use crate::admin::split::split_halves;
use crate::context::HostContext;
use crate::destroy;
use crate::error::fatal;
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::{ApplyEffects, NewPeer, PeerOrigin, TaskResult};
use crate::merge_source::destroy_absorbed;
use crate::meta::{AdminEntry, ApplyState, CF_HOST, Change, HostKey, RegionState};
use crate::peer_handle::PeerHandle;
use crate::queue_delay::ThreadQueue;
use crate::recovery::corruption::{fatal_for_data, restart_if_corrupt};
use crate::recovery::unsafe_recovery::recovered_region;
use crate::tasks::{ApplyDelegate, ApplyTask, CommittedEntries};
use crate::wakeup::Wakeup;
use crate::{DataEntry, ProposalCallback, ProposalOutcome};

mod backlog;
mod batch;
mod deferred;
mod delegates;
mod merges;
mod results;

use backlog::ApplyBacklog;
use batch::ApplyBatch;
use deferred::DeferredEntries;
use delegates::{ApplyContext, DelegateTable};
use results::ApplyResults;

/// Applies committed entries, task by task.
pub(crate) struct Applier {
    core: Arc<HostContext>,
    tasks: Receiver<ApplyTask>,
    thread: usize,
    delegate_table: Arc<DelegateTable>,
    results: ApplyResults,
    deferred: DeferredEntries,
    backlog: ApplyBacklog,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepResult {
    Worked,
    Idle,
    /// This was the last step.
    Stopped,
}

impl Applier {
    /// An applier for each queue. The regions that the host has started with are registered on return: otherwise a merge that is applied
    /// again could come before another thread knows the source.
    pub fn all(core: &Arc<HostContext>, queues: Vec<Receiver<ApplyTask>>) -> Vec<Self> {
        let shares = Arc::new(DelegateTable::new(queues.len()));
        let mut all = Vec::new();
        for (thread, tasks) in queues.into_iter().enumerate() {
            let (core, shares) = (Arc::clone(core), Arc::clone(&shares));
            let mut applier = Self {
                core,
                tasks,
                thread,
                delegate_table: shares,
                results: ApplyResults::default(),
                deferred: DeferredEntries::default(),
                backlog: ApplyBacklog::default(),
            };
            while applier.step() == StepResult::Worked {}
            all.push(applier);
        }
        all
    }

    pub fn run(mut self, wakeup: &Wakeup) {
        loop {
            match self.step() {
                StepResult::Worked => {}
                StepResult::Idle => wakeup.wait(self.idle_timeout()),
                StepResult::Stopped => return,
            }
        }
    }

    /// How long there is nothing to do if no task arrives; `None` if there is no limit.
    pub fn idle_timeout(&self) -> Option<Duration> {
        self.deferred.idle_timeout(MonotonicTime::monotonic())
    }

    /// Handles one task, and some of the entries that have waited long enough.
    pub fn step(&mut self) -> StepResult {
        let mut host = self.delegate_table.enter(self.thread, &mut self.results);
        let did = Self::work(&self.core, &mut host, &mut self.deferred, &mut self.backlog, &self.tasks);
        host.results.report(&self.core);
        did
    }

    fn work(
        core: &Arc<HostContext>,
        host: &mut ApplyContext<'_>,
        later: &mut DeferredEntries,
        backlog: &mut ApplyBacklog,
        tasks: &Receiver<ApplyTask>,
    ) -> StepResult {
        let (now, is_cold) = (MonotonicTime::monotonic(), core.db.waits().are_expected());
        let (mut ready, bytes_max) =
            (ApplyBatch::default(), if is_cold { batch::BYTES_MAX } else { results::BYTES_MAX });
        while ready.bytes() < bytes_max
            && let Some(committed) = later.take_due(now)
        {
            ready.extend(backlog.admit(committed));
        }
        let (mut did, mut other) = (if ready.is_empty() { StepResult::Idle } else { StepResult::Worked }, None);
        while let Ok(task) = tasks.try_recv() {
            did = StepResult::Worked;
            backlog.tasks_ahead = backlog.tasks_ahead.saturating_sub(1);
            match task {
                ApplyTask::Committed(pass, sent) => {
                    host.note_wait(core, &pass, sent, now);
                    let may_wait =
                        |committed: &CommittedEntries| committed.can_wait && !host.is_awaited(committed.region);
                    ready.extend(pass.into_iter().filter_map(|committed| match may_wait(&committed) {
                        true => backlog.admit(later.add(committed, now)?),
                        false => backlog.admit(later.join(committed)),
                    }));
                }
                ApplyTask::Wanted(region) => ready.extend(later.take(region).and_then(|it| backlog.admit(it))),
                task => {
                    // Peers are added or removed only after their earlier entries are applied.
                    ready.extend(std::iter::from_fn(|| later.take_any()).filter_map(|it| backlog.admit(it)));
                    ready.extend(backlog.take_all(task.region()));
                    other = Some(task);
                }
            }
            // Several passes are taken only so that they wait for the disk together.
            if other.is_some() || !is_cold || ready.bytes() >= bytes_max {
                break;
            }
        }
        while let Some(committed) = ready.take(core, host.results) {
            host.apply(core, committed);
        }
        if backlog.tasks_ahead == 0
            && let Some(piece) = backlog.take_piece()
        {
            host.results.report(core);
            ready.extend([piece]);
            ready.take(core, host.results).into_iter().for_each(|piece| host.apply(core, piece));
            (did, backlog.tasks_ahead) = (StepResult::Worked, tasks.len());
        }
        let Some(task) = other else { return did };
        let _turn = host.lock_admin(core);
        match task {
            ApplyTask::Committed(..) | ApplyTask::Wanted(_) => unreachable!("done above"),
            ApplyTask::Stop => return StepResult::Stopped,
            ApplyTask::Register(delegate) => {
                if delegate.handle.frozen().is_some() {
                    delegate.notify_frozen();
                }
                host.own.add(*delegate);
            }
            ApplyTask::Tombstone { region, own } => {
                if destroy::tombstone_peer(core, &mut host.own.live, region, own) {
                    host.own.tombstoned.insert(region);
                }
            }
            ApplyTask::Absorbed { region, own, rest } => {
                let delegate = host.own.live.remove(&region);
                host.own.tombstoned.insert(region);
                destroy_absorbed(core, delegate, region, own, rest);
            }
            ApplyTask::Damaged { region, why } => {
                let machine = host.own.live.get(&region).map(|delegate| &delegate.machine);
                if !machine.is_some_and(|machine| machine.on_corruption(&why)) {
                    restart_if_corrupt(core.db.path(), &why);
                }
            }
        }
        StepResult::Worked
    }
}

impl ApplyContext<'_> {
    /// Notes how long a pass has waited for this thread.
    fn note_wait(&self, core: &HostContext, pass: &[CommittedEntries], sent: MonotonicTime, now: MonotonicTime) {
        // These entries have not woken the thread.
        let is_deferrable = pass.iter().all(|committed| committed.can_wait);
        let allowed = if is_deferrable { deferred::DELAY_MAX } else { Duration::ZERO };
        core.queue_delays.record(ThreadQueue::Apply(self.thread), now.since(sent).saturating_sub(allowed), now);
        if pass.iter().any(|committed| committed.can_wait) {
            core.queue_delays.record_work(now);
        }
    }

    /// Whether a reader waits for entries of this region to be applied.
    fn is_awaited(&self, region: u64) -> bool {
        self.own.live.get(&region).is_some_and(|delegate| delegate.handle.0.applied_index.is_awaited())
    }

    fn apply(&mut self, core: &Arc<HostContext>, mut committed: CommittedEntries) {
        let region = committed.region;
        let ended = |delegate: &ApplyDelegate| delegate.handle.0.gone.load(Ordering::Acquire);
        if self.results.bytes + committed.bytes > results::BYTES_MAX {
            self.results.report(core);
        }
        if let Some(delegate) = self.own.live.get_mut(&region).filter(|it| !ended(it) && it.is_data_only(&committed)) {
            self.results.since.get_or_insert_with(MonotonicTime::monotonic);
            self.results.entries += committed.entries.len() as u64;
            delegate.apply_run(core, &mut committed.entries, &mut Vec::new());
            self.results.proposers.extend(committed.done.into_iter().map(|(_, done)| done));
            return delegate.note_applied(core, committed.bytes, ApplyEffects::default(), self.results);
        }
        // Anything else has effects that must not overtake earlier results, or be overtaken.
        self.results.report(core);
        let needs_turn = self.own.live.get(&region).is_some_and(|delegate| delegate.needs_admin_lock(&committed));
        let _turn = needs_turn.then(|| self.lock_admin(core));
        if self.own.tombstoned.contains(&region) || self.own.live.get(&region).is_some_and(ended) {
            // The worker passed these entries on before it knew that the peer has ended.
            core.apply.finished(region, committed.bytes);
            return committed.done.into_iter().for_each(|(_, done)| done(ProposalOutcome::Unknown));
        }
        let Some(mut delegate) = self.own.live.remove(&region) else {
            fatal(format_args!("there are entries to apply to r{region}, which is not open"));
        };
        self.results.since = Some(MonotonicTime::monotonic());
        if delegate.apply(core, committed, self) && delegate.write_tombstone(core) {
            self.own.tombstoned.insert(region);
        } else {
            self.own.live.insert(region, delegate);
        }
        self.results.report(core);
    }
}

/// The effects of a group of entries, other than changes of data.
#[derive(Default)]
struct ApplyChanges {
    effect: ApplyEffects,
    /// This peer was removed. Nothing after the removal is applied.
    removed: bool,
    /// A raft snapshot of its target, or a recovery, has ended this peer. Nothing more is applied.
    absorbed: bool,
}

impl ApplyDelegate {
    /// Returns whether the peer was removed. `host` has the other regions.
    fn apply(&mut self, core: &Arc<HostContext>, committed: CommittedEntries, host: &mut ApplyContext<'_>) -> bool {
        let CommittedEntries { region, peer, entries, mut done, lead, bytes, .. } = committed;
        assert_eq!(peer, self.handle.peer().id, "r{region}: entries of another peer");
        let count = entries.len() as u64;
        let mut changed = ApplyChanges::default();
        let mut run = Vec::with_capacity(entries.len());
        for entry in entries {
            assert_eq!(entry.index, self.state.applied_index + run.len() as u64 + 1, "r{region}: gap in the log");
            match self.kind(&entry) {
                Some(admin) => {
                    self.apply_run(core, &mut run, &mut done);
                    self.apply_admin(core, &entry, admin, &mut done, &mut changed, host);
                    if changed.removed || changed.absorbed {
                        core.apply.finished(self.handle.id(), bytes);
                        done.into_iter().for_each(|(_, done)| done(ProposalOutcome::Unknown));
                        return changed.removed;
                    }
                }
                None if self.machine.needs_own_batch(&entry.data) => {
                    self.apply_run(core, &mut run, &mut done);
                    run.push(entry);
                    self.apply_run(core, &mut run, &mut done);
                }
                None => run.push(entry),
            }
        }
        self.apply_run(core, &mut run, &mut done);
        host.results.entries += count;
        if let Some(term) = lead.filter(|term| self.handle.is_leader(Term(*term))) {
            self.machine.on_leader(Term(term));
        }
        host.results.is_urgent = true;
        self.note_applied(core, bytes, changed.effect, host.results);
        false
    }

    /// Whether these are the peer's next entries, and all of them only change data in one batch.
    fn is_data_only(&self, committed: &CommittedEntries) -> bool {
        let is_data = |(entry, index): (&RaftEntry, u64)| {
            entry.index == index && self.kind(entry).is_none() && !self.machine.needs_own_batch(&entry.data)
        };
        committed.peer == self.handle.peer().id
            && committed.lead.is_none()
            && self.handle.frozen().is_none()
            && committed.entries.iter().zip(self.state.applied_index + 1..).all(is_data)
    }

    /// Whether these entries may change the region itself. Those that stand alone take turns too, because each may fill the disk.
    fn needs_admin_lock(&self, committed: &CommittedEntries) -> bool {
        committed.entries.iter().any(|entry| match self.kind(entry) {
            Some(admin) => !matches!(admin, AdminEntry::Compact(_)),
            None => self.machine.needs_own_batch(&entry.data),
        })
    }

    fn begin_batch(&self, core: &HostContext) -> WriteBatch {
        let mut batch = WriteBatch::in_stripe(core.apply.thread_of(self.handle.id()));
        self.put_state(core, &mut batch);
        batch
    }

    fn note_applied(&self, core: &HostContext, bytes: usize, effect: ApplyEffects, results: &mut ApplyResults) {
        core.apply.finished(self.handle.id(), bytes);
        let (region, peer, index) = (self.handle.id(), self.handle.peer().id, self.state.applied_index);
        results.bytes += bytes;
        results.task_results.push((region, TaskResult::Applied { region, peer, index, bytes, effect }));
    }

    fn kind(&self, entry: &RaftEntry) -> Option<AdminEntry> {
        let admin = match entry.get_entry_type() {
            EntryType::EntryNormal => AdminEntry::decode(&entry.context, &entry.data),
            EntryType::EntryConfChangeV2 => {
                conf_change::decode(&entry.context, &entry.data).map(|c| Some(AdminEntry::Change(c)))
            }
            EntryType::EntryConfChange => Err("a change of peers of a type that is never proposed".to_owned()),
        };
        match admin {
            Ok(admin) => admin,
            Err(why) => fatal(format_args!("r{} index {}: {why}", self.handle.id(), entry.index)),
        }
    }

    fn apply_run(&mut self, core: &HostContext, run: &mut Vec<RaftEntry>, done: &mut Vec<(u64, ProposalCallback)>) {
        let Some(last) = run.last() else { return };
        self.state.applied_index = last.index;
        self.state.applied_term = last.term;
        let batch = self.begin_batch(core);
        // Empty entries are raft's own: the first one of each term.
        let data = run.drain(..).filter(|entry| !entry.data.is_empty());
        let entries: Vec<DataEntry> =
            data.map(|entry| DataEntry { index: entry.index, term: Term(entry.term), data: entry.data }).collect();
        // Every replica rejects these entries. Leaders do not propose data for a frozen region, so the one that proposed them did not know
        // of the freeze yet.
        let refused = !entries.is_empty() && self.handle.frozen().is_some();
        if refused {
            tracing::warn!(region = %RegionId(self.handle.id()), "skipped a write to a frozen region");
        }
        if entries.is_empty() || refused {
            core.write_host(batch, false);
        } else {
            self.machine.apply(&entries, batch);
        }
        self.publish_applied();
        self.notify_proposers(done, if refused { ProposalOutcome::Dropped } else { ProposalOutcome::Applied });
    }

    fn put_state(&self, core: &HostContext, batch: &mut WriteBatch) {
        batch.put_cf(core.cf_host(), HostKey::ApplyState(self.handle.id()).encode(), self.state.encode());
    }

    fn publish_applied(&self) {
        let shared = &self.handle.0;
        shared.applied_index.set(self.state.applied_index);
        shared.applied_term.store(self.state.applied_term, Ordering::Release);
    }

    /// Reports `outcome` for all proposals up to the applied index.
    fn notify_proposers(&self, done: &mut Vec<(u64, ProposalCallback)>, outcome: ProposalOutcome) {
        let told = done.iter().take_while(|(index, _)| *index <= self.state.applied_index).count();
        done.drain(..told).for_each(|(_, done)| done(outcome));
    }

    fn apply_admin(
        &mut self,
        core: &Arc<HostContext>,
        entry: &RaftEntry,
        admin: AdminEntry,
        done: &mut Vec<(u64, ProposalCallback)>,
        changed: &mut ApplyChanges,
        host: &mut ApplyContext<'_>,
    ) {
        self.state.applied_index = entry.index;
        self.state.applied_term = entry.term;
        let (region, index) = (self.handle.id(), entry.index);
        let outcome = match admin {
            AdminEntry::Compact(compact) => {
                if compact.index > self.state.truncated_index && compact.index < index {
                    self.state.truncated_index = compact.index;
                    self.state.truncated_term = compact.term;
                    metrics::counter!("braid_raft_log_truncations_total").increment(1);
                    changed.effect.truncated = Some((compact.index, compact.term));
                }
                self.write_state(core);
                ProposalOutcome::Applied
            }
            AdminEntry::Split(split) => {
                changed.effect.reshaped = true;
                match reject_frozen(self.handle.frozen()).and_then(|()| split_halves(&self.handle.region(), &split)) {
                    Ok((parent, child)) => {
                        self.split(core, parent, child, host);
                        ProposalOutcome::Applied
                    }
                    Err(why) => {
                        tracing::warn!(region = %RegionId(region), index, why, "rejected a split at apply");
                        self.skip(core)
                    }
                }
            }
            AdminEntry::Freeze(_) | AdminEntry::Thaw(_) | AdminEntry::Merge(_) | AdminEntry::Bump(_) => {
                changed.effect.reshaped |= matches!(admin, AdminEntry::Freeze(_));
                let Some(outcome) = self.apply_merge(core, &admin, host) else {
                    changed.absorbed = true;
                    return;
                };
                outcome
            }
            AdminEntry::Force(force) if !force.pieces.is_empty() => {
                match core.recover_ranges(&self.handle, &force.pieces) {
                    Ok(()) => {
                        changed.absorbed = true;
                        return;
                    }
                    Err(why) => {
                        tracing::error!(region = %RegionId(region), index, why, "forced recovery not applied yet");
                        self.skip(core)
                    }
                }
            }
            AdminEntry::Force(force) => match recovered_region(&self.handle.region(), &force) {
                Ok((region, changes)) => {
                    self.change_peers(core, region, true);
                    changed.effect.changes.extend(changes);
                    ProposalOutcome::Applied
                }
                Err(why) => {
                    tracing::info!(region = %RegionId(region), index, why, "rejected forced recovery of the region");
                    self.skip(core)
                }
            },
            AdminEntry::Change(change) => {
                let Some(outcome) = self.apply_change(core, change, changed) else { return };
                outcome
            }
        };
        self.notify_proposers(done, outcome);
    }

    /// Applies a change of peers. `None`: it removes this peer.
    fn apply_change(&self, core: &HostContext, change: Change, changed: &mut ApplyChanges) -> Option<ProposalOutcome> {
        match self.change(&change) {
            // The stored region stays as it was, because the tombstone is made from it.
            Ok(region) if region.peer(PeerId(self.handle.0.peer.id)).is_none() => {
                tracing::info!(region = %region.region_id(), epoch = %region.region_epoch(), "replica removed from its region");
                changed.removed = true;
                None
            }
            Ok(region) => {
                self.change_peers(core, region, false);
                // CRASH: the change may be undone. Safe: the log knows that it is committed (`RaftPeer::schedule_apply`).
                changed.effect.changes.push(change);
                Some(ProposalOutcome::Applied)
            }
            Err(why) => {
                let (region, index) = (self.handle.id(), self.state.applied_index);
                tracing::warn!(region = %RegionId(region), index, why, "rejected a configuration change at apply");
                Some(self.skip(core))
            }
        }
    }

    /// Passes over an entry that every replica rejects.
    fn skip(&self, core: &HostContext) -> ProposalOutcome {
        self.write_state(core);
        ProposalOutcome::Dropped
    }

    /// The region after the change, or why the change is rejected.
    fn change(&self, change: &Change) -> Result<Region, String> {
        reject_frozen(self.handle.frozen())?;
        conf_change::changed(&self.handle.region(), change)
    }

    /// Stores the region's new peers. The data stays as it is.
    fn change_peers(&self, core: &HostContext, region: Region, sync: bool) {
        let mut batch = WriteBatch::new();
        let mut state = RegionState::normal(region.clone(), &self.handle.0.absorbed());
        state.frozen = self.handle.frozen().map(Into::into);
        batch.put_cf(core.cf_host(), HostKey::RegionState(region.id).encode(), prost::Message::encode_to_vec(&state));
        self.put_state(core, &mut batch);
        core.write_host(batch, sync);
        let peers: Vec<String> = region.peers.iter().map(ToString::to_string).collect();
        tracing::info!(region = %region.region_id(), epoch = %region.region_epoch(), peers = peers.join(", "), "applied a configuration change");
        metrics::counter!("braid_raft_peer_changes_total").increment(1);
        {
            let mut table = core.table.lock();
            self.handle.0.region.store(Arc::new(region.clone()));
            table.put(region.clone(), self.handle.clone());
        }
        self.publish_applied();
        self.machine.on_region(&region);
        core.refresh_neighbours();
    }

    fn write_state(&self, core: &HostContext) {
        let batch = self.begin_batch(core);
        core.write_host(batch, false);
        self.publish_applied();
    }

    fn split(&mut self, core: &Arc<HostContext>, parent: Region, child: Region, host: &mut ApplyContext<'_>) {
        let own = child.peer_on(StoreId(core.env.host_id)).copied();
        let Some(own) = own else { fatal(format_args!("r{} has no peer on this host", child.id)) };
        let buried_before = core.last_destroyed_peer(child.id).is_some_and(|tombstoned| tombstoned >= own.id);
        let mut batch = split_batch(core, (&parent, &self.handle.0.absorbed()), &child);
        self.put_state(core, &mut batch);
        core.write_host(batch, false);
        // CRASH: the split may be undone, and the child's raft group has written nothing. Safe: it starts at the initial index once the
        // split is durable, and keeps a vote that an uninitialised peer may have stored in the log.
        let leads = self.handle.0.view.load().leading;
        core.machine.before_split(&parent, &child);
        let handle = PeerHandle::new(child.clone(), own, Some(ApplyState::INITIAL), core.senders_of(child.id).clone());
        {
            let mut table = core.table.lock();
            self.handle.0.region.store(Arc::new(parent.clone()));
            table.put(parent.clone(), self.handle.clone());
            table.put(child.clone(), handle.clone());
        }
        self.publish_applied();
        self.machine.on_region(&parent);
        let machine = core.machine.open_region(Arc::clone(&core.db), handle.clone());
        tracing::info!(parent = %parent.region_id(), child = %child.region_id(), "region split");
        metrics::counter!("braid_raft_splits_total").increment(1);
        let origin = if leads { PeerOrigin::SplitLeader } else { PeerOrigin::SplitFollower };
        let new_peer =
            NewPeer { handle: handle.clone(), machine: Arc::clone(&machine), apply: ApplyState::INITIAL, origin };
        // Before its worker knows it, and passes entries on.
        let delegate = ApplyDelegate { handle, machine, state: ApplyState::INITIAL };
        host.with_delegates_of(core, child.id, |share| share.add(delegate));
        core.notify_worker_after_sync(child.id, TaskResult::Create(Box::new(new_peer)));
        if buried_before {
            // The child had an uninitialised peer here, which was removed before the split was applied here.
            let note = TaskResult::Destroy { region: child.id, peer: own.id, conf_ver: u64::MAX };
            core.notify_worker_after_sync(child.id, note);
        }
        core.refresh_neighbours();
    }
}

/// Everything that a split writes, except the parent's apply state.
fn split_batch(core: &HostContext, (parent, absorbed): (&Region, &[u64]), child: &Region) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let cf = core.cf_host();
    for (region, absorbed) in [(parent, absorbed), (child, &[])] {
        let state = RegionState::normal(region.clone(), absorbed);
        batch.put_cf(cf, HostKey::RegionState(region.id).encode(), prost::Message::encode_to_vec(&state));
    }
    batch.put_cf(cf, HostKey::ApplyState(child.id).encode(), ApplyState::INITIAL.encode());
    batch
}

impl HostContext {
    /// Writes a batch of the host's own data. Ends the process if that fails.
    pub fn write_host(&self, batch: WriteBatch, sync: bool) {
        if let Err(error) = self.db.write_opt(batch, &WriteOptions { sync }) {
            let kv = self.db.path();
            fatal_for_data(kv, format_args!("{} cannot be written", kv.display()), error.as_ref());
        }
    }

    pub fn cf_host(&self) -> braid_rows::CfHandle<'_> {
        self.db.cf_handle(CF_HOST).expect("opened with the database")
    }
}
