//! Names a range of internal keys as etcd's clients do.

use braid_proto::key::{KeyRange, TAG_USER, strip_user};
use bytes::Bytes;

/// Converts internal keys to etcd's (key, range_end); the inverse of [`KeyRange::user`].
pub fn user_range(span: &KeyRange) -> (Bytes, Bytes) {
    let key = strip_user(&span.start).unwrap_or_default();
    let range_end = match span.end[..] {
        // A single key, which stores read faster than a range.
        [ref start @ .., 0] if *start == span.start[..] => Bytes::new(),
        [TAG_USER, ..] => span.end.slice(1..),
        // After all user keys. This is etcd's notation for "everything from the key on".
        _ => Bytes::from_static(&[0]),
    };
    (key, range_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_asked_for_in_etcds_words() {
        let check = |key: &'static [u8], range_end: &'static [u8]| {
            let span = KeyRange::user(key, range_end);
            assert_eq!(user_range(&span), (Bytes::from_static(key), Bytes::from_static(range_end)));
        };
        check(b"a", b"b");
        check(b"a", b"");
        check(b"a", b"a\0\0");
        check(b"a", b"\0");
        check(b"\0", b"\0");
        check(b"\xff", b"\xff\xff");
    }
}
