//! The follows of one region. They are sent what is applied, on the thread that applies it.
//!
//! The lock is held while a batch is written and its events are queued, and while a follow takes the snapshot of its past. So each change
//! is in exactly one of the two. Events are queued before the pipeline learns that they are applied, and therefore before any frontier can
//! cover them (rule F1).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use braid_proto::id::Term;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::{Change, Refusal, RegionEvent, RegionEvents, TxnEffect};
use braid_store_core::pipeline::busy;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::catch_up_handover::EventAction as Happened;
use super::feed::{Follow, FollowKey};
use super::interval_tree::IntervalTree;
use crate::engine::{FrontierSnapshot, RegionData, SupersededRecords, client_key_value};

/// Keys and values up to this size are copied out of their raft entry.
const COPIED_MAX: usize = 64 << 10;

#[derive(Default)]
pub struct RegionFollows {
    state: Mutex<FollowIndex>,
    count: AtomicUsize,
    /// See [`Self::hold_back`].
    held_back: AtomicBool,
}

pub struct FollowsGuard<'a> {
    state: MutexGuard<'a, FollowIndex>,
    count: &'a AtomicUsize,
}

#[derive(Default)]
struct FollowIndex {
    /// Follows of one key, by that key. The order has no visible effect, and this hasher is safe even if clients choose the keys.
    singles: HashMap<Bytes, Vec<Arc<Follow>>>,
    /// Follows of more than one key, by range.
    ranges: IntervalTree<Vec<Arc<Follow>>>,
    /// How many follows want previous values.
    prev_kv: usize,
}

/// Follows of one feed that want the same events of a transaction.
type FollowGroup = (u64, bool, Vec<usize>);

impl RegionFollows {
    /// Whether anybody follows the region.
    pub fn any(&self) -> bool {
        self.count.load(Ordering::SeqCst) > 0
    }

    /// Set while the region is split, from before its locks are divided until its follows have ended. In between, it does not know of locks
    /// on keys that it has lost. It must promise nothing then, because the follows still count on it for these keys, too.
    pub fn hold_back(&self, held_back: bool) {
        self.held_back.store(held_back, Ordering::SeqCst);
    }

    /// Whether the follows must not be promised anything. To be checked after reading the region's frontier.
    pub fn is_held_back(&self) -> bool {
        self.held_back.load(Ordering::SeqCst)
    }

    pub fn lock(&self) -> FollowsGuard<'_> {
        FollowsGuard { state: self.state.lock(), count: &self.count }
    }

    pub fn remove(&self, follow: &Follow) {
        self.lock().remove(follow);
    }

    /// Ends all follows that began in `term` or earlier, with a message to their proxies.
    pub fn end_up_to_term(&self, term: Term, refusal: &Refusal) {
        let mut held = self.lock();
        let mut gone: Vec<Arc<Follow>> =
            held.state.all().filter(|follow| follow.term <= term).map(Arc::clone).collect();
        gone.sort_unstable_by_key(|follow| follow.key());
        for follow in &gone {
            follow.leave(Some(refusal.clone()), 0);
            held.remove(follow);
            follow.feed.forget(follow);
        }
    }
}

impl FollowsGuard<'_> {
    pub fn add(&mut self, follow: Arc<Follow>) {
        self.state.add(follow);
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// The moment from which on new events are kept for `follow`; `None` if it has ended.
    pub fn join(&mut self, follow: &Follow, data: &RegionData) -> Result<Option<FrontierSnapshot>, Damaged> {
        let moment = data.frontier_snapshot(&follow.range, follow.after)?;
        Ok(follow.handover.join().then_some(moment))
    }

    /// Makes `follow` live once its past events are queued. First queues the events that were applied meanwhile.
    pub fn go_live(&mut self, follow: &Follow) {
        follow.handover.go_live(|events| follow.feed.push_past(follow, events));
    }

    /// Whether anyone wants the previous value of `key` when it changes.
    pub fn wants_prev_kv(&self, key: &[u8]) -> bool {
        let mut wanted = false;
        if self.state.prev_kv > 0 {
            self.state.at(key, |follow| wanted |= follow.prev_kv);
        }
        wanted
    }

    /// Sends the follows what was just applied. `before` has the superseded records that are wanted.
    ///
    /// # Errors
    /// A previous value cannot be read. The caller must end the follows.
    pub fn publish(
        &mut self,
        data: &RegionData,
        txns: &[TxnEffect],
        before: &SupersededRecords,
    ) -> Result<(), Damaged> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return Ok(());
        }
        let mut slow = Vec::new();
        for txn in txns {
            self.state.publish(data, txn, before, &mut slow)?;
        }
        for follow in slow {
            self.remove(&follow);
            follow.feed.forget(&follow);
        }
        Ok(())
    }

    fn remove(&mut self, follow: &Follow) {
        if self.state.remove(follow) {
            self.count.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl FollowIndex {
    fn all(&self) -> impl Iterator<Item = &Arc<Follow>> {
        self.ranges.values().chain(self.singles.values()).flatten()
    }

    fn at<'s>(&'s self, key: &[u8], mut visit: impl FnMut(&'s Arc<Follow>)) {
        self.singles.get(key).into_iter().flatten().for_each(&mut visit);
        self.ranges.at(key, &mut |follows| follows.iter().for_each(&mut visit));
    }

    fn add(&mut self, follow: Arc<Follow>) {
        self.prev_kv += usize::from(follow.prev_kv);
        match single(&follow.range) {
            Some(key) => self.singles.entry(key).or_default().push(follow),
            None => match self.ranges.get_mut(&follow.range) {
                Some(follows) => follows.push(follow),
                None => self.ranges.insert(follow.range.clone(), vec![follow]),
            },
        }
    }

    fn remove(&mut self, follow: &Follow) -> bool {
        let key = single(&follow.range);
        let list = match &key {
            Some(key) => self.singles.get_mut(key),
            None => self.ranges.get_mut(&follow.range),
        };
        let Some(list) = list else { return false };
        let Some(at) = list.iter().position(|other| std::ptr::eq(Arc::as_ptr(other), follow)) else {
            return false;
        };
        list.swap_remove(at);
        let is_last = list.is_empty();
        match key {
            Some(key) if is_last => _ = self.singles.remove(&key),
            None if is_last => _ = self.ranges.remove(&follow.range),
            _ => {}
        }
        self.prev_kv -= usize::from(follow.prev_kv);
        true
    }

    /// Queues the events of one transaction, which are built once for all follows. Follows without room are ended, and added to `slow`.
    fn publish(
        &self,
        data: &RegionData,
        txn: &TxnEffect,
        before: &SupersededRecords,
        slow: &mut Vec<Arc<Follow>>,
    ) -> Result<(), Damaged> {
        let mut wanted: BTreeMap<FollowKey, (&Arc<Follow>, Vec<usize>)> = BTreeMap::new();
        let mut events: Vec<Option<RegionEvent>> = Vec::new();
        for (at, change) in txn.changes.iter().enumerate() {
            let (mut any, mut prev_kv) = (false, false);
            self.at(&change.key, |follow| {
                (any, prev_kv) = (true, prev_kv || follow.prev_kv);
                wanted.entry(follow.key()).or_insert_with(|| (follow, Vec::new())).1.push(at);
            });
            let sub = txn.subs.get(at).copied().unwrap_or(at as u32);
            let before = PrevKvSource { data, superseded: before, wanted: prev_kv };
            events.push(if any { event(&before, change, txn.revision, sub)? } else { None });
        }
        let mut groups: BTreeMap<FollowGroup, Vec<&Arc<Follow>>> = BTreeMap::new();
        let message = |ids: Vec<u64>, prev_kv: bool, permits: &[usize]| {
            let events = permits.iter().filter_map(|at| events[*at].clone());
            let shown = events.map(|event| if prev_kv { event } else { without_prev_kv(event) });
            RegionEvents { ids, revision: txn.revision, events: shown.collect() }
        };
        for (follow, permits) in wanted.into_values() {
            if permits.iter().all(|at| events[*at].is_none()) || txn.revision <= follow.after {
                continue;
            }
            let kept = || {
                let events = message(vec![follow.id], follow.prev_kv, &permits);
                let bytes = events.encoded_len();
                (events, bytes)
            };
            match follow.handover.on_event(kept) {
                Happened::Now => groups.entry((follow.feed.id, follow.prev_kv, permits)).or_default().push(follow),
                Happened::Settled => {}
                Happened::NoRoom => {
                    fell_behind(follow);
                    slow.push(Arc::clone(follow));
                }
            }
        }
        for ((_, prev_kv, permits), follows) in groups {
            let ids = follows.iter().map(|follow| follow.id).collect();
            let Some(first) = follows.first() else { continue };
            let to = follows.iter().map(|follow| &***follow);
            if first.feed.push_live(to, message(ids, prev_kv, &permits)).is_err() {
                for follow in follows {
                    fell_behind(follow);
                    slow.push(Arc::clone(follow));
                }
            }
        }
        Ok(())
    }
}

fn without_prev_kv(mut shown: RegionEvent) -> RegionEvent {
    if let Some(event) = &mut shown.event {
        event.prev_kv = None;
    }
    shown
}

/// Ends a follow because its proxy does not read its feed. The caller removes the follow from the lists.
fn fell_behind(follow: &Follow) {
    metrics::counter!("braid_watch_overflows_total").increment(1);
    follow.leave(Some(busy("the proxy fell behind")), 0);
}

struct PrevKvSource<'a> {
    data: &'a RegionData,
    superseded: &'a SupersededRecords,
    wanted: bool,
}

impl PrevKvSource<'_> {
    /// The record that `change` has superseded. `None` if nobody wants it, or if there was none. What apply has read is valid
    /// even below the compaction floor, which can overtake a large delete.
    fn of(&self, change: &Change, revision: i64, sub: u32) -> Result<Option<Record>, Damaged> {
        if !self.wanted || change.supersedes == 0 {
            return Ok(None);
        }
        match self.superseded.get(revision, sub) {
            // A record that the same transaction has written is not the previous value.
            Some(record) if record.mod_revision < revision => Ok(Some(record.clone())),
            _ => self.data.prev_record(&change.key, revision),
        }
    }
}

/// The event of a change that was just applied; `None` if it is not user data.
fn event(before: &PrevKvSource<'_>, change: &Change, revision: i64, sub: u32) -> Result<Option<RegionEvent>, Damaged> {
    let Some(key) = strip_user(&change.key).map(|key| own(&key)) else { return Ok(None) };
    let before = before.of(change, revision, sub)?;
    let (kind, kv) = if change.delete {
        (EventType::Delete, KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() })
    } else {
        let Change { create_revision, version, lease, ref value, .. } = *change;
        let value = own(value);
        (EventType::Put, KeyValue { key: key.clone(), create_revision, mod_revision: revision, version, value, lease })
    };
    let prev_kv = before.map(|record| client_key_value(key, record));
    Ok(Some(RegionEvent { sub, event: Some(Event { r#type: kind.into(), kv: Some(kv), prev_kv }) }))
}

/// Copies a part of a raft entry for an event, unless it is large. The proxy may take the event late, and a small part must not keep the
/// whole entry in memory.
fn own(part: &Bytes) -> Bytes {
    if part.len() <= COPIED_MAX { Bytes::copy_from_slice(part) } else { part.clone() }
}

/// The key, if `range` contains no other.
fn single(range: &KeyRange) -> Option<Bytes> {
    let (start, end) = (&range.start, &range.end);
    let one = end.len() == start.len() + 1 && end.starts_with(start) && end.ends_with(&[0]);
    one.then(|| start.clone())
}

#[cfg(test)]
mod tests {
    use braid_proto::key::user_key;
    use braid_proto::pb::Region;
    use braid_rows::WriteBatch;

    use super::*;
    use crate::engine::CompactionBoundary;
    use crate::engine::tests::open;

    #[test]
    fn live_event_keeps_prev_kv_when_compaction_overtakes_apply() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (db, boundary) = (open(&dir), Arc::new(CompactionBoundary::default()));
        boundary.open(&db).expect("readable");
        let data = RegionData::open(db, &Region { id: 1, ..Region::default() }, Arc::clone(&boundary));
        let apply = |revision, change: &Change| {
            let txn = TxnEffect { revision, changes: vec![change.clone()], subs: Vec::new() };
            data.apply_keeping(&[txn], &[], &[], WriteBatch::default(), &|_| true).expect("applied")
        };
        let key = Change { key: user_key(b"k"), ..Change::default() };
        apply(2, &Change { create_revision: 2, version: 1, value: "old".into(), ..key.clone() });
        boundary.raise(3).expect("written");
        let delete = Change { supersedes: 2, delete: true, ..key };
        let before = PrevKvSource { data: &data, superseded: &apply(3, &delete), wanted: true };
        let sent = event(&before, &delete, 3, 0).expect("readable");
        assert_eq!(sent.and_then(|sent| sent.event?.prev_kv).expect("a previous value").value, "old");
    }
}
