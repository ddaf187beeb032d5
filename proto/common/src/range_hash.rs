//! A hash of everything that reads can see. It is the same for all replicas of a range, no matter which old versions each of them has
//! already deleted from its disk.
//!
//! - It covers the versions that are visible at some revision of a [`HashWindow`]. It does not cover versions that were superseded at or
//!   below the compaction boundary, because they may be deleted already, nor those that are newer than the window.
//! - Each version is hashed as its key, its head, the revision that superseded it (0 if that is after the window) and its value. Each part
//!   has a fixed length, or its length comes before it, so different sequences of versions are never the same bytes.
//! - Versions are hashed in key order, newest first. The CRC-32C of two neighbouring ranges can be combined into that of both
//!   ([`RangeHash::then`]), so the result does not depend on the boundaries of regions.
//! - Equal CRCs do not prove equal data: values of one length that end in their own CRC all have the same. So audits add a SHA-256.

use braid_proto::pb::HashResponse;

use crate::record_head::RecordHead;

/// The bytes hashed for each version besides its key and value: their lengths, create revision, mod revision, version, lease, and the
/// revision that superseded it.
const FIXED_BYTES: usize = 7 * 8;
// Lengths of data hashed by other machines must fit into this machine's `usize`.
const _: () = assert!(usize::BITS == 64);

/// What clients get in place of a CRC of 0, which an empty store has, and which JSON leaves out. It is etcd's hash of no keys.
pub const EMPTY_HASH: u32 = 1_084_519_789;

/// The hash that clients get for a CRC.
pub fn never_zero(crc: u32) -> u32 {
    if crc == 0 { EMPTY_HASH } else { crc }
}

/// The revisions that a hash covers. Both ends are inclusive, and `first <= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashWindow {
    first: i64,
    last: i64,
}

impl HashWindow {
    /// From the compaction boundary, but at least revision 1, to `last`. `None` if the window would be empty.
    pub fn new(boundary: i64, last: i64) -> Option<Self> {
        let first = boundary.max(1);
        (first <= last).then_some(Self { first, last })
    }

    /// Whether the version that was written at `made` and superseded at `superseded` (0: it is live) is visible at some revision of the
    /// window. If so, returns what its hash contains as the revision that superseded it.
    pub fn end_of(self, made: i64, superseded: i64) -> Option<i64> {
        let lived = superseded == 0 || (superseded > made && superseded > self.first);
        (made <= self.last && lived).then_some(if superseded > self.last { 0 } else { superseded })
    }
}

/// The bytes that are hashed before a version's key and value.
pub fn version_header(key: &[u8], head: &RecordHead, value: &[u8], end: i64) -> [u8; FIXED_BYTES] {
    let mut fixed = [0; FIXED_BYTES];
    let numbers =
        [key.len() as i64, value.len() as i64, head.create_revision, head.mod_revision, head.version, head.lease, end];
    for (place, number) in fixed.chunks_exact_mut(8).zip(numbers) {
        place.copy_from_slice(&number.to_le_bytes());
    }
    fixed
}

/// The hash of a range. By default, that of an empty range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeHash {
    /// The CRC-32C of all hashed bytes.
    pub crc: u32,
    pub bytes: u64,
    /// The number of keys. The caller of [`Self::add`] counts them.
    pub keys: u64,
    pub versions: u64,
}

impl RangeHash {
    /// Adds the next version in key order, newest first. `end` comes from [`HashWindow::end_of`].
    pub fn add(&mut self, key: &[u8], head: &RecordHead, value: &[u8], end: i64) {
        for part in [&version_header(key, head, value, end)[..], key, value] {
            self.crc = crc32c::crc32c_append(self.crc, part);
            self.bytes += part.len() as u64;
        }
        self.versions += 1;
    }

    /// The hash of this range and the following one together.
    #[must_use]
    pub fn then(self, next: Self) -> Self {
        Self {
            crc: crc32c::crc32c_combine(self.crc, next.crc, next.bytes as usize),
            bytes: self.bytes + next.bytes,
            keys: self.keys + next.keys,
            versions: self.versions + next.versions,
        }
    }
}

impl From<RangeHash> for HashResponse {
    fn from(hash: RangeHash) -> Self {
        let RangeHash { crc, bytes, keys, versions } = hash;
        Self { crc, bytes, keys, versions }
    }
}

impl From<HashResponse> for RangeHash {
    fn from(hash: HashResponse) -> Self {
        let HashResponse { crc, bytes, keys, versions } = hash;
        Self { crc, bytes, keys, versions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: RecordHead = RecordHead { create_revision: 3, mod_revision: 7, version: 2, lease: 0 };

    fn one(key: &[u8], head: RecordHead, value: &[u8], end: i64) -> RangeHash {
        let mut hash = RangeHash::default();
        hash.add(key, &head, value, end);
        hash
    }

    #[test]
    fn a_window_holds_what_some_read_in_it_shows() {
        let window = HashWindow::new(10, 20).expect("not empty");
        let shown = |made, superseded| {
            let at = |revision: i64| made <= revision && (superseded == 0 || revision < superseded);
            (10..=20).any(at)
        };
        for made in 1..25 {
            for superseded in 0..30 {
                let end = window.end_of(made, superseded);
                // A version that is superseded at or before its own revision is never visible.
                assert_eq!(end.is_some(), shown(made, superseded), "{made} to {superseded}");
                if let Some(end) = end {
                    assert_eq!(end, if superseded > 20 { 0 } else { superseded });
                }
            }
        }
        assert_eq!(HashWindow::new(0, 1), HashWindow::new(1, 1));
        assert_eq!(HashWindow::new(21, 20), None);
        assert_eq!(HashWindow::new(0, 0), None);
    }

    #[test]
    fn every_part_of_a_version_counts() {
        let hashes = [
            one(b"k", HEAD, b"value", 0),
            one(b"j", HEAD, b"value", 0),
            one(b"k", HEAD, b"valuf", 0),
            one(b"kv", HEAD, b"alue", 0),
            one(b"k", HEAD, b"value", 9),
            one(b"k", RecordHead { create_revision: 4, ..HEAD }, b"value", 0),
            one(b"k", RecordHead { mod_revision: 8, ..HEAD }, b"value", 0),
            one(b"k", RecordHead { version: 3, ..HEAD }, b"value", 0),
            one(b"k", RecordHead { lease: 1, ..HEAD }, b"value", 0),
            RangeHash::default(),
        ];
        for (i, a) in hashes.iter().enumerate() {
            assert!(hashes[..i].iter().all(|b| a.crc != b.crc), "{i}");
        }
    }

    #[test]
    fn neighbours_make_the_whole_wherever_it_is_cut() {
        let add = |hash: &mut RangeHash, n: u8| {
            hash.add(&[n; 3], &RecordHead { lease: n.into(), ..HEAD }, &vec![n; usize::from(n) * 40], 0);
            hash.keys += 1;
        };
        let of = |range: std::ops::Range<u8>| {
            let mut hash = RangeHash::default();
            range.for_each(|n| add(&mut hash, n));
            hash
        };
        let whole = of(0..9);
        for a in 0..=9 {
            for b in a..=9 {
                assert_eq!(of(0..a).then(of(a..b)).then(of(b..9)), whole, "cut at {a} and {b}");
            }
        }
        assert_ne!(of(4..9).then(of(0..4)).crc, whole.crc, "the order matters");
    }

    #[test]
    fn the_bytes_are_fixed() {
        // During an upgrade, stores of different versions are compared.
        assert_eq!(one(b" k", HEAD, b"value", 9).crc, 0xf2a8_e842);
    }
}
