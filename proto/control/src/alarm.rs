//! What closes a cluster to clients: etcd's alarm `CORRUPT`, and a restore or a migration that fills it ([`ClosedBy`]).
//!
//! etcd's API shows a migration as [`UNFINISHED_MOVE`], and does not show a restore.

use braid_proto::cluster_version::{ClusterVersion, Gate};
use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::{ClosedBy, ProxyHeartbeatResponse, RaisedAlarm};

/// The alarm with which `braid migrate` of 0.6.0 has closed the cluster that it fills, and as which `etcdctl alarm list` shows that. The
/// number is "move" in ASCII.
pub const UNFINISHED_MOVE: RaisedAlarm = RaisedAlarm { member_id: 0x6d6f_7665, kind: AlarmType::Corrupt as i32 };

/// The alarm with which `braid migrate undo` closes the cluster that clients have left. Unlike other alarms, it also forbids reads and
/// keep-alives. The number is "left" in ASCII.
pub const LEFT: RaisedAlarm = RaisedAlarm { member_id: 0x6c65_6674, kind: AlarmType::Corrupt as i32 };

/// [`ClosedBy::restore`] as releases up to 0.6 store and send it. It is none of etcd's alarms.
pub const OLD_RESTORE_ALARM: RaisedAlarm = RaisedAlarm { member_id: 0, kind: 1_000 };

/// Whether `alarm` forbids all changes.
pub fn closes(alarm: &RaisedAlarm) -> bool {
    alarm.kind == i32::from(AlarmType::Corrupt)
}

/// The request that closes the cluster for a restore, or opens it after one.
pub fn set_restoring(is_restoring: bool, version: ClusterVersion) -> Change {
    match (version.allows(Gate::Since0_7), is_restoring) {
        (true, _) => Change::SetRestoring(is_restoring),
        (false, true) => Change::Raise(OLD_RESTORE_ALARM),
        (false, false) => Change::Lower(OLD_RESTORE_ALARM),
    }
}

/// The alarms that etcd's API lists, and what has closed the cluster, according to placement's `response`.
///
/// `Gate::Since0_7`: a leader of 0.6.0 sends no `closed_by`, and every leader sends the old alarm until the version has risen.
pub fn of_heartbeat(response: &ProxyHeartbeatResponse) -> (Vec<RaisedAlarm>, ClosedBy) {
    let alarms = &response.alarms;
    let closed_by = response.closed_by.unwrap_or_else(|| ClosedBy {
        restore: alarms.contains(&OLD_RESTORE_ALARM),
        migration: alarms.contains(&UNFINISHED_MOVE),
    });
    (alarms.iter().copied().filter(|alarm| *alarm != OLD_RESTORE_ALARM).collect(), closed_by)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_closes_the_cluster_and_is_not_listed_whichever_release_leads() {
        let closed_by = ClosedBy { restore: true, migration: true };
        for (alarms, sent) in [
            (vec![OLD_RESTORE_ALARM, UNFINISHED_MOVE], None),
            (vec![OLD_RESTORE_ALARM, UNFINISHED_MOVE], Some(closed_by)),
            (vec![UNFINISHED_MOVE], Some(closed_by)),
        ] {
            let response = ProxyHeartbeatResponse { alarms, closed_by: sent, ..Default::default() };
            assert_eq!(of_heartbeat(&response), (vec![UNFINISHED_MOVE], closed_by));
        }
    }

    #[test]
    fn a_leader_of_the_previous_release_is_asked_in_its_own_form() {
        assert_eq!(set_restoring(true, ClusterVersion::INITIAL), Change::Raise(OLD_RESTORE_ALARM));
        assert_eq!(set_restoring(false, ClusterVersion::INITIAL), Change::Lower(OLD_RESTORE_ALARM));
        assert_eq!(set_restoring(true, ClusterVersion::CURRENT), Change::SetRestoring(true));
    }
}
