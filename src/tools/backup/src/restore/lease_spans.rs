//! Finds where the keys of each lease are, so that its revocation visits their regions. Memory grows with the leases, not with their keys.

use std::collections::BTreeMap;

use braid_control::pb::LeaseSpan;
use bytes::Bytes;

/// Beyond this many spans of a lease, the two closest are joined.
const SPANS_MAX: usize = 8;

/// The spans of each lease are sorted and disjoint.
#[derive(Default)]
pub struct LeaseSpans(BTreeMap<i64, Vec<LeaseSpan>>);

impl LeaseSpans {
    pub fn add(&mut self, lease: i64, key: &[u8]) {
        let spans = self.0.entry(lease).or_insert_with(|| Vec::with_capacity(1));
        let at = spans.partition_point(|span| &span.last[..] < key);
        if spans.get(at).is_some_and(|span| &span.first[..] <= key) {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        spans.insert(at, LeaseSpan { lease, first: key.clone(), last: key });
        let shared = |at: &usize| spans[at - 1].last.iter().zip(&spans[*at].first).take_while(|(a, b)| a == b).count();
        if spans.len() > SPANS_MAX
            && let Some(closest) = (1..spans.len()).max_by_key(shared)
        {
            spans[closest - 1].last = spans.remove(closest).last;
        }
    }

    pub fn of(&self, lease: i64) -> &[LeaseSpan] {
        self.0.get(&lease).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    #[test]
    fn spans_cover_all_keys_but_not_the_gap_between_prefixes() {
        for seed in 0..20 {
            let (mut rng, mut all) = (TestRng::new(seed), LeaseSpans::default());
            let keys: Vec<String> =
                (0..200).map(|_| format!("/{}/{}", ["a", "z"][rng.roll(2)], rng.roll(500))).collect();
            keys.iter().for_each(|key| all.add(7, key.as_bytes()));
            let spans = all.of(7);
            let covers = |key: &str| spans.iter().any(|span| span.first <= key && span.last >= key);
            assert!(spans.len() <= SPANS_MAX && keys.iter().all(|key| covers(key)) && !covers("/m"), "{spans:?}");
        }
    }
}
