//! Reads header blocks (HPACK, RFC 7541) field by field. Texts are decoded only on request.

use std::borrow::Cow;
use std::ops::Range;

/// Index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;
/// The name for clients that send it literally, such as gRPC's C core.
const AUTHORITY_NAME: &[u8] = b":authority";

/// HPACK's Huffman code. It is canonical: codes of the same length are consecutive in the order given here, and the first code of each
/// length follows from the shorter ones. Longer codes are for bytes that are not printable ASCII.
const HUFFMAN: [(u32, &[u8]); 10] = [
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

#[derive(Debug, PartialEq, Eq)]
pub struct Literal {
    /// Its position in the block, including the length before it.
    pub at: Range<usize>,
    /// Its decoded text.
    pub value: Vec<u8>,
}

/// An instruction in a header block.
pub enum HpackField<'a> {
    /// The header with this index in the tables.
    Indexed(usize),
    /// A change of the table's size.
    Resize,
    /// A header with its value, which `is_added` to the table or not.
    Written { name: HpackName<'a>, value: HpackString<'a>, is_added: bool },
}

/// The name of a header whose value is written out.
pub enum HpackName<'a> {
    /// That of the header with this index.
    Indexed(usize),
    Written(HpackString<'a>),
}

/// A string as it was sent.
#[derive(Clone, Copy)]
pub struct HpackString<'a> {
    pub is_huffman: bool,
    pub bytes: &'a [u8],
    /// Its size in the block, including the length before it.
    pub size: usize,
}

impl<'a> HpackString<'a> {
    /// `None` if it is coded and not printable ASCII.
    pub fn read(self) -> Option<Cow<'a, [u8]>> {
        if self.is_huffman { decode(self.bytes).map(Cow::Owned) } else { Some(Cow::Borrowed(self.bytes)) }
    }
}

/// The field that starts `at` this position of a block, and the position after it; `None` if there is none, or it cannot be parsed.
pub fn field(block: &[u8], at: usize) -> Option<(HpackField<'_>, usize)> {
    let is_added = match block.get(at)? {
        0x80.. => return integer(block, at, 7).map(|(index, end)| (HpackField::Indexed(index), end)),
        0x20..0x40 => return integer(block, at, 5).map(|(_, end)| (HpackField::Resize, end)),
        0x40..0x80 => true,
        0x00..0x20 => false,
    };
    let (name, at) = match integer(block, at, if is_added { 6 } else { 4 })? {
        (0, at) => text(block, at).map(|name| (HpackName::Written(name), at + name.size))?,
        (index, at) => (HpackName::Indexed(index), at),
    };
    let value = text(block, at)?;
    Some((HpackField::Written { name, value, is_added }, at + value.size))
}

/// The literal `:authority` of a header block; `None` if there is none, or if something before it cannot be parsed.
pub fn authority(block: &[u8]) -> Option<Literal> {
    let mut at = 0;
    loop {
        let (field, end) = field(block, at)?;
        at = end;
        let HpackField::Written { name, value, .. } = field else { continue };
        let is_authority = match name {
            HpackName::Indexed(index) => index == AUTHORITY,
            HpackName::Written(name) => name.read().is_some_and(|name| *name == *AUTHORITY_NAME),
        };
        if is_authority {
            return Some(Literal { at: end - value.size..end, value: value.read()?.into_owned() });
        }
    }
}

/// Appends a string without Huffman coding.
pub fn put_text(block: &mut Vec<u8>, text: &[u8]) {
    let mut length = text.len();
    if length < 0x7f {
        block.push(length as u8);
    } else {
        block.push(0x7f);
        length -= 0x7f;
        while length >= 0x80 {
            block.push(length as u8 | 0x80);
            length >>= 7;
        }
        block.push(length as u8);
    }
    block.extend_from_slice(text);
}

/// An integer that starts in the last `bits` of a byte, and the position after it.
fn integer(block: &[u8], at: usize, bits: u32) -> Option<(usize, usize)> {
    let mask = (1 << bits) - 1;
    let first = usize::from(*block.get(at)?) & mask;
    if first < mask {
        return Some((first, at + 1));
    }
    let mut value = mask;
    // Three more bytes are enough for two million, and no header block is longer.
    for (i, byte) in block.get(at + 1..)?.iter().take(3).enumerate() {
        value += usize::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            return Some((value, at + 2 + i));
        }
    }
    None
}

fn text(block: &[u8], at: usize) -> Option<HpackString<'_>> {
    let is_huffman = block.get(at)? & 0x80 != 0;
    let (length, start) = integer(block, at, 7)?;
    Some(HpackString { is_huffman, bytes: block.get(start..start + length)?, size: start + length - at })
}

/// Decodes Huffman-coded printable ASCII.
fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let bits = bytes.iter().flat_map(|byte| (0..8).rev().map(move |bit| u32::from(byte >> bit & 1)));
    let mut decoded = Vec::new();
    let (mut code, mut length) = (0, 0);
    for bit in bits {
        (code, length) = (code << 1 | bit, length + 1);
        if let Some(byte) = symbol(code, length) {
            decoded.push(byte);
            (code, length) = (0, 0);
        } else if length > 15 {
            return None;
        }
    }
    // The last byte is padded with ones.
    (length < 8 && code == (1 << length) - 1).then_some(decoded)
}

/// The byte with this code, if there is one of this length.
fn symbol(code: u32, length: u32) -> Option<u8> {
    let (mut first, mut before) = (0, 0);
    for (bits, symbols) in HUFFMAN {
        first <<= bits - before;
        if bits == length {
            return code.checked_sub(first).and_then(|at| symbols.get(at as usize)).copied();
        }
        (first, before) = (first + symbols.len() as u32, bits);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of RFC 7541, C.4 and C.6, and others made with its table.
    #[test]
    fn decodes_huffman() {
        let cases: [(&[u8], &[u8]); 4] = [
            (&[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff], b"www.example.com"),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], b"no-cache"),
            (&[0x64, 0x02], b"302"),
            (&[], b""),
        ];
        for (coded, plain) in cases {
            assert_eq!(decode(coded).as_deref(), Some(plain));
        }
        assert_eq!(decode(&[0xff, 0xff, 0xff, 0xff]), None, "the code of the end is no text");
        assert_eq!(decode(&[0x00]), None, "padding is ones");
    }

    #[test]
    fn reads_integers_of_every_length() {
        assert_eq!(integer(&[0x0a], 0, 5), Some((10, 1)));
        assert_eq!(integer(&[0x1f, 0x9a, 0x0a], 0, 5), Some((1337, 3)));
        assert_eq!(integer(&[0x1f, 0x9a], 0, 5), None);
        assert_eq!(integer(&[0x1f, 0xff, 0xff, 0xff, 0x01], 0, 5), None);
        for length in [0, 1, 0x7e, 0x7f, 0x80, 300, 20_000] {
            let mut block = Vec::new();
            put_text(&mut block, &vec![b'x'; length]);
            let read = text(&block, 0).unwrap();
            assert_eq!((read.is_huffman, read.bytes.len(), read.size), (false, length, block.len()));
        }
    }

    #[test]
    fn finds_the_literal_among_other_headers() {
        // :method POST, :scheme http, a table size change, a literal :path, then :authority "a/b".
        let mut block = vec![0x83, 0x86, 0x3f, 0xe1, 0x1f, 0x44];
        put_text(&mut block, b"/p");
        block.push(0x41);
        let start = block.len();
        put_text(&mut block, b"a/b");
        let end = block.len();
        block.extend([0x40, 1, b'n', 1, b'v']);
        assert_eq!(authority(&block), Some(Literal { at: start..end, value: b"a/b".to_vec() }));
        assert_eq!(authority(&block[..start]), None);
        assert_eq!(authority(&block[..end - 1]), None);
        assert_eq!(authority(&[]), None);
    }

    #[test]
    fn finds_the_literal_under_a_name_that_is_written_out() {
        // Starts like requests of gRPC's C core, with literal names for `:path` and `:authority`; then the same with Huffman coding.
        let huffman: &[u8] = &[0x88, 0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
        for name in [&[&[10], AUTHORITY_NAME].concat(), huffman] {
            let mut block = vec![0x40, 5];
            block.extend(b":path");
            put_text(&mut block, b"/p");
            block.push(0x40);
            block.extend(name);
            let start = block.len();
            put_text(&mut block, b"a:1,b:2");
            assert_eq!(authority(&block), Some(Literal { at: start..block.len(), value: b"a:1,b:2".to_vec() }));
        }
    }
}
