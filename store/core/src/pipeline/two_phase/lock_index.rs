//! Which locks have locked a key by its name. Without this index, a request would compare each of its keys with each lock.

use std::collections::HashMap;

use braid_proto::key::KeyRange;
use braid_proto::pb::LockToken;
use bytes::Bytes;
use smallvec::SmallVec;

/// An index with room for this many keys is not made smaller.
const CAPACITY_KEPT: usize = 16;

/// The locks of one key, each with whether it is exclusive.
type KeyLocks = SmallVec<[(LockToken, bool); 1]>;

#[derive(Debug, Default)]
pub struct LockIndex(HashMap<Bytes, KeyLocks>);

impl LockIndex {
    /// The lock `token` has locked `keys` (true: exclusively).
    pub fn add(&mut self, token: LockToken, keys: &[(Bytes, bool)]) {
        for (key, exclusive) in keys {
            self.0.entry(key.clone()).or_default().push((token, *exclusive));
        }
    }

    /// The lock `token`, which was added with `keys`, is gone.
    pub fn remove(&mut self, token: LockToken, keys: &[(Bytes, bool)]) {
        for (key, _) in keys {
            let Some(holders) = self.0.get_mut(key) else { continue };
            holders.retain(|(holder, _)| *holder != token);
            if holders.is_empty() {
                self.0.remove(key);
            }
        }
        // A region that once had many locks does not keep their room.
        if self.0.len() < self.0.capacity() / 8 {
            self.0.shrink_to(CAPACITY_KEPT.max(2 * self.0.len()));
        }
    }

    /// The locks that are in the way of a read, or a write, of the single key `span`.
    pub fn conflicting(&self, span: &KeyRange, writes: bool) -> impl Iterator<Item = LockToken> {
        let holders = self.0.get(&span.start).into_iter().flatten();
        holders.filter(move |(_, exclusive)| writes || *exclusive).map(|(token, _)| *token)
    }

    /// Whether the index has no locked single key.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
