//! Suspects among what clients do.

use std::collections::BTreeMap;

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{LoadSource, LoadSources, SlowRequest, Suspect};
use bytes::Bytes;

use super::worst;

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
/// Optimistic writers collide now and then. From this rate on they hold each other up.
const CONFLICTS_PER_SECOND: u64 = 5;

/// Clients that cause at least a quarter of the load, with lists or at the expense of others.
pub(super) fn heavy(slow: &[&SlowRequest], load: &LoadSources, seconds: u64) -> Vec<Suspect> {
    let total = load.total.as_ref().map_or(0, |total| total.cost);
    let percent = |source: &LoadSource| source.cost.saturating_mul(100) / total.max(source.cost).max(1);
    let is_large = |source: &&LoadSource| percent(source) >= 25 && source.requests >= 2;
    let slow_lists = slow.iter().filter(|request| request.response_keys >= LIST_KEYS).count() as u64;
    let lists = |source: &LoadSource| {
        let scans = source.cost / source.requests >= SCAN_COST && source.cost / seconds >= SCAN_COST_PER_SECOND;
        let repeats = source.requests >= REPEATED && source.keys / source.requests >= LIST_KEYS;
        scans || (repeats && (source.keys / seconds >= LISTED_KEYS_PER_SECOND || slow_lists >= REPEATED))
    };
    let floods = |source: &LoadSource| {
        let others = slow.iter().filter(|request| source.name != request.client.as_bytes());
        (source.requests / seconds >= FLOOD_REQUESTS_PER_SECOND || source.bytes / seconds >= FLOOD_BYTES_PER_SECOND)
            && percent(source) > 66
            && others.count() as u64 >= REPEATED
    };
    let suspect = |source: &LoadSource, client: String, key: Bytes| {
        let LoadSource { requests, keys, bytes, .. } = source;
        let (percent, mib) = (percent(source), bytes >> 20);
        let evidence =
            format!("{requests} requests with {keys} keys and {mib} MiB in {seconds} s, {percent} % of all work");
        (source.cost, Suspect { kind: Kind::HeavyClient.into(), client, key, evidence, ..Suspect::default() })
    };
    let clients = load.clients.iter().filter(is_large).filter(|client| lists(client) || floods(client));
    let clients =
        worst(clients.map(|client| suspect(client, String::from_utf8_lossy(&client.name).into_owned(), Bytes::new())));
    if !clients.is_empty() {
        return clients;
    }
    // A script that connects anew for each list is many small clients. Its prefix shows it.
    let prefixes = load.prefixes.iter().filter(is_large).filter(|prefix| lists(prefix));
    worst(prefixes.map(|prefix| suspect(prefix, prefix.client.clone(), prefix.name.clone())))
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
                    format!("{conflicts} of {writes} writes in {seconds} s failed a comparison or met a lock"),
                ),
            );
        }
    }
    worst(keys.into_iter().map(|(key, (count, evidence))| {
        (count, Suspect { kind: Kind::ContendedKey.into(), key: key.clone(), evidence, ..Suspect::default() })
    }))
}
