//! The writes in flight of one leader in one term: evaluated, but not applied yet (rules O1, O5, O6).
//!
//! 1. The evaluator adds the changes of each request, under an increasing `seq`. Their revision is still unknown, so they have a
//!    placeholder.
//! 2. When the number arrives, [`Overlay::resolve`] replaces the placeholder, also in later versions of a key that this write created.
//! 3. When the entry is applied, [`Overlay::prune`] removes its writes. Until then they hide the applied data, which may already be the
//!    same. Nothing is pruned during an evaluation, so a write cannot disappear between a lookup here and one in the applied data.
//!
//! ```text
//!  keys:   "a" ─► [seq 4 put] [seq 9 delete]      newest last; evaluations see the newest
//!          "b" ─► [seq 9 put]
//!  items:  [seq 4 @17: a] [seq 9 @?: a b]         by seq; used by resolve, prune and truncate
//! ```
//!
//! The pipeline limits what is in flight, and thereby the size of the overlay. A key with a single write needs no allocation besides those
//! of the maps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use braid_proto::key::KeyRange;
use braid_proto::key_set::within;
use braid_proto::pb::Change;
use bytes::Bytes;
use smallvec::SmallVec;

use crate::placeholder::{OWN, PENDING, pending};
use crate::record::Record;

#[cfg(test)]
mod tests;

/// One key after one write in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayVersion {
    /// The write.
    pub seq: u64,
    /// Its revision, or its placeholder.
    pub revision: i64,
    /// The record. `None`: the key is deleted.
    pub record: Option<Record>,
}

#[derive(Debug)]
struct OverlayWrite {
    seq: u64,
    /// The newest revision that this process had heard of before requesting the write's number. The number is greater. Exclusive.
    floor: i64,
    has_revision: bool,
    /// Its transaction has committed, whatever becomes of this write.
    committed: bool,
    keys: SmallVec<[Bytes; 1]>,
}

/// Writes in flight.
#[derive(Debug, Default)]
pub struct Overlay {
    keys: BTreeMap<Bytes, SmallVec<[OverlayVersion; 1]>>,
    items: VecDeque<OverlayWrite>,
}

impl Overlay {
    /// Adds the changes of write `seq`. `max_seen_revision` is the newest revision that this process has heard of now, before it requests
    /// the number.
    /// A value from the time of a later comparison would be wrong, because the number may have been assigned before that.
    ///
    /// # Panics
    /// If `seq` is not greater than that of every write in the overlay.
    pub fn push(&mut self, seq: u64, max_seen_revision: i64, changes: &[Change]) {
        let newest = self.newest_write().unwrap_or_default();
        assert!(seq > newest, "write {seq} comes after write {newest}");
        let own = |revision: i64| if revision == OWN { pending(seq) } else { revision };
        let mut keys = SmallVec::with_capacity(changes.len());
        for change in changes {
            let record = (!change.delete).then(|| Record {
                create_revision: own(change.create_revision),
                mod_revision: pending(seq),
                version: change.version,
                lease: change.lease,
                value: change.value.clone(),
            });
            let version = OverlayVersion { seq, revision: pending(seq), record };
            let versions = self.keys.entry(change.key.clone()).or_default();
            match versions.last_mut().filter(|last| last.seq == seq) {
                Some(last) => *last = version,
                None => {
                    versions.push(version);
                    keys.push(change.key.clone());
                }
            }
        }
        self.items.push_back(OverlayWrite {
            seq,
            floor: max_seen_revision,
            has_revision: false,
            committed: false,
            keys,
        });
    }

    /// Like [`Self::push`], for changes whose revision is known already: a transaction over several regions has happened at `revision`.
    pub fn push_known(&mut self, seq: u64, revision: i64, changes: &[Change]) {
        self.push(seq, revision - 1, changes);
        self.resolve(seq, revision);
        self.items.back_mut().expect("pushed above").committed = true;
    }

    /// Write `seq` has got its number, `revision`.
    pub fn resolve(&mut self, seq: u64, revision: i64) {
        let Some(position) = self.position(seq) else { return };
        let item = &mut self.items[position];
        item.has_revision = true;
        for key in &item.keys {
            let Some(versions) = self.keys.get_mut(key) else { continue };
            let first = versions.partition_point(|version| version.seq < seq);
            for version in &mut versions[first..] {
                if version.seq == seq {
                    version.revision = revision;
                }
                let Some(record) = &mut version.record else { break };
                if record.mod_revision == pending(seq) {
                    record.mod_revision = revision;
                }
                if record.create_revision != pending(seq) {
                    // The key existed before this write, which only updated it. The same is true for later versions.
                    break;
                }
                record.create_revision = revision;
            }
        }
    }

    /// Everything up to and including `seq` is applied.
    pub fn prune(&mut self, seq: u64) {
        while self.items.front().is_some_and(|item| item.seq <= seq) {
            let Some(item) = self.items.pop_front() else { break };
            assert!(item.has_revision, "write {} is applied without a number", item.seq);
            for key in &item.keys {
                self.keep(key, |version| version.seq > seq);
            }
        }
    }

    /// Cancels write `first` and all later ones: they will certainly not happen.
    pub fn truncate(&mut self, first: u64) {
        while self.items.back().is_some_and(|item| item.seq >= first) {
            let Some(item) = self.items.pop_back() else { break };
            for key in &item.keys {
                self.keep(key, |version| version.seq < first);
            }
        }
    }

    /// The newest version of `key`, if a write of it is in flight.
    pub fn newest(&self, key: &[u8]) -> Option<&OverlayVersion> {
        self.keys.get(key).and_then(|versions| versions.last())
    }

    /// The newest versions of all keys in `range` with writes in flight, in key order.
    pub fn range<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = (&'a Bytes, &'a OverlayVersion)> + use<'a> {
        self.versions(range).filter_map(|(key, versions)| versions.last().map(|newest| (key, newest)))
    }

    /// The newest write in flight that changes a key of `range`.
    pub fn touches(&self, range: &KeyRange) -> Option<u64> {
        let newest = self.newest_write()?;
        let mut found = None;
        for (_, version) in self.range(range) {
            found = found.max(Some(version.seq));
            if found == Some(newest) {
                break;
            }
        }
        found
    }

    /// The newest write in flight that changes a key of `range` at or below `revision`, or may do so because its number is unknown.
    pub fn touches_at(&self, range: &KeyRange, revision: i64) -> Option<u64> {
        self.versions(range).filter_map(|(_, versions)| Some(newest_at(versions, revision)?.seq)).max()
    }

    /// The version of `key` that [`Self::touches_at`] finds, if it came from [`Self::push_known`].
    pub fn committed_at(&self, key: &[u8], revision: i64) -> Option<&OverlayVersion> {
        let version = newest_at(self.keys.get(key)?, revision)?;
        self.items[self.position(version.seq)?].committed.then_some(version)
    }

    /// The number of write `seq` is not known yet, but greater than this.
    ///
    /// # Panics
    /// If `seq` is not in flight. When a write is applied, its number is known, and no placeholder is left.
    pub fn floor(&self, seq: u64) -> i64 {
        let position = self.position(seq);
        position.map(|position| self.items[position].floor).unwrap_or_else(|| panic!("write {seq} is not in flight"))
    }

    /// The newest write in flight up to `seq` whose number is not known yet. `seq` itself may have one before older writes do
    /// ([`Self::push_known`]).
    pub fn newest_without_revision(&self, seq: u64) -> Option<u64> {
        self.items.iter().rev().find(|item| item.seq <= seq && !item.has_revision).map(|item| item.seq)
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The newest write in flight.
    pub fn newest_write(&self) -> Option<u64> {
        self.items.back().map(|item| item.seq)
    }

    fn position(&self, seq: u64) -> Option<usize> {
        self.items.binary_search_by_key(&seq, |item| item.seq).ok()
    }

    fn versions<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a SmallVec<[OverlayVersion; 1]>)> + use<'a> {
        within(&self.keys, range)
    }

    /// Keeps the `wanted` versions of `key`, in one pass, because a hot key may have many.
    fn keep(&mut self, key: &Bytes, wanted: impl Fn(&OverlayVersion) -> bool) {
        let Entry::Occupied(mut entry) = self.keys.entry(key.clone()) else { return };
        let versions = entry.get_mut();
        if versions.first().is_some_and(&wanted) && versions.last().is_some_and(&wanted) {
            return;
        }
        versions.retain(|version| wanted(version));
        if versions.is_empty() {
            entry.remove();
        }
    }
}

/// The newest of `versions` that is, or may be, at or below `revision`.
fn newest_at(versions: &[OverlayVersion], revision: i64) -> Option<&OverlayVersion> {
    versions.iter().rev().find(|version| version.revision <= revision || version.revision >= PENDING)
}
