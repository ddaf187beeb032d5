//! Reads the [history cursors](crate::stores::history_cursors) from the stores, for automatic compaction and for `health`.
//!
//! The read is linearizable, like a client's: it takes a bound from the sequencer, and then reads page by page at that revision from the
//! leaders of the regions. It goes to the stores' peer ports, so it needs no user.

use std::time::Duration;

use braid_planner::settings::HISTORY_CURSORS;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{ReadRequest, Region, RegionRequest, region_request, region_response};
use braid_proto::quota::key_range;
use braid_world::backoff::Backoff;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::context::{LeaderCache, PlacementContext};
use crate::stores::history_cursors::{CursorReport, Cursors};

/// Keys in the first page. A mistyped prefix may have the largest values, and this many of those fit into a response.
const FIRST_PAGE_KEYS: i64 = 32;
const PAGE_KEYS_MAX: i64 = 4_096;
/// Pages grow while they are smaller than this, and shrink otherwise.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a page is repeated. That covers a split or a transfer of leadership.
const RETRIES_MAX: u32 = 4;
const RETRY_PAUSE: Backoff = Backoff::from_millis(100, 100 << RETRIES_MAX);
/// The pause between two reads for `health`. It grows while reads fail.
const REPORT_PAUSE: Backoff = Backoff::from_millis(1_000, 8_000);
/// After a long read, the pause is this many times as long as the read.
const REST_FACTOR: u32 = 10;

/// The prefix of the cursors, if one is set. It comes from the replicated state, because a new leader's schedulers start with defaults.
pub fn prefix(context: &PlacementContext) -> Option<String> {
    context.replica.read(|state| state.scheduling().settings.get(HISTORY_CURSORS).cloned())
}

/// A store for which cursors give way, because it has replicas and is short of space.
pub fn short_store(leader_cache: &LeaderCache) -> Option<StoreId> {
    let mut holding = leader_cache.map().stores().filter(|store| store.is_up() && !store.replicas.is_empty());
    holding.find(|store| store.full || leader_cache.is_short_of_space(store.id)).map(|store| store.id)
}

/// The highest revision up to `wanted` at which the cursors allow a compaction now.
///
/// # Errors
/// Why the cursors cannot be read. Nothing may be compacted then.
pub async fn allowed_boundary(context: &PlacementContext, term: Term, wanted: i64) -> Result<i64, String> {
    let Some(prefix) = prefix(context) else { return Ok(wanted) };
    let short = short_store(&context.leader_cache(term));
    if let Some(store) = short {
        tracing::warn!(%store, revision = wanted, "compacting regardless of history cursors: a store is short of space");
        return Ok(wanted);
    }
    let cursors = read(context, term, &prefix).await?;
    Ok(cursors.limit().map_or(wanted, |limit| limit.min(wanted)))
}

/// Keeps [`LeaderCache::cursors`] current for as long as it is polled. Compactions never rely on that report.
pub async fn keep_reported(context: &PlacementContext, term: Term) {
    let mut failures = 0_u32;
    loop {
        let began = Instant::now();
        // The stores of a closed cluster may have only a part of the keys.
        let report = match prefix(context).filter(|_| !context.replica.read(|state| state.is_closed())) {
            Some(prefix) => Some(CursorReport { cursors: read(context, term, &prefix).await, prefix }),
            None => None,
        };
        let has_failed = report.as_ref().is_some_and(|report| report.cursors.is_err());
        context.leader_cache(term).cursors = report;
        failures = if has_failed { failures.saturating_add(1) } else { 0 };
        let rest = if has_failed { Duration::ZERO } else { began.elapsed() * REST_FACTOR };
        sleep(REPORT_PAUSE.after(failures).max(rest)).await;
    }
}

/// Sees every cursor whose put was acknowledged before the call.
async fn read(context: &PlacementContext, term: Term, prefix: &str) -> Result<Cursors, String> {
    let compacted = context.replica.read(|state| state.marks().boundary());
    let bound = context.sequencer.read_revision().await;
    if bound.refusal.is_some() {
        return Err("placement assigns no revisions at the moment".to_owned());
    }
    let mut cursors = Cursors::new(compacted, bound.base);
    let (mut keys, mut limit, mut retries) = (key_range(prefix.as_bytes()), FIRST_PAGE_KEYS, 0);
    while !keys.is_empty() {
        match read_page(context, term, &keys, limit, cursors.newest).await {
            Ok((kvs, next_key)) => {
                kvs.iter().for_each(|kv| cursors.add(kv));
                let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
                limit = if bytes < PAGE_BYTES { PAGE_KEYS_MAX.min(2 * limit) } else { (limit / 2).max(1) };
                (keys.start, retries) = (next_key, 0);
            }
            Err(why) if retries == RETRIES_MAX => return Err(why),
            Err(_) => {
                sleep(RETRY_PAUSE.after(retries)).await;
                // The page may have been too large.
                (limit, retries) = (1, retries + 1);
            }
        }
    }
    Ok(cursors)
}

/// The first of `keys` in one region at the revision `read_at`, and the internal key at which the next page starts.
async fn read_page(
    context: &PlacementContext,
    term: Term,
    keys: &KeyRange,
    limit: i64,
    read_at: i64,
) -> Result<(Vec<KeyValue>, Bytes), String> {
    let (region, leader) = route(context, term, &keys.start).ok_or("their region has not been reported")?;
    let id = RegionId(region.id);
    let store = context.record(leader).ok_or_else(|| format!("{id} has no leader"))?.as_seen();
    // Both ends are within the prefix or at its end, so both are a tag and an etcd key.
    let part = keys.intersect(&region.range());
    let range =
        RangeRequest { key: part.start.slice(1..), range_end: part.end.slice(1..), limit, ..Default::default() };
    let request = RegionRequest {
        region_id: region.id,
        epoch: region.epoch,
        timeout_ms: plus_round_trips(PAGE_TIMEOUT).as_millis() as u32,
        op: Some(region_request::Op::Read(ReadRequest { range: Some(range), read_at, ..Default::default() })),
        ..Default::default()
    };
    let response = context.orders.query_replica(&store, context.cluster_id, request).await;
    match response.map_err(|error| error.to_string())?.result {
        Some(region_response::Result::Range(page)) => {
            let last = page.kvs.last().filter(|_| page.more);
            let next_key = last.map_or(part.end, |last| KeyRange::single(user_key(&last.key)).end);
            Ok((page.kvs, next_key))
        }
        Some(region_response::Result::Error(error)) => Err(format!("{id} returned {}", error.message)),
        _ => Err(format!("{leader} is busy, or no longer leads {id}")),
    }
}

/// The region that has the internal `key`, and its leader's store.
fn route(context: &PlacementContext, term: Term, key: &[u8]) -> Option<(Region, StoreId)> {
    let leader_cache = context.leader_cache(term);
    let region = leader_cache.map().at(key)?;
    Some((region.reported.region.clone(), region.leader_store()))
}
