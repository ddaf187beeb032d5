//! Applies host entries that freeze, thaw, merge and bump regions. `merge` determines the resulting regions, and `merge_source` what this
//! host has to keep for a merge.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::pb::Region;
use braid_rows::WriteBatch;
use prost::Message as _;

use super::ApplyContext;
use crate::ProposalOutcome;
use crate::admin::merge::{Frozen, absorbed, bumped, frozen, merged, raised, thawed};
use crate::context::HostContext;
use crate::mailbox::TaskResult;
use crate::merge_source::take_source;
use crate::meta::{AdminEntry, HostKey, Merge, RegionState};
use crate::peer_handle::no_quorum;
use crate::recovery::corruption::fatal_for_data;
use crate::region_table::RangeReservation;
use crate::tasks::ApplyDelegate;

impl ApplyDelegate {
    /// Applies such an entry. The applied index is already that of the entry. Returns the outcome, or `None` if this peer has ended
    /// meanwhile.
    pub(super) fn apply_merge(
        &mut self,
        core: &Arc<HostContext>,
        admin: &AdminEntry,
        host: &mut ApplyContext<'_>,
    ) -> Option<ProposalOutcome> {
        let (region, state) = (self.handle.region(), self.handle.frozen());
        let done = match admin {
            AdminEntry::Freeze(freeze) => frozen(&region, state, freeze)
                .map(|(region, frozen)| self.reshape(core, region, Some(frozen)).then(|| self.notify_frozen())),
            AdminEntry::Thaw(thaw) => thawed(&region, state, thaw)
                .map(|region| self.reshape(core, region, None).then(|| self.notify_frozen())),
            AdminEntry::Bump(bump) => {
                bumped(&region, state, bump).map(|region| self.reshape(core, region, None).then_some(()))
            }
            AdminEntry::Merge(merge) => merged(&region, state, merge).and_then(|whole| {
                let source = merge.source.as_ref().expect("judged");
                if core.is_merge_void(region.id, source) {
                    return Err(format!("{} has advanced without this replica", source.region_id()));
                }
                self.merge(core, merge, whole, host);
                Ok(Some(()))
            }),
            AdminEntry::Compact(_) | AdminEntry::Split(_) | AdminEntry::Change(_) | AdminEntry::Force(_) => {
                unreachable!("applied elsewhere")
            }
        };
        match done {
            Ok(Some(())) => Some(ProposalOutcome::Applied),
            Ok(None) => None,
            Err(why) => {
                let index = self.state.applied_index;
                tracing::info!(region = %region.region_id(), index, why, "rejected a merge step at apply");
                self.write_state(core);
                Some(ProposalOutcome::Dropped)
            }
        }
    }

    /// Tells the state machine what the region is frozen for, or that it is not frozen any more.
    pub(super) fn notify_frozen(&self) {
        self.machine.on_frozen(self.handle.frozen().as_ref());
    }

    /// Stores the region with its new version and frozen state. Returns false if a raft snapshot of the target has ended this peer.
    fn reshape(&self, core: &HostContext, region: Region, frozen: Option<Frozen>) -> bool {
        let mut batch = WriteBatch::new();
        let mut state = RegionState::normal(region.clone(), &self.handle.0.absorbed());
        state.frozen = frozen.map(Into::into);
        batch.put_cf(core.cf_host(), HostKey::RegionState(region.id).encode(), state.encode_to_vec());
        self.put_state(core, &mut batch);
        {
            // Locked until the write is done: peers are ended under this lock, and the tombstone that follows must not be overwritten.
            let mut table = core.table.lock();
            let shared = &self.handle.0;
            if shared.gone.load(Ordering::Acquire) {
                return false;
            }
            core.write_host(batch, false);
            // CRASH: the step may be undone. Safe: it is applied again, and no merge has relied on a freeze that was not durable.
            if frozen.is_some() {
                let handle = self.handle.clone();
                shared.unsynced_freezes.fetch_add(1, Ordering::SeqCst);
                core.after_sync.send(Box::new(move || _ = handle.0.unsynced_freezes.fetch_sub(1, Ordering::SeqCst)));
            }
            shared.region.store(Arc::new(region.clone()));
            shared.frozen.store(frozen.map(Arc::new));
            table.put(region.clone(), self.handle.clone());
        }
        let into = frozen.map(|frozen| tracing::field::display(frozen.target));
        tracing::info!(region = %region.region_id(), epoch = %region.region_epoch(), into, "applied a merge step");
        self.publish_applied();
        self.machine.on_region(&region);
        true
    }

    /// The region absorbs its neighbour, whose peer here ends.
    fn merge(&mut self, core: &Arc<HostContext>, merge: &Merge, whole: Region, host: &mut ApplyContext<'_>) {
        let source = merge.source.as_ref().expect("judged");
        let target = self.handle.region();
        let ended = host.with_delegates_of(core, source.id, |share| {
            take_source(&mut share.live, &mut share.tombstoned, target.id, merge.epoch.unwrap_or_default(), source)
        });
        let own = ended.handle.0.peer;
        let absorbed = absorbed(self.handle.0.absorbed(), ended.handle.0.absorbed(), source.id);

        let cf = core.cf_host();
        let mut batch = WriteBatch::new();
        let state = RegionState::normal(whole.clone(), &absorbed);
        batch.put_cf(cf, HostKey::RegionState(whole.id).encode(), state.encode_to_vec());
        self.put_state(core, &mut batch);
        let tombstone = RegionState::tombstone(raised(source), own, false);
        batch.put_cf(cf, HostKey::RegionState(source.id).encode(), tombstone.encode_to_vec());
        batch.delete_cf(cf, HostKey::ApplyState(source.id).encode());
        batch.delete_cf(cf, HostKey::SnapshotRaftState(source.id).encode());
        if let Err(why) = core.machine.merge(&core.db, &target, source, &mut batch) {
            let what = format_args!("r{} cannot absorb r{}", target.id, source.id);
            fatal_for_data(core.db.path(), what, &why);
        }
        core.write_host(batch, false);
        // CRASH: the log of the source still exists. Safe: either the source is still frozen, and the merge is applied again, or it has a
        // tombstone without data, and the next start removes the log.
        {
            let mut table = core.table.lock();
            ended.handle.0.gone.store(true, Ordering::Release);
            ended.handle.0.quorum.store(no_quorum());
            table.remove(source.id);
            // An outdated raft snapshot of the source may have reserved the range just now.
            table.release(source.id, RangeReservation::Snapshot);
            self.handle.0.region.store(Arc::new(whole.clone()));
            self.handle.0.set_absorbed(absorbed);
            table.put(whole.clone(), self.handle.clone());
        }
        self.publish_applied();
        tracing::info!(target = %whole.region_id(), source = %source.region_id(), epoch = %whole.region_epoch(), "regions merged");
        metrics::counter!("braid_raft_merges_total").increment(1);
        self.machine.on_region(&whole);
        self.machine.on_merged(source, &whole);
        ended.machine.on_destroyed();
        core.notify_worker_after_sync(
            source.id,
            TaskResult::Tombstoned { region: source.id, peer: own.id, buried: true, data: None },
        );
        core.refresh_neighbours();
    }
}
