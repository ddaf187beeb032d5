//! The size of the terminal.

use std::io::IsTerminal;
use std::os::fd::AsFd;

/// Columns and rows of a terminal that does not report its size.
const USUAL: (usize, usize) = (80, 24);
/// Smaller widths are taken for mistakes.
const LEAST: usize = 40;

/// The width for lines on `output`: `COLUMNS` if set, otherwise the terminal's width. `None` if this is not a terminal, because programs
/// want one row per line.
pub fn columns(output: impl IsTerminal + AsFd) -> Option<usize> {
    if cfg!(test) {
        // Tests must not depend on the terminal that they run in.
        return None;
    }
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
