//! Progress of long commands, on stderr: a bar on a terminal, and otherwise a plain line every few seconds. Both show the rate, and the
//! time left if the total is known. A bar disappears when it is dropped.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use braid_world::world;
use indicatif::{
    BinaryBytes, HumanCount, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle, TermLike,
};

/// Time before the first plain line, and between two.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// A bar is redrawn at this interval even if nothing advances, so that a stall shows.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Counts what `label` names, such as "comparing keys". A message of the bar is shown at the end.
pub fn items(label: &str, total: Option<u64>) -> ProgressBar {
    start(label, total, counting(|count| HumanCount(count).to_string()), draw_target(LINE_INTERVAL))
}

/// The same for bytes.
pub fn bytes(label: &str, total: Option<u64>) -> ProgressBar {
    start(label, total, counting(|count| BinaryBytes(count).to_string()), draw_target(LINE_INTERVAL))
}

/// For work that cannot be counted: shows the time so far.
pub fn waiting(label: &str) -> ProgressBar {
    start(label, None, style("{prefix}: {elapsed} {msg}"), draw_target(LINE_INTERVAL))
}

/// The terminal, or else a plain line per `interval`.
pub fn draw_target(interval: Duration) -> ProgressDrawTarget {
    let terminal = ProgressDrawTarget::stderr();
    match terminal.is_hidden() {
        true => {
            ProgressDrawTarget::term_like_with_hz(Box::new(LogLineTarget::new(interval, Box::new(io::stderr()))), 2)
        }
        false => terminal,
    }
}

/// A style from a constant template, in which `[{bar:20}] ` is left out without a terminal.
pub fn style(template: &str) -> ProgressStyle {
    let template = if io::stderr().is_terminal() { template.to_owned() } else { template.replace("[{bar:20}] ", "") };
    ProgressStyle::with_template(&template).expect("a valid template").progress_chars("=> ")
}

fn start(label: &str, total: Option<u64>, style: ProgressStyle, target: ProgressDrawTarget) -> ProgressBar {
    // A bar has a thread of its own.
    if world::is_simulated() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(total, target).with_style(style).with_prefix(label.to_owned());
    bar.enable_steady_tick(TICK_INTERVAL);
    bar
}

fn counting(unit: fn(u64) -> String) -> ProgressStyle {
    style("{prefix}: [{bar:20}] {status} {msg}").with_key(
        "status",
        move |state: &ProgressState, out: &mut dyn fmt::Write| {
            _ = out.write_str(&status(unit, state.pos(), state.len(), state.elapsed()));
        },
    )
}

/// The rate is the average since the start, so a resumed command counts only what was left.
fn status(unit: fn(u64) -> String, done: u64, total: Option<u64>, elapsed: Duration) -> String {
    let rate = done as f64 / elapsed.as_secs_f64().max(0.001);
    let shown =
        if rate < 10.0 { format!("{}/min", unit((rate * 60.0) as u64)) } else { format!("{}/s", unit(rate as u64)) };
    // An estimated total may be too low.
    let Some(total) = total.filter(|total| *total >= done) else { return format!("{}, {shown}", unit(done)) };
    let left = Duration::try_from_secs_f64((total - done) as f64 / rate);
    let left = left.map(|left| format!(", {} left", HumanDuration(left))).unwrap_or_default();
    format!("{} of {}, {shown}{left}", unit(done), unit(total))
}

/// Receives the terminal output and passes on what belongs in a log: one line per interval, without cursor movements.
struct LogLineTarget {
    every: Duration,
    state: Mutex<LogLineState>,
}

struct LogLineState {
    /// The output since the last flush.
    drawn: String,
    last: Instant,
    out: Box<dyn Write + Send>,
}

impl LogLineTarget {
    fn new(every: Duration, out: Box<dyn Write + Send>) -> Self {
        Self { every, state: Mutex::new(LogLineState { drawn: String::new(), last: Instant::now(), out }) }
    }

    fn with(&self, action: impl FnOnce(&mut LogLineState) -> io::Result<()>) -> io::Result<()> {
        action(&mut self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner))
    }
}

impl fmt::Debug for LogLineTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogLineTarget").field("every", &self.every).finish_non_exhaustive()
    }
}

impl TermLike for LogLineTarget {
    fn width(&self) -> u16 {
        100
    }

    fn move_cursor_up(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_down(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_right(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_left(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(text)
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.with(|state| {
            state.drawn.push_str(text);
            Ok(())
        })
    }

    fn clear_line(&self) -> io::Result<()> {
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        let every = self.every;
        self.with(|state| {
            let line = std::mem::take(&mut state.drawn);
            let line = line.trim();
            if line.is_empty() || state.last.elapsed() < every {
                return Ok(());
            }
            state.last = Instant::now();
            writeln!(state.out, "{line}")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn drawn(every: Duration) -> String {
        let log = Log::default();
        let target = ProgressDrawTarget::term_like(Box::new(LogLineTarget::new(every, Box::new(log.clone()))));
        let style = ProgressStyle::with_template("{msg} {pos}/{len}").unwrap();
        let bar = ProgressBar::with_draw_target(Some(3), target).with_style(style).with_message("loading");
        bar.tick();
        bar.set_position(2);
        bar.tick();
        bar.finish_and_clear();
        let bytes = log.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn status_has_the_rate_and_the_time_left() {
        let after_10_s = |done, total| status(|count| count.to_string(), done, total, Duration::from_secs(10));
        assert_eq!(after_10_s(200, Some(1_000)), "200 of 1000, 20/s, 40 seconds left");
        assert_eq!(after_10_s(1, Some(61)), "1 of 61, 6/min, 10 minutes left");
        assert_eq!(after_10_s(0, Some(5)), "0 of 5, 0/min");
        assert_eq!([after_10_s(200, None), after_10_s(200, Some(100))], ["200, 20/s"; 2]);
    }

    #[test]
    fn a_stalled_command_keeps_printing_lines() {
        let (reader, writer) = io::pipe().unwrap();
        let target = ProgressDrawTarget::term_like(Box::new(LogLineTarget::new(Duration::ZERO, Box::new(writer))));
        let _bar = start("copying", Some(5), counting(|count| count.to_string()), target);
        for line in io::BufRead::lines(io::BufReader::new(reader)).take(2).map(Result::unwrap) {
            assert!(line.starts_with("copying: ") && line.ends_with("0 of 5, 0/min"), "{line}");
        }
    }

    #[test]
    fn a_log_gets_plain_lines() {
        let text = drawn(Duration::ZERO);
        assert!(text.lines().any(|line| line == "loading 2/3"), "{text:?}");
        assert!(!text.contains(['\r', '\u{1b}']), "{text:?}");
    }

    #[test]
    fn lines_are_not_written_more_often_than_they_should() {
        assert_eq!(drawn(Duration::from_secs(3_600)), "");
    }
}
