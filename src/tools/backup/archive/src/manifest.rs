//! The file that makes a backup complete: a line with the format and a checksum, followed by readable JSON.
//!
//! Readers ignore unknown fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::block::{FileDigest, format_of, must_be_known};
use crate::marks::Marks;
use crate::order::ChangeOrder;
use crate::tail::Tail;
use crate::{ArchiveReadError, name};

/// Name of the file.
pub const MANIFEST: &str = "manifest";

/// The description of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// When it was made, for people.
    pub time: String,
    /// The newest revision in it.
    pub revision: i64,
    /// The backup has the changes after this revision; 0 means everything.
    #[serde(default)]
    pub after: i64,
    /// Of a full backup: it alone can restore revisions from this one on.
    #[serde(default)]
    pub compacted: i64,
    /// Number of changes of keys.
    pub changes: u64,
    /// The HashKV at `revision`, if it was requested. Since 0.5.0, only full backups have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<u32>,
    /// Shows whether a cluster still has this history. Absent before 0.5.0, and in backups without keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<Tail>,
    /// Changes when the cluster is recovered or filled, so changes with another id do not continue this backup. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_id: Option<String>,
    /// The cluster's marks after it had reached `revision`, which reveal a rollback. Absent before cluster version 0.7.
    #[serde(default, skip_serializing_if = "Marks::is_empty")]
    pub marks: Marks,
    /// The cluster had later changes at `time`, which were left to the next backup for lack of time or because of their size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// Its moments, in order. There are several if it grew for a while.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moments: Vec<Moment>,
    pub files: Vec<Part>,
}

/// At this time, everything up to the revision had happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// Seconds since 1970, rounded up.
    pub time: i64,
    pub revision: i64,
    /// Set if the backup has this moment's leases, users, roles and settings. They were read between `revision` and this one, inclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_by: Option<i64>,
}

impl Moment {
    /// Sorts moments. The revision comes first, because the clocks of machines differ.
    pub fn order(self) -> (i64, i64) {
        (self.revision, self.time)
    }

    /// The same, but sorted behind `backup`, which is known to be earlier. Names differ only by the second.
    #[must_use]
    pub fn after(self, backup: name::BackupName) -> Self {
        if self.revision == backup.revision { Self { time: self.time.max(backup.time + 1), ..self } } else { self }
    }
}

/// A file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its name in the backup.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The checksum at its end.
    pub check: u32,
    /// Its first possible key, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub from: String,
    /// All its keys are before this one; empty means up to the last key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub to: String,
    /// Set if it is in key order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_key: Option<PartCounts>,
}

/// What a resumed restore needs to know about a file in order to skip it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartCounts {
    pub changes: u64,
    /// Those of them that are deletes, and puts with a lease.
    pub deletes: u64,
    pub leased: u64,
}

impl Part {
    /// What a reader must have found at the end.
    pub fn seal(&self) -> FileDigest {
        FileDigest { bytes: self.bytes, check: self.check }
    }
}

impl Manifest {
    /// The order of its files with keys.
    pub fn order(&self) -> ChangeOrder {
        if self.files.iter().any(|part| part.by_key.is_some()) { ChangeOrder::Key } else { ChangeOrder::Revision }
    }

    pub fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_string_pretty(self).expect("text and numbers are JSON");
        format!("{}\n{json}\n", first_line(self.order(), &json)).into_bytes()
    }

    /// The manifest in `bytes`.
    ///
    /// # Errors
    /// It is none, of a later format, or has changed.
    pub fn decode(bytes: &[u8]) -> Result<Self, ArchiveReadError> {
        let order = must_be_known(bytes)?;
        let damaged = |what: String| ArchiveReadError::Damaged(what);
        let text = std::str::from_utf8(bytes).map_err(|error| damaged(error.to_string()))?;
        let (first, json) = text.split_once('\n').ok_or(ArchiveReadError::CutOff)?;
        let json = json.strip_suffix('\n').ok_or(ArchiveReadError::CutOff)?;
        if first != first_line(order, json) {
            return Err(damaged("checksum mismatch".to_owned()));
        }
        let manifest: Self = serde_json::from_str(json).map_err(|error| damaged(error.to_string()))?;
        if let Some(part) = manifest.files.iter().find(|part| !is_hex(&part.from) || !is_hex(&part.to)) {
            return Err(damaged(format!("the bounds of {:?} are not hexadecimal", part.name)));
        }
        Ok(manifest)
    }

    /// The newest known moment at or before `time`.
    pub fn at(&self, time: i64) -> Option<Moment> {
        self.moments.iter().rev().find(|moment| moment.time <= time).copied()
    }

    /// The cluster's newest revision at the backup's time, as far as is known. It is above `revision` if the backup lagged behind.
    pub fn cluster_revision(&self) -> i64 {
        self.moments.last().and_then(|moment| moment.read_by).unwrap_or(self.revision)
    }

    /// The oldest revision that the next backup reads: it compares the last changes of this one.
    pub fn needed_from(&self) -> i64 {
        self.tail.map_or(self.revision, |tail| tail.revision.min(self.revision))
    }

    /// Before 0.6.0, a region that started at the key `\0` made the first file contain all keys. Leaves out the files that repeat them, and
    /// the hash, which counted them twice.
    pub fn drop_repeated_keys(&mut self) {
        let Some(first) = self.files.first_mut().filter(|first| first.to == "00") else { return };
        let Some(counts) = first.by_key else { return };
        first.to.clear();
        self.files.retain(|part| part.from.is_empty());
        (self.changes, self.hash) = (counts.changes, None);
    }

    /// What is wrong with `files`, the names and sizes in its directory; `None` if all listed files are there.
    pub fn lacks(&self, files: &BTreeMap<String, u64>) -> Option<String> {
        self.files.iter().find_map(|part| match files.get(&part.name) {
            None => Some(format!("{} is missing", part.name)),
            Some(bytes) if *bytes != part.bytes => {
                Some(format!("{} has {bytes} bytes instead of {}", part.name, part.bytes))
            }
            Some(_) => None,
        })
    }

    /// Sets the time when it was made.
    #[must_use]
    pub fn made_at(self, seconds: i64) -> Self {
        Self { time: name::format_time(seconds), ..self }
    }
}

/// The line above `json`.
fn first_line(order: ChangeOrder, json: &str) -> String {
    format!("{} manifest {:08x}", format_of(order), crc32c::crc32c(json.as_bytes()))
}

/// Writes each byte as two hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Whether [`unhex`] can read `text`.
pub fn is_hex(text: &str) -> bool {
    hex::decode(text).is_ok()
}

/// Reads the output of [`hex()`].
///
/// # Panics
/// If `text` is anything else. [`Manifest::decode`] checks the bounds of its parts.
pub fn unhex(text: &str) -> Bytes {
    hex::decode(text).expect("the bounds of a part are hexadecimal").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_that_is_not_hexadecimal_is_damage() {
        for to in ["6", "6x", "+6"] {
            let manifest = Manifest { files: vec![Part { to: to.into(), ..Part::default() }], ..Manifest::default() };
            assert!(matches!(Manifest::decode(&manifest.encode()), Err(ArchiveReadError::Damaged(_))), "{to}");
        }
    }

    #[test]
    fn what_has_changed_is_found_and_what_is_new_is_passed_over() {
        let part = Part { name: "keys-00".into(), bytes: 7, check: 9, to: "6d".into(), ..Part::default() };
        let manifest = Manifest { revision: 42, changes: 3, files: vec![part], ..Manifest::default() }.made_at(0);
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(&bytes).expect("whole"), manifest);
        for at in 0..bytes.len() {
            let mut wrong = bytes.clone();
            wrong[at] ^= 1;
            assert!(Manifest::decode(&wrong).is_err(), "byte {at}");
            assert!(Manifest::decode(&bytes[..at]).is_err(), "cut at {at}");
        }
        let json = r#"{"time":"","revision":1,"changes":0,"files":[],"later":{"x":[1]}}"#;
        let later = format!("{}\n{json}\n", first_line(ChangeOrder::Revision, json));
        assert_eq!(Manifest::decode(later.as_bytes()).expect("known").revision, 1);
        assert!(matches!(Manifest::decode(b"braid-backup-3 manifest"), Err(ArchiveReadError::Later(_))));
    }

    #[test]
    fn keys_after_a_cut_at_the_first_key_are_read_once() {
        let by_key = Some(PartCounts { changes: 3, ..PartCounts::default() });
        let part = |from: &str, to: &str| Part { from: from.into(), to: to.into(), by_key, ..Part::default() };
        let files = vec![part("", "00"), part("00", ""), Part::default()];
        let mut manifest = Manifest { changes: 6, hash: Some(1), files, ..Manifest::default() };
        manifest.drop_repeated_keys();
        assert_eq!(
            manifest,
            Manifest { changes: 3, files: vec![part("", ""), Part::default()], ..Manifest::default() }
        );
    }

    #[test]
    fn a_file_that_is_missing_or_has_another_length_is_named() {
        let part = |name: &str, bytes| Part { name: name.into(), bytes, ..Part::default() };
        let manifest = Manifest { files: vec![part("keys", 7), part("others", 3)], ..Manifest::default() };
        let lacks = |files: &[(&str, u64)]| {
            manifest.lacks(&files.iter().map(|(name, bytes)| ((*name).to_owned(), *bytes)).collect())
        };
        assert_eq!(lacks(&[("keys", 7), ("others", 3), ("more", 1)]), None);
        assert_eq!(lacks(&[("keys", 7)]).as_deref(), Some("others is missing"));
        assert_eq!(lacks(&[("keys", 6), ("others", 3)]).as_deref(), Some("keys has 6 bytes instead of 7"));
    }
}
