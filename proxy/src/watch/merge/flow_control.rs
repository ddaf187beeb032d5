//! Fetches history at the pace of the watches that need it (rule F5).
//!
//! 1. Every follow has a limit, a *page*. If its history is longer, the store ends it and names the next revision. The piece is then
//!    paused, and costs the store nothing.
//! 2. The piece is followed again when the group starts to deliver its last page. So it has at most two pages in memory.
//! 3. Pages come from the group's *window*. Half of it guarantees two pages to every piece. While the other half is free, pages are larger,
//!    because often only a few regions have events at a time.
//! 4. Only the revision that the group needs next may exceed a page. So large events of many regions do not pile up.
//! 5. A private group delivers nothing while all its members are behind, and so fetches nothing. Its live pieces are paused when they have
//!    filled half of the window.

use braid_proto::id::StoreId;

use super::range_pieces::{PieceLocation, WatchedPiece};
use super::watch_group::WatchGroup;
use super::{EventMerger, RelocateReason};

/// However many groups catch up, each has this window.
const WINDOW_BYTES_MIN: usize = 256 << 10;
/// The least that an event takes of a window, which thereby limits their number too.
const EVENT_BYTES_MIN: usize = 256;

impl EventMerger {
    /// A store has ended a follow at its limit, after all events below `next_revision`.
    pub fn left_at_limit(&mut self, store: StoreId, id: u64, next_revision: i64) {
        let Some((name, index)) = self.find(id) else { return };
        let piece = &self.groups[&name].tiling.pieces()[index];
        if piece.location.store() != Some(store) {
            return;
        }
        let reached = (next_revision - 1).min(piece.cut);
        // Only a later page is known to begin right above the piece's frontier.
        let resume_at = if piece.is_resumed { piece.frontier.min(reached) } else { reached };
        self.set_paused(name, index, reached, resume_at);
        self.advance(name);
    }

    /// Follows the paused pieces whose next page is due.
    pub(super) fn resume_pieces(&mut self, name: u64) {
        let window = self.window();
        let Some(group) = self.groups.get_mut(&name) else { return };
        let (delivered, has_room) = (group.frontier, group.buffered() < window);
        let is_due = |piece: &WatchedPiece| match piece.location {
            PieceLocation::Paused { resume_at } => piece.frontier <= delivered || has_room && resume_at <= delivered,
            _ => false,
        };
        let waits = |piece: &WatchedPiece| piece.cut < i64::MAX || piece.location.is_paused() && !is_due(piece);
        group.paused = group.tiling.pieces().iter().any(waits);
        let pieces = group.tiling.pieces().iter().enumerate();
        let due: Vec<usize> = pieces.filter(|(_, piece)| is_due(piece)).map(|(index, _)| index).collect();
        due.into_iter().for_each(|index| self.relocate(name, index, RelocateReason::None));
    }

    /// The limit for each of the `tiles` follows that replace the piece at `index`.
    pub(super) fn page_bytes(&self, group: &WatchGroup, index: usize, tiles: usize) -> usize {
        let (window, pieces) = (self.window(), group.tiling.pieces());
        let mut bytes = window / 4 / (pieces.len() - 1 + tiles);
        if pieces[index].is_resumed {
            let fetching =
                pieces.iter().filter(|piece| piece.location.store().is_some() && !piece.is_live(&self.feeds));
            let used = group.buffered() + fetching.map(|piece| piece.page_bytes).sum::<usize>();
            bytes = bytes.max((window / 2).saturating_sub(used) / 4 / tiles);
        }
        bytes.min(self.limits.page_bytes)
    }

    /// Whether a piece should pause instead of adding the new events of `revision` to a group that is far behind.
    pub(super) fn outruns(&self, group: &WatchGroup, piece: &WatchedPiece, revision: i64) -> bool {
        group.private
            && group.buffered() > self.window() / 2
            && !group.is_waiting(revision)
            && piece.is_live(&self.feeds)
            && piece.reached(&self.feeds) > group.frontier
    }

    /// Makes a group private if none of its members keeps up, so that it can wait for them without delaying new watches.
    pub(super) fn make_private_if_blocked(&mut self, name: u64) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        if !group.private && group.is_blocked(&self.limits) {
            (group.private, group.target) = (true, group.frontier);
            self.shared.remove(&(group.range.clone(), group.prev_kv));
            self.catching_up.insert(name);
        }
    }

    /// Returns the windows of groups that have caught up.
    pub(super) fn release_windows(&mut self) {
        self.catching_up.retain(|name| self.groups.get(name).is_some_and(|group| group.private || group.paused));
    }

    /// Bytes that a group may buffer or have requested: half of those at which events are dropped.
    fn window(&self) -> usize {
        let share = self.limits.total_bytes / 2 / self.catching_up.len().max(1);
        share.max(WINDOW_BYTES_MIN).min(self.limits.group_bytes / 2)
    }
}

impl WatchGroup {
    fn buffered(&self) -> usize {
        self.waiting_bytes.max(self.waiting_events * EVENT_BYTES_MIN)
    }
}
