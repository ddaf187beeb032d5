//! Compares two sets of keys without holding either.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hasher};

/// The number of keys in a set, and the sum of their hashes. The clients of one thread share it.
#[derive(Debug, Default)]
pub struct KeySetDigest {
    keys: Cell<u64>,
    sum: Cell<u64>,
}

impl KeySetDigest {
    pub fn keys(&self) -> u64 {
        self.keys.get()
    }

    pub fn add(&self, key: &[u8]) {
        self.keys.set(self.keys() + 1);
        self.sum.set(self.sum.get().wrapping_add(hash(key)));
    }

    pub fn remove(&self, key: &[u8]) {
        self.keys.set(self.keys() - 1);
        self.sum.set(self.sum.get().wrapping_sub(hash(key)));
    }

    /// Fails unless exactly these keys were `seen`.
    pub fn check(&self, seen: &Self) -> anyhow::Result<()> {
        anyhow::ensure!(seen.keys == self.keys, "saw {} keys of {}", seen.keys(), self.keys());
        anyhow::ensure!(seen.sum == self.sum, "saw {} keys, but not those that were written", seen.keys());
        Ok(())
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(keys: &[u8]) -> KeySetDigest {
        let census = KeySetDigest::default();
        keys.chunks(1).for_each(|key| census.add(key));
        census
    }

    #[test]
    fn a_missing_or_replaced_key_is_noticed() {
        let written = census(b"cba");
        written.remove(b"b");
        written.check(&census(b"ac")).unwrap();
        assert_eq!(written.check(&census(b"a")).unwrap_err().to_string(), "saw 1 keys of 2");
        assert!(written.check(&census(b"ab")).is_err());
    }
}
