//! Samples the keys of a backup, so that the new cluster can create regions before the data arrives.

use braid_proto::pb::RestoredChange;
use bytes::Bytes;
use prost::Message as _;

/// Uncompressed bytes per region. The maximum is three quarters of the size at which regions are split.
const REGION_BYTES_MIN: u64 = 128 << 20;
const REGION_BYTES_MAX: u64 = 384 << 20;
/// Regions stay small until there are this many, so that all stores get some.
const SMALL_REGIONS_MAX: u64 = 64;
/// A change counts as at least this large, because regions are also split by their number of keys.
const CHANGE_BYTES_MIN: u64 = 256;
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
    pub fn add(&mut self, change: &RestoredChange) {
        self.unsampled_bytes += CHANGE_BYTES_MIN.max(change.encoded_len() as u64);
        while self.unsampled_bytes >= self.stride_bytes {
            self.unsampled_bytes -= self.stride_bytes;
            self.sample(change);
        }
    }

    fn sample(&mut self, change: &RestoredChange) {
        // A copy, because a slice would keep the whole block in memory.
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

    /// Keys that divide the data into pieces of about the size of a region, in order.
    pub fn cuts(mut self) -> Vec<Bytes> {
        self.keys.sort_unstable();
        let total_bytes = self.keys.len() as u64 * self.stride_bytes;
        let region_bytes = (total_bytes / SMALL_REGIONS_MAX).clamp(REGION_BYTES_MIN, REGION_BYTES_MAX);
        let in_region = (region_bytes / self.stride_bytes).max(1) as usize;
        let in_region = in_region.max(self.keys.len().div_ceil(REGIONS_MAX));
        let mut cuts: Vec<Bytes> = self.keys.iter().skip(in_region).step_by(in_region).cloned().collect();
        cuts.dedup();
        cuts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::put;

    fn cuts_of(keys: impl Iterator<Item = u32>, bytes: usize) -> Vec<Bytes> {
        let mut sampler = KeySampler::default();
        for key in keys {
            sampler.add(&put(&format!("{key:08}"), bytes));
        }
        sampler.cuts()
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
    fn tiny_and_large_values_do_not_overfill_regions() {
        assert_eq!(cuts_of(0..600_000, 0).len(), 1);
        assert_eq!(cuts_of(0..300, 1_000_000).len(), 2);
        assert_eq!(cuts_of(0..30, 10_000_000).len(), 2);
    }

    #[test]
    fn a_large_backup_gets_large_regions() {
        let regions = |gib: u32| {
            let keys = (0..gib << 10).map(|key| Bytes::copy_from_slice(&key.to_be_bytes())).collect();
            KeySampler { keys, ..KeySampler::default() }.cuts().len() + 1
        };
        assert_eq!([4, 16, 48].map(regions), [32, 64, 128]);
    }

    #[test]
    fn what_is_remembered_does_not_grow_with_the_backup() {
        let mut sampler = KeySampler { stride_bytes: 1, ..KeySampler::default() };
        (0..1 << 18).for_each(|_| sampler.add(&put("k", 0)));
        assert!(sampler.keys.len() < KEYS_MAX && sampler.stride_bytes > 1);
        assert!(sampler.cuts().len() <= 1, "no cut twice");
    }
}
