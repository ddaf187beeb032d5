//! Finds the end of a JSON value in bytes that arrive in pieces, and rejects invalid JSON.
//!
//! It looks at each byte once, remembers only the open brackets, and does not interpret the value.

use std::ops::Range;

use crate::error::{MalformedJson, quoted_char};

/// Maximum nesting of brackets, as in Go.
const DEPTH_MAX: usize = 10_000;

/// Finds one value after the other.
#[derive(Debug)]
pub struct JsonScanner {
    expects: Expects,
    /// Open brackets; true for an object.
    open: Vec<bool>,
    /// Whether the current string is the name of a field.
    in_name: bool,
    /// Number of bytes examined.
    at: usize,
    /// Start of the value.
    start: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expects {
    Value,
    ValueOrEnd,
    Name,
    NameOrEnd,
    Colon,
    /// A comma or a closing bracket.
    More,
    Text,
    Escaped,
    /// This many hexadecimal digits of an escape.
    Hex(u8),
    /// The rest of a literal, and how much of it has been read.
    Word(&'static str, usize),
    /// The first digit, after a minus.
    Digit,
    /// Only a decimal point or an exponent, after a zero.
    AfterZero,
    Digits,
    FirstDecimal,
    Decimals,
    ExponentSign,
    FirstExponentDigit,
    ExponentDigits,
    /// The value is complete.
    Nothing,
}

impl Default for JsonScanner {
    fn default() -> Self {
        Self { expects: Expects::Value, open: Vec::new(), in_name: false, at: 0, start: None }
    }
}

impl JsonScanner {
    /// The position of the next value in `bytes`, which must start with the same bytes as before, except for those that were removed.
    /// `None` if more bytes are needed or, if they have `ended`, if there is no value.
    ///
    /// Remove everything up to the value's end before the next call.
    ///
    /// # Errors
    /// The input is not valid JSON.
    pub fn next(&mut self, bytes: &[u8], ended: bool) -> Result<Option<Range<usize>>, MalformedJson> {
        while let Some(byte) = bytes.get(self.at) {
            if self.start.is_none() && !is_space(*byte) {
                self.start = Some(self.at);
            }
            if self.expects == Expects::Text && is_plain(*byte) {
                // Most of a request consists of plain text.
                self.at += bytes[self.at..].iter().take_while(|byte| is_plain(**byte)).count();
                continue;
            }
            let belongs = self.step(*byte)?;
            self.at += usize::from(belongs);
            if self.expects == Expects::Nothing {
                return Ok(self.finish());
            }
        }
        if !ended || self.start.is_none() {
            return Ok(None);
        }
        // The end of the input terminates a number, as a space does.
        match (self.step(b' '), self.expects) {
            (Ok(_), Expects::Nothing) => Ok(self.finish()),
            _ => Err(MalformedJson("unexpected EOF".to_owned())),
        }
    }

    fn finish(&mut self) -> Option<Range<usize>> {
        let Self { at, start, .. } = std::mem::take(self);
        start.map(|start| start..at)
    }

    /// Examines one byte. Returns false if it ends a number without belonging to it.
    fn step(&mut self, byte: u8) -> Result<bool, MalformedJson> {
        use Expects::*;
        let is_digit = byte.is_ascii_digit();
        self.expects = match self.expects {
            Value | ValueOrEnd | Name | NameOrEnd | Colon | More if is_space(byte) => return Ok(true),
            ValueOrEnd if byte == b']' => self.close(),
            Value | ValueOrEnd => self.begin(byte)?,
            NameOrEnd if byte == b'}' => self.close(),
            Name | NameOrEnd if byte == b'"' => {
                self.in_name = true;
                Text
            }
            Name | NameOrEnd => return Err(wrong(byte, "looking for beginning of object key string")),
            Colon if byte == b':' => Value,
            Colon => return Err(wrong(byte, "after object key")),
            More => self.go_on(byte)?,
            Text if byte == b'"' && std::mem::take(&mut self.in_name) => Colon,
            Text if byte == b'"' => self.value_ends(),
            Text if byte == b'\\' => Escaped,
            Text if byte < b' ' => return Err(wrong(byte, "in string literal")),
            Text => Text,
            Escaped if byte == b'u' => Hex(4),
            Escaped if b"bfnrt\\/\"".contains(&byte) => Text,
            Escaped => return Err(wrong(byte, "in string escape code")),
            Hex(1) if byte.is_ascii_hexdigit() => Text,
            Hex(left) if byte.is_ascii_hexdigit() => Hex(left - 1),
            Hex(_) => return Err(wrong(byte, "in \\u hexadecimal character escape")),
            Word(word, seen) if word.as_bytes()[seen] == byte => match seen + 1 == word.len() {
                true => self.value_ends(),
                false => Word(word, seen + 1),
            },
            Word(word, seen) => {
                let expected = char::from(word.as_bytes()[seen]);
                return Err(wrong(byte, &format!("in literal {word} (expecting '{expected}')")));
            }
            Digit if byte == b'0' => AfterZero,
            Digit if is_digit => Digits,
            Digit => return Err(wrong(byte, "in numeric literal")),
            Digits if is_digit => Digits,
            AfterZero | Digits if byte == b'.' => FirstDecimal,
            FirstDecimal | Decimals if is_digit => Decimals,
            FirstDecimal => return Err(wrong(byte, "after decimal point in numeric literal")),
            AfterZero | Digits | Decimals if matches!(byte, b'e' | b'E') => ExponentSign,
            ExponentSign if matches!(byte, b'+' | b'-') => FirstExponentDigit,
            ExponentSign | FirstExponentDigit | ExponentDigits if is_digit => ExponentDigits,
            ExponentSign | FirstExponentDigit => return Err(wrong(byte, "in exponent of numeric literal")),
            AfterZero | Digits | Decimals | ExponentDigits => {
                self.expects = self.value_ends();
                return Ok(false);
            }
            Nothing => Nothing,
        };
        Ok(true)
    }

    /// The first byte of a value.
    fn begin(&mut self, byte: u8) -> Result<Expects, MalformedJson> {
        Ok(match byte {
            b'{' | b'[' => {
                if self.open.len() == DEPTH_MAX {
                    return Err(MalformedJson("exceeded max depth".to_owned()));
                }
                let is_object = byte == b'{';
                self.open.push(is_object);
                if is_object { Expects::NameOrEnd } else { Expects::ValueOrEnd }
            }
            b'"' => Expects::Text,
            b'-' => Expects::Digit,
            b'0' => Expects::AfterZero,
            b'1'..=b'9' => Expects::Digits,
            b't' => Expects::Word("true", 1),
            b'f' => Expects::Word("false", 1),
            b'n' => Expects::Word("null", 1),
            _ => return Err(wrong(byte, "looking for beginning of value")),
        })
    }

    /// What can follow a value inside brackets.
    fn go_on(&mut self, byte: u8) -> Result<Expects, MalformedJson> {
        match (self.open.last(), byte) {
            (Some(true), b',') => Ok(Expects::Name),
            (Some(false), b',') => Ok(Expects::Value),
            (Some(true), b'}') | (Some(false), b']') => Ok(self.close()),
            (Some(true), _) => Err(wrong(byte, "after object key:value pair")),
            _ => Err(wrong(byte, "after array element")),
        }
    }

    fn close(&mut self) -> Expects {
        self.open.pop();
        self.value_ends()
    }

    fn value_ends(&self) -> Expects {
        if self.open.is_empty() { Expects::Nothing } else { Expects::More }
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Whether a byte inside a string cannot end it.
fn is_plain(byte: u8) -> bool {
    byte >= b' ' && byte != b'"' && byte != b'\\'
}

fn wrong(byte: u8, place: &str) -> MalformedJson {
    MalformedJson(format!("invalid character {} {place}", quoted_char(byte)))
}
