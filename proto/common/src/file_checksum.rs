//! Checksums for the small files of a data directory.
//!
//! The checksum is a comment line in a text file, and an extra field in a protobuf file. A file without a checksum is accepted, because
//! releases up to 0.6 have written none.

use std::io;

use crc32c::{crc32c, crc32c_append};

/// The start of the line with the checksum, which follows as eight hexadecimal digits.
const LINE_PREFIX: &str = "# crc32c ";
/// The key of protobuf field 2047 with the type `fixed32`. No stored message may use that field number.
const FIELD_KEY: [u8; 2] = [0xfd, 0x7f];

/// The checksum line for a text file that consists of `lines`. Put it first if possible, so that a truncated file still has it.
pub fn line_for<'a>(lines: impl IntoIterator<Item = &'a str>) -> String {
    let sum = lines.into_iter().fold(0, |sum, line| crc32c_append(crc32c_append(sum, line.as_bytes()), b"\n"));
    format!("{LINE_PREFIX}{sum:08x}\n")
}

/// `text` with its checksum as the first line.
pub fn seal_text(text: &str) -> String {
    line_for(text.lines()) + text
}

/// Whether `line` is a checksum line.
pub fn is_checksum_line(line: &str) -> bool {
    line.starts_with(LINE_PREFIX)
}

/// Compares the checksum line among `lines` with the other lines. Returns whether there is a checksum line.
///
/// # Errors
/// The checksum does not match.
pub fn verify_lines<'a>(lines: impl IntoIterator<Item = &'a str>) -> io::Result<bool> {
    let (sums, content): (Vec<&str>, Vec<&str>) = lines.into_iter().partition(|line| is_checksum_line(line));
    let expected = line_for(content);
    if sums.iter().all(|sum| *sum == expected.trim_end()) { Ok(!sums.is_empty()) } else { Err(mismatch()) }
}

/// An encoded protobuf `message` with its checksum as the first field.
pub fn seal_message(message: &[u8]) -> Vec<u8> {
    [&FIELD_KEY[..], &crc32c(message).to_le_bytes(), message].concat()
}

/// The encoded protobuf message in the contents of a `file`, without its checksum.
///
/// # Errors
/// The checksum does not match.
pub fn verify_message(file: &[u8]) -> io::Result<&[u8]> {
    let sealed = file.split_first_chunk::<6>();
    let matching = sealed.filter(|(field, message)| field[2..] == crc32c(message).to_le_bytes());
    match (file.starts_with(&FIELD_KEY), matching) {
        (true, Some((_, message))) => Ok(message),
        // Only the field's key is damaged. The checksum of nothing is 0, which a short message of an older release could contain.
        (false, Some((_, message))) if !message.is_empty() => Err(mismatch()),
        (false, _) => Ok(file),
        (true, None) => Err(mismatch()),
    }
}

fn mismatch() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match")
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::MemberDirId;
    use prost::Message as _;

    use super::*;

    /// Every copy of `bytes` in which one bit is flipped.
    fn flipped(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..bytes.len() * 8).map(move |bit| {
            let mut copy = bytes.to_vec();
            copy[bit / 8] ^= 1 << (bit % 8);
            copy
        })
    }

    #[test]
    fn no_flipped_bit_changes_a_text_unnoticed() {
        let text = "id = 17\nname = \"n1\"\n";
        let sealed = seal_text(text);
        assert!(verify_lines(sealed.lines()).unwrap() && !verify_lines(text.lines()).unwrap());
        for damaged in flipped(sealed.as_bytes()).filter_map(|bytes| String::from_utf8(bytes).ok()) {
            assert!(verify_lines(damaged.lines()).is_err() || damaged.ends_with(text), "{damaged:?}");
        }
        assert!(verify_lines(sealed.lines().take(2)).is_err(), "the last line is missing");
    }

    #[test]
    fn a_sealed_message_decodes_as_before_and_no_damage_is_accepted() {
        let message = MemberDirId { member_id: 3, token: 99 };
        let (plain, sealed) = (message.encode_to_vec(), seal_message(&message.encode_to_vec()));
        assert_eq!(MemberDirId::decode(&sealed[..]).unwrap(), message, "the checksum is an unknown field");
        assert_eq!([verify_message(&sealed).unwrap(), verify_message(&plain).unwrap()], [&plain[..]; 2]);
        assert!(flipped(&sealed).all(|damaged| verify_message(&damaged).is_err()));
        assert!((FIELD_KEY.len()..sealed.len()).all(|length| verify_message(&sealed[..length]).is_err()));
    }
}
