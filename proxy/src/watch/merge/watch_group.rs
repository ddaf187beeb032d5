//! A watched range: the pieces that tile it, the events that wait for its frontier, and the members that receive them.
//!
//! - Each piece has its own frontier (`range_pieces`). The group's frontier is the lowest of them, and never decreases (R6).
//! - Events wait, by revision, until the frontier reaches them (F4). They are identified by (revision, sub-revision, key), so events that
//!   a piece receives again after it was followed again are dropped (F4).
//! - Events that members have not accepted yet are in the backlog, as long as that is small.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::key::{KeyRange, TAG_USER};
use braid_proto::pb::RegionEvent;
use rustc_hash::FxHashMap;

use super::deferred_nudges::EventRate;
use super::feed_state::FeedState;
use super::paced_delivery::PacedDelivery;
use super::pending_events::{self, PendingTxnEvents, REVISION_BYTES};
use super::range_pieces::{PieceLocation, RangePieces};
use super::{EventReceiver, MergerLimits, SubscriptionId};
use crate::watch::RegionsCharge;
use crate::watch::batch::EventBatch;

/// Maximum number of revisions, and approximate size, of a batch. A response that is not read keeps its whole batch in memory.
const BATCH_REVISIONS: usize = 1_024;
const BATCH_BYTES: usize = BATCH_REVISIONS * (REVISION_BYTES + 32);
/// The backlog is trimmed again when one in so many of the members that are behind have caught up or left.
const TRIM_SHARE: usize = 16;

pub struct GroupMember {
    pub id: SubscriptionId,
    /// The first revision that the member wanted originally.
    pub start: i64,
    /// The first revision that the member wants and has not accepted yet.
    pub next: i64,
    /// The highest revision of which the member has received an event, or up to which it was promised that nothing more will follow. An
    /// event at or below that revision can no longer be delivered in order.
    pub counted_on: i64,
    /// Whether the member's receiver had no room. Then `next` is in the backlog, unless `next` is above the group's frontier.
    pub behind: bool,
    pub receiver: Arc<dyn EventReceiver>,
}

impl GroupMember {
    /// Offers the member the part of `batch` that it has not accepted yet, which must not be empty. Returns false if that part does not
    /// fit whole.
    fn offer(&mut self, batch: &EventBatch) -> bool {
        let from = batch.position(self.next);
        let taken = self.receiver.take(self.id, batch, from);
        if taken > from {
            self.counted_on = self.counted_on.max(batch.revision(taken - 1));
        }
        let all = taken >= batch.len();
        self.next = if all { batch.last() + 1 } else { batch.revision(taken) };
        all
    }
}

/// Batches that lagging members still have to accept.
#[derive(Default)]
struct GroupBacklog {
    deliveries: VecDeque<SizedBatch>,
    events: usize,
    bytes: usize,
    /// How many more members may catch up or leave before the backlog is trimmed again. Always fewer than are behind.
    leeway: usize,
}

/// A batch and its size.
struct SizedBatch {
    batch: EventBatch,
    events: usize,
    bytes: usize,
}

/// The watches on one range.
pub struct WatchGroup {
    pub range: KeyRange,
    /// Whether events include the previous value.
    pub prev_kv: bool,
    /// Whether the group is for subscriptions that are catching up. Subscriptions that want only new events join shared groups.
    pub private: bool,
    /// If there is no shared group to join, a private one becomes shared when it has reached this revision.
    pub target: i64,
    /// Inclusive. Everything up to here has been delivered. Never decreases.
    pub frontier: i64,
    /// Inclusive. No member needs anything up to here, because it is compacted somewhere.
    pub skipped: i64,
    /// For a private group: the lowest frontier of its lagging follows, at the last check that found any.
    pub lagged_at: Option<i64>,
    /// The group's members, sorted by id.
    pub members: Vec<GroupMember>,
    /// Revisions that callers are waiting for.
    pub waits: BTreeSet<(SubscriptionId, i64)>,
    /// Whether some pieces are paused or have a cut.
    pub paused: bool,
    /// Since when events have been waiting without a delivery.
    pub idle_since: Duration,
    /// Set while delayed events are being delivered gradually.
    pub pacing: Option<PacedDelivery>,
    pub(super) event_rate: EventRate,
    /// The number of waiting events at which the group's limit is checked again. Set when too many events wait, but all have the same
    /// revision.
    pub recheck_at: usize,
    pub waiting_events: usize,
    /// The size of the waiting events, in bytes.
    pub waiting_bytes: usize,
    /// The pieces that cover the range.
    pub tiling: RangePieces,
    /// What a member has paid for the pieces. It lasts as long as they do, also if that member leaves.
    pub charge: Option<RegionsCharge>,
    waiting: BTreeMap<i64, PendingTxnEvents>,
    backlog: Option<Box<GroupBacklog>>,
}

impl WatchGroup {
    /// A group for events above `frontier`, with a single piece that has no location yet.
    pub fn new(range: KeyRange, prev_kv: bool, frontier: i64, piece: u64) -> Self {
        Self {
            tiling: RangePieces::new(range.clone(), frontier, piece),
            charge: None,
            range,
            prev_kv,
            private: false,
            target: i64::MAX,
            frontier,
            skipped: 0,
            lagged_at: None,
            members: Vec::new(),
            waits: BTreeSet::new(),
            paused: false,
            idle_since: Duration::ZERO,
            pacing: None,
            event_rate: EventRate::default(),
            recheck_at: 0,
            waiting_events: 0,
            waiting_bytes: 0,
            waiting: BTreeMap::new(),
            backlog: None,
        }
    }

    /// The lowest frontier of the group's pieces. See `RangePieces::min_frontier`.
    pub fn compute_frontier(&mut self, feeds: &FxHashMap<StoreId, FeedState>) -> i64 {
        self.tiling.min_frontier(feeds, self.frontier)
    }

    /// Adds events of one revision, received by the piece at `index`. Returns true if at least one of them is now waiting.
    pub fn buffer_events(&mut self, index: usize, revision: i64, events: &[RegionEvent]) -> bool {
        let range = &self.tiling.pieces()[index].range;
        let mut news = false;
        for region_event in events {
            let Some(event) = &region_event.event else { continue };
            if contains_user(range, pending_events::key(event))
                && let Some(bytes) =
                    self.waiting.entry(revision).or_default().add(region_event.sub, event, self.prev_kv)
            {
                self.waiting_events += 1;
                self.waiting_bytes += bytes;
                news = true;
            }
        }
        news
    }

    /// The revision of the `events`-th waiting event; the frontier for 0.
    pub fn waits_until(&self, events: usize) -> i64 {
        let mut left = events;
        let mut through = self.frontier;
        for (revision, held) in &self.waiting {
            if left == 0 {
                break;
            }
            (left, through) = (left.saturating_sub(held.len()), *revision);
        }
        through
    }

    pub fn first_waiting(&self) -> Option<i64> {
        self.waiting.first_key_value().map(|(revision, _)| *revision)
    }

    pub fn last_waiting(&self) -> Option<i64> {
        self.waiting.last_key_value().map(|(revision, _)| *revision)
    }

    /// The highest revision that is waiting, or that a caller is waiting for; `None` if there is none.
    pub fn needed(&self) -> Option<i64> {
        self.last_waiting().max(self.waits.iter().map(|(_, revision)| *revision).max())
    }

    pub fn is_waiting(&self, revision: i64) -> bool {
        self.waiting.contains_key(&revision)
    }

    /// Whether the group needs frontiers at the moment.
    pub fn is_hot(&self) -> bool {
        match self.private {
            true => !self.all_behind(),
            false => self.paused || !self.waiting.is_empty() || !self.waits.is_empty(),
        }
    }

    /// Whether the group delivers nothing until a member has room. A shared group fills its backlog first.
    pub fn is_blocked(&self, limits: &MergerLimits) -> bool {
        (self.private || self.backlog_overflows(limits)) && self.all_behind()
    }

    pub(super) fn all_behind(&self) -> bool {
        self.members.iter().all(|member| member.behind)
    }

    /// Drops the later half of the waiting events. Returns the last revision of the earlier half, and the pieces that are beyond it: they
    /// have to receive everything after it again. The other pieces get a cut there. The earlier half stays, so the frontier can always
    /// advance. `None` if all events have the same revision.
    pub fn shed(&mut self, feeds: &FxHashMap<StoreId, FeedState>, limits: &MergerLimits) -> Option<(i64, Vec<usize>)> {
        let events_max = self.waiting_events.min(limits.group_events) / 2;
        let bytes_max = self.waiting_bytes.min(limits.group_bytes) / 2;
        let (mut cut, mut events, mut bytes) = (None, 0, 0);
        for (revision, held) in &self.waiting {
            events += held.len();
            bytes += held.bytes();
            if cut.is_some() && (events > events_max || bytes > bytes_max) {
                break;
            }
            cut = Some(*revision);
        }
        let cut = cut?;
        let later = self.waiting.split_off(&(cut + 1));
        if later.is_empty() {
            return None;
        }
        let mut dropped = vec![false; self.tiling.pieces().len()];
        for event in later.values().flat_map(PendingTxnEvents::events) {
            let key = pending_events::key(&event);
            let behind = self.tiling.pieces().partition_point(|piece| starts_at_or_before(&piece.range.start, key));
            dropped[behind.saturating_sub(1)] = true;
            self.waiting_events -= 1;
        }
        self.waiting_bytes -= later.values().map(PendingTxnEvents::bytes).sum::<usize>();
        let mut ahead = Vec::new();
        for index in (0..dropped.len()).filter(|index| dropped[*index]) {
            let piece = &self.tiling.pieces()[index];
            if piece.reached(feeds) > cut {
                ahead.push(index);
            } else if let PieceLocation::Joined { .. } = piece.location {
                self.tiling.change(index, |piece| piece.cut = cut);
            }
            // Other pieces receive everything above their frontier when they are followed again.
        }
        Some((cut, ahead))
    }

    /// Drops all waiting events up to `revision`, and continues above it: the members that wanted them are gone.
    pub fn skip_to(&mut self, revision: i64) {
        while let Some(first) = self.waiting.first_entry()
            && *first.key() <= revision
        {
            let held = first.remove();
            self.waiting_events -= held.len();
            self.waiting_bytes -= held.bytes();
        }
        self.frontier = self.frontier.max(revision);
        self.skipped = self.skipped.max(revision);
    }

    /// Delivers waiting events up to `revision`, or until the group is blocked, and advances the frontier that far.
    pub fn deliver(&mut self, revision: i64, limits: &MergerLimits) {
        while !self.is_blocked(limits)
            && let Some(delivery) = self.next_delivery(revision)
        {
            self.waiting_events -= delivery.events;
            self.waiting_bytes -= delivery.bytes;
            self.send_to_members(delivery);
        }
        let delivered = self.first_waiting().map_or(revision, |first| revision.min(first - 1));
        self.frontier = self.frontier.max(delivered);
    }

    /// Removes the first revisions of the waiting events up to `revision`.
    fn next_delivery(&mut self, revision: i64) -> Option<SizedBatch> {
        let (mut revisions, mut encoded, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        let (mut events, mut bytes) = (0, 0);
        while let Some(first) = self.waiting.first_entry()
            && *first.key() <= revision
            && revisions.len() < BATCH_REVISIONS
            && bytes < BATCH_BYTES
        {
            let (revision, held) = first.remove_entry();
            events += held.len();
            bytes += held.bytes();
            held.append_to(&mut encoded);
            revisions.push(revision);
            ends.push((encoded.len(), events));
        }
        (events > 0).then(|| SizedBatch {
            batch: EventBatch::from_encoded(revisions, encoded, ends, self.prev_kv),
            events,
            bytes,
        })
    }

    fn send_to_members(&mut self, delivery: SizedBatch) -> bool {
        let batch = &delivery.batch;
        let (mut refused, mut owed) = (false, false);
        for member in &mut self.members {
            if !member.behind && member.next <= batch.last() && !member.offer(batch) {
                (member.behind, refused) = (true, true);
            }
            owed |= member.behind;
        }
        if owed {
            let backlog = self.backlog.get_or_insert_default();
            backlog.events += delivery.events;
            backlog.bytes += delivery.bytes;
            backlog.deliveries.push_back(SizedBatch { batch: delivery.batch.without_views(), ..delivery });
        }
        refused
    }

    /// Offers a member that is behind what it has missed. Returns true if it has caught up.
    pub fn resume(&mut self, index: usize) -> bool {
        let member = &mut self.members[index];
        for delivery in self.backlog.iter().flat_map(|backlog| &backlog.deliveries) {
            if member.next <= delivery.batch.last() && !member.offer(&delivery.batch) {
                return false;
            }
        }
        member.behind = false;
        self.release_backlog();
        true
    }

    /// A member no longer needs the backlog. Trimming looks at all members, which would take quadratic time if it were done for each.
    pub fn release_backlog(&mut self) {
        match &mut self.backlog {
            Some(backlog) if backlog.leeway > 0 => backlog.leeway -= 1,
            _ => self.trim_backlog(),
        }
    }

    /// Removes what no member needs any more.
    pub fn trim_backlog(&mut self) {
        let Some(backlog) = &mut self.backlog else { return };
        let behind = self.members.iter().filter(|member| member.behind);
        backlog.leeway = behind.clone().count() / TRIM_SHARE;
        let Some(next) = behind.map(|member| member.next).min() else {
            self.backlog = None;
            return;
        };
        while backlog.deliveries.front().is_some_and(|delivery| delivery.batch.last() < next) {
            if let Some(delivery) = backlog.deliveries.pop_front() {
                backlog.events -= delivery.events;
                backlog.bytes -= delivery.bytes;
            }
        }
    }

    pub fn backlog_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.bytes)
    }

    /// Whether the backlog is too large.
    pub fn backlog_overflows(&self, limits: &MergerLimits) -> bool {
        let backlog = self.backlog.as_ref();
        backlog.is_some_and(|backlog| backlog.events > limits.backlog_events || backlog.bytes > limits.backlog_bytes)
    }

    /// Removes the members for which an overflowing backlog is kept. If all are behind, the group waits for the foremost instead, and keeps
    /// those within the same batch.
    pub fn take_slowest(&mut self) -> Vec<GroupMember> {
        let Some(backlog) = self.backlog.as_ref().filter(|_| self.all_behind()) else { return self.take_behind() };
        let foremost = self.members.iter().map(|member| member.next).max().unwrap_or(0);
        let ends = backlog.deliveries.iter().map(|delivery| delivery.batch.last());
        let passed = ends.take_while(|last| *last < foremost).last().unwrap_or(0);
        let slowest = self.members.extract_if(.., |member| member.next <= passed).collect();
        self.trim_backlog();
        slowest
    }

    /// Removes the members that are behind, and the backlog.
    pub fn take_behind(&mut self) -> Vec<GroupMember> {
        self.backlog = None;
        self.members.extract_if(.., |member| member.behind).collect()
    }

    /// The index of member `id`, or where it would be inserted.
    pub fn member(&self, id: SubscriptionId) -> Result<usize, usize> {
        self.members.binary_search_by_key(&id, |member| member.id)
    }

    /// The revision up to which a member has accepted everything. From now on, the member relies on that.
    pub fn promise(&mut self, index: usize) -> i64 {
        let member = &mut self.members[index];
        let taken = match member.behind {
            true => member.next - 1,
            false => self.frontier.max(member.next - 1),
        };
        member.counted_on = member.counted_on.max(taken);
        taken
    }
}

/// Whether the internal key for `key` is in `range`.
fn contains_user(range: &KeyRange, key: &[u8]) -> bool {
    starts_at_or_before(&range.start, key) && (range.end.is_empty() || !starts_at_or_before(&range.end, key))
}

/// Whether `bound`, an internal key, is at or before the internal key for `key`.
fn starts_at_or_before(bound: &[u8], key: &[u8]) -> bool {
    match bound.split_first() {
        Some((&TAG_USER, rest)) => rest <= key,
        Some((tag, _)) => *tag < TAG_USER,
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::watch::batch::RevisionEvents;

    #[derive(Default)]
    struct Room(AtomicBool);

    impl EventReceiver for Room {
        fn take(&self, _: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
            if self.0.load(Ordering::Relaxed) { batch.len() } else { from }
        }

        fn end(&self, _: SubscriptionId, _: i64) -> bool {
            unreachable!("nothing is compacted")
        }
    }

    #[test]
    fn many_members_catch_up_with_few_looks_at_all_of_them() {
        const MEMBERS: usize = 10_000;
        let (mut group, room) = (WatchGroup::new(KeyRange::default(), false, 0, 1), Arc::new(Room::default()));
        for id in (0..MEMBERS as u64).map(SubscriptionId) {
            let receiver = Arc::clone(&room) as Arc<dyn EventReceiver>;
            group.members.push(GroupMember { id, start: 1, next: 1, counted_on: 0, behind: false, receiver });
        }
        let batch = EventBatch::new(vec![RevisionEvents { revision: 1, events: vec![Default::default()] }]);
        assert!(group.send_to_members(SizedBatch { batch, events: 1, bytes: REVISION_BYTES }), "nobody has room");
        room.0.store(true, Ordering::Relaxed);
        let mut trims = 0;
        for index in 0..MEMBERS {
            trims += usize::from(group.backlog.as_ref().expect("somebody is behind").leeway == 0);
            assert!(group.resume(index));
        }
        assert!(trims < 200, "{trims}");
        assert!(group.backlog.is_none() && group.members.iter().all(|member| member.next == 2));
    }
}
