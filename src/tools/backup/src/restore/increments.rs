//! Divides the changes of incremental backups into windows, after each of which a restore can resume, and counts the live keys.
//!
//! Unless history is kept, a window has only the last change of each key, so that keys which are overwritten all day cost little. The put
//! before a delete stays: a region records the delete only then, and needs it to recognise an older put that a second command sends late.

use std::collections::{BTreeMap, HashMap};

use anyhow::Result;
use braid_archive::order::{RevisionedChange, key_of};
use braid_archive::tail::{Tail, TailBuilder};
use braid_control::pb::{RestorePart, RestoreProgress, RestoredTail};
use braid_proto::pb::RestoredChange;
use bytes::Bytes;

use super::parts::parts_of;
use crate::backup::read::{ChainReader, copied};
use crate::sort::memory_of;

/// Memory of a window with all history, and of one without. Within a transaction, it may be twice as much.
const HISTORY_BYTES: usize = 4 << 20;
const NEWEST_BYTES: usize = 32 << 20;
/// A window also ends after this many times its size was read, so that an interruption loses little.
const READ_FACTOR: usize = 8;

#[derive(Debug)]
pub struct Window {
    pub parts: Vec<RestorePart>,
    /// The progress once they are loaded. `None` if the window ends within a transaction.
    pub done: Option<RestoreProgress>,
    /// The changes that were read for it.
    pub changes: u64,
    /// The memory of those that it has.
    pub bytes: usize,
}

/// Passes the changes after `done` to `take`. The last window ends at the chain's revision, and may be empty. Blocks.
pub fn read(
    past: &ChainReader,
    done: RestoreProgress,
    keeps_history: bool,
    take: &mut dyn FnMut(Window) -> Result<()>,
) -> Result<()> {
    let bytes_max = if keeps_history { HISTORY_BYTES } else { NEWEST_BYTES };
    let mut builder = WindowBuilder::new(&done, keeps_history, bytes_max);
    past.read_increments(done.revision, &mut |revision, change| {
        builder.add(revision, change).map_or(Ok(()), &mut *take)
    })?;
    take(builder.take(Some(past.revision)))
}

/// The number of live keys after `change`, which a watch has reported.
pub fn keys_after(keys: u64, change: &RestoredChange) -> u64 {
    match change.deleted {
        true => keys.saturating_sub(1),
        false => keys + u64::from(change.kv.as_ref().is_some_and(|kv| kv.version == 1)),
    }
}

/// The tail in a checkpoint.
pub fn tail_of(done: &RestoreProgress) -> Option<Tail> {
    let tail = done.tail.as_ref()?;
    Some(Tail { revision: tail.revision, digest: tail.digest[..].try_into().ok()? })
}

struct WindowBuilder {
    keeps_history: bool,
    bytes_max: usize,
    /// By the order in which they were read.
    kept: BTreeMap<u64, RevisionedChange>,
    /// The positions of each key's put, and of the delete after it.
    positions: HashMap<Bytes, [Option<u64>; 2]>,
    changes: u64,
    kept_bytes: usize,
    read_bytes: usize,
    keys: Option<u64>,
    tail: TailBuilder,
}

impl WindowBuilder {
    fn new(done: &RestoreProgress, keeps_history: bool, bytes_max: usize) -> Self {
        Self {
            keeps_history,
            bytes_max,
            kept: BTreeMap::new(),
            positions: HashMap::new(),
            changes: 0,
            kept_bytes: 0,
            read_bytes: 0,
            keys: done.keys,
            tail: TailBuilder::new(tail_of(done).unwrap_or_default()),
        }
    }

    /// Adds the next change. Returns the window before it if that is full.
    fn add(&mut self, revision: i64, change: RestoredChange) -> Option<Window> {
        let full = match revision > self.tail.revision() {
            true => (self.kept_bytes >= self.bytes_max || self.read_bytes >= READ_FACTOR * self.bytes_max)
                .then(|| self.take(Some(revision - 1))),
            false => (self.kept_bytes >= 2 * self.bytes_max).then(|| self.take(None)),
        };
        // Otherwise a few changes could keep all blocks in memory.
        let change = if self.keeps_history { change } else { copied(change) };
        self.keys = self.keys.map(|keys| keys_after(keys, &change));
        self.tail.add(revision, &change);
        self.changes += 1;
        self.read_bytes += memory_of(&change);
        self.kept_bytes += memory_of(&change);
        if !self.keeps_history {
            let positions = self.positions.entry(key_of(&change).clone()).or_default();
            let now = if change.deleted { [positions[0], Some(self.changes)] } else { [Some(self.changes), None] };
            for overwritten in std::mem::replace(positions, now).into_iter().filter(|old| !now.contains(old)).flatten()
            {
                self.kept_bytes -= self.kept.remove(&overwritten).map_or(0, |(_, change)| memory_of(&change));
            }
        }
        self.kept.insert(self.changes, (revision, change));
        full
    }

    /// Ends the window. `revision`: it has everything up to there.
    fn take(&mut self, revision: Option<i64>) -> Window {
        self.positions.clear();
        self.read_bytes = 0;
        let done = revision.map(|revision| {
            let tail = Some(self.tail.tail()).filter(|tail| tail.revision > 0);
            let tail = tail.map(|Tail { revision, digest }| RestoredTail { revision, digest: digest.to_vec() });
            RestoreProgress { revision, sent: revision, keys: self.keys, tail, ..RestoreProgress::default() }
        });
        Window {
            parts: parts_of(std::mem::take(&mut self.kept).into_values()),
            done,
            changes: std::mem::take(&mut self.changes),
            bytes: std::mem::take(&mut self.kept_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;
    use crate::tests::put;

    type Keys = BTreeMap<Bytes, i64>;

    fn apply(keys: &mut Keys, revision: i64, change: &RestoredChange) {
        match change.deleted {
            true => keys.remove(key_of(change)),
            false => keys.insert(key_of(change).clone(), revision),
        };
    }

    fn changes_of(window: &Window) -> Vec<RevisionedChange> {
        let txns = window.parts.iter().flat_map(|part| &part.txns);
        txns.flat_map(|txn| txn.changes.iter().map(|change| (txn.revision, change.clone()))).collect()
    }

    #[test]
    fn every_window_ends_with_the_keys_and_the_count_of_its_revision() {
        for seed in 0..40 {
            let (mut rng, keeps_history) = (TestRng::new(seed), seed % 4 == 0);
            let start = RestoreProgress { keys: Some(0), ..RestoreProgress::default() };
            let mut builder = WindowBuilder::new(&start, keeps_history, 500 + rng.roll(4_000));
            let (mut source, mut states, mut windows) = (Keys::new(), BTreeMap::new(), Vec::new());
            for revision in 2..300 {
                let first = rng.roll(12);
                for key in first..=first + rng.roll(7) {
                    let mut change = put(&key.to_string(), 10);
                    let exists = source.contains_key(key_of(&change));
                    change.deleted = exists && rng.roll(4) == 0;
                    change.kv.iter_mut().for_each(|kv| kv.version = 1 + i64::from(exists));
                    apply(&mut source, revision, &change);
                    windows.extend(builder.add(revision, change));
                }
                states.insert(revision, source.clone());
            }
            windows.push(builder.take(Some(299)));
            assert!(windows.len() > 2, "seed {seed}");
            let mut restored = Keys::new();
            for window in windows {
                let changes = changes_of(&window);
                assert!(!keeps_history || changes.len() as u64 == window.changes, "seed {seed}");
                changes.iter().for_each(|(revision, change)| apply(&mut restored, *revision, change));
                if let Some(done) = window.done {
                    assert_eq!(restored, states[&done.revision], "seed {seed}");
                    assert_eq!(done.keys, Some(restored.len() as u64), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn overwritten_versions_are_left_out_but_not_the_put_before_a_delete() {
        let mut builder = WindowBuilder::new(&RestoreProgress::default(), false, NEWEST_BYTES);
        let changes = [("a", false), ("a", false), ("a", true), ("b", false), ("b", true), ("b", false), ("c", true)];
        for (revision, (key, deleted)) in (1..).zip(changes) {
            assert!(builder.add(revision, RestoredChange { deleted, ..put(key, 1) }).is_none());
        }
        let kept: Vec<i64> = changes_of(&builder.take(Some(7))).into_iter().map(|(revision, _)| revision).collect();
        assert_eq!(kept, [2, 3, 6, 7]);
    }
}
