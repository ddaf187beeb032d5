//! How fast a store fills up, from one sample a minute.
//!
//! Free space goes up and down with compactions, and jumps when somebody copies a file. So the recent past is cut into four periods, each
//! counts with its highest sample, and the rate is the smallest fall from one to the next. That is done for periods of several lengths,
//! to notice both a runaway client and slow growth. Replicas that move do not count as growth.

use std::collections::VecDeque;

const SAMPLE_MS: u64 = 60_000;
const PERIODS: usize = 4;
/// The length of a period, and how far ahead it allows to look, in minutes. A few busy minutes say nothing about next week.
const SCALES: [(usize, u64); 4] = [(1, 60), (10, 12 * 60), (60, 3 * 24 * 60), (6 * 60, 7 * 24 * 60)];
const SAMPLES_MAX: usize = PERIODS * SCALES[SCALES.len() - 1].0;

/// The available bytes of a store over the last day.
#[derive(Clone, Debug, Default)]
pub struct SpaceTrend {
    /// What would have been available if no replica had moved, the newest first.
    samples: VecDeque<i64>,
    next_ms: u64,
    /// Bytes of the replicas that have arrived, less those that have left.
    pub(super) moved_in_bytes: i64,
}

/// When a store will be full if it keeps growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceForecast {
    /// The time until then.
    pub minutes: u64,
    pub bytes_per_hour: u64,
}

impl SpaceTrend {
    /// Takes a sample if one is due.
    pub(crate) fn sample(&mut self, available_bytes: u64, now_ms: u64) {
        if now_ms < self.next_ms {
            return;
        }
        if now_ms >= self.next_ms + SAMPLE_MS {
            // Samples have to be evenly spaced.
            self.samples.clear();
            self.next_ms = now_ms;
        }
        self.next_ms += SAMPLE_MS;
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_front(self.moved_in_bytes.saturating_add_unsigned(available_bytes));
    }

    /// When `available_bytes` will be used up; `None` if that is not in sight.
    pub fn forecast(&self, available_bytes: u64) -> Option<SpaceForecast> {
        let mut scales = SCALES.into_iter().filter(|(length, _)| PERIODS * length <= self.samples.len());
        scales.find_map(|(length, minutes_max)| {
            let highest = |period: usize| self.samples.range(period * length..(period + 1) * length).max().copied();
            let mut levels: Vec<i64> = (0..PERIODS).filter_map(highest).collect();
            // Space that has just been freed ends the warning at once.
            levels[0] = levels[0].max(self.moved_in_bytes.saturating_add_unsigned(available_bytes));
            let fall = levels.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).min()?;
            let bytes_per_hour = u64::try_from(fall).ok()?.saturating_mul(60) / length as u64;
            let minutes = available_bytes.saturating_mul(60).checked_div(bytes_per_hour)?;
            (minutes <= minutes_max).then_some(SpaceForecast { minutes, bytes_per_hour })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60;

    /// The minutes left after `minutes`, in each of which this much was `available`.
    fn left(minutes: u64, available: impl Fn(u64) -> u64) -> Option<u64> {
        let mut trend = SpaceTrend::default();
        (0..=minutes).for_each(|minute| trend.sample(available(minute), minute * SAMPLE_MS));
        assert!(trend.samples.len() <= SAMPLES_MAX);
        trend.forecast(available(minutes)).map(|forecast| forecast.minutes)
    }

    #[test]
    fn the_longer_growth_lasts_the_further_ahead_it_is_reported() {
        assert_eq!(left(2, |minute| 50 - minute), None);
        assert_eq!(left(3, |minute| 50 - minute), Some(47));
        assert_eq!(left(60, |minute| 5 * DAY - minute), None);
        assert_eq!(left(DAY, |minute| 5 * DAY - minute), Some(4 * DAY));
        assert_eq!(left(2 * DAY, |minute| 30 * DAY - minute), None);
    }

    #[test]
    fn freed_space_counts_before_the_next_sample() {
        let mut trend = SpaceTrend::default();
        (0..4).for_each(|minute| trend.sample(10 - minute, minute * SAMPLE_MS));
        assert!(trend.forecast(7).is_some() && trend.forecast(20).is_none());
    }

    #[test]
    fn jumps_and_compactions_are_no_growth_and_hide_none() {
        assert_eq!(left(DAY, |minute| if minute < DAY - 2 { 9_000 } else { 100 }), None);
        assert_eq!(left(DAY, |minute| 1_000 - minute % 3 * 300), None);
        assert_eq!(left(DAY, |minute| 4 * DAY - minute - minute % 3 * 300), Some(3 * DAY));
    }
}
