//! Reads sorted files as one: changes in order of revision, and of their index within it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io::Read;

use braid_proto::pb::{RestorePart, RestoredChange};

use crate::Unreadable;
use crate::block::{Reader, Seal};

/// The files of one backup.
pub struct Merge<R> {
    files: Vec<Open<R>>,
    /// The next change of each file, by revision and index.
    next: BinaryHeap<Reverse<(i64, u32, usize)>>,
    others: RestorePart,
}

struct Open<R> {
    reader: Reader<R>,
    /// The expected seal at its end.
    seal: Seal,
    changes: VecDeque<(i64, RestoredChange)>,
    /// Revision and index of the last change.
    last: (i64, u32),
}

/// Adds `more` leases, users and settings.
fn join(others: &mut RestorePart, more: RestorePart) {
    others.leases.extend(more.leases);
    others.users.extend(more.users);
    others.settings.extend(more.settings);
    others.steps.extend(more.steps);
}

impl<R: Read> Merge<R> {
    /// Starts reading `files`, each with its expected seal.
    pub fn of(files: impl IntoIterator<Item = (R, Seal)>) -> Result<Self, Unreadable> {
        let mut merge = Self { files: Vec::new(), next: BinaryHeap::new(), others: RestorePart::default() };
        for (at, (file, seal)) in files.into_iter().enumerate() {
            let reader = Reader::begin(file)?;
            merge.files.push(Open { reader, seal, changes: VecDeque::new(), last: (0, 0) });
            merge.advance(at)?;
        }
        Ok(merge)
    }

    /// The next change with its revision; `None` after the last one, if every file was complete.
    ///
    /// # Errors
    /// One of the files cannot be read.
    pub fn next_change(&mut self) -> Result<Option<(i64, RestoredChange)>, Unreadable> {
        let Some(Reverse((.., at))) = self.next.pop() else { return Ok(None) };
        let change = self.files[at].changes.pop_front();
        self.advance(at)?;
        Ok(change)
    }

    /// Everything other than keys. Complete once there are no more changes.
    pub fn into_others(self) -> RestorePart {
        self.others
    }

    fn advance(&mut self, at: usize) -> Result<(), Unreadable> {
        let file = &mut self.files[at];
        while file.changes.is_empty() {
            let Some(part) = file.reader.next_part()? else {
                return match file.reader.seal() == file.seal {
                    true => Ok(()),
                    false => Err(Unreadable::Damaged("it is not the file that the manifest lists".to_owned())),
                };
            };
            let RestorePart { txns, leases, users, settings, steps, .. } = part;
            join(&mut self.others, RestorePart { leases, users, settings, steps, ..RestorePart::default() });
            for txn in txns {
                file.changes.extend(txn.changes.into_iter().map(|change| (txn.revision, change)));
            }
        }
        if let Some((revision, change)) = file.changes.front() {
            let place = (*revision, change.sub);
            if place < file.last {
                return Err(Unreadable::Damaged(format!("@{revision} is out of order")));
            }
            file.last = place;
            self.next.push(Reverse((place.0, place.1, at)));
        }
        Ok(())
    }
}
