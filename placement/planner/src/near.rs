//! Moves the leaders of busy regions to the store in the same process as placement's leader, as long as that leaves the stores as balanced
//! as before. Writes and linearizable reads have to ask the sequencer. In the same process that is a function call, otherwise a network
//! round trip. In a small cluster with few regions, this round trip is a third of the time of a get.
//!
//! The transfers come to an end: each gives that store one more leader, up to as many as any other store has. Leaders chosen by an
//! administrator stay, and hot regions are left to the hot scheduler.

use super::hot;
use super::map::{RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal};

/// Operations per second below which a region stays where it is.
const OPS_MIN: u64 = 10;
/// Leaders of a store checked in one pass.
const LOOKED_AT_MAX: usize = 128;

/// Proposes one transfer, if there is a useful one.
pub(super) fn propose(pass: &Pass) -> Option<Proposal> {
    let near = pass.map.beside_leader().filter(|store| store.may_lead() && store.is_fresh())?;
    let sources = pass.map.leading().filter(|source| changes_places(source, near));
    let regions = sources.filter_map(|source| busiest(pass, source, near));
    let region = regions.max_by_key(|region| (region.news.load.ops, region.id()))?;
    let why = format!(
        "{} is in the same process as placement's leader, which writes and linearizable reads have to ask",
        near.id
    );
    pass.ready(Plan::transfer(region, near.id), why).ok().map(Proposal::one)
}

/// Whether a transfer leaves the two stores at least as balanced as before.
fn changes_places(source: &StoreView, near: &StoreView) -> bool {
    let apart = source.led() - near.led();
    apart > 0.0 && 2.0 * apart >= 1.0 / source.weight + 1.0 / near.weight
}

/// The busiest region that may move and does not give `near` more load than `source` has now.
fn busiest<'a>(pass: &Pass<'a>, source: &'a StoreView, near: &StoreView) -> Option<&'a RegionView> {
    let map = pass.map;
    let fits = |region: &&RegionView| {
        let ops = region.news.load.ops;
        ops >= OPS_MIN
            && near.planned.ops + ops <= source.planned.ops
            && region.chosen_leader != Some(source.id)
            && pass.is_free(region)
            && region.is_calm()
            && region.can_lead(map, near.id)
            && !hot::is_hot(map, pass.config, region)
    };
    let led = around(&source.leaders, pass.seed()).take(LOOKED_AT_MAX).filter_map(|id| map.region(id));
    led.filter(fits).max_by_key(|region| (region.news.load.ops, region.id()))
}
