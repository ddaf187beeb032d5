//! The region map: where regions are, and what follows from that. Pure: reports and times go in.
//!
//! ```text
//!  a leader's report ────┐                  ┌─► routes, lists    for requests that look for a key
//!  a store's answer ─────┼─► checked once ──┼─► indexes, sums    for schedulers
//!  the regions that the  │                  └─► removed peers    for stores that were away
//!  cluster started with ─┘
//! ```
//!
//! 1. It begins with the regions that the cluster started with, at their first epochs and without leaders, so that there is a region to ask
//!    for every key. If a region has changed since, its store says so.
//! 2. News is accepted unless something newer is known about the region, or about another region with some of its keys.
//! 3. The keys of an accepted region are taken away from older regions, which keep the rest. So a split leaves no gap while only one half
//!    has been reported. If a region has no keys left, nothing is known about it any more: it may have ended, or have other keys by now.
//!    Only the region that has absorbed it can say that it has ended (`merged`).
//! 4. Regions without a leader are reported by their replicas, with range and peers, so that they do not disappear. Even so, the map has
//!    gaps at times. Code that draws conclusions from something missing has to ask for the [`CompleteMap`].
//! 5. When a region changes, its part of every index and sum is removed and added again (`accounting`). That takes a few tree operations,
//!    however many regions there are.
//! 6. An operator sets a goal for its region. From then on, the planned sums count the region where it will be.
//!
//! Schedulers, indexes and sums include only regions that have been reported by their leaders or replicas: it is not certain that the
//! others still exist. Invariant: ranges never overlap.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaderlessReplica, Region, StalePeer, StoreHeartbeatRequest};
use bytes::Bytes;

mod accounting;
mod backoff;
mod changes;
mod completeness;
mod cover;
mod data_shares;
mod deletes;
mod index;
mod keys;
mod leader_churn;
mod load_shares;
mod merged;
mod mismatches;
mod partial_reports;
mod partners;
mod pre_splits;
mod projection;
mod region;
mod removed_peers;
mod reports;
mod space_trend;
mod store;
mod stores;
#[cfg(test)]
mod tests;
mod under_replicated;
mod weights;

pub use backoff::RegionBackoff;
pub use changes::RegionMapChange;
pub use completeness::{CompleteMap, UnreportedRange, UnreportedRanges};
pub use cover::choose_cover;
pub use index::{RegionIndexes, around};
use merged::KnownMerges;
use partial_reports::PartialReports;
pub use region::{REGION_BYTES_MIN, RegionView, TargetPlacement};
use removed_peers::RemovedPeers;
pub use reports::{ReportSource, ReportedLoad, ReportedRegion};
pub use space_trend::{SpaceForecast, SpaceTrend};
pub use store::{StoreAvailability, StoreRemovalState, StoreTotals, StoreView};
pub use stores::{LOCATION_LABELS_MAX, PartialLabel, RELABEL_WAIT_MS, WEIGHT_MIN};
pub use under_replicated::LAGS_LONG_MS;

use super::scheduler_kind::SchedulerKind;

/// Most leaders that stay where administrators have put them. All are stored in one row of placement's state.
const CHOSEN_LEADERS_MAX: usize = 4_096;

/// All known regions and stores.
#[derive(Debug, Default)]
pub struct RegionMap {
    /// Regions that have been reported by their leaders or replicas.
    regions: BTreeMap<RegionId, RegionView>,
    /// Regions that are known only from other sources.
    unreported: BTreeMap<RegionId, RegionView>,
    index: RegionIndexes,
    /// Every store that has joined, or that a region names.
    stores: BTreeMap<StoreId, StoreView>,
    /// The store in the same process as placement's leader.
    colocated_with_leader: Option<StoreId>,
    location_labels: Vec<String>,
    /// For each of these, whether stores differ by it.
    distinguishing: Vec<bool>,
    /// Whether some store lacks a label by which others differ.
    has_unknown_location: bool,
    /// The replication factor.
    replicas: usize,
    /// The location labels that have lately changed on some store, and when. `None`: since the last tick.
    relabelled: BTreeMap<String, Option<u64>>,
    has_ticked: bool,
    /// No replica moves for a label that only some stores have, however long that lasts.
    pub holds_partial_labels: bool,
    /// See `mismatches`.
    differing: BTreeSet<RegionId>,
    /// The sum of [`RegionView::weight_bytes`] over all regions.
    data_bytes: u64,
    /// See `partners`.
    cover: BTreeSet<StoreId>,
    pub(super) ignores_partners: bool,
    /// The number of stores at the last tick.
    known_stores: usize,
    /// Until when the balance of bytes waits for further stores to join.
    pub(super) joining_until_ms: u64,
    ended: KnownMerges,
    removed: RemovedPeers,
    parts: PartialReports,
    changes: Vec<(RegionId, RegionMapChange)>,
    /// The highest id of a region or peer that was ever reported.
    newest_id: u64,
    /// The first keys of the regions that the cluster started with.
    pub first_borders: BTreeSet<Bytes>,
    /// Whether a restore is unfinished. It may have created regions hours before it fills them.
    pub is_restoring: bool,
    /// Regions that an administrator wants scattered.
    pub scatter: super::scatter_state::ScatterState,
    /// The stores that administrators have made leaders of regions, as long as they lead them and no store joins.
    pub(super) chosen_leaders: BTreeMap<RegionId, StoreId>,
    /// See `pre_splits`.
    pre_splits: BTreeSet<RegionId>,
    /// Moves of an earlier leader of placement that are not resumed yet, each with the name of its origin.
    pub(super) interrupted: BTreeMap<RegionId, (String, TargetPlacement)>,
    /// The load of all regions that have too little to report it.
    thin: ReportedLoad,
    /// Whether load is spread.
    pub(super) balance: super::store_condition::LoadBalanceState,
    /// Whether leaders gather. They never do while load is spread.
    pub(super) gathering: super::store_condition::GatheringState,
    shares: load_shares::LoadShares,
    /// How often a region was looked up. This should grow with the work to do, not with the number of regions.
    #[cfg(test)]
    pub lookups: std::sync::atomic::AtomicU64,
}

/// Queries.
impl RegionMap {
    /// A region, if its leader or a replica has reported it.
    pub fn region(&self, id: RegionId) -> Option<&RegionView> {
        #[cfg(test)]
        self.lookups.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.regions.get(&id)
    }

    /// All regions that have been reported by their leaders or replicas, by id. Not for schedulers, which use the indexes.
    pub fn regions(&self) -> impl ExactSizeIterator<Item = &RegionView> {
        self.regions.values()
    }

    /// A region, whatever the source.
    pub fn get(&self, id: RegionId) -> Option<&RegionView> {
        self.regions.get(&id).or_else(|| self.unreported.get(&id))
    }

    /// The number of regions, whatever the source.
    pub fn region_count(&self) -> usize {
        self.regions.len() + self.unreported.len()
    }

    /// The highest id that is in use. New regions and peers need higher ones: if placement has continued from an older copy, its counter
    /// may be behind. A store that has given up its peer of a region remembers the id, and accepts only higher ones, too.
    pub fn newest_id(&self) -> u64 {
        self.newest_id
    }

    /// The size of one replica of every region.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    pub fn index(&self) -> &RegionIndexes {
        &self.index
    }

    /// Regions that have no leader as far as is known: their last leader or a replica has said so, or the leader's store is unresponsive.
    pub fn leaderless(&self) -> impl Iterator<Item = RegionId> {
        let silent = self.stores().filter(|store| !store.is_up());
        let reported = self.index.leaderless.iter().filter(|id| self.regions.contains_key(id));
        reported.chain(silent.flat_map(|store| &store.leaders)).copied()
    }

    /// Replicas that respond, but have lacked much of their region's log for at least `duration_ms_min`, and for how long.
    pub fn lagging(&self, duration_ms_min: u64, now_ms: u64) -> impl Iterator<Item = (&RegionView, PeerId, u64)> {
        let unwell = self.index.unhealthy.iter().filter_map(move |id| self.regions.get(id));
        let lagging = unwell.flat_map(move |region| {
            let since = region.lagging_since.iter();
            since.map(move |(peer, since_ms)| (region, *peer, now_ms.saturating_sub(*since_ms)))
        });
        lagging.filter(move |(_, _, lasts)| *lasts >= duration_ms_min)
    }

    /// Regions that have been frozen for at least `duration_ms_min`.
    pub fn frozen(&self, duration_ms_min: u64, now_ms: u64) -> impl Iterator<Item = &RegionView> {
        let frozen = self.index.frozen.iter().filter_map(|id| self.regions.get(id));
        let is_long = move |since_ms: u64| now_ms.saturating_sub(since_ms) >= duration_ms_min;
        frozen.filter(move |region| region.frozen_since_ms.is_some_and(is_long))
    }

    /// Returns the peer with the proof that it no longer belongs to any region, or `None` if there is no proof. The proof is that a store
    /// has told this leader of placement about a later configuration of the region without this peer, or that the region was merged into
    /// another one. Peer ids are never reused, so a removed peer stays removed.
    pub fn prove_gone(&self, peer: &StalePeer) -> Option<StalePeer> {
        let id = RegionId(peer.region_id);
        if let Some(into) = self.ended.target(id) {
            return Some(StalePeer { taken_in_by: into.0, ..peer.clone() });
        }
        let known = self.get(id).filter(|known| known.source != ReportSource::Beginning)?;
        let proven = StalePeer { now: Some(known.reported.region.clone()), ..peer.clone() };
        proven.is_proven_gone().then_some(proven)
    }

    /// Peers that were removed from their regions while `store` may have been away, each with its proof. The store is told about each of
    /// them a few times.
    pub fn removed_peers_to_send(&mut self, store: StoreId, now_ms: u64) -> Vec<StalePeer> {
        let peers = self.removed.peers_to_send(store, now_ms);
        peers.iter().filter_map(|peer| self.prove_gone(peer)).collect()
    }

    /// Nothing proves that this peer, which knows no leader, was removed. Unless the leader of its region has reported, the stores are
    /// asked whether that region has ended.
    pub fn suspect_merged(&mut self, peer: &StalePeer, now_ms: u64) {
        let id = RegionId(peer.region_id);
        if self.get(id).is_none_or(|known| known.source != ReportSource::Leader) {
            self.ended.suspect(id, now_ms);
        }
    }

    /// Regions of which stores are asked whether they were merged into others.
    pub fn suspected_merged(&mut self, now_ms: u64) -> Vec<RegionId> {
        self.ended.suspected(now_ms)
    }
}

/// Updates about regions.
impl RegionMap {
    /// Adds a region that the cluster started with.
    pub fn begin_with(&mut self, region: Region) {
        let reported = ReportedRegion { region, ..ReportedRegion::default() };
        self.place(reported, ReportSource::Beginning, 0);
    }

    /// Prepares a heartbeat; call this before anything else in it is used. If a full report has several parts, only the last one is `full`
    /// afterwards, and only if all have arrived. Regions that have lost their leader on this store have no known leader from now on.
    pub fn begin_heartbeat(&mut self, beat: &mut StoreHeartbeatRequest, now_ms: u64) {
        self.parts.on_heartbeat(beat);
        for id in beat.leaderless.iter().copied().map(RegionId) {
            // The new leader may have reported first.
            if self.get(id).is_some_and(|known| known.leader_store() == StoreId(beat.store_id)) {
                self.learn_leader(id, PeerId::INVALID, now_ms);
            }
        }
    }

    /// `store` has reported everything that it leads, so it leads nothing else. Returns the regions that have lost it as their known
    /// leader.
    pub fn leads_only(&mut self, store: StoreId, led: &BTreeSet<RegionId>, now_ms: u64) -> Vec<RegionId> {
        let said_before = self.parts.end(store);
        let known = self.stores.get(&store).into_iter().flat_map(|known| known.leaders.iter().copied());
        // Usually few. There are many when placement's leader is new, but then no store is known to lead them.
        let others = self.unreported.values().filter(|region| region.leader_store() == store).map(RegionView::id);
        let lost = known.chain(others).filter(|id| !led.contains(id) && !said_before.contains(id));
        let lost: Vec<RegionId> = lost.collect();
        lost.iter().for_each(|id| _ = self.learn_leader(*id, PeerId::INVALID, now_ms));
        lost
    }

    /// Processes a leader's report. Returns `None` if something newer is known: a higher epoch of the same region, a higher term in the
    /// same epoch, or a region with some of the same keys and a version that is not lower. Otherwise returns the regions about which
    /// nothing is known any more, because this one has all their keys.
    pub fn on_leader_report(&mut self, reported: ReportedRegion, now_ms: u64) -> Option<Vec<RegionId>> {
        match self
            .regions
            .get(&reported.region.region_id())
            .is_some_and(|known| known.differs_only_in_amounts(&reported))
        {
            true => {
                self.measure(reported, now_ms);
                Some(Vec::new())
            }
            false => self.place(reported, ReportSource::Leader, now_ms),
        }
    }

    /// Processes the report of a replica that knows no leader. Returns the same as [`RegionMap::on_leader_report`], and also `None` if
    /// something at least as new is known about the region.
    pub fn on_leaderless_replica(&mut self, replica: LeaderlessReplica, now_ms: u64) -> Option<Vec<RegionId>> {
        let region = replica.region?;
        let id = region.region_id();
        let known = self.get(id);
        let reported = match known {
            Some(known) => known.reported.with(region),
            None => ReportedRegion { joint: region.is_joint(), region, ..ReportedRegion::default() },
        };
        let is_news = known.is_none_or(|known| !known.is_counted() || known.reported.age() < reported.age());
        if is_news { self.place(reported, ReportSource::Replica, now_ms) } else { None }
    }

    /// Processes the report of a peer that has lost data. It counts as down if its region has no leader that could say so.
    pub fn on_peer_data_lost(&mut self, replica: &LeaderlessReplica, now_ms: u64) {
        let peer = PeerId(replica.peer_id);
        let Some(known) = replica.region.as_ref().and_then(|region| self.region(region.region_id())) else { return };
        let has_leader = self.store(known.leader_store()).is_some_and(StoreView::is_up);
        if !has_leader && known.reported.region.peer(peer).is_some() && !known.reported.down.contains(&peer) {
            let (id, mut reported) = (known.id(), known.reported.clone());
            reported.down.push(peer);
            self.change_region(id, |region| region.update(reported, now_ms));
        }
    }

    /// A region was merged into another one, according to a replica that has applied the merge. Returns whether that was news.
    pub fn on_merged(&mut self, id: RegionId, into: RegionId) -> bool {
        self.newest_id = self.newest_id.max(id.0);
        let is_news = self.ended.insert(id, into);
        if is_news {
            self.unlink(id);
            self.scatter.remove(&id);
        }
        is_news
    }

    /// Processes what a store that does not lead a region says about its range, peers and epoch. The known leader stays. Returns the same
    /// as [`RegionMap::on_leader_report`], and also `None` if exactly this is already known.
    pub fn learn(&mut self, region: Region, now_ms: u64) -> Option<Vec<RegionId>> {
        let Some(known) = self.get(region.region_id()) else {
            let reported = ReportedRegion { joint: region.is_joint(), region, ..ReportedRegion::default() };
            return self.place(reported, ReportSource::Store, now_ms);
        };
        if known.reported.region == region {
            return None;
        }
        let reported = known.reported.with(region);
        self.place(reported, ReportSource::Store, now_ms)
    }

    /// A store says who leads a region; an invalid id means nobody. This is only a hint, and the next report overrides it. Returns whether
    /// it was news. Peers that are not known are ignored, because the region's own report will name them.
    pub fn learn_leader(&mut self, id: RegionId, leader: PeerId, now_ms: u64) -> bool {
        let Some(known) = self.get(id) else { return false };
        let is_peer = known.reported.region.peer(leader).is_some();
        if known.reported.leader == leader || (leader.is_valid() && !is_peer) {
            return false;
        }
        let reported = known.reported.led_by(leader);
        self.change_region(id, |region| region.update(reported, now_ms));
        true
    }

    /// A region was split. The leader of the left half stays, and the right half is expected to elect the peer on the same store. Until a
    /// half is reported, it counts as half of the whole.
    pub fn learn_split(&mut self, left: Region, right: Region, now_ms: u64) {
        let Some(known) = self.get(left.region_id()) else {
            self.learn(left, now_ms);
            self.learn(right, now_ms);
            return;
        };
        let (source, store) = (known.source.max(ReportSource::Store), known.leader_store());
        // The leader may have reported the left half already.
        let is_whole = known.reported.version() < left.region_epoch().version;
        let half = if is_whole { known.reported.halved() } else { known.reported.clone() };
        let leader = right.peer_on(store).map_or(PeerId::INVALID, |peer| PeerId(peer.id));
        self.place(half.with(left), source, now_ms);
        let right =
            ReportedRegion { leader, term: 0, catching_up: Vec::new(), keys_estimated: true, ..half.with(right) };
        self.place(right, source, now_ms);
    }

    /// Sets where the operator in progress moves a region; `None`: there is no operator.
    pub fn set_goal(&mut self, id: RegionId, goal: Option<TargetPlacement>) {
        self.change_region(id, |region| region.goal = goal);
    }

    /// An operator on a region has succeeded, so earlier failures no longer count.
    pub fn on_operator_done(&mut self, id: RegionId) {
        if let Some(region) = self.regions.get_mut(&id) {
            region.backoff = RegionBackoff::default();
            region.leader_churn.discount_planned_change();
        }
    }

    /// An administrator has chosen the store that leads a region.
    pub fn choose_leader(&mut self, id: RegionId, store: StoreId) {
        self.chosen_leaders.insert(id, store);
        if self.chosen_leaders.len() > CHOSEN_LEADERS_MAX {
            self.chosen_leaders.pop_first();
        }
    }

    /// Forgets administrators' choices that no longer apply: the leaders of regions that have another one now or have ended, and pre-splits.
    pub(super) fn forget_lost_choices(&mut self) {
        let (is_whole, regions) = (self.complete_map().is_ok(), &self.regions);
        self.chosen_leaders.retain(|id, store| {
            regions.get(id).map_or(!is_whole, |region| [*store, StoreId::INVALID].contains(&region.leader_store()))
        });
        self.forget_used_pre_splits(is_whole);
    }

    /// A scheduler's operator on a region has failed. The region rests for a while, longer each time.
    pub fn on_operator_failed(&mut self, id: RegionId, kind: SchedulerKind, rest_ms: u64, now_ms: u64) {
        if let Some(region) = self.regions.get_mut(&id) {
            region.backoff.fail(kind, rest_ms, now_ms);
        }
    }

    /// A region could not be split. No split is tried for a while, longer each time. Everything else continues.
    pub fn on_split_failed(&mut self, id: RegionId, kind: SchedulerKind, rest_ms: u64, now_ms: u64) {
        if let Some(region) = self.regions.get_mut(&id) {
            region.split_backoff.fail(kind, rest_ms, now_ms);
        }
    }

    /// No key divides a region's present load. It is not split by load for a short while. Everything else continues.
    pub fn on_indivisible_load(&mut self, id: RegionId, kind: SchedulerKind, rest_ms: u64, now_ms: u64) {
        if let Some(region) = self.regions.get_mut(&id) {
            region.load_split_backoff.fail_briefly(kind, rest_ms, now_ms);
        }
    }

    /// Checks news, and replaces what it makes outdated.
    fn place(&mut self, mut reported: ReportedRegion, source: ReportSource, now_ms: u64) -> Option<Vec<RegionId>> {
        // A key of a decoded message keeps that message's whole buffer in memory.
        for key in [&mut reported.region.start, &mut reported.region.end] {
            *key = key.to_vec().into();
        }
        let (id, range) = (reported.region.region_id(), reported.region.range());
        self.newest_id = reported.region.peers.iter().map(|peer| peer.id).fold(self.newest_id.max(id.0), u64::max);
        // Leftover replicas of a region that was merged into another one prove nothing.
        if range.is_empty() || self.ended.target(id).is_some() {
            return None;
        }
        if self.get(id).is_some_and(|known| known.reported.age() > reported.age()) {
            return None;
        }
        let others: Vec<&RegionView> = self.overlapping(&range).filter(|other| other.id() != id).collect();
        if others.iter().any(|other| other.reported.version() >= reported.version()) {
            return None;
        }
        let others: Vec<RegionId> = others.into_iter().map(RegionView::id).collect();
        let covered = others.into_iter().filter(|other| !self.trim_overlap(*other, &range, now_ms)).collect();
        let region = match self.unlink(id) {
            Some(mut region) => {
                self.removed.compare(&region.reported.region, &reported.region, now_ms);
                self.note_changes(&region, &reported);
                self.count_moves(&region.reported.region, &reported, now_ms);
                // A replica without a leader may know more than the last report, but may itself be outdated.
                let is_hint = source == ReportSource::Replica && region.reported.region != reported.region;
                region.source = if is_hint { source } else { region.source.max(source) };
                region.update(reported, now_ms);
                region.cut = false;
                region
            }
            None => RegionView::new(reported, source, now_ms),
        };
        self.link(region);
        Some(covered)
    }

    /// Takes the keys in `taken` away from an older region. Returns false if no known keys are left.
    fn trim_overlap(&mut self, id: RegionId, taken: &KeyRange, now_ms: u64) -> bool {
        let Some(mut region) = self.unlink(id) else { return true };
        let Some(left) = outside(region.reported.region.range(), taken) else {
            self.scatter.remove(&id);
            return false;
        };
        (region.reported.region.start, region.reported.region.end) = (left.start, left.end);
        region.cut = true;
        region.empty_since_ms = region.empty_since_ms.map(|_| now_ms);
        region.on_range_changed(now_ms);
        self.link(region);
        true
    }
}

/// The part of an older region that remains outside `taken`: the keys before it if there are any, otherwise those after it. If `taken` is
/// in the middle, only the part before it remains. The rest is a gap until its own region is reported.
fn outside(range: KeyRange, taken: &KeyRange) -> Option<KeyRange> {
    if range.start < taken.start {
        return Some(KeyRange { end: taken.start.clone(), ..range });
    }
    let reaches_further = !taken.end.is_empty() && (range.end.is_empty() || range.end > taken.end);
    reaches_further.then(|| KeyRange { start: taken.end.clone(), ..range })
}
