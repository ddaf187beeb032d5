//! Whether a server has the data that regions need on it. [`evaluate`] is a pure function of what placement's leader knows. Probes of the
//! server's process report the result, and it decides when a learner is promoted. So someone who replaces machines one after the other
//! never continues while replicas are missing that the next machine might take with it.
//!
//! A server lacks something as long as
//!
//! 1. a region has a voter on a store that this server has lost: one that is unresponsive, while another store responds under its name or
//!    at its address;
//! 2. a replica on it has not caught up, or is a learner of a region that has too few voters without it. Voters that are down count,
//!    unless the server is new: it may restart while it receives the replicas of another store;
//! 3. a region has fewer voters than it should have, and the next one goes to this server;
//! 4. it is new, and replicas of removed or leaving stores are still being rebuilt, on any store. Tools take its readiness as the signal
//!    to remove the next server. A server is new from its first start, and again from its promotion, until it has been ready.
//!
//! For a learner, 1 to 3 are replaced by: its store should have a learner of every region, and one is missing or has not caught up.
//!
//! What other servers lack otherwise does not count, and neither do moves for balance. If a report is missing that matters here, the
//! answer is "unknown": [`braid_common::readiness`] says how a process handles that.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_planner::select_store::accepts;
use braid_planner::{PlannerConfig, RegionMap, RegionView, StoreRemovalState, StoreView};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::readiness::Known;
use braid_proto::pb::{ListedMember, Readiness};
use braid_proto::text::counted;
use tokio::time::Instant;

use crate::context::LeaderCache;
use crate::state::{PlacementState, StoreRecord};
use crate::stores::liveness::LivenessTracker;
use crate::stores::overview::{StoreOverview, address};

/// How long after a process has started the leaders of its regions know whether it lacks some of their logs.
const NOTICED: Duration = Duration::from_secs(1);

/// A region with at least this many voters can lose one.
const SPARE: usize = 3;

/// A process that may have a store.
pub struct ProcessRef<'a> {
    /// The name of the process and of its store.
    pub name: &'a str,
    /// The addresses where others reach it. Empty: it has no store.
    pub peer_urls: &'a [String],
}

/// The readiness of a store whose process has no proxy, as of the last [`LeaderCache::refresh_overview`].
pub fn of_store(state: &PlacementState, leader_cache: &LeaderCache, id: StoreId, now: Instant) -> Option<Readiness> {
    let record = state.store(id).filter(|record| !leader_cache.overview.proxied.contains(&record.store.peer_addr))?;
    let process = ProcessRef { name: &record.name, peer_urls: std::slice::from_ref(&record.store.peer_addr) };
    Some(evaluate_by(&leader_cache.overview, state, leader_cache, &process, now))
}

/// Whether a process has its data, as far as the leader with this state and memory knows.
pub fn evaluate(
    state: &PlacementState,
    leader_cache: &LeaderCache,
    process: &ProcessRef<'_>,
    now: Instant,
) -> Readiness {
    if process.peer_urls.is_empty() {
        return ready(Duration::ZERO);
    }
    evaluate_by(
        &StoreOverview::of(state, &leader_cache.liveness, leader_cache.map(), now),
        state,
        leader_cache,
        process,
        now,
    )
}

fn evaluate_by(
    overview: &StoreOverview,
    state: &PlacementState,
    leader_cache: &LeaderCache,
    process: &ProcessRef<'_>,
    now: Instant,
) -> Readiness {
    let (liveness, map) = (&leader_cache.liveness, leader_cache.map());
    let stores = ServerStores::of(overview, state, process, liveness, now);
    if !state.regions_started() && stores.lost.is_empty() {
        return ready(Duration::ZERO);
    }
    if stores.own.is_empty() {
        let awaited = state.stores().any(|record| is_its(record, process) || record.name == process.name);
        return if awaited { unknown("its store has not reported yet") } else { ready(Duration::ZERO) };
    }
    if stores.own.iter().any(|id| map.store(*id).is_none_or(|store| !store.is_up())) || !overview.all_reported {
        return unknown("the placement leader is still waiting for reports from some stores");
    }
    let (config, member) = (leader_cache.dispatch.planner().config(), member_of(state, process));
    let is_new = member.is_some_and(|member| member.is_new || member.name.is_empty());
    let missing = match stores.own.iter().find(|id| config.learning.contains(id)) {
        Some(store) => match leader_cache.dispatch.complete_map() {
            Ok(_) => missing_learners(map, *store),
            Err(why) => return unknown(&format!("not all regions are known: {why}")),
        },
        None if member.is_some_and(|member| member.learner) => None,
        None => missing_data(map, config, &stores, is_new),
    };
    if let Some(why) = missing.or_else(|| if is_new { pending_rebuilds(map, config) } else { None }) {
        return Readiness { known: Known::Lacks.into(), why, from_ms: 0 };
    }
    let may_be_back = |id: &StoreId| state.store(*id).is_some_and(|record| record.removed.is_none());
    if let Some(lost) = stores.lost.iter().find(|id| may_be_back(id))
        && let Err(why) = leader_cache.dispatch.complete_map()
    {
        return unknown(&format!("{why}; if {lost} is permanently lost, run `braid admin store remove {lost}`"));
    }
    ready(oldest_report_age(map, overview, &stores, now))
}

fn unknown(why: &str) -> Readiness {
    Readiness { known: Known::Unknown.into(), why: why.to_owned(), from_ms: 0 }
}

fn ready(from: Duration) -> Readiness {
    Readiness { known: Known::Ready.into(), why: String::new(), from_ms: from.as_millis() as u32 }
}

/// Whether a store is, or was, in this process.
fn is_its(record: &StoreRecord, process: &ProcessRef<'_>) -> bool {
    process.peer_urls.iter().any(|url| address(url) == record.store.peer_addr)
}

/// The member in a process. A new one has no name on the member list yet.
fn member_of<'a>(state: &'a PlacementState, process: &ProcessRef<'_>) -> Option<&'a ListedMember> {
    let is_own = |url: &String| process.peer_urls.iter().any(|own| address(own) == address(url));
    state.member_list().members.iter().find(|member| member.peer_urls.iter().any(is_own))
}

/// What a store lacks that should have a learner of every region.
fn missing_learners(map: &RegionMap, store: StoreId) -> Option<String> {
    let has = |region: &RegionView| {
        region.reported.region.peer_on(store).is_some_and(|peer| region.is_peer_healthy(map, peer))
    };
    let missing = map.regions().filter(|region| !has(region)).count();
    (missing > 0).then(|| format!("this server has yet to receive {}", counted(missing, "region", "regions")))
}

/// Names a region that has too few voters without those on removed or leaving stores. Regions that have no quorum, or no store to move to,
/// do not count: their recovery may need the new server.
fn pending_rebuilds(map: &RegionMap, config: &PlannerConfig) -> Option<String> {
    let stays = |id: &&StoreId| map.store(**id).is_some_and(|store| store.removal == StoreRemovalState::None);
    let is_pending = |region: &&RegionView| {
        let voters = region.voter_stores();
        // A store that is receiving replicas has their space reserved already.
        let has_space =
            |store: &StoreView| store.receiving > 0 || store.has_space(region.reported.bytes, config.space_reserve);
        voters.iter().filter(stays).count() < config.replicas.min(voters.len())
            && region.voters().filter(|peer| region.responds(map, peer)).count() >= region.quorum()
            && map.in_service().any(|store| !voters.contains(&store.id) && has_space(store))
    };
    map.stores().filter(|store| store.removal != StoreRemovalState::None).find_map(|store| {
        let region = store.replicas.iter().filter_map(|id| map.region(*id)).find(is_pending)?.id();
        Some(format!(
            "the replicas of the removed store {} are still being rebuilt, for example that of {region}",
            store.title()
        ))
    })
}

/// The stores of a server.
#[derive(Debug, Default)]
struct ServerStores {
    /// The store in its process now.
    own: Vec<StoreId>,
    /// The stores that it had before and has lost, as far as placement knows.
    lost: Vec<StoreId>,
}

impl ServerStores {
    fn of(
        overview: &StoreOverview,
        state: &PlacementState,
        process: &ProcessRef<'_>,
        liveness: &LivenessTracker,
        now: Instant,
    ) -> Self {
        let speaks = |id: &StoreId| liveness.is_heartbeating(*id, now);
        let mut its: BTreeSet<StoreId> =
            process.peer_urls.iter().flat_map(|url| overview.at(address(url))).copied().collect();
        // Only one process can listen at an address. So all stores heard there before the last one have ended, however recently that was.
        let own = its.iter().copied().filter(speaks).max_by_key(|id| (liveness.last_seen_at(*id), *id));
        if let Some(record) = own.and_then(|own| state.store(own)) {
            its.extend(overview.named(&record.name).iter().copied().filter(|id| !speaks(id)));
        }
        Self { lost: its.into_iter().filter(|id| Some(*id) != own).collect(), own: Vec::from_iter(own) }
    }
}

/// The age of the oldest report from which it is known that the replicas here have caught up.
fn oldest_report_age(map: &RegionMap, overview: &StoreOverview, stores: &ServerStores, now: Instant) -> Duration {
    // Regions without keys have no data that could be missing.
    if map.index().by_keys.last().is_none_or(|(keys, _)| *keys == 0) {
        return Duration::ZERO;
    }
    let heard = overview.leaders_heard.iter().find(|(_, id)| !stores.own.contains(id));
    heard.map_or(Duration::ZERO, |&(at, _)| now.saturating_duration_since(at) + NOTICED)
}

/// What a server lacks, as a text; `None`: nothing.
fn missing_data(map: &RegionMap, config: &PlannerConfig, stores: &ServerStores, is_new: bool) -> Option<String> {
    let held = |ids: &[StoreId]| ids.iter().filter_map(|id| map.store(*id)).collect::<Vec<&StoreView>>();
    let lost = held(&stores.lost).into_iter().flat_map(|store| &store.replicas).filter_map(|id| map.region(*id));
    let lost: Vec<&RegionView> =
        lost.filter(|region| region.voter_stores().iter().any(|id| stores.lost.contains(id))).collect();
    if let Some(first) = lost.first() {
        let waits = waits(config, first, stores).map(|why| format!(": {why}")).unwrap_or_default();
        return Some(format!("this server has lost its replicas of {}, which are being rebuilt{waits}", named(&lost)));
    }
    let ill =
        |store: &StoreView| -> Vec<RegionId> { store.replicas.intersection(&map.index().unhealthy).copied().collect() };
    let here = held(&stores.own).into_iter().flat_map(|store| ill(store).into_iter().map(|id| (id, store.id)));
    let here = here.filter_map(|(id, store)| Some((map.region(id)?, store)));
    let behind: Vec<&RegionView> = here
        .filter(|(region, store)| is_behind(map, config, region, *store, is_new))
        .map(|(region, _)| region)
        .collect();
    if !behind.is_empty() {
        return Some(format!("this server is still receiving its replicas of {}", named(&behind)));
    }
    let due = due(map, config, &stores.own);
    due.first().map(|first| {
        let takes = held(&stores.own).into_iter().try_for_each(|store| accepts(store, first.reported.bytes, config));
        let waits = takes.err().map(|why| format!(": {why}")).unwrap_or_default();
        format!("this server has yet to receive replicas of {}{waits}", named(&due))
    })
}

/// `r7 and 3 other regions`.
fn named(regions: &[&RegionView]) -> String {
    let first = regions.first().map(|region| region.id()).unwrap_or_default();
    match regions.len() {
        0 | 1 => first.to_string(),
        2 => format!("{first} and another region"),
        count => format!("{first} and {} other regions", count - 1),
    }
}

/// Why a lost replica is not rebuilt yet, if that has to wait, or needs a decision.
fn waits(config: &PlannerConfig, region: &RegionView, stores: &ServerStores) -> Option<String> {
    let mut voters = region.voter_stores();
    voters.retain(|id| !stores.lost.contains(id));
    voters.extend(stores.own.first());
    config.replaced_stores.may_vote(region, &voters).err()
}

/// Whether the replica on `store` lacks data that its region needs there.
fn is_behind(map: &RegionMap, config: &PlannerConfig, region: &RegionView, store: StoreId, is_new: bool) -> bool {
    let Some(peer) = region.reported.region.peer_on(store) else { return false };
    if peer.learner {
        let voters = if is_new { region.healthy_voters(map) } else { region.voters().count() };
        return voters < config.replicas;
    }
    let id = PeerId(peer.id);
    let is_led = map.store(region.leader_store()).is_some_and(StoreView::is_up);
    is_led
        && region.reported.keys > 0
        && (region.reported.catching_up.contains(&id) || region.reported.down.contains(&id))
}

/// The regions with too few voters whose next one goes to one of these stores.
fn due<'a>(map: &'a RegionMap, config: &PlannerConfig, own: &[StoreId]) -> Vec<&'a RegionView> {
    let index = map.index();
    let few = index.by_voters.range(..config.replicas).map(|(_, ids)| ids);
    let largest = index.by_bytes.last().map_or(0, |(bytes, _)| *bytes);
    let roomy = || map.in_service().filter(|store| store.has_space(largest, config.space_reserve));
    // If every region has a choice of stores, only operators decide. All regions may lack a voter, but few have an operator.
    let ids: Vec<&RegionId> = match few.clone().next().is_some() && roomy().nth(config.replicas).is_some() {
        true => few.flat_map(|ids| ids.intersection(&index.moving)).collect(),
        false => few.flatten().collect(),
    };
    ids.into_iter().filter_map(|id| map.region(*id)).filter(|region| is_due(map, config, region, own)).collect()
}

/// Whether the next voter of a region with too few goes to one of these stores: because an operator brings it there, or because no other
/// store is left.
fn is_due(map: &RegionMap, config: &PlannerConfig, region: &RegionView, own: &[StoreId]) -> bool {
    // A late heartbeat does not matter, because the store still gets its replicas.
    let is_open = |store: &&StoreView| {
        let votes = region.reported.region.peer_on(store.id).is_some_and(|peer| !peer.learner);
        !votes && store.is_in_service()
    };
    let has_space = |store: &&StoreView| store.has_space(region.reported.bytes, config.space_reserve);
    if region.voter_stores().iter().any(|id| own.contains(id)) {
        return false;
    }
    let wished = |id: &StoreId| region.goal.as_ref().is_some_and(|goal| goal.stores.contains(id));
    let missing = config.replicas - region.voters().count();
    let mut open: Vec<StoreId> =
        map.stores().filter(is_open).filter(has_space).take(missing + 1).map(|store| store.id).collect();
    // A region with so few voters cannot lose one. Then a store without space counts as well.
    if open.is_empty() && region.voters().count() < SPARE {
        open = map.stores().filter(is_open).take(missing + 1).map(|store| store.id).collect();
    }
    own.iter().any(|id| wished(id) || (open.contains(id) && open.len() <= missing))
}

#[cfg(test)]
mod tests;
