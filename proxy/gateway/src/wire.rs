//! Single fields in protobuf's encoding.

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

/// The encoded value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireValue<'a> {
    /// A varint.
    Number(u64),
    /// Eight bytes: a fixed-width integer or a double.
    Wide(u64),
    /// A string, bytes, a message, or packed numbers.
    Bytes(&'a [u8]),
}

pub fn put_number_field(field: u32, number: u64, to: &mut Vec<u8>) {
    encode_key(field, WireType::Varint, to);
    encode_varint(number, to);
}

/// Appends a field with eight bytes.
pub fn put_wide_field(field: u32, number: u64, to: &mut Vec<u8>) {
    encode_key(field, WireType::SixtyFourBit, to);
    to.extend_from_slice(&number.to_le_bytes());
}

pub fn put_bytes_field(field: u32, bytes: &[u8], to: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(bytes.len() as u64, to);
    to.extend_from_slice(bytes);
}

/// Removes a field from the start, and returns its number and value. `None` if there is none, or if its type is unknown.
pub fn take_field<'a>(from: &mut &'a [u8]) -> Option<(u32, WireValue<'a>)> {
    // prost's errors allocate, and the end is reached once for each field.
    if from.is_empty() {
        return None;
    }
    let (field, wire_type) = decode_key(from).ok()?;
    Some((field, take_value(wire_type, from)?))
}

/// Removes a value from the start, and returns it.
pub fn take_value<'a>(wire_type: WireType, from: &mut &'a [u8]) -> Option<WireValue<'a>> {
    Some(match wire_type {
        WireType::Varint => WireValue::Number(decode_varint(from).ok()?),
        WireType::SixtyFourBit => {
            let (bytes, rest) = from.split_first_chunk()?;
            *from = rest;
            WireValue::Wide(u64::from_le_bytes(*bytes))
        }
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(from).ok()?).ok()?;
            let (bytes, rest) = from.split_at_checked(length)?;
            *from = rest;
            WireValue::Bytes(bytes)
        }
        _ => return None,
    })
}
