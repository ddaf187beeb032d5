//! Moves replicas off stores that are short of space, whatever their weights are. Weights know nothing of other files on a disk.
//!
//! 1. A store is short when less than half of its reserve is available, or when it reports that it is full.
//! 2. It gets a limit: the bytes of replicas with which the whole reserve would be free. The space of a replica comes back some time after
//!    it has left, so the limit is kept for `RECLAIM_MS`. Otherwise the store would give away everything meanwhile.
//! 3. Replicas move to stores that keep their whole reserve. The gap between the two thresholds keeps them from coming back. To relieve a
//!    store that is already full, half of the reserve may be used.
//! 4. If a store has space, but not for any whole region, the smallest region is split. So is one that its leader has no room to send.
//!
//! The store that is furthest above its limit goes first. A new store can take only one replica of each region, and so all get a part of
//! it. Replicas never move closer together: a full zone is not relieved at the cost of surviving the loss of another one.

use std::cmp::Reverse;

use crate::map::{REGION_BYTES_MIN, RegionMap, RegionView, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCandidate, SchedulerPass, SchedulerProposal, first_ready};
use crate::schedulers::balance_replicas::crowds;
use crate::step::SplitAt;
use crate::{PlannerConfig, select_store};

/// How long a store may take to free the space of a replica that has left. If it takes longer, it gives away more than necessary.
const RECLAIM_MS: u64 = 60_000;
/// A full store gives away at least one part in this many of its capacity: it may report more than the reserve as available.
const RELIEF_PARTS: u64 = 20;
/// A region is split only if one part in this many of it fits somewhere.
const PIECE_PARTS: u64 = 4;
/// Regions of a store checked in one pass.
const CHECKED_MAX: usize = 48;
/// Targets tried for each of them.
const TRIED_MAX: usize = 16;
/// A pass tries this many of the stores that are shortest, and as many others in turn. Each is compared with all stores.
const SOURCES_MAX: usize = 6;

/// Evaluates the space that the stores have last reported. Call it once per tick.
pub(crate) fn update_limits(map: &mut RegionMap, config: &PlannerConfig, now_ms: u64) {
    for store in map.stores_mut() {
        if store.capacity_bytes > 0 {
            store.trend.sample(store.available_bytes, now_ms);
        }
        store.set_limit(limit(store, config, now_ms));
    }
}

/// How many bytes of replicas a store may keep; `None` if it is not short of space.
fn limit(store: &StoreView, config: &PlannerConfig, now_ms: u64) -> Option<u64> {
    let reserve = (store.capacity_bytes as f64 * config.space_reserve) as u64;
    let lacks = reserve.saturating_sub(store.available_bytes);
    let is_reclaiming = store.replica_left_ms.is_some_and(|left_ms| now_ms < left_ms + RECLAIM_MS);
    if is_reclaiming && store.bytes_limit.is_some() && (store.full || lacks > 0) {
        return store.bytes_limit;
    }
    let relief = if store.full { lacks.max(store.capacity_bytes / RELIEF_PARTS).max(1) } else { lacks };
    (store.full || lacks > reserve / 2).then(|| store.held.bytes.saturating_sub(relief))
}

/// The bytes that a store still has to give away, in addition to those that are on their way.
pub fn excess(store: &StoreView) -> u64 {
    store.bytes_limit.map_or(0, |limit| store.planned.bytes.saturating_sub(limit))
}

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let mut short: Vec<&StoreView> = pass.map.in_service().filter(|store| store.bytes_limit.is_some()).collect();
    if short.is_empty() {
        return SchedulerProposal::nothing("no store is short of space");
    }
    short.sort_by_key(|store| (!store.full, Reverse(excess(store)), store.id));
    if short.len() > 2 * SOURCES_MAX {
        let turn = pass.seed() % (short.len() - SOURCES_MAX) as u64;
        short[SOURCES_MAX..].rotate_left(turn as usize);
        short.truncate(2 * SOURCES_MAX);
    }
    let mut idle = Vec::new();
    for store in short {
        let proposal = relieve(pass, store);
        if !proposal.plans.is_empty() {
            return proposal;
        }
        let message = format!("{} is short of space, {}", store.title(), proposal.message);
        idle.push(SchedulerProposal { message, ..proposal });
    }
    idle.sort_by_key(|proposal| !proposal.waits);
    let waits = idle[0].waits;
    let message = select_store::shortened(idle.into_iter().map(|proposal| proposal.message).collect());
    if waits { SchedulerProposal::waits(message) } else { SchedulerProposal::stays(message) }
}

/// One plan that relieves `source`, or the second half of a sentence that says why there is none.
fn relieve(pass: &SchedulerPass, source: &StoreView) -> SchedulerProposal {
    if source.replicas.is_empty() {
        return SchedulerProposal::stays("although it holds no replicas");
    }
    let excess = excess(source);
    if excess == 0 {
        return SchedulerProposal::waits("until its outgoing replicas are deleted");
    }
    let targets = SpaceTargets::of(pass, source);
    let regions = around(&source.replicas, pass.seed()).filter_map(|id| pass.map.region(id));
    let mut regions: Vec<&RegionView> = regions.take(CHECKED_MAX).collect();
    // The smallest region that is enough, or else the largest.
    regions.sort_by_key(|region| (region.reported.bytes < excess, region.reported.bytes.abs_diff(excess)));
    let moves = regions.iter().flat_map(|&region| {
        let mut taking: Vec<&StoreView> = targets.taking(region, region.reported.bytes).collect();
        taking.sort_by_cached_key(|to| {
            (is_last_resort(to, pass.config), pass.map.new_pairs(&region.voters_after(source.id, to.id)))
        });
        let plans = taking
            .into_iter()
            .take(TRIED_MAX)
            .filter_map(move |to| OperatorPlan::replace(region, source.id, to.id, None));
        plans.map(move |plan| ready(pass, region, plan, format!("{} is short of space", source.title())))
    });
    match first_ready(moves).or_else(|| split(&targets, &regions)) {
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => SchedulerProposal::waits(format!("and is waiting: {why}")),
        None => SchedulerProposal::stays(format!("and nothing can move, because {}", targets.why_none(&regions))),
    }
}

/// Plans to split the smallest region of which a piece could move; `None` if there is no such region.
fn split(targets: &SpaceTargets, regions: &[&RegionView]) -> PlanCandidate {
    let pass = &targets.pass;
    let helps = |region: &&&RegionView| {
        let piece = region.reported.bytes / PIECE_PARTS;
        let has_failed = region.split_backoff.remaining_ms(pass.kind, pass.now_ms).is_some();
        piece >= REGION_BYTES_MIN && !has_failed && targets.taking(region, piece).next().is_some()
    };
    let region = regions.iter().filter(helps).min_by_key(|region| region.reported.bytes)?;
    if pass.now_ms < region.range_since_ms + pass.config.load_settle_ms {
        return Some(Err(format!("{} is still being measured", region.id())));
    }
    let why = format!("{} is short of space, and the region is too large to move", targets.source.title());
    Some(ready(pass, region, OperatorPlan::split(region, SplitAt::Size), why))
}

/// Like [`SchedulerPass::ready`], and checks the region too. Not all replicas have to be healthy: that on a full disk may never catch up.
fn ready(pass: &SchedulerPass, region: &RegionView, plan: OperatorPlan, why: String) -> Result<OperatorPlan, String> {
    if let Some(why) = pass.blocked_reason(region) {
        return Err(why);
    }
    let has_surplus = region.peers().len() > region.voters().count().min(pass.config.replicas);
    if has_surplus || region.healthy_voters(pass.map) < region.quorum() {
        return Err(format!("{} has to be repaired first", region.id()));
    }
    pass.ready(plan, why)
}

fn is_last_resort(store: &StoreView, config: &PlannerConfig) -> bool {
    store.slow.is_some() || !store.has_space(0, config.space_reserve)
}

/// The stores that have space for replicas of one store, the best first.
struct SpaceTargets<'a> {
    pass: SchedulerPass<'a>,
    source: &'a StoreView,
    /// The share of their capacity that has to stay free.
    reserve: f64,
    stores: Vec<&'a StoreView>,
}

impl<'a> SpaceTargets<'a> {
    fn of(pass: &SchedulerPass<'a>, source: &'a StoreView) -> Self {
        let reserve = pass.config.space_reserve / if source.full { 2.0 } else { 1.0 };
        let is_open =
            |store: &&StoreView| store.is_fresh() && store.bytes_limit.is_none() && store.has_spare_space(0, reserve);
        let mut stores: Vec<&StoreView> = pass.map.in_service().filter(is_open).collect();
        stores.retain(|store| !pass.config.spares(store));
        let is_last = |store: &StoreView| is_last_resort(store, pass.config);
        stores.sort_by(|a, b| is_last(a).cmp(&is_last(b)).then(a.bytes_score().total_cmp(&b.bytes_score())));
        Self { pass: *pass, source, reserve, stores }
    }

    /// Those that could hold `bytes` of a region.
    fn fitting(&self, region: &RegionView, bytes: u64) -> impl Iterator<Item = &'a StoreView> {
        self.stores.iter().copied().filter(move |store| {
            region.reported.region.peer_on(store.id).is_none() && store.has_spare_space(bytes, self.reserve)
        })
    }

    /// Those of them that labels allow.
    fn taking(&self, region: &RegionView, bytes: u64) -> impl Iterator<Item = &'a StoreView> {
        self.fitting(region, bytes).filter(move |store| !crowds(&self.pass, region, self.source.id, store.id))
    }

    /// Why none of these regions can move, and what to do.
    fn why_none(&self, regions: &[&RegionView]) -> &'static str {
        if regions.iter().any(|region| self.taking(region, region.reported.bytes).next().is_some()) {
            "the disks of its regions' leaders have no space to prepare a raft snapshot: free some space"
        } else if regions.iter().any(|region| self.fitting(region, region.reported.bytes).next().is_some()) {
            "location labels exclude the stores with free space: add a store"
        } else if self.pass.map.in_service().any(|store| self.pass.config.spares(store)) {
            select_store::ONLY_COPIES
        } else if self.stores.is_empty() || regions.iter().any(|region| self.fitting(region, 0).next().is_some()) {
            "no other store has free space: add a store"
        } else {
            "the stores with free space already have replicas of its regions: add a store"
        }
    }
}
