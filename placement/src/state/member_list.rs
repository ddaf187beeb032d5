//! The list of members of placement's group, once it has been changed, and the alarms raised by administrators.
//!
//! The leader replaces it as a whole. It is the only one to change it, one change at a time (`crate::membership::member_list`).

use braid_proto::pb::{ListedMember, MemberList};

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

    pub(super) fn set_member_list(&mut self, member_list: MemberList) -> (PlacementApplyResult, Vec<StateRow>) {
        self.member_list = member_list;
        (PlacementApplyResult::Done, vec![StateRow::MemberList])
    }
}
