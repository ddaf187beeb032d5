//! Removes users' data and secrets from texts that go into a bundle.
//!
//! Messages show a key or a value in one of three ways: in double quotes, as a list of bytes in square brackets, or (RocksDB) as a long
//! hexadecimal word. Which of the two it is cannot be told from the text, so both are always removed.

use std::net::Ipv6Addr;

/// Stands for what was removed.
pub const HIDDEN: &str = "(hidden)";
/// The longest id or number: a `u64` in decimal digits.
const NUMBER_DIGITS_MAX: usize = 20;

/// `text` without anything that may be a key or a value.
pub fn data(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    for part in without_literals(text).split_inclusive(|letter: char| !letter.is_ascii_hexdigit()) {
        let digits = part.bytes().take_while(u8::is_ascii_hexdigit).count();
        match digits > NUMBER_DIGITS_MAX {
            true => kept.extend([HIDDEN, &part[digits..]]),
            false => kept.push_str(part),
        }
    }
    kept
}

/// Removes everything from the first quote or bracket to the last. Matching them in pairs would rely on how keys are escaped.
fn without_literals(text: &str) -> String {
    let is_address = |at: usize| {
        let inside = text[at..].strip_prefix('[').and_then(|rest| rest.split_once(']'));
        inside.is_some_and(|(inside, _)| inside.parse::<Ipv6Addr>().is_ok())
    };
    let Some((first, _)) = text.match_indices(['"', '[']).find(|(at, _)| !is_address(*at)) else {
        return text.to_owned();
    };
    let (before, rest) = text.split_at(first);
    // A text that was shortened may end within a key.
    let quotes = rest.replace("\\\\", "").replace("\\\"", "").matches('"').count();
    let is_closed = quotes.is_multiple_of(2) && rest.matches('[').count() == rest.matches(']').count();
    let after = rest.rfind(['"', ']']).filter(|last| is_closed && *last > 0).map_or("", |last| &rest[last + 1..]);
    format!("{before}{HIDDEN}{after}")
}

/// `text` without `secret`, except within longer words: a token may be a single letter.
pub fn secret(text: &str, secret: &str) -> String {
    let (mut kept, mut from) = (String::new(), 0);
    for (at, _) in text.match_indices(secret).filter(|_| !secret.is_empty()) {
        let end = at + secret.len();
        if !text[..at].ends_with(char::is_alphanumeric) && !text[end..].starts_with(char::is_alphanumeric) {
            kept.extend([&text[from..at], HIDDEN]);
            from = end;
        }
    }
    kept + &text[from..]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn data_is_removed_in_every_form_that_messages_have() {
        for key in ["zq", "a\"zq", "a\\\"zq\\", "]zq[", "\" to \"zq", "\nzq", "[::1]zq", "ü\"]zq"] {
            let bytes = Bytes::from(key);
            let forms = [
                format!("{bytes:?}"),
                format!("{key:?}"),
                format!("\"{key}\""),
                format!("\"{}\"", bytes.escape_ascii()),
                format!("{:?}", &bytes[..]),
                format!("{:02x?}", &bytes[..]),
            ];
            for form in forms {
                let once = format!("from {form} to {form} is lost");
                for text in [format!("{once:?}"), once] {
                    let kept = data(&text);
                    assert!(["zq", "122", "7a"].iter().all(|part| !kept.contains(part)), "{text}: {kept}");
                }
            }
        }
    }

    #[test]
    fn the_rest_is_kept() {
        for (text, kept) in [
            ("keys from \"a\" to \"b\" (r7) have no leader", "keys from (hidden) (r7) have no leader"),
            ("keys from \"a\" to \"shorten", "keys from (hidden)"),
            ("bad key '6B2F736563726574000000000001' here", "bad key '(hidden)' here"),
            ("618363d56832fa6f at [::1]:2380 is grün", "618363d56832fa6f at [::1]:2380 is grün"),
        ] {
            assert_eq!(data(text), kept);
        }
        assert_eq!(secret("the token t: /registry/t/", "t"), "the token (hidden): /registry/(hidden)/");
        assert_eq!(secret("a, b", ""), "a, b");
    }
}
