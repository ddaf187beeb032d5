//! By how many keys a transaction has grown or shrunk a range.
//!
//! Its changes are kept in sorted runs with running sums. Each run is more than twice as long as the next, so adding a change and asking
//! for a range both take logarithmic time. A transaction that never asks pays nothing.

use braid_proto::key::KeyRange;
use braid_proto::pb::Change;
use bytes::Bytes;

/// A key that was added (1) or removed (-1).
struct KeyDelta {
    key: Bytes,
    change: i64,
    /// The sum of all steps of the run up to this one.
    sum: i64,
}

#[derive(Default)]
pub struct KeyCountDelta {
    runs: Vec<Vec<KeyDelta>>,
    followed: usize,
}

impl KeyCountDelta {
    /// Adds the `changes` that are new since the last call. The list only grows.
    pub fn add_new_changes(&mut self, changes: &[Change]) {
        let new = &changes[self.followed..];
        self.followed = changes.len();
        let step = |change: &Change| {
            let grown = i64::from(!change.delete) - i64::from(change.supersedes != 0);
            (grown != 0).then(|| KeyDelta { key: change.key.clone(), change: grown, sum: 0 })
        };
        let mut run: Vec<KeyDelta> = new.iter().filter_map(step).collect();
        if run.is_empty() {
            return;
        }
        while let Some(last) = self.runs.pop_if(|last| last.len() <= 2 * run.len()) {
            run.extend(last);
        }
        run.sort_by(|a, b| a.key.cmp(&b.key));
        let mut sum = 0;
        for step in &mut run {
            sum += step.change;
            step.sum = sum;
        }
        self.runs.push(run);
    }

    /// By how many keys `range` has grown.
    pub fn within(&self, range: &KeyRange) -> i64 {
        let below = |run: &[KeyDelta], key: &Bytes| {
            let steps = run.partition_point(|step| step.key < *key);
            steps.checked_sub(1).map_or(0, |last| run[last].sum)
        };
        let to_end = |run: &[KeyDelta]| match range.end.is_empty() {
            true => run.last().map_or(0, |last| last.sum),
            false => below(run, &range.end),
        };
        let grown = self.runs.iter().map(|run| to_end(run) - below(run, &range.start));
        if range.is_empty() { 0 } else { grown.sum() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_like_who_counts_all_and_keeps_few_runs() {
        let key = |n: u32| Bytes::from(n.to_be_bytes().to_vec());
        let (mut growth, mut changes) = (KeyCountDelta::default(), Vec::new());
        let mut live = std::collections::BTreeSet::new();
        for n in 0..2_000_u32 {
            let touched = n.wrapping_mul(2_654_435_761) % 512;
            let (was, delete) = (live.contains(&touched), n % 3 == 0);
            if delete {
                live.remove(&touched)
            } else {
                live.insert(touched)
            };
            changes.push(Change { key: key(touched), delete, supersedes: i64::from(was), ..Change::default() });
            if n % 7 < 5 {
                growth.add_new_changes(&changes);
                let (start, end) = (n % 400, n % 400 + n % 200);
                let range = KeyRange { start: key(start), end: key(end) };
                assert_eq!(growth.within(&range), live.range(start..end).count() as i64);
                assert_eq!(growth.within(&KeyRange::default()), live.len() as i64);
                assert!(growth.runs.len() <= 12, "{} runs of {n} changes", growth.runs.len());
            }
        }
    }
}
