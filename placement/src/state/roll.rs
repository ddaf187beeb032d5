//! The roll: the list of members of placement's group, once it has been changed, and the alarms raised by administrators.
//!
//! The leader replaces it as a whole. It is the only one to change it, one change at a time (`crate::membership::roll`).

use braid_proto::pb::{Roll, RollMember};

use super::rows::Row;
use super::{Applied, State};

impl State {
    /// The roll; see the module's documentation.
    pub fn roll(&self) -> &Roll {
        &self.roll
    }

    pub fn on_roll(&self, id: u64) -> Option<&RollMember> {
        self.roll.members.iter().find(|member| member.id == id)
    }

    pub(super) fn set_roll(&mut self, roll: Roll) -> (Applied, Vec<Row>) {
        self.roll = roll;
        (Applied::Done, vec![Row::Roll])
    }
}
