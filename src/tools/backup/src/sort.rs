//! Sorts versions in bounded memory: runs that do not fit are compressed into unnamed temporary files, and merged.
//!
//! Full backups of format 2 arrive sorted. This is for etcd's snapshots, format 1, and very long histories of one key.

use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _};

use anyhow::{Context as _, Result};
use braid_archive::block::{ArchiveWriter, FileDigest};
use braid_archive::merge::ArchiveMerger;
use braid_archive::order::{ChangeOrder, RevisionedChange};
pub use braid_common::backup_blocks::memory_of;
use braid_world::durable::BulkWriter;

/// Memory for a run, where several sorts run in parallel.
pub const RUN_BYTES: usize = 32 << 20;
/// The same for an etcd snapshot, which is a single sort.
pub const SNAPSHOT_RUN_BYTES: usize = 192 << 20;
/// Runs that are merged into one, unless the memory for a run suffices for more.
const RUNS_MERGED_MIN: usize = 32;
/// Memory per run in a merge: one decoded block of small changes.
const MERGE_BYTES: usize = 3 << 20;
const FAILED: &str = "cannot sort on local disk; set TMPDIR to use another directory";

/// Reading them may block.
pub type VersionIter = Box<dyn Iterator<Item = Result<RevisionedChange>> + Send>;

type SortedRun = (BufReader<File>, FileDigest);

pub struct Sorter {
    order: ChangeOrder,
    run_bytes_max: usize,
    run: Vec<RevisionedChange>,
    run_bytes: usize,
    /// Runs on disk, by how often they were merged.
    tiers: Vec<Vec<SortedRun>>,
}

impl Sorter {
    pub fn new(order: ChangeOrder, run_bytes_max: usize) -> Self {
        Self { order, run_bytes_max, run: Vec::new(), run_bytes: 0, tiers: Vec::new() }
    }

    pub fn add(&mut self, version: RevisionedChange) -> Result<()> {
        self.run_bytes += memory_of(&version.1);
        self.run.push(version);
        if self.run_bytes >= self.run_bytes_max { self.spill().context(FAILED) } else { Ok(()) }
    }

    /// Adds `versions`, and returns everything in order.
    pub fn sort(mut self, versions: impl IntoIterator<Item = Result<RevisionedChange>>) -> Result<VersionIter> {
        versions.into_iter().try_for_each(|version| self.add(version?))?;
        self.finish()
    }

    pub fn finish(mut self) -> Result<VersionIter> {
        if self.tiers.is_empty() {
            return Ok(self.take_run());
        }
        self.spill().context(FAILED)?;
        merge(self.tiers.into_iter().flatten().collect())
    }

    fn take_run(&mut self) -> VersionIter {
        let mut run = std::mem::take(&mut self.run);
        run.sort_unstable_by(|one, other| self.order.sort_key(one).cmp(&self.order.sort_key(other)));
        self.run_bytes = 0;
        Box::new(run.into_iter().map(Ok))
    }

    fn spill(&mut self) -> Result<()> {
        let mut run = write(self.take_run(), self.order)?;
        for tier in &mut self.tiers {
            tier.push(run);
            if tier.len() < RUNS_MERGED_MIN.max(self.run_bytes_max / MERGE_BYTES) {
                return Ok(());
            }
            run = write(merge(std::mem::take(tier))?, self.order)?;
        }
        self.tiers.push(vec![run]);
        Ok(())
    }
}

fn write(versions: VersionIter, order: ChangeOrder) -> Result<SortedRun> {
    let mut file = tempfile::tempfile()?;
    let mut writer = ArchiveWriter::in_order(BufWriter::new(BulkWriter::new(file.try_clone()?)), order)?;
    for version in versions {
        let (revision, change) = version?;
        writer.change(revision, change)?;
    }
    let (_, seal) = writer.finish()?;
    file.rewind()?;
    Ok((BufReader::new(file), seal))
}

fn merge(runs: Vec<SortedRun>) -> Result<VersionIter> {
    let mut merge = ArchiveMerger::of(runs).context(FAILED)?;
    Ok(Box::new(std::iter::from_fn(move || merge.next_change().context(FAILED).transpose())))
}

#[cfg(test)]
mod tests {
    use braid_archive::order::key_of;
    use braid_common::backup_blocks::CHANGE_BYTES;
    use braid_scripts::rng::TestRng;

    use super::*;
    use crate::tests::put;

    #[test]
    fn runs_of_an_8_gib_snapshot_are_written_once() {
        let (mut sorter, change) = (Sorter::new(ChangeOrder::Key, SNAPSHOT_RUN_BYTES), put("k", 1_024));
        for _ in 0..(memory_of(&change) << 23).div_ceil(SNAPSHOT_RUN_BYTES) {
            sorter.spill().expect("room");
        }
        assert_eq!(sorter.tiers.len(), 1);
    }

    #[test]
    fn versions_are_sorted_in_memory_and_over_several_tiers() {
        for run_bytes in [RUN_BYTES, 100 * CHANGE_BYTES, 5 * CHANGE_BYTES] {
            let mut rng = TestRng::new(run_bytes as u64);
            let by_revision: Vec<RevisionedChange> =
                (1..400).map(|at| (at, put(&rng.roll(50).to_string(), 3))).collect();
            let mut by_key: Vec<RevisionedChange> = by_revision.iter().rev().cloned().collect();
            by_key.sort_by_key(|(_, change)| key_of(change).clone());
            for (order, input, expected) in
                [(ChangeOrder::Key, &by_revision, &by_key), (ChangeOrder::Revision, &by_key, &by_revision)]
            {
                let sorted = Sorter::new(order, run_bytes).sort(input.iter().cloned().map(Ok)).expect("room");
                assert_eq!(sorted.collect::<Result<Vec<_>>>().expect("readable"), *expected);
            }
        }
    }
}
