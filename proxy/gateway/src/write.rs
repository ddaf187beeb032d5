//! Converts messages to text.
//!
//! Fields have their names and order from the proto file. Fields that are missing in the encoded message are omitted.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::encoding::decode_varint;

use crate::schema::{Field, Kind, Message, MessageId, Schema};
use crate::wire::{Value, take_field};

/// Converts a message step by step, because a response may be large.
pub struct Writer<'a, B = Bytes> {
    schema: &'a Schema,
    message: &'a Message,
    bytes: B,
    /// Index of the current field.
    field: usize,
    /// Position in the message.
    at: usize,
    stage: Stage,
    /// Whether a list is open.
    in_list: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing has been written yet.
    Begins,
    /// An opening bracket.
    Empty,
    /// At least one field.
    Filled,
    Ended,
}

impl<'a, B: AsRef<[u8]>> Writer<'a, B> {
    /// Converts the message in `bytes`, which has the type `id` and contains each non-repeated field at most once.
    pub fn new(schema: &'a Schema, id: MessageId, bytes: B) -> Self {
        Self { schema, message: schema.of(id), bytes, field: 0, at: 0, stage: Stage::Begins, in_list: false }
    }

    /// Appends the next part of the text to `to`, until it has at least `enough` bytes. Returns false when the message is complete.
    pub fn next(&mut self, to: &mut Vec<u8>, enough: usize) -> bool {
        if self.stage == Stage::Begins {
            to.push(b'{');
            self.stage = Stage::Empty;
        }
        while self.stage != Stage::Ended && to.len() < enough {
            self.step(to);
        }
        self.stage != Stage::Ended
    }

    /// Writes one value, or moves to the next field.
    fn step(&mut self, to: &mut Vec<u8>) {
        let Some(field) = self.message.fields.get(self.field) else {
            to.push(b'}');
            self.stage = Stage::Ended;
            return;
        };
        let bytes = self.bytes.as_ref();
        let mut rest = &bytes[self.at..];
        while let Some((number, value)) = take_field(&mut rest) {
            if number == field.number && says_something(field, value) {
                self.at = if field.repeated { bytes.len() - rest.len() } else { bytes.len() };
                match (self.in_list, self.stage) {
                    (true, _) | (false, Stage::Filled) => to.push(b','),
                    _ => {}
                }
                self.stage = Stage::Filled;
                if !self.in_list {
                    put_text(&field.name, to);
                    to.push(b':');
                }
                if field.repeated && !std::mem::replace(&mut self.in_list, true) {
                    to.push(b'[');
                }
                put_values(self.schema, field, value, to);
                return;
            }
        }
        if std::mem::take(&mut self.in_list) {
            to.push(b']');
        }
        (self.field, self.at) = (self.field + 1, 0);
    }
}

/// Whether a field is written: fields with their default value are omitted.
fn says_something(field: &Field, value: Value<'_>) -> bool {
    let may_be_zero = field.repeated || field.oneof.is_some() || matches!(field.kind, Kind::Message(_));
    may_be_zero || !matches!(value, Value::Number(0) | Value::Bytes([]))
}

/// Writes one value, or a list of packed numbers.
fn put_values(schema: &Schema, field: &Field, value: Value<'_>, to: &mut Vec<u8>) {
    match (field.kind, value) {
        (Kind::Message(id), Value::Bytes(bytes)) => _ = Writer::new(schema, id, bytes).next(to, usize::MAX),
        (Kind::String, Value::Bytes(bytes)) => put_text(&String::from_utf8_lossy(bytes), to),
        (Kind::Bytes, Value::Bytes(bytes)) => put_base64(bytes, to),
        (Kind::Double, Value::Wide(bits)) => {
            let number = f64::from_bits(bits);
            // JSON has no notation for NaN and infinity.
            let text = if number.is_finite() { number.to_string() } else { "null".to_owned() };
            to.extend_from_slice(text.as_bytes());
        }
        (_, Value::Number(number) | Value::Wide(number)) => put_number(schema, field.kind, number, to),
        (_, Value::Bytes(mut numbers)) => {
            let mut between = false;
            while let Ok(number) = decode_varint(&mut numbers) {
                if std::mem::replace(&mut between, true) {
                    to.push(b',');
                }
                put_number(schema, field.kind, number, to);
            }
        }
    }
}

fn put_number(schema: &Schema, kind: Kind, number: u64, to: &mut Vec<u8>) {
    let text = match kind {
        Kind::Bool => (number != 0).to_string(),
        Kind::Int32 => (number as i32).to_string(),
        Kind::Uint32 => (number as u32).to_string(),
        Kind::Enum(id) => match schema.enumeration(id).get_value(number as i32) {
            Some(value) => format!("\"{}\"", value.name()),
            None => (number as i32).to_string(),
        },
        // Many parsers treat JSON numbers as doubles, with 53 bits of precision.
        Kind::Int64 => format!("\"{}\"", number as i64),
        _ => format!("\"{number}\""),
    };
    to.extend_from_slice(text.as_bytes());
}

fn put_base64(bytes: &[u8], to: &mut Vec<u8>) {
    to.push(b'"');
    let start = to.len();
    to.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = STANDARD.encode_slice(bytes, &mut to[start..]).expect("there is room for it");
    to.truncate(start + written);
    to.push(b'"');
}

/// Appends `text` in quotes.
pub fn put_text(text: &str, to: &mut Vec<u8>) {
    to.push(b'"');
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => to.extend([b'\\', byte]),
            b'\x08' => to.extend(b"\\b"),
            b'\x0c' => to.extend(b"\\f"),
            b'\n' => to.extend(b"\\n"),
            b'\r' => to.extend(b"\\r"),
            b'\t' => to.extend(b"\\t"),
            ..b' ' => to.extend(format!("\\u{byte:04x}").bytes()),
            _ => to.push(byte),
        }
    }
    to.push(b'"');
}
