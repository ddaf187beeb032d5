//! Compares the replicas of all regions in the background, while this member leads.
//!
//! 1. When a pass is due ([`schedule`]), the pass goes through the keys in order. Its place is a key, so splits and merges make it
//!    miss nothing.
//!    The next leader continues from there ([`crate::context::event_log`]).
//! 2. Regions are compared in small pieces ([`compare`]), at a limited rate that lets the pass end within its period ([`throttle`]).
//! 3. Keys with a difference are compared again regularly, until all of their replicas agree. Until then, schedulers leave their regions
//!    alone.
//!
//! Nothing is repaired, and unlike in etcd no alarm is raised: one bad replica must not stop the writes of all regions.

use std::time::Duration;

use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::key::{KeyRange, prefix_end};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{CheckPass, ClusterEvent, ReplicaCheck, ReplicaDifference};
use braid_world::world;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use metrics::gauge;
use tokio::time::sleep;

use crate::context::PlacementContext;
use crate::context::event_log::{DIFFERENCES_MAX, event};
use crate::regions::replica_check::schedule::CheckTriggers;

mod compare;
pub mod findings;
pub mod on_request;
pub mod schedule;
pub mod service;
mod throttle;

use compare::ReplicaComparer;

/// How often the schedule is consulted.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause before keys with a difference are compared again.
const RECHECK: Duration = Duration::from_secs(60);
/// Regions that are compared at the same time: one for every three stores, and at most this many.
const REGIONS_AT_ONCE_MAX: usize = 64;
/// Keys are cut to this length before they are remembered.
const KEY_BYTES_MAX: usize = 1_024;

/// Compares replicas for as long as it is polled.
pub async fn run(context: &PlacementContext, term: Term) {
    let comparer = ReplicaComparer::new(context, term);
    tokio::join!(make_passes(&comparer), recheck(&comparer), keep_gauges(context));
}

/// What `health` says about passes.
pub fn summary(context: &PlacementContext) -> ReplicaCheck {
    let (check, is_off) = (context.event_log.check(), context.setup.replica_check.is_off());
    ReplicaCheck {
        is_off,
        is_running: check.running.is_some() && !is_off,
        full_pass_ended_ms: check.full_pass_ended_ms,
        skipped_regions: check.last.map_or(0, |pass| pass.skipped_regions),
    }
}

async fn make_passes(comparer: &ReplicaComparer<'_>) {
    let (event_log, schedule) = (&comparer.context.event_log, comparer.context.setup.replica_check);
    while !schedule.is_off() {
        sleep(TICK).await;
        let (check, now_ms) = (event_log.check(), world::unix_ms());
        let occasions = CheckTriggers {
            opened_ms: comparer.context.config.opened_ms,
            started_ms: event_log.last(Kind::StoreRestarted).map(|event| event.at_ms),
            compacted_ms: event_log.last(Kind::Compaction).map(|event| event.at_ms),
        };
        let is_due = check.running.is_some() || schedule.is_due(check.last.as_ref(), occasions, now_ms);
        if is_due && comparer.may_compare() {
            let repeats = check.last.filter(|last| last.skipped_regions > 0).map_or(0, |last| last.repeats + 1);
            let new = CheckPass { began_ms: now_ms, repeats, ..Default::default() };
            make_pass(comparer, check.running.unwrap_or(new)).await;
        }
    }
}

async fn make_pass(comparer: &ReplicaComparer<'_>, mut pass: CheckPass) {
    let (context, term) = (comparer.context, comparer.term);
    let at_once = (context.stores().len() / 3).clamp(1, REGIONS_AT_ONCE_MAX);
    let (mut next, mut under_way) = (Some(pass.next_key.clone()), FuturesOrdered::new());
    // The pace counts from here: time without a leader says nothing about the rate that the data needs.
    let (resumed_ms, done_before) = (world::unix_ms(), pass.regions);
    loop {
        context.event_log.change_check(term, |check| check.running = Some(pass.clone()));
        if let Some(period) = context.setup.replica_check.interval {
            let used = Duration::from_millis(world::unix_ms().saturating_sub(resumed_ms)).div_duration_f64(period);
            let regions = context.leader_cache(term).map().regions().len().max(1);
            comparer.pace.lock().note_progress(used, ((pass.regions - done_before) as f64 / regions as f64).min(1.0));
        }
        while under_way.len() < at_once
            && let Some(start) = next.take()
        {
            let keys = comparer.first_part(&KeyRange { start, end: Bytes::new() });
            next = Some(keys.end.clone()).filter(|end| !end.is_empty());
            under_way.push_back(async move { (shortened(&keys.end), comparer.compare(keys).await) });
        }
        let Some((end, outcome)) = under_way.next().await else { break };
        pass.next_key = end;
        pass.regions += 1;
        let is_forgotten =
            !outcome.differences.is_empty() && context.event_log.check().differences.len() == DIFFERENCES_MAX;
        pass.skipped_regions += u64::from(outcome.is_partial || is_forgotten);
        outcome.differences.into_iter().for_each(|difference| report(context, term, difference, outcome.is_partial));
    }
    comparer.pace.lock().note_progress(0.0, 0.0);
    end_pass(context, term, CheckPass { ended_ms: world::unix_ms(), ..pass });
}

fn end_pass(context: &PlacementContext, term: Term, pass: CheckPass) {
    let (seconds, regions) = (pass.ended_ms.saturating_sub(pass.began_ms) / 1_000, pass.regions);
    let text = match pass.skipped_regions {
        0 => format!("the replicas of all regions were compared in {seconds} s"),
        skipped => format!("replicas were compared in {seconds} s, but not all in {skipped} of {regions} regions"),
    };
    tracing::info!("{text}");
    context.event_log.change_check(term, |check| {
        if pass.skipped_regions == 0 {
            check.full_pass_ended_ms = pass.ended_ms;
        }
        (check.running, check.last) = (None, Some(pass));
    });
    context.event_log.record(event(term, Kind::ReplicasCompared), || text);
}

/// Remembers a difference, and announces it if it is new.
fn report(context: &PlacementContext, term: Term, difference: ReplicaDifference, is_partial: bool) {
    let is_news =
        context.event_log.change_check(term, |check| remember(&mut check.differences, &difference, is_partial));
    // At once, because a move in progress may be about to delete the only correct replica.
    let differences = context.event_log.check().differences;
    context.leader_cache(term).dispatch.set_differences(&differences);
    if !is_news {
        return;
    }
    let ReplicaDifference { region_id, stores, .. } = difference;
    let name = |id: StoreId| id.with_name(&context.record(id).map(|record| record.name).unwrap_or_default());
    let names: Vec<String> = stores.iter().copied().map(StoreId).map(name).collect();
    let text = format!("the replicas of {} differ, on {}", RegionId(region_id), names.join(", "));
    tracing::error!("{text}");
    let store_id = if let [only] = stores[..] { only } else { 0 };
    context.event_log.record(ClusterEvent { region_id, store_id, ..event(term, Kind::ReplicasDiffer) }, || text);
}

/// Adds `found` to `known`, which has one entry for each region. Keys in doubt never become fewer. Returns whether it was news.
fn remember(known: &mut Vec<ReplicaDifference>, found: &ReplicaDifference, is_partial: bool) -> bool {
    let end = if found.end.len() > KEY_BYTES_MAX { prefix_end(&shortened(&found.end)) } else { found.end.clone() };
    let found = ReplicaDifference { start: shortened(&found.start), end, ..found.clone() };
    let Some(same) = known.iter_mut().find(|known| known.region_id == found.region_id) else {
        known.push(found);
        known.truncate(DIFFERENCES_MAX);
        return true;
    };
    let is_unbounded = same.end.is_empty() || found.end.is_empty();
    same.start = found.start.min(same.start.clone());
    same.end = if is_unbounded { Bytes::new() } else { found.end.max(same.end.clone()) };
    // Without all replicas, a good one may be blamed too.
    let is_news = !is_partial && same.stores != found.stores;
    if is_news {
        same.stores = found.stores;
    }
    is_news
}

fn shortened(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

/// Forgets differences that are gone, usually because the bad replica was replaced.
async fn recheck(comparer: &ReplicaComparer<'_>) {
    let (context, term) = (comparer.context, comparer.term);
    loop {
        sleep(context.setup.replica_check.interval.unwrap_or(RECHECK).clamp(TICK, RECHECK)).await;
        for known in context.event_log.check().differences {
            let outcome = comparer.compare(KeyRange { start: known.start.clone(), end: known.end.clone() }).await;
            if !outcome.is_partial && outcome.differences.iter().all(|found| found.region_id != known.region_id) {
                tracing::info!(region = %RegionId(known.region_id), "the replicas of a region no longer differ");
                context.event_log.change_check(term, |check| check.differences.retain(|other| *other != known));
            }
            outcome
                .differences
                .into_iter()
                .for_each(|difference| report(context, term, difference, outcome.is_partial));
        }
        recheck_inherited(comparer).await;
    }
}

/// Compares the regions that only an earlier leader's notes name. The event log has lost their differences if all members have stopped.
async fn recheck_inherited(comparer: &ReplicaComparer<'_>) {
    let (context, term) = (comparer.context, comparer.term);
    let inherited = context.leader_cache(term).dispatch.inherited_mismatches.clone();
    for id in inherited {
        let (keys, is_complete) = {
            let leader_cache = context.leader_cache(term);
            let keys = leader_cache.map().region(id).map(|region| region.reported.region.range());
            (keys, leader_cache.dispatch.complete_map().is_ok())
        };
        let is_settled = match keys {
            None => is_complete,
            Some(keys) => {
                let outcome = comparer.compare(keys).await;
                outcome.differences.into_iter().for_each(|found| report(context, term, found, outcome.is_partial));
                !outcome.is_partial
            }
        };
        if is_settled {
            context.leader_cache(term).dispatch.inherited_mismatches.remove(&id);
        }
    }
}

/// Forgets the differences of a region whose replicas have all been found to agree on `keys`.
fn forget(context: &PlacementContext, term: Term, region: RegionId, keys: &KeyRange) {
    let is_refuted = |known: &ReplicaDifference| {
        let in_doubt = KeyRange { start: known.start.clone(), end: known.end.clone() };
        known.region_id == region.0 && in_doubt.intersect(keys) == in_doubt
    };
    if context.event_log.check().differences.iter().any(is_refuted) {
        tracing::info!(%region, "the replicas of a region no longer differ");
        context.event_log.change_check(term, |check| check.differences.retain(|known| !is_refuted(known)));
    }
}

async fn keep_gauges(context: &PlacementContext) {
    let gauges = ReplicaCheckGauges;
    loop {
        let check = context.event_log.check();
        gauges.set(check.differences.len(), check.full_pass_ended_ms);
        sleep(TICK).await;
    }
}

/// They are 0 on a member that no longer leads.
struct ReplicaCheckGauges;

impl ReplicaCheckGauges {
    fn set(&self, differing: usize, ended_ms: u64) {
        gauge!("braid_placement_regions_differing").set(differing as f64);
        gauge!("braid_placement_last_replica_check_timestamp_seconds").set((ended_ms / 1_000) as f64);
    }
}

impl Drop for ReplicaCheckGauges {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(region_id: u64, start: &str, end: &str) -> ReplicaDifference {
        ReplicaDifference { region_id, stores: vec![2], start: start.to_owned().into(), end: end.to_owned().into() }
    }

    #[test]
    fn differences_are_bounded_and_keep_all_their_keys() {
        let mut known = Vec::new();
        assert!(remember(&mut known, &difference(1, "g", ""), false));
        assert!(!remember(&mut known, &ReplicaDifference { stores: vec![1, 2], ..difference(1, "c", "k") }, true));
        assert_eq!(known, [difference(1, "c", "")]);

        let long = difference(2, &"a".repeat(5_000), &"b".repeat(5_000));
        remember(&mut known, &long, false);
        assert!(known[1].start <= long.start && known[1].end >= long.end && known[1].end.len() <= KEY_BYTES_MAX);
        (3..500).for_each(|id| _ = remember(&mut known, &difference(id, "", ""), false));
        assert_eq!(known.len(), DIFFERENCES_MAX);
    }
}
