//! Stores: the list, their settings, and removing them.

use std::collections::HashMap;

use braid_control::admin::EVICT_LABEL;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    DrainProgress, RemoveStore, SetStore, StoreRemoveRequest, StoreSetRequest, StoreState, StoredDrain,
};
use braid_planner::map::WEIGHT_MIN;
use braid_planner::{SchedulerKind, StoreView};
use braid_proto::id::{StoreId, Term};
use braid_proto::length_limits::{LABEL_BYTES_MAX, LABELS_MAX};
use braid_proto::text::counted;
use tokio::time::Instant;

use crate::context::event_log::admin_changes;
use crate::context::{AdminFailure, LeaderCache, PlacementContext, not_committed};
use crate::membership;
use crate::regions::dispatch::RemovalBlocker;
use crate::regions::texts::{self, drain_waits};
use crate::state::StoreRecord;

/// The largest weight: such a store gets a thousand times as much as one of weight 1.
const WEIGHT_MAX: f64 = 1_000.0;

/// Every store that ever joined.
pub fn list(context: &PlacementContext, term: Term) -> Vec<StoreState> {
    context.resync(term);
    let records: Vec<StoreRecord> = context.replica.read(|state| state.stores().cloned().collect());
    let leader_cache = context.leader_cache(term);
    let unknown = leader_cache.dispatch.complete_map().err().unwrap_or_default();
    let mut listed: Vec<StoreState> =
        records.into_iter().map(|record| state(&leader_cache, record, &unknown)).collect();
    // `Gate::Since0_8`: proxies and commands of 0.7.0 know only this label, and such commands also run after the rise.
    for state in listed.iter_mut().filter(|state| state.evicts_leaders == Some(true)) {
        state.store.get_or_insert_default().labels.insert(EVICT_LABEL.0.to_owned(), EVICT_LABEL.1.to_owned());
    }
    listed
}

/// `unknown`: why there may be regions that depend on a store, but are not known.
fn state(leader_cache: &LeaderCache, record: StoreRecord, unknown: &str) -> StoreState {
    let (id, now, now_ms) = (StoreId(record.store.id), Instant::now(), leader_cache.dispatch.now_ms());
    let seen = leader_cache.map().store(id);
    let held = seen.map(|seen| seen.held).unwrap_or_default();
    let left = seen.map_or(0, StoreView::counted_on) as u32;
    let planner = leader_cache.dispatch.planner();
    let load = seen.map(StoreView::load).unwrap_or_default();
    let moves = || !planner.propose(SchedulerKind::Drain, now_ms).plans.is_empty();
    let goes_on =
        || seen.is_some_and(|seen| seen.planned != seen.held) || (!planner.is_paused(SchedulerKind::Drain) && moves());
    let drain = record.drain.filter(|_| record.removed.is_none()).map(|drain| DrainProgress {
        seconds: now_ms.saturating_sub(drain.since_ms) / 1_000,
        replicas_at_start: drain.replicas as u32,
        replicas_left: left.max((!unknown.is_empty()).into()),
        leaders_left: held.leaders as u32,
        waits_for: drain_waits(&leader_cache.dispatch, id),
        seconds_left: planner.seconds_for(held.bytes, now_ms).filter(|_| goes_on()).unwrap_or(0),
    });
    StoreState {
        store: Some(record.as_seen()),
        evicts_leaders: Some(record.evicts_leaders),
        stats: leader_cache.liveness.stats(id),
        state: match seen {
            _ if record.removed.is_some() => "removed",
            Some(seen) if seen.is_unreachable => "unreachable",
            _ => leader_cache.liveness.state(id, now),
        }
        .to_owned(),
        seconds_since_heartbeat: leader_cache.liveness.unresponsive_across_terms(id, now).as_secs(),
        weight: seen.map_or(record.weight, |seen| seen.data_weight),
        drain,
        replicas: held.replicas as u32,
        // The last reports of an unresponsive store stay until other leaders report, which takes a quorum.
        leaders: if leader_cache.liveness.is_up(id, now) { held.leaders as u32 } else { 0 },
        bytes: held.reported_bytes,
        ops_per_second: load.ops,
        written_per_second: load.written,
        receiving: seen.map_or(0, |seen| seen.receiving as u32),
        sending: seen.map_or(0, |seen| seen.sending as u32),
        name: record.name,
        unknown: unknown.to_owned(),
        location: seen.iter().flat_map(|seen| seen.labels.clone()).collect(),
        unreachable_stores: leader_cache.liveness.links(id).iter().map(|link| link.store_id).collect(),
        pace: Some(leader_cache.liveness.pace(id)),
    }
}

pub async fn set(context: &PlacementContext, term: Term, request: StoreSetRequest) -> Result<(), AdminFailure> {
    let id = StoreId(request.store_id);
    let turn = context.lock_changes().await?;
    let record = known(context, id)?;
    check_labels(&record, &request)?;
    if let Some(weight) = request.weight
        && !(WEIGHT_MIN..=WEIGHT_MAX).contains(&weight)
    {
        return Err(format!(
            "invalid weight {weight}: expected {WEIGHT_MIN} to {WEIGHT_MAX}; drain a store to empty it"
        ));
    }
    context.resync(term);
    let mut begun = None;
    if request.drain == Some(true) && record.drain.is_none() {
        begun = Some(begin_drain(context, term, id, &[])?);
    }
    let StoreSetRequest { store_id, mut labels, weight, drain, evict_leaders } = request;
    let evict_leaders = evict_leaders.or(take_eviction(&mut labels, &record));
    let set = SetStore { store_id, labels, weight, drain, begun, evict_leaders, kernel: 0 };
    context.commit_locked(turn, term, Op::SetStore(set.clone())).await.map_err(not_committed)?;
    // A command may repeat a drain, only to follow it.
    let drain = drain.filter(|drain| *drain != record.drain.is_some());
    admin_changes::store_set(&context.event_log, term, &record.name, &SetStore { drain, ..set });
    context.resync(term);
    Ok(())
}

/// Whether the `labels` of a request start or stop an eviction. Any other value under that name is an ordinary label, and replaces an
/// eviction as it would replace a label. `Gate::Since0_8`: commands of 0.7.0 send only this label, and those of 0.8 send it beside the field.
fn take_eviction(labels: &mut HashMap<String, String>, record: &StoreRecord) -> Option<bool> {
    let value = labels.get(EVICT_LABEL.0)?;
    let starts = value == EVICT_LABEL.1;
    if starts || (value.is_empty() && !record.labels().contains_key(EVICT_LABEL.0)) {
        labels.remove(EVICT_LABEL.0);
        return Some(starts);
    }
    record.evicts_leaders.then_some(false)
}

/// The store's record, if it has joined and is not removed.
fn known(context: &PlacementContext, id: StoreId) -> Result<StoreRecord, AdminFailure> {
    let record = context
        .record(id)
        .ok_or_else(|| format!("there is no store {id}; `braid admin store list` shows the stores"))?;
    match &record.removed {
        Some(why) => Err(format!("{id} has been removed: {why}")),
        None => Ok(record),
    }
}

fn check_labels(record: &StoreRecord, request: &StoreSetRequest) -> Result<(), AdminFailure> {
    if request.labels.keys().any(String::is_empty) {
        return Err("a label needs a name: NAME=VALUE".to_owned());
    }
    let is_possible = |(name, value): &(&String, &String)| {
        // Stores may have brought others from their own configuration, and these can be removed.
        let is_there = record.store.labels.contains_key(*name) || record.set_labels.contains_key(*name);
        let is_good = |text: &String| text.len() <= LABEL_BYTES_MAX && !text.contains(['=', ',', '\n']);
        (is_good(name) && is_good(value)) || (is_there && value.is_empty())
    };
    if let Some((name, value)) = request.labels.iter().find(|label| !is_possible(label)) {
        return Err(format!(
            "label {name}={value} is invalid: no '=', ',' or line break in names and values, and at most {LABEL_BYTES_MAX} bytes for each"
        ));
    }
    let mut names: std::collections::BTreeSet<&String> = record.set_labels.keys().collect();
    names.extend(request.labels.keys());
    match names.len() > LABELS_MAX {
        true => Err(format!("the store would have {} labels; the maximum is {LABELS_MAX}", names.len())),
        false => Ok(()),
    }
}

/// Fails as [`set`] would if it began to drain the stores `ids` one after the other.
pub fn check_drains(context: &PlacementContext, term: Term, ids: &[StoreId]) -> Result<(), AdminFailure> {
    for (at, id) in ids.iter().enumerate() {
        if known(context, *id)?.drain.is_none() {
            begin_drain(context, term, *id, &ids[..at])?;
        }
    }
    Ok(())
}

/// What a store has when its drain starts. Fails if there are not enough other stores for its replicas, without those in `also_drained`.
fn begin_drain(
    context: &PlacementContext,
    term: Term,
    id: StoreId,
    also_drained: &[StoreId],
) -> Result<StoredDrain, AdminFailure> {
    let leader_cache = context.leader_cache(term);
    leader_cache.dispatch.ready()?;
    let (map, replicas) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let others = map.stores().filter(|other| other.id != id && !other.draining && other.may_come_back());
    let (others, store) = (others.filter(|other| !also_drained.contains(&other.id)).count(), map.store(id));
    let held = store.map_or((0, 0), |store| (store.replicas.len() as u64, store.leaders.len() as u64));
    if others < replicas && held.0 > 0 {
        return Err(format!(
            "without {} there are {others} stores for {replicas} replicas of each region: add a store first, or lower `replicas`",
            map.title(id)
        ));
    }
    Ok(StoredDrain { since_ms: leader_cache.dispatch.now_ms(), replicas: held.0, leaders: held.1 })
}

/// Removes a store for good.
pub async fn remove(context: &PlacementContext, term: Term, request: StoreRemoveRequest) -> Result<(), AdminFailure> {
    let id = StoreId(request.store_id);
    let turn = context.lock_changes().await?;
    context.resync(term);
    check_removal(context, term, id, request.force)?;
    let why = "an administrator removed it".to_owned();
    let remove = Op::RemoveStore(RemoveStore { store_id: id.0, why });
    context.commit_locked(turn, term, remove).await.map_err(not_committed)?;
    tracing::warn!(store = %id, force = request.force, "store removed permanently");
    context.resync(term);
    Ok(())
}

/// Fails if [`remove`] must not remove the store.
pub fn check_removal(context: &PlacementContext, term: Term, id: StoreId, force: bool) -> Result<(), AdminFailure> {
    known(context, id)?;
    let gone = context.replica.read(membership::leave::leaving_stores);
    let leader_cache = context.leader_cache(term);
    leader_cache.dispatch.ready()?;
    let Some(store) = leader_cache.map().store(id) else { return Ok(()) };
    let held = store.counted_on();
    if leader_cache.liveness.is_up(id, Instant::now()) && held > 0 {
        return Err(format!(
            "{id} is up and holds {}: empty it first with `braid admin store drain {id}`, or stop its process to remove it without draining",
            counted(held, "replica", "replicas")
        ));
    }
    match leader_cache.dispatch.can_lose(id, &gone) {
        Ok(()) => Ok(()),
        Err(_) if force => Ok(()),
        Err(RemovalBlocker::By(lost)) => Err(format!(
            "{} would have no quorum of healthy voters without {id}: restart their other stores, or wait until their replicas have caught \
             up and have moved off stores that are removed or leaving; --force loses any data that only {id} holds",
            texts::regions_named(lost.iter().copied())
        )),
        Err(RemovalBlocker::Unknown(why)) => {
            Err(format!("{why}; {id} may be the last that holds them, and --force loses any data that only {id} holds"))
        }
    }
}
