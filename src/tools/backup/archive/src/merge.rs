//! Reads files with the same order as one, and checks that order.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io::Read;

use braid_control::pb::RestorePart;
use braid_proto::pb::RestoredChange;
use bytes::Bytes;

use crate::ArchiveReadError;
use crate::block::{ArchiveReader, FileDigest};

/// See [`crate::order::ChangeOrder::sort_key`].
type SortKey = (Bytes, i64, u32);

/// The files of one backup.
pub struct ArchiveMerger<R> {
    files: Vec<MergeInput<R>>,
    /// The next change of each file.
    next: BinaryHeap<Reverse<(SortKey, usize)>>,
    metadata: RestorePart,
}

struct MergeInput<R> {
    reader: ArchiveReader<R>,
    /// The expected seal at its end.
    seal: FileDigest,
    changes: VecDeque<(i64, RestoredChange)>,
}

/// Adds `more` leases, users and settings.
fn join(others: &mut RestorePart, more: RestorePart) {
    others.leases.extend(more.leases);
    others.users.extend(more.users);
    others.settings.extend(more.settings);
    others.steps.extend(more.steps);
    if others.standby_secret.is_empty() {
        others.standby_secret = more.standby_secret;
    }
    others.auth_revision = others.auth_revision.max(more.auth_revision);
}

impl<R: Read> ArchiveMerger<R> {
    /// Starts reading `files`, each with its expected seal.
    pub fn of(files: impl IntoIterator<Item = (R, FileDigest)>) -> Result<Self, ArchiveReadError> {
        let mut merge = Self { files: Vec::new(), next: BinaryHeap::new(), metadata: RestorePart::default() };
        for (at, (file, seal)) in files.into_iter().enumerate() {
            let reader = ArchiveReader::begin(file)?;
            merge.files.push(MergeInput { reader, seal, changes: VecDeque::new() });
            merge.advance(at, None)?;
        }
        Ok(merge)
    }

    /// The next change with its revision; `None` after the last one, if every file was complete.
    ///
    /// # Errors
    /// One of the files cannot be read.
    pub fn next_change(&mut self) -> Result<Option<(i64, RestoredChange)>, ArchiveReadError> {
        let Some(Reverse((last, at))) = self.next.pop() else { return Ok(None) };
        let change = self.files[at].changes.pop_front();
        self.advance(at, Some(last))?;
        Ok(change)
    }

    /// Everything other than keys. Complete once there are no more changes.
    pub fn into_metadata(self) -> RestorePart {
        self.metadata
    }

    fn advance(&mut self, at: usize, last: Option<SortKey>) -> Result<(), ArchiveReadError> {
        let file = &mut self.files[at];
        while file.changes.is_empty() {
            let Some(mut part) = file.reader.next_part()? else { return file.reader.must_match(file.seal) };
            let txns = std::mem::take(&mut part.txns);
            join(&mut self.metadata, part);
            for txn in txns {
                file.changes.extend(txn.changes.into_iter().map(|change| (txn.revision, change)));
            }
        }
        if let Some(version) = file.changes.front() {
            let (key, revision, sub) = file.reader.order().sort_key(version);
            let next = (key.clone(), revision, sub);
            if last.is_some_and(|last| next < last) {
                return Err(ArchiveReadError::Damaged(format!("@{} is out of order", version.0)));
            }
            self.next.push(Reverse((next, at)));
        }
        Ok(())
    }
}
