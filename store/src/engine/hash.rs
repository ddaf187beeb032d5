//! Hashes what reads at a range of revisions return for a range of keys.
//!
//! 1. Walk live records and history of one snapshot side by side, in key order, newest version first.
//! 2. Skip what no read in the window returns ([`HashWindow`]). Rows that one replica has dropped and another still has are all among
//!    those, so they do not matter.
//! 3. Afterwards, compare with the store's floor. If it is above the window's boundary, needed rows may have been dropped meanwhile. A
//!    compaction alone does no harm, so a hash of much data can outlast several while its caller holds the floor.
//!
//! Memory is needed for one row only. Nothing that is read goes into the block cache.

use std::ops::ControlFlow;

use braid_common::range_hash::{HashWindow, RangeHash, version_header};
use braid_proto::key::KeyRange;
use braid_proto::pb::HashedPiece;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::Bytes;
use ring::digest;
use thiserror::Error;

use super::events::EventCursor;
use super::iterator::StoredRows;
use super::key;
use super::scan::{decode_live, superseded_by};
use super::snapshot::EngineSnapshot;

/// Rows between two checks whether to continue.
pub(super) const ROWS_BETWEEN_CHECKS: usize = 1_024;
/// Unwanted versions of a key that are stepped over before a walk seeks to the next key.
const OLD_VERSIONS_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum HashError {
    /// History that it covers may be gone: the store's floor is above the caller's.
    #[error("the revision has been compacted")]
    Compacted,
    #[error("the hash request was cancelled")]
    Cancelled,
    /// The data cannot be read.
    #[error(transparent)]
    Damaged(#[from] Damaged),
}

impl EngineSnapshot {
    /// The hash of what reads at the revisions from `boundary` to `revision` return for `range`. Everything up to `revision` must be
    /// applied. Gives up if `go_on`, which it calls from time to time, returns false.
    pub fn hash(
        &self,
        range: &KeyRange,
        boundary: i64,
        revision: i64,
        go_on: &dyn Fn() -> bool,
    ) -> Result<RangeHash, HashError> {
        let whole = self.hash_piece(range, boundary, revision, u64::MAX, go_on)?;
        Ok(whole.hash.unwrap_or_default().into())
    }

    /// Like [`Self::hash`], but stops at the first key after `bytes_max` have been hashed. Only rows in the window count, so replicas
    /// with the same data stop at the same key.
    pub fn hash_piece(
        &self,
        range: &KeyRange,
        boundary: i64,
        revision: i64,
        bytes_max: u64,
        go_on: &dyn Fn() -> bool,
    ) -> Result<HashedPiece, HashError> {
        self.hash_visiting(range, (boundary, revision), bytes_max, go_on, None, &mut |_| Ok(()))
    }

    /// The same, and visits every row of the piece, also those outside of the window. It may visit the newest rows of the next key, too.
    /// `digest` receives the same bytes as the CRC.
    pub(super) fn hash_visiting(
        &self,
        range: &KeyRange,
        (boundary, revision): (i64, i64),
        bytes_max: u64,
        go_on: &dyn Fn() -> bool,
        mut digest: Option<&mut digest::Context>,
        visit: &mut dyn FnMut(&VersionRow<'_>) -> Result<(), Damaged>,
    ) -> Result<HashedPiece, HashError> {
        let window = HashWindow::new(boundary, revision).ok_or(HashError::Compacted)?;
        let mut hash = RangeHash::default();
        let mut newest_key = Vec::new();
        let (mut rows, mut read_bytes, mut next_key) = (0, 0, Bytes::new());
        let stopped = self.walk_all(range, &mut |version| {
            rows += 1;
            if rows % ROWS_BETWEEN_CHECKS == 0 && !go_on() {
                return Ok(ControlFlow::Break(()));
            }
            visit(&version)?;
            let VersionRow { key, written_at: made, superseded, record, .. } = version;
            read_bytes += (key.len() + record.len()) as u64;
            let Some(end) = window.end_of(made.0, superseded.0) else { return Ok(ControlFlow::Continue(())) };
            let (head, value) = Record::split(record)?;
            if hash.keys == 0 || newest_key != key {
                if hash.bytes >= bytes_max {
                    next_key = Bytes::copy_from_slice(key);
                    return Ok(ControlFlow::Break(()));
                }
                hash.keys += 1;
                newest_key.clear();
                newest_key.extend_from_slice(key);
            }
            hash.add(key, &head, value, end);
            if let Some(digest) = &mut digest {
                for part in [&version_header(key, &head, value, end)[..], key, value] {
                    digest.update(part);
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if stopped.is_break() && next_key.is_empty() {
            return Err(HashError::Cancelled);
        }
        if self.floor() > boundary {
            return Err(HashError::Compacted);
        }
        Ok(HashedPiece { hash: Some(hash.into()), next_key, read_bytes, audit: None })
    }

    /// Visits every row of `range`, by key and newest first.
    pub(super) fn walk_all(
        &self,
        range: &KeyRange,
        visit: &mut dyn FnMut(VersionRow<'_>) -> Result<ControlFlow<()>, Damaged>,
    ) -> Result<ControlFlow<()>, Damaged> {
        self.walk_before(range, None, visit)
    }

    /// The same, but for the first key only versions that were written before the position `before`.
    pub(super) fn walk_before(
        &self,
        range: &KeyRange,
        before: Option<EventCursor>,
        visit: &mut dyn FnMut(VersionRow<'_>) -> Result<ControlFlow<()>, Damaged>,
    ) -> Result<ControlFlow<()>, Damaged> {
        self.walk_rows(range, before, 0, visit)
    }

    /// Like [`Self::walk_all`], but may leave out versions that were superseded at or below the revision `after`.
    pub(super) fn walk_since(
        &self,
        range: &KeyRange,
        after: i64,
        visit: &mut dyn FnMut(VersionRow<'_>) -> Result<ControlFlow<()>, Damaged>,
    ) -> Result<ControlFlow<()>, Damaged> {
        self.walk_rows(range, None, after, visit)
    }

    fn walk_rows(
        &self,
        range: &KeyRange,
        before: Option<EventCursor>,
        after: i64,
        visit: &mut dyn FnMut(VersionRow<'_>) -> Result<ControlFlow<()>, Damaged>,
    ) -> Result<ControlFlow<()>, Damaged> {
        let reader = self.reader();
        let mut live = reader.rows_of_latest(range, false);
        let mut old = reader.rows_of_history(range, false);
        if let Some((revision, sub)) = before {
            pass_over(&mut live, &mut old, &range.start, (revision, sub))?;
        }
        let (mut old_key, mut unwanted) = (Vec::new(), VersionCounter::default());
        loop {
            let old_row = match old.item()? {
                Some((row, value)) => {
                    let made = key::split_history_key(row, &mut old_key)?;
                    Some((made, value))
                }
                None => None,
            };
            // The live record of a key is newer than all of its history.
            let live_row = live.item()?.filter(|(key, _)| old_row.is_none() || *key <= &old_key[..]);
            let stop = match (live_row, old_row) {
                (Some((key, value)), _) => {
                    let found = decode_live(key, value)?;
                    let made = (found.head.mod_revision, found.sub);
                    let stop = visit(VersionRow { key, written_at: made, superseded: (0, 0), record: found.record })?;
                    live.next();
                    stop
                }
                (None, Some((made, mut record))) => {
                    let superseded = superseded_by(&mut record).filter(|(revision, _)| *revision > 0);
                    let superseded = superseded.ok_or_else(|| {
                        Damaged(format!("the version of {old_key:02x?} at @{} has no end revision", made.0))
                    })?;
                    let stop = visit(VersionRow { key: &old_key, written_at: made, superseded, record })?;
                    if superseded.0 <= after && unwanted.count(&old_key) >= OLD_VERSIONS_MAX {
                        // After every version of the key, because revisions begin at 1.
                        let mut behind = Vec::new();
                        key::history_key(&mut behind, &old_key, 0, 0);
                        old.seek(behind);
                    } else {
                        old.next();
                    }
                    stop
                }
                (None, None) => break,
            };
            if stop.is_break() {
                return Ok(stop);
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Counts consecutive versions of one key.
#[derive(Default)]
struct VersionCounter {
    key: Vec<u8>,
    versions: usize,
}

impl VersionCounter {
    /// Counts a version of `key`, and returns how many the key has had.
    fn count(&mut self, key: &[u8]) -> usize {
        if self.key != key {
            key.clone_into(&mut self.key);
            self.versions = 0;
        }
        self.versions += 1;
        self.versions
    }
}

/// Goes to the newest version of `key` that was written before the position `before`, or to the next key.
fn pass_over(
    live: &mut StoredRows<'_>,
    old: &mut StoredRows<'_>,
    key: &[u8],
    before: EventCursor,
) -> Result<(), Damaged> {
    if let Some((found, value)) = live.item()?.filter(|(found, _)| *found == key) {
        let found = decode_live(found, value)?;
        if (found.head.mod_revision, found.sub) >= before {
            live.next();
        }
    }
    let mut row = Vec::new();
    key::history_key(&mut row, key, before.0, before.1);
    old.seek(&row);
    if old.key()? == Some(&row[..]) {
        old.next();
    }
    Ok(())
}

pub(super) struct VersionRow<'a> {
    pub(super) key: &'a [u8],
    /// Revision and sub of the put that wrote it.
    pub(super) written_at: (i64, u32),
    /// Revision and sub of the change that superseded it; revision 0 if it is live.
    pub(super) superseded: (i64, u32),
    pub(super) record: &'a [u8],
}
