//! Suspects among what clients do.

use std::collections::BTreeMap;

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{LoadSource, LoadSources, SlowRequest, Suspect};
use bytes::Bytes;

use super::worst;
use crate::load::prefix as prefix_of;

/// Fewer requests than this are no pattern.
const REPEATED: u64 = 5;
/// A client whose average request has this many keys reads lists.
const LIST_KEYS: u64 = 100;
/// From this rate on, lists are suspect even while no request is slow.
const LISTED_KEYS_PER_SECOND: u64 = 10_000;
/// A request of this cost scans for 10 ms, even if it returns little, as a sort does, or a list that times out.
const SCAN_COST: u64 = 10_000;
/// Scans are suspect once they keep a thread busy for a fifth of the time. Two of them can fill the window.
const SCAN_COST_PER_SECOND: u64 = 200_000;
/// Other requests are suspect from one of these rates on, while those of other clients are slow.
const FLOOD_REQUESTS_PER_SECOND: u64 = 1_000;
const FLOOD_BYTES_PER_SECOND: u64 = 10 << 20;
/// A user crowds out the others if it has so many requests in progress on average, while their small requests take this long on average.
/// That is several times the latency of a put in an idle cluster, but far below that of a slow request.
const CROWDING_REQUESTS: u64 = 2;
const CROWDED_LATENCY_US: u64 = 10_000;
/// Optimistic writers collide now and then. From this rate on they hold each other up.
const CONFLICTS_PER_SECOND: u64 = 5;
/// Watch streams are suspect once they were unread for so many seconds in all. A client may pause for less.
const UNREAD_SECONDS: u64 = 15;

/// Clients that cause at least a quarter of the load, with lists or at the expense of others.
pub(super) fn heavy(slow: &[&SlowRequest], load: &LoadSources, seconds: u64) -> Vec<Suspect> {
    let percent = |source: &LoadSource| percent_of(load, source);
    let is_large = |source: &&LoadSource| percent(source) >= 25 && source.requests >= 2;
    let slow_lists = slow.iter().filter(|request| request.response_keys >= LIST_KEYS).count() as u64;
    let lists = |source: &LoadSource| reads_lists(source, slow_lists, seconds);
    let flooded = load.prefixes.iter().find(|prefix| percent(prefix) > 66);
    let floods = |source: &LoadSource| {
        // Programs on one host may have the same user, or none. Then another program shows by other calls for other keys.
        let is_elsewhere = |key: &[u8]| flooded.is_some_and(|flooded| flooded.name != prefix_of(key));
        let others = slow.iter().filter(|request| {
            let is_own = source.name == request.client.as_bytes() && source.user == request.user;
            !is_own || (request.method != source.method && is_elsewhere(&request.key))
        });
        has_flood_rate(source, seconds) && percent(source) > 66 && others.count() as u64 >= REPEATED
    };
    let suspect = |source: &LoadSource, key: Bytes| {
        (source.cost, Suspect { key, ..client_of(source, Kind::HeavyClient, describe(load, source, seconds)) })
    };
    let clients = load.clients.iter().filter(is_large).filter(|client| lists(client) || floods(client));
    let clients = worst(clients.map(|client| suspect(client, Bytes::new())));
    if !clients.is_empty() {
        return clients;
    }
    // The same program on many hosts is many small clients. Its prefix shows it.
    let prefixes = load.prefixes.iter().filter(is_large).filter(|prefix| lists(prefix));
    worst(prefixes.map(|prefix| suspect(prefix, prefix.name.clone())))
}

/// The user that causes two thirds of the load, with lists or a flood, while small requests of other users are slow or delayed. Users that
/// `wait_for_limit` are slow for a reason of their own, and so are requests that wait for a lock. If a store is slow, an average says
/// nothing about the cause.
pub(super) fn heavy_user(
    slow: &[&SlowRequest],
    load: &LoadSources,
    seconds: u64,
    has_slow_store: bool,
    wait_for_limit: impl Fn(&str) -> bool,
) -> Option<Suspect> {
    let source = load.users.first().filter(|source| percent_of(load, source) > 66 && source.requests >= 2)?;
    let user = String::from_utf8_lossy(&source.name).into_owned();
    let is_harmed = |request: &&&SlowRequest| {
        let is_small =
            request.response_keys < LIST_KEYS && request.phases.is_none_or(|it| it.lock_us <= request.took_us / 2);
        is_small && !request.user.is_empty() && request.user != user && !wait_for_limit(&request.user)
    };
    let is_heavy = reads_lists(source, 0, seconds) || has_flood_rate(source, seconds);
    let crowds = source.took_us / seconds >= CROWDING_REQUESTS * 1_000_000 && !has_slow_store;
    let harms = slow.iter().filter(is_harmed).count() as u64 >= REPEATED
        || crowds && are_delayed(&load.users[1..], &wait_for_limit);
    (is_heavy && harms)
        .then(|| Suspect { user, ..client_of(source, Kind::HeavyClient, describe(load, source, seconds)) })
}

/// Whether the requests of `users` take long on average. Users that read lists, have many conflicts or wait for a limit are left out.
fn are_delayed(users: &[LoadSource], wait_for_limit: impl Fn(&str) -> bool) -> bool {
    let counted = users.iter().filter(|user| {
        let is_small = user.keys < LIST_KEYS * user.requests && user.conflicts <= user.requests / 4;
        is_small && !wait_for_limit(&String::from_utf8_lossy(&user.name))
    });
    let (requests, took_us) = counted.fold((0, 0), |sum, user| (sum.0 + user.requests, sum.1 + user.took_us));
    requests >= REPEATED && took_us / requests >= CROWDED_LATENCY_US
}

/// The share of `source` in all work.
fn percent_of(load: &LoadSources, source: &LoadSource) -> u64 {
    source.cost.saturating_mul(100) / load.total.as_ref().map_or(0, |total| total.cost).max(source.cost).max(1)
}

/// `source` must have requests. `slow_lists` counts the slow lists of all clients.
fn reads_lists(source: &LoadSource, slow_lists: u64, seconds: u64) -> bool {
    let scans = source.cost / source.requests >= SCAN_COST && source.cost / seconds >= SCAN_COST_PER_SECOND;
    let repeats = source.requests >= REPEATED && source.keys / source.requests >= LIST_KEYS;
    scans || (repeats && (source.keys / seconds >= LISTED_KEYS_PER_SECOND || slow_lists >= REPEATED))
}

fn has_flood_rate(source: &LoadSource, seconds: u64) -> bool {
    source.requests / seconds >= FLOOD_REQUESTS_PER_SECOND || source.bytes / seconds >= FLOOD_BYTES_PER_SECOND
}

fn describe(load: &LoadSources, source: &LoadSource, seconds: u64) -> String {
    let LoadSource { requests, method, keys, bytes, .. } = source;
    let (percent, mib) = (percent_of(load, source), bytes >> 20);
    let read = if *keys > 0 { format!("{keys} keys and ") } else { String::new() };
    format!("{requests} requests, mostly {method}, with {read}{mib} MiB in {seconds} s, {percent} % of all work")
}

/// Clients that do not read their watches, whose events take the memory of proxies.
pub(super) fn unread(load: &LoadSources, seconds: u64) -> Vec<Suspect> {
    worst(load.unread.iter().filter(|source| source.requests >= UNREAD_SECONDS).map(|source| {
        let (streams, kib) = (source.requests.div_ceil(seconds), (source.cost / seconds) >> 10);
        let evidence = format!("{kib} KiB of events waited in {streams} of its streams, on average over {seconds} s");
        (source.cost, client_of(source, Kind::UnreadWatches, evidence))
    }))
}

fn client_of(source: &LoadSource, kind: Kind, evidence: String) -> Suspect {
    let (client, user) = (source.client.clone(), source.user.clone());
    Suspect { kind: kind.into(), client, user, evidence, ..Suspect::default() }
}

/// Keys of which at least a quarter of the writes conflict, or whose requests are slow because they wait for each other.
pub(super) fn contended(slow: &[&SlowRequest], load: &LoadSources, seconds: u64) -> Vec<Suspect> {
    let mut waits: BTreeMap<&Bytes, u64> = BTreeMap::new();
    for request in slow.iter().filter(|request| !request.key.is_empty() && request.range_end.is_empty()) {
        if request.phases.as_ref().is_some_and(|phases| phases.lock_us > request.took_us / 2) {
            *waits.entry(&request.key).or_default() += 1;
        }
    }
    let mut keys = BTreeMap::new();
    for (key, count) in waits.into_iter().filter(|(_, count)| *count >= REPEATED) {
        keys.insert(key, (count, format!("{count} slow requests mostly waited for its lock or its earlier writes")));
    }
    for LoadSource { name, writes, conflicts, .. } in &load.keys {
        if conflicts / seconds >= CONFLICTS_PER_SECOND && *conflicts >= writes / 4 {
            keys.insert(
                name,
                (
                    *conflicts,
                    format!("{conflicts} of {writes} writes in {seconds} s failed a comparison or hit a lock conflict"),
                ),
            );
        }
    }
    worst(keys.into_iter().map(|(key, (count, evidence))| {
        (count, Suspect { kind: Kind::ContendedKey.into(), key: key.clone(), evidence, ..Suspect::default() })
    }))
}
