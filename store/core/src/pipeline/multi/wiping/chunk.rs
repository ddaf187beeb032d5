//! Chooses the keys that one entry of a wipe deletes.
//!
//! Ranges are cut into pieces to reach keys that requests wait for. The pieces stay in the order of their sub-revisions, so that a leader
//! of any version can continue.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, Wipe};
use bytes::Bytes;

use super::{is_wipe_full, range_of, wipe_bytes};
use crate::view::{Damaged, View};

/// Each step writes the ranges that are left. So they are not cut into more than these, or beyond this size of their bounds.
const PIECES_MAX: usize = 512;
pub const PIECES_BYTES_MAX: usize = 64 << 10;

pub struct Chunk {
    /// Each with its sub-revision.
    deletes: Vec<(u32, Change)>,
    bytes: usize,
    scale: usize,
}

impl Chunk {
    /// Takes `scale` times as many keys as usual out of `wipes`: first those in `awaited`, then the next in order.
    pub fn take(wipes: &mut Vec<Wipe>, awaited: &[KeyRange], scale: usize, view: &View<'_>) -> Result<Self, Damaged> {
        let mut chunk = Self { deletes: Vec::new(), bytes: 0, scale };
        for span in awaited {
            if chunk.is_full() {
                break;
            }
            let Some(at) = wipes.iter().position(|wipe| overlaps(wipe, span)) else { continue };
            let at = cut(wipes, at, &span.start, view)?;
            if chunk.add(&mut wipes[at], &span.end, view)? {
                wipes.remove(at);
            }
        }
        let mut done = 0;
        while done < wipes.len() && chunk.add(&mut wipes[done], &Bytes::new(), view)? {
            done += 1;
        }
        wipes.drain(..done);
        Ok(chunk)
    }

    /// The total size of its keys.
    pub fn key_bytes(&self) -> usize {
        self.deletes.iter().map(|(_, change)| change.key.len()).sum()
    }

    /// Its deletes together with `others`, in the order of their sub-revisions.
    pub fn into_changes(mut self, others: Vec<Change>, their_subs: Vec<u32>) -> (Vec<Change>, Vec<u32>) {
        self.deletes.extend(their_subs.into_iter().zip(others));
        self.deletes.sort_by_key(|(sub, _)| *sub);
        self.deletes.into_iter().map(|(sub, change)| (change, sub)).unzip()
    }

    fn is_full(&self) -> bool {
        is_wipe_full(self.deletes.len() / self.scale, self.bytes)
    }

    /// Takes the keys of `wipe` below `end` (empty: all), as far as they fit. Returns true if that completes it; it must then be removed.
    fn add(&mut self, wipe: &mut Wipe, end: &Bytes, view: &View<'_>) -> Result<bool, Damaged> {
        let range = range_of(wipe).intersect(&KeyRange { start: Bytes::new(), end: end.clone() });
        let mut rest = (range.end != wipe.end).then(|| range.end.clone());
        view.wiped(wipe.lease, &range, &mut |key, record| {
            if self.is_full() {
                rest = Some(key.clone());
                return ControlFlow::Break(());
            }
            self.bytes += wipe_bytes(key, &record.value);
            let supersedes = record.mod_revision;
            let delete = Change { key: key.clone(), supersedes, delete: true, ..Change::default() };
            self.deletes.push((wipe.first_sub, delete));
            wipe.first_sub += 1;
            ControlFlow::Continue(())
        })?;
        let Some(rest) = rest else { return Ok(true) };
        wipe.start = rest;
        Ok(false)
    }
}

/// Cuts the range at position `at` in two at `key`, if it may. Returns the position of the range with the keys from there on.
fn cut(wipes: &mut Vec<Wipe>, at: usize, key: &Bytes, view: &View<'_>) -> Result<usize, Damaged> {
    let bytes = || wipes.iter().map(|wipe| wipe.start.len() + wipe.end.len()).sum::<usize>() + 2 * key.len();
    let has_room = wipes.len() < PIECES_MAX && bytes() <= PIECES_BYTES_MAX;
    if !has_room || wipes[at].start >= *key || !view.base.counts_quickly() {
        return Ok(at);
    }
    let before = Wipe { end: key.clone(), ..wipes[at].clone() };
    // A revocation has reserved a sub-revision for every key of its range too, whatever its lease.
    wipes[at].first_sub += view.count(&range_of(&before))? as u32;
    wipes[at].start = key.clone();
    wipes.insert(at, before);
    Ok(at + 1)
}

/// Neither may be empty.
fn overlaps(wipe: &Wipe, span: &KeyRange) -> bool {
    (wipe.end.is_empty() || span.start < wipe.end) && (span.end.is_empty() || wipe.start < span.end)
}
