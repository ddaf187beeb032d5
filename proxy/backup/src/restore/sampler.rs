//! Samples the keys of a backup, so that the new cluster can create regions before the data arrives, and so that pieces of the backup fit
//! into memory.

use braid_proto::pb::RestorePart;
use bytes::Bytes;
use prost::Message as _;

/// Bytes per region: half the size at which regions are split.
const REGION_BYTES: u64 = 128 << 20;
/// Added to the bytes of each change, because regions are also split by their number of keys.
const CHANGE_BYTES: u64 = 128;
/// Maximum number of regions. Larger ones are split as they grow.
const REGIONS_MAX: usize = 900;
/// Maximum number of sampled keys.
const KEYS_MAX: usize = 1 << 16;

/// Samples keys at regular distances.
pub struct KeySampler {
    /// Bytes between two samples.
    stride_bytes: u64,
    /// Bytes since the last sample.
    unsampled_bytes: u64,
    keys: Vec<Bytes>,
}

impl Default for KeySampler {
    fn default() -> Self {
        Self { stride_bytes: 1 << 20, unsampled_bytes: 0, keys: Vec::new() }
    }
}

impl KeySampler {
    pub fn add(&mut self, part: &RestorePart) {
        for change in part.txns.iter().flat_map(|txn| &txn.changes) {
            self.unsampled_bytes += change.encoded_len() as u64 + CHANGE_BYTES;
            if self.unsampled_bytes < self.stride_bytes {
                continue;
            }
            self.unsampled_bytes = 0;
            // A copy, because a slice would keep the whole part in memory.
            self.keys.extend(change.kv.as_ref().map(|kv| Bytes::copy_from_slice(&kv.key)));
            if self.keys.len() >= KEYS_MAX {
                let mut keep = false;
                self.keys.retain(|_| {
                    keep = !keep;
                    keep
                });
                self.stride_bytes *= 2;
            }
        }
    }

    pub fn finish(mut self) -> Sample {
        self.keys.sort_unstable();
        Sample { stride_bytes: self.stride_bytes, keys: self.keys }
    }
}

/// Some keys of a backup, in order, and the number of bytes between two of them.
#[derive(Debug)]
pub struct Sample {
    stride_bytes: u64,
    keys: Vec<Bytes>,
}

impl Sample {
    /// Keys that divide the data into pieces of about the size of a region, in order.
    pub fn cuts(&self) -> Vec<Bytes> {
        let in_region = (REGION_BYTES / self.stride_bytes).max(1) as usize;
        let in_region = in_region.max(self.keys.len().div_ceil(REGIONS_MAX));
        let mut cuts: Vec<Bytes> = self.keys.iter().skip(in_region).step_by(in_region).cloned().collect();
        cuts.dedup();
        cuts
    }

    /// Keys that divide etcd's `[start, end)`, with an empty end for the last key, into as few pieces of about `bytes` as possible.
    pub fn divide(&self, (start, end): (&[u8], &[u8]), bytes: u64) -> Vec<Bytes> {
        let from = self.keys.partition_point(|key| &key[..] <= start);
        let to = if end.is_empty() { self.keys.len() } else { self.keys.partition_point(|key| &key[..] < end) };
        let inside = self.keys.get(from..to).unwrap_or_default();
        let pieces = (inside.len() as u64 * self.stride_bytes).div_ceil(bytes).max(1) as usize;
        let mut cuts: Vec<Bytes> = (1..pieces).map(|at| inside[at * inside.len() / pieces].clone()).collect();
        cuts.dedup();
        cuts
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::pb::{RestoredChange, RestoredTxn};

    use super::*;

    fn cuts_of(keys: impl Iterator<Item = u32>, bytes: usize) -> Vec<Bytes> {
        let mut sampler = KeySampler::default();
        for key in keys {
            let kv = KeyValue { key: format!("{key:08}").into(), value: vec![0; bytes].into(), ..KeyValue::default() };
            let changes = vec![RestoredChange { kv: Some(kv), ..RestoredChange::default() }];
            sampler.add(&RestorePart { txns: vec![RestoredTxn { revision: 1, changes }], ..RestorePart::default() });
        }
        sampler.finish().cuts()
    }

    #[test]
    fn regions_get_about_as_much_each_in_whatever_order_keys_come() {
        assert!(cuts_of(0..100, 1 << 20).is_empty(), "it fits into one");
        for step in [1, 7_919] {
            let cuts = cuts_of((0..10_000).map(|key| key * step % 10_000), 1 << 17);
            let cuts: Vec<u32> =
                cuts.iter().map(|cut| std::str::from_utf8(cut).expect("a number").parse().expect("one")).collect();
            // 1,250 MB.
            assert_eq!(cuts.len(), 9, "{cuts:?}");
            let ends = [vec![0], cuts, vec![10_000]].concat();
            assert!(ends.windows(2).all(|pair| (500..1_500).contains(&(pair[1] - pair[0]))), "{ends:?}");
        }
    }

    #[test]
    fn what_is_remembered_does_not_grow_with_the_backup() {
        let mut sampler = KeySampler { stride_bytes: 1, ..KeySampler::default() };
        let kv = Some(KeyValue { key: "k".into(), ..KeyValue::default() });
        let txn =
            RestoredTxn { revision: 1, changes: vec![RestoredChange { kv, ..RestoredChange::default() }; 1 << 18] };
        sampler.add(&RestorePart { txns: vec![txn], ..RestorePart::default() });
        assert!(sampler.keys.len() < KEYS_MAX && sampler.stride_bytes > 1);
        assert!(sampler.finish().cuts().len() <= 1, "no cut twice");
    }

    #[test]
    fn pieces_have_about_as_much_each_as_they_may() {
        let sample = Sample { stride_bytes: 10, keys: (10..90).map(|key| Bytes::from(key.to_string())).collect() };
        let divided = |start: &str, end: &str, bytes| {
            let cuts = sample.divide((start.as_bytes(), end.as_bytes()), bytes);
            cuts.iter().map(|cut| String::from_utf8_lossy(cut).into_owned()).collect::<Vec<_>>()
        };
        assert_eq!(divided("", "", 800), [""; 0]);
        assert_eq!(divided("", "", 400), ["50"]);
        assert_eq!(divided("", "", 270), ["36", "63"]);
        assert_eq!(divided("30", "50", 100), ["40"], "of nineteen keys between them");
        assert_eq!(divided("90", "", 1), [""; 0]);
        assert_eq!(divided("95", "20", 1), [""; 0], "nothing lies there");
    }
}
