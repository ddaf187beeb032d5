//! Processes that keep crashing. Between two crashes they may serve, so no other check notices them.

use braid_proto::id::StoreId;
use braid_world::crashes::RECENT;

use super::{ClusterView, HealthFindings, Kind};

/// Fewer recent crashes are only events.
const CRASHES_MIN: u32 = 3;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    // The last report of an unresponsive store grows old, and it has a finding of its own.
    let stores = cluster_view.records.keys().copied().filter(|id| !cluster_view.is_unresponsive(*id));
    let of_store = |id: StoreId| (cluster_view.name(id), cluster_view.leader_cache.liveness.recent_crashes(id));
    let members = cluster_view.members.iter().filter(|member| cluster_view.colocated(member).is_empty());
    let members = members.map(|member| (format!("placement member {}", member.name), member.recent_crashes));
    for (who, crashes) in stores.map(of_store).chain(members).filter(|(_, crashes)| *crashes >= CRASHES_MIN) {
        let minutes = RECENT.as_secs() / 60;
        let text = format!(
            "{who} keeps crashing: it has stopped uncleanly {crashes} times in the last {minutes} minutes; check its log and the system \
             log (out of memory, a failed probe)"
        );
        found.warning(Kind::Crashing, text);
    }
}
