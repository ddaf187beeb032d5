//! A data set of numbered keys, and how it is loaded.

use anyhow::ensure;
use braid_judges::Random;
use braid_proto::key::strip_user;
use bytes::Bytes;
use indicatif::ProgressBar;

use crate::keys::KeySpace;
use crate::loader::{Loader, LoaderReport};

/// Keys and values.
#[derive(Debug, Clone)]
pub struct DataSet {
    pub space: KeySpace,
    /// Percentage of each value that is compressible.
    pub compressible: u8,
}

impl DataSet {
    /// A data set with this many keys.
    pub fn new(prefix: String, count: u64, value_bytes: usize, compressible: u8) -> anyhow::Result<Self> {
        ensure!(compressible <= 100, "{compressible} % of a value cannot be compressible: give 0 to 100");
        let space = KeySpace { prefix, count, value_bytes };
        space.check()?;
        Ok(Self { space, compressible })
    }

    /// A data set with this much data (in GB of 10^9 bytes, keys and values).
    pub fn of_gigabytes(gigabytes: f64, prefix: &str, value_bytes: usize, compressible: u8) -> anyhow::Result<Self> {
        ensure!(gigabytes.is_finite() && gigabytes > 0.0, "--gigabytes {gigabytes}: it must be above 0");
        let one = Self::new(prefix.to_owned(), 1, value_bytes, compressible)?;
        let count = (gigabytes * 1e9 / one.space.entry_bytes() as f64).ceil() as u64;
        Self::new(prefix.to_owned(), count, value_bytes, compressible)
    }

    pub fn key(&self, number: u64) -> Bytes {
        self.space.key(number)
    }

    /// A new value.
    pub fn value(&self, random: &mut Random) -> Bytes {
        let plain = self.space.value_bytes * usize::from(self.compressible) / 100;
        let mut value = random.bytes(self.space.value_bytes - plain);
        value.resize(self.space.value_bytes, b'.');
        value.into()
    }

    /// Loads all keys, `batch` in each transaction. Concurrent transactions go to different parts of the key space.
    pub async fn load(
        &self,
        loader: &Loader,
        batch: u64,
        seed: u64,
        bar: &ProgressBar,
    ) -> anyhow::Result<LoaderReport> {
        let (data, count, parts) = (self.clone(), self.space.count, loader.clients as u64);
        ensure!(parts > 0 && batch > 0, "there must be a client and a put in each transaction");
        let entry =
            move |index| (data.key(interleave(index, count, batch, parts)), data.value(&mut Random::new(seed, index)));
        loader.load_by(batch, count, entry, bar).await
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.space.count * self.space.entry_bytes()
    }

    /// Numbers of the keys in a range of internal keys; an empty end is unbounded. None if the range cannot contain keys.
    pub fn numbers(&self, start: &Bytes, end: &Bytes) -> Option<std::ops::Range<u64>> {
        let first = self.first_from(start);
        let last = if end.is_empty() { self.space.count } else { self.first_from(end) };
        (first < last).then_some(first..last)
    }

    /// Number of the first key that is not below an internal key; if there is none, the number of keys.
    fn first_from(&self, internal: &Bytes) -> u64 {
        let count = self.space.count;
        match strip_user(internal) {
            // All user keys start with the same byte. Other keys are either all before them or all after them.
            None if internal.as_ref() < braid_proto::key::user_key(b"").as_ref() => 0,
            None => count,
            Some(bound) => {
                let (mut low, mut high) = (0, count);
                while low < high {
                    let middle = low + (high - low) / 2;
                    if self.key(middle) < bound { low = middle + 1 } else { high = middle }
                }
                low
            }
        }
    }
}

/// A permutation of `0..count` that takes a batch from each of `parts` equal parts in turn. The remainder comes last.
fn interleave(index: u64, count: u64, batch: u64, parts: u64) -> u64 {
    let (number, per_part) = (index / batch, count / batch / parts);
    match number < per_part * parts {
        true => (number % parts * per_part + number / parts) * batch + index % batch,
        false => index,
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::key::{lease_key, user_key};

    use super::*;

    fn data(count: u64) -> DataSet {
        DataSet::new("k/".into(), count, 100, 0).unwrap()
    }

    #[test]
    fn batches_alternate_between_the_parts_and_hold_every_key_once() {
        let order: Vec<_> = (0..11).map(|index| interleave(index, 11, 2, 2)).collect();
        assert_eq!(order, [0, 1, 4, 5, 2, 3, 6, 7, 8, 9, 10]);
    }

    #[test]
    fn the_numbers_of_a_region_are_found() {
        let data = data(100);
        let of = |start: &[u8], end: &[u8]| {
            let bound = |key: &[u8]| if key.is_empty() { Bytes::new() } else { user_key(key) };
            data.numbers(&bound(start), &bound(end))
        };
        assert_eq!(of(b"", b""), Some(0..100));
        assert_eq!(of(&data.key(10), &data.key(20)), Some(10..20));
        assert_eq!(of(b"a", &data.key(1)), Some(0..1));
        assert_eq!(of(&data.key(99), b"z"), Some(99..100));
        assert_eq!(of(b"z", b""), None);
        // Leases are in separate regions.
        assert_eq!(data.numbers(&lease_key(0), &lease_key(5)), None);
    }

    #[test]
    fn values_are_as_compressible_as_they_should_be() {
        let mut random = Random::new(1, 1);
        for (percent, dots) in [(0, 0..20), (50, 50..70), (100, 100..101)] {
            let value = DataSet { compressible: percent, ..data(1) }.value(&mut random);
            assert_eq!(value.len(), 100);
            assert!(dots.contains(&value.iter().filter(|byte| **byte == b'.').count()), "{percent}");
        }
        assert!(DataSet::new("k/".into(), 1, 1, 101).unwrap_err().to_string().contains("0 to 100"));
        assert_eq!(DataSet::of_gigabytes(1.0, "k/", 988, 0).unwrap().space.count, 1_000_000);
    }
}
