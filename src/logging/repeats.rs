//! Prints repeated lines a few times, then only counts them. Pure: takes lines and times, returns lines.
//!
//! Time is divided into intervals. In each interval, the same text is printed a few times, and each place in the code has a limit for all
//! its lines, because texts may differ only in a number. At the end of the interval, the last suppressed line is printed with the number of
//! suppressed lines:
//!
//! ```text
//! 2030-01-01T00:00:10Z  WARN braid::x: waiting for placement error=... repeated=1994
//! ```

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(10);
/// How often the same text is printed in an interval.
const SAME_MAX: u32 = 5;
/// Maximum lines from one place in the code in an interval.
const PLACE_MAX: u32 = 500;
/// Maximum number of different texts that are counted in an interval. Further ones count only towards their place.
const TEXTS_MAX: usize = 256;

/// Stores one line for each suppressed text, so its memory is bounded.
#[derive(Default)]
pub struct RepeatSuppressor {
    /// End of the current interval. `None` if nothing was logged since the last one.
    end: Option<Instant>,
    /// Keyed by place and hash of the text.
    texts: HashMap<(&'static str, u64), RepeatCount>,
    places: HashMap<&'static str, RepeatCount>,
    has_left_out: bool,
}

#[derive(Default)]
struct RepeatCount {
    passed: u32,
    left_out: u32,
    /// The last suppressed line.
    last: Vec<u8>,
}

impl RepeatSuppressor {
    /// Takes a line from `place`, and returns it if it is to be printed.
    pub fn on_line(&mut self, place: &'static str, line: Vec<u8>, now: Instant) -> Option<Vec<u8>> {
        self.end.get_or_insert(now + INTERVAL);
        let text = (place, hash(text(&line)));
        let line = match self.texts.len() < TEXTS_MAX || self.texts.contains_key(&text) {
            true => self.texts.entry(text).or_default().on_line(line, SAME_MAX),
            false => Some(line),
        };
        let passed = line.and_then(|line| self.places.entry(place).or_default().on_line(line, PLACE_MAX));
        self.has_left_out |= passed.is_none();
        passed
    }

    /// When [`Self::sum_up`] will have something to report, if anything.
    pub fn until(&self) -> Option<Instant> {
        self.end.filter(|_| self.has_left_out)
    }

    /// If the interval is over, ends it and returns lines that report what was suppressed.
    pub fn sum_up(&mut self, now: Instant) -> Vec<Vec<u8>> {
        if self.end.is_none_or(|end| now < end) {
            return Vec::new();
        }
        let ended = std::mem::take(self);
        let texts = ended.texts.into_values().filter_map(|heard| heard.sum_up("repeated"));
        let places = ended.places.into_values().filter_map(|heard| heard.sum_up("similar"));
        let mut lines: Vec<Vec<u8>> = texts.chain(places).collect();
        // Lines start with their time.
        lines.sort_unstable();
        lines
    }
}

impl RepeatCount {
    fn on_line(&mut self, line: Vec<u8>, most: u32) -> Option<Vec<u8>> {
        if self.passed < most {
            self.passed += 1;
            return Some(line);
        }
        self.left_out += 1;
        self.last = line;
        None
    }

    /// The last suppressed line, with the number of suppressed lines as an additional field.
    fn sum_up(mut self, field: &str) -> Option<Vec<u8>> {
        let count = Some(self.left_out).filter(|count| *count > 0)?;
        let (end, more) = match is_json(&self.last) {
            true => ("}\n", format!(",\"{field}\":{count}")),
            false => ("\n", format!(" {field}={count}")),
        };
        self.last.truncate(self.last.len().saturating_sub(end.len()));
        self.last.extend([more.as_bytes(), end.as_bytes()].concat());
        Some(self.last)
    }
}

/// A line without its time, which comes first.
fn text(line: &[u8]) -> &[u8] {
    let end = if is_json(line) { b',' } else { b' ' };
    let time = line.iter().position(|byte| *byte == end).unwrap_or(0);
    &line[time..]
}

fn is_json(line: &[u8]) -> bool {
    line.starts_with(b"{")
}

fn hash(text: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is printed of `lines`, all logged at the same moment, and what is printed at the end of the interval.
    fn printed(lines: impl IntoIterator<Item = (&'static str, String)>) -> (usize, Vec<String>) {
        let (mut repeats, now) = (RepeatSuppressor::default(), Instant::now());
        let count =
            lines.into_iter().filter_map(|(place, line)| repeats.on_line(place, line.into_bytes(), now)).count();
        let end = now + INTERVAL;
        assert!(repeats.sum_up(end - Duration::from_millis(1)).is_empty(), "not before its end");
        assert!(repeats.until().is_none_or(|until| until == end));
        let sums = repeats.sum_up(end).into_iter().map(|line| String::from_utf8(line).expect("text"));
        let sums = sums.collect();
        assert!(repeats.texts.is_empty() && repeats.until().is_none(), "the next stretch begins anew");
        (count, sums)
    }

    #[test]
    fn a_text_is_said_a_few_times_and_then_counted() {
        let same = (0..2_000).map(|at| ("a", format!("{at:04} WARN x: waiting error=\"no\"\n")));
        let other = [("b", "2000 INFO y: once\n".to_owned())];
        let (count, sums) = printed(same.chain(other));
        assert_eq!(count, SAME_MAX as usize + 1);
        assert_eq!(sums, ["1999 WARN x: waiting error=\"no\" repeated=1995\n"]);
    }

    #[test]
    fn json_stays_json() {
        let same = (0..8).map(|at| ("a", format!("{{\"timestamp\":\"{at}\",\"level\":\"WARN\",\"n\":{{}}}}\n")));
        let (_, sums) = printed(same);
        assert_eq!(sums, ["{\"timestamp\":\"7\",\"level\":\"WARN\",\"n\":{},\"repeated\":3}\n"]);
    }

    #[test]
    fn texts_that_differ_in_a_number_have_a_bound_too_and_so_has_memory() {
        let similar = (0..20_000).map(|at| ("a", format!("{at:05} WARN x: request {at} failed\n")));
        let (count, sums) = printed(similar);
        assert_eq!(count, PLACE_MAX as usize);
        assert_eq!(sums, ["19999 WARN x: request 19999 failed similar=19500\n"]);
    }
}
