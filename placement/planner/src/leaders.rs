//! Takes the leaders off a store that should have none, for the schedulers that empty stores.

use std::cmp::Reverse;

use super::choose;
use super::map::{RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Findings, Pass};

/// Leaders of a store checked in one pass.
const LOOKED_AT_MAX: usize = 128;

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
