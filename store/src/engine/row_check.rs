//! Checks the rows that the hash does not cover, in the same walk, and computes a SHA-256 of those that it covers.
//!
//! Events, the index of leases and the counts differ between sound replicas, but follow from the keys and their versions. So each replica
//! compares them with its own keys. Lease records follow from nothing, and get a checksum of their own.
//!
//! Events are in the order of revisions, so a lookup for each version would read at random. Instead, each piece adds the checksums of its
//! versions' changes to a balance, and subtracts those of about as many events. The caller passes the balance on to the next piece, and the
//! last one must bring it to 0. If a split, a merge or a compaction comes in between, a new balance begins with the remaining keys.

use braid_proto::key::KeyRange;
use braid_proto::pb::{Audit, EventsBalance, HashRequest, HashedPiece};
use braid_store_core::buckets::Buckets;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::{Buf as _, Bytes};
use crc32c::crc32c_append;
use ring::digest::{self, SHA256};

use super::changes::{AppliedChange, ChangeKind};
use super::events::EventCursor;
use super::hash::{HashError, ROWS_BETWEEN_CHECKS, VersionRow};
use super::iterator::StoredRows;
use super::key::{self, ATTACHED, EVENTS, LEASES};
use super::region::RegionData;
use super::snapshot::EngineSnapshot;
use super::unreadable;

impl RegionData {
    /// Hashes and audits the first piece of `range` in `snapshot`, or all of it. The caller fills in the raft indexes.
    pub fn audit(
        &self,
        snapshot: &EngineSnapshot,
        range: &KeyRange,
        request: &HashRequest,
        go_on: &dyn Fn() -> bool,
    ) -> Result<HashedPiece, HashError> {
        let (published, stored) = (snapshot.published(), self.load_counts(snapshot)?);
        let mut counts: Vec<_> =
            published.counts.iter().chain(&stored).map(|it| Recount::new(snapshot, range, it)).collect();
        let (mut events, mut is_indexed) = (EventAudit::new(snapshot, range, request), true);
        let bytes_max = if request.piece_bytes == 0 { u64::MAX } else { request.piece_bytes };
        let window = (request.boundary, request.revision);
        let mut digest = digest::Context::new(&SHA256);
        let mut piece = snapshot.hash_visiting(range, window, bytes_max, go_on, Some(&mut digest), &mut |version| {
            events.add(version);
            if version.superseded.0 == 0 && version.written_at.0 <= published.sound_upto {
                counts.iter_mut().for_each(|counts| counts.add(version.key));
                is_indexed &= has_index_row(snapshot, version)?;
            }
            Ok(())
        })?;
        let is_last = piece.next_key.is_empty();
        let keys =
            KeyRange { start: range.start.clone(), end: if is_last { &range.end } else { &piece.next_key }.clone() };
        let mut is_counted = true;
        for counts in counts {
            is_counted &= counts.is_right(snapshot, &keys)?;
        }
        let events = events.subtract(snapshot, &mut piece, go_on)?;
        // Rows may have been dropped while they were read (rule C2).
        if snapshot.floor() > request.boundary {
            return Err(HashError::Compacted);
        }
        let is_balanced = events.sum == 0 && events.digest_sum() == 0;
        let checks = [
            (!is_last || is_balanced || snapshot.floor() > events.after, "its events do not match its keys' versions"),
            (is_indexed, "its lease index lacks keys"),
            (is_counted, "its key counts are wrong"),
        ];
        let flaws: Vec<&str> = checks.into_iter().filter(|(holds, _)| !holds).map(|(_, flaw)| flaw).collect();
        let leases_crc = leases_crc(snapshot, &keys)?;
        let (flaw, digest) = (flaws.join(", "), Bytes::copy_from_slice(digest.finish().as_ref()));
        piece.audit = Some(Box::new(Audit { flaw, events: Some(events), leases_crc, digest, ..Audit::default() }));
        Ok(piece)
    }
}

/// The balance of events during one piece.
struct EventAudit {
    balance: EventsBalance,
    /// How many changes the piece has added.
    added: usize,
    /// The key of the last version, the sums before that key, and the position of that version.
    key: Vec<u8>,
    sums_before: (u32, Option<u64>),
    newer: Option<EventCursor>,
}

impl EventAudit {
    fn new(snapshot: &EngineSnapshot, range: &KeyRange, request: &HashRequest) -> Self {
        let (region_id, complete_above) = (snapshot.region().0, snapshot.published().events_mark.max(snapshot.floor()));
        let continued = request.audit.as_deref().cloned().filter(|it| {
            (it.region_id, &it.next_key, &it.end) == (region_id, &range.start, &range.end) && it.after >= complete_above
        });
        let balance = continued.unwrap_or_else(|| {
            let (KeyRange { start, end }, after) = (range.clone(), complete_above.max(request.boundary));
            let upto = request.revision;
            EventsBalance {
                region_id,
                start,
                end,
                after,
                upto,
                next_revision: after + 1,
                digest_sum: Some(0),
                ..EventsBalance::default()
            }
        });
        Self { sums_before: (balance.sum, balance.digest_sum), balance, added: 0, key: Vec::new(), newer: None }
    }

    /// Adds the put of `version`, and the delete that has ended it.
    fn add(&mut self, version: &VersionRow<'_>) {
        if self.key != version.key {
            version.key.clone_into(&mut self.key);
            (self.sums_before, self.newer) = ((self.balance.sum, self.balance.digest_sum), None);
        }
        let delete =
            (self.newer.replace(version.written_at) != Some(version.superseded)).then_some((version.superseded, true));
        for (position, is_delete) in delete.into_iter().chain([(version.written_at, false)]) {
            if self.balance.after < position.0 && position.0 <= self.balance.upto {
                let (crc, digest) = checksums(position, is_delete, version.key);
                self.balance.sum = self.balance.sum.wrapping_add(crc);
                self.balance.digest_sum = Some(self.balance.digest_sum().wrapping_add(digest));
                self.added += 1;
            }
        }
    }

    /// Subtracts the share of `piece` of the events; for the last piece, all that are left.
    fn subtract(
        self,
        snapshot: &EngineSnapshot,
        piece: &mut HashedPiece,
        go_on: &dyn Fn() -> bool,
    ) -> Result<EventsBalance, HashError> {
        // Any other piece has ended within the rows of the next one's first key.
        let ((sum, digest_sum), share) = if piece.next_key.is_empty() {
            ((self.balance.sum, self.balance.digest_sum), usize::MAX)
        } else {
            (self.sums_before, self.added)
        };
        let mut balance = EventsBalance { sum, digest_sum, next_key: piece.next_key.clone(), ..self.balance };
        let keys = KeyRange { start: balance.start.clone(), end: balance.end.clone() };
        let (mut start, mut end) = (Vec::new(), Vec::new());
        key::event_key(&mut start, snapshot.region(), balance.next_revision, balance.next_sub);
        key::event_key(&mut end, snapshot.region(), balance.upto.max(balance.after) + 1, 0);
        let (mut rows, mut read, mut subtracted) = (rows(snapshot, EVENTS, &start, &end), 0, 0);
        while subtracted < share
            && let Some((row, value)) = rows.item()?
        {
            read += 1;
            if read % ROWS_BETWEEN_CHECKS == 0 && !go_on() {
                return Err(HashError::Cancelled);
            }
            piece.read_bytes += (row.len() + value.len()) as u64;
            let AppliedChange { revision, sub, kind, key } = AppliedChange::decode(row, value)?;
            if keys.contains(key) {
                let (crc, digest) = checksums((revision, sub), kind == ChangeKind::Deleted, key);
                balance.sum = balance.sum.wrapping_sub(crc);
                balance.digest_sum = Some(balance.digest_sum().wrapping_sub(digest));
                subtracted += 1;
            }
            (balance.next_revision, balance.next_sub) =
                sub.checked_add(1).map_or((revision + 1, 0), |sub| (revision, sub));
            rows.next();
        }
        Ok(balance)
    }
}

/// Counts the keys of the buckets that begin in a piece.
struct Recount {
    /// From the piece's first key on: the start of each bucket, and how many of its keys were not found yet.
    buckets: Vec<(Bytes, i64)>,
    /// The last key that was found.
    last: Vec<u8>,
}

impl Recount {
    fn new(snapshot: &EngineSnapshot, range: &KeyRange, counts: &Buckets) -> Self {
        // The first bucket begins before the region. The first piece of all begins at a zero byte.
        let first = snapshot.range().start.clone().max(Bytes::from_static(&[0]));
        let buckets = counts.parts().map(|(start, keys)| (start.max(&first).clone(), keys as i64));
        Self { buckets: buckets.filter(|(start, _)| *start >= range.start).collect(), last: Vec::new() }
    }

    fn add(&mut self, key: &[u8]) {
        key.clone_into(&mut self.last);
        if let Some(at) = self.buckets.partition_point(|(start, _)| start[..] <= *key).checked_sub(1) {
            self.buckets[at].1 -= 1;
        }
    }

    /// Whether the buckets that begin in `piece` are right. The last one may reach beyond it.
    fn is_right(&self, snapshot: &EngineSnapshot, piece: &KeyRange) -> Result<bool, Damaged> {
        let (begun, later) = self.buckets.split_at(self.buckets.partition_point(|(start, _)| piece.contains(start)));
        let Some(((start, left), whole)) = begun.split_last() else { return Ok(true) };
        let start = start.clone().max([&self.last[..], &[0]].concat().into());
        let end = later.first().map(|(start, _)| start.clone()).unwrap_or_default();
        let rest = KeyRange { start, end }.intersect(snapshot.range());
        let found =
            if rest.is_empty() { 0 } else { snapshot.reader().count_latest(&rest, snapshot.published().sound_upto)? };
        Ok(found as i64 == *left && whole.iter().all(|(_, left)| *left == 0))
    }
}

/// Whether a revocation would find the live `version`, if it has a lease. Extra rows in the index do no harm.
fn has_index_row(snapshot: &EngineSnapshot, version: &VersionRow<'_>) -> Result<bool, Damaged> {
    let lease = Record::split(version.record)?.0.lease;
    if lease == 0 {
        return Ok(true);
    }
    let (reader, mut row) = (snapshot.reader(), Vec::new());
    key::attached_key(&mut row, lease, version.key);
    let found = reader.db.get_pinned_cf_opt(reader.family(ATTACHED), row, &reader.options());
    Ok(found.map_err(|error| unreadable(ATTACHED, &error))?.is_some())
}

fn leases_crc(snapshot: &EngineSnapshot, keys: &KeyRange) -> Result<u32, Damaged> {
    let (mut rows, mut crc) = (rows(snapshot, LEASES, &keys.start, &keys.end), 0);
    while let Some((row, value)) = rows.item()? {
        crc = [row, value].into_iter().fold(crc, crc32c_append);
        rows.next();
    }
    Ok(crc)
}

/// The CRC-32C of a change, and the start of its SHA-256.
fn checksums((revision, sub): EventCursor, is_delete: bool, key: &[u8]) -> (u32, u64) {
    let parts = [&revision.to_le_bytes()[..], &sub.to_le_bytes(), &[is_delete.into()], key];
    let mut digest = digest::Context::new(&SHA256);
    parts.iter().for_each(|part| digest.update(part));
    (parts.into_iter().fold(0, crc32c_append), digest.finish().as_ref().get_u64_le())
}

/// The rows from `start` to `end`, which is unbounded if it is empty. They do not go into the block cache.
fn rows<'a>(snapshot: &'a EngineSnapshot, family: &'static str, start: &[u8], end: &[u8]) -> StoredRows<'a> {
    let mut options = snapshot.reader().options();
    options.fill_cache(false);
    if !end.is_empty() {
        options.set_iterate_upper_bound(end);
    }
    let mut rows = snapshot.reader().rows(family, options);
    rows.seek(start);
    rows
}
