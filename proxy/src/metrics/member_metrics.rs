//! Metrics about this member that etcd's dashboards and alert rules use, with etcd's names: its identity, and what it knows of the leader.
//! The leader is placement's, as known from the heartbeat.

use braid_proto::pb::StoresSize;
use metrics::{counter, gauge};

use crate::capabilities::{CLUSTER_VERSION, ETCD_VERSION};

const HAS_LEADER: &str = "etcd_server_has_leader";
const IS_LEADER: &str = "etcd_server_is_leader";
const CHANGES: &str = "etcd_server_leader_changes_seen_total";
const PROMOTED: &str = "etcd_server_learner_promote_successes";
const HEALTHY: &str = "etcd_server_health_success";
const UNHEALTHY: &str = "etcd_server_health_failures";

tokio::task_local! {
    /// Set while the process checks its own health.
    static IS_OWN_CHECK: ();
}

/// Sets the metrics that identify `member`.
pub fn set_identity(member: u64) {
    gauge!("etcd_server_id", "server_id" => format!("{member:x}")).set(1.0);
    gauge!("etcd_server_version", "server_version" => ETCD_VERSION).set(1.0);
    gauge!("etcd_cluster_version", "cluster_version" => CLUSTER_VERSION).set(1.0);
    set_is_learner(false);
    [CHANGES, PROMOTED, HEALTHY, UNHEALTHY].into_iter().for_each(|name| counter!(name).increment(0));
}

/// Counts a member that has got its vote because a client of this server asked for it.
pub fn promoted() {
    counter!(PROMOTED).increment(1);
}

/// Sets whether this member has no vote.
pub fn set_is_learner(is_learner: bool) {
    gauge!("etcd_server_is_learner").set(if is_learner { 1.0 } else { 0.0 });
}

/// Sets etcd's size and quota to those of the cluster.
pub fn set_size(data: StoresSize) {
    gauge!("etcd_mvcc_db_total_size_in_bytes").set(data.used_bytes as f64);
    gauge!("etcd_mvcc_db_total_size_in_use_in_bytes").set(data.used_bytes as f64);
    gauge!("etcd_server_quota_backend_bytes").set(data.capacity_bytes as f64);
}

/// Runs a health check that the process makes of itself. Such checks fail at every start, so the metrics leave them out.
pub async fn uncounted<T>(check: impl Future<Output = T>) -> T {
    IS_OWN_CHECK.scope((), check).await
}

/// Counts a request for `/health`.
pub fn was_healthy(well: bool) {
    if IS_OWN_CHECK.try_get().is_err() {
        counter!(if well { HEALTHY } else { UNHEALTHY }).increment(1);
    }
}

/// Counts a check of `/livez` or `/readyz`.
pub fn checked(kind: &'static str, name: &'static str, well: bool) {
    if IS_OWN_CHECK.try_get().is_ok() {
        return;
    }
    let status = if well { "success" } else { "error" };
    gauge!("etcd_server_healthcheck", "type" => kind, "name" => name).set(if well { 1.0 } else { 0.0 });
    counter!("etcd_server_healthchecks_total", "type" => kind, "name" => name, "status" => status).increment(1);
}

/// Tracks changes of placement's leader.
#[derive(Debug, Default)]
pub struct LeaderChangeTracker {
    /// The term of the last leader.
    last: Option<u64>,
}

impl LeaderChangeTracker {
    /// Records that `leader` leads in `term`; 0 means no leader. `myself` is this member.
    pub fn observe(&mut self, leader: u64, term: u64, myself: u64) {
        let flag = |is: bool| if is { 1.0 } else { 0.0 };
        gauge!(HAS_LEADER).set(flag(leader != 0));
        gauge!(IS_LEADER).set(flag(leader == myself));
        // Only terms count: a separate proxy may stand in for the leader, and proxies come and go.
        if leader != 0 && self.last.replace(term) != Some(term) {
            counter!(CHANGES).increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_counted_from_when_the_process_began() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let page = recorder.handle();
        let value = |name: &str| {
            let page = page.render();
            page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
        };
        let mut leaders = LeaderChangeTracker::default();
        metrics::with_local_recorder(&recorder, || {
            set_identity(2);
            for (leader, term, is) in [
                (0, 1, [0, 0, 0]),
                (1, 40, [1, 0, 1]),
                (0, 40, [0, 0, 1]),
                (1, 40, [1, 0, 1]),
                (3, 40, [1, 0, 1]),
                (2, 41, [1, 1, 2]),
                (2, 43, [1, 1, 3]),
            ] {
                leaders.observe(leader, term, 2);
                assert_eq!([HAS_LEADER, IS_LEADER, CHANGES].map(value), is.map(Some), "{leader} in {term}");
            }
        });
        assert!(page.render().contains("etcd_server_id{server_id=\"2\"} 1\n"));
    }
}
