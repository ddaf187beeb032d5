//! What closes a cluster to clients: etcd's alarm `CORRUPT`, and a restore or a migration that fills it ([`ClosedBy`]).
//!
//! etcd's API shows a migration as [`UNFINISHED_MOVE`], and does not show a restore.
//!
//! [`ClosedBy`]: braid_proto::pb::ClosedBy

use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::pb::RaisedAlarm;

/// The alarm as which `etcdctl alarm list` shows that `braid migrate` fills the cluster, and as which releases up to 0.6 have stored that.
/// The number is "move" in ASCII.
pub const UNFINISHED_MOVE: RaisedAlarm = RaisedAlarm { member_id: 0x6d6f_7665, kind: AlarmType::Corrupt as i32 };

/// The alarm with which `braid migrate undo` closes the cluster that clients have left. Unlike other alarms, it also forbids reads and
/// keep-alives. The number is "left" in ASCII.
pub const LEFT: RaisedAlarm = RaisedAlarm { member_id: 0x6c65_6674, kind: AlarmType::Corrupt as i32 };

/// An unfinished restore, as releases up to 0.6 have stored it. It is none of etcd's alarms.
pub const OLD_RESTORE_ALARM: RaisedAlarm = RaisedAlarm { member_id: 0, kind: 1_000 };

/// Whether `alarm` forbids all changes.
pub fn closes(alarm: &RaisedAlarm) -> bool {
    alarm.kind == i32::from(AlarmType::Corrupt)
}
