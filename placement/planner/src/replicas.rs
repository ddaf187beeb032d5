//! Balance of bytes: moves replicas from full stores to empty ones, by data weight, until the stores differ by less than the tolerance.
//!
//! A replica moves only if afterwards the source is still at least as full as the target. So every move reduces the sum of squares over all
//! stores, and balancing comes to an end. Of the regions that could move, those that prefer the target by the ring go first, and followers
//! go before leaders. Hot regions are left to the hot scheduler, so that the two do not move the same region back and forth. No
//! replica moves to a slow store. A large cluster finds its moves in another way (`between_teams`).

use std::collections::BTreeMap;

use braid_proto::id::{RegionId, StoreId};

use super::map::{RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal};
use super::{choose, load};

mod between_teams;

/// Full stores tried in one pass.
const SOURCES_MAX: usize = 16;
/// Empty stores tried for each of them.
const TARGETS_MAX: usize = 8;
/// Regions of a store checked in one pass.
const LOOKED_AT_MAX: usize = 48;

pub(super) fn propose(pass: &Pass) -> Proposal {
    let (map, config) = (pass.map, pass.config);
    let mut stores: Vec<&StoreView> = map.in_service().collect();
    stores.sort_by(|a, b| b.fill().total_cmp(&a.fill()).then(a.id.cmp(&b.id)));
    let ([full, ..], [.., empty]) = (&stores[..], &stores[..]) else {
        return Proposal::nothing("no store is in service");
    };
    if full.id == empty.id {
        return Proposal::nothing("there is only one store in service");
    }
    let mean = choose::mean_fill(map);
    let (tolerated, apart) = (config.balance_tolerance * mean, full.fill() - empty.fill());
    let differ = differ("bytes", full.id, empty.id, apart, mean, config.balance_tolerance);
    if apart <= tolerated {
        return Proposal::nothing(differ);
    }
    if map.teams().exist() {
        let planned = between_teams::plan(pass, &stores, tolerated);
        return match planned.map_err(|waits| waits.or_else(|| passing(pass, &stores, tolerated))) {
            Ok(plan) => Proposal::one(plan),
            Err(Some(why)) => Proposal::waits(format!("{differ}; waits: {why}")),
            Err(None) => {
                Proposal::stays(format!("{differ}, and no move that labels, space and teams allow changes that"))
            }
        };
    }
    let mut waits = None;
    for source in stores.iter().take(SOURCES_MAX) {
        let below = stores.iter().rev().filter(|target| source.fill() - target.fill() > tolerated);
        let looked_at: Vec<&RegionView> = movable(pass, source).collect();
        for target in below.take(TARGETS_MAX) {
            let Some(region) = best(pass, &looked_at, source, target) else { continue };
            let leader =
                (region.leader_store() == source.id).then(|| next_leader(pass, region, source, target)).flatten();
            let Some(plan) = Plan::replace(region, source.id, target.id, leader) else { continue };
            let why = format!("{} is {} fuller than {}", source.id, percent(source, target, mean), target.id);
            match pass.ready(plan, why) {
                Ok(plan) => return Proposal::one(plan),
                Err(why) => _ = waits.get_or_insert(why),
            }
        }
    }
    let waits = waits.or_else(|| passing(pass, &stores, tolerated));
    match waits {
        Some(why) => Proposal::waits(format!("{differ}; waits: {why}")),
        None => Proposal::stays(format!("{differ}, and no move can change that: {}", stays(pass, full, empty))),
    }
}

/// Who leads a region whose leader's replica moves: the store that gets the replica, unless it has its share of leaders.
fn next_leader(pass: &Pass, region: &RegionView, source: &StoreView, target: &StoreView) -> Option<StoreId> {
    let mean = choose::mean_over(pass.map.leading(), |store| store.planned.leaders);
    if target.may_lead() && target.led() < mean {
        return Some(target.id);
    }
    choose::least_leader(pass.map, region.voters_after(source.id, target.id).into_iter())
}

/// The temporary reason, if there is one, why a region that would make the stores more even does not move now.
fn passing(pass: &Pass, stores: &[&StoreView], tolerated: f64) -> Option<String> {
    for source in stores.iter().take(SOURCES_MAX) {
        let below = stores.iter().rev().filter(|target| source.fill() - target.fill() > tolerated);
        let below: Vec<&&StoreView> = below.take(TARGETS_MAX).collect();
        for region in around(&source.replicas, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| pass.map.region(id)) {
            let held = pass.held(region).or_else(|| region.ailment(pass.map, pass.config.replicas));
            for target in &below {
                match (bar(pass, region, source, target), &held) {
                    (None | Some(Bar::Silent), Some(why)) => return Some(why.clone()),
                    (Some(Bar::Silent), None) => return Some(choose::silent(target)),
                    _ => {}
                }
            }
        }
    }
    None
}

/// Why no region moves from the fullest store to the emptiest one.
fn stays(pass: &Pass, full: &StoreView, empty: &StoreView) -> String {
    let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
    for region in around(&full.replicas, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| pass.map.region(id)) {
        let reason = match bar(pass, region, full, empty) {
            Some(Bar::Held) => format!("with a replica on {} already", empty.id),
            Some(Bar::Large) => "too large to make it less".to_owned(),
            Some(Bar::Refused(why)) => format!("without a target, as {why}"),
            Some(Bar::Crowds) => "whose replicas labels keep apart".to_owned(),
            Some(Bar::Silent) | None => "that is hot and left to the hot scheduler".to_owned(),
        };
        *reasons.entry(reason).or_default() += 1;
    }
    let all: usize = reasons.values().sum();
    let reasons: Vec<String> = reasons.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    format!("of {all} regions on {} that were looked at, {}", full.id, reasons.join(", "))
}

/// Why a region cannot move from one store to another, whatever state the region is in.
enum Bar {
    /// It already has a peer there.
    Held,
    /// It is so large that the stores would be no more even afterwards.
    Large,
    /// The store has missed heartbeats.
    Silent,
    /// The store does not accept it. The text says why.
    Refused(String),
    /// Its replicas would be closer together.
    Crowds,
}

fn bar(pass: &Pass, region: &RegionView, source: &StoreView, target: &StoreView) -> Option<Bar> {
    let bytes = region.weight_bytes() as f64;
    if source.fill() - target.fill() < bytes / source.data_weight + bytes / target.data_weight {
        return Some(Bar::Large);
    }
    if region.news.region.peer_on(target.id).is_some() {
        return Some(Bar::Held);
    }
    if crowds(pass, region, source.id, target.id) {
        return Some(Bar::Crowds);
    }
    if !target.is_fresh() {
        return Some(Bar::Silent);
    }
    choose::accepts_for_balance(target, region.news.bytes, pass.config).err().map(Bar::Refused)
}

/// Describes how far apart two stores are.
pub(super) fn differ(what: &str, more: StoreId, less: StoreId, apart: f64, mean: f64, tolerance: f64) -> String {
    let (percent, tolerance_percent) = (if mean > 0.0 { apart / mean * 100.0 } else { 0.0 }, tolerance * 100.0);
    let compared = if percent <= tolerance_percent { "less" } else { "more" };
    format!(
        "{more} and {less} differ by {percent:.1} % in {what}, {compared} than the {tolerance_percent:.0} % tolerance"
    )
}

/// How much more one store holds than another, as a percentage of the mean.
fn percent(more: &StoreView, less: &StoreView, mean: f64) -> String {
    format!("{:.0} %", (more.fill() - less.fill()) / mean * 100.0)
}

/// Regions with a voter on `source` that may move.
fn movable<'a>(pass: &Pass<'a>, source: &'a StoreView) -> impl Iterator<Item = &'a RegionView> {
    let pass = *pass;
    let regions = around(&source.replicas, pass.seed()).filter_map(move |id: RegionId| pass.map.region(id));
    let movable = regions.filter(move |region| {
        pass.is_free(region)
            && region.is_calm()
            && region.voters().count() == pass.config.replicas
            && region.voters_well(pass.map) == pass.config.replicas
            && !load::owns(pass.map, pass.config, region)
    });
    movable.take(LOOKED_AT_MAX)
}

fn best<'a>(pass: &Pass, regions: &[&'a RegionView], source: &StoreView, target: &StoreView) -> Option<&'a RegionView> {
    let fits = |region: &&&RegionView| bar(pass, region, source, target).is_none();
    let liking = |region: &&&RegionView| {
        let rank = |store| pass.map.preference().rank(region.id(), store) as i64;
        let follower = region.leader_store() != source.id;
        (rank(source.id) - rank(target.id), follower, region.news.bytes)
    };
    regions.iter().filter(fits).max_by_key(liking).copied()
}

/// Whether a move would bring the region's replicas closer together.
pub(super) fn crowds(pass: &Pass, region: &RegionView, from: StoreId, to: StoreId) -> bool {
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(|store| *store != from).collect();
    pass.map.crowding_added(&staying, to) > pass.map.crowding_added(&staying, from)
}
