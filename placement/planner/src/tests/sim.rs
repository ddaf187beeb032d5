//! A cluster as the planner sees it: stores die and come back, and regions carry out orders late, twice or never. It keeps raft's promises:
//! nothing is decided without a quorum of live voters, only live voters lead, a learner gets a vote only when it has caught up and is
//! promoted, and orders for another epoch are rejected.
//!
//! Every change is checked: no store has two peers of a region, and a region that had a quorum of live voters keeps it.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::{Peer, Region, RegionEpoch};
use braid_scripts::rng::TestRng;
use bytes::Bytes;

use crate::schedulers::slow_stores::{LatencyKind, Slowness};
use crate::{
    OperatorOrder, OperatorStep, OrderResponse, Planner, PlannerConfig, ReportedLoad, ReportedRegion, SplitAt,
    StoreAvailability, handover_notes,
};

pub const TICK_MS: u64 = 1_000;
/// The first id that the planner assigns, above all ids that a test starts with.
const DRIVER_IDS: u64 = 1_000_000;

enum Event {
    Order(Box<OperatorOrder>),
    CaughtUp(RegionId, PeerId),
    LeaveJoint(RegionId),
}

/// How often something goes wrong: once in this many times; 0: never.
#[derive(Clone, Copy, Default)]
pub struct Faults {
    pub order_lost: usize,
    pub order_refused: usize,
    pub copy_stuck: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub copies: usize,
    pub transfers: usize,
    pub splits: usize,
    pub merges: usize,
}

pub struct Sim {
    pub planner: Planner,
    pub dice: TestRng,
    pub faults: Faults,
    pub counts: Counts,
    pub regions: BTreeMap<RegionId, ReportedRegion>,
    pub now_ms: u64,
    live: BTreeMap<StoreId, bool>,
    events: BTreeMap<(u64, u64), Event>,
    events_made: u64,
    ids: u64,
    /// Milliseconds for copying one MiB.
    pub copy_ms_per_mib: u64,
    /// The load of each region is on a single key, so it cannot be split by load.
    pub one_key_each: bool,
    /// Clients write ever higher keys, so no region can be split by load.
    pub is_sequential: bool,
    /// By up to how many per cent the bytes of a half differ from an exact half.
    pub uneven_percent: usize,
    /// No store takes over leadership when it is asked to.
    pub refuses_transfers: bool,
    /// What the planner has ordered, if somebody wants to know.
    pub orders: Option<Vec<OperatorOrder>>,
}

/// Times are short enough for simulated minutes, and limits high enough for thousands of regions.
pub fn config() -> PlannerConfig {
    PlannerConfig {
        store_down_ms_max: 30_000,
        operators_max: 400,
        snapshots_receiving_max: 64,
        snapshots_sending_max: 200,
        move_bytes_per_second: 0,
        step_ms_max: 12_000,
        snapshot_ms_max: 20_000,
        order_retry_ms: 3_000,
        failed_rest_ms: 4_000,
        load_settle_ms: 3_000,
        merge_rest_ms: 10_000,
        plans_per_round: 100,
        ..PlannerConfig::default()
    }
}

pub fn labels(pairs: &[(&str, String)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect()
}

pub fn key(number: usize) -> Bytes {
    if number == 0 { Bytes::new() } else { Bytes::from(format!("{number:08}")) }
}

impl Sim {
    pub fn new(config: PlannerConfig, seed: u64) -> Self {
        let location = ["zone", "rack", "host"].map(str::to_owned).to_vec();
        Self {
            planner: Planner::new(config, location).unwrap(),
            dice: TestRng::new(seed),
            faults: Faults::default(),
            counts: Counts::default(),
            regions: BTreeMap::new(),
            now_ms: 1_000_000,
            live: BTreeMap::new(),
            events: BTreeMap::new(),
            events_made: 0,
            ids: DRIVER_IDS,
            copy_ms_per_mib: 1,
            one_key_each: false,
            is_sequential: false,
            uneven_percent: 0,
            refuses_transfers: false,
            orders: None,
        }
    }

    pub fn add_store(&mut self, id: u64, labels: BTreeMap<String, String>, weight: f64) {
        self.live.insert(StoreId(id), true);
        self.planner.map_mut().put_store(StoreId(id), labels, weight);
        self.planner.map_mut().set_space(StoreId(id), 1 << 40, 1 << 40);
        self.planner.map_mut().weigh();
    }

    pub fn add_stores(&mut self, ids: std::ops::RangeInclusive<u64>) {
        ids.for_each(|id| self.add_store(id, BTreeMap::new(), 1.0));
    }

    /// Adds regions from `key(0)` on. `place` returns the stores, bytes and load of each, and the first of its stores leads it.
    pub fn add_regions(
        &mut self,
        count: usize,
        mut place: impl FnMut(&mut Self, usize) -> (Vec<u64>, u64, ReportedLoad),
    ) {
        for number in 0..count {
            let (stores, bytes, load) = place(self, number);
            let id = number as u64 + 1;
            let peer = |(at, store): (usize, &u64)| Peer::voter(id * 10 + at as u64 + 100_000, *store);
            let peers: Vec<Peer> = stores.iter().enumerate().map(peer).collect();
            let end = if number + 1 == count { Bytes::new() } else { key(number + 1) };
            let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
            let reported = ReportedRegion {
                leader: PeerId(peers[0].id),
                region: Region { id, start: key(number), end, epoch, peers },
                bytes,
                keys: bytes / 1_024,
                load,
                ..ReportedRegion::default()
            };
            self.regions.insert(RegionId(id), reported.clone());
            self.report(reported);
        }
    }

    /// Another member leads placement from now on. It has the stores' reports and the notes, but no operators.
    pub fn change_leader(&mut self) {
        let fresh = Planner::new(self.planner.config().clone(), self.planner.map().location_labels().to_vec());
        let last = std::mem::replace(&mut self.planner, fresh.unwrap());
        let map = self.planner.map_mut();
        for store in last.map().stores() {
            map.put_store(store.id, store.labels.clone(), store.weight);
            map.set_space(store.id, store.capacity_bytes, store.available_bytes);
            let known = map.store_mut(store.id);
            (known.pace, known.state, known.draining) = (store.pace, store.state, store.draining);
            known.evicts_leaders = store.evicts_leaders;
        }
        self.regions.values().for_each(|reported| _ = map.on_leader_report(reported.clone(), self.now_ms));
        handover_notes::write(&last).iter().for_each(|note| handover_notes::read(map, note, self.now_ms));
    }

    pub fn kill(&mut self, store: u64) {
        self.live.insert(StoreId(store), false);
        self.planner.map_mut().store_mut(StoreId(store)).state = StoreAvailability::Down { since_ms: self.now_ms };
        self.elect_all();
    }

    pub fn revive(&mut self, store: u64) {
        self.live.insert(StoreId(store), true);
        self.planner.map_mut().store_mut(StoreId(store)).state = StoreAvailability::Up;
        self.elect_all();
    }

    /// Lets only this store count as slow, until the next tick.
    pub fn count_as_slow(&mut self, store: u64) {
        let slowness =
            Slowness { measure: LatencyKind::Disk, cause: LatencyKind::Disk, may_be_cpu: false, ms: 200, usual_ms: 2 };
        self.planner.map_mut().set_slow(&BTreeMap::from([(StoreId(store), slowness)]));
    }

    pub fn is_live(&self, store: u64) -> bool {
        self.live.get(&StoreId(store)).copied().unwrap_or(false)
    }

    /// Runs until nothing has been in progress, and nothing has started, for a while.
    pub fn run_to_rest(&mut self, ticks_max: usize) {
        let mut quiet = 0;
        for _ in 0..ticks_max {
            let before = (self.counts, self.events_made);
            self.tick();
            let idle = self.planner.operators().active().len() == 0 && before == (self.counts, self.events_made);
            quiet = if idle { quiet + 1 } else { 0 };
            if quiet >= 20 {
                return;
            }
        }
        let texts: Vec<_> = self.planner.statuses().map(|(kind, status)| format!("{kind}: {}", status.text)).collect();
        panic!(
            "no rest after {ticks_max} ticks: {:?}\n{}\n{:?}",
            self.counts,
            texts.join("\n"),
            self.planner.operators().active().next()
        );
    }

    pub fn tick(&mut self) {
        self.now_ms += TICK_MS;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= self.now_ms) {
            match entry.remove() {
                Event::Order(order) => self.carry_out(*order),
                Event::CaughtUp(id, peer) => {
                    self.change(id, |reported| reported.catching_up.retain(|other| *other != peer))
                }
                Event::LeaveJoint(id) => self.change(id, |reported| reported.joint = false),
            }
        }
        let wanted = self.planner.ids_wanted();
        self.planner.feed_ids(self.ids, wanted);
        self.ids += wanted;
        self.planner.map_mut().weigh();
        let orders = self.planner.tick(self.now_ms);
        orders.into_iter().for_each(|order| self.send(order));
    }

    /// Changes a region, and reports it.
    pub fn change(&mut self, id: RegionId, change: impl FnOnce(&mut ReportedRegion)) {
        let Some(mut reported) = self.regions.get(&id).cloned() else { return };
        let had_quorum = self.has_quorum(&reported.region);
        change(&mut reported);
        let known: BTreeSet<u64> = reported.region.peers.iter().map(|peer| peer.id).collect();
        reported.catching_up.retain(|peer| known.contains(&peer.0));
        let stores: BTreeSet<u64> = reported.region.peers.iter().map(|peer| peer.store_id).collect();
        assert_eq!(stores.len(), reported.region.peers.len(), "two peers on one store: {:?}", reported.region);
        assert!(!had_quorum || self.has_quorum(&reported.region), "it had a quorum: {:?}", reported.region);
        self.elect(&mut reported);
        self.regions.insert(id, reported.clone());
        self.report(reported);
    }

    fn report(&mut self, reported: ReportedRegion) {
        if let Some(order) = self.planner.on_region_report(reported, self.now_ms) {
            self.send(order);
        }
    }

    fn elect_all(&mut self) {
        let ids: Vec<RegionId> = self.regions.keys().copied().collect();
        for id in ids {
            let mut reported = self.regions[&id].clone();
            self.elect(&mut reported);
            if reported != self.regions[&id] {
                self.regions.insert(id, reported.clone());
                self.report(reported);
            }
        }
    }

    /// Sets the leader, and the peers that do not respond.
    fn elect(&self, reported: &mut ReportedRegion) {
        let dead = |peer: &&Peer| !self.is_live(peer.store_id);
        reported.down = reported.region.peers.iter().filter(dead).map(|peer| PeerId(peer.id)).collect();
        let leads = |peer: &Peer| !peer.learner && self.is_live(peer.store_id);
        if !self.has_quorum(&reported.region) {
            reported.leader = PeerId::INVALID;
        } else if !reported.region.peer(reported.leader).is_some_and(leads) {
            let next = reported.region.peers.iter().find(|peer| leads(peer)).expect("a quorum is live");
            reported.leader = PeerId(next.id);
        }
    }

    fn has_quorum(&self, region: &Region) -> bool {
        let voters = region.peers.iter().filter(|peer| !peer.learner);
        let live = voters.clone().filter(|peer| self.is_live(peer.store_id)).count();
        live > voters.count() / 2
    }

    pub fn at(&mut self, after_ms: u64, event_of: OperatorOrder) {
        self.push(after_ms, Event::Order(Box::new(event_of)));
    }

    fn push(&mut self, after_ms: u64, event: Event) {
        self.events_made += 1;
        self.events.insert((self.now_ms + after_ms, self.events_made), event);
    }

    fn send(&mut self, order: OperatorOrder) {
        if let Some(orders) = &mut self.orders {
            orders.push(order.clone());
        }
        if self.dice.one_in(self.faults.order_lost) {
            return;
        }
        if self.dice.one_in(self.faults.order_refused) {
            self.planner.on_order_response(&order, OrderResponse::Never("the store refuses".to_owned()), self.now_ms);
            return;
        }
        let after = 10 + self.dice.roll(400) as u64;
        if self.faults.order_lost > 0 && self.dice.one_in(20) {
            // It arrives a second time, late.
            let late = 5_000 + self.dice.roll(10_000) as u64;
            self.push(late, Event::Order(Box::new(order.clone())));
        }
        self.at(after, order);
    }

    fn carry_out(&mut self, order: OperatorOrder) {
        let id = order.region.region_id();
        let Some(reported) = self.regions.get(&id).cloned() else { return };
        let leads = reported.region.peer(reported.leader).map(|peer| StoreId(peer.store_id)) == Some(order.leader);
        if reported.region.epoch != order.region.epoch || !leads || reported.joint || !self.has_quorum(&reported.region)
        {
            return;
        }
        match order.step {
            OperatorStep::AddLearner { store, peer } => {
                self.counts.copies += 1;
                self.change(id, |reported| {
                    reported.region.peers.push(Peer::learner(peer.0, store.0));
                    reported.catching_up.push(peer);
                    conf_changed(reported, 1);
                });
                if !self.dice.one_in(self.faults.copy_stuck) {
                    let mib = reported.bytes >> 20;
                    let after = 200 + self.dice.roll(1_500) as u64 + mib * self.copy_ms_per_mib;
                    self.push(after, Event::CaughtUp(id, peer));
                }
            }
            OperatorStep::ChangePeers { promote, demote } => {
                let leader = reported.region.peer(reported.leader).map(|peer| StoreId(peer.store_id));
                assert!(!demote.iter().any(|store| leader == Some(*store)), "the leader was to lose its vote");
                let joint = self.dice.one_in(2);
                self.change(id, |reported| {
                    for peer in &mut reported.region.peers {
                        let store = StoreId(peer.store_id);
                        assert!(!promote.contains(&store) || !reported.catching_up.contains(&PeerId(peer.id)));
                        peer.learner = (peer.learner && !promote.contains(&store)) || demote.contains(&store);
                    }
                    reported.joint = joint;
                    conf_changed(reported, 2);
                });
                if joint {
                    self.push(300, Event::LeaveJoint(id));
                }
            }
            OperatorStep::RemovePeer { store } => self.change(id, |reported| {
                let peer = reported.region.peer_on(store).expect("the region has a peer there at this epoch");
                assert!(peer.learner, "a voter was to be removed: {:?}", reported.region);
                reported.region.peers.retain(|peer| peer.store_id != store.0);
                conf_changed(reported, 1);
            }),
            OperatorStep::TransferLeader { .. } if self.refuses_transfers => {
                self.planner.on_order_response(
                    &order,
                    OrderResponse::TransferFailed("the target lags".to_owned()),
                    self.now_ms,
                );
            }
            OperatorStep::TransferLeader { store } => {
                self.counts.transfers += 1;
                let peer =
                    reported.region.peer_on(store).filter(|peer| !peer.learner && self.is_live(store.0)).map(|p| p.id);
                if let Some(peer) = peer {
                    self.change(id, |reported| reported.leader = PeerId(peer));
                    let next = self.planner.on_order_response(&order, OrderResponse::Leads(store), self.now_ms);
                    next.into_iter().for_each(|order| self.send(order));
                }
            }
            OperatorStep::Split { at: SplitAt::Load, .. } if self.one_key_each => {
                self.planner.on_order_response(
                    &order,
                    OrderResponse::Never("all load is on one key".to_owned()),
                    self.now_ms,
                );
            }
            OperatorStep::Split { at: SplitAt::Load, .. } if self.is_sequential => {
                let response = OrderResponse::IndivisibleLoad("the access pattern is sequential".to_owned());
                self.planner.on_order_response(&order, response, self.now_ms);
            }
            OperatorStep::Split { at, child, child_peers } => self.split(id, &at, child, &child_peers),
            OperatorStep::Merge { target } => self.merge(id, target, order.target.expect("a merge names its target")),
        }
    }

    fn split(&mut self, id: RegionId, at: &SplitAt, child: RegionId, child_peers: &[PeerId]) {
        let reported = self.regions[&id].clone();
        let key = match at {
            SplitAt::Key(key) => key.clone(),
            SplitAt::Size | SplitAt::Load => between(&reported.region.start, &reported.region.end),
        };
        self.counts.splits += 1;
        let mut right = reported.clone();
        right.region.id = child.0;
        right.region.start = key.clone();
        assert_eq!(child_peers.len(), right.region.peers.len());
        for (peer, id) in right.region.peers.iter_mut().zip(child_peers) {
            peer.id = id.0;
        }
        let leader = reported.region.peer(reported.leader).expect("only leaders carry out orders").store_id;
        right.leader = PeerId(right.region.peer_on(StoreId(leader)).expect("both halves are on the same stores").id);
        (right.catching_up, right.down) = (Vec::new(), Vec::new());
        halve(&mut right, false);
        let uneven = if self.uneven_percent > 0 { self.dice.roll(self.uneven_percent) as u64 } else { 0 };
        let shifted = right.bytes * uneven / 100;
        right.bytes -= shifted;
        version_changed(&mut right, 1);
        self.elect(&mut right);
        self.change(id, |left| {
            left.region.end = key;
            halve(left, true);
            left.bytes += shifted;
            version_changed(left, 1);
        });
        self.regions.insert(child, right.clone());
        self.report(right);
    }

    fn merge(&mut self, source: RegionId, target: RegionId, as_ordered: Region) {
        let (from, into) = (self.regions[&source].clone(), self.regions[&target].clone());
        if into.region.epoch != as_ordered.epoch {
            return;
        }
        let stores = |reported: &ReportedRegion| {
            reported.region.peers.iter().map(|p| (p.store_id, p.learner)).collect::<BTreeSet<_>>()
        };
        assert_eq!(stores(&from), stores(&into), "a merge of regions on different stores");
        self.counts.merges += 1;
        self.regions.remove(&source);
        let version = from.region.region_epoch().version;
        self.change(target, |reported| {
            if !from.region.start.is_empty() && reported.region.end == from.region.start {
                reported.region.end = from.region.end.clone();
            } else {
                assert_eq!(reported.region.start, from.region.end, "a merge of regions that are no neighbours");
                reported.region.start = from.region.start.clone();
            }
            reported.bytes += from.bytes;
            reported.keys += from.keys;
            reported.load.ops += from.load.ops;
            reported.load.written += from.load.written;
            let own = reported.region.region_epoch().version;
            version_changed(reported, version.saturating_sub(own) + 1);
        });
    }

    /// Checks that the regions cover every key once, and that the planner knows their current state.
    pub fn check_whole(&self) {
        let mut by_start: Vec<_> = self.regions.values().map(|reported| &reported.region).collect();
        by_start.sort_by(|a, b| a.start.cmp(&b.start));
        assert!(by_start[0].start.is_empty() && by_start[by_start.len() - 1].end.is_empty());
        assert!(by_start.windows(2).all(|pair| pair[0].end == pair[1].start), "a gap or an overlap");
        assert_eq!(self.planner.map().regions().len(), self.regions.len());
        for (id, reported) in &self.regions {
            assert_eq!(self.planner.map().region(*id).map(|region| &region.reported), Some(reported));
        }
    }

    /// Checks that every region has exactly its replicas, on live stores.
    pub fn check_replicas(&self, replicas: usize) {
        for reported in self.regions.values() {
            let peers = &reported.region.peers;
            assert!(
                peers.len() == replicas && peers.iter().all(|p| !p.learner && self.is_live(p.store_id)),
                "{reported:?}"
            );
        }
    }

    pub fn status(&self, kind: crate::SchedulerKind) -> String {
        self.planner.statuses().find(|(other, _)| *other == kind).map(|(_, status)| status.text).unwrap()
    }
}

fn conf_changed(reported: &mut ReportedRegion, by: u64) {
    let epoch = reported.region.epoch.as_mut().unwrap();
    epoch.conf_ver += by;
}

fn version_changed(reported: &mut ReportedRegion, by: u64) {
    let epoch = reported.region.epoch.as_mut().unwrap();
    epoch.version += by;
}

/// Halves everything that is counted. The left half gets the remainder.
fn halve(reported: &mut ReportedRegion, left: bool) {
    let half = |amount: &mut u64| *amount = if left { *amount - *amount / 2 } else { *amount / 2 };
    half(&mut reported.bytes);
    half(&mut reported.keys);
    half(&mut reported.load.ops);
    half(&mut reported.load.written);
}

/// A key after `start` and before `end`.
fn between(start: &Bytes, end: &Bytes) -> Bytes {
    // Keys in tests are digits. One more digit in the middle leaves room on both sides.
    let mut key = start.to_vec();
    loop {
        key.push(b'0');
        for digit in (b'1'..=b'9').rev().skip(4).chain(b'6'..=b'9') {
            *key.last_mut().unwrap() = digit;
            if key[..] > start[..] && (end.is_empty() || key[..] < end[..]) {
                return Bytes::from(key);
            }
        }
        *key.last_mut().unwrap() = b'0';
        assert!(key.len() < 4_000, "no key between {start:?} and {end:?}");
    }
}
