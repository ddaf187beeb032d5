//! Converts text to messages.
//!
//! [`JsonScanner`](crate::JsonScanner) has verified that the text is a single JSON value. So commas and colons are redundant here, and are
//! skipped like spaces. What is accepted follows Go's protojson: fields by either of their names, unknown ones ignored, numbers also as
//! strings, enums by name or number, both alphabets of base64.

use std::borrow::Cow;

use base64::Engine as _;
use base64::alphabet::{Alphabet, STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::encode_varint;

use crate::error::{MalformedJson, quoted};
use crate::schema::{FieldKind, FieldSchema, MessageId, Schema};
use crate::wire::{put_bytes_field, put_number_field, put_wide_field};

/// Maximum nesting of messages, as in gRPC services.
const DEPTH_MAX: usize = 100;
/// Maximum digits of a number. No valid one has more.
const DIGITS_MAX: usize = 20;

/// Converts `text` to a protobuf message of type `id`. `text` is a single JSON value without surrounding spaces.
///
/// # Errors
/// It is not such a message.
pub fn read(schema: &Schema, id: MessageId, text: &[u8]) -> Result<Vec<u8>, MalformedJson> {
    let mut reader = JsonReader { schema, text, at: 0, depth: 0 };
    let mut message = Vec::with_capacity(text.len());
    let token = reader.token()?;
    reader.message(id, &token, &mut message)?;
    Ok(message)
}

struct JsonReader<'a> {
    schema: &'a Schema,
    text: &'a [u8],
    at: usize,
    depth: usize,
}

struct JsonToken<'a> {
    is: JsonTokenKind<'a>,
    start: usize,
    /// As written in the text.
    raw: &'a [u8],
}

#[derive(Debug, PartialEq, Eq)]
enum JsonTokenKind<'a> {
    Object,
    List,
    End,
    Text(Cow<'a, str>),
    Number,
    True,
    False,
    Null,
}

impl<'a> JsonReader<'a> {
    fn token(&mut self) -> Result<JsonToken<'a>, MalformedJson> {
        let is_between = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | b':');
        self.at += self.text[self.at..].iter().take_while(is_between).count();
        let (start, rest) = (self.at, &self.text[self.at..]);
        let word = |length: usize, is| (length, is);
        let (length, is) = match rest.first() {
            Some(b'{') => word(1, JsonTokenKind::Object),
            Some(b'[') => word(1, JsonTokenKind::List),
            Some(b'}' | b']') => word(1, JsonTokenKind::End),
            Some(b't') => word(4, JsonTokenKind::True),
            Some(b'f') => word(5, JsonTokenKind::False),
            Some(b'n') => word(4, JsonTokenKind::Null),
            Some(b'"') => self.quoted_text(start)?,
            Some(_) => word(rest.iter().take_while(|byte| is_of_number(**byte)).count().max(1), JsonTokenKind::Number),
            None => return Err(MalformedJson("proto: unexpected EOF".to_owned())),
        };
        self.at = (start + length).min(self.text.len());
        Ok(JsonToken { is, start, raw: &self.text[start..self.at] })
    }

    /// The string that begins at `start`, and its length including quotes.
    fn quoted_text(&self, start: usize) -> Result<(usize, JsonTokenKind<'a>), MalformedJson> {
        let inner = &self.text[start + 1..];
        let mut length = 0;
        while let Some(byte) = inner.get(length).filter(|byte| **byte != b'"') {
            length += if *byte == b'\\' { 2 } else { 1 };
        }
        let inner = &inner[..length.min(inner.len())];
        let text = str::from_utf8(inner).map_err(|_| self.syntax(start, "invalid UTF-8 in string"))?;
        let text = if inner.contains(&b'\\') { Cow::Owned(self.unescape(start, text)?) } else { Cow::Borrowed(text) };
        Ok((length + 2, JsonTokenKind::Text(text)))
    }

    fn unescape(&self, start: usize, text: &str) -> Result<String, MalformedJson> {
        let mut plain = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('\\') {
            plain.push_str(before);
            let mut chars = after.chars();
            plain.push(match chars.next() {
                Some('b') => '\x08',
                Some('f') => '\x0c',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('u') => {
                    let (char, length) = numbered(after).ok_or_else(|| {
                        let shown = after.get(..5).unwrap_or(after);
                        self.syntax(
                            start,
                            &format!("invalid escape code {} in string", quoted(format!("\\{shown}").as_bytes())),
                        )
                    })?;
                    chars = after[length..].chars();
                    char
                }
                Some(itself) => itself,
                None => break,
            });
            rest = chars.as_str();
        }
        plain.push_str(rest);
        Ok(plain)
    }

    fn message(&mut self, id: MessageId, opening: &JsonToken<'_>, to: &mut Vec<u8>) -> Result<(), MalformedJson> {
        if self.depth == DEPTH_MAX {
            return Err(MalformedJson("proto: exceeded max recursion depth".to_owned()));
        }
        if opening.is != JsonTokenKind::Object {
            return Err(self.unexpected(opening));
        }
        self.depth += 1;
        let message = self.schema.of(id);
        let (mut seen, mut seen_oneofs) = (0_u64, 0_u64);
        loop {
            let token = self.token()?;
            let JsonTokenKind::Text(name) = &token.is else { break };
            let Some(place) = message.fields.iter().position(|field| field.json_name == *name || field.name == *name)
            else {
                self.skip_value()?;
                continue;
            };
            let field = &message.fields[place];
            if seen & 1 << place != 0 {
                return Err(self.wrong(token.start, &format!("duplicate field {}", lossy(token.raw))));
            }
            seen |= 1 << place;
            let value = self.token()?;
            if value.is == JsonTokenKind::Null {
                continue;
            }
            if let Some(oneof) = field.oneof.filter(|_| !field.repeated) {
                if seen_oneofs & 1 << oneof != 0 {
                    let (name, oneof) = (lossy(token.raw), &message.oneofs[oneof]);
                    return Err(self.wrong(token.start, &format!("error parsing {name}, oneof {oneof} is already set")));
                }
                seen_oneofs |= 1 << oneof;
            }
            if field.repeated { self.list(field, &value, to)? } else { self.value(field, &value, to)? }
        }
        self.depth -= 1;
        Ok(())
    }

    fn list(&mut self, field: &FieldSchema, opening: &JsonToken<'_>, to: &mut Vec<u8>) -> Result<(), MalformedJson> {
        if opening.is != JsonTokenKind::List {
            return Err(self.unexpected(opening));
        }
        let mut numbers = Vec::new();
        loop {
            let token = self.token()?;
            match field.kind {
                _ if token.is == JsonTokenKind::End => break,
                FieldKind::String
                | FieldKind::Bytes
                | FieldKind::Double
                | FieldKind::Fixed64
                | FieldKind::Message(_) => {
                    self.value(field, &token, to)?;
                }
                _ => {
                    if let Some(number) = self.number(field, &token)? {
                        encode_varint(number, &mut numbers);
                    }
                }
            }
        }
        if !numbers.is_empty() {
            put_bytes_field(field.number, &numbers, to);
        }
        Ok(())
    }

    /// Writes one value, preceded by its field number.
    fn value(&mut self, field: &FieldSchema, token: &JsonToken<'_>, to: &mut Vec<u8>) -> Result<(), MalformedJson> {
        match (field.kind, &token.is) {
            (FieldKind::Message(id), _) => {
                let mut message = Vec::new();
                self.message(id, token, &mut message)?;
                put_bytes_field(field.number, &message, to);
            }
            (FieldKind::String, JsonTokenKind::Text(text)) => put_bytes_field(field.number, text.as_bytes(), to),
            (FieldKind::Bytes, JsonTokenKind::Text(text)) => {
                let bytes = bytes(text).ok_or_else(|| self.invalid(field, token))?;
                put_bytes_field(field.number, &bytes, to);
            }
            (FieldKind::String | FieldKind::Bytes, _) => return Err(self.invalid(field, token)),
            (FieldKind::Double, JsonTokenKind::Number) => {
                let number = str::from_utf8(token.raw).ok().and_then(|text| text.parse::<f64>().ok());
                put_wide_field(field.number, number.ok_or_else(|| self.invalid(field, token))?.to_bits(), to);
            }
            (FieldKind::Double, _) => return Err(self.invalid(field, token)),
            (FieldKind::Fixed64, _) => {
                if let Some(number) = self.number(field, token)? {
                    put_wide_field(field.number, number, to);
                }
            }
            _ => {
                if let Some(number) = self.number(field, token)? {
                    put_number_field(field.number, number, to);
                }
            }
        }
        Ok(())
    }

    /// A value that is encoded as a number. `None` for an unknown name of an enum, which is ignored.
    fn number(&self, field: &FieldSchema, token: &JsonToken<'_>) -> Result<Option<u64>, MalformedJson> {
        let digits = match &token.is {
            JsonTokenKind::Number => Some(token.raw),
            JsonTokenKind::Text(text) => Some(text.as_bytes()),
            _ => None,
        };
        let number = || digits.and_then(integer);
        let found = match (field.kind, &token.is) {
            (FieldKind::Bool, JsonTokenKind::True) => Some(1),
            (FieldKind::Bool, JsonTokenKind::False) => Some(0),
            (FieldKind::Bool, _) => None,
            (FieldKind::Enum(id), JsonTokenKind::Text(name)) => {
                match self.schema.enumeration(id).get_value_by_name(name) {
                    Some(value) => Some(i64::from(value.number()) as u64),
                    None => return Ok(None),
                }
            }
            // Negative numbers are encoded with 64 bits.
            (FieldKind::Enum(_) | FieldKind::Int32, _) => {
                number().and_then(|number| i32::try_from(number).ok()).map(|number| i64::from(number) as u64)
            }
            (FieldKind::Int64, _) => number().and_then(|number| i64::try_from(number).ok()).map(|number| number as u64),
            (FieldKind::Uint32, _) => number().and_then(|number| u32::try_from(number).ok()).map(u64::from),
            _ => number().and_then(|number| u64::try_from(number).ok()),
        };
        found.map(Some).ok_or_else(|| self.invalid(field, token))
    }

    /// Skips a value of any kind.
    fn skip_value(&mut self) -> Result<(), MalformedJson> {
        let mut open = 0_usize;
        loop {
            match self.token()?.is {
                JsonTokenKind::Object | JsonTokenKind::List => open += 1,
                JsonTokenKind::End => open = open.saturating_sub(1),
                _ => {}
            }
            if open == 0 {
                return Ok(());
            }
        }
    }

    fn invalid(&self, field: &FieldSchema, token: &JsonToken<'_>) -> MalformedJson {
        let (kind, name) = (field.kind.name(), &field.json_name);
        self.wrong(token.start, &format!("invalid value for {kind} field {name}: {}", lossy(token.raw)))
    }

    fn unexpected(&self, token: &JsonToken<'_>) -> MalformedJson {
        self.syntax(token.start, &format!("unexpected token {}", lossy(token.raw)))
    }

    fn syntax(&self, place: usize, what: &str) -> MalformedJson {
        MalformedJson(format!("proto: syntax error {}: {what}", self.position(place)))
    }

    fn wrong(&self, place: usize, what: &str) -> MalformedJson {
        MalformedJson(format!("proto: {}: {what}", self.position(place)))
    }

    /// Line and column, starting at 1.
    fn position(&self, place: usize) -> String {
        let before = String::from_utf8_lossy(&self.text[..place]);
        let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) + 1;
        format!("(line {}:{column})", before.matches('\n').count() + 1)
    }
}

fn lossy(raw: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(raw)
}

fn is_of_number(byte: u8) -> bool {
    byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E')
}

/// The character for `uXXXX` or `uXXXX\uXXXX`, and the length of the escape.
fn numbered(text: &str) -> Option<(char, usize)> {
    let unit = |text: &str| u32::from_str_radix(text.strip_prefix('u')?.get(..4)?, 16).ok();
    let first = unit(text)?;
    if let Some(char) = char::from_u32(first) {
        return Some((char, 5));
    }
    let second = unit(text.get(5..)?.strip_prefix('\\')?)?;
    let mut both = char::decode_utf16([first as u16, second as u16]);
    both.next()?.ok().map(|char| (char, 11))
}

/// The integer in a text, in any of JSON's notations: `7`, `7.0`, `70e-1`.
fn integer(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (negative, text) = text.strip_prefix('-').map_or((false, text), |text| (true, text));
    let (text, exponent) = text.split_once(['e', 'E']).map_or((text, "0"), |(text, exponent)| (text, exponent));
    let (whole, decimals) = text.split_once('.').unwrap_or((text, "0"));
    let all_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !all_digits(whole) || !all_digits(decimals) || whole.len() > 1 && whole.starts_with('0') {
        return None;
    }
    let mut digits = format!("{}{}", whole.trim_start_matches('0'), decimals.trim_end_matches('0'));
    let exponent: i32 = exponent.parse().ok()?;
    let shift = exponent.checked_sub(decimals.trim_end_matches('0').len() as i32)?;
    if digits.is_empty() {
        return Some(0);
    }
    for _ in shift..0 {
        // A non-zero digit after the decimal point.
        if digits.pop()? != '0' {
            return None;
        }
    }
    let zeros = usize::try_from(shift.max(0)).ok()?;
    if digits.trim_start_matches('0').len().checked_add(zeros)? > DIGITS_MAX {
        return None;
    }
    digits.extend(std::iter::repeat_n('0', zeros));
    let number: i128 = if digits.is_empty() { 0 } else { digits.parse().ok()? };
    Some(if negative { -number } else { number })
}

/// Decodes base64 in either alphabet, with or without padding.
fn bytes(text: &str) -> Option<Vec<u8>> {
    const fn engine(alphabet: &Alphabet) -> GeneralPurpose {
        let config = GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(DecodePaddingMode::Indifferent);
        GeneralPurpose::new(alphabet, config)
    }
    const PLAIN: GeneralPurpose = engine(&STANDARD);
    const URL: GeneralPurpose = engine(&URL_SAFE);
    let engine = if text.contains(['-', '_']) { URL } else { PLAIN };
    match text.contains(['\r', '\n']) {
        true => engine.decode(text.replace(['\r', '\n'], "")).ok(),
        false => engine.decode(text).ok(),
    }
}
