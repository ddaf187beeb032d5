//! Settings as people type them, or as environment files pass them on: with spaces, Windows line endings or leftover quotes.
//!
//! - In lists they are stripped ([`trim_input`]).
//! - A member or directory may really have such a name, and can only be found under it. So an existing one is accepted as given, and only
//!   the creation of a new one is rejected ([`likely_mistake`]).

use std::convert::Infallible;

const QUOTES: [char; 7] = ['"', '\'', '`', '\u{201c}', '\u{201d}', '\u{2018}', '\u{2019}'];

/// `text` without surrounding spaces, line endings and quotes.
pub fn trim_input(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || QUOTES.contains(&letter))
}

/// `list` without its empty entries, if it has others.
pub fn without_gaps(list: &str) -> String {
    let entries: Vec<&str> = list.split(',').filter(|entry| !trim_input(entry).is_empty()).collect();
    if entries.is_empty() { list.to_owned() } else { entries.join(",") }
}

/// Parses one entry of a list of names.
pub fn entry(text: &str) -> Result<String, Infallible> {
    Ok(trim_input(text).to_owned())
}

/// Parses a whole number, also as Go accepts it (`0x10`, `1_000`) or as templates print it (`4.294967296e+09`).
pub fn whole_number(text: &str) -> Option<i128> {
    let text = text.trim().replace('_', "");
    let float = || text.parse::<f64>().ok().filter(|number| number.fract() == 0.0).map(|number| number as i128);
    text.parse().ok().or_else(|| i128::from_str_radix(text.strip_prefix("0x")?, 16).ok()).or_else(float)
}

/// Why a name or path looks like a mistake, as the end of a sentence that starts with it.
pub fn likely_mistake(text: &str) -> Option<&'static str> {
    let ends = [text.chars().next()?, text.chars().next_back()?];
    if text.contains(char::is_control) {
        Some("contains a line break or another invisible character")
    } else if ends.iter().any(|letter| QUOTES.contains(letter)) {
        Some("starts or ends with a quote")
    } else if ends.iter().any(|letter| letter.is_whitespace()) {
        Some("starts or ends with a space")
    } else if ends[0] == '~' || ends[0] == '$' {
        Some("starts with something that only a shell expands")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_without_what_surrounds_their_names() {
        for text in ["n2", " n2", "n2\r", "\"n2", "n2\"", "'n2' "] {
            assert_eq!(trim_input(text), "n2", "{text:?}");
        }
        assert_eq!((trim_input("a b"), trim_input("it's"), trim_input(" ")), ("a b", "it's", ""));
    }

    #[test]
    fn what_nobody_means_is_seen() {
        for text in ["/data\r", "\"/data\"", "/data ", " /data", "~/data", "$HOME/data", "a\nb", "\u{201c}n1\u{201d}"] {
            assert!(likely_mistake(text).is_some(), "{text:?}");
        }
        for text in ["/data", "default.braid", "/My Disk/a", "a~", "a$b", "it's", "gr\u{fc}n", ""] {
            assert_eq!(likely_mistake(text), None, "{text:?}");
        }
    }
}
