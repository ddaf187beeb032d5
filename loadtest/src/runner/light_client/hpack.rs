//! Header blocks (HPACK, RFC 7541), for a gRPC client whose requests all have the same headers and that reads only the status of a
//! response.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

/// `:method: POST` and `:scheme: http`, which are in the static table.
const POST_HTTP: [u8; 2] = [0x83, 0x86];

/// Marks a field that the server adds to its table. The other bits are the number of its name in the static table, or 0.
const ADDED: u8 = 0x40;

/// Number of entries in the static table.
const STATIC: usize = 61;

/// The headers of a connection's first request. The server adds five of them to its table, so that `NEXT` can refer to them.
pub fn first(path: &str, authority: &str) -> Vec<u8> {
    let mut block = POST_HTTP.to_vec();
    for (name, value) in [(4, path), (1, authority), (31, "application/grpc"), (58, "braid-loadtest")] {
        block.push(ADDED | name);
        put_text(&mut block, value);
    }
    block.push(ADDED);
    put_text(&mut block, "te");
    put_text(&mut block, "trailers");
    block
}

/// The headers of every further request: the same, by their numbers. The newest entry of the server's table is number 62.
pub const NEXT: [u8; 7] = [POST_HTTP[0], POST_HTTP[1], 0x80 | 66, 0x80 | 65, 0x80 | 64, 0x80 | 63, 0x80 | 62];

/// Adds `grpc-timeout`, which the server does not add to its table. It is rounded up, so the server never gives up before the client.
pub fn put_timeout(block: &mut Vec<u8>, timeout: Duration) {
    /// gRPC allows eight digits.
    const MILLIS_MAX: u128 = 99_999_999;
    let millis = timeout.as_micros().div_ceil(1_000).clamp(1, MILLIS_MAX);
    block.push(0);
    put_text(block, "grpc-timeout");
    put_text(block, &format!("{millis}m"));
}

fn put_text(block: &mut Vec<u8>, text: &str) {
    assert!(text.len() < 127, "{text:?} is too long for a length of one byte");
    block.push(text.len() as u8);
    block.extend_from_slice(text.as_bytes());
}

/// The fields of a block whose names are written out. Those with a name from the static table are skipped, because gRPC's status is not
/// among them. None if the block is malformed or refers to a dynamic table, which this client does not offer.
pub fn read(mut block: &[u8]) -> Option<HeaderMap> {
    let mut fields = HeaderMap::new();
    while let Some(&first) = block.first() {
        let (number_bits, has_value) = match first {
            0x80..=0xff => (7, false),
            0x40..=0x7f => (6, true),
            0x20..=0x3f => {
                // The size of the dynamic table.
                number(&mut block, 5)?;
                continue;
            }
            _ => (4, true),
        };
        match (number(&mut block, number_bits)?, has_value) {
            (0, true) => {
                let (name, value) = (text(&mut block)?, text(&mut block)?);
                fields.append(HeaderName::from_bytes(&name).ok()?, HeaderValue::from_bytes(&value).ok()?);
            }
            (1..=STATIC, true) => {
                text(&mut block)?;
            }
            (1..=STATIC, false) => {}
            _ => return None,
        }
    }
    Some(fields)
}

/// Reads a number: it is in the last `bits` bits of the first byte or, if they are all set, continues in the next bytes.
fn number(block: &mut &[u8], bits: u32) -> Option<usize> {
    let (&first, rest) = block.split_first()?;
    *block = rest;
    let most = (1 << bits) - 1;
    let mut value = usize::from(first) & most;
    if value < most {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let (&byte, rest) = block.split_first()?;
        *block = rest;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn text(block: &mut &[u8]) -> Option<Vec<u8>> {
    let compressed = block.first()? & 0x80 != 0;
    let length = number(block, 7)?;
    let (text, rest) = block.split_at_checked(length)?;
    *block = rest;
    if compressed { decompress(text) } else { Some(text.to_vec()) }
}

/// The characters with codes of up to 15 bits, by the length of their codes. Codes of one length are consecutive numbers in this order, and
/// follow those of the shorter lengths. This is all of ASCII's text except for the backslash; gRPC escapes everything else.
const CODES: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Decodes a text in HPACK's Huffman code. None if it has a character that is not in `CODES`.
fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let (mut code, mut length) = (0_u32, 0_u32);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| (byte >> at) & 1)) {
        (code, length) = ((code << 1) | u32::from(bit), length + 1);
        if let Some(character) = character(code, length) {
            text.push(character);
            (code, length) = (0, 0);
        }
    }
    // The last byte is filled up with ones.
    (length < 8 && code == (1 << length) - 1).then_some(text)
}

fn character(code: u32, length: u32) -> Option<u8> {
    let (mut first, mut shorter) = (0_u32, 0);
    for (bits, characters) in CODES {
        first <<= bits - shorter;
        shorter = bits;
        if bits == length {
            return characters.get(code.checked_sub(first)? as usize).copied();
        }
        first += characters.len() as u32;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_decompressed() {
        for (bytes, want) in [
            // From RFC 7541, C.4 and C.6.
            (&[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff][..], Some("www.example.com")),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf][..], Some("no-cache")),
            (&[0x64, 0x02][..], Some("302")),
            (&[][..], Some("")),
            // A whole byte of padding, and padding with zeros.
            (&[0x64, 0x02, 0xff][..], None),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xb8][..], None),
        ] {
            assert_eq!(decompress(bytes), want.map(|text| text.as_bytes().to_vec()), "{bytes:x?}");
        }
    }

    #[test]
    fn the_status_is_found_among_other_fields() {
        let mut block = vec![0x20, 0x88, 0x5f];
        put_text(&mut block, "application/grpc");
        block.push(0);
        put_text(&mut block, "grpc-status");
        put_text(&mut block, "14");
        let fields = read(&block).unwrap();
        assert_eq!((fields.len(), &fields["grpc-status"]), (1, &HeaderValue::from_static("14")));
        assert!(read(&block[..block.len() - 1]).is_none(), "it ends in the middle of a text");
        assert!(read(&[0xbe]).is_none(), "it refers to a dynamic table");
    }

    #[test]
    fn numbers_continue_in_further_bytes() {
        // From RFC 7541, C.1.
        let read = |bytes: &[u8], bits| number(&mut &bytes[..], bits);
        assert_eq!(read(&[0x0a], 5), Some(10));
        assert_eq!(read(&[0x1f, 0x9a, 0x0a], 5), Some(1337));
        assert_eq!(read(&[0x1f, 0x9a], 5), None);
        assert_eq!(read(&[0x1f, 0xff, 0xff, 0xff, 0xff, 0x0f], 5), None);
    }
}
