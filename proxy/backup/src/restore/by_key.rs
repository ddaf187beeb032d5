//! Sorts changes by key. Servers write keys that arrive with their whole history as sorted files, several times faster than one transaction
//! at a time.

use braid_proto::pb::{RestorePart, RestoredChange, RestoredTxn};
use bytes::Bytes;
use prost::Message as _;

use super::parts::Parts;
use super::source::Take;

const PART_BYTES: usize = 12 << 20;

/// All changes of some keys. Changes of the same key must be added in order.
#[derive(Default)]
pub struct ByKey(Vec<(i64, RestoredChange)>);

impl ByKey {
    pub fn add(&mut self, revision: i64, change: RestoredChange) {
        self.0.push((revision, change));
    }

    /// Passes everything to `take` until that returns false.
    pub fn hand_on(self, take: Take<'_>) -> bool {
        self.hand_on_by(PART_BYTES, take)
    }

    fn hand_on_by(self, part_bytes: usize, take: Take<'_>) -> bool {
        let mut changes = self.0;
        changes.sort_by(|(_, one), (_, other)| key_of(one).cmp(&key_of(other)));
        let mut changes = changes.into_iter().peekable();
        let (mut part, mut bytes, mut past) = (Vec::new(), 0, Vec::new());
        while let Some(first) = changes.next() {
            past.push(first);
            while let Some(next) = changes.next_if(|(_, next)| key_of(next) == key_of(&past[0].1)) {
                past.push(next);
            }
            let past_bytes: usize = past.iter().map(|(_, change)| change.encoded_len()).sum();
            if bytes + past_bytes > part_bytes && !part.is_empty() && !take(by_key(std::mem::take(&mut part))) {
                return false;
            }
            if part.is_empty() {
                bytes = 0;
            }
            if past_bytes > part_bytes {
                // The history of one key is larger than what a region writes at once.
                if !hand_on_in_order(past.drain(..), take) {
                    return false;
                }
                continue;
            }
            bytes += past_bytes;
            part.extend(past.drain(..).map(|(revision, change)| RestoredTxn { revision, changes: vec![change] }));
        }
        part.is_empty() || take(by_key(part))
    }
}

fn key_of(change: &RestoredChange) -> Option<&Bytes> {
    change.kv.as_ref().map(|kv| &kv.key)
}

fn by_key(txns: Vec<RestoredTxn>) -> RestorePart {
    RestorePart { txns, by_key: true, ..RestorePart::default() }
}

fn hand_on_in_order(past: impl Iterator<Item = (i64, RestoredChange)>, take: Take<'_>) -> bool {
    let mut parts = Parts::default();
    for (revision, change) in past {
        if !parts.add(revision, change).is_none_or(take) {
            return false;
        }
    }
    parts.rest().is_none_or(take)
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;
    use parking_lot::Mutex;

    use super::*;

    fn change(key: &str, bytes: usize) -> RestoredChange {
        let kv = KeyValue { key: key.to_owned().into(), value: vec![0; bytes].into(), ..KeyValue::default() };
        RestoredChange { kv: Some(kv), ..RestoredChange::default() }
    }

    #[test]
    fn a_key_comes_once_with_its_whole_past_and_a_long_one_by_itself() {
        let mut all = ByKey::default();
        for (revision, (key, bytes)) in
            (1..).zip([("c", 10), ("a", 10), ("b", 60), ("a", 10), ("d", 10), ("b", 60), ("c", 10)])
        {
            all.add(revision, change(key, bytes));
        }
        let parts = Mutex::new(Vec::new());
        assert!(all.hand_on_by(100, &|part| {
            let changes = part.txns.iter().flat_map(|txn| txn.changes.iter().map(|change| (txn.revision, change)));
            let changes = changes.map(|(revision, change)| (key_of(change).expect("a key")[0], revision));
            parts.lock().push((part.by_key, changes.collect::<Vec<_>>()));
            true
        }));
        let expected = [
            (true, vec![(b'a', 2), (b'a', 4)]),
            (false, vec![(b'b', 3), (b'b', 6)]),
            (true, vec![(b'c', 1), (b'c', 7), (b'd', 5)]),
        ];
        assert_eq!(parts.into_inner(), expected);
    }

    #[test]
    fn it_ends_when_nobody_takes_it() {
        for takes in 0..3 {
            let mut all = ByKey::default();
            ["a", "b", "c", "d"].into_iter().for_each(|key| all.add(1, change(key, 50)));
            let taken = Mutex::new(0);
            let ended = all.hand_on_by(60, &|_| {
                *taken.lock() += 1;
                *taken.lock() <= takes
            });
            assert!(!ended && taken.into_inner() == takes + 1, "{takes}");
        }
    }
}
