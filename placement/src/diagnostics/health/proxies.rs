//! Separate proxies that have stopped, are saturated or could not restart, and proxies whose first report a new leader awaits.
//!
//! A proxy that was killed may have been replaced. So it is reported only for a while after its event, which outlives placement's leader.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_common::peer_credential::ADVICE;
use braid_insight::vitals::ProxySaturation;
use braid_proto::pb::ProxyMember;
use braid_proto::pb::cluster_event::Kind as Event;
use braid_world::world;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::regions::texts::listed;
use crate::stores::liveness::LastProxyHeartbeat;
use crate::users::peer_credential::unconfigured_proxies;

/// How long a proxy that has become unresponsive is a warning.
const SILENT_SHOWN: Duration = Duration::from_secs(300);
/// A proxy that lacks users and roles for this long is reported. A start or an election takes less.
const USERS_LOAD_MAX: Duration = Duration::from_secs(10);

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let proxies: Vec<ProxyMember> = cluster_view.context.replica.read(|state| state.proxies().cloned().collect());
    let (events, now_ms) = (cluster_view.context.event_log.proxy_events(), world::unix_ms());
    let (mut awaited, mut silent) = (Vec::new(), Vec::new());
    for proxy in &proxies {
        let (id, name) = (proxy.member_id, proxy.name.as_str());
        let Some(event) = events.get(&id).filter(|event| event.kind() == Event::ProxyStopped) else {
            // A server that is down has a finding of its own.
            let answers = cluster_view.members.iter().any(|member| member.member_id == id && member.silent.is_empty());
            if (answers || events.contains_key(&id))
                && cluster_view.leader_cache.liveness.may_be_up_unheard(id, cluster_view.now)
            {
                awaited.push(name);
            }
            continue;
        };
        let age = Duration::from_millis(now_ms.abs_diff(event.at_ms));
        if event.is_warning && age < SILENT_SHOWN {
            silent.push(name);
        }
    }
    if !awaited.is_empty() {
        let text = format!(
            "the status of calls to {} is not known yet: the placement leader is new, and is waiting for reports",
            listed(awaited.iter())
        );
        found.warning(Kind::NotKnownYet, text);
    }
    if !silent.is_empty() {
        let text = format!(
            "{} stopped reporting, so clients need other endpoints: restart it, or remove it from the member list with `etcdctl member \
             remove`",
            named(&silent)
        );
        found.warning(Kind::ProxyStopped, text);
    }
}

pub fn check_users(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    for proxy in cluster_view.leader_cache.liveness.proxies(cluster_view.now) {
        if let Some(lacks_for) = proxy.lacks_users_for.filter(|lacks_for| *lacks_for >= USERS_LOAD_MAX) {
            found.error(Kind::UsersNotLoaded, format!(
                "{} serves no clients, because it has not loaded users and roles for {} s: its log has the reason; do not restart other \
                 servers or proxies meanwhile",
                proxy.member.name,
                lacks_for.as_secs()
            ));
        }
    }
}

/// A notice, because the limits differ during a rolling restart that changes them.
pub fn check_limits(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let proxies = cluster_view.leader_cache.liveness.proxies(cluster_view.now);
    let mut check = |flag: &str, value: fn(&LastProxyHeartbeat) -> Option<String>| {
        let known = proxies.iter().filter_map(|proxy| Some((value(proxy)?, proxy.member.name.as_str())));
        if let Some(values) = differing(known) {
            let text =
                format!("{flag} is {values}, so a request may pass at one endpoint and fail at another: set one value");
            found.add(Kind::ProxyLimitsDiffer, FindingSeverity::Notice, text);
        }
    };
    check("--max-txn-ops", |proxy| known_limit(proxy.txn_ops_max));
    check("--max-request-bytes", |proxy| known_limit(proxy.request_bytes_max));
    check("--client-cert-auth", |proxy| proxy.client_cert_auth.map(|is_set| is_set.to_string()));
}

fn known_limit(limit: u64) -> Option<String> {
    (limit > 0).then(|| limit.to_string())
}

/// `128 at a, b and 5000 at c`, if the `values` differ.
fn differing<'a>(values: impl Iterator<Item = (String, &'a str)>) -> Option<String> {
    let mut names: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    values.for_each(|(value, name)| names.entry(value).or_default().push(name));
    let values: Vec<String> =
        names.iter().map(|(value, names)| format!("{value} at {}", listed(names.iter()))).collect();
    (values.len() > 1).then(|| values.join(" and "))
}

/// Before the cluster version has risen, the pending upgrade names these proxies instead.
pub fn check_credential(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let lacking = cluster_view.context.replica.read(|state| match state.peer_access().is_required {
        true => unconfigured_proxies(state, cluster_view.leader_cache),
        false => Vec::new(),
    });
    let names: Vec<&str> = lacking.iter().map(|(_, name)| name.as_str()).collect();
    if !names.is_empty() {
        let text =
            format!("{} the peer credential only in memory, and cannot restart without it: {ADVICE}", named(&names));
        found.warning(Kind::ProxyCredential, text);
    }
}

/// A notice, because nothing is at risk. Requests that are rejected meanwhile have a finding of their own.
pub fn check_saturation(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let ProxySaturation { saturated, others } = &cluster_view.recent.proxies;
    if saturated.is_empty() {
        return;
    }
    let names: Vec<&str> = saturated.iter().map(String::as_str).collect();
    let advice = if *others == 0 { "add proxies" } else { "spread clients over all proxies, or add proxies" };
    let text =
        format!("{} run out of CPU, which limits throughput however many stores there are: {advice}", named(&names));
    found.add(Kind::ProxiesSaturated, FindingSeverity::Notice, text);
}

/// `proxy a has` or `proxies a, b have`.
fn named(names: &[&str]) -> String {
    match names {
        [name] => format!("proxy {name} has"),
        _ => format!("proxies {} have", listed(names.iter())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_limits_are_compared() {
        let of = |limits: [(u64, &str); 3]| {
            differing(limits.into_iter().filter_map(|(limit, name)| Some((known_limit(limit)?, name))))
        };
        assert_eq!(of([(128, "a"), (0, "b"), (128, "c")]), None);
        let text = of([(128, "a"), (5_000, "b"), (128, "c")]);
        assert_eq!(text.as_deref(), Some("128 at a, c and 5000 at b"));
    }
}
