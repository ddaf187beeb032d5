//! What a host keeps for a merge, and how a frozen peer on it ends.
//!
//! A replica that has confirmed that it is frozen stays as it is until the target's log has decided. `Merge` relies on that on every store.
//! So nothing but the target ends it:
//!
//! | the target's peer here            | the frozen peer                                                             |
//! |-----------------------------------|-----------------------------------------------------------------------------|
//! | applies the merge                 | becomes a tombstone, in the batch that makes the target grow; its data stays |
//! | gets a later raft snapshot        | becomes a tombstone, in the batch with the intent; data that the snapshot lacks is deleted |
//! | has left the epoch without it     | is a peer like any other: can be thawed or destroyed                        |
//! | does not exist yet, or lags       | is kept, even if it is reported as removed                                  |
//! | was destroyed                     | is a peer like any other                                                    |
//! | was absorbed itself               | can be thawed: the target's tombstone is past the epoch of the freeze       |
//!
//! The manifest of a raft snapshot says whether it is later than the merge (`absorbed`). Ranges prove nothing, because an absorbed range
//! may have been split off again. The same is true for a thaw: its proof is that the target's peer *here* has left the epoch while the
//! source still exists. The target changes and the source ends in one write. So there is no moment at which the source is gone and the
//! target may still reach the merge in its log.
//!
//! | step of a merge at apply                     | after it, a crash finds              | redo                     |
//! |----------------------------------------------|--------------------------------------|--------------------------|
//! | target, apply state, source's tombstone      | a tombstone without data; the log    | the log is cleaned       |
//! | sync; log of the source cleaned (its worker) | a tombstone                          | nothing                  |

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::id::RegionId;
use braid_proto::pb::{Peer, Region, RegionEpoch, SnapshotManifest};
use raft::eraftpb::Entry;

use crate::PeerHandle;
use crate::admin::conf_change::ChangeRejected;
use crate::admin::merge::{Frozen, is_past};
use crate::context::HostContext;
use crate::destroy::uncovered;
use crate::error::fatal;
use crate::mailbox::{MergeCommand, PeerCommand, TaskResult};
use crate::meta::AdminEntry;
use crate::peer_handle::no_quorum;
use crate::region_map::RegionMap;
use crate::region_table::RegionTable;
use crate::tasks::ApplyDelegate;

/// A frozen peer that ends because a raft snapshot of its target says that its region was absorbed.
pub(crate) struct AbsorbedPeer {
    pub region: Arc<Region>,
    pub own: Peer,
    /// The part of its range that the snapshot does not contain.
    pub rest: Option<Region>,
}

/// The peers on this host of regions that a raft snapshot's region has absorbed.
pub(crate) enum LeftoverSources {
    /// These are frozen for it, and end when it is installed. Usually there are none.
    Frozen(Vec<u64>),
    /// These are not, and must be destroyed first: (region, peer).
    Stale(Vec<(u64, u64)>),
}

impl HostContext {
    /// Whether a frozen peer must be kept, because its target may still need it.
    pub fn is_needed_for_merge(&self, handle: &PeerHandle) -> bool {
        let Some(frozen) = handle.frozen() else { return false };
        let target = self.table.lock().get(frozen.target.0).map(|target| target.region().region_epoch());
        match target {
            Some(epoch) => !is_past(epoch, frozen.epoch),
            None => self.last_destroyed_peer(frozen.target.0).is_none(),
        }
    }

    /// Returns the command, unless it is a step of a merge, or would break one, and other peers of this host do not allow it.
    pub fn check_merge_command(&self, region: u64, command: PeerCommand) -> Option<PeerCommand> {
        if matches!(command, PeerCommand::UnsafeRecover { .. }) {
            let frozen = self.table.lock().get(region).cloned();
            if frozen.is_some_and(|handle| self.is_needed_for_merge(&handle)) {
                // The target's log has to decide first.
                command.reject("the region is frozen for a merge that may still commit");
                return None;
            }
            return Some(command);
        }
        let PeerCommand::MergeStep { term, mut reshape, done } = command else { return Some(command) };
        let judged = match &mut *reshape {
            MergeCommand::Thaw(proof) => self.proof_of_thaw(region).map(|found| *proof = Some(found)),
            MergeCommand::Merge(source) => self.may_merge(region, source),
            MergeCommand::Freeze(_) | MergeCommand::Bump(_) => Ok(()),
        };
        match judged {
            Ok(()) => Some(PeerCommand::MergeStep { term, reshape, done }),
            Err(why) => {
                tracing::info!(region = %RegionId(region), why, "rejected a merge step");
                done(Err(ChangeRejected::NotNow(why.to_owned())));
                None
            }
        }
    }

    /// The region of the target's peer here, or of its tombstone, if that proves that the source was not absorbed. Read under the same lock
    /// as the source: a source leaves the table under the lock under which its target grows.
    fn proof_of_thaw(&self, source: u64) -> Result<Region, &'static str> {
        let table = self.table.lock();
        let source = table.get(source).ok_or("the region is not open here")?;
        let frozen = source.frozen().ok_or("the region is not frozen")?;
        match self.local_region(&table, frozen.target.0) {
            Some(region) if is_past(region.region_epoch(), frozen.epoch) => Ok(region),
            Some(_) => Err("the local replica of the target is still at the epoch of the freeze"),
            None => Err("the target has no local replica to prove that the merge did not commit"),
        }
    }

    /// A region as its peer on this host has it, or had it when it ended.
    fn local_region(&self, table: &RegionTable, id: u64) -> Option<Region> {
        let here = table.get(id).map(|handle| (*handle.region()).clone());
        here.or_else(|| self.tombstone_state(id).and_then(|grave| grave.region))
    }

    /// Whether a merge in the log of `target` was never committed, although the region continues from this log alone
    /// ([`crate::recovery::unsafe_recovery`]): the source has been thawed since, and the proof for that was that the target had left the
    /// epoch without it.
    pub fn is_merge_void(&self, target: u64, source: &Region) -> bool {
        let here = self.local_region(&self.table.lock(), source.id);
        here.is_some_and(|here| is_past(here.region_epoch(), source.region_epoch()))
            && self.ends_with_unsafe_recovery(target)
    }

    /// Whether a region's log ends with the entry by which it continues from this copy. Nothing is appended before that is applied.
    fn ends_with_unsafe_recovery(&self, region: u64) -> bool {
        let Some((_, last)) = self.log.span(region) else { return false };
        let forces =
            |entry: &Entry| matches!(AdminEntry::decode(&entry.context, &entry.data), Ok(Some(AdminEntry::Force(_))));
        self.log.entries(region, last, last + 1, usize::MAX).is_ok_and(|entries| entries.last().is_some_and(forces))
    }

    fn may_merge(&self, target: u64, source: &Region) -> Result<(), &'static str> {
        let table = self.table.lock();
        let target = table.get(target).ok_or("the region is not open here")?;
        let here = table.get(source.id).ok_or("the source has no local replica")?;
        let wanted = Frozen { target: target.region().region_id(), epoch: target.region().region_epoch() };
        if here.frozen() != Some(wanted) || *here.region() != *source {
            return Err("the local replica of the source is not frozen for the target's current epoch");
        }
        Ok(())
    }

    /// Peers here of the regions that a raft snapshot's region has absorbed.
    pub fn leftovers(&self, target: u64, manifest: &SnapshotManifest) -> LeftoverSources {
        let table = self.table.lock();
        let here: Vec<&PeerHandle> = manifest.absorbed.iter().filter_map(|id| table.get(*id)).collect();
        let (frozen, stale): (Vec<_>, Vec<_>) =
            here.into_iter().partition(|handle| handle.frozen().is_some_and(|frozen| frozen.target.0 == target));
        if stale.is_empty() {
            LeftoverSources::Frozen(frozen.iter().map(|handle| handle.id()).collect())
        } else {
            LeftoverSources::Stale(stale.iter().map(|handle| (handle.id(), handle.0.peer.id)).collect())
        }
    }

    /// Ends the peers of regions that `target` has absorbed, before its raft snapshot is installed. From now on nothing of them is written
    /// but the tombstones, together with the intent.
    pub fn end_absorbed(&self, target: &Region, manifest: &SnapshotManifest) -> Vec<AbsorbedPeer> {
        let mut table = self.table.lock();
        let mut ended = Vec::new();
        for id in &manifest.absorbed {
            let Some(handle) = table.get(*id).cloned() else { continue };
            if handle.frozen().is_none_or(|frozen| frozen.target.0 != target.id) {
                fatal(format_args!("r{id}, which r{} has absorbed, is not frozen for it here", target.id));
            }
            let region = handle.region();
            handle.0.gone.store(true, Ordering::Release);
            handle.0.quorum.store(no_quorum());
            table.remove(*id);
            // A split keeps the left part, so there is at most one piece: the right one.
            let rest = uncovered(&region.range(), &[target.range()]).pop();
            let rest = rest.map(|piece| Region { start: piece.start, end: piece.end, ..(*region).clone() });
            if let Some(rest) = &rest {
                assert!(table.reserve(*id, rest.range()), "no other region was in the range of r{id}");
            }
            tracing::info!(region = %RegionId(*id), target = %target.region_id(), "the replica's region was merged before the raft snapshot");
            ended.push(AbsorbedPeer { region, own: handle.0.peer, rest });
        }
        ended
    }
}

/// Whether a region here overlaps with the region of a message that would create a peer. Regions that are frozen for it do not count.
pub(crate) fn overlaps_another(table: &RegionTable, region: &Region) -> bool {
    let goes_into = |id: u64| {
        let frozen = table.get(id).and_then(PeerHandle::frozen);
        frozen.is_some_and(|frozen| frozen.target.0 == region.id)
    };
    table.overlapping_but(&region.range(), region.id, goes_into).is_some()
}

/// Takes the delegate of a source when it is merged. The protocol guarantees that it is here and frozen; otherwise its data would be lost.
pub(crate) fn take_source(
    live: &mut RegionMap<ApplyDelegate>,
    tombstoned: &mut HashSet<u64>,
    target: u64,
    epoch: RegionEpoch,
    source: &Region,
) -> ApplyDelegate {
    let wanted = |delegate: &ApplyDelegate| {
        let frozen = delegate.handle.frozen();
        frozen.is_some_and(|frozen| frozen.target.0 == target && frozen.epoch == epoch)
            && *delegate.handle.region() == *source
    };
    if !live.get(&source.id).is_some_and(wanted) {
        let found = live.get(&source.id).map(|delegate| (delegate.handle.region(), delegate.handle.frozen()));
        fatal(format_args!(
            "r{target} at {epoch} absorbs {source:?}, which is not frozen for it on this host (found: {found:?}): its \
             data would be lost"
        ));
    }
    tombstoned.insert(source.id);
    live.remove(&source.id).expect("just seen")
}

/// The end, on the apply thread, of a peer whose region a raft snapshot of the target has replaced.
pub(crate) fn destroy_absorbed(
    core: &HostContext,
    delegate: Option<ApplyDelegate>,
    region: u64,
    own: Peer,
    rest: Option<Box<Region>>,
) {
    if let Some(delegate) = delegate {
        delegate.machine.on_destroyed();
    }
    core.notify_worker(region, TaskResult::Tombstoned { region, peer: own.id, buried: true, data: rest });
}
