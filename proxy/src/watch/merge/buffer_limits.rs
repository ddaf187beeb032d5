//! Limits the events that wait for a lagging region, however long that takes.
//!
//! 1. If more events are waiting than [`MergerLimits`] allow, a group drops the later half of them, from whatever piece they came.
//! 2. Pieces that are ahead pause at the cut. A lagging piece continues to be followed, because the group is waiting for its events. Its
//!    events above the cut are dropped too, and it pauses when it has reached the cut.
//! 3. A paused piece is followed again, from the cut, when the group has reached it.
//!
//! At least one revision stays in each group. If that is still too much, all groups but the largest are given up, and their members ask
//! again later. Watches end if a revision is too large by itself.
//!
//! What all groups store for members that are behind is limited as well.

use super::range_pieces::{PieceLocation, WatchedPiece};
use super::watch_group::{GroupMember, WatchGroup};
use super::{EventMerger, MergerEffect, MergerLimits, leave};
use crate::watch::WatchShortage;

/// What all groups hold together.
#[derive(Default)]
pub(super) struct BufferTotals {
    pub waiting_events: usize,
    pub waiting_bytes: usize,
    /// What is stored for members that are behind.
    pub backlogs_bytes: usize,
    /// Too many events wait, and no group can drop more. This many bytes must wait before that is checked again.
    recheck_at: usize,
}

impl BufferTotals {
    /// The memory of waiting events, with their sub-revisions.
    pub fn waiting_memory(&self) -> usize {
        self.waiting_bytes + self.waiting_events * size_of::<u32>()
    }
}

impl EventMerger {
    /// Pauses pieces that have reached their cut, and resumes paused ones when the others have caught up.
    pub(super) fn go_on(&mut self, name: u64) {
        let Some(group) = self.groups.get(&name) else { return };
        let is_there = |piece: &WatchedPiece| piece.cut < i64::MAX && piece.reached(&self.feeds) >= piece.cut;
        let pieces = group.tiling.pieces().iter().enumerate();
        let there: Vec<(usize, i64)> =
            pieces.filter(|(_, piece)| is_there(piece)).map(|(index, piece)| (index, piece.cut)).collect();
        there.into_iter().for_each(|(index, cut)| self.pause(name, index, cut));
        self.resume_pieces(name);
    }

    /// Stops following a piece. It will receive everything after `cut` again.
    pub(super) fn pause(&mut self, name: u64, index: usize, cut: i64) {
        let Some(group) = self.groups.get(&name) else { return };
        let piece = &group.tiling.pieces()[index];
        if let Some(store) = piece.location.store() {
            self.effects.push(MergerEffect::Unfollow { store, id: piece.id });
        }
        self.set_paused(name, index, cut, cut);
    }

    /// Records that a piece is no longer followed, and has all events up to `frontier`.
    pub(super) fn set_paused(&mut self, name: u64, index: usize, frontier: i64, resume_at: i64) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let piece = &group.tiling.pieces()[index];
        leave(&mut self.feeds, piece.location);
        let (old, id) = (piece.id, self.next_id);
        self.next_id += 1;
        let start = piece.range.start.clone();
        self.pieces.remove(&old);
        self.pieces.insert(id, (name, start));
        group.tiling.change(index, |piece| {
            (piece.id, piece.frontier, piece.location, piece.cut) =
                (id, frontier, PieceLocation::Paused { resume_at }, i64::MAX);
        });
        group.paused = true;
        self.catching_up.insert(name);
    }

    /// Frees space if too much is waiting: in the group `name`, or in the largest groups.
    pub(super) fn shed(&mut self, name: u64) {
        let Some(group) = self.groups.get(&name) else { return };
        let is_over = |group: &WatchGroup, limits: &MergerLimits| {
            group.waiting_events > limits.group_events || group.waiting_bytes > limits.group_bytes
        };
        if is_over(group, &self.limits) && group.waiting_events >= group.recheck_at {
            self.deliver_unpaced(name);
            if self.groups.get(&name).is_some_and(|group| is_over(group, &self.limits)) {
                self.drop_half(name);
            }
        }
        if self.totals.waiting_bytes <= self.limits.total_bytes || self.totals.waiting_bytes < self.totals.recheck_at {
            return;
        }
        // Frees a quarter, so that this is rarely necessary.
        for name in self.largest(|group| group.waiting_bytes) {
            if self.totals.waiting_bytes <= self.limits.total_bytes / 4 * 3 {
                break;
            }
            self.deliver_unpaced(name);
            self.drop_half(name);
        }
        let is_still_over = self.totals.waiting_bytes > self.limits.total_bytes;
        self.totals.recheck_at =
            if is_still_over { self.totals.waiting_bytes + self.totals.waiting_bytes / 4 } else { 0 };
    }

    /// Gives up whole groups if the events that they cannot drop take too much memory.
    pub(super) fn shed_groups(&mut self) {
        let most = self.limits.memory_bytes;
        if self.totals.waiting_bytes <= most {
            return;
        }
        let size = |group: &WatchGroup| group.waiting_bytes;
        let mut goes_on = None;
        for name in self.largest(size) {
            self.deliver_unpaced(name);
            self.drop_half(name);
            if self.totals.waiting_bytes <= most / 4 * 3 {
                break;
            }
            if self.groups.get(&name).is_some_and(|group| group.is_blocked(&self.limits)) {
                // It would keep its memory for as long as its clients do not read.
                self.park_members(name, WatchGroup::take_behind);
                continue;
            }
            let too_large =
                self.groups.get(&name).filter(|group| size(group) > most).and_then(WatchGroup::first_waiting);
            if too_large.is_some() || *goes_on.get_or_insert(name) != name {
                self.give_up_group(name, too_large.map_or(WatchShortage::Events, WatchShortage::Revision));
            }
        }
    }

    pub(super) fn give_up_group(&mut self, name: u64, shortage: WatchShortage) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let (range, prev_kv, delivered) = (group.range.clone(), group.prev_kv, group.frontier);
        let leaves = |member: &mut GroupMember| member.receiver.lacks_memory(member.id, shortage);
        for mut member in group.members.extract_if(.., leaves).collect::<Vec<_>>() {
            if !member.behind {
                member.next = member.next.max(delivered + 1);
            }
            let waits = self.take_waits(name, member.id);
            self.park(range.clone(), prev_kv, member, waits, None);
        }
        self.account(name, WatchGroup::trim_backlog);
        self.remove_if_empty(name);
    }

    /// Frees space if all groups together store too much for members that are behind: the groups that store the most park them.
    pub(super) fn shed_backlogs(&mut self) {
        if self.totals.backlogs_bytes <= self.limits.backlogs_bytes {
            return;
        }
        for name in self.largest(WatchGroup::backlog_bytes) {
            self.account(name, WatchGroup::trim_backlog);
            if self.totals.backlogs_bytes <= self.limits.backlogs_bytes / 4 * 3 {
                break;
            }
            self.park_members(name, WatchGroup::take_behind);
        }
    }

    /// The groups that have anything of this `size`, the largest first.
    fn largest(&self, size: impl Fn(&WatchGroup) -> usize) -> Vec<u64> {
        let sizes = self.groups.iter().map(|(name, group)| (size(group), *name));
        let mut largest: Vec<(usize, u64)> = sizes.filter(|(size, _)| *size > 0).collect();
        largest.sort_unstable_by(|a, b| b.cmp(a));
        largest.into_iter().map(|(_, name)| name).collect()
    }

    /// Drops the later half of the waiting events of a group. They will be received again.
    fn drop_half(&mut self, name: u64) {
        let (feeds, limits) = (&self.feeds, &self.limits);
        let Some(group) = self.groups.get_mut(&name) else { return };
        let (events, bytes) = (group.waiting_events, group.waiting_bytes);
        let Some((cut, ahead)) = group.shed(feeds, limits) else {
            group.recheck_at = events + events / 4 + 1;
            return;
        };
        (group.recheck_at, group.paused) = (0, true);
        self.totals.waiting_events -= events - group.waiting_events;
        self.totals.waiting_bytes -= bytes - group.waiting_bytes;
        tracing::debug!(ahead = ahead.len(), events, "too many events are buffered behind a lagging range");
        ahead.into_iter().for_each(|index| self.pause(name, index, cut));
    }
}
