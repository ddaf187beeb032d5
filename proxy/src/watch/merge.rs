//! The merge as a value: its input is what stores send, its output is what subscriptions receive. No clock, no connection, no thread.
//!
//! ```text
//!  in                                                        out
//!  subscribe, unsubscribe, resume, want      ┐             ┌ Locate: find out where to follow a piece
//!  located, not_located, on_connection_lost  ├ EventMerger ┤ Follow, Unfollow, Nudge: to a store
//!  on_joined, on_left, on_events, frontier   │             ├ Reached: a wait has ended
//!  set_time, check, deliver_paced            │             ├ Broken: a store has broken its promise
//!  send_due_nudges                           ┘             └ events, passed to receivers immediately
//! ```
//!
//! 1. Subscriptions to the same range share a group, if it has not delivered anything that a new one still needs. Otherwise the new one
//!    catches up in a private group, with others that start nearby (`private_groups`), and then moves to the shared one.
//! 2. A group tiles its range with pieces, one for each region. If following a piece ends because of a refusal, a split or a broken
//!    connection, it keeps its frontier, is located again, and continues from there.
//! 3. Events (`feed_messages`) wait in the group until the lowest frontier of all pieces has reached them. Then all events of a revision
//!    are delivered together. Stores are nudged for their frontiers, in a busy group only after a while (`deferred_nudges`).
//! 4. The cost of a frontier depends on the number of groups that are waiting for it, not of those that exist.
//! 5. If a receiver has no room, it is behind. The group stores what it misses, within limits. Beyond them, the receiver is parked, and
//!    gets a private group when it has room. If all are behind, the group waits for them instead (`flow_control`).
//! 6. An event at or below its store's promise is an error. It is reported, and delivered to those who can still receive it in order
//!    (`late_events`).
//! 7. Events that were delayed for a while are delivered gradually (`paced_delivery`).
//! 8. Once a second, there is a check for regions that delay watches (`lagging_regions`), and for keys without a leader (`leaderless`).
//! 9. The amount of waiting events is limited by [`MergerLimits`] (`buffer_limits`), and they are stored encoded (`pending_events`).

mod buffer_limits;
mod deferred_nudges;
mod feed_messages;
pub mod feed_state;
mod flow_control;
mod lagging_regions;
mod late_events;
mod leaderless;
mod paced_delivery;
mod pending_events;
mod private_groups;
mod progress;
mod range_pieces;
pub mod watch_group;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Follow, HistoryLimit, Refusal, RegionEpoch};
use braid_world::{sabotage, world};
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};

use self::feed_state::FeedState;
use self::range_pieces::{PieceLocation, UnresponsivePiece, WatchedPiece};
use self::watch_group::{GroupMember, WatchGroup};
use super::{EventReceiver, SubscriptionId, SubscriptionSpec, WatchShortage};

#[derive(Clone, Copy, Debug)]
pub struct MergerLimits {
    /// Waiting events in one group.
    pub group_events: usize,
    /// The most bytes of waiting events in one group.
    pub group_bytes: usize,
    /// Waiting bytes in all groups.
    pub total_bytes: usize,
    /// Waiting bytes in all groups, even if each has a single revision. So it is also the size of the largest one.
    pub memory_bytes: usize,
    /// Events that a group stores for members that are behind.
    pub backlog_events: usize,
    /// The most bytes that a group stores for members that are behind.
    pub backlog_bytes: usize,
    /// Bytes that all groups store for members that are behind.
    pub backlogs_bytes: usize,
    /// The most history that one follow asks for.
    pub page_bytes: usize,
    /// How many revisions ago a subscription may start and still create a shared group. The group receives that much history before others
    /// in it, which only want new events, receive anything.
    pub recent: i64,
    /// Delayed events up to this number are delivered at once.
    pub at_once: usize,
    /// A group is busy if it has more events than this within the time by which its nudges would be deferred.
    pub prompt_events: u32,
}

impl Default for MergerLimits {
    fn default() -> Self {
        Self::within(MemoryBudget::default().limit())
    }
}

impl MergerLimits {
    /// The limits for a process whose memory budget has `budget` bytes.
    pub fn within(budget: usize) -> Self {
        Self {
            group_events: 200_000,
            group_bytes: (budget / 4).min(64 << 20),
            total_bytes: budget / 4,
            // A revision has to fit twice while it is delivered, and into one message.
            memory_bytes: (budget / 8 * 3).min(3 << 30),
            backlog_events: 4_096,
            // Below the total, so that a group blocks before its members are parked, which refetches its backlog.
            backlog_bytes: (budget / 16).min(4 << 20),
            backlogs_bytes: budget / 8,
            page_bytes: world::limit(2_048) << 10,
            recent: 1_000,
            at_once: 64,
            prompt_events: world::limit(4) as u32,
        }
    }
}

/// What the caller has to do.
#[derive(Debug, PartialEq)]
pub enum MergerEffect {
    /// Find out which regions have `range`, and their leaders, then call [`EventMerger::located`].
    Locate {
        piece: u64,
        range: KeyRange,
        /// How many attempts to follow the piece have failed in a row.
        attempt: u32,
        /// Why the piece is no longer followed.
        reason: RelocateReason,
    },
    /// Send `store` this order to follow a piece.
    Follow { store: StoreId, order: Follow },
    /// Tell `store` to end a follow.
    Unfollow {
        store: StoreId,
        /// The id of the follow.
        id: u64,
    },
    /// Nudge `store` for a frontier.
    Nudge {
        store: StoreId,
        /// The revision that the store's frontier has to reach.
        revision: i64,
    },
    /// A wait has ended: this subscription has received everything up to this revision.
    Reached { id: SubscriptionId, revision: i64 },
    /// Log an error: a store has sent an event that its frontier had already covered (rule F1). No watch has missed it.
    Broken {
        store: StoreId,
        region: RegionId,
        follow: u64,
        revision: i64,
        /// The promised frontier.
        frontier: i64,
    },
}

/// Why a piece has to be located.
#[derive(Clone, Debug, PartialEq)]
pub enum RelocateReason {
    /// The piece is new, or continues after a pause.
    None,
    Rejected(StoreId, Refusal),
    /// The connection to the store has ended, or could not be made.
    Lost(StoreId),
}

/// Where to follow a part of a piece.
#[derive(Clone, Debug)]
pub struct PieceRoute {
    pub range: KeyRange,
    pub region: RegionId,
    pub epoch: RegionEpoch,
    /// The store that most likely leads the region.
    pub store: StoreId,
}

/// Figures for the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergerCounts {
    pub groups: usize,
    /// The number of subscriptions.
    pub watches: usize,
    pub waiting_events: usize,
    /// How often a piece was followed again, except after a pause.
    pub refollows: u64,
}

/// Groups, feeds and subscriptions.
pub struct EventMerger {
    limits: MergerLimits,
    groups: FxHashMap<u64, WatchGroup>,
    /// The groups that new subscriptions join, by range and by whether they want previous values.
    shared: HashMap<(KeyRange, bool), u64>,
    joinable: private_groups::JoinableGroups,
    homes: FxHashMap<SubscriptionId, SubscriptionLocation>,
    /// Pieces by their current ids: the group and the first key.
    pieces: FxHashMap<u64, (u64, Bytes)>,
    feeds: FxHashMap<StoreId, FeedState>,
    /// Groups with pieces that no store is reporting on.
    unresponsive: FxHashSet<u64>,
    /// Groups that divide the memory for history among them. Those that have caught up stay until the next check.
    catching_up: FxHashSet<u64>,
    lags: lagging_regions::LaggingRegions,
    leader_searches: leaderless::LeaderSearches,
    /// Groups that are delivering delayed events gradually.
    paced_groups: FxHashSet<u64>,
    deferred_nudges: deferred_nudges::DeferredNudges,
    now: Duration,
    effects: Vec<MergerEffect>,
    next_id: u64,
    totals: buffer_limits::BufferTotals,
    refollows: u64,
}

/// Where a subscription is.
enum SubscriptionLocation {
    Group(u64),
    Parked(Box<ParkedSubscription>),
}

/// A subscription whose receiver has no room, and for which no group stores events.
struct ParkedSubscription {
    range: KeyRange,
    prev_kv: bool,
    member: GroupMember,
    waits: Vec<i64>,
    /// Set if the subscription has ended because history starts at this revision, and its receiver has not been told yet.
    compacted: Option<i64>,
}

impl EventMerger {
    pub fn new(limits: MergerLimits) -> Self {
        Self {
            limits,
            groups: FxHashMap::default(),
            shared: HashMap::new(),
            joinable: private_groups::JoinableGroups::default(),
            homes: FxHashMap::default(),
            pieces: FxHashMap::default(),
            feeds: FxHashMap::default(),
            unresponsive: FxHashSet::default(),
            catching_up: FxHashSet::default(),
            lags: lagging_regions::LaggingRegions::default(),
            leader_searches: leaderless::LeaderSearches::default(),
            paced_groups: FxHashSet::default(),
            deferred_nudges: deferred_nudges::DeferredNudges::new(),
            now: Duration::ZERO,
            effects: Vec::new(),
            next_id: 1,
            totals: buffer_limits::BufferTotals::default(),
            refollows: 0,
        }
    }

    /// Sets the time, counted from any starting point.
    pub fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Checks which regions delay watches, and why. Call this about once a second. `heard` is the newest revision that this process has
    /// heard of.
    pub fn check(&mut self, heard: i64) {
        self.check_leaders();
        self.check_lags(heard);
        self.release_windows();
    }

    /// Asks all stores for a frontier that have not sent one since this process heard of `revision`.
    pub fn probe(&mut self, revision: i64) {
        let asked = self.feeds.iter_mut().filter_map(|(store, feed)| Some((*store, feed.probe(revision)?)));
        self.effects.extend(asked.map(|(store, revision)| MergerEffect::Nudge { store, revision }));
    }

    /// Whether anything is followed at `store`.
    pub fn follows_store(&self, store: StoreId) -> bool {
        self.feeds.get(&store).is_some_and(FeedState::is_followed)
    }

    /// Returns and removes the pending effects.
    pub fn effects(&mut self) -> Vec<MergerEffect> {
        std::mem::take(&mut self.effects)
    }

    pub fn counts(&self) -> MergerCounts {
        MergerCounts {
            groups: self.groups.len(),
            watches: self.homes.len(),
            waiting_events: self.totals.waiting_events,
            refollows: self.refollows,
        }
    }

    /// The memory of the events that the merger holds.
    pub fn bytes(&self) -> usize {
        self.totals.waiting_memory() + self.totals.backlogs_bytes
    }

    /// Adds a subscription. `newest` is the newest revision that this process has heard of.
    pub fn subscribe(
        &mut self,
        id: SubscriptionId,
        wanted: SubscriptionSpec,
        receiver: Arc<dyn EventReceiver>,
        newest: i64,
    ) {
        let start = wanted.start.max(1);
        let member = GroupMember { id, start, next: start, counted_on: 0, behind: false, receiver };
        self.enter(wanted.range, wanted.prev_kv, member, Vec::new(), newest);
    }

    pub fn unsubscribe(&mut self, id: SubscriptionId) {
        match self.homes.remove(&id) {
            Some(SubscriptionLocation::Group(name)) => {
                if let Some(group) = self.groups.get_mut(&name) {
                    if let Ok(index) = group.member(id) {
                        group.members.remove(index);
                    }
                    group.waits.retain(|(waiting, _)| *waiting != id);
                }
                self.account(name, WatchGroup::release_backlog);
                self.remove_if_empty(name);
            }
            Some(SubscriptionLocation::Parked(_)) => {}
            None => return,
        }
        self.effects.push(MergerEffect::Reached { id, revision: i64::MAX });
    }

    /// The receiver has room again.
    pub fn resume(&mut self, id: SubscriptionId, newest: i64) {
        match self.homes.get(&id) {
            Some(SubscriptionLocation::Group(name)) => {
                let name = *name;
                let Some(group) = self.groups.get(&name) else { return };
                if let Ok(index) = group.member(id)
                    && group.members[index].behind
                    && self.account(name, |group| group.resume(index))
                {
                    match self.groups.get_mut(&name).filter(|group| group.private) {
                        Some(group) => {
                            group.target = newest;
                            self.mark_hot(name);
                            self.advance(name);
                        }
                        None => self.after_delivery(name),
                    }
                }
            }
            Some(SubscriptionLocation::Parked(_)) => {
                let Some(SubscriptionLocation::Parked(parked)) = self.homes.remove(&id) else { return };
                let ParkedSubscription { range, prev_kv, member, waits, compacted } = *parked;
                match compacted {
                    Some(compacted) => self.end(range, prev_kv, member, waits, compacted),
                    None => self.enter(range, prev_kv, member, waits, newest),
                }
            }
            None => {}
        }
    }

    /// The revision up to which the receiver of `id` has accepted everything; `None` if there is no such subscription.
    pub fn frontier(&mut self, id: SubscriptionId) -> Option<i64> {
        match self.homes.get(&id)? {
            SubscriptionLocation::Parked(parked) => Some(parked.member.next - 1),
            SubscriptionLocation::Group(name) => {
                let group = self.groups.get_mut(name)?;
                // While nothing waits in a group, its frontier is only computed on demand.
                if group.waiting_events == 0 {
                    let reached = group.compute_frontier(&self.feeds);
                    group.frontier = group.frontier.max(reached);
                }
                let index = group.member(id).ok()?;
                Some(group.promise(index))
            }
        }
    }

    /// Starts to wait for the frontier of `id` to reach `revision`. Returns true if it already has, or if there is no such subscription.
    /// Otherwise [`MergerEffect::Reached`] follows.
    pub fn want(&mut self, id: SubscriptionId, revision: i64) -> bool {
        if self.frontier(id).is_none_or(|frontier| frontier >= revision) {
            return true;
        }
        match self.homes.get_mut(&id) {
            Some(SubscriptionLocation::Parked(parked)) => {
                if !parked.waits.contains(&revision) {
                    parked.waits.push(revision);
                }
            }
            Some(SubscriptionLocation::Group(name)) => {
                let name = *name;
                if let Some(group) = self.groups.get_mut(&name) {
                    group.waits.insert((id, revision));
                }
                self.mark_hot(name);
                self.nudge_stores(name, revision, None, FeedState::want_now);
            }
            None => return true,
        }
        false
    }

    /// Cancels the wait for the frontier of `id` to reach `revision`.
    pub fn give_up(&mut self, id: SubscriptionId, revision: i64) {
        match self.homes.get_mut(&id) {
            Some(SubscriptionLocation::Parked(parked)) => parked.waits.retain(|wanted| *wanted != revision),
            Some(SubscriptionLocation::Group(name)) => {
                if let Some(group) = self.groups.get_mut(name) {
                    group.waits.remove(&(id, revision));
                }
            }
            None => {}
        }
    }

    /// Follows a piece at the given locations. `tiles` cover it, in key order. Ignored if the piece is not being located.
    pub fn located(&mut self, piece: u64, tiles: Vec<PieceRoute>) {
        let Some((name, index)) = self.find(piece) else { return };
        let group = &self.groups[&name];
        if group.tiling.pieces()[index].location != PieceLocation::Nowhere || tiles.is_empty() {
            return;
        }
        let page_bytes = self.page_bytes(group, index, tiles.len());
        let Some(group) = self.groups.get_mut(&name) else { return };
        // A split ends no watch: the watch has paid for two pieces, and a group that has several pays for no more.
        if group.tiling.pieces().len() == 1 && tiles.len() > 2 {
            group.charge = group.members.iter().find_map(|member| member.receiver.pay_for_regions(tiles.len()));
            if group.charge.is_none() {
                return self.give_up_group(name, WatchShortage::Regions);
            }
        }
        let old = &group.tiling.pieces()[index];
        // What the group has delivered need not be sent again.
        let delivered = old.frontier.max(group.frontier);
        sabotage!(R6, let delivered = 0);
        let (frontier, attempt, silence, is_resumed) = (delivered, old.attempt, old.silence, old.is_resumed);
        self.pieces.remove(&piece);
        let mut pieces = Vec::with_capacity(tiles.len());
        for PieceRoute { range, region, epoch, store } in tiles {
            let id = self.next_id;
            self.next_id += 1;
            self.pieces.insert(id, (name, range.start.clone()));
            let order = Follow {
                id,
                region_id: region.0,
                epoch: Some(epoch),
                start: range.start.clone(),
                end: range.end.clone(),
                after: frontier,
                prev_kv: group.prev_kv,
                // The hub adds what was heard.
                limit: Some(HistoryLimit { bytes: page_bytes as u64, required: group.frontier + 1, heard: 0 }),
            };
            self.effects.push(MergerEffect::Follow { store, order });
            let (location, silence) =
                (PieceLocation::Requested { store, region }, UnresponsivePiece { region, ..silence });
            pieces.push(WatchedPiece {
                id,
                range,
                frontier,
                attempt,
                location,
                silence,
                cut: i64::MAX,
                page_bytes,
                is_resumed,
            });
        }
        group.tiling.retile(index, pieces);
        self.note_unresponsive(name);
    }

    /// No location was found for a piece.
    pub fn not_located(&mut self, piece: u64) {
        let Some((name, index)) = self.find(piece) else { return };
        let piece = &self.groups[&name].tiling.pieces()[index];
        if piece.location == PieceLocation::Nowhere {
            self.leader_searches.on_no_route(piece.silence.region);
            self.relocate(name, index, RelocateReason::None);
        }
    }

    /// Updates [`EventMerger::unresponsive`] after a change of a group's pieces.
    fn note_unresponsive(&mut self, name: u64) {
        match self.groups.get(&name).is_some_and(|group| group.tiling.is_unresponsive()) {
            true => self.unresponsive.insert(name),
            false => self.unresponsive.remove(&name),
        };
    }

    fn find(&self, piece: u64) -> Option<(u64, usize)> {
        let (name, start) = self.pieces.get(&piece)?;
        Some((*name, self.groups.get(name)?.tiling.find(start, piece)?))
    }

    /// A subscription joins the shared group, creates it, or gets a private one.
    fn enter(&mut self, range: KeyRange, prev_kv: bool, mut member: GroupMember, waits: Vec<i64>, newest: i64) {
        member.behind = false;
        let key = (range, prev_kv);
        let name = match self.shared(&key) {
            Some((name, frontier, reached)) if frontier < member.next && member.counted_on <= reached => name,
            None if member.next + self.limits.recent > newest => self.create_group(key, member.next - 1, None),
            _ => self.find_or_create_private(key, &member, newest),
        };
        if member.next <= newest {
            self.catching_up.insert(name);
        }
        self.settle_in(name, member, waits);
    }

    /// Adds a member to a group that has not delivered anything that the member still needs.
    fn settle_in(&mut self, name: u64, member: GroupMember, waits: Vec<i64>) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let id = member.id;
        let index = group.member(id).unwrap_or_else(|index| index);
        group.members.insert(index, member);
        self.homes.insert(id, SubscriptionLocation::Group(name));
        for revision in waits {
            if self.want(id, revision) {
                self.effects.push(MergerEffect::Reached { id, revision });
            }
        }
    }

    fn create_group(&mut self, (range, prev_kv): (KeyRange, bool), frontier: i64, private: Option<i64>) -> u64 {
        let (name, piece) = (self.next_id, self.next_id + 1);
        self.next_id += 2;
        let mut group = WatchGroup::new(range.clone(), prev_kv, frontier, piece);
        match private {
            Some(target) => (group.private, group.target) = (true, target),
            None => _ = self.shared.insert((range.clone(), prev_kv), name),
        }
        self.groups.insert(name, group);
        self.note_unresponsive(name);
        self.pieces.insert(piece, (name, range.start.clone()));
        self.effects.push(MergerEffect::Locate { piece, range, attempt: 0, reason: RelocateReason::None });
        name
    }

    fn remove_if_empty(&mut self, name: u64) {
        if self.groups.get(&name).is_none_or(|group| !group.members.is_empty()) {
            return;
        }
        let Some(group) = self.groups.remove(&name) else { return };
        self.unresponsive.remove(&name);
        self.paced_groups.remove(&name);
        self.catching_up.remove(&name);
        self.totals.waiting_events -= group.waiting_events;
        self.totals.waiting_bytes -= group.waiting_bytes;
        self.totals.backlogs_bytes -= group.backlog_bytes();
        for piece in group.tiling.pieces() {
            self.pieces.remove(&piece.id);
            leave(&mut self.feeds, piece.location);
            if let Some(store) = piece.location.store() {
                self.effects.push(MergerEffect::Unfollow { store, id: piece.id });
            }
        }
        if group.private {
            self.joinable.remove(&(group.range, group.prev_kv), name);
        } else {
            self.shared.remove(&(group.range, group.prev_kv));
        }
    }

    /// Locates a piece again. The piece continues from its own frontier (F4), under a new id.
    fn relocate(&mut self, name: u64, index: usize, reason: RelocateReason) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let piece = &group.tiling.pieces()[index];
        let attempt = if piece.is_settled(&self.feeds) { 0 } else { piece.attempt.saturating_add(1) };
        let is_resumed = piece.location.is_paused();
        let attempt = if is_resumed { 0 } else { attempt };
        let reached = piece.reached(&self.feeds);
        leave(&mut self.feeds, piece.location);
        let (old, id) = (piece.id, self.next_id);
        self.next_id += 1;
        self.refollows += u64::from(!is_resumed);
        group.tiling.change(index, |piece| {
            (piece.id, piece.frontier, piece.attempt, piece.location) = (id, reached, attempt, PieceLocation::Nowhere);
            (piece.cut, piece.is_resumed) = (i64::MAX, is_resumed);
            piece.silence.why = reason.why().unwrap_or(piece.silence.why);
        });
        let range = group.tiling.pieces()[index].range.clone();
        self.note_unresponsive(name);
        self.pieces.remove(&old);
        self.pieces.insert(id, (name, range.start.clone()));
        self.effects.push(MergerEffect::Locate { piece: id, range, attempt, reason });
    }

    /// From now on, the group needs frontiers.
    fn mark_hot(&mut self, name: u64) {
        let Some(group) = self.groups.get(&name) else { return };
        for store in group.tiling.stores() {
            self.feeds.entry(store).or_default().hot.insert(name);
        }
    }

    /// Asks the stores of a group for frontiers that reach `revision`, except the one that will send one anyway.
    fn nudge_stores(
        &mut self,
        name: u64,
        revision: i64,
        except: Option<StoreId>,
        want: fn(&mut FeedState, i64) -> Option<i64>,
    ) {
        let Some(group) = self.groups.get(&name) else { return };
        for store in group.tiling.stores().filter(|store| Some(*store) != except) {
            if let Some(revision) = want(self.feeds.entry(store).or_default(), revision) {
                self.effects.push(MergerEffect::Nudge { store, revision });
            }
        }
    }

    /// Changes a group, and updates the number of waiting events and the size of all backlogs.
    fn account<T>(&mut self, name: u64, change: impl FnOnce(&mut WatchGroup) -> T) -> T
    where
        T: Default,
    {
        let Some(group) = self.groups.get_mut(&name) else { return T::default() };
        let (events, bytes, backlog) = (group.waiting_events, group.waiting_bytes, group.backlog_bytes());
        let out = change(group);
        self.totals.waiting_events = self.totals.waiting_events + group.waiting_events - events;
        self.totals.waiting_bytes = self.totals.waiting_bytes + group.waiting_bytes - bytes;
        self.totals.backlogs_bytes = self.totals.backlogs_bytes + group.backlog_bytes() - backlog;
        out
    }

    /// Delivers everything that the frontiers allow.
    fn advance(&mut self, name: u64) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let delivered = group.frontier;
        let reached = group.compute_frontier(&self.feeds).max(delivered);
        let through = self.pace(name, reached);
        if through > delivered {
            let limits = self.limits;
            self.account(name, |group| group.deliver(through, &limits));
            self.make_private_if_blocked(name);
        }
        if self.groups.get(&name).is_some_and(|group| group.paused && group.pacing.is_none()) {
            self.go_on(name);
        }
        self.after_delivery(name);
    }

    /// Ends waits, parks members that are too far behind, and moves those that have caught up to the shared group.
    fn after_delivery(&mut self, name: u64) {
        let overflows =
            |merge: &Self| merge.groups.get(&name).is_some_and(|group| group.backlog_overflows(&merge.limits));
        if overflows(self) {
            // It may have events that nobody needs any more.
            self.account(name, WatchGroup::trim_backlog);
        }
        if overflows(self) {
            self.make_private_if_blocked(name);
            self.park_members(name, WatchGroup::take_slowest);
        }
        self.shed_backlogs();
        let Some(group) = self.groups.get_mut(&name) else { return };
        if !group.waits.is_empty() {
            let mut waits = std::mem::take(&mut group.waits);
            waits.retain(|(id, revision)| match group.member(*id) {
                Ok(index) if group.promise(index) < *revision => true,
                _ => {
                    self.effects.push(MergerEffect::Reached { id: *id, revision: *revision });
                    false
                }
            });
            group.waits = waits;
        }
        if group.private {
            self.move_over(name);
        }
    }

    /// The frontier of the shared group for a private one, or its equivalent.
    fn newest_shared(&self, name: u64) -> Option<i64> {
        let group = self.groups.get(&name)?;
        let shared = self.shared.get(&(group.range.clone(), group.prev_kv));
        match shared.and_then(|shared| self.groups.get(shared)) {
            Some(shared) => Some(shared.frontier),
            None => Some(group.target),
        }
    }

    /// The shared group for `key`, with its frontier and what its pieces have reached. Only a member that has received nothing above that
    /// may join; otherwise an event that arrives late could not be told from one that the member already has.
    fn shared(&mut self, key: &(KeyRange, bool)) -> Option<(u64, i64, i64)> {
        let name = *self.shared.get(key)?;
        let group = self.groups.get_mut(&name)?;
        let reached = group.compute_frontier(&self.feeds).max(group.frontier);
        Some((name, group.frontier, reached))
    }

    /// If a private group has delivered everything that the shared one has, it is no longer needed. Its member may already have some events
    /// above the shared group's frontier; it receives the rest from there.
    fn move_over(&mut self, name: u64) {
        let Some(newest) = self.newest_shared(name) else { return };
        let Some(group) = self.groups.get_mut(&name) else { return };
        // From the end, because the first members are resumed first.
        if group.frontier < newest || group.members.iter().rev().any(|member| member.behind) {
            return;
        }
        let (key, delivered) = ((group.range.clone(), group.prev_kv), group.frontier);
        let shared = match self.shared(&key) {
            Some((shared, _, reached)) if delivered <= reached => shared,
            Some(_) => return,
            None => {
                self.groups.entry(name).and_modify(|group| group.private = false);
                self.joinable.remove(&key, name);
                self.shared.insert(key, name);
                return;
            }
        };
        let Some(group) = self.groups.get_mut(&name) else { return };
        let members = std::mem::take(&mut group.members);
        let waits = std::mem::take(&mut group.waits);
        self.remove_if_empty(name);
        for mut member in members {
            member.next = member.next.max(delivered + 1);
            let own = waits.range((member.id, i64::MIN)..=(member.id, i64::MAX));
            self.settle_in(shared, member, own.map(|(_, revision)| *revision).collect());
        }
    }

    fn take_waits(&mut self, name: u64, id: SubscriptionId) -> Vec<i64> {
        let Some(group) = self.groups.get_mut(&name) else { return Vec::new() };
        let waits: Vec<_> = group.waits.range((id, i64::MIN)..=(id, i64::MAX)).copied().collect();
        waits.iter().for_each(|wait| _ = group.waits.remove(wait));
        waits.into_iter().map(|(_, revision)| revision).collect()
    }

    /// Parks the members of a group that `take` removes from it.
    fn park_members(&mut self, name: u64, take: fn(&mut WatchGroup) -> Vec<GroupMember>) {
        let Some(group) = self.groups.get(&name) else { return };
        let (range, prev_kv) = (group.range.clone(), group.prev_kv);
        for member in self.account(name, take) {
            let waits = self.take_waits(name, member.id);
            self.park(range.clone(), prev_kv, member, waits, None);
        }
        self.remove_if_empty(name);
    }

    fn park(&mut self, range: KeyRange, prev_kv: bool, member: GroupMember, waits: Vec<i64>, compacted: Option<i64>) {
        let id = member.id;
        self.homes.insert(
            id,
            SubscriptionLocation::Parked(Box::new(ParkedSubscription { range, prev_kv, member, waits, compacted })),
        );
    }

    /// Tells a subscription that it has ended, now or when there is room.
    fn end(&mut self, range: KeyRange, prev_kv: bool, member: GroupMember, waits: Vec<i64>, compacted: i64) {
        if !member.receiver.end(member.id, compacted) {
            return self.park(range, prev_kv, member, waits, Some(compacted));
        }
        self.homes.remove(&member.id);
        self.effects.push(MergerEffect::Reached { id: member.id, revision: i64::MAX });
    }
}

/// Records that a piece is no longer followed at its location.
fn leave(feeds: &mut FxHashMap<StoreId, FeedState>, location: PieceLocation) {
    if let PieceLocation::Joined { store, region, .. } = location
        && let Some(feed) = feeds.get_mut(&store)
    {
        feed.leave(region);
    }
}

#[cfg(test)]
mod tests;
