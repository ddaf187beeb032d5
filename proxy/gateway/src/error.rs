//! Error messages for invalid JSON and for failed calls.

use thiserror::Error;

use crate::to_json::put_text;

/// Why a text is not a valid message, with the same wording as etcd.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct MalformedJson(pub String);

pub fn http_status(code: i32) -> u16 {
    match code {
        0 => 200,
        1 => 499,
        3 | 9 | 11 => 400,
        4 => 504,
        5 => 404,
        6 | 10 => 409,
        7 => 403,
        8 => 429,
        12 => 501,
        14 => 503,
        16 => 401,
        _ => 500,
    }
}

/// A failed call as JSON.
pub fn error_text(code: i32, message: &str) -> Vec<u8> {
    let mut text = format!("{{\"code\":{code}").into_bytes();
    if !message.is_empty() {
        text.extend_from_slice(b",\"message\":");
        put_text(message, &mut text);
    }
    text.push(b'}');
    text
}

/// A character in single quotes, as Go shows it.
pub fn quoted_char(byte: u8) -> String {
    match byte {
        b'\'' => r"'\''".to_owned(),
        b'"' => "'\"'".to_owned(),
        // Go treats the byte as a Latin-1 character.
        _ => format!("'{}'", escaped(char::from(byte))),
    }
}

/// Bytes in double quotes, as Go shows them.
pub fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            if char == '"' { text.push_str("\\\"") } else { text.push_str(&escaped(char)) }
        }
        chunk.invalid().iter().for_each(|byte| text.push_str(&format!("\\x{byte:02x}")));
    }
    text.push('"');
    text
}

fn escaped(char: char) -> String {
    match char {
        '\x07' => "\\a".to_owned(),
        '\x08' => "\\b".to_owned(),
        '\x0c' => "\\f".to_owned(),
        '\n' => "\\n".to_owned(),
        '\r' => "\\r".to_owned(),
        '\t' => "\\t".to_owned(),
        '\x0b' => "\\v".to_owned(),
        '\\' => "\\\\".to_owned(),
        '\0'..' ' | '\x7f' => format!("\\x{:02x}", u32::from(char)),
        '\u{80}'..='\u{a0}' | '\u{ad}' => format!("\\u{:04x}", u32::from(char)),
        _ => char.to_string(),
    }
}
