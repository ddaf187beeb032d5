//! Text on the terminal, or in a pipe.

use std::io::{self, IsTerminal, Write as _};
use std::os::fd::AsFd;

use anyhow::{Context as _, Result};
pub use textwrap::core::display_width;
use textwrap::{Options, WordSplitter};

/// Columns and rows of a terminal that does not report its size.
const USUAL: (usize, usize) = (80, 24);
/// Smaller widths are taken for mistakes.
const LEAST: usize = 40;

/// The width for lines on `output`: `COLUMNS` if set, otherwise the terminal's width. `None` if this is not a terminal, because programs
/// want one row per line.
pub fn columns(output: impl IsTerminal + AsFd) -> Option<usize> {
    let said = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let columns = said.or_else(|| output.is_terminal().then(|| size_of(&output).0))?;
    Some(columns.max(LEAST))
}

/// Columns and rows of a terminal.
pub fn size_of(terminal: impl AsFd) -> (usize, usize) {
    let said = rustix::termios::tcgetwinsize(terminal).map_or((0, 0), |size| (size.ws_col.into(), size.ws_row.into()));
    let or = |said, usual| if said > 0 { said } else { usual };
    (or(said.0, USUAL.0), or(said.1, USUAL.1))
}

/// Writes `text` to stdout. Use it for whatever the command was run for: if the disk is full, the command has failed.
pub fn write(text: &str) -> Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        // The reader (`head`, `grep -q`) has what it needs.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other.context("writing the output"),
    }
}

/// Wraps `text` into lines of at most `width` columns, at spaces, or inside words that are longer than a line.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let options = Options::new(width).word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(text, options).into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::wrap;

    #[test]
    fn texts_are_broken_at_spaces_if_they_can() {
        assert_eq!(wrap("s3 is down, start it", 11), ["s3 is down,", "start it"]);
        assert_eq!(wrap("/registry/pods/a is held", 9), ["/registry", "/pods/a", "is held"]);
        assert_eq!(wrap("key /registry/pods", 9), ["key", "/registry", "/pods"]);
        assert_eq!(wrap("", 9), [""]);
        assert_eq!(wrap("grün und weiß", 8), ["grün und", "weiß"], "characters count, not bytes");
        assert_eq!(wrap("東京 大阪", 8), ["東京", "大阪"], "a wide character takes two columns");
        assert_eq!(wrap("use --no-hash", 10), ["use", "--no-hash"]);
    }
}
