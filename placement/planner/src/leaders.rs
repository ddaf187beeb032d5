//! Balance of leaders: stores lead about the same number of regions, by weight. This copies no data.
//!
//! As with bytes, a leader is transferred only if afterwards the source still leads at least as many regions as the target, and hot regions
//! are left to the hot scheduler. Slow and full stores are left out. If there is nothing to balance, `near` chooses between equally
//! balanced states. A store on which leaders `gather` keeps them.

use std::cmp::Reverse;

use super::map::{RegionView, StoreView, around};
use super::plan::Plan;
use super::replicas::differ;
use super::scheduler::{Findings, Pass, Proposal};
use super::{choose, gather, hot, near};

/// Stores with many leaders tried in one pass.
const SOURCES_MAX: usize = 16;
/// Leaders of a store checked in one pass.
const LOOKED_AT_MAX: usize = 128;

pub(super) fn propose(pass: &Pass) -> Proposal {
    let gathered = match gather::propose(pass) {
        Some(comes) if comes.wants() => return comes,
        gathered => gathered,
    };
    let even = balance(pass);
    if even.wants() { even } else { gathered.or_else(|| near::propose(pass)).unwrap_or(even) }
}

/// Plans transfers of the leaders on `store` to other voters that may lead, busiest regions first. Returns whether that makes `enough`
/// plans.
pub(super) fn evict(pass: &Pass, store: &StoreView, why: &str, enough: usize, found: &mut Findings) -> bool {
    let led = around(&store.leaders, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| pass.map.region(id));
    let mut led: Vec<&RegionView> = led.filter(|region| pass.is_free(region)).collect();
    led.sort_by_key(|region| Reverse(region.news.load.ops));
    led.into_iter().any(|region| {
        let to = choose::next_leader(pass.map, region, store.id);
        to.is_some_and(|to| found.take(pass.ready(Plan::transfer(region, to), why.to_owned()), enough))
    })
}

fn balance(pass: &Pass) -> Proposal {
    let map = pass.map;
    let mut stores: Vec<&StoreView> = map.leading().filter(|store| !map.gathering.is_at(store.id)).collect();
    stores.sort_by(|a, b| b.led().total_cmp(&a.led()).then(a.id.cmp(&b.id)));
    let ([most, ..], [.., least]) = (&stores[..], &stores[..]) else {
        return Proposal::nothing("no store in service has room and is not slow");
    };
    if most.id == least.id {
        return Proposal::nothing(
            "there is only one store in service that has room and is not slow, of those that should lead",
        );
    }
    let mean = choose::mean_over(map.leading(), |store| store.planned.leaders);
    let tolerance = pass.config.leader_tolerance;
    let differ = differ("leaders", most.id, least.id, most.led() - least.led(), mean, tolerance);
    if most.led() - least.led() <= tolerance * mean {
        return Proposal::nothing(differ);
    }
    for source in stores.iter().take(SOURCES_MAX) {
        let Some((region, target)) = best(pass, source, tolerance * mean) else { continue };
        let plan = Plan::transfer(region, target.id);
        let why =
            format!("{} leads {} regions, {} {}", source.id, source.planned.leaders, target.id, target.planned.leaders);
        return match pass.ready(plan, why) {
            Ok(plan) => Proposal::one(plan),
            Err(why) => Proposal::waits(format!("{differ}; waits: {why}")),
        };
    }
    let sources = || stores.iter().take(SOURCES_MAX);
    if !sources().any(|source| stores.iter().any(|target| is_less(source, target, tolerance * mean))) {
        return Proposal::nothing(format!("{differ}, but one leader more or less makes them no more even"));
    }
    match sources().find_map(|source| passing(pass, source, tolerance * mean)) {
        Some(why) => Proposal::waits(format!("{differ}; waits: {why}")),
        None => Proposal::stays(format!(
            "{differ}, and no transfer can change that: no region led by {} has a replica that could lead on a store that leads clearly \
             fewer, or it is hot and left to the hot scheduler",
            most.id
        )),
    }
}

/// The temporary reason, if there is one, why a leader whose transfer would make the stores more even stays for now.
fn passing(pass: &Pass, source: &StoreView, tolerated: f64) -> Option<String> {
    let (map, replicas) = (pass.map, pass.config.replicas);
    let mut led = around(&source.leaders, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id));
    led.find_map(|region| {
        let others = region.voter_stores().into_iter().filter(|id| *id != source.id);
        let targets = others.filter_map(|id| map.store(id)).filter(|target| target.may_lead());
        let targets: Vec<&StoreView> = targets.filter(|target| is_less(source, target, tolerated)).collect();
        let held = || pass.held(region).or_else(|| region.ailment(map, replicas));
        let silent = || targets.iter().find(|target| !target.is_fresh()).map(|target| choose::silent(target));
        if targets.is_empty() { None } else { held().or_else(silent) }
    })
}

/// Whether a transfer makes two stores more even, and they differ by more than the tolerance.
fn is_less(source: &StoreView, target: &StoreView, tolerated: f64) -> bool {
    let apart = source.led() - target.led();
    apart > tolerated && apart >= 1.0 / source.weight + 1.0 / target.weight
}

/// The region to transfer, and the store that takes over: the one that leads the fewest regions.
fn best<'a>(pass: &Pass<'a>, source: &'a StoreView, tolerated: f64) -> Option<(&'a RegionView, &'a StoreView)> {
    let map = pass.map;
    let regions = around(&source.leaders, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id));
    let free =
        regions.filter(|region| pass.is_free(region) && region.is_calm() && !hot::is_hot(map, pass.config, region));
    let with_target = free.filter(|region| !map.gathering.pins(region)).filter_map(|region| {
        let target = map.store(choose::next_leader(map, region, source.id)?)?;
        (target.may_lead() && is_less(source, target, tolerated)).then_some((region, target))
    });
    with_target.min_by(|(_, a), (_, b)| a.led().total_cmp(&b.led()))
}
