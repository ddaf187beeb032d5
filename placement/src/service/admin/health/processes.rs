//! Problems that stores, proxies and placement's leader report about their own processes: broken invariants, delayed watches, requests that
//! a store does not answer, and refused clients. `certificates` checks the certificates that they report.

use std::time::Duration;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{CertificateEnd, ClientBound};
use braid_proto::{certificate, elections};
use braid_world::invariant;

use super::links::cpu_first;
use super::{Findings, Kind, Scene};

/// Watches that are delayed by a region for this long are reported. An election takes less.
const HELD_BACK_MIN: Duration = Duration::from_secs(5);

/// A process, represented by one of its parts.
pub struct Process {
    /// Its name, as shown to administrators.
    pub who: String,
    /// How many broken invariants it has found.
    broken: u64,
    /// Of its certificates, the one that expires first.
    pub certificate: Option<CertificateEnd>,
}

/// Every process that responds, once.
pub fn all(scene: &Scene<'_>) -> Vec<Process> {
    let (shared, presence) = (scene.shared, &scene.memory.presence);
    let stores = shared.stores();
    let store = |id: StoreId| Process {
        who: scene.name(id),
        broken: presence.broken_invariants(id),
        certificate: presence.certificate(id),
    };
    let mut processes: Vec<Process> = stores.iter().map(|record| store(StoreId(record.id))).collect();
    // A proxy or member in the process of a store would report the same.
    let has_store = |addr: &str| stores.iter().any(|store| store.peer_addr == addr);
    for proxy in presence.proxies(scene.now) {
        let mut addresses = proxy.member.peer_urls.iter().map(|url| url.split_once("://").map_or("", |(_, addr)| addr));
        if !addresses.any(has_store) {
            processes.push(Process {
                who: format!("proxy {}", proxy.member.name),
                broken: proxy.broken_invariants,
                certificate: proxy.certificate.clone(),
            });
        }
    }
    if let Some(member) =
        shared.members().into_iter().find(|member| member.id == shared.member && !has_store(&member.peer_addr))
    {
        processes.push(Process {
            who: format!("placement member {}", member.name),
            broken: invariant::count(),
            certificate: certificate::first_to_end(),
        });
    }
    processes
}

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    let held_back_min = elections::plus_elections(HELD_BACK_MIN);
    for proxy in scene.memory.presence.proxies(scene.now) {
        if let Some((region, waited)) = proxy.held_back.filter(|(_, waited)| *waited >= held_back_min) {
            found.error(Kind::WatchesDelayed, waiting_watches(&proxy.member.name, region, waited));
        }
        // Stores that are down have findings of their own.
        let speaks = |id: &&StoreId| scene.memory.presence.speaks(**id, scene.now);
        for store in proxy.unanswering.iter().filter(speaks) {
            let (who, cpu, store) = (&proxy.member.name, cpu_first(scene, [*store]), scene.name(*store));
            found.error(Kind::LinkBroken, format!(
                "{who} gets no answers from {store}, which is up: its clients cannot use the keys that this store leads; {cpu}check the \
                 network between them and both logs, and if there is no reason, restart {store}"
            ));
        }
        for bound in &proxy.bounds_reached {
            turned_away(&proxy.member.name, *bound, found);
        }
    }
    for Process { who, broken: times, .. } in all(scene).into_iter().filter(|process| process.broken > 0) {
        let invariants = if times == 1 { "invariant" } else { "invariants" };
        found.error(
            Kind::BrokenInvariant,
            format!(
                "{who} has found {times} broken {invariants} since it started, which is a bug in braid: keep its log, \
                 where \"{}\" says what happened, report it, and restart the process",
                invariant::MARK
            ),
        );
    }
}

/// A limit for a single client affects only the client that requests too much, so it is a warning. A limit for all clients also affects
/// those that request little.
fn turned_away(who: &str, bound: ClientBound, found: &mut Findings) {
    let log = format!("the log of {who} has its address");
    match bound {
        ClientBound::Requests => found.error(Kind::LimitReached, format!(
            "{who} turns clients away, because it has as many requests in progress as it allows: spread clients over more \
             servers, or add proxies"
        )),
        ClientBound::Resting => found.error(Kind::LimitReached, format!(
            "{who} refuses watches, keep-alives and locks, because it has as many open as it allows: check whether programs \
             forget to end theirs, spread clients over more servers, or add proxies"
        )),
        ClientBound::Handshakes => found.error(Kind::LimitReached, format!(
            "{who} turns clients away that start a TLS connection, because too many do so at once: its log has their addresses"
        )),
        ClientBound::Memory => found.warning(Kind::LimitReached, format!(
            "{who} refuses large requests, because they need more memory than it has for requests: let clients read in pages and \
             send fewer large writes at once, or give it more memory"
        )),
        ClientBound::Time => found.warning(Kind::LimitReached, format!(
            "{who} refuses requests that it cannot answer in time, from the clients that send most: `braid admin load` \
             names them; slow them down, or add stores or proxies"
        )),
        ClientBound::TimeAtStore => found.warning(Kind::LimitReached, format!(
            "{who} refuses requests that one of the stores cannot answer in time: `braid admin top` shows which is busy, \
             and `braid admin load` with what; slow those clients down, or add stores"
        )),
        ClientBound::RequestsOfOne => {
            found.warning(Kind::LimitReached, format!("a client of {who} is refused requests, because it has too many in progress: {log}"));
        }
        ClientBound::RestingOfOne => found.warning(Kind::LimitReached, format!(
            "a client of {who} is refused watches, keep-alives and locks, because it has too many open and ends none: {log}"
        )),
    }
}

fn waiting_watches(who: &str, region: RegionId, waited: Duration) -> String {
    let waited = waited.as_secs();
    match region.is_valid() {
        true => format!(
            "watches at {who} have waited {waited} s for region {region}, and receive nothing new until its leader reports \
             its progress: `braid admin region show {region}` says who that is; restart that store, or give the \
             region another leader"
        ),
        false => format!(
            "watches at {who} have waited {waited} s for keys whose region is not known: check whether all stores \
             are up"
        ),
    }
}
