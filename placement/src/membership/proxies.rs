//! The member list that clients see.
//!
//! Clients that sync their endpoints forget those that are not in the list. So it must not shrink when a server is down or another member
//! leads placement. Therefore:
//!
//! 1. When a proxy starts for the first time, or with other addresses, placement's group records it before it appears in the list. Every
//!    later leader starts with that record.
//! 2. A proxy leaves the list when it shuts down, is removed, or has been unresponsive for [`FORGOTTEN`]. Proxies of servers never leave
//!    by themselves, because placement's group depends on these servers.
//! 3. Members that have been added but not started are in the list as well. They come from the member list
//!    (`crate::context::member_list`).
//!
//! If the group does not commit a change in time, the response also contains what this leader has in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_control::pb::ProxyListed;
use braid_control::pb::placement_command::Op;
use braid_planner::RegionView;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::error;
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::readiness::Known;
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{
    ClusterEvent, EtcdError, FullStore, ListedMember, MemberList, Peer, ProxyHeartbeatRequest, ProxyHeartbeatResponse,
    ProxyMember, Store, StoresSize,
};
use tokio::time::Instant;
use tonic::Code;

use crate::context::event_log::event;
use crate::context::{LeaderCache, PlacementContext};
use crate::membership::change;
use crate::membership::readiness::{self, ProcessRef};
use crate::quotas;
use crate::state::{PROXIES_KEPT_MAX, PlacementState};
use crate::stores::liveness::{LivenessTracker, PROXY_DOWN, member};

/// A proxy that has been unresponsive for this long leaves the list, unless a member of placement's group is in the same process: it was
/// stopped for good without being removed. If it does return, its first heartbeat lists it again.
pub const FORGOTTEN: Duration = Duration::from_secs(10 * 60);
/// How many full stores a heartbeat's response contains: one alarm for each server of a small cluster, and enough of a large one.
const FULL_MAX: usize = 64;
/// How long a heartbeat waits for placement's group to record something.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a transfer of leadership that cannot start yet is retried. A new leader may not have heard from every member, and changes of
/// the group end. Shorter than proxies wait for a response.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Takes a proxy's heartbeat in `term`. The caller adds the header to the response, and the information about placement's group.
pub async fn on_heartbeat(
    context: &PlacementContext,
    term: Term,
    beat: ProxyHeartbeatRequest,
) -> ProxyHeartbeatResponse {
    context.event_log.record_backup(term, &beat);
    let myself = member(&beat);
    let is_removed = context.replica.read(|state| is_off_member_list(state.member_list(), &myself));
    if beat.has_stopped {
        let stopped = ClusterEvent { member_id: beat.member_id, ..event(term, Kind::ProxyStopped) };
        context.event_log.record(stopped, || format!("proxy {} was stopped", beat.name));
    } else if !is_removed && is_news(context, &myself) {
        list(context, term, myself, false).await;
    }
    let not_led = match beat.lead_member {
        0 => None,
        id => move_leader(context, term, id).await.err(),
    };
    let gone = {
        let (members, mut leader_cache, now) = (context.members(), context.leader_cache(term), Instant::now());
        if !is_removed {
            leader_cache.liveness.on_proxy_heartbeat(&beat, now);
        }
        context.replica.read(|state| {
            let may_go = |proxy: &&ProxyMember| members.iter().all(|member| member.id != proxy.member_id);
            forgotten(state.proxies().filter(may_go), &leader_cache.liveness, now).cloned()
        })
    };
    // One at a time is enough: the next heartbeat handles the next one.
    if let Some(gone) = gone {
        tracing::info!(name = gone.name, "removing a stopped proxy from the member list");
        list(context, term, gone, true).await;
    }
    let process = ProcessRef { name: &beat.name, peer_urls: &beat.peer_urls };
    let new = context.replica.read(|state| state.listed_member(beat.member_id).filter(|member| member.is_new).cloned());
    let response = respond(context, term, &process);
    let is_ready = response.readiness.as_ref().is_some_and(|readiness| readiness.known() == Known::Ready);
    if let Some(new) = new.filter(|_| is_ready) {
        let marked =
            tokio::time::timeout(plus_round_trips(COMMIT_TIMEOUT), change::mark_ready(context, term, &new)).await;
        if !matches!(marked, Ok(Ok(()))) {
            tracing::debug!(?marked, "failed to record that a new member is ready; its next heartbeat repeats that");
        }
    }
    let tenants =
        beat.tenants_version.and_then(|known| context.replica.read(|state| quotas::calls::tenants(state, known)));
    ProxyHeartbeatResponse { not_led, tenants, ..response }
}

/// What the proxy in `process` is told about the cluster.
fn respond(context: &PlacementContext, term: Term, process: &ProcessRef<'_>) -> ProxyHeartbeatResponse {
    if !process.peer_urls.is_empty() {
        // The stores' state must not be older than the heartbeat.
        context.resync(term);
    }
    let (leader_cache, now) = (context.leader_cache(term), Instant::now());
    let readiness = context.replica.read(|state| readiness::evaluate(state, &leader_cache, process, now));
    let up: Vec<ProxyMember> =
        leader_cache.liveness.proxies(now).into_iter().map(|heard| heard.member.clone()).collect();
    let mut members: BTreeMap<u64, ProxyMember> =
        context.replica.read(|state| state.proxies().map(|proxy| (proxy.member_id, proxy.clone())).collect());
    members.extend(up.iter().map(|proxy| (proxy.member_id, proxy.clone())));
    // A new leader may not have heard from its own proxy yet.
    let serves = members.contains_key(&context.member)
        && leader_cache.liveness.proxy_unresponsive_for(context.member, now) < PROXY_DOWN;
    let leader_member = if serves { context.member } else { advertised_leader(context.member, &up) };
    let (members, alarms, closed_by, is_migration) = context.replica.read(|state| {
        let members = with_member_list(state.member_list(), members, context.config.has_peer_tls);
        (members, state.listed_alarms(), state.closed_by(), crate::state::backup_state::is_migrating(state))
    });
    let full = context
        .replica
        .read(|state| full_stores(state.present_stores().map(|record| &record.store), &leader_cache.liveness, now));
    ProxyHeartbeatResponse {
        members,
        alarms,
        closed_by: Some(closed_by),
        placement: context.addresses(),
        given_up: context.given_up_addresses(),
        leader_member,
        stores: context.replica.read(|state| stores_size(state, &leader_cache, now)),
        data: Some(leader_cache.data_size),
        has_space_for_all: has_space_for_all(&leader_cache, &full),
        full,
        blocked: leader_cache.quotas.blocked_prefixes(),
        is_migration,
        restoring: leader_cache.liveness.is_restoring(now),
        readiness: Some(readiness),
        ..Default::default()
    }
}

/// Whether this is the proxy of a server that has been removed and is about to stop.
fn is_off_member_list(member_list: &MemberList, proxy: &ProxyMember) -> bool {
    let is_on = member_list.members.iter().any(|member| member.id == proxy.member_id);
    !member_list.members.is_empty() && !proxy.peer_urls.is_empty() && !is_on
}

/// The list as clients see it: the proxies' own reports, completed and corrected by the member list.
fn with_member_list(
    member_list: &MemberList,
    mut proxies: BTreeMap<u64, ProxyMember>,
    has_peer_tls: bool,
) -> Vec<ProxyMember> {
    proxies.retain(|_, proxy| !is_off_member_list(member_list, proxy));
    for member in &member_list.members {
        let ListedMember { id, name, mut peer_urls, .. } = member.clone();
        if has_peer_tls && !name.is_empty() {
            // The entry may be older than the switch to TLS, and versions up to 0.4.0 stored `http://` regardless.
            peer_urls.iter_mut().for_each(|url| *url = url.replacen("http://", "https://", 1));
        }
        let new = ProxyMember { member_id: id, name, peer_urls: peer_urls.clone(), ..Default::default() };
        let proxy = proxies.entry(id).or_insert(new);
        proxy.is_learner = member.learner;
        if proxy.peer_urls == member.peer_urls_before {
            proxy.peer_urls = peer_urls;
        }
    }
    proxies.into_values().collect()
}

/// Removes the proxy of a server that has left the cluster from the list.
pub async fn forget(context: &PlacementContext, term: Term, id: u64) {
    if let Some(proxy) = context.replica.read(|state| state.proxy(id).cloned()) {
        list(context, term, proxy, true).await;
    }
}

/// Whether the proxy is not in the list with its current data, and there is room for it.
fn is_news(context: &PlacementContext, proxy: &ProxyMember) -> bool {
    context.replica.read(|state| match state.proxy(proxy.member_id) {
        Some(known) => known != proxy,
        None => state.cluster_id().is_valid() && state.proxies().len() < PROXIES_KEPT_MAX,
    })
}

/// Has placement's group add a proxy to the list, or remove it. Returns whether that was committed in time.
async fn list(context: &PlacementContext, term: Term, proxy: ProxyMember, gone: bool) -> bool {
    let op = Op::ListProxy(ProxyListed { member: Some(proxy), gone });
    match tokio::time::timeout(plus_round_trips(COMMIT_TIMEOUT), context.commit(term, op)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            tracing::debug!(%error, "a change of the member list was not committed");
            false
        }
        Err(_) => {
            tracing::debug!("a change of the member list was not committed in time");
            false
        }
    }
}

/// Removes a proxy from the list that was stopped for good.
///
/// # Errors
/// The error for the client.
pub async fn remove(context: &PlacementContext, term: Term, id: u64) -> Result<(), EtcdError> {
    let refused = |code: Code, message: String| EtcdError { code: code.into(), message, ..Default::default() };
    let Some(proxy) = context.replica.read(|state| state.proxy(id).cloned()) else {
        return Err(error::MEMBER_NOT_FOUND.into());
    };
    let name = &proxy.name;
    if context.members().iter().any(|member| member.id == id) {
        let why = format!("braid: {name} is a member of the placement group, which is changing; repeat the command");
        return Err(refused(Code::FailedPrecondition, why));
    }
    if context.leader_cache(term).liveness.proxy_unresponsive_for(id, Instant::now()) < PROXY_DOWN {
        let why = format!("braid: {name} sent a heartbeat within the last {} s: stop it first", PROXY_DOWN.as_secs());
        return Err(refused(Code::FailedPrecondition, why));
    }
    match list(context, term, proxy, true).await {
        true => Ok(()),
        false => Err(error::TIMEOUT.into()),
    }
}

/// Transfers the leadership of placement's group to `member`, and the sequencer with it.
///
/// # Errors
/// The error for the client.
pub async fn move_leader(context: &PlacementContext, term: Term, member: u64) -> Result<(), EtcdError> {
    if member == context.member {
        return Ok(());
    }
    let region = context.replica.handle().ok_or(error::NO_LEADER)?.region();
    let successor = region.peers.iter().find(|peer| peer.store_id == member && !peer.learner);
    let successor = PeerId(successor.ok_or(error::BAD_LEADER_TRANSFEREE)?.id);
    let given = context.sequencer.transfer_leader(term, successor, plus_round_trips(HANDOVER_TIMEOUT)).await;
    match given.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(()) => {
            tracing::info!("transferred placement leadership at a client's request");
            Ok(())
        }
        Err(why) => {
            tracing::warn!(why, "failed to transfer placement leadership at a client's request");
            Err(error::TIMEOUT_LEADER_TRANSFER.into())
        }
    }
}

/// A proxy that has shut down, or has been unresponsive for too long.
fn forgotten<'a>(
    mut listed: impl Iterator<Item = &'a ProxyMember>,
    liveness: &LivenessTracker,
    now: Instant,
) -> Option<&'a ProxyMember> {
    listed.find(|proxy| {
        liveness.has_proxy_stopped(proxy.member_id)
            || liveness.proxy_unresponsive_for(proxy.member_id, now) >= FORGOTTEN
    })
}

/// The member that clients see as the leader if `leader` serves no clients: the first proxy that is up. Clients look the leader up in the
/// list.
fn advertised_leader(leader: u64, up: &[ProxyMember]) -> u64 {
    up.first().map_or(leader, |first| first.member_id)
}

/// The size and capacity of all stores together. `None` while a store that may be up has not reported to this leader.
fn stores_size(state: &PlacementState, leader_cache: &LeaderCache, now: Instant) -> Option<StoresSize> {
    let liveness = &leader_cache.liveness;
    let mut size = StoresSize::default();
    for record in state.present_stores() {
        let id = StoreId(record.store.id);
        match liveness.stats(id) {
            Some(stats) => {
                size.used_bytes += stats.used_bytes;
                size.capacity_bytes += stats.capacity_bytes;
            }
            None if liveness.is_up(id, now) => return None,
            None => {}
        }
    }
    Some(size)
}

/// Whether every region with a replica on a `full` store has a quorum that responds and has space.
fn has_space_for_all(leader_cache: &LeaderCache, full: &[FullStore]) -> bool {
    let map = leader_cache.map();
    let accepts_puts = |region: &RegionView| {
        let has_space = |peer: &&Peer| full.iter().all(|store| store.store_id != peer.store_id);
        region.voters().filter(has_space).filter(|peer| region.responds(map, peer)).count() >= region.quorum()
    };
    let stores = full.iter().filter_map(|store| map.store(StoreId(store.store_id)));
    let mut regions = stores.flat_map(|store| &store.replicas).filter_map(|id| map.region(*id));
    full.is_empty()
        || (full.len() < FULL_MAX && leader_cache.dispatch.complete_map().is_ok() && regions.all(accepts_puts))
}

/// Stores that report that they reject puts. An unresponsive store rejects nothing.
fn full_stores<'a>(
    stores: impl Iterator<Item = &'a Store>,
    liveness: &LivenessTracker,
    now: Instant,
) -> Vec<FullStore> {
    let full = |store: &Store| {
        let id = StoreId(store.id);
        let why = liveness.stats(id).map_or(Full::NotFull, |stats| stats.full());
        let refuses = why != Full::NotFull && liveness.is_up(id, now);
        refuses.then(|| FullStore { store_id: store.id, peer_addr: store.peer_addr.clone(), why: why.into() })
    };
    stores.filter_map(full).take(FULL_MAX).collect()
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{StoreHeartbeatRequest, StoreStats};

    use super::*;
    use crate::stores::liveness::DISCONNECTED;

    fn proxy(member_id: u64) -> ProxyMember {
        ProxyMember { member_id, ..Default::default() }
    }

    #[test]
    fn only_a_long_silence_makes_a_proxy_forgotten() {
        let begun = Instant::now();
        let mut liveness = LivenessTracker::new(begun);
        let second = Duration::from_secs(1);
        liveness.on_proxy_heartbeat(&ProxyHeartbeatRequest { member_id: 1, ..Default::default() }, begun + second);
        let listed = [proxy(1), proxy(2)];
        let at = |after| forgotten(listed.iter(), &liveness, begun + after).map(|proxy| proxy.member_id);
        assert_eq!(at(FORGOTTEN - second), None);
        assert_eq!(at(FORGOTTEN), Some(2), "silent since this leader began");
        assert_eq!(at(FORGOTTEN + second), Some(1));
    }

    #[test]
    fn full_stores_are_named_for_as_long_as_they_speak() {
        let begun = Instant::now();
        let mut liveness = LivenessTracker::new(begun);
        let store = |id| Store { id, peer_addr: format!("s{id}:1"), ..Default::default() };
        for (store_id, full) in [(1, Full::NotFull), (2, Full::Disk), (3, Full::Quota)] {
            let stats = Some(StoreStats { full: full.into(), ..Default::default() });
            liveness.on_store_heartbeat(&StoreHeartbeatRequest { store_id, stats, ..Default::default() }, begun);
        }
        let stores: Vec<Store> = (1..=4).map(store).collect();
        let full = |now| full_stores(stores.iter(), &liveness, now);
        let named = |store_id, why: Full| FullStore { store_id, peer_addr: format!("s{store_id}:1"), why: why.into() };
        assert_eq!(full(begun), [named(2, Full::Disk), named(3, Full::Quota)]);
        assert_eq!(full(begun + DISCONNECTED * 2), []);
    }

    #[test]
    fn the_roll_adds_who_has_not_come_and_hides_who_has_gone() {
        let urls = |url: &str| vec![url.to_owned()];
        let server = |member_id, url| ProxyMember { peer_urls: urls(url), ..proxy(member_id) };
        let proxies = || [server(1, "a"), server(2, "b"), proxy(3)].map(|proxy| (proxy.member_id, proxy)).into();
        assert_eq!(
            with_member_list(&MemberList::default(), proxies(), false),
            [server(1, "a"), server(2, "b"), proxy(3)]
        );
        let moved = ListedMember { id: 1, peer_urls: urls("c"), peer_urls_before: urls("a"), ..Default::default() };
        let added = ListedMember { id: 9, peer_urls: urls("d"), learner: true, ..Default::default() };
        let member_list = MemberList { members: vec![moved, added], ..Default::default() };
        let learner = ProxyMember { is_learner: true, ..server(9, "d") };
        assert_eq!(with_member_list(&member_list, proxies(), false), [server(1, "c"), proxy(3), learner]);
    }

    #[test]
    fn a_stored_http_peer_url_is_listed_as_https_with_tls() {
        let member = ListedMember { name: "n1".into(), peer_urls: vec!["http://h:1".into()], ..Default::default() };
        let member_list = MemberList { members: vec![member], ..Default::default() };
        let listed =
            [false, true].map(|has_tls| with_member_list(&member_list, BTreeMap::new(), has_tls)[0].peer_urls.concat());
        assert_eq!(listed, ["http://h:1", "https://h:1"]);
    }

    #[test]
    fn there_is_always_a_leader_among_the_members() {
        assert_eq!(advertised_leader(7, &[proxy(3), proxy(5)]), 3);
        assert_eq!(advertised_leader(7, &[]), 7);
    }
}
