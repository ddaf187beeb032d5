//! Applies host entries that freeze, thaw, merge and bump regions. `merge` determines the resulting regions, and `absorb` what this host
//! has to keep for a merge.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::pb::Region;
use braid_rows::WriteBatch;
use prost::Message as _;

use super::Host;
use crate::Outcome;
use crate::absorb::take_source;
use crate::damage::fatal_for_data;
use crate::lease::LeaseBasis;
use crate::mail::Note;
use crate::merge::{Frozen, absorbed, bumped, frozen, merged, raised, thawed};
use crate::meta::{Admin, Key, Merge, RegionState};
use crate::shared::Core;
use crate::table::Holder;
use crate::tasks::Delegate;

impl Delegate {
    /// Applies such an entry. The applied index is already that of the entry. Returns the outcome, or `None` if this peer has ended
    /// meanwhile.
    pub(super) fn apply_merge(&mut self, core: &Arc<Core>, admin: &Admin, host: &mut Host<'_>) -> Option<Outcome> {
        let (region, state) = (self.handle.region(), self.handle.frozen());
        let done = match admin {
            Admin::Freeze(freeze) => frozen(&region, state, freeze)
                .map(|(region, frozen)| self.reshape(core, region, Some(frozen)).then(|| self.tell_frozen())),
            Admin::Thaw(thaw) => {
                thawed(&region, state, thaw).map(|region| self.reshape(core, region, None).then(|| self.tell_frozen()))
            }
            Admin::Bump(bump) => {
                bumped(&region, state, bump).map(|region| self.reshape(core, region, None).then_some(()))
            }
            Admin::Merge(merge) => merged(&region, state, merge).and_then(|whole| {
                let source = merge.source.as_ref().expect("judged");
                if core.is_void(region.id, source) {
                    return Err(format!("{} has advanced without this replica", source.region_id()));
                }
                self.merge(core, merge, whole, host);
                Ok(Some(()))
            }),
            Admin::Compact(_) | Admin::Split(_) | Admin::Change(_) | Admin::Force(_) => {
                unreachable!("applied elsewhere")
            }
        };
        match done {
            Ok(Some(())) => Some(Outcome::Applied),
            Ok(None) => None,
            Err(why) => {
                let index = self.state.applied_index;
                tracing::info!(region = %region.region_id(), index, why, "rejected a merge step at apply");
                self.write_state(core);
                Some(Outcome::Dropped)
            }
        }
    }

    /// Tells the state machine what the region is frozen for, or that it is not frozen any more.
    pub(super) fn tell_frozen(&self) {
        self.machine.on_frozen(self.handle.frozen().as_ref());
    }

    /// Stores the region with its new version and frozen state. Returns false if a raft snapshot of the target has ended this peer.
    fn reshape(&self, core: &Core, region: Region, frozen: Option<Frozen>) -> bool {
        let mut batch = WriteBatch::new();
        let mut state = RegionState::normal(region.clone(), &self.handle.0.absorbed());
        state.frozen = frozen.map(Into::into);
        batch.put_cf(core.cf_host(), Key::RegionState(region.id).encode(), state.encode_to_vec());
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
    fn merge(&mut self, core: &Arc<Core>, merge: &Merge, whole: Region, host: &mut Host<'_>) {
        let source = merge.source.as_ref().expect("judged");
        let target = self.handle.region();
        let ended = host.change_share_of(core, source.id, |share| {
            take_source(&mut share.live, &mut share.buried, target.id, merge.epoch.unwrap_or_default(), source)
        });
        let own = ended.handle.0.peer;
        let absorbed = absorbed(self.handle.0.absorbed(), ended.handle.0.absorbed(), source.id);

        let cf = core.cf_host();
        let mut batch = WriteBatch::new();
        let state = RegionState::normal(whole.clone(), &absorbed);
        batch.put_cf(cf, Key::RegionState(whole.id).encode(), state.encode_to_vec());
        self.put_state(core, &mut batch);
        let tombstone = RegionState::tombstone(raised(source), own, false);
        batch.put_cf(cf, Key::RegionState(source.id).encode(), tombstone.encode_to_vec());
        batch.delete_cf(cf, Key::ApplyState(source.id).encode());
        batch.delete_cf(cf, Key::SnapshotRaftState(source.id).encode());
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
            ended.handle.0.basis.store(Arc::new(LeaseBasis::default()));
            table.remove(source.id);
            // An outdated raft snapshot of the source may have reserved the range just now.
            table.release(source.id, Holder::Snapshot);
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
        core.note_after_sync(source.id, Note::Buried { region: source.id, peer: own.id, buried: true, data: None });
        core.refresh_neighbours();
    }
}
