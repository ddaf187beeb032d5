//! History cursors: leased keys under the prefix of the setting `history-cursors`, whose values are revisions. Automatic compaction does
//! not pass them (docs/decisions/watches.md). Pure: this sums up any number of keys in constant memory.

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::quota::escape;

/// How much of a cursor's key is shown.
const SHOWN_BYTES_MAX: usize = 256;

/// The cursors at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursors {
    /// The compacted revision when the cursors were read.
    pub compacted: i64,
    /// The revision at which they were read.
    pub newest: i64,
    /// Cursors that hold history.
    pub holding: CursorGroup,
    /// Cursors whose history is gone. Holding later history would not help their clients, and could fill the stores again.
    pub passed: CursorGroup,
    /// Cursors whose value is no number, or a revision that does not exist yet.
    pub invalid: CursorGroup,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CursorGroup {
    pub count: u64,
    /// The one with the lowest revision, and among those the lowest key.
    pub oldest: Option<Cursor>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The key and its lease, for people. The key is in quotes, so that a bundle hides it.
    pub name: String,
    /// 0 for an invalid cursor, whose value may be anything and is not kept.
    pub revision: i64,
}

/// The last read for `health`.
#[derive(Debug)]
pub struct CursorReport {
    pub prefix: String,
    /// The cursors, or why they could not be read.
    pub cursors: Result<Cursors, String>,
}

impl Cursors {
    pub fn new(compacted: i64, newest: i64) -> Self {
        Self { compacted, newest, ..Self::default() }
    }

    /// Counts a key under the prefix. Keys must come in order.
    pub fn add(&mut self, kv: &KeyValue) {
        if kv.lease == 0 {
            return;
        }
        // A client may store the last revision that it has handled, or the next one that it needs. So each end has one more.
        match parse_revision(&kv.value).filter(|revision| *revision <= self.newest + 1) {
            None => self.invalid.add(kv, 0),
            Some(revision) if revision < self.compacted - 1 => self.passed.add(kv, revision),
            Some(revision) => self.holding.add(kv, revision),
        }
    }

    /// The highest revision at which history may be compacted automatically. `None`: any.
    pub fn limit(&self) -> Option<i64> {
        self.holding.oldest.as_ref().map(|cursor| cursor.revision)
    }
}

impl CursorGroup {
    fn add(&mut self, kv: &KeyValue, revision: i64) {
        self.count += 1;
        if self.oldest.as_ref().is_none_or(|oldest| revision < oldest.revision) {
            let (shown, rest) = kv.key.split_at(kv.key.len().min(SHOWN_BYTES_MAX));
            let dots = if rest.is_empty() { "" } else { "..." };
            let name = format!("\"{}{dots}\" (lease {:016x})", escape(shown), kv.lease);
            self.oldest = Some(Cursor { name, revision });
        }
    }
}

/// Decimal digits. White space around them is allowed, because `echo 7 | etcdctl put` stores a line break.
fn parse_revision(value: &[u8]) -> Option<i64> {
    let digits = Some(value.trim_ascii()).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;
    use bytes::Bytes;

    use super::*;

    /// Leased keys `c0`, `c1` and so on with these values, when revisions 50 to 100 can be read.
    fn read(values: &[&str]) -> Cursors {
        let mut cursors = Cursors::new(50, 100);
        for (at, value) in values.iter().enumerate() {
            let (key, value) = (format!("c{at}").into(), Bytes::copy_from_slice(value.as_bytes()));
            cursors.add(&KeyValue { key, value, lease: 0xab, ..KeyValue::default() });
        }
        cursors
    }

    #[test]
    fn oldest_usable_cursor_is_the_limit() {
        let cursors = read(&["80", "60\n", "7", "soon", "60", "1700000000"]);
        let name = "\"c1\" (lease 00000000000000ab)".to_owned();
        assert_eq!(cursors.holding, CursorGroup { count: 3, oldest: Some(Cursor { name, revision: 60 }) });
        assert_eq!((cursors.limit(), cursors.passed.count, cursors.invalid.count), (Some(60), 1, 2));
    }

    #[test]
    fn cursor_holds_only_while_a_watch_can_continue_from_it() {
        let limits = ["48", "49", "50", "101", "102"].map(|value| read(&[value]).limit());
        assert_eq!(limits, [None, Some(49), Some(50), Some(101), None]);
    }

    #[test]
    fn key_without_a_lease_is_no_cursor_and_a_long_key_is_cut() {
        let mut cursors = Cursors::new(0, 100);
        let kv = KeyValue { key: vec![b'"'; 9_000].into(), value: "7".into(), ..KeyValue::default() };
        cursors.add(&kv);
        assert_eq!(cursors, Cursors::new(0, 100));
        cursors.add(&KeyValue { lease: 1, ..kv });
        let name = cursors.holding.oldest.expect("it has a lease").name;
        assert_eq!(name, format!("\"{}...\" (lease 0000000000000001)", "\\x22".repeat(SHOWN_BYTES_MAX)));
    }

    #[test]
    fn only_decimal_numbers_are_revisions() {
        for value in ["", " ", "-1", "+1", "1.0", "0x10", "1 2", "1e3", "\"7\"", "٧", "9223372036854775808"] {
            assert_eq!(parse_revision(value.as_bytes()), None, "{value:?}");
        }
        let mut rng = TestRng::new(1);
        for _ in 0..10_000 {
            let revision = (rng.draw() >> (1 + rng.roll(63))) as i64;
            let mut text = format!("{revision:0width$}", width = rng.roll(24)).into_bytes();
            assert_eq!(parse_revision(&text), Some(revision));
            let at = rng.roll(text.len() + 1);
            text.insert(at, rng.choose(b"-+._,x\0\xff"));
            assert_eq!(parse_revision(&text), None, "{text:?}");
        }
    }
}
