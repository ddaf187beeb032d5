//! A progress bar on the terminal. If stderr is not a terminal, it prints a plain line from time to time, so that the log of a long run
//! shows progress.

use std::time::Duration;

use braid_command::progress::{draw_target, style};
use indicatif::ProgressBar;

/// Interval between two plain lines.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// A bar over a known number of items, with their rate and the remaining time.
pub fn counting(label: &str, total: u64) -> ProgressBar {
    styled(label, total, "{msg} [{bar:20}] {human_pos}/{human_len} {per_sec:0} {eta} left")
}

/// A bar over a known time, in milliseconds. The caller sets the text after it (`set_prefix`).
pub fn timing(label: &str, total: Duration) -> ProgressBar {
    styled(label, u64::try_from(total.as_millis()).unwrap_or(u64::MAX), "{msg} [{bar:20}] {percent}% {prefix}")
}

fn styled(label: &str, total: u64, template: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(total), draw_target(LINE_EVERY));
    bar.with_style(style(template)).with_message(label.to_owned())
}
