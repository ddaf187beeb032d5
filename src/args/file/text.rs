//! Decodes the bytes of a config file. Editors on Windows start a file with a byte order mark, or write UTF-16.

/// Decodes UTF-8, or the encoding that the byte order mark names.
///
/// # Errors
/// The first line that is not text.
pub fn decode(bytes: &[u8]) -> Result<String, usize> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (text, _, true) => Err(1 + text.split('\n').take_while(|line| !line.contains('\u{fffd}')).count()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_editors_are_no_text() {
        let text = "name: n\u{e4}\n";
        let utf16: Vec<u16> = text.encode_utf16().collect();
        let little = [0xff, 0xfe].into_iter().chain(utf16.iter().flat_map(|unit| unit.to_le_bytes())).collect();
        let big = [0xfe, 0xff].into_iter().chain(utf16.iter().flat_map(|unit| unit.to_be_bytes())).collect();
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), little, big] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"a: b\nname: n\xe4\n"), Err(2));
    }
}
