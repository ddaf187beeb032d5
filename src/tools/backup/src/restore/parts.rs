//! Groups the changes for a new cluster into parts.

use braid_control::pb::RestorePart;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use prost::Message as _;

/// Bytes of keys and values in a part.
const BYTES: usize = 4 << 20;
/// The maximum, if a single transaction is larger.
const BYTES_MAX: usize = 16 << 20;
/// A change that would make the part larger than this begins the next one, so that a part stays below the size that a proxy accepts.
const ROOM: usize = 36 << 20;

/// Groups changes, which must be added in order.
#[derive(Default)]
pub struct PartBuilder {
    next: RestorePart,
    bytes: usize,
}

impl PartBuilder {
    /// Adds a change. Returns the changes before it if they fill a part, which includes at least everything up to the previous revision.
    pub fn add(&mut self, revision: i64, change: RestoredChange) -> Option<RestorePart> {
        let is_next = self.next.txns.last().is_some_and(|last| last.revision < revision);
        let size = change.encoded_len();
        let is_full = self.bytes >= BYTES && is_next || self.bytes >= BYTES_MAX;
        let is_in_the_way = self.bytes > 0 && self.bytes + size > ROOM;
        let full = (is_full || is_in_the_way).then(|| std::mem::take(self).next);
        self.bytes += size;
        match self.next.txns.last_mut().filter(|last| last.revision == revision) {
            Some(txn) => txn.changes.push(change),
            None => self.next.txns.push(RestoredTxn { revision, changes: vec![change] }),
        }
        full
    }

    /// The remaining changes; `None` if there are none.
    pub fn rest(self) -> Option<RestorePart> {
        (!self.next.txns.is_empty()).then_some(self.next)
    }
}

/// Groups changes that are in order.
pub fn parts_of(changes: impl IntoIterator<Item = (i64, RestoredChange)>) -> Vec<RestorePart> {
    let mut builder = PartBuilder::default();
    let mut parts: Vec<RestorePart> =
        changes.into_iter().filter_map(|(revision, change)| builder.add(revision, change)).collect();
    parts.extend(builder.rest());
    parts
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_part_ends_between_transactions_unless_one_is_too_large() {
        let small = BYTES / 2 + 1;
        let changes = [(3, small), (4, small), (4, 10), (7, 1), (9, BYTES_MAX), (9, 5), (10, 1)];
        let mut parts = PartBuilder::default();
        let mut made: Vec<RestorePart> = Vec::new();
        for (revision, bytes) in changes {
            let kv = KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() };
            made.extend(parts.add(revision, RestoredChange { kv: Some(kv), ..RestoredChange::default() }));
        }
        made.extend(parts.rest());
        let shape =
            |part: &RestorePart| -> Vec<_> { part.txns.iter().map(|txn| (txn.revision, txn.changes.len())).collect() };
        let made: Vec<Vec<(i64, usize)>> = made.iter().map(shape).collect();
        assert_eq!(made, [vec![(3, 1), (4, 2)], vec![(7, 1), (9, 1)], vec![(9, 1), (10, 1)]]);
        assert!(PartBuilder::default().rest().is_none());
    }

    #[test]
    fn a_very_large_value_does_not_make_a_part_too_large() {
        let change = |bytes: usize| {
            let kv = KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() };
            RestoredChange { kv: Some(kv), ..RestoredChange::default() }
        };
        let mut parts = PartBuilder::default();
        assert!(parts.add(3, change(BYTES_MAX - 100)).is_none());
        assert!(parts.add(3, change(30 << 20)).is_some_and(|part| part.txns[0].changes.len() == 1));
        assert!(parts.rest().is_some_and(|part| part.encoded_len() < ROOM));
    }
}
