//! Problems that stores, proxies and placement's leader report about their own processes: broken invariants, delayed watches, requests that
//! a store does not answer, rejected clients and dropped audit records. `certificates` checks the certificates that they report.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::audit;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{CertificateStatus, ClientBound};
use braid_proto::{cert_expiry, election_timing};
use braid_world::invariant;

use super::partitions::cpu_first;
use super::{ClusterView, HealthFindings, Kind, deletes};

/// Watches that are delayed by a region for this long are reported. An election takes less.
const HELD_BACK_MIN: Duration = Duration::from_secs(5);

/// A process, represented by one of its parts.
pub struct ReportingProcess {
    /// Its name, as shown to administrators.
    pub who: String,
    /// How many broken invariants it has found.
    broken: u64,
    /// The state of its certificates.
    pub certificate: Option<CertificateStatus>,
}

/// Every process that responds, once.
pub fn all(cluster_view: &ClusterView<'_>) -> Vec<ReportingProcess> {
    let (context, liveness) = (cluster_view.context, &cluster_view.leader_cache.liveness);
    let stores = context.stores();
    let store = |id: StoreId| ReportingProcess {
        who: cluster_view.name(id),
        broken: liveness.broken_invariants(id),
        certificate: liveness.certificate(id),
    };
    let mut processes: Vec<ReportingProcess> = stores.iter().map(|record| store(StoreId(record.id))).collect();
    // A proxy or member in the process of a store would report the same.
    let has_store = |addr: &str| stores.iter().any(|store| store.peer_addr == addr);
    for proxy in liveness.proxies(cluster_view.now) {
        let mut addresses = proxy.member.peer_urls.iter().map(|url| url.split_once("://").map_or("", |(_, addr)| addr));
        if !addresses.any(has_store) {
            processes.push(ReportingProcess {
                who: format!("proxy {}", proxy.member.name),
                broken: proxy.broken_invariants,
                certificate: proxy.certificate.clone(),
            });
        }
    }
    if let Some(member) =
        context.members().into_iter().find(|member| member.id == context.member && !has_store(&member.peer_addr))
    {
        processes.push(ReportingProcess {
            who: format!("placement member {}", member.name),
            broken: invariant::count(),
            certificate: cert_expiry::status(),
        });
    }
    processes
}

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let held_back_min = election_timing::plus_elections(HELD_BACK_MIN);
    for proxy in cluster_view.leader_cache.liveness.proxies(cluster_view.now) {
        if let Some((region, waited)) = proxy.held_back.filter(|(_, waited)| *waited >= held_back_min) {
            report_delayed_watches(cluster_view, &proxy.member.name, region, waited, found);
        }
        // Stores that are down have findings of their own.
        let speaks = |id: &&StoreId| cluster_view.leader_cache.liveness.is_heartbeating(**id, cluster_view.now);
        for store in proxy.unanswering.iter().filter(speaks) {
            let (who, cpu, store) = (&proxy.member.name, cpu_first(cluster_view, [*store]), cluster_view.name(*store));
            found.error(Kind::LinkBroken, format!(
                "{who} gets no responses from {store}, which is up: its clients cannot use the keys that this store leads; {cpu}check the \
                 network between them and both logs, and if you find no cause, restart {store}"
            ));
        }
        for bound in &proxy.bounds_reached {
            report_rejected_clients(&proxy.member.name, *bound, &proxy.leaking_client, &proxy.slowest_reader, found);
        }
    }
    report_dropped_audit_records(cluster_view, found);
    for ReportingProcess { who, broken: times, .. } in
        all(cluster_view).into_iter().filter(|process| process.broken > 0)
    {
        let invariants = if times == 1 { "invariant" } else { "invariants" };
        found.error(
            Kind::BrokenInvariant,
            format!(
                "{who} has found {times} broken {invariants} since it started, which is a bug in braid: keep its log, where \"{}\" marks \
                 the details, report it, and restart the process",
                invariant::MARK
            ),
        );
    }
}

/// Only a warning if the watches wait for a large delete, because that ends by itself.
fn report_delayed_watches(
    cluster_view: &ClusterView<'_>,
    who: &str,
    region: RegionId,
    waited: Duration,
    found: &mut HealthFindings,
) {
    let (map, now_ms) = (cluster_view.map(), cluster_view.leader_cache.dispatch.now_ms());
    let running = map.region(region).and_then(|region| region.reported.running_delete);
    let applying =
        running.map(|delete| format!("which is applying {}: they continue when it is done", deletes::describe(delete)));
    let sending = || {
        let revision = map.awaited_delete(region, waited.as_millis() as u64, now_ms)?;
        Some(format!(
            "whose store is busy with the large delete of revision {revision}: they continue when its events have arrived"
        ))
    };
    match applying.or_else(sending) {
        Some(why) => found.warning(
            Kind::WatchesDelayed,
            format!("watches at {who} have waited {} s for region {region}, {why}", waited.as_secs()),
        ),
        None => found.error(Kind::WatchesDelayed, waiting_watches(who, region, waited)),
    }
}

/// Only proxies and placement's leader make records. A server's proxy has the name of its member.
fn report_dropped_audit_records(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let context = cluster_view.context;
    let proxies = cluster_view.leader_cache.liveness.proxies(cluster_view.now).into_iter();
    let proxies = proxies.filter(|proxy| proxy.drops_audit_records).map(|proxy| proxy.member.name.clone());
    let leader =
        context.members().into_iter().find(|member| member.id == context.member && audit::has_dropped_recently());
    for who in proxies.chain(leader.map(|member| member.name)).collect::<BTreeSet<_>>() {
        found.warning(Kind::AuditDropped, format!(
            "{who} has dropped audit records in the last ten minutes: check whether the destination of its --audit-log is full or stalled"
        ));
    }
}

/// A limit for a single client affects only the client that requests too much, so it is a warning. A limit for all clients also affects
/// those that request little.
fn report_rejected_clients(
    who: &str,
    bound: ClientBound,
    leaking_client: &str,
    slowest_reader: &str,
    found: &mut HealthFindings,
) {
    let log = format!("the log of {who} has its address");
    let leak = if leaking_client.is_empty() { log.clone() } else { format!("check {leaking_client} for a leak") };
    match bound {
        ClientBound::Requests => found.error(Kind::LimitReached, format!(
            "{who} rejects requests, because it has reached its limit of concurrent requests: spread clients over more servers, or add \
             proxies"
        )),
        ClientBound::Resting => found.error(Kind::LimitReached, format!(
            "{who} rejects watches, keep-alives and locks, because it has reached its limit of open streams: check whether clients leak \
             them, spread clients over more servers, or add proxies"
        )),
        ClientBound::Handshakes => found.error(Kind::LimitReached, format!(
            "{who} rejects new TLS connections, because too many handshakes are in progress: its log has the client addresses"
        )),
        ClientBound::Connections => found.error(Kind::LimitReached, format!(
            "{who} rejects new connections, because it has as many as its memory or its open file limit allows: its log says which; \
             check whether clients leak connections, raise that limit, or add proxies"
        )),
        ClientBound::Memory if !slowest_reader.is_empty() => found.warning(Kind::LimitReached, format!(
            "{who} is short of memory, so it rejects large requests and closes connections that do not read: the client at \
             {slowest_reader} has left the most responses unread; check that client, or add memory"
        )),
        ClientBound::Memory => found.warning(Kind::LimitReached, format!(
            "{who} rejects large requests, because they exceed its request memory budget: paginate reads and send fewer large writes at \
             once, or add memory"
        )),
        ClientBound::Time => found.warning(Kind::LimitReached, format!(
            "{who} is overloaded and rejects requests from the busiest clients: `braid admin load` lists them; throttle them, or add \
             stores or proxies"
        )),
        ClientBound::TimeAtStore => found.warning(Kind::LimitReached, format!(
            "{who} rejects requests for an overloaded store: `braid admin top` shows the store, and `braid admin load` the clients; \
             throttle them, or add stores"
        )),
        ClientBound::RequestsOfOne => {
            found.warning(Kind::LimitReached, format!("{who} rejects requests from a client that has too many in progress: {log}"));
        }
        ClientBound::RestingOfOne => found.warning(Kind::LimitReached, format!(
            "{who} rejects watches, keep-alives and locks from a client that has too many open and closes none: {leak}"
        )),
    }
}

fn waiting_watches(who: &str, region: RegionId, waited: Duration) -> String {
    let waited = waited.as_secs();
    match region.is_valid() {
        true => format!(
            "watches at {who} have waited {waited} s for region {region}, and receive no events until its leader reports its progress: \
             `braid admin region show {region}` shows the leader; restart that store, or transfer leadership"
        ),
        false => format!(
            "watches at {who} have waited {waited} s for keys whose region is not known: check whether all stores \
             are up"
        ),
    }
}
