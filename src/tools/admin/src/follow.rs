//! Follows a long-running task until it ends, stalls or times out.
//!
//! Placement has to be polled. A query that gets no answer, because a leader is being elected or a proxy restarts, is repeated, at another
//! endpoint if necessary.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use braid_command::client::{AuthDeniedError, VersionError};
use indicatif::{HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::MissedTickBehavior;

use super::connection::AdminSession;
use super::table::{columns, wrap};
use crate::args::types::OutputFormat;
use crate::operator;

/// How long a task without a timeout may make no progress. It may have to wait until an unresponsive store counts as down.
const STALL_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Pause between two queries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lines of output without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// An unchanged line is repeated after this time. Estimates start after it too.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Resolution of the progress bar.
const STEPS: u64 = 1_000;
/// Tasks that end sooner show no bar, because it would only flicker.
const BAR_DELAY: Duration = Duration::from_millis(1_500);
/// Maximum lines of text under the bar. The final result is always shown in full.
const TEXT_LINES_MAX: usize = 5;

/// The result of one query.
pub enum TaskState<T> {
    Running {
        /// The share that is done, 0 to 1.
        share: f64,
        /// The current state, and what the task is waiting for.
        said: String,
        /// Whether `said` has placement's estimate of the time left. Otherwise the display makes its own.
        has_estimate: bool,
    },
    Ended(T),
}

/// Follows `what` by calling `poll`, which fails only if it cannot query the cluster. Gives up after `timeout` seconds, or
/// without that when the task has stalled.
pub async fn follow<T>(
    connection: &mut AdminSession,
    output: OutputFormat,
    timeout: Option<u64>,
    what: &str,
    mut poll: impl AsyncFnMut(&mut AdminSession) -> Result<TaskState<T>>,
) -> Result<T> {
    let (begun, mut progress) = (tokio::time::Instant::now(), ProgressDisplay::new(output));
    let (mut advanced, mut last_share) = (begun, 0.0);
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let last = match poll(connection).await {
            Ok(TaskState::Ended(end)) => return Ok(end),
            Ok(TaskState::Running { share, said, has_estimate }) => {
                if share > last_share
                    || (timeout.is_none() && advanced.elapsed() > STALL_TIMEOUT / 2 && has_long_copy(connection).await)
                {
                    advanced = tokio::time::Instant::now();
                }
                last_share = share;
                if let ProgressDisplay::Lines(lines) = &mut progress {
                    lines.omits_estimate = has_estimate;
                }
                progress.show(Some(share), &said);
                said
            }
            Err(error) if error.is::<AuthDeniedError>() || error.is::<VersionError>() => return Err(error),
            Err(error) => {
                let said = format!("{error:#}");
                progress.show(None, &said);
                // If nothing can be dialled, the next query reports why.
                _ = connection.reopen();
                said
            }
        };
        match timeout {
            Some(seconds) if begun.elapsed().as_secs() >= seconds => {
                bail!("{what} has not finished after {seconds} s: {last}")
            }
            None if advanced.elapsed() >= STALL_TIMEOUT => bail!("{what} has made no progress for an hour: {last}"),
            _ => {}
        }
    }
}

/// Whether an operator has been running for long. That counts as progress, because operators fail when they stall.
async fn has_long_copy(connection: &mut AdminSession) -> bool {
    let list = operator::list::run(connection, false, None).await;
    list.is_ok_and(|list| list.operators.iter().any(|operator| operator.seconds > STALL_TIMEOUT.as_secs() / 4))
}

/// Shows progress, on stderr only: stdout is for the result.
pub enum ProgressDisplay {
    Bar {
        bar: ProgressBar,
        begun: Instant,
    },
    Lines(ProgressLines),
    /// For programs, which want only the result.
    Silent,
}

impl ProgressDisplay {
    pub fn new(output: OutputFormat) -> Self {
        match output {
            OutputFormat::Json => Self::Silent,
            OutputFormat::Table if io::stderr().is_terminal() => {
                let style = ProgressStyle::with_template("{percent:>3} % [{bar:30}] {elapsed}\n{msg}");
                let style = style.expect("the template is right").progress_chars("=> ");
                let bar = ProgressBar::with_draw_target(Some(STEPS), ProgressDrawTarget::stderr());
                Self::Bar { bar: bar.with_style(style), begun: Instant::now() }
            }
            OutputFormat::Table => Self::Lines(ProgressLines::default()),
        }
    }

    pub fn show(&mut self, share: Option<f64>, said: &str) {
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
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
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

/// Prints a line for each new state, at most once per [`LINE_INTERVAL`], with the rate and the time left.
#[derive(Default)]
pub struct ProgressLines {
    last: Option<(Instant, String)>,
    share: f64,
    /// The first share that was known.
    first: Option<(Instant, f64)>,
    /// The task's own text has an estimate.
    omits_estimate: bool,
}

impl ProgressLines {
    fn next(&mut self, share: Option<f64>, said: &str, now: Instant) -> Option<String> {
        self.share = share.unwrap_or(self.share);
        let line = format!("{:>3.0} %  {said}", self.share.clamp(0.0, 1.0) * 100.0);
        self.first = self.first.or(share.map(|share| (now, share)));
        let interval = |last: &str| if last == line { REPEAT_INTERVAL } else { LINE_INTERVAL };
        if self.last.as_ref().is_some_and(|(at, last)| now.duration_since(*at) < interval(last)) {
            return None;
        }
        self.last = Some((now, line.clone()));
        Some(line + &self.estimate(now).filter(|_| !self.omits_estimate).unwrap_or_default())
    }

    fn estimate(&self, now: Instant) -> Option<String> {
        let (since, first) = self.first.filter(|(since, _)| now - *since >= REPEAT_INTERVAL && self.share < 1.0)?;
        let rate = (self.share - first) / (now - since).as_secs_f64();
        let left = Duration::try_from_secs_f64((1.0 - self.share) / rate).ok()?;
        Some(format!(" ({:.1} %/min, {} left)", rate * 6_000.0, HumanDuration(left)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::types::Url;

    /// Follows a task that needs three hours of progress, and gets `hours`. No server answers.
    async fn outcome(hours: f64, timeout: Option<u64>) -> Result<(), String> {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(silent.local_addr().unwrap().to_string());
        let (mut connection, begun) = (AdminSession::to(&[url], Duration::from_secs(60)), tokio::time::Instant::now());
        let ended = follow(&mut connection, OutputFormat::Json, timeout, "it", async |_: &mut AdminSession| {
            tokio::time::sleep(Duration::from_secs(60)).await;
            let share = hours.min(begun.elapsed().as_secs_f64() / 3_600.0) / 3.0;
            Ok(if share < 1.0 {
                TaskState::Running { share, said: "busy".to_owned(), has_estimate: false }
            } else {
                TaskState::Ended(())
            })
        });
        ended.await.map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stall_or_the_users_timeout_ends_the_wait() {
        assert_eq!(outcome(3.0, None).await, Ok(()));
        assert_eq!(outcome(2.0, None).await.unwrap_err(), "it has made no progress for an hour: busy");
        assert_eq!(outcome(3.0, Some(90)).await.unwrap_err(), "it has not finished after 90 s: busy");
        assert_eq!(outcome(0.0, Some(9_000)).await.unwrap_err(), "it has not finished after 9000 s: busy");
    }

    #[test]
    fn what_is_waited_for_stands_below_the_bar() {
        assert_eq!(below("r5 rests for 9 s, because one failed", 20), "r5 rests for 9 s,\nbecause one failed");
        assert_eq!(below("1 2 3 4 5 6", 1), "1\n2\n3\n4\n...");
    }

    #[test]
    fn lines_say_what_is_new_and_not_too_often() {
        let (mut lines, begun) = (ProgressLines::default(), Instant::now());
        let mut at = |millis, share, said: &str| lines.next(share, said, begun + Duration::from_millis(millis));
        assert_eq!(at(0, Some(0.0), "a").as_deref(), Some("  0 %  a"));
        assert_eq!(at(500, Some(0.1), "b"), None, "too soon");
        assert_eq!(at(2_000, Some(0.255), "b").as_deref(), Some(" 26 %  b"));
        assert_eq!(at(9_000, Some(0.255), "b"), None, "nothing new");
        assert_eq!(at(9_500, None, "no answer").as_deref(), Some(" 26 %  no answer"));
        assert_eq!(at(60_000, None, "no answer").as_deref(), Some(" 26 %  no answer (25.5 %/min, 3 minutes left)"));
        assert_eq!(at(64_000, Some(7.0), "c").as_deref(), Some("100 %  c"));
    }

    #[test]
    fn a_line_has_one_estimate() {
        let (mut lines, begun) = (ProgressLines { omits_estimate: true, ..ProgressLines::default() }, Instant::now());
        lines.next(Some(0.0), "a", begun);
        let line = lines.next(Some(0.5), "about 47 s to go", begun + Duration::from_secs(60));
        assert_eq!(line.as_deref(), Some(" 50 %  about 47 s to go"));
    }
}
