//! Identifies the history of a backup by its last changes, so that the next backup can check a cluster without reading its data.
//!
//! The digest is a sum of SHA-256 hashes, one for each change, because a watch and the parts of a full backup deliver the same changes in
//! different orders.

use braid_proto::pb::RestoredChange;
use prost::Message as _;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// Up to this many changes, and bytes, are hashed only if no later revision replaces them.
const PENDING_MAX: usize = 128;
const PENDING_BYTES_MAX: usize = 2 << 20;

/// A backup has no changes after `revision`, and those at it have this digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    pub revision: i64,
    pub digest: [u32; 8],
}

impl Tail {
    /// There are no changes from `revision` on.
    pub fn empty(revision: i64) -> Self {
        Self { revision, ..Self::default() }
    }

    /// The tail of the changes of both, which have none in common.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        if self.revision != other.revision {
            return std::cmp::max_by_key(self, other, |tail| tail.revision);
        }
        Self { digest: std::array::from_fn(|at| self.digest[at].wrapping_add(other.digest[at])), ..self }
    }

    fn of(revision: i64, change: &RestoredChange) -> Self {
        let mut hash = Context::new(&SHA256);
        if let Some(kv) = &change.kv {
            hash.update(&(kv.key.len() as u64).to_le_bytes());
            hash.update(&kv.key);
            if !change.deleted {
                hash.update([kv.create_revision, kv.version, kv.lease].map(i64::to_le_bytes).as_flattened());
                hash.update(&kv.value);
            }
        }
        let hash = hash.finish();
        let (words, _) = hash.as_ref().as_chunks();
        Self { revision, digest: std::array::from_fn(|at| u32::from_le_bytes(words[at])) }
    }
}

/// Finds the tail of changes in any order.
#[derive(Default)]
pub struct TailBuilder {
    hashed: Tail,
    pending: Vec<RestoredChange>,
    pending_bytes: usize,
}

impl TailBuilder {
    pub fn new(tail: Tail) -> Self {
        Self { hashed: tail, ..Self::default() }
    }

    pub fn revision(&self) -> i64 {
        self.hashed.revision
    }

    pub fn add(&mut self, revision: i64, change: &RestoredChange) {
        if revision < self.revision() {
            return;
        }
        if revision > self.revision() {
            *self = Self::new(Tail::empty(revision));
        } else if self.pending.len() >= PENDING_MAX || self.pending_bytes >= PENDING_BYTES_MAX {
            *self = Self::new(self.tail());
        }
        self.pending_bytes += change.encoded_len();
        self.pending.push(change.clone());
    }

    pub fn tail(&self) -> Tail {
        self.pending.iter().map(|change| Tail::of(self.revision(), change)).fold(self.hashed, Tail::join)
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    /// Every value ends with its own CRC, so all have the same one.
    fn tail(changes: impl IntoIterator<Item = (i64, u32)>) -> Tail {
        let mut builder = TailBuilder::default();
        for (revision, number) in changes {
            let value = [number, crc32c::crc32c(&number.to_le_bytes())].map(u32::to_le_bytes).concat().into();
            let kv = Some(KeyValue { key: "k".into(), value, ..KeyValue::default() });
            builder.add(revision, &RestoredChange { kv, ..RestoredChange::default() });
        }
        builder.tail()
    }

    #[test]
    fn values_with_the_same_crc_have_different_tails() {
        assert_ne!(tail([(5, 1)]), tail([(5, 2)]));
    }

    #[test]
    fn tail_does_not_depend_on_order_or_parts() {
        let all = || (0..1_000).map(|number| (i64::from(number % 3), number));
        let expected = tail(all().filter(|(revision, _)| *revision == 2));
        assert_eq!(tail(all().rev()), expected);
        for cut in [0, 2, 500] {
            assert_eq!(tail(all().take(cut)).join(tail(all().skip(cut))), expected);
        }
    }
}
