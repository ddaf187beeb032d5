//! A plan as an entry of placement's log, and the orders that carry it out. Pure.

use std::collections::BTreeSet;

use braid_control::pb::{ChosenCopy, Recovery};
use braid_host::{RECOVERY_JUMP, spans_recovery};
use braid_planner::{RegionMap, RegionView, StoreView};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{ForcedReplica, LeaderlessReplica, Peer, Region, RegionEpoch, StalePeer};

use super::plan::RecoveryChoice;
use crate::stores::inventory::ReplicaInventory;

/// How far a chosen copy has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryStage {
    /// Its store has yet to obey, as far as is known.
    Due,
    /// It is alone, and waits for the others.
    Ready,
    /// Its keys have had a leader, or it is gone.
    Over,
}

/// An epoch beyond all that are `known`, and beyond all that lost stores may have reached since.
pub fn epoch_after(known: impl Iterator<Item = RegionEpoch>) -> RegionEpoch {
    let (conf_ver, version) = known.fold((0, 0), |max, epoch| (epoch.conf_ver.max(max.0), epoch.version.max(max.1)));
    RegionEpoch { conf_ver: conf_ver + RECOVERY_JUMP, version: version + RECOVERY_JUMP }
}

/// The record of a choice. New regions and their peers take their ids from `next_id`.
pub fn chosen(choice: &RecoveryChoice<'_>, epoch: RegionEpoch, next_id: &mut u64) -> ChosenCopy {
    let keys = if choice.is_whole { &[][..] } else { &choice.keys[..] };
    let (region_id, peer_id) = (choice.from.region.id, choice.from.held.peer_id);
    ChosenCopy { region_id, peer_id, ..empty(keys, choice.from.store, epoch, next_id) }
}

/// The record of new regions on `store` for these ranges, which are in order. No copy gives them rows.
pub fn empty(keys: &[KeyRange], store: StoreId, epoch: RegionEpoch, next_id: &mut u64) -> ChosenCopy {
    let (store_id, epoch) = (store.0, Some(epoch));
    let piece = |keys: &KeyRange| {
        let id = *next_id;
        *next_id += 2;
        let peers = vec![Peer::voter(id + 1, store_id)];
        Region { id, start: keys.start.clone(), end: keys.end.clone(), epoch, peers }
    };
    ChosenCopy { store_id, epoch, pieces: keys.iter().map(piece).collect(), ..ChosenCopy::default() }
}

/// Whether the store has yet to create these [`empty`] regions. It creates all or none. They may have moved or merged since, so any replica
/// of their keys counts.
pub fn is_to_create(inventory: &ReplicaInventory<'_>, chosen: &ChosenCopy) -> bool {
    let pieces = &chosen.pieces;
    let has_keys = |region: &Region| {
        let next = pieces.partition_point(|piece| !piece.end.is_empty() && piece.end <= region.start);
        pieces.get(next).is_some_and(|piece| region.end.is_empty() || piece.start < region.end)
    };
    let own = inventory.get(&StoreId(chosen.store_id)).into_iter();
    let held = own.chain(inventory.values()).flat_map(|all| all.values());
    chosen.region_id == 0 && !held.filter_map(|held| held.region.as_ref()).any(has_keys)
}

pub fn stage(inventory: &ReplicaInventory<'_>, chosen: &ChosenCopy) -> RecoveryStage {
    let all = inventory.get(&StoreId(chosen.store_id));
    let Some(all) = all.filter(|_| !is_to_create(inventory, chosen)) else { return RecoveryStage::Due };
    let Some(held) = all.get(&RegionId(chosen.region_id)).filter(|held| held.peer_id == chosen.peer_id) else {
        let mut pieces = chosen.pieces.iter().filter_map(|piece| all.get(&piece.region_id()));
        return if pieces.all(|piece| piece.has_leader || piece.is_unled) {
            RecoveryStage::Over
        } else {
            RecoveryStage::Ready
        };
    };
    let region = held.region.as_ref();
    let reached = region.filter(|region| region.region_epoch().conf_ver >= chosen.epoch.unwrap_or_default().conf_ver);
    match reached {
        _ if held.has_leader => RecoveryStage::Over,
        Some(region) if region.peers.len() > 1 => RecoveryStage::Over,
        Some(_) => RecoveryStage::Ready,
        None => RecoveryStage::Due,
    }
}

/// Identifies the decision once it is carried out, which on a store that `is_removed` it never will be. Stores check their leases then.
pub fn carried_out(
    recovery: &Recovery,
    inventory: &ReplicaInventory<'_>,
    is_removed: impl Fn(StoreId) -> bool,
) -> Option<u64> {
    let is_over =
        |chosen: &ChosenCopy| is_removed(StoreId(chosen.store_id)) || stage(inventory, chosen) == RecoveryStage::Over;
    let newest = recovery.copies.iter().map(|chosen| chosen.epoch.unwrap_or_default().version).max();
    newest.filter(|_| recovery.copies.iter().all(is_over))
}

pub fn orders(recovery: &Recovery, inventory: &ReplicaInventory<'_>, store: StoreId) -> Vec<ForcedReplica> {
    let due: Vec<&ChosenCopy> =
        recovery.copies.iter().filter(|chosen| stage(inventory, chosen) == RecoveryStage::Due).collect();
    let leads = due.is_empty();
    // A region that continues ends its other copies, so their pieces have to be taken first.
    let uncut: BTreeSet<u64> = due.iter().filter(|due| !due.pieces.is_empty()).map(|due| due.region_id).collect();
    let is_next = |chosen: &&ChosenCopy| match stage(inventory, chosen) {
        RecoveryStage::Due if chosen.region_id == 0 => false,
        RecoveryStage::Due => !chosen.pieces.is_empty() || !uncut.contains(&chosen.region_id),
        RecoveryStage::Ready => leads && chosen.pieces.is_empty(),
        RecoveryStage::Over => false,
    };
    let order = |chosen: &ChosenCopy| {
        let ChosenCopy { region_id, peer_id, epoch, pieces, .. } = chosen.clone();
        ForcedReplica { region_id, peer_id, epoch, leads, pieces }
    };
    let own = recovery.copies.iter().filter(|chosen| chosen.store_id == store.0 && inventory.contains_key(&store));
    own.filter(is_next).map(order).collect()
}

/// The peer, if newer regions serve all its keys since a recovery. Its own region may have no member left that could tell it so.
pub fn superseded(recovery: &Recovery, map: &RegionMap, replica: &LeaderlessReplica) -> Option<StalePeer> {
    let region = replica.region.as_ref().filter(|_| !recovery.revisions.is_empty())?;
    let (keys, version) = (region.range(), region.region_epoch().version);
    let has_left = match map.get(region.region_id()) {
        Some(known) => known.reported.region.peer(PeerId(replica.peer_id)).is_none(),
        None => revision_of(recovery, region.id).is_some() || map.complete_map().is_ok(),
    };
    let is_led = |successor: &&RegionView| map.store(successor.leader_store()).is_some_and(StoreView::is_up);
    let heirs = map.overlapping(&keys).filter(is_led).map(|successor| &successor.reported.region);
    let heirs: Vec<&Region> = heirs.filter(|successor| successor.region_epoch().version > version).collect();
    let served = KeyRange { start: heirs.first()?.start.clone(), end: heirs.last()?.end.clone() };
    let is_served = served.contains_range(&keys) && heirs.windows(2).all(|pair| pair[0].end == pair[1].start);
    let is_recovered = heirs.iter().any(|successor| spans_recovery(version, successor.region_epoch().version));
    let peer = StalePeer { region_id: region.id, peer_id: replica.peer_id, epoch: region.epoch, ..Default::default() };
    (has_left && is_served && is_recovered).then_some(peer)
}

/// The newest revision of the copy of `region` that was last chosen.
pub fn revision_of(recovery: &Recovery, region: u64) -> Option<i64> {
    let at = recovery.revisions.binary_search_by_key(&region, |copy| copy.region_id).ok()?;
    Some(recovery.revisions[at].revision)
}
