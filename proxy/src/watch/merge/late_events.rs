//! Handles events that arrive although their store had promised that there would be none. That is an error of the store, but no watch may
//! miss them.
//!
//! The events on a follow are complete and in the order of the region's log; only the promise was wrong. So the follow stays, and all other
//! events that the promise had covered also arrive on it, and are recognised by that. A new follow would have to start below the promise,
//! and repeated events could not be told from missing ones.
//!
//! - Subscriptions that have received nothing later, and no promise, get the event now, in order.
//! - Others cannot get it in order. Their watch ends as if history had been compacted, so that the client reads everything again. It is
//!   never silently incomplete.

use super::watch_group::GroupMember;
use super::{EventMerger, SubscriptionLocation};

/// How many revisions before a late event there may be others on their way. A client that continues from the reported start of history gets
/// these too.
const UNDER_WAY: i64 = 1_000;

impl EventMerger {
    /// Ends the subscriptions of a group that want an event of `revision` and can no longer get it in order. Returns false if no members
    /// are left.
    pub(super) fn pass_by(&mut self, name: u64, revision: i64) -> bool {
        let Some(group) = self.groups.get_mut(&name) else { return false };
        let (range, prev_kv) = (group.range.clone(), group.prev_kv);
        // Members that are behind get it from a store when they have room, because the backlog does not have it.
        let gone = group.members.extract_if(.., |member| member.go_back(revision) || member.behind);
        let gone: Vec<GroupMember> = gone.collect();
        self.account(name, super::WatchGroup::trim_backlog);
        for member in gone {
            let waits = self.take_waits(name, member.id);
            let begin = member.is_past(revision).then(|| member.first_doubt(revision));
            match begin {
                Some(begin) if !member.behind => self.end(range.clone(), prev_kv, member, waits, begin),
                // A receiver without room is told later.
                _ => self.park(range.clone(), prev_kv, member, waits, begin),
            }
        }
        for home in self.homes.values_mut() {
            if let SubscriptionLocation::Parked(parked) = home
                && (&parked.range, parked.prev_kv) == (&range, prev_kv)
                && parked.compacted.is_none()
                && parked.member.go_back(revision)
            {
                parked.compacted = Some(parked.member.first_doubt(revision));
            }
        }
        self.remove_if_empty(name);
        self.groups.contains_key(&name)
    }

    /// Delivers waiting events at or below a group's frontier, which are late. Returns false if there are none.
    pub(super) fn deliver_late(&mut self, name: u64) -> bool {
        let is_late =
            |group: &super::WatchGroup| group.first_waiting().is_some_and(|revision| revision <= group.frontier);
        if !self.groups.get(&name).is_some_and(is_late) {
            return false;
        }
        let limits = self.limits;
        self.account(name, |group| group.deliver(group.frontier, &limits));
        self.after_delivery(name);
        true
    }
}

impl GroupMember {
    /// Whether the member wants an event of `revision`, but can no longer get that event in order.
    fn is_past(&self, revision: i64) -> bool {
        self.start <= revision && self.counted_on >= revision
    }

    /// The first revision at which the member may miss something after a late event of `revision`.
    fn first_doubt(&self, revision: i64) -> i64 {
        self.start.max(revision - UNDER_WAY)
    }

    /// Moves the member back so that it gets an event of `revision`. Returns true if that is not possible.
    fn go_back(&mut self, revision: i64) -> bool {
        if self.is_past(revision) {
            return true;
        }
        if self.start <= revision {
            self.next = self.next.min(self.first_doubt(revision).max(self.counted_on + 1));
        }
        false
    }
}
