//! Background tasks that keep failing. Their processes go on serving, so no other check notices them before the consequences.

use braid_proto::id::StoreId;
use braid_proto::pb::FailingTask;

use super::{ClusterView, HealthFindings, Kind};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    // The last report of an unresponsive store grows old, and that store has a finding of its own.
    let stores = cluster_view.records.keys().copied().filter(|id| !cluster_view.is_unresponsive(*id));
    let of_store = |id: StoreId| (cluster_view.name(id), cluster_view.leader_cache.liveness.failing_tasks(id));
    // A member in the process of a store reports the same tasks.
    let members = cluster_view.members.iter().filter(|member| cluster_view.colocated(member).is_empty());
    let members = members.map(|member| (format!("placement member {}", member.name), &member.failing_tasks[..]));
    for (who, tasks) in stores.map(of_store).chain(members) {
        for FailingTask { action, error, seconds } in tasks {
            let text =
                format!("{who} has been unable to {action} for {seconds} s ({error}): check its log and its disk");
            found.warning(Kind::TaskFailing, text);
        }
    }
}
