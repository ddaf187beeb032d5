//! The newest log lines of the process, for `braid admin bundle`. They are kept without keys, values and secrets.
//!
//! Lines are built from the fields of events, because in a formatted line quotes no longer mark users' data. Levels below `info` are left
//! out: they show whole messages. So are audit records, which name users and keys.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::time::Instant;

use braid_admin::redact::{self, HIDDEN};
use braid_admin::table::plain;
use braid_control::audit;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::layer::{Context, Layer};

use super::repeats::RepeatSuppressor;

/// Older lines are dropped.
const BYTES_MAX: usize = 512 << 10;
/// Longer fields are cut.
const FIELD_CHARS_MAX: usize = 1_000;
/// Fields with one of these words in their name are hidden, whatever they look like.
const HIDDEN_FIELDS: [&str; 6] = ["key", "range", "prefix", "value", "password", "token"];

/// The newest lines. Clones share them.
#[derive(Clone)]
pub struct RecentLog {
    secrets: Arc<[String]>,
    lines: Arc<Mutex<RecentLineBuffer>>,
}

#[derive(Default)]
struct RecentLineBuffer {
    /// Keeps one repeated line from pushing out all others.
    repeats: RepeatSuppressor,
    kept: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl RecentLog {
    /// A log in which `secrets` never appear.
    pub fn new(secrets: &[String]) -> Self {
        Self { secrets: secrets.into(), lines: Arc::default() }
    }

    /// The newest lines that fit into `bytes_max`, the oldest first.
    pub fn newest(&self, bytes_max: usize) -> String {
        let mut lines = self.lines.lock();
        lines.sum_up();
        let (mut left, mut text) = (lines.bytes, String::new());
        for line in &lines.kept {
            if left <= bytes_max {
                text.push_str(&String::from_utf8_lossy(line));
            }
            left -= line.len();
        }
        text
    }

    /// Adds a line from `place` in the code. `text` must be free of users' data.
    pub(super) fn add(&self, place: &'static str, level: Level, text: &str) {
        let mut line = String::new();
        // Writing to a String cannot fail.
        _ = SystemTime.format_time(&mut Writer::new(&mut line));
        _ = writeln!(line, " {level:>5} {}", plain(text));
        let mut lines = self.lines.lock();
        lines.sum_up();
        if let Some(line) = lines.repeats.on_line(place, line.into_bytes(), Instant::now()) {
            lines.push(line);
        }
    }
}

impl RecentLineBuffer {
    fn sum_up(&mut self) {
        for line in self.repeats.sum_up(Instant::now()) {
            self.push(line);
        }
    }

    fn push(&mut self, line: Vec<u8>) {
        self.bytes += line.len();
        self.kept.push_back(line);
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.kept.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }
}

impl<S: Subscriber> Layer<S> for RecentLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let about = event.metadata();
        if *about.level() <= Level::INFO && about.target() != audit::LOG_TARGET {
            let mut fields = RedactedFields { secrets: &self.secrets, text: format!("{}:", about.target()) };
            event.record(&mut fields);
            self.add(about.name(), *about.level(), &fields.text);
        }
    }
}

struct RedactedFields<'a> {
    secrets: &'a [String],
    text: String,
}

impl Visit for RedactedFields<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.text.push(' ');
        if field.name() != "message" {
            self.text.extend([field.name(), "="]);
        }
        let value = match field.name().split('_').any(|word| HIDDEN_FIELDS.contains(&word)) {
            true => HIDDEN.to_owned(),
            false => self.secrets.iter().fold(value.to_owned(), |value, secret| redact::secret(&value, secret)),
        };
        self.text.extend(redact::data(&value).chars().take(FIELD_CHARS_MAX));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn lines_are_kept_without_data_and_secrets() {
        let log = RecentLog::new(&["sesame".to_owned()]);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(log.clone()), || {
            tracing::debug!("a whole message");
            tracing::info!(target: audit::LOG_TARGET, "an audit record");
            tracing::warn!(target: "braid", store = 3, why = "no\nroom", key = "a", row = ?[1, 2], "sesame has {:?}", "b");
        });
        let text = log.newest(BYTES_MAX);
        let expected = " WARN braid: (hidden) has (hidden) store=3 why=no\\x0aroom key=(hidden) row=(hidden)\n";
        assert_eq!(text.split_once(' ').unwrap().1, expected);
    }

    #[test]
    fn the_oldest_lines_are_dropped() {
        let log = RecentLog::new(&[]);
        (0..100_000).for_each(|number| log.lines.lock().push(format!("{number:07}\n").into_bytes()));
        assert_eq!(log.newest(usize::MAX).len(), BYTES_MAX);
        assert_eq!(log.newest(23), "0099998\n0099999\n");
    }
}
