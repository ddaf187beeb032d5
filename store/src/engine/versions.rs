//! All versions of a range's keys for a backup, in pages: by key, newest first.
//!
//! A page can end anywhere, even between two versions of one key. The next page may be read later, and from another replica: what reads at
//! or below the backup's revision return does not change, except for what compaction drops. Each page says how far that has come.

use std::ops::ControlFlow;

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::{KeyVersion, VersionPlace, VersionsResponse};
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::arena::BytesArena;
use super::events::{EventCursor, client_key_value};
use super::hash::VersionRow;
use super::snapshot::EngineSnapshot;

struct VersionPageBuilder {
    revision: i64,
    rows_max: usize,
    bytes_max: usize,
    versions: Vec<KeyVersion>,
    copies: BytesArena,
    rows: usize,
    bytes: usize,
    /// Key and position of the previous row: the next newer version, if it has the same key.
    last: Option<(Bytes, EventCursor)>,
}

impl EngineSnapshot {
    /// The next versions in `range` that reads at or below `revision` return; for the first key, only those before the position `before`.
    /// Everything up to `revision` is applied. Looks at up to `rows_max` rows, of which few may be returned. Ends after
    /// `bytes_max`.
    pub fn versions(
        &self,
        range: &KeyRange,
        before: Option<EventCursor>,
        revision: i64,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<VersionsResponse, Damaged> {
        let last = before.map(|place| (range.start.clone(), place));
        let mut page = VersionPageBuilder {
            revision,
            rows_max,
            bytes_max,
            versions: Vec::new(),
            copies: BytesArena::default(),
            rows: 0,
            bytes: 0,
            last,
        };
        let ended = self.walk_before(range, before, &mut |row| page.add(&row))?;
        let floor = self.floor();
        // A value may have been dropped while it was read (rule C2). The delete that ended it stays as long as its row.
        page.versions.retain(|version| version.deleted || version.until == 0 || version.until > floor);
        let (next, place) = match page.last.filter(|_| ended.is_break()) {
            Some((key, (revision, sub))) => (key, Some(VersionPlace { revision, sub })),
            None => (Bytes::new(), None),
        };
        Ok(VersionsResponse { versions: page.versions, next, before: place, floor, block: None })
    }
}

impl VersionPageBuilder {
    fn add(&mut self, row: &VersionRow<'_>) -> Result<ControlFlow<()>, Damaged> {
        let newer = self.last.take().filter(|(key, _)| *key == row.key);
        let (key, newer) = match newer {
            Some((key, place)) => (key, Some(place)),
            None => (self.copies.copy(row.key), None),
        };
        if let Some(user) = strip_user(&key) {
            self.show(row, newer, user)?;
        }
        self.last = Some((key, row.written_at));
        self.rows += 1;
        let is_full = self.rows >= self.rows_max || self.bytes >= self.bytes_max;
        Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Adds what the row shows: a delete, unless a newer version replaced this one directly, and the put.
    fn show(&mut self, row: &VersionRow<'_>, newer: Option<EventCursor>, key: Bytes) -> Result<(), Damaged> {
        let (ended, sub) = row.superseded;
        let until = if ended > self.revision { 0 } else { ended };
        if until > 0 && newer != Some(row.superseded) {
            let kv = Some(KeyValue { key: key.clone(), mod_revision: ended, ..KeyValue::default() });
            self.push(KeyVersion { kv, sub, deleted: true, until: 0 });
        }
        if row.written_at.0 <= self.revision {
            let (head, value) = Record::split(row.record)?;
            let kv = Some(client_key_value(key, Record::with_head(head, self.copies.copy(value))));
            self.push(KeyVersion { kv, sub: row.written_at.1, deleted: false, until });
        }
        Ok(())
    }

    fn push(&mut self, version: KeyVersion) {
        self.bytes += prost::Message::encoded_len(&version);
        self.versions.push(version);
    }
}
