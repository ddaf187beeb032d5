//! Separate proxies that have stopped, are saturated or could not restart, and proxies whose first report a new leader awaits.
//!
//! A proxy that was killed may have been replaced. So it is reported only for a while after its event, which outlives placement's leader.

use std::time::Duration;

use braid_common::peer_credential::ADVICE;
use braid_insight::vitals::ProxySaturation;
use braid_proto::pb::ProxyMember;
use braid_proto::pb::cluster_event::Kind as Event;
use braid_world::world;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::peer_credential::unconfigured_proxies;
use crate::service::admin::texts::listed;

/// How long a proxy that has become unresponsive is a warning.
const SILENT_SHOWN: Duration = Duration::from_secs(300);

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
