//! Why a cluster is closed to its clients, and the errors that they get. Clients retry these. `crate::context::closed` has the rules.

use braid_control::alarm::LEFT;
use braid_proto::error::EtcdStatus;
use braid_proto::pb::{ClosedBy, RaisedAlarm};
use tonic::Code;

pub const RESTORING: EtcdStatus = unavailable("braid: a backup is being restored, or a restore was not completed");
const MIGRATING: EtcdStatus =
    unavailable("braid: this cluster is being filled by braid migrate, and the cut-over has not happened yet");
const MOVED_BACK: EtcdStatus = unavailable("braid: braid migrate undo has moved clients back to etcd");

const fn unavailable(message: &'static str) -> EtcdStatus {
    EtcdStatus { code: Code::Unavailable, message }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closure {
    /// A restore fills it, or it is a standby.
    Restore,
    /// A migration fills it.
    Migration,
    /// A migration has moved its clients back to etcd. Its data is complete.
    Left,
}

impl Closure {
    /// `None` if the cluster is open. `is_migration` describes an unfinished restore.
    pub fn of(closed_by: ClosedBy, is_migration: bool, alarms: &[RaisedAlarm]) -> Option<Self> {
        match closed_by {
            ClosedBy { migration: true, .. } => Some(Self::Migration),
            ClosedBy { restore: true, .. } => Some(if is_migration { Self::Migration } else { Self::Restore }),
            _ => alarms.contains(&LEFT).then_some(Self::Left),
        }
    }

    pub fn is_filling(self) -> bool {
        self != Self::Left
    }

    pub fn error(self) -> EtcdStatus {
        match self {
            Self::Restore => RESTORING,
            Self::Migration => MIGRATING,
            Self::Left => MOVED_BACK,
        }
    }
}
