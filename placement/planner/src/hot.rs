//! Hot regions: moves load from the hottest stores to cooler ones, the hottest regions first.
//!
//! 1. Operations count at the leader. If the hottest and the coolest store differ by more than the tolerance, a hot region on one of the
//!    hottest stores gets a new leader on the coolest suitable store: one with a replica if possible, otherwise the replica and the leader
//!    move together. Stores that may not lead, because they are slow or full, are left out. One on which leaders `gather` keeps them.
//! 2. If moving a region does not help, because it has more than half of a store's share of the load, it is split by load. The same happens
//!    if labels keep it away from all stores that are cool enough for it, and another store could take a half. Its load must be worth two
//!    regions: at least an eighth of the load at which any region is split.
//! 3. Bytes written count at every replica. To balance them, only followers move, which does not affect operations. None moves to a
//!    slow store.
//!
//! While stores are near their limit, `spread` replaces these steps.
//!
//! The other balancing schedulers leave hot regions alone. This one moves only hot regions, and only if that brings two stores clearly
//! closer together, so nothing moves back and forth.

use braid_proto::id::StoreId;

use super::Config;
use super::choose;
use super::map::{RegionMap, RegionView, StoreView};
use super::plan::Plan;
use super::replicas::crowds;
use super::scheduler::{Pass, Proposal};
use super::spread;
use super::step::SplitAt;

/// Hot regions checked in one pass.
const LOOKED_AT_MAX: usize = 128;
/// Hot stores tried in one pass.
const SOURCES_MAX: usize = 4;
/// Safety margin over a move after which two stores have just swapped places, because loads are measured and fluctuate.
const MARGIN: f64 = 1.2;

/// Whether a region is hot, by operations or by bytes written: its load reaches the configured minimum and a multiple of the average.
/// Under strain, so is every region with a noticeable part of a store's work.
pub fn is_hot(map: &RegionMap, config: &Config, region: &RegionView) -> bool {
    let load = region.news.load;
    is_above(map, config, load.ops, config.hot_ops_min, map.index().ops)
        || is_above(map, config, load.written, config.hot_bytes_min, map.index().written)
        || spread::owns(map, region)
}

fn is_above(map: &RegionMap, config: &Config, amount: u64, least: u64, all: u64) -> bool {
    amount >= least && amount as f64 * map.regions().len() as f64 >= config.hot_factor * all as f64
}

pub(super) fn propose(pass: &Pass) -> Proposal {
    if pass.map.in_service().count() < 2 {
        return Proposal::nothing("there is only one store in service");
    }
    if pass.map.spreads_until_ms.is_some() {
        return spread::propose(pass);
    }
    match operations(pass) {
        Ok(plan) => Proposal::one(plan),
        Err(idle) => match written(pass) {
            Ok(plan) => Proposal::one(plan),
            Err(also) if idle.waits || also.waits => Proposal::waits(format!("{}; {}", idle.why, also.why)),
            Err(also) => Proposal::nothing(format!("{}; {}", idle.why, also.why)),
        },
    }
}

/// Why there is no plan for a measure.
struct Idle {
    why: String,
    /// There is something to do, but it cannot start now.
    waits: bool,
}

impl Idle {
    fn new(waits: Option<String>, otherwise: &str) -> Self {
        Self { waits: waits.is_some(), why: waits.unwrap_or_else(|| otherwise.to_owned()) }
    }
}

/// A measure of the stores' load.
struct Measure {
    name: &'static str,
    of: fn(&StoreView) -> f64,
    /// Whether a store can have such load.
    bears: fn(&StoreView) -> bool,
    mean: f64,
}

impl Measure {
    fn operations(map: &RegionMap) -> Self {
        let mean = choose::mean_over(map.leading(), |store| store.planned.ops);
        let of = |store: &StoreView| store.planned.ops as f64 / store.weight;
        Self { name: "operations", of, bears: StoreView::may_lead, mean }
    }

    fn written(map: &RegionMap) -> Self {
        let mean = choose::mean(map, |store| store.planned.written);
        let of = |store: &StoreView| store.planned.written as f64 / store.weight;
        Self { name: "bytes written", of, bears: StoreView::is_in_service, mean }
    }

    /// The stores from the hottest on, if they differ by more than the tolerance; otherwise a text that says so.
    fn stores<'a>(&self, pass: &Pass<'a>) -> Result<Vec<&'a StoreView>, String> {
        let mut stores: Vec<&StoreView> = pass.map.stores().filter(|store| (self.bears)(store)).collect();
        stores.sort_by(|a, b| (self.of)(b).total_cmp(&(self.of)(a)).then(a.id.cmp(&b.id)));
        let [hottest, .., coolest] = stores[..] else {
            return Err(format!("fewer than two stores can share the load in {}", self.name));
        };
        let (apart, tolerance) = ((self.of)(hottest) - (self.of)(coolest), pass.config.hot_tolerance);
        if apart <= tolerance * self.mean {
            return Err(super::replicas::differ(self.name, hottest.id, coolest.id, apart, self.mean, tolerance));
        }
        Ok(stores)
    }

    /// Whether moving this much load brings two stores clearly closer together.
    fn evens(&self, amount: u64, from: &StoreView, to: &StoreView) -> bool {
        let moved = amount as f64 / from.weight + amount as f64 / to.weight;
        (self.of)(from) - (self.of)(to) > moved / 2.0 * MARGIN
    }
}

fn operations(pass: &Pass) -> Result<Plan, Idle> {
    let (map, config) = (pass.map, pass.config);
    let measure = Measure::operations(map);
    let stores = measure.stores(pass).map_err(|why| Idle { why, waits: false })?;
    let mut waits = None;
    let hot = || map.index().by_ops.iter().rev().take(LOOKED_AT_MAX).filter_map(|(_, id)| map.region(*id));
    // If no store is cool enough for the whole region, or labels keep it away from all that are, another one may take a half.
    let halves_help = |source: &StoreView, cooler: &[&StoreView], region: &RegionView| {
        let is_open = |to: &&StoreView| !is_barred(pass, region, source.id, to.id);
        let takes_half = |to: &&StoreView| is_open(to) && measure.evens(region.news.load.ops / 2, source, to);
        cooler.is_empty() || (!cooler.iter().any(is_open) && stores.iter().any(takes_half))
    };
    for source in stores.iter().filter(|store| (measure.of)(store) > measure.mean).take(SOURCES_MAX) {
        for region in hot().filter(|region| region.leader_store() == source.id && !map.gathering.is_at(source.id)) {
            let ops = region.news.load.ops;
            // One of a few equally busy regions is never hot. It may still have to be split, and the balance of leaders moves it.
            let moves = is_above(map, config, ops, config.hot_ops_min, map.index().ops);
            if !(moves || map.is_wide(config.replicas)) || !is_movable(pass, region) {
                continue;
            }
            let cooler: Vec<&StoreView> =
                stores.iter().rev().filter(|to| moves && measure.evens(ops, source, to)).copied().collect();
            let follower = cooler.iter().find(|to| to.is_fresh() && region.can_lead(map, to.id));
            let other = || first_taking(pass, region, source.id, cooler.iter().copied());
            let plan = match (follower, other()) {
                (Some(to), _) => Some(Plan::transfer(region, to.id)),
                (None, Some(to)) => Plan::replace(region, source.id, to.id, Some(to.id)),
                (None, None) if is_too_hot(pass, region, measure.mean) && halves_help(source, &cooler, region) => {
                    Some(Plan::split(region, SplitAt::Load))
                }
                (None, None) => None,
            };
            let why = || {
                format!("{ops} operations per second, and {} is the hottest store that could be relieved", source.id)
            };
            match plan.map(|plan| pass.ready(plan, why())) {
                Some(Ok(plan)) => return Ok(plan),
                Some(Err(why)) => _ = waits.get_or_insert(why),
                None => waits = waits.or_else(|| cooler.iter().find(|to| !to.is_fresh()).map(|to| choose::silent(to))),
            }
        }
    }
    Err(Idle::new(waits, "moving a hot region would not make stores more even in operations"))
}

fn written(pass: &Pass) -> Result<Plan, Idle> {
    let (map, config) = (pass.map, pass.config);
    let measure = Measure::written(map);
    let stores = measure.stores(pass).map_err(|why| Idle { why, waits: false })?;
    let mut waits = None;
    let hot = || map.index().by_written.iter().rev().take(LOOKED_AT_MAX).filter_map(|(_, id)| map.region(*id));
    for source in stores.iter().filter(|store| (measure.of)(store) > measure.mean).take(SOURCES_MAX) {
        let follows =
            |region: &&RegionView| region.leader_store() != source.id && region.voter_stores().contains(&source.id);
        for region in hot().filter(follows) {
            let amount = region.news.load.written;
            if !is_above(map, config, amount, config.hot_bytes_min, map.index().written) || !is_movable(pass, region) {
                continue;
            }
            let cooler = stores.iter().rev().copied().filter(|to| measure.evens(amount, source, to));
            let Some(to) = first_taking(pass, region, source.id, cooler) else { continue };
            let Some(plan) = Plan::replace(region, source.id, to.id, None) else { continue };
            let why =
                format!("{amount} bytes per second are written to it, and {} gets more than other stores", source.id);
            match pass.ready(plan, why) {
                Ok(plan) => return Ok(plan),
                Err(why) => _ = waits.get_or_insert(why),
            }
        }
    }
    Err(Idle::new(waits, "moving a hot region would not make stores more even in bytes written"))
}

/// Whether it may move, and its load has been measured for long enough.
fn is_movable(pass: &Pass, region: &RegionView) -> bool {
    let settled = pass.now_ms.saturating_sub(region.range_since_ms) >= pass.config.load_settle_ms;
    settled && is_ready(pass, region)
}

/// Whether it is healthy, and nothing keeps it where it is.
pub(super) fn is_ready(pass: &Pass, region: &RegionView) -> bool {
    !pass.map.gathering.pins(region)
        && pass.is_free(region)
        && region.is_calm()
        && region.voters_well(pass.map) == region.voters().count()
}

/// Whether a store can take over the replica on `from`.
pub(super) fn takes(pass: &Pass, region: &RegionView, from: StoreId, to: &StoreView) -> bool {
    region.news.region.peer_on(to.id).is_none()
        && choose::accepts_for_balance(to, region.news.bytes, pass.config).is_ok()
        && !crowds(pass, region, from, to.id)
}

/// The first of `stores` that can, and with which the region is in a team. If there is none, load comes before teams.
fn first_taking<'a>(
    pass: &Pass,
    region: &RegionView,
    from: StoreId,
    stores: impl Iterator<Item = &'a StoreView>,
) -> Option<&'a StoreView> {
    let partners = super::teams::successors(pass, region, from);
    let (near, far): (Vec<&StoreView>, Vec<&StoreView>) = stores.partition(|to| partners.contains(&to.id));
    near.into_iter().chain(far).find(|to| takes(pass, region, from, to))
}

/// Whether labels keep the replica on `from` away from a store, whatever state the store is in.
fn is_barred(pass: &Pass, region: &RegionView, from: StoreId, to: StoreId) -> bool {
    region.news.region.peer_on(to).is_none() && crowds(pass, region, from, to)
}

/// Operations per second below which no hot region is split: two regions must be worth their cost.
pub fn split_ops_min(config: &Config) -> u64 {
    config.split_ops / 8
}

/// Whether this region alone has so much of a store's share of the load that moving it in one piece cannot balance the stores, and so much
/// load that two regions are worth their cost: stores with little load need not be balanced (`docs/decisions/0008-region-size.md`). A
/// region that could not be split recently is left alone for a while.
fn is_too_hot(pass: &Pass, region: &RegionView, mean: f64) -> bool {
    let ops = region.news.load.ops;
    let may_be_cut = region.may_be_cut(pass.kind.priority(), pass.now_ms);
    may_be_cut && ops as f64 > mean / 2.0 && ops >= split_ops_min(pass.config)
}
