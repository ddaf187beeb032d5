//! What the merge does with the news of a store: follows that begin and end, events, frontiers, and the end of the connection.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{RefusalCause, RegionEvents, StoreFrontier};
use braid_world::sabotage;

use super::range_pieces::PieceLocation;
use super::watch_group::{GroupMember, WatchGroup};
use super::{EventMerger, MergerEffect, RelocateReason};
use crate::watch::{WatchDelayReason, WatchShortage};

/// After this many attempts to follow a store that has no memory for it, the watches of a group end. The attempts take about ten seconds, in
/// which the store's process can close the connections of clients that do not read.
pub(super) const FULL_STORE_ATTEMPTS: u32 = 40;

impl EventMerger {
    /// A store has started to send events for a follow. It has already sent everything up to `frontier`.
    pub fn on_joined(&mut self, store: StoreId, id: u64, frontier: i64) {
        let Some((name, index)) = self.find(id) else { return };
        let since = self.feeds.entry(store).or_default().count;
        let Some(group) = self.groups.get_mut(&name) else { return };
        let PieceLocation::Requested { store: asked, region } = group.tiling.pieces()[index].location else { return };
        if asked != store {
            return;
        }
        group.tiling.change(index, |piece| {
            piece.location = PieceLocation::Joined { store, region, since };
            piece.frontier = piece.frontier.max(frontier);
            (piece.silence.checks, piece.silence.why) = (0, WatchDelayReason::Locating);
        });
        self.leader_searches.on_joined(region);
        self.feeds.entry(store).or_default().join(region);
        self.note_unresponsive(name);
        let Some(group) = self.groups.get(&name) else { return };
        if !group.is_hot() {
            return;
        }
        let caught_up = if group.private { self.newest_shared(name) } else { None };
        let Some(group) = self.groups.get(&name) else { return };
        let reached = group.tiling.pieces()[index].frontier;
        let feed = self.feeds.entry(store).or_default();
        feed.hot.insert(name);
        if let Some(needed) = group.needed().max(caught_up)
            && needed > reached
        {
            let revision = feed.want_anew(needed);
            self.effects.push(MergerEffect::Nudge { store, revision });
        }
        self.advance(name);
    }

    /// A store has ended a follow, or has not started it.
    pub fn on_left(&mut self, store: StoreId, id: u64, reason: RelocateReason) {
        let Some((name, index)) = self.find(id) else { return };
        let piece = &self.groups[&name].tiling.pieces()[index];
        if piece.location.store() == Some(store) {
            let is_store_full =
                matches!(&reason, RelocateReason::Rejected(_, why) if why.cause() == RefusalCause::WatchLimit);
            if is_store_full && piece.attempt >= FULL_STORE_ATTEMPTS {
                return self.give_up_group(name, WatchShortage::Regions);
            }
            self.leader_searches.on_left(piece.silence.region, &reason);
            self.relocate(name, index, reason);
        }
    }

    /// Handles a follow that `store` has ended because its history before `compacted` is gone.
    pub fn left_compacted(&mut self, store: StoreId, id: u64, compacted: i64) {
        // Delivers what is possible before deciding which subscriptions lack something.
        if let Some((name, _)) = self.find(id) {
            self.deliver_unpaced(name);
        }
        let Some((name, index)) = self.find(id) else { return };
        let Some(group) = self.groups.get_mut(&name) else { return };
        if group.tiling.pieces()[index].location.store() != Some(store) {
            return;
        }
        let reached = group.tiling.pieces()[index].reached(&self.feeds).max(group.frontier);
        let through = compacted - 1;
        group.tiling.change(index, |piece| (piece.frontier, piece.cut) = (reached.max(through), i64::MAX));
        self.relocate(name, index, RelocateReason::None);
        if reached >= through {
            return;
        }
        let Some(group) = self.groups.get_mut(&name) else { return };
        let delivered = group.frontier;
        let needs_it = |member: &mut GroupMember| match member.behind {
            true => member.next < compacted,
            false => member.next.max(delivered + 1) < compacted,
        };
        let ended: Vec<GroupMember> = group.members.extract_if(.., needs_it).collect();
        self.account(name, WatchGroup::trim_backlog);
        self.account(name, |group| group.skip_to(through));
        for mut member in ended {
            let waits = self.take_waits(name, member.id);
            let Some(group) = self.groups.get(&name) else { return };
            let (range, prev_kv) = (group.range.clone(), group.prev_kv);
            match member.behind {
                // Another store may have more history, so it may still continue.
                true => self.park(range, prev_kv, member, waits, None),
                false => {
                    member.next = member.next.max(delivered + 1);
                    self.end(range, prev_kv, member, waits, compacted);
                }
            }
        }
        self.remove_if_empty(name);
    }

    /// A store has sent the events of one transaction.
    pub fn on_events(&mut self, store: StoreId, txn: &RegionEvents) {
        for id in &txn.ids {
            let Some((name, index)) = self.find(*id) else { continue };
            let Some(group) = self.groups.get(&name) else { continue };
            let piece = &group.tiling.pieces()[index];
            // Skips what was already received before the piece was followed there.
            if piece.location.store() != Some(store) || txn.revision <= piece.frontier.max(group.skipped) {
                continue;
            }
            if txn.revision > piece.cut {
                // Even a blocked group needs the next frontier, to pause the piece.
                self.feeds.entry(store).or_default().hot.insert(name);
                continue;
            }
            let promised = piece.reached(&self.feeds).max(group.frontier);
            let (was_hot, was_idle) = (group.is_hot(), group.first_waiting().is_none());
            if txn.revision <= promised {
                let (region, revision) = (piece.location.region().unwrap_or(RegionId::INVALID), txn.revision);
                self.effects.push(MergerEffect::Broken { store, region, follow: *id, revision, frontier: promised });
                if !self.pass_by(name, revision) {
                    continue;
                }
            } else if self.outruns(group, piece, txn.revision) {
                self.pause(name, index, promised);
                self.advance(name);
                continue;
            }
            if !self.account(name, |group| group.buffer_events(index, txn.revision, &txn.events)) {
                continue;
            }
            sabotage!(
                F4,
                if let Some(group) = self.groups.get_mut(&name) {
                    group.tiling.change(index, |piece| piece.frontier = piece.frontier.max(txn.revision));
                }
            );
            if was_idle && let Some(group) = self.groups.get_mut(&name) {
                group.idle_since = self.now;
            }
            if !was_hot {
                self.mark_hot(name);
            }
            if self.deliver_late(name) {
                continue;
            }
            self.nudge_for_event(name, index, store, txn.revision);
            self.shed(name);
            self.shed_groups();
        }
    }

    pub fn store_frontier(&mut self, store: StoreId, frontier: &StoreFrontier) {
        let feed = self.feeds.entry(store).or_default();
        if let Some(revision) = feed.on_frontier(frontier) {
            self.effects.push(MergerEffect::Nudge { store, revision });
        }
        let hot = std::mem::take(&mut feed.hot);
        for name in hot {
            self.advance(name);
            let stays = self
                .groups
                .get(&name)
                .is_some_and(|group| group.is_hot() && group.tiling.stores().any(|asked| asked == store));
            if stays {
                self.feeds.entry(store).or_default().hot.insert(name);
            }
        }
    }

    /// The connection to a store has failed.
    pub fn on_connection_lost(&mut self, store: StoreId) {
        self.disconnected(store, &RelocateReason::Lost(store));
    }

    /// The connection to a store has ended, with all follows on it.
    pub fn disconnected(&mut self, store: StoreId, reason: &RelocateReason) {
        let mut lost: Vec<u64> = Vec::new();
        for group in self.groups.values().filter(|group| group.tiling.stores().any(|asked| asked == store)) {
            lost.extend(group.tiling.pieces().iter().filter(|p| p.location.store() == Some(store)).map(|p| p.id));
        }
        for id in lost {
            self.on_left(store, id, reason.clone());
        }
        if let Some(feed) = self.feeds.get_mut(&store) {
            feed.reset();
        }
    }
}
