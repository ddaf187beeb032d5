//! Messages for people, beside the output of a command.

use std::io::{self, Write as _};

/// An error and its causes as one line. Many errors include their cause in their own text; it is not repeated.
pub fn with_causes(error: &anyhow::Error) -> String {
    let mut line = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !line.contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    // Callers add their own prefix, and a server's message may already have one.
    line.trim_start_matches("braid: ").to_owned()
}

/// Writes to stderr for people. Errors are ignored.
pub fn print_stderr(text: std::fmt::Arguments<'_>) {
    _ = io::stderr().write_fmt(text);
}
