//! The list of members of placement's group, once it has been changed, the alarms raised by clients, and what has closed the cluster.
//!
//! The leader replaces the list as a whole. It is the only one to change it, one change at a time (`context::member_list`).

use braid_control::alarm::{self, UNFINISHED_MOVE};
use braid_proto::pb::{ClosedBy, ListedMember, MemberList, RaisedAlarm};

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState};

impl PlacementState {
    /// The member list; see the module's documentation.
    pub fn member_list(&self) -> &MemberList {
        &self.member_list
    }

    pub fn listed_member(&self, id: u64) -> Option<&ListedMember> {
        self.member_list.members.iter().find(|member| member.id == id)
    }

    /// The operations that fill the cluster, and have not opened it yet.
    pub fn closed_by(&self) -> ClosedBy {
        self.closed_by
    }

    /// Whether clients can change nothing, because of an alarm or because the cluster is being filled.
    pub fn is_closed(&self) -> bool {
        self.closed_by.restore || self.closed_by.migration || self.member_list.alarms.iter().any(alarm::closes)
    }

    /// The alarms as etcd's API lists them, sorted: those raised by clients, and the one that stands for a migration.
    pub fn listed_alarms(&self) -> Vec<RaisedAlarm> {
        let mut alarms = self.member_list.alarms.clone();
        alarms.extend(self.closed_by.migration.then_some(UNFINISHED_MOVE));
        alarms.sort_unstable_by_key(|alarm| (alarm.member_id, alarm.kind));
        alarms
    }

    pub(super) fn set_member_list(&mut self, member_list: MemberList) -> (PlacementApplyResult, Vec<StateRow>) {
        self.member_list = member_list;
        (PlacementApplyResult::Done, vec![StateRow::MemberList])
    }
}
