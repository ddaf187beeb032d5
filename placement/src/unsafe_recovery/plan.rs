//! From a census to the copies from which keys continue. Pure.
//!
//! 1. The copies of each region are compared as raft would: by the term and the length of their logs. Damaged ones come last.
//! 2. The region has its majority if enough voters of its newest configuration are held by stores that are up, and are not fenced.
//! 3. Every copy claims its keys, and the highest version gets each key: every split and merge raises the version of the keys concerned.
//! 4. A copy that gets keys is chosen for just those, unless it belongs to a region that has its majority, or may get it back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use braid_host::{votes_new, votes_old};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{HeldReplica, Peer, Region};
use bytes::Bytes;

use crate::stores::inventory::ReplicaInventory;

#[derive(Clone, Copy, Debug)]
pub struct SurvivingReplica<'a> {
    pub store: StoreId,
    pub region: &'a Region,
    pub held: &'a HeldReplica,
}

/// A copy from which keys continue.
#[derive(Debug)]
pub struct RecoveryChoice<'a> {
    pub from: SurvivingReplica<'a>,
    /// Its keys that no newer copy has.
    pub keys: Vec<KeyRange>,
    /// Whether its region continues. Otherwise each range of `keys` becomes a new region.
    pub is_whole: bool,
    /// The older copies of its region, newest first.
    pub others: Vec<SurvivingReplica<'a>>,
}

/// What happens if the stores that are neither in the census nor unresponsive never come back.
#[derive(Debug, Default)]
pub struct RecoveryPlan<'a> {
    /// In key order.
    pub choices: Vec<RecoveryChoice<'a>>,
    /// Keys of which no store that is up has a copy.
    pub gaps: Vec<KeyRange>,
    /// Unresponsive stores whose return would be enough for these regions.
    pub waiting: BTreeMap<StoreId, BTreeSet<RegionId>>,
    /// Unresponsive stores that may have newer copies than the chosen ones. A region may have moved anywhere since a copy was left behind.
    pub doubtful: BTreeSet<StoreId>,
    /// Stores whose copies of chosen keys may still change, because they had a leader recently or will get one.
    pub unsettled: BTreeSet<StoreId>,
}

impl<'a> RecoveryPlan<'a> {
    /// `silent` are the stores that are not up, and not given up.
    pub fn new(inventory: &ReplicaInventory<'a>, silent: &BTreeSet<StoreId>) -> Self {
        let groups = groups(inventory, silent);
        let mut free = DisjointRanges::all();
        let mut won: BTreeMap<(usize, usize), Vec<KeyRange>> = BTreeMap::new();
        for (at, region) in claims(&groups) {
            let keys = free.take(&region.range());
            if !keys.is_empty() {
                won.entry(at).or_default().extend(keys);
            }
        }
        let mut plan = Self { gaps: free.take(&KeyRange::default()), ..Self::default() };
        for ((group, rank), keys) in won {
            plan.add(&groups[group], rank, keys, silent);
        }
        plan.choices.sort_by(|one, other| one.keys[0].start.cmp(&other.keys[0].start));
        // A member of a living region that has chosen keys has yet to apply a split, which makes another copy of them.
        let chosen = plan.choices.iter().flat_map(|choice| &choice.keys);
        let chosen = DisjointRanges(chosen.map(|keys| (keys.start.clone(), keys.clone())).collect());
        for group in &groups {
            let members = group.copies.iter().filter(|copy| group.counts_on(copy));
            let lagging = members.filter(|copy| chosen.overlapping(&copy.region.range()).next().is_some());
            plan.unsettled.extend(lagging.map(|copy| copy.store));
        }
        if !plan.choices.is_empty() || !plan.gaps.is_empty() {
            plan.doubtful.clone_from(silent);
        }
        plan
    }

    /// The copy of `group` at `rank` is the newest one of `keys`.
    fn add(&mut self, group: &RegionSurvivors<'a>, rank: usize, keys: Vec<KeyRange>, silent: &BTreeSet<StoreId>) {
        let (from, current) = (group.copies[rank], group.current.range());
        if group.counts_on(&from) {
            if group.majority == QuorumState::Unresponsive {
                for store in group.peers.iter().map(|peer| StoreId(peer.store_id)).filter(|id| silent.contains(id)) {
                    self.waiting.entry(store).or_default().insert(from.region.region_id());
                }
            } else if !keys.iter().all(|keys| current.contains_range(keys)) {
                self.unsettled.insert(from.store);
            }
            return;
        }
        let is_lost = group.majority == QuorumState::Lost;
        let rivals = group.copies.iter().filter(|copy| is_lost || copy.store == from.store);
        self.unsettled.extend(rivals.filter(|copy| !copy.held.is_unled).map(|copy| copy.store));
        // A frozen region would wait for a target that may continue elsewhere. A peer that is alone has no other peers to remove.
        let can_continue = is_lost && rank == 0 && !from.held.is_frozen && from.region.peers.len() > 1;
        let is_whole = can_continue && keys.contains(&current);
        self.choices.push(RecoveryChoice { from, keys, is_whole, others: group.copies[rank + 1..].to_vec() });
    }
}

impl RecoveryChoice<'_> {
    /// Whether `ACCEPT-LOSS` is enough of a reason for it. A person has to decide between a sound copy and a newer one that is damaged.
    pub fn is_accepted(&self) -> bool {
        // Elections make a log longer too.
        let has_more =
            |held: &HeldReplica| held.revision > self.from.held.revision || held.last_index > held.applied_index;
        let is_newer = |other: &SurvivingReplica<'_>| {
            other.held.is_damaged && other.log() > self.from.log() && has_more(other.held)
        };
        let is_fenced = self.from.held.is_fenced || self.others.iter().any(|other| other.held.is_fenced);
        is_fenced && !self.others.iter().any(is_newer)
    }
}

/// Where the majority of a region is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuorumState {
    Up,
    /// It needs unresponsive stores.
    Unresponsive,
    Lost,
}

/// The copies of one region.
struct RegionSurvivors<'a> {
    /// The best first. Never empty.
    copies: Vec<SurvivingReplica<'a>>,
    /// The region once the best copy has applied what others have applied.
    current: &'a Region,
    /// The newest configuration.
    peers: &'a [Peer],
    majority: QuorumState,
}

impl<'a> RegionSurvivors<'a> {
    fn new(mut copies: Vec<SurvivingReplica<'a>>, silent: &BTreeSet<StoreId>) -> Self {
        let newest = copies.iter().map(|copy| copy.region).max_by_key(|region| region.region_epoch().conf_ver);
        let peers = newest.map(|region| region.peers.as_slice()).unwrap_or_default();
        let is_up = |peer: &Peer| copies.iter().any(|copy| copy.takes_part_as(peer));
        let majority = if has_quorum(peers, is_up) {
            QuorumState::Up
        } else if has_quorum(peers, |peer| is_up(peer) || silent.contains(&StoreId(peer.store_id))) {
            QuorumState::Unresponsive
        } else {
            QuorumState::Lost
        };
        copies.sort_by_key(|copy| {
            let counts = majority != QuorumState::Lost && peers.iter().any(|peer| copy.takes_part_as(peer));
            (Reverse((counts, !copy.held.is_damaged, copy.log(), copy.held.applied_index)), copy.store)
        });
        let best = copies[0];
        let within = copies.iter().filter(|copy| majority != QuorumState::Lost || copy.log() <= best.log());
        let current = within.map(|copy| copy.region).min_by_key(|region| Reverse(region.region_epoch().version));
        Self { current: current.unwrap_or(best.region), copies, peers, majority }
    }

    /// Whether the region may go on by itself with this copy.
    fn counts_on(&self, copy: &SurvivingReplica<'_>) -> bool {
        match self.majority {
            QuorumState::Up => self.peers.iter().any(|peer| copy.takes_part_as(peer)),
            QuorumState::Unresponsive => true,
            QuorumState::Lost => false,
        }
    }
}

impl SurvivingReplica<'_> {
    /// Whether it has no vote.
    pub fn is_learner(&self) -> bool {
        self.region.peer(PeerId(self.held.peer_id)).is_some_and(|peer| peer.learner)
    }

    fn log(&self) -> (u64, u64) {
        (self.held.term, self.held.last_index)
    }

    fn takes_part_as(&self, peer: &Peer) -> bool {
        self.held.peer_id == peer.id && !self.held.is_fenced
    }
}

fn groups<'a>(inventory: &ReplicaInventory<'a>, silent: &BTreeSet<StoreId>) -> Vec<RegionSurvivors<'a>> {
    let mut regions: BTreeMap<RegionId, Vec<SurvivingReplica<'a>>> = BTreeMap::new();
    for (&store, &all) in inventory {
        for held in all.values() {
            let Some(region) = &held.region else { continue };
            regions.entry(region.region_id()).or_default().push(SurvivingReplica { store, region, held });
        }
    }
    regions.into_values().map(|copies| RegionSurvivors::new(copies, silent)).collect()
}

/// Which copy (group, rank) claims the keys of which region, the strongest claim first.
fn claims<'a>(groups: &[RegionSurvivors<'a>]) -> Vec<((usize, usize), &'a Region)> {
    let mut claims = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        claims.push(((at, 0), group.current));
        claims.extend(group.copies.iter().enumerate().map(|(rank, copy)| ((at, rank), copy.region)));
    }
    claims.sort_by_key(|((_, rank), region)| (Reverse(region.region_epoch().version), *rank));
    claims
}

/// Whether the voters that count have a quorum: while voters are being changed, both a majority of the old and of the new ones.
fn has_quorum(peers: &[Peer], counts: impl Fn(&Peer) -> bool) -> bool {
    [votes_new, votes_old].into_iter().all(|votes| {
        let voters = peers.iter().filter(|peer| votes(peer));
        voters.clone().filter(|peer| counts(peer)).count() > voters.count() / 2
    })
}

/// Ranges that do not overlap, by their first keys.
struct DisjointRanges(BTreeMap<Bytes, KeyRange>);

impl DisjointRanges {
    fn all() -> Self {
        Self(BTreeMap::from([(Bytes::new(), KeyRange::default())]))
    }

    fn overlapping<'r>(&'r self, keys: &'r KeyRange) -> impl Iterator<Item = &'r KeyRange> {
        let before = self.0.range::<Bytes, _>(..&keys.start).next_back().filter(|(_, own)| own.overlaps(keys));
        let inside = self.0.range::<Bytes, _>(&keys.start..).take_while(move |(_, own)| own.overlaps(keys));
        before.into_iter().chain(inside).map(|(_, own)| own)
    }

    /// Removes `keys`, and returns those of them that were there.
    fn take(&mut self, keys: &KeyRange) -> Vec<KeyRange> {
        let touched: Vec<KeyRange> = self.overlapping(keys).cloned().collect();
        for own in &touched {
            self.0.remove(&own.start);
            if own.start < keys.start {
                self.0.insert(own.start.clone(), KeyRange { start: own.start.clone(), end: keys.start.clone() });
            }
            if !keys.end.is_empty() && own.contains(&keys.end) {
                self.0.insert(keys.end.clone(), KeyRange { start: keys.end.clone(), end: own.end.clone() });
            }
        }
        touched.iter().map(|own| own.intersect(keys)).collect()
    }
}
