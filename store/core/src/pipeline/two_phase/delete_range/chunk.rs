//! Chooses the keys that one entry of a wipe deletes.
//!
//! Ranges are cut into pieces to reach keys that requests wait for. The pieces stay in the order of their sub-revisions, so that a leader
//! of any version can continue.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, RangeDelete};
use bytes::Bytes;

use super::{delete_cost_bytes, is_delete_chunk_full, range_of};
use crate::view::{Damaged, OverlayView};

/// Each step writes the ranges that are left. So they are not cut into more than these, or beyond this size of their bounds.
const PIECES_MAX: usize = 512;
pub const PIECES_BYTES_MAX: usize = 64 << 10;

pub struct DeleteChunk {
    /// The chunk's deletes, each with its sub-revision.
    deletes: Vec<(u32, Change)>,
    bytes: usize,
    scale: usize,
}

impl DeleteChunk {
    /// Takes `scale` times as many keys as usual out of `range_deletes`: first those in `awaited`, then the next in order.
    pub fn take(
        range_deletes: &mut Vec<RangeDelete>,
        awaited: &[KeyRange],
        scale: usize,
        view: &OverlayView<'_>,
    ) -> Result<Self, Damaged> {
        let mut chunk = Self { deletes: Vec::new(), bytes: 0, scale };
        for span in awaited {
            if chunk.is_full() {
                break;
            }
            let Some(at) = range_deletes.iter().position(|range_delete| overlaps(range_delete, span)) else { continue };
            let at = cut(range_deletes, at, &span.start, view)?;
            if chunk.add(&mut range_deletes[at], &span.end, view)? {
                range_deletes.remove(at);
            }
        }
        let mut done = 0;
        while done < range_deletes.len() && chunk.add(&mut range_deletes[done], &Bytes::new(), view)? {
            done += 1;
        }
        range_deletes.drain(..done);
        Ok(chunk)
    }

    /// The total size of the chunk's keys.
    pub fn key_bytes(&self) -> usize {
        self.deletes.iter().map(|(_, change)| change.key.len()).sum()
    }

    /// The chunk's deletes together with `others`, in the order of their sub-revisions.
    pub fn into_changes(mut self, others: Vec<Change>, their_subs: Vec<u32>) -> (Vec<Change>, Vec<u32>) {
        self.deletes.extend(their_subs.into_iter().zip(others));
        self.deletes.sort_by_key(|(sub, _)| *sub);
        self.deletes.into_iter().map(|(sub, change)| (change, sub)).unzip()
    }

    fn is_full(&self) -> bool {
        is_delete_chunk_full(self.deletes.len() / self.scale, self.bytes)
    }

    /// Takes the keys of `range_delete` below `end` (empty: all), as far as they fit. Returns true if that completes it; it must then be
    /// removed.
    fn add(&mut self, range_delete: &mut RangeDelete, end: &Bytes, view: &OverlayView<'_>) -> Result<bool, Damaged> {
        let range = range_of(range_delete).intersect(&KeyRange { start: Bytes::new(), end: end.clone() });
        let mut rest = (range.end != range_delete.end).then(|| range.end.clone());
        view.scan_to_delete(range_delete.lease, &range, &mut |key, record| {
            if self.is_full() {
                rest = Some(key.clone());
                return ControlFlow::Break(());
            }
            self.bytes += delete_cost_bytes(key, &record.value);
            let supersedes = record.mod_revision;
            let delete = Change { key: key.clone(), supersedes, delete: true, ..Change::default() };
            self.deletes.push((range_delete.first_sub, delete));
            range_delete.first_sub += 1;
            ControlFlow::Continue(())
        })?;
        let Some(rest) = rest else { return Ok(true) };
        range_delete.start = rest;
        Ok(false)
    }
}

/// Cuts the range at position `at` in two at `key`, if it may. Returns the position of the range with the keys from there on.
fn cut(range_deletes: &mut Vec<RangeDelete>, at: usize, key: &Bytes, view: &OverlayView<'_>) -> Result<usize, Damaged> {
    let bytes = || {
        range_deletes.iter().map(|range_delete| range_delete.start.len() + range_delete.end.len()).sum::<usize>()
            + 2 * key.len()
    };
    let has_room = range_deletes.len() < PIECES_MAX && bytes() <= PIECES_BYTES_MAX;
    if !has_room || range_deletes[at].start >= *key || !view.base.counts_quickly() {
        return Ok(at);
    }
    let before = RangeDelete { end: key.clone(), ..range_deletes[at].clone() };
    // A revocation has reserved a sub-revision for every key of its range too, whatever its lease.
    range_deletes[at].first_sub += view.count(&range_of(&before))? as u32;
    range_deletes[at].start = key.clone();
    range_deletes.insert(at, before);
    Ok(at + 1)
}

/// Whether the ranges of a delete and of a request have a key in common. Neither range may be empty.
fn overlaps(range_delete: &RangeDelete, span: &KeyRange) -> bool {
    (range_delete.end.is_empty() || span.start < range_delete.end)
        && (span.end.is_empty() || range_delete.start < span.end)
}
