//! Identifies the history of a backup by its last changes, so that the next backup can check a cluster without reading its data.
//!
//! The digest is a sum of SHA-256 hashes, one for each change, because a watch and the parts of a full backup deliver the same changes in
//! different orders.

use std::ops::Range;

use braid_proto::pb::RestoredChange;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// Up to this many bytes of changes are hashed only if no later revision replaces them. That is more than a transaction has by default.
const PENDING_BYTES_MAX: usize = 4 << 20;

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

    /// `change` is as [`TailBuilder::add`] encodes it.
    fn of(revision: i64, change: &[u8]) -> Self {
        let hash = digest(&SHA256, change);
        let (words, _) = hash.as_ref().as_chunks();
        Self { revision, digest: std::array::from_fn(|at| u32::from_le_bytes(words[at])) }
    }
}

/// Finds the tail of changes in any order.
#[derive(Default)]
pub struct TailBuilder {
    hashed: Tail,
    /// The encoded changes that are not hashed yet. They are copied, because each could keep a whole block of the backup in memory.
    pending: Vec<u8>,
    /// Where each of them is in `pending`.
    spans: Vec<Range<usize>>,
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
        if revision > self.revision() || self.pending.len() >= PENDING_BYTES_MAX {
            self.hashed = if revision > self.revision() { Tail::empty(revision) } else { self.tail() };
            self.pending.clear();
            self.spans.clear();
        }
        let start = self.pending.len();
        if let Some(kv) = &change.kv {
            self.pending.extend((kv.key.len() as u64).to_le_bytes());
            self.pending.extend_from_slice(&kv.key);
            if !change.deleted {
                self.pending.extend([kv.create_revision, kv.version, kv.lease].map(i64::to_le_bytes).as_flattened());
                self.pending.extend_from_slice(&kv.value);
            }
        }
        self.spans.push(start..self.pending.len());
    }

    pub fn tail(&self) -> Tail {
        let changes = self.spans.iter().map(|span| Tail::of(self.revision(), &self.pending[span.clone()]));
        changes.fold(self.hashed, Tail::join)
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
    fn the_digest_is_that_of_stored_backups() {
        let mut builder = TailBuilder::default();
        let kv =
            KeyValue { key: "k".into(), create_revision: 2, version: 3, lease: 4, value: "v".into(), mod_revision: 5 };
        for deleted in [false, true] {
            builder.add(5, &RestoredChange { kv: Some(kv.clone()), deleted, ..RestoredChange::default() });
        }
        assert_eq!(
            builder.tail().digest,
            [0x04d9_0f5d, 0xda28_59b4, 0x1fa6_e566, 0x2bd2_00b6, 0x6ecd_ec29, 0xf49d_55cb, 0x01da_63e6, 0x52ac_2dc7]
        );
    }

    #[test]
    fn a_revision_is_hashed_early_only_if_it_is_larger_than_a_transaction() {
        let kv = Some(KeyValue { value: vec![7; 1_000].into(), ..KeyValue::default() });
        let change = RestoredChange { kv, ..RestoredChange::default() };
        let [one, transaction, huge] = [1, 1_500, 10_000].map(|changes| {
            let mut builder = TailBuilder::default();
            (0..changes).for_each(|_| builder.add(5, &change));
            builder
        });
        assert_eq!(transaction.hashed, Tail::empty(5));
        assert!(huge.pending.len() < PENDING_BYTES_MAX);
        assert_eq!(huge.tail().digest, one.tail().digest.map(|word| word.wrapping_mul(10_000)));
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
