//! Converts messages to text.
//!
//! Fields have their names and order from the proto file. Fields that are missing in the encoded message are omitted.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::schema::{FieldKind, FieldSchema, MessageId, MessageSchema, Schema};
use crate::wire::{WireValue, take_field, take_value};

/// A message in another one is converted step by step too, if it has more bytes than this.
const AT_ONCE_MAX: usize = 64 << 10;

/// Converts a message step by step, because a response may be large.
pub struct JsonWriter<'a, B = Bytes> {
    schema: &'a Schema,
    bytes: B,
    /// The message that is being written.
    level: MessageCursor<'a>,
    /// Those that contain it, the outermost first.
    around: Vec<MessageCursor<'a>>,
}

/// How far a message is written.
struct MessageCursor<'a> {
    message: &'a MessageSchema,
    /// Where it is in the bytes.
    start: usize,
    end: usize,
    /// Index of the current field.
    field: usize,
    /// Position in the bytes.
    at: usize,
    stage: MessageStage,
    in_list: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageStage {
    /// Nothing has been written yet.
    Begins,
    /// An opening bracket.
    Empty,
    /// At least one field.
    Filled,
    Ended,
}

impl<'a> MessageCursor<'a> {
    fn new(message: &'a MessageSchema, start: usize, end: usize) -> Self {
        Self { message, start, end, field: 0, at: start, stage: MessageStage::Begins, in_list: false }
    }
}

impl<'a, B: AsRef<[u8]>> JsonWriter<'a, B> {
    /// Converts the message in `bytes`, which has the type `id` and contains each non-repeated field at most once.
    pub fn new(schema: &'a Schema, id: MessageId, bytes: B) -> Self {
        let level = MessageCursor::new(schema.of(id), 0, bytes.as_ref().len());
        Self { schema, bytes, level, around: Vec::new() }
    }

    /// Appends the next part of the text to `to`, until it has at least `enough` bytes. Returns false when the message is complete.
    pub fn next(&mut self, to: &mut Vec<u8>, enough: usize) -> bool {
        while self.level.stage == MessageStage::Begins || (self.level.stage != MessageStage::Ended && to.len() < enough)
        {
            self.step(to);
        }
        self.level.stage != MessageStage::Ended
    }

    /// Writes a bracket or one value, or moves to the next field.
    fn step(&mut self, to: &mut Vec<u8>) {
        let level = &mut self.level;
        if level.stage == MessageStage::Begins {
            to.push(b'{');
            level.stage = MessageStage::Empty;
            return;
        }
        let Some(field) = level.message.fields.get(level.field) else {
            to.push(b'}');
            match self.around.pop() {
                Some(outer) => *level = outer,
                None => level.stage = MessageStage::Ended,
            }
            return;
        };
        let mut rest = &self.bytes.as_ref()[level.at..level.end];
        while let Some((number, value)) = take_field(&mut rest) {
            if number == field.number && is_non_default(field, value) {
                let behind = level.end - rest.len();
                level.at = if field.repeated { behind } else { level.end };
                match (level.in_list, level.stage) {
                    (true, _) | (false, MessageStage::Filled) => to.push(b','),
                    _ => {}
                }
                level.stage = MessageStage::Filled;
                if !level.in_list {
                    put_text(&field.name, to);
                    to.push(b':');
                }
                if field.repeated && !std::mem::replace(&mut level.in_list, true) {
                    to.push(b'[');
                }
                match (field.kind, value) {
                    (FieldKind::Message(id), WireValue::Bytes(inner)) if inner.len() > AT_ONCE_MAX => {
                        let inner = MessageCursor::new(self.schema.of(id), behind - inner.len(), behind);
                        self.around.push(std::mem::replace(level, inner));
                    }
                    _ => put_values(self.schema, field, value, to),
                }
                return;
            }
        }
        if std::mem::take(&mut level.in_list) {
            to.push(b']');
        }
        (level.field, level.at) = (level.field + 1, level.start);
    }
}

/// Whether a field is written: fields with their default value are omitted.
fn is_non_default(field: &FieldSchema, value: WireValue<'_>) -> bool {
    let may_be_zero = field.repeated || field.oneof.is_some() || matches!(field.kind, FieldKind::Message(_));
    may_be_zero || !matches!(value, WireValue::Number(0) | WireValue::Bytes([]))
}

/// Writes one value, or a list of packed numbers.
fn put_values(schema: &Schema, field: &FieldSchema, value: WireValue<'_>, to: &mut Vec<u8>) {
    match (field.kind, value) {
        (FieldKind::Message(id), WireValue::Bytes(bytes)) => {
            _ = JsonWriter::new(schema, id, bytes).next(to, usize::MAX)
        }
        (FieldKind::String, WireValue::Bytes(bytes)) => put_text(&String::from_utf8_lossy(bytes), to),
        (FieldKind::Bytes, WireValue::Bytes(bytes)) => put_base64(bytes, to),
        (FieldKind::Double, WireValue::Wide(bits)) => {
            let number = f64::from_bits(bits);
            // JSON has no notation for NaN and infinity.
            let text = if number.is_finite() { number.to_string() } else { "null".to_owned() };
            to.extend_from_slice(text.as_bytes());
        }
        (_, WireValue::Number(number) | WireValue::Wide(number)) => put_number(schema, field.kind, number, to),
        (_, WireValue::Bytes(mut packed)) => {
            let mut between = false;
            while let Some(value) = take_value(field.wire_type, &mut packed) {
                if std::mem::replace(&mut between, true) {
                    to.push(b',');
                }
                put_values(schema, field, value, to);
            }
        }
    }
}

fn put_number(schema: &Schema, kind: FieldKind, number: u64, to: &mut Vec<u8>) {
    let text = match kind {
        FieldKind::Bool => (number != 0).to_string(),
        FieldKind::Int32 => (number as i32).to_string(),
        FieldKind::Uint32 => (number as u32).to_string(),
        FieldKind::Enum(id) => match schema.enumeration(id).get_value(number as i32) {
            Some(value) => format!("\"{}\"", value.name()),
            None => (number as i32).to_string(),
        },
        // Many parsers treat JSON numbers as doubles, with 53 bits of precision.
        FieldKind::Int64 => format!("\"{}\"", number as i64),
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
