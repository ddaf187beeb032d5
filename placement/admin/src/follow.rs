//! Follows a long-running task until it ends or times out.
//!
//! Placement has to be polled. A query that gets no answer, because a leader is being elected or a proxy restarts, is repeated, at another
//! endpoint if necessary.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use braid_command::client::Denied;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::MissedTickBehavior;

use super::connection::Connection;
use super::table::{columns, wrap};
use crate::args::types::Output;

/// Pause between two queries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lines of output without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// Resolution of the progress bar.
const STEPS: u64 = 1_000;
/// Tasks that end sooner show no bar, because it would only flicker.
const BAR_DELAY: Duration = Duration::from_millis(1_500);
/// Maximum lines of text under the bar. The final result is always shown in full.
const TEXT_LINES_MAX: usize = 5;

/// The result of one query.
pub enum TaskState<T> {
    /// The task is still running.
    Running {
        /// The share that is done, 0 to 1.
        share: f64,
        /// The current state, and what the task is waiting for.
        said: String,
    },
    /// The task has ended with this result.
    Ended(T),
}

/// Follows `what` by calling `poll`, which fails only if it cannot query the cluster.
pub async fn follow<T>(
    connection: &mut Connection,
    output: Output,
    time_limit: Duration,
    what: &str,
    mut poll: impl AsyncFnMut(&mut Connection) -> Result<TaskState<T>>,
) -> Result<T> {
    let (begun, mut progress) = (Instant::now(), Progress::new(output));
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let last = match poll(connection).await {
            Ok(TaskState::Ended(end)) => {
                progress.clear();
                return Ok(end);
            }
            Ok(TaskState::Running { share, said }) => {
                progress.show(Some(share), &said);
                said
            }
            Err(error) if error.is::<Denied>() => {
                progress.clear();
                return Err(error);
            }
            Err(error) => {
                let said = format!("{error:#}");
                progress.show(None, &said);
                // If nothing can be dialled, the next query reports why.
                _ = connection.reopen();
                said
            }
        };
        if begun.elapsed() >= time_limit {
            progress.clear();
            bail!("{what} has not finished after {} s: {last}", time_limit.as_secs());
        }
    }
}

/// Shows progress, on stderr only: stdout is for the result.
enum Progress {
    Bar {
        bar: ProgressBar,
        begun: Instant,
    },
    Lines(Lines),
    /// For programs, which want only the result.
    Silent,
}

impl Progress {
    fn new(output: Output) -> Self {
        match output {
            Output::Json => Self::Silent,
            Output::Table if io::stderr().is_terminal() => {
                let style = ProgressStyle::with_template("{percent:>3} % [{bar:30}] {elapsed}\n{msg}");
                let style = style.expect("the template is right").progress_chars("=> ");
                let bar = ProgressBar::with_draw_target(Some(STEPS), ProgressDrawTarget::stderr());
                Self::Bar { bar: bar.with_style(style), begun: Instant::now() }
            }
            Output::Table => Self::Lines(Lines::default()),
        }
    }

    fn show(&mut self, share: Option<f64>, said: &str) {
        match self {
            Self::Bar { begun, .. } if begun.elapsed() < BAR_DELAY => {}
            Self::Bar { bar, .. } => {
                if let Some(share) = share {
                    bar.set_position((share.clamp(0.0, 1.0) * STEPS as f64) as u64);
                }
                bar.set_message(below(said, columns(io::stderr()).unwrap_or(usize::MAX)));
            }
            Self::Lines(lines) => {
                if let Some(line) = lines.next(share, said, Instant::now()) {
                    // A closed stderr must not end the task.
                    _ = writeln!(io::stderr(), "{line}");
                }
            }
            Self::Silent => {}
        }
    }

    fn clear(&mut self) {
        if let Self::Bar { bar, .. } = self {
            bar.finish_and_clear();
        }
    }
}

/// The text under the bar, in lines of at most `room` characters.
fn below(said: &str, room: usize) -> String {
    let mut lines = wrap(said, room);
    if lines.len() > TEXT_LINES_MAX {
        lines.truncate(TEXT_LINES_MAX);
        lines[TEXT_LINES_MAX - 1] = "...".to_owned();
    }
    lines.join("\n")
}

/// Prints a line for each new state, at most once per [`LINE_INTERVAL`].
#[derive(Default)]
struct Lines {
    last: Option<(Instant, String)>,
    share: f64,
}

impl Lines {
    fn next(&mut self, share: Option<f64>, said: &str, now: Instant) -> Option<String> {
        self.share = share.unwrap_or(self.share);
        let line = format!("{:>3.0} %  {said}", self.share.clamp(0.0, 1.0) * 100.0);
        if self.last.as_ref().is_some_and(|(at, last)| *last == line || now.duration_since(*at) < LINE_INTERVAL) {
            return None;
        }
        self.last = Some((now, line.clone()));
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_waited_for_stands_below_the_bar() {
        assert_eq!(below("r5 rests for 9 s, because one failed", 20), "r5 rests for 9 s,\nbecause one failed");
        assert_eq!(below("1 2 3 4 5 6", 1), "1\n2\n3\n4\n...");
    }

    #[test]
    fn lines_say_what_is_new_and_not_too_often() {
        let (mut lines, begun) = (Lines::default(), Instant::now());
        let mut at = |millis, share, said: &str| lines.next(share, said, begun + Duration::from_millis(millis));
        assert_eq!(at(0, Some(0.0), "a").as_deref(), Some("  0 %  a"));
        assert_eq!(at(500, Some(0.1), "b"), None, "too soon");
        assert_eq!(at(2_000, Some(0.255), "b").as_deref(), Some(" 26 %  b"));
        assert_eq!(at(60_000, Some(0.255), "b"), None, "nothing new");
        assert_eq!(at(61_000, None, "no answer").as_deref(), Some(" 26 %  no answer"));
        assert_eq!(at(64_000, Some(7.0), "c").as_deref(), Some("100 %  c"));
    }
}
