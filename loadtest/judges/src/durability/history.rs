//! What steady writers did and saw.
//!
//! Each key has one writer, which numbers its writes and has one operation in flight at a time. A value contains its key and number, so
//! every read value can be traced to its write.

use bytes::{BufMut, Bytes, BytesMut};

use crate::HistoryTime;

/// The keys that are written.
#[derive(Debug, Clone)]
pub struct KeyLayout {
    /// Prefixes of keys, used in turn: give one in each region to write to all regions. No prefix may start with another, and no other key
    /// may start with one of them.
    pub prefixes: Vec<String>,
    pub keys: u32,
    /// Bytes of a value, at least `VALUE_BYTES_MIN`.
    pub value_bytes: usize,
}

/// Room for the key and the number in a value.
pub const VALUE_BYTES_MIN: usize = 24;

impl KeyLayout {
    /// Checks what other code relies on.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.keys > 0, "there must be at least one key");
        anyhow::ensure!(self.value_bytes >= VALUE_BYTES_MIN, "a value needs at least {VALUE_BYTES_MIN} bytes");
        anyhow::ensure!(!self.prefixes.is_empty(), "there must be at least one prefix");
        for (i, prefix) in self.prefixes.iter().enumerate() {
            anyhow::ensure!(!prefix.is_empty(), "a prefix must not be empty");
            let clash =
                self.prefixes.iter().enumerate().find(|(j, other)| i != *j && other.starts_with(prefix.as_str()));
            anyhow::ensure!(clash.is_none(), "{prefix} is a prefix of another one");
        }
        Ok(())
    }

    /// Name of a key.
    pub fn key(&self, key: u32) -> Bytes {
        format!("{}{key:010}", self.prefixes[key as usize % self.prefixes.len()]).into()
    }

    /// The key with this name; none if it does not belong to this layout.
    pub fn key_number(&self, name: &[u8]) -> Option<u32> {
        let digits = name.get(name.len().checked_sub(10)?..)?;
        let key = std::str::from_utf8(digits).ok()?.parse().ok()?;
        (key < self.keys && self.key(key) == name).then_some(key)
    }

    /// Value of one write.
    pub fn value(&self, key: u32, number: u32) -> Bytes {
        let mut value = BytesMut::with_capacity(self.value_bytes);
        value.put_slice(format!("{key}.{number}.").as_bytes());
        while value.len() < self.value_bytes {
            value.put_u8(b'a' + (value.len() % 26) as u8);
        }
        value.freeze()
    }

    /// The write that created a value; none if the value is damaged or belongs to another key.
    pub fn write_number(&self, key: u32, value: &[u8]) -> Option<u32> {
        let number = std::str::from_utf8(value).ok()?.split('.').nth(1)?.parse().ok()?;
        (self.value(key, number) == value).then_some(number)
    }
}

/// One put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedPut {
    pub key: u32,
    /// Its number: higher than that of every earlier write of the key.
    pub number: u32,
    /// Just before it was sent.
    pub sent: HistoryTime,
    /// Just after the answer arrived or the client stopped waiting.
    pub ended: HistoryTime,
    /// What the answer was.
    pub outcome: PutOutcome,
}

/// What is known about a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    /// Done, at this revision.
    Acked(i64),
    /// Perhaps done, now or later.
    Unknown,
    /// Not done, and never will be.
    Refused,
}

/// One linearizable get of a key by its writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedGet {
    pub key: u32,
    /// Just before it was sent.
    pub sent: HistoryTime,
    /// Just after its answer came.
    pub ended: HistoryTime,
    /// Revision in the header.
    pub revision: i64,
    /// What was there.
    pub found: Option<ObservedKey>,
}

/// A key as a read returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedKey {
    /// The write that created the value; none if it was not written here.
    pub number: Option<u32>,
    pub mod_revision: i64,
    /// How many puts the server counted.
    pub version: i64,
}

/// Everything the writers did.
#[derive(Debug, Clone, Default)]
pub struct WriterHistory {
    /// All puts, in any order.
    pub writes: Vec<RecordedPut>,
    /// All answered gets, in any order.
    pub reads: Vec<RecordedGet>,
}

impl WriterHistory {
    /// Acknowledged puts with their revisions.
    pub fn acked(&self) -> impl Iterator<Item = (&RecordedPut, i64)> {
        self.writes.iter().filter_map(|write| match write.outcome {
            PutOutcome::Acked(revision) => Some((write, revision)),
            PutOutcome::Unknown | PutOutcome::Refused => None,
        })
    }

    /// How many puts have an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.writes.iter().filter(|write| write.outcome == PutOutcome::Unknown).count()
    }

    /// Adds another part of the same history.
    pub fn add(&mut self, other: Self) {
        self.writes.extend(other.writes);
        self.reads.extend(other.reads);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> KeyLayout {
        KeyLayout { prefixes: vec!["a/".into(), "b/".into()], keys: 100, value_bytes: 40 }
    }

    #[test]
    fn names_and_values_can_be_read_back() {
        let layout = layout();
        for key in [0, 7, 99] {
            assert_eq!(layout.key_number(&layout.key(key)), Some(key));
            assert_eq!(layout.write_number(key, &layout.value(key, 1_000_000)), Some(1_000_000));
            assert_eq!(layout.value(key, 3).len(), 40);
        }
        assert_eq!(layout.key(1)[..], b"b/0000000001"[..]);
    }

    #[test]
    fn what_is_not_ours_is_not_taken_for_ours() {
        let layout = layout();
        for name in [&b"a/0000000001"[..], b"b/0000000100", b"b/0000000101", b"a", b"", b"a/x000000000"] {
            assert_eq!(layout.key_number(name), None, "{}", name.escape_ascii());
        }
        let mut damaged = layout.value(5, 9).to_vec();
        damaged[30] ^= 1;
        assert_eq!(layout.write_number(5, &damaged), None);
        assert_eq!(layout.write_number(6, &layout.value(5, 9)), None);
        assert_eq!(layout.write_number(5, b""), None);
    }

    #[test]
    fn impossible_layouts_are_refused() {
        assert!(layout().check().is_ok());
        assert!(KeyLayout { keys: 0, ..layout() }.check().is_err());
        assert!(KeyLayout { value_bytes: 10, ..layout() }.check().is_err());
        for prefixes in [vec![], vec!["".to_owned()], vec!["a".into(), "ab".into()], vec!["a".into(), "a".into()]] {
            assert!(KeyLayout { prefixes, ..layout() }.check().is_err());
        }
    }
}
