//! The alarms that close a cluster. One is a mark that placement keeps among the alarms raised by clients, although it is none of etcd's.

use crate::etcd::etcdserverpb::AlarmType;
use crate::pb::RaisedAlarm;

/// A restore has begun, and is not complete. Proxies serve no clients meanwhile, and do not list this as an alarm.
pub const UNFINISHED_RESTORE: RaisedAlarm = RaisedAlarm { member_id: 0, kind: 1_000 };

/// `braid migrate` fills this cluster, and has not opened it yet. Proxies reject backups and changes of users meanwhile.
/// The number is "move" in ASCII.
pub const UNFINISHED_MOVE: RaisedAlarm = RaisedAlarm { member_id: 0x6d6f_7665, kind: AlarmType::Corrupt as i32 };

/// Whether `alarm` forbids all changes. `braid migrate` raises etcd's `CORRUPT` in the cluster that it fills.
pub fn closes(alarm: &RaisedAlarm) -> bool {
    alarm.kind == i32::from(AlarmType::Corrupt) || *alarm == UNFINISHED_RESTORE
}
