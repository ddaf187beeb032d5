//! A region in the map: its last report, and what is in progress.

use std::collections::BTreeSet;

use braid_control::pb::RegionState;
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::{Peer, Route};

use super::super::priority::PlanPriority;
use super::super::scheduler_kind::SchedulerKind;
use super::super::step::SplitAt;
use super::RegionMap;
use super::backoff::RegionBackoff;
use super::deletes::{DeleteGrowth, LastDelete};
use super::leader_churn::LeaderChurn;
use super::reports::{ReportSource, ReportedLoad, ReportedRegion};
use super::store::StoreAvailability;

/// The least that a region counts in sums of bytes. Even an empty region costs its store something, and empty regions should be spread,
/// too.
pub const REGION_BYTES_MIN: u64 = 1 << 20;
/// An empty region may be reported with this size, because it shares blocks of files with its neighbours.
const NO_DATA_BYTES_MAX: u64 = 64 << 10;

/// Where a region will be when its operator has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetPlacement {
    pub stores: Vec<StoreId>,
    /// The store that leads; `None`: the current one, if it stays.
    pub leader: Option<StoreId>,
}

/// What the map knows about a region.
#[derive(Clone, Debug)]
pub struct RegionView {
    /// The last report.
    pub reported: ReportedRegion,
    /// The best source that has reported it. If a replica without a leader knows something newer than the last report, the source is that
    /// replica.
    pub source: ReportSource,
    /// Peers that do not respond, and since when.
    pub down_since: Vec<(PeerId, u64)>,
    /// Peers that have not caught up, and since when.
    pub lagging_since: Vec<(PeerId, u64)>,
    /// Since when it is frozen, to be merged; `None`: it is not.
    pub frozen_since_ms: Option<u64>,
    /// How often its leader has changed lately.
    pub leader_churn: LeaderChurn,
    /// Since when it has its current range.
    pub range_since_ms: u64,
    /// Since when it has its current leader.
    pub led_since_ms: u64,
    /// Its load by its share of the cluster's, while that is followed: see `shares`.
    pub(super) steady: Option<ReportedLoad>,
    /// Since when it has had no keys and was not split. A merge does not restart this, or a long row of empty regions would need a rest
    /// for each halving.
    pub empty_since_ms: Option<u64>,
    /// A newer region has taken some of its keys, and the rest has not been reported since.
    pub cut: bool,
    /// Where the operator in progress moves it. Only a more urgent operator may start meanwhile.
    pub goal: Option<TargetPlacement>,
    /// The rest after a failed operator. Until it is over, its scheduler and less urgent ones leave the region alone.
    pub backoff: RegionBackoff,
    /// The rest after a failed split. It delays only splits.
    pub split_backoff: RegionBackoff,
    /// The rest after no key has divided its load. It delays only splits by load.
    pub load_split_backoff: RegionBackoff,
    /// How close together its voters are, see `RegionMap::crowding`.
    pub crowding: u64,
    /// Its replicas are known to differ, so only administrators may change it.
    pub replicas_differ: bool,
    delete_growth: DeleteGrowth,
    pub(super) last_delete: Option<LastDelete>,
}

impl RegionView {
    pub(super) fn new(reported: ReportedRegion, source: ReportSource, now_ms: u64) -> Self {
        Self {
            down_since: since(&[], &reported.down, now_ms),
            lagging_since: since(&[], &reported.catching_up, now_ms),
            frozen_since_ms: reported.is_frozen().then_some(now_ms),
            empty_since_ms: (reported.keys == 0).then_some(now_ms),
            delete_growth: DeleteGrowth::new(&reported),
            last_delete: LastDelete::after(None, reported.running_delete, now_ms),
            reported,
            source,
            leader_churn: LeaderChurn::default(),
            range_since_ms: now_ms,
            led_since_ms: now_ms,
            steady: None,
            cut: false,
            goal: None,
            backoff: RegionBackoff::default(),
            split_backoff: RegionBackoff::default(),
            load_split_backoff: RegionBackoff::default(),
            crowding: 0,
            replicas_differ: false,
        }
    }

    /// Replaces what is known about it.
    pub(super) fn update(&mut self, mut reported: ReportedRegion, now_ms: u64) {
        if reported.uncounted {
            // A new leader has not measured the load yet. Until then, the region counts as busy as before.
            reported.load = self.reported.load;
        }
        reported.lease_bytes = reported.lease_bytes.or(self.reported.lease_bytes);
        self.down_since = since(&self.down_since, &reported.down, now_ms);
        self.lagging_since = since(&self.lagging_since, &reported.catching_up, now_ms);
        self.frozen_since_ms = reported.is_frozen().then(|| self.frozen_since_ms.unwrap_or(now_ms));
        if 0 < self.reported.term && self.reported.term < reported.term {
            self.leader_churn.change(now_ms);
        }
        if reported.leader != self.reported.leader {
            self.led_since_ms = now_ms;
        }
        let (range, before) = (reported.region.range(), self.reported.region.range());
        let has_shrunk = range.intersect(&before) != before;
        self.empty_since_ms =
            (reported.keys == 0).then(|| self.empty_since_ms.filter(|_| !has_shrunk).unwrap_or(now_ms));
        if range != before {
            self.on_range_changed(now_ms);
        }
        self.delete_growth.update(&self.reported, &reported, now_ms);
        self.last_delete = LastDelete::after(self.last_delete, reported.running_delete, now_ms);
        self.reported = reported;
    }

    /// Whether its leader's report has no news but sizes and loads, as nearly all reports do.
    pub(super) fn differs_only_in_amounts(&self, reported: &ReportedRegion) -> bool {
        let ReportedRegion { bytes, keys, load, lease_bytes, .. } = self.reported;
        self.source == ReportSource::Leader
            && !self.cut
            && self.reported == ReportedRegion { bytes, keys, load, lease_bytes, ..reported.clone() }
    }

    /// Its range has changed, and nobody has tried to split the new one.
    pub(super) fn on_range_changed(&mut self, now_ms: u64) {
        (self.range_since_ms, self.split_backoff) = (now_ms, RegionBackoff::default());
        self.load_split_backoff = RegionBackoff::default();
    }

    /// Whether schedulers, sums and indexes include it: one of its replicas has reported it to this leader of placement.
    pub fn is_counted(&self) -> bool {
        self.source >= ReportSource::Replica
    }

    /// Its route, for clients that look for its keys.
    pub fn route(&self) -> Route {
        Route { region: Some(self.reported.region.clone()), leader_store: self.leader_store().0 }
    }

    /// Everything known about it, for administrators.
    pub fn state(&self) -> RegionState {
        RegionState { report: Some(self.reported.report()), leader_store: self.leader_store().0, operator: None }
    }

    /// The load by which it is spread.
    pub fn steady_load(&self) -> ReportedLoad {
        self.steady.unwrap_or(self.reported.load)
    }

    pub fn id(&self) -> RegionId {
        self.reported.region.region_id()
    }

    pub fn peers(&self) -> &[Peer] {
        &self.reported.region.peers
    }

    pub fn voters(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.peers().iter().filter(|peer| !peer.learner)
    }

    /// Stores of the voters after the one on `from` has moved to `to`.
    pub fn voters_after(&self, from: StoreId, to: StoreId) -> Vec<StoreId> {
        self.voters().map(|peer| if peer.store_id == from.0 { to } else { StoreId(peer.store_id) }).collect()
    }

    pub fn voter_stores(&self) -> Vec<StoreId> {
        self.voters().map(|peer| StoreId(peer.store_id)).collect()
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.peers().iter().map(|peer| StoreId(peer.store_id))
    }

    /// The leader's store; invalid if it is unknown.
    pub fn leader_store(&self) -> StoreId {
        let leader = self.reported.region.peer(self.reported.leader);
        leader.map_or(StoreId::INVALID, |peer| StoreId(peer.store_id))
    }

    /// Whether there is nothing to copy: no keys, and no history to speak of. It may have been filled since its report, so that counts
    /// only if heartbeats arrive from its leader's store, and show no writes there. Then it has at most the writes of a few seconds.
    pub fn has_no_data(&self, map: &RegionMap) -> bool {
        let is_quiet = map.store(self.leader_store()).is_some_and(|store| store.is_fresh() && store.held.written == 0);
        is_quiet && self.is_confirmed() && self.reported.keys == 0 && self.reported.bytes <= NO_DATA_BYTES_MAX
    }

    /// Its size without the temporary growth that deletes cause.
    pub fn lasting_bytes(&self) -> u64 {
        self.reported.bytes - self.delete_growth.bytes(&self.reported)
    }

    /// Whether all its data is history, which a compaction will drop.
    pub fn has_only_history(&self) -> bool {
        self.reported.keys == 0 && self.reported.bytes > REGION_BYTES_MIN
    }

    /// Its size in sums of bytes.
    pub fn weight_bytes(&self) -> u64 {
        self.lasting_bytes().max(REGION_BYTES_MIN)
    }

    /// Whether a peer responds to its leader, as far as is known, and its store is up.
    pub fn responds(&self, map: &RegionMap, peer: &Peer) -> bool {
        let heard = map.store(StoreId(peer.store_id)).is_some_and(|store| store.state == StoreAvailability::Up);
        heard && !self.reported.down.contains(&PeerId(peer.id))
    }

    /// Whether a peer is healthy: it responds and has caught up, and its store is up.
    pub fn is_peer_healthy(&self, map: &RegionMap, peer: &Peer) -> bool {
        self.responds(map, peer) && !self.reported.catching_up.contains(&PeerId(peer.id))
    }

    /// Whether a peer does not respond to its leader, or has lagged for at least `lags_ms`.
    pub fn is_behind(&self, peer: &Peer, lags_ms: u64, now_ms: u64) -> bool {
        let lags = |(id, since_ms): &(PeerId, u64)| id.0 == peer.id && now_ms.saturating_sub(*since_ms) >= lags_ms;
        self.reported.down.contains(&PeerId(peer.id)) || self.lagging_since.iter().any(lags)
    }

    /// Whether the peer on `store` could lead: it has a vote and is healthy.
    pub fn can_lead(&self, map: &RegionMap, store: StoreId) -> bool {
        self.reported.region.peer_on(store).is_some_and(|peer| !peer.learner && self.is_peer_healthy(map, peer))
    }

    /// The number of healthy voters.
    pub fn healthy_voters(&self, map: &RegionMap) -> usize {
        self.voters().filter(|peer| self.is_peer_healthy(map, peer)).count()
    }

    /// How many voters form a majority.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether it has a leader, and all its peers, including learners, are healthy according to the last report.
    pub fn all_peers_healthy(&self) -> bool {
        let reported = &self.reported;
        reported.leader.is_valid() && !reported.joint && reported.down.is_empty() && reported.catching_up.is_empty()
    }

    /// Whether nothing needs repair according to the last report: there is a leader, and all peers are healthy voters.
    pub fn is_healthy(&self) -> bool {
        self.all_peers_healthy() && self.peers().iter().all(|peer| !peer.learner)
    }

    /// A learner that is not on one of the `learning` stores, which keep theirs until their server is promoted.
    pub fn leftover_learner(&self, learning: &BTreeSet<StoreId>) -> Option<&Peer> {
        self.peers().iter().find(|peer| peer.learner && !learning.contains(&StoreId(peer.store_id)))
    }

    /// Whether this scheduler may start an operator on it without replacing another one.
    pub fn is_free(&self, kind: SchedulerKind, now_ms: u64) -> bool {
        let rests = self.backoff.remaining_ms(kind, now_ms).is_some();
        let is_held = self.replicas_differ || self.waits_for_delete(kind);
        self.goal.is_none() && !rests && !is_held && self.reported.leader.is_valid() && !self.reported.joint
    }

    /// Whether this scheduler waits for the end of a large delete, during which the region's size and load are misleading.
    fn waits_for_delete(&self, kind: SchedulerKind) -> bool {
        self.reported.running_delete.is_some() && kind.priority() <= PlanPriority::Balance
    }

    /// Why schedulers leave it alone, if its replicas differ.
    pub fn mismatch_reason(&self) -> Option<String> {
        self.replicas_differ.then(|| {
            format!("{} stays as it is, because its replicas differ: see docs/operations/consistency.md", self.id())
        })
    }

    /// Whether this scheduler may split it there.
    pub fn may_be_split(&self, at: &SplitAt, kind: SchedulerKind, now_ms: u64) -> bool {
        let has_rested = |backoff: &RegionBackoff| backoff.remaining_ms(kind, now_ms).is_none();
        self.is_free(kind, now_ms)
            && self.reported.running_delete.is_none()
            && has_rested(&self.split_backoff)
            && (*at != SplitAt::Load || has_rested(&self.load_split_backoff))
    }

    /// Why this scheduler may not start an operator on it now; `None` if it may, see [`RegionView::is_free`].
    pub fn blocked_reason(&self, kind: SchedulerKind, now_ms: u64) -> Option<String> {
        let id = self.id();
        if self.goal.is_some() {
            return Some(format!("an operator is in progress on {id}"));
        }
        if let Some(why) = self.mismatch_reason() {
            return Some(why);
        }
        if self.waits_for_delete(kind) {
            return Some(format!("{id} is applying a large delete"));
        }
        if let Some(left) = self.backoff.remaining_ms(kind, now_ms) {
            let (seconds, failures) = (left.div_ceil(1_000), self.backoff.failures());
            return Some(format!(
                "{id} is backing off for {seconds} s after {failures} unsuccessful operators: see `braid admin operator list --ended`"
            ));
        }
        if !self.reported.leader.is_valid() {
            return Some(format!("no leader of {id} is known"));
        }
        self.reported.joint.then(|| format!("{id} has a membership change in progress"))
    }

    /// What has to be repaired before the region may move for better balance; `None`: nothing.
    pub fn unhealthy_reason(&self, map: &RegionMap, replicas: usize) -> Option<String> {
        let (id, voters) = (self.id(), self.voters().count());
        let ill = self.peers().iter().find(|peer| !self.is_peer_healthy(map, peer)).map(|peer| {
            let (what, store) = (if peer.learner { "learner" } else { "replica" }, map.title(StoreId(peer.store_id)));
            let how = match self.responds(map, peer) {
                true => "has not caught up",
                false => "does not respond",
            };
            format!("the {what} of {id} on {store} {how}")
        });
        ill.or_else(|| {
            let learner = self.peers().iter().find(|peer| peer.learner)?;
            Some(format!("{id} has a leftover learner on {}", map.title(StoreId(learner.store_id))))
        })
        .or_else(|| (voters != replicas).then(|| format!("{id} has {voters} of {replicas} replicas")))
    }

    /// The stores on which planned sums count it, and the one that leads.
    pub(crate) fn planned(&self) -> (Vec<StoreId>, StoreId) {
        match &self.goal {
            None => (self.stores().collect(), self.leader_store()),
            Some(goal) => {
                let stays = Some(self.leader_store()).filter(|store| goal.stores.contains(store));
                (goal.stores.clone(), goal.leader.or(stays).unwrap_or(StoreId::INVALID))
            }
        }
    }
}

/// Since when something has been true of these peers without interruption. `before` has the previous result.
fn since(before: &[(PeerId, u64)], peers: &[PeerId], now_ms: u64) -> Vec<(PeerId, u64)> {
    let known = |peer: &PeerId| before.iter().find(|(id, _)| id == peer).map_or(now_ms, |(_, since_ms)| *since_ms);
    peers.iter().map(|peer| (*peer, known(peer))).collect()
}
