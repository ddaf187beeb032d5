//! The entries that an apply thread applies in one step. While reads wait for the disk, the state machine reads ahead for many of them at
//! once. One region alone often has too few, and a follower that read for each entry in turn would fall behind its leaders.

use std::collections::VecDeque;

use super::results::ApplyResults;
use crate::context::HostContext;
use crate::tasks::CommittedEntries;

/// The state machine reads ahead for so many bytes of entries at once.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// In the order in which they are applied.
#[derive(Default)]
pub(super) struct ApplyBatch {
    groups: VecDeque<CommittedEntries>,
    /// Of all groups that were added.
    bytes: usize,
    /// For how many of the next groups the state machine has read ahead.
    prepared: usize,
}

impl ApplyBatch {
    pub fn extend(&mut self, groups: impl IntoIterator<Item = CommittedEntries>) {
        self.groups.extend(groups.into_iter().inspect(|committed| self.bytes += committed.bytes));
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The next group. Earlier `results` are reported before this waits for the disk.
    pub fn take(&mut self, core: &HostContext, results: &mut ApplyResults) -> Option<CommittedEntries> {
        // What was proposed here has just been read here.
        let is_foreign = |committed: &&CommittedEntries| committed.done.is_empty();
        if self.prepared == 0 && self.groups.front().filter(is_foreign).is_some() && core.db.waits().are_expected() {
            let mut bytes = 0;
            let fits = |committed: &&CommittedEntries| {
                let before = bytes;
                bytes += committed.bytes;
                before < BYTES_MAX
            };
            self.prepared = self.groups.iter().take_while(fits).count();
            let entries =
                self.groups.range(..self.prepared).filter(is_foreign).flat_map(|committed| &committed.entries);
            let data: Vec<_> = entries.filter(|entry| entry.context.is_empty()).map(|entry| &entry.data).collect();
            results.report(core);
            core.machine.read_ahead(&core.db, &data);
        }
        self.prepared = self.prepared.saturating_sub(1);
        self.groups.pop_front()
    }
}
