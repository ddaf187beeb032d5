//! The scheduler for load. It runs under two names: `hot` moves and splits the regions that it [`owns`] by their work, and
//! `balance-leaders` places the leaders of all others, and those that gather. Both use one search and one [`cost`].
//!
//! 1. A strained store's regions are split until the pieces are worth moving (`split`).
//! 2. The move that gains most starts. Moves that relieve, because their target has less than half of its share, come first. Of these, a
//!    leader gains most, so it goes with the region's first copy. Its new store then makes the other copies.
//! 3. If no move helps, a region of the store with most work is split. So there are no more regions than a balance needs: each one makes
//!    batches smaller.
//!
//! Replicas are copied only from when a store is strained until all stores are calm. Otherwise only leaders move.
//!
//! There are no phases. Each pass goes by what stores report, and by what `utilisation` and `gathering` have concluded from that.

use std::collections::BTreeSet;

use braid_proto::id::{RegionId, StoreId};

use crate::map::{RegionMap, RegionView, ReportedLoad, StoreView, around};
use crate::plan::OperatorPlan;
use crate::scheduler::{CHECKED_MAX, PlanCandidate, SchedulerKind, SchedulerPass, SchedulerProposal};
use crate::schedulers::balance_replicas::{crowds, differ};
use crate::{PlannerConfig, select_store};

mod cost;
pub(crate) mod gathering;
mod split;
pub(crate) mod utilisation;

use cost::{GainRule, LoadCostModel, LoadMove, MoveGain};
pub(crate) use split::split_ops_min;

/// Stores tried in one pass, as sources and as targets.
const STORES_MAX: usize = 16;
/// Regions with less than this share of a store's work are so many that balancing them by number and size spreads their load too.
const SHARE_MIN: f64 = 1.0 / 64.0;
/// Relief waits for only one part in this many of `load_settle_ms`: a high load is known soon, and a rough figure will do.
const RELIEF_PARTS: u64 = 8;

/// Whether a region is placed by its work, so that `balance-leaders` leaves it alone. That is so if its load reaches the configured minimum
/// and a multiple of the average. While load is spread, a noticeable part of a store's work is enough.
pub(crate) fn owns(map: &RegionMap, config: &PlannerConfig, region: &RegionView) -> bool {
    let is_above = |amount: u64, least: u64, all: u64| {
        amount >= least && amount as f64 * map.regions().len() as f64 >= config.hot_factor * all as f64
    };
    let (ReportedLoad { ops, written }, steady) = (region.reported.load, region.steady_load());
    let noticeable = SHARE_MIN * map.balance.mean_work.max(utilisation::work_min(config) as f64);
    // A new right half seems idle until its load is counted.
    let is_busy = region.reported.uncounted || (steady.leader_work() + steady.replica_work()) as f64 > noticeable;
    is_above(ops, config.hot_ops_min, map.load().ops)
        || is_above(written, config.hot_bytes_min, map.load().written)
        || (is_busy && map.balance.spreads() && config.spread_percent > 0)
}

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (cost, by_work) = (LoadCostModel::new(pass), pass.kind == SchedulerKind::Hot);
    let stores = cost.stores();
    let [most, .., least] = stores[..] else {
        return SchedulerProposal::nothing("fewer than two stores are in service, have free space and are not slow");
    };
    let gathers = gathering::describe(pass.map);
    if let Some(why) = gathers.clone().filter(|_| by_work) {
        return SchedulerProposal::nothing(why);
    }
    let (what, apart) = (if by_work { "load" } else { "leaders" }, cost.level(most) - cost.level(least));
    let mut differ = differ(what, most, least, apart, cost.mean, cost.tolerance);
    if let Some(release) = gathering::describe_release(pass.map, pass.now_ms).filter(|_| !by_work) {
        differ = format!("{release}; {differ}");
    }
    let mut search = LoadMoveSearch { pass: *pass, cost, best: None, next: None, waits: None };
    let found = match by_work {
        true => split::too_large(pass).or_else(|| search.run(&stores)).or_else(|| split::to_even(pass, cost, &stores)),
        false => search.run(&stores),
    };
    match (found, gathers) {
        (Some(Ok(plan)), _) => SchedulerProposal::one(plan),
        (Some(Err(why)), gathers) => SchedulerProposal::waits(format!("{}; waiting: {why}", gathers.unwrap_or(differ))),
        (None, Some(why)) => SchedulerProposal::nothing(why),
        (None, None) if !by_work && pass.map.gathering.is_interrupted(pass.now_ms) => SchedulerProposal::waits(differ),
        (None, None) if apart <= cost.tolerated() => SchedulerProposal::nothing(differ),
        (None, None) if by_work => why_work_stays(pass, most, &differ),
        (None, None) if stores.iter().any(|to| cost.evens_leaders(most, to)) => SchedulerProposal::stays(format!(
            "{differ}, and no transfer helps: every region led by {} either has no eligible replica on a store with significantly fewer \
             leaders, was placed by an administrator, or is left to the hot scheduler",
            most.title()
        )),
        (None, None) => {
            SchedulerProposal::nothing(format!("{differ}, but a leader transfer would not improve the balance"))
        }
    }
}

fn why_work_stays(pass: &SchedulerPass, most: &StoreView, differ: &str) -> SchedulerProposal {
    let usage = format!("{} uses {:.0} % of its CPU or disk", most.title(), most.utilisation.usage);
    if pass.map.is_wide(pass.config.replicas) && most.utilisation.is_rising(pass.now_ms) {
        return SchedulerProposal::waits(format!("{differ}; {usage}, and will be offloaded if this persists"));
    }
    let why = match pass.config.spread_percent {
        limit if !pass.map.balance.spreads() && most.utilisation.usage < f64::from(limit) => {
            format!("{differ}, but {usage}, and busy regions are split and spread only from {limit} % (spread-percent)")
        }
        0 => format!("{differ}, but busy regions are not split and spread, because spread-percent is 0; {usage}"),
        _ => format!("{differ}, and no split or move of a hot region helps; {usage}"),
    };
    SchedulerProposal { stays: pass.map.balance.spreads(), ..SchedulerProposal::nothing(why) }
}

/// Some of the regions with a replica on `store` that are placed by their work.
fn owned_on<'a>(pass: &SchedulerPass<'a>, store: &StoreView) -> Vec<&'a RegionView> {
    let map = pass.map;
    let some = around(&store.replicas, pass.seed()).take(if map.balance.spreads() { CHECKED_MAX } else { 0 });
    let busiest = map.index().busiest(CHECKED_MAX).filter(|id| store.replicas.contains(id));
    let ids: BTreeSet<RegionId> = busiest.chain(some).collect();
    ids.into_iter().filter_map(|id| map.region(id)).filter(|region| owns(map, pass.config, region)).collect()
}

/// Says so if the load of a region, counted since then, is not known well enough yet.
fn measuring(pass: &SchedulerPass, region: &RegionView, since_ms: u64, relieves: bool) -> Option<String> {
    let parts = if relieves && pass.map.balance.spreads() { RELIEF_PARTS } else { 1 };
    let left_ms = (since_ms + pass.config.load_settle_ms / parts).saturating_sub(pass.now_ms);
    (left_ms > 0).then(|| format!("measuring the load of {} for another {} s", region.id(), left_ms.div_ceil(1_000)))
}

/// The search for the next move.
struct LoadMoveSearch<'a> {
    pass: SchedulerPass<'a>,
    cost: LoadCostModel<'a>,
    /// The best move that can start.
    best: Option<(MoveGain, OperatorPlan)>,
    /// The best move of work that can start soon, and what it waits for.
    next: Option<(MoveGain, String)>,
    /// What the first move waits for that cannot start.
    waits: Option<String>,
}

impl<'a> LoadMoveSearch<'a> {
    /// `stores`: from the highest level on.
    fn run(&mut self, stores: &[&'a StoreView]) -> PlanCandidate {
        let pass = self.pass;
        let lowest: Vec<StoreId> = stores.iter().rev().take(STORES_MAX).map(|store| store.id).collect();
        let mut sources: Vec<&StoreView> = stores.to_vec();
        if pass.map.gathering.is_on() && sources.len() > STORES_MAX {
            // A leader that should gather may be on a store at any level.
            let first = pass.seed() as usize % sources.len();
            sources.rotate_left(first);
        }
        for from in sources.into_iter().take(STORES_MAX) {
            if pass.kind == SchedulerKind::Hot {
                for region in owned_on(&pass, from) {
                    let partners = from.partners.keys().copied().take(STORES_MAX).filter(|id| !lowest.contains(id));
                    self.relieve(region, from, region.stores().chain(lowest.iter().copied()).chain(partners));
                }
            } else if self.best.is_none() && stores.iter().any(|to| self.cost.may_transfer(from, to)) {
                for region in pass.sample(&from.leaders) {
                    self.relieve(region, from, region.stores());
                }
            }
        }
        match (self.best.take(), self.next.take()) {
            // A much worse move is no substitute for one that has to wait: it would have to be corrected.
            (Some((best, plan)), next) if next.as_ref().is_none_or(|(next, _)| best.is_near(*next)) => Some(Ok(plan)),
            (_, next) => next.map(|(_, why)| why).or(self.waits.take()).map(Err),
        }
    }

    /// Considers the moves of the region's part on `from`, from where the region will be after its operator.
    fn relieve(&mut self, region: &'a RegionView, from: &'a StoreView, targets: impl Iterator<Item = StoreId>) {
        let (map, (stores, leader)) = (self.pass.map, region.planned());
        let leads = leader == from.id;
        let is_open = |to: &&StoreView| stores.contains(&from.id) && to.id != from.id && (!leads || to.may_lead());
        for to in targets.filter_map(|id| map.store(id)).filter(is_open) {
            let one = LoadMove { region, from, to, leader, giver: None };
            let needs_copy = !stores.contains(&to.id);
            if needs_copy && map.balance.copies {
                let givers = stores.iter().filter(|id| leads || **id == from.id).filter_map(|id| map.store(*id));
                givers.for_each(|giver| self.consider(&LoadMove { giver: Some(giver), ..one }));
            } else if !needs_copy && leads {
                self.consider(&one);
            }
        }
    }

    /// Compares a move with the best ones so far.
    fn consider(&mut self, one: &LoadMove) {
        let pass = self.pass;
        let Some((reason, gain)) = self.cost.gain(one) else { return };
        if self.best.as_ref().is_some_and(|(best, _)| gain <= *best) || !is_allowed(&pass, one) {
            return;
        }
        match plan(&pass, one, reason, gain.relieves) {
            Ok(plan) => self.best = Some((gain, plan)),
            Err(why) if reason == GainRule::Work && is_soon(&pass, one) => {
                if self.next.as_ref().is_none_or(|(next, _)| gain > *next) {
                    self.next = Some((gain, why));
                }
            }
            Err(why) => _ = self.waits.get_or_insert(why),
        }
    }
}

/// Whether space and labels allow a move. A target that has missed heartbeats may still take it later.
fn is_allowed(pass: &SchedulerPass, one: &LoadMove) -> bool {
    let LoadMove { region, to, giver: Some(giver), .. } = *one else { return true };
    let is_silent = to.is_in_service() && !to.is_fresh();
    (is_silent || select_store::accepts_for_balance(to, region.reported.bytes, pass.config).is_ok())
        && !crowds(pass, region, giver.id, to.id)
}

/// Whether a move can wait only for other moves or for measurements, and not for the end of a fault.
fn is_soon(pass: &SchedulerPass, one: &LoadMove) -> bool {
    let region = one.region;
    let is_healthy = || region.is_healthy() || ignores_learners(pass, one);
    let is_well = || pass.is_free(region) && is_healthy();
    one.to.is_fresh() && (region.goal.is_some() || is_well())
}

/// Whether a move only transfers a leader, all peers are healthy, and any learners are on servers that await their promotion. That may take
/// days.
fn ignores_learners(pass: &SchedulerPass, one: &LoadMove) -> bool {
    let region = one.region;
    one.giver.is_none()
        && region.leftover_learner(&pass.config.learning).is_none()
        && region.all_peers_healthy()
        && region.peers().iter().all(|peer| region.is_peer_healthy(pass.map, peer))
}

/// The plan of a move, or why it cannot start now.
fn plan(pass: &SchedulerPass, one: &LoadMove, reason: GainRule, relieves: bool) -> Result<OperatorPlan, String> {
    let LoadMove { region, to, giver, .. } = *one;
    // The regions of a lost store are rebuilt sooner if all their remaining stores lead some of them.
    let adds_sender = giver.is_none() && pass.map.gathering.yields_to_copies && region.can_lead(pass.map, to.id);
    let unhealthy = || {
        region
            .unhealthy_reason(pass.map, region.voters().count())
            .filter(|_| !adds_sender && !ignores_learners(pass, one))
    };
    let waits = pass.blocked_reason(region).or_else(unhealthy);
    let waits =
        waits.or_else(|| (!to.is_fresh()).then(|| select_store::unresponsive_reason(to))).or_else(|| match reason {
            GainRule::Work => {
                measuring(pass, region, region.range_since_ms, relieves).or_else(|| sender_is_busy(pass, one))
            }
            GainRule::Count => new_stores_first(pass, to),
            GainRule::Gather | GainRule::Near => None,
        });
    waits.map_or(Ok(()), Err)?;
    let plan = giver.and_then(|giver| OperatorPlan::replace(region, giver.id, to.id, one.leads().then_some(to.id)));
    pass.ready(plan.unwrap_or_else(|| OperatorPlan::transfer(region, to.id)), reason.text(one))
}

/// Two copies at once would take twice as long until the first one relieves their sender.
fn sender_is_busy(pass: &SchedulerPass, one: &LoadMove) -> Option<String> {
    let sender = pass.map.store(one.leader).filter(|sender| one.giver.is_some() && sender.sending > 0)?;
    sender
        .utilisation
        .is_strained(pass.now_ms)
        .then(|| format!("{} is near its limit, and is sending a replica", sender.title()))
}

/// Why no leader goes to `to` yet: while replicas move, new stores have yet to get those that they will lead. An old store would only have
/// to pass leaders on. Leaders that gather, or are being released, do not wait for that.
pub(crate) fn new_stores_first(pass: &SchedulerPass, to: &StoreView) -> Option<String> {
    if pass.map.gathering.is_on() || pass.map.gathering.is_releasing(pass.now_ms) {
        return None;
    }
    let will_move = pass.now_ms <= pass.map.joining_until_ms;
    pass.map.stores().find(|store| will_move || store.planned.replicas < store.held.replicas)?;
    let is_new = |store: &&StoreView| store.leaders.is_empty() && 2 * store.replicas.len() < to.replicas.len();
    pass.map.leading().find(is_new).map(|new| format!("replicas are moving, and {} gets leaders first", new.title()))
}

#[cfg(test)]
mod tests {
    use braid_proto::id::StoreId;

    use super::*;

    #[test]
    fn load_that_stays_below_the_threshold_names_that_threshold() {
        let (mut map, config) = (RegionMap::new(Vec::new()), PlannerConfig::default());
        map.put_store(StoreId(1), Default::default(), 1.0);
        let pass = SchedulerPass { map: &map, config: &config, now_ms: 0, kind: SchedulerKind::Hot };
        let said = why_work_stays(&pass, map.store(StoreId(1)).unwrap(), "load differs").message;
        assert!(said.ends_with(&format!("only from {} % (spread-percent)", config.spread_percent)), "{said}");
    }
}
