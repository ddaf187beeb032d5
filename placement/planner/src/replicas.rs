//! Balance of bytes: moves replicas from full stores to empty ones, by data weight, until the stores differ by less than the tolerance.
//!
//! A replica moves only if afterwards the source is still at least as full as the target. So every move reduces the sum of squares over all
//! stores, and balancing comes to an end. A store that lacks leaders gets leaders with their replicas, and any other gets followers. Of
//! these, regions that prefer it by the ring go first. Hot regions go last, and not at all while the hot scheduler copies replicas, so
//! that the two do not move the same region back and forth. No replica moves to a slow store.
//!
//! A large cluster finds its moves in another way (`between_teams`).

use std::collections::BTreeMap;

use braid_proto::id::StoreId;
use braid_proto::text::counted;

use super::map::{REGION_BYTES_MIN, RegionView, StoreView, around};
use super::scheduler::{Found, Pass, Proposal, first_ready};
use super::teams::Shift;
use super::{choose, load};

mod between_teams;

/// Full stores tried in one pass.
const SOURCES_MAX: usize = 16;
/// Empty stores tried for each of them.
const TARGETS_MAX: usize = 8;
/// Regions of a store checked in one pass.
const CHECKED_MAX: usize = 48;

pub(super) fn propose(pass: &Pass) -> Proposal {
    let (map, config) = (pass.map, pass.config);
    let mut stores: Vec<&StoreView> = map.in_service().collect();
    stores.sort_by(|a, b| b.fill().total_cmp(&a.fill()).then(a.id.cmp(&b.id)));
    let [full, .., empty] = stores[..] else { return Proposal::nothing("fewer than two stores are in service") };
    let mean = choose::mean_fill(map);
    let (tolerated, apart) = (config.balance_tolerance * mean, full.fill() - empty.fill());
    let differ = differ("bytes", full.id, empty.id, apart, mean, config.balance_tolerance);
    if apart <= tolerated {
        return Proposal::nothing(differ);
    }
    let found = match map.teams().exist() {
        true => between_teams::plan(pass, &stores, tolerated),
        false => first_ready(sources(&stores, tolerated).flat_map(|(source, targets)| {
            let regions: Vec<&RegionView> = movable(pass, source).collect();
            targets.into_iter().filter_map(move |target| plan(pass, &regions, source, target))
        })),
    };
    match found.or_else(|| passing(pass, &stores, tolerated).map(Err)) {
        Some(Ok(plan)) => Proposal::one(plan),
        Some(Err(why)) => Proposal::waits(format!("{differ}; waiting: {why}")),
        None if map.teams().exist() => {
            Proposal::stays(format!("{differ}, and no move allowed by labels, space and teams helps"))
        }
        None => Proposal::stays(format!("{differ}, and no move can change that: {}", stays(pass, full, empty))),
    }
}

/// The fullest stores, each with the emptiest ones that hold clearly less. `stores`: from the fullest on.
fn sources<'a>(stores: &[&'a StoreView], tolerated: f64) -> impl Iterator<Item = (&'a StoreView, Vec<&'a StoreView>)> {
    stores.iter().take(SOURCES_MAX).map(move |&source| {
        let below = stores.iter().rev().filter(|target| source.fill() - target.fill() > tolerated);
        (source, below.take(TARGETS_MAX).copied().collect())
    })
}

/// The move of the best of these regions from one store to another.
fn plan<'a>(pass: &Pass<'a>, regions: &[&'a RegionView], source: &StoreView, target: &StoreView) -> Found {
    let (map, mean) = (pass.map, choose::mean_led(pass.map));
    let lacks_leaders = target.may_lead() && target.led() < mean && load::new_stores_first(pass, target).is_none();
    let passes_leader = lacks_leaders && source.led() > mean;
    let leads = |region: &RegionView| region.leader_store() == source.id;
    let fitting = regions.iter().copied().filter(|region| bar(pass, region, source, target).is_none());
    let region = fitting.max_by_key(|region| {
        let rank = |store| map.preference().rank(region.id(), store) as i64;
        let is_cool = !load::owns(map, pass.config, region);
        (is_cool, leads(region) == passes_leader, rank(source.id) - rank(target.id), region.news.bytes)
    })?;
    if leads(region) && !passes_leader && pass.config.replicas > 1 && !source.replicas.is_disjoint(&map.index().moving)
    {
        return Some(Err(format!("{} keeps its leaders until its other moves have ended", source.id)));
    }
    let percent = (source.fill() - target.fill()) / choose::mean_fill(map) * 100.0;
    let why = format!("{} is {percent:.0} % fuller than {}", source.id, target.id);
    Some(Shift::new(pass, region, region.voters_after(source.id, target.id))?.plan(pass, why))
}

/// The temporary reason, if there is one, why a region that would make the stores more even does not move now.
fn passing(pass: &Pass, stores: &[&StoreView], tolerated: f64) -> Option<String> {
    for (source, below) in sources(stores, tolerated) {
        for region in pass.sample(&source.replicas).take(CHECKED_MAX) {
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
    for region in pass.sample(&full.replicas).take(CHECKED_MAX) {
        let reason = match bar(pass, region, full, empty) {
            Some(Bar::Held) => format!("with a replica on {} already", empty.id),
            Some(Bar::Large) if region.news.bytes < REGION_BYTES_MIN => "nearly empty and balanced by count".to_owned(),
            Some(Bar::Large) => "too large to reduce the difference".to_owned(),
            Some(Bar::Refused(why)) => format!("without a target, as {why}"),
            Some(Bar::Crowds) => "constrained by location labels".to_owned(),
            Some(Bar::Silent) | None => "that is hot and left to the hot scheduler".to_owned(),
        };
        *reasons.entry(reason).or_default() += 1;
    }
    let all: usize = reasons.values().sum();
    let reasons: Vec<String> = reasons.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    format!("of {} examined on {}, {}", counted(all, "region", "regions"), full.id, reasons.join(", "))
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

/// Regions with a voter on `source` that may move.
fn movable<'a>(pass: &Pass<'a>, source: &'a StoreView) -> impl Iterator<Item = &'a RegionView> {
    let pass = *pass;
    let regions = around(&source.replicas, pass.seed()).filter_map(move |id| pass.map.region(id));
    regions.filter(move |region| is_movable(&pass, region)).take(CHECKED_MAX)
}

/// Whether a region is free, needs no repair, and is not placed by its work.
pub(super) fn is_movable(pass: &Pass, region: &RegionView) -> bool {
    pass.is_free(region)
        && region.ailment(pass.map, pass.config.replicas).is_none()
        && !(pass.map.balance.copies && load::owns(pass.map, pass.config, region))
}

/// Whether a move would bring the region's replicas closer together.
pub(super) fn crowds(pass: &Pass, region: &RegionView, from: StoreId, to: StoreId) -> bool {
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(|store| *store != from).collect();
    pass.map.crowding_added(&staying, to) > pass.map.crowding_added(&staying, from)
}
