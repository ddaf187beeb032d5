//! Balance of bytes: moves replicas from full stores to empty ones, by data weight, until the stores differ by less than the tolerance.
//!
//! 1. A replica moves only if afterwards the source is still at least as full as the target. So every move reduces the sum of squares over
//!    all stores, and balancing comes to an end.
//! 2. Replicas go from stores above their share to stores below it (`map::data_shares`), so that none is copied twice. Other moves come
//!    only when none of these is left, and no repair or drain is in progress.
//! 3. The cover, partners (`map::partners`) and leaders only decide between such moves (`search`).
//!
//! Hot regions go last, and not at all while the hot scheduler copies replicas, so that the two do not move the same region back and
//! forth. No replica moves to a slow store. Deletes cause no move: sums leave out the growth that they cause, and a region with only
//! history stays where it is.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;
use braid_proto::text::counted;

use crate::map::{REGION_BYTES_MIN, RegionView, StoreView};
use crate::scheduler::{PlanCandidate, SchedulerPass, SchedulerProposal};
use crate::schedulers::load;
use crate::select_store;

mod search;

/// The error of a store's size under load: about its memtables and the first level of its files. In a small store, it counts with at most
/// half of the mean.
const ERROR_BYTES_MAX: f64 = (256 << 20) as f64;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    let mut stores: Vec<&StoreView> = map.in_service().collect();
    let spared = stores.extract_if(.., |store| config.spares(store)).count();
    if spared > 0 && stores.len() < 2 {
        return SchedulerProposal::stays(select_store::ONLY_COPIES);
    }
    stores.sort_by(|a, b| b.bytes_score().total_cmp(&a.bytes_score()).then(a.id.cmp(&b.id)));
    let [full, .., empty] = stores[..] else {
        return SchedulerProposal::nothing("fewer than two stores are in service");
    };
    let (balance, apart) =
        (Balance { pass: *pass, mean: select_store::mean_fill(map) }, full.bytes_score() - empty.bytes_score());
    // Sums count a minimum for each region. Figures from nothing but that would describe bytes that do not exist.
    let by_count = is_nearly_empty(full);
    let differ = match by_count {
        true => differ_by_count(full, empty),
        false => differ("bytes", full, empty, apart, balance.mean, config.balance_tolerance),
    };
    if apart <= config.balance_tolerance * balance.mean {
        return SchedulerProposal::nothing(differ);
    }
    if !stores.iter().take(search::SOURCES_MAX).any(|from| stores.iter().any(|to| balance.is_fuller(from, to))) {
        return SchedulerProposal::nothing(format!(
            "{differ}, but sizes vary that much while leaders gather, and the fuller stores have no more replicas"
        ));
    }
    match balance.next_move(&stores) {
        Some(Ok(_)) if pass.now_ms < map.joining_until_ms => {
            SchedulerProposal::waits(format!("{differ}; waiting: a store has just joined, and others may follow"))
        }
        Some(Ok(plan)) => SchedulerProposal::one(plan),
        Some(Err(why)) => SchedulerProposal::waits(format!("{differ}; waiting: {why}")),
        None if empty.replicas.is_empty() && (1..stores.len()).contains(&(map.regions().len() * config.replicas)) => {
            let regions = counted(map.regions().len(), "region", "regions");
            SchedulerProposal::stays(format!(
                "the cluster has only {regions}: {} gets data after a split",
                empty.title()
            ))
        }
        None if by_count && full.planned.replicas <= empty.planned.replicas + 1 => SchedulerProposal::nothing(differ),
        None => SchedulerProposal::stays(format!(
            "{differ}, and no move can change that: {}",
            balance.why_no_move(full, empty)
        )),
    }
}

/// Why a replica cannot move from one store to another, whatever state its region is in.
enum MoveObstacle {
    /// The region already has a peer there.
    HasPeer,
    /// It is so large that the stores would be no more even afterwards.
    Large,
    /// It has no keys, so a move would copy only history.
    OnlyHistory,
    /// The hot scheduler places it.
    Hot,
    /// The store has missed heartbeats.
    Unresponsive,
    /// The store does not accept it. The text says why.
    Rejected(String),
    /// Its replicas would be closer together.
    Crowds,
}

struct Balance<'a> {
    pass: SchedulerPass<'a>,
    /// The [`StoreView::bytes_score`] that all stores would have if they were even.
    mean: f64,
}

impl<'a> Balance<'a> {
    /// `stores`: from the fullest on.
    fn next_move(&self, stores: &[&'a StoreView]) -> PlanCandidate {
        let (map, config) = (self.pass.map, self.pass.config);
        let mut by_excess = stores.to_vec();
        by_excess.sort_by(|a, b| (map.excess(b) / b.data_weight).total_cmp(&(map.excess(a) / a.data_weight)));
        let above: Vec<&StoreView> = by_excess.iter().copied().filter(|store| map.excess(store) > 0.0).collect();
        let below: Vec<&StoreView> = by_excess.iter().rev().copied().filter(|store| map.excess(store) < 0.0).collect();
        // A move that overshoots may be followed by a second copy, so it is no substitute for one that only has to wait.
        self.search(&above, &below, false).or_else(|| self.search(&above, &below, true)).or_else(|| {
            // Half of the places go to the emptiest stores, which labels may keep as they are. The others take turns.
            let mut targets: Vec<&StoreView> = stores.iter().rev().copied().collect();
            if let Some(others) =
                targets.get_mut(search::TARGETS_MAX / 2..).filter(|others| others.len() > search::TARGETS_MAX / 2)
            {
                others.rotate_left(self.pass.seed() as usize % others.len());
            }
            let found = self.search(stores, &targets, true)?;
            let is_leaving = |id: StoreId| map.store(id).is_none_or(|store| !config.keeps(store, self.pass.now_ms));
            let is_forced = |region: &&RegionView| {
                let isolates = region.goal.as_ref().is_some_and(|goal| map.crowding(&goal.stores) < region.crowding);
                isolates || region.stores().any(is_leaving) || region.voters().count() < config.replicas
            };
            let forced = map.index().moving.iter().filter_map(|id| map.region(*id)).find(is_forced);
            Some(
                forced.map_or(found, |region| {
                    Err(format!("{} has to move first, which changes the balance", region.id()))
                }),
            )
        })
    }

    /// Whether `from` is so much fuller than `to` that a replica should move.
    ///
    /// A region's size is measured on its leader's store, and jumps when that store flushes or compacts. With many leading stores these
    /// errors cancel out, but with gathered leaders they would move regions back and forth. The number of replicas is exact. So a
    /// difference that such errors can explain counts only if the fuller store also has more replicas.
    fn is_fuller(&self, from: &StoreView, to: &StoreView) -> bool {
        let replicas = |store: &StoreView, added: f64| (store.planned.replicas as f64 + added) / store.data_weight;
        let may_be_error = self.pass.map.gathering.is_on() && replicas(from, -1.0) < replicas(to, 1.0);
        let error = if may_be_error { ERROR_BYTES_MAX.min(self.mean / 2.0) } else { 0.0 };
        from.bytes_score() - to.bytes_score() > self.pass.config.balance_tolerance * self.mean + error
    }

    /// `voters`: the stores of the region before this move.
    fn obstacle(
        &self,
        region: &RegionView,
        voters: &[StoreId],
        from: &StoreView,
        to: &StoreView,
    ) -> Option<MoveObstacle> {
        let (map, config, bytes) = (self.pass.map, self.pass.config, region.weight_bytes() as f64);
        if region.has_only_history() {
            return Some(MoveObstacle::OnlyHistory);
        }
        if from.bytes_score() - to.bytes_score() < bytes / from.data_weight + bytes / to.data_weight {
            return Some(MoveObstacle::Large);
        }
        if voters.contains(&to.id) || region.reported.region.peer_on(to.id).is_some() {
            return Some(MoveObstacle::HasPeer);
        }
        let staying: Vec<StoreId> = voters.iter().copied().filter(|store| *store != from.id).collect();
        if map.crowding_added(&staying, to.id) > map.crowding_added(&staying, from.id) {
            return Some(MoveObstacle::Crowds);
        }
        if map.balance.copies && load::owns(map, config, region) {
            return Some(MoveObstacle::Hot);
        }
        if !to.is_fresh() {
            return Some(MoveObstacle::Unresponsive);
        }
        select_store::accepts_for_balance(to, region.reported.bytes, config).err().map(MoveObstacle::Rejected)
    }

    /// Why no region moves from the fullest store to the emptiest one.
    fn why_no_move(&self, full: &StoreView, empty: &StoreView) -> String {
        let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
        for region in self.pass.sample(&full.replicas).take(search::EXAMINED_MAX) {
            let reason = match self.obstacle(region, &region.voter_stores(), full, empty) {
                Some(MoveObstacle::HasPeer) => format!("with a replica on {} already", empty.title()),
                Some(MoveObstacle::Large) if region.reported.bytes < REGION_BYTES_MIN => {
                    "nearly empty and balanced by count".to_owned()
                }
                Some(MoveObstacle::Large) => "too large to reduce the difference".to_owned(),
                Some(MoveObstacle::OnlyHistory) => "with only deleted keys, which a compaction will drop".to_owned(),
                Some(MoveObstacle::Rejected(why)) => format!("without a target, as {why}"),
                Some(MoveObstacle::Crowds) => "constrained by location labels".to_owned(),
                Some(MoveObstacle::Hot) => "that is hot and left to the hot scheduler".to_owned(),
                Some(MoveObstacle::Unresponsive) | None => "whose size varies while leaders gather".to_owned(),
            };
            *reasons.entry(reason).or_default() += 1;
        }
        let all: usize = reasons.values().sum();
        let reasons: Vec<String> = reasons.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        format!("of {} examined on {}, {}", counted(all, "region", "regions"), full.title(), reasons.join(", "))
    }
}

/// Whether a store's regions hold less than half of what they count for.
fn is_nearly_empty(store: &StoreView) -> bool {
    store.held.reported_bytes < store.held.bytes / 2
}

fn differ_by_count(more: &StoreView, less: &StoreView) -> String {
    let replicas = counted(more.planned.replicas, "replica", "replicas");
    let (more, less, others) = (more.title(), less.title(), less.planned.replicas);
    format!("regions are nearly empty, and balanced by count: {more} has {replicas}, and {less} has {others}")
}

/// Describes how far apart two stores are.
pub(crate) fn differ(what: &str, more: &StoreView, less: &StoreView, apart: f64, mean: f64, tolerance: f64) -> String {
    let (percent, tolerance_percent) = (if mean > 0.0 { apart / mean * 100.0 } else { 0.0 }, tolerance * 100.0);
    let compared = if percent <= tolerance_percent { "less" } else { "more" };
    let (more, less) = (more.title(), less.title());
    format!(
        "{more} and {less} differ by {percent:.1} % in {what}, {compared} than the {tolerance_percent:.0} % tolerance"
    )
}

/// Whether a region is free, needs no repair, and is not placed by its work.
pub(crate) fn is_movable(pass: &SchedulerPass, region: &RegionView) -> bool {
    pass.is_free(region)
        && region.unhealthy_reason(pass.map, pass.config.replicas).is_none()
        && !(pass.map.balance.copies && load::owns(pass.map, pass.config, region))
}

/// Whether a move would bring the region's replicas closer together.
pub(crate) fn crowds(pass: &SchedulerPass, region: &RegionView, from: StoreId, to: StoreId) -> bool {
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(|store| *store != from).collect();
    pass.map.crowding_added(&staying, to) > pass.map.crowding_added(&staying, from)
}
