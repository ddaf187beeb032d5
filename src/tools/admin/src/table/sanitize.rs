//! Makes text from users safe to print on a terminal.

/// Escapes everything in `text` that a terminal would interpret, or that changes the direction in which text is read, as `\xNN` or `\u{N}`.
pub fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '\0'..='\x1f' | '\x7f' => plain.push_str(&format!("\\x{:02x}", u32::from(letter))),
            _ if is_interpreted(letter) => plain.extend(letter.escape_unicode()),
            _ => plain.push(letter),
        }
    }
    plain
}

/// Whether the character controls a terminal, ends a line or changes the direction of text.
pub fn is_interpreted(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::plain;

    #[test]
    fn terminals_are_told_nothing() {
        assert_eq!(plain("grün /a\\b 東京"), "grün /a\\b 東京");
        assert_eq!(plain("\x1b]0;x\x07\r\n\t\x7f"), "\\x1b]0;x\\x07\\x0d\\x0a\\x09\\x7f");
        assert_eq!(plain("\u{9b}2J \u{202e}txt"), "\\u{9b}2J \\u{202e}txt");
        assert_eq!(plain(&plain("\x1b")), plain("\x1b"));
    }
}
