//! The load of the regions over time, so that administrators can see which keys are hot, and since when.
//!
//! - A sample is taken each minute. It divides all keys into spans of regions with about the same share of the total load: a hot region has
//!   a span of its own, and many quiet ones share one. So a sample is small, however many regions there are.
//! - After two hours, only the busiest sample of every ten minutes is kept, for a day.
//!
//! Deliberately absent: anything on disk. A new leader starts without samples.

use std::collections::VecDeque;

use braid_control::pb::{HeatSample, HeatSpan};
use braid_planner::{RegionMap, ReportedLoad};
use braid_proto::key::KeyRange;
use bytes::Bytes;

/// Time between two samples.
const PAUSE_MS: u64 = 60_000;
/// How many recent samples are kept, which is all of them.
const RECENT_MAX: usize = 120;
/// Of the older samples, one is kept for each period of this length.
const OLD_MS: u64 = 600_000;
/// How many older samples are kept.
const OLD_MAX: usize = 132;
/// The total load is divided into this many shares. A sample has at most twice as many spans, plus one.
const SHARES: u64 = 64;
/// Longer keys are truncated to this length.
const KEY_BYTES_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct HeatmapHistory {
    recent: VecDeque<HeatmapSample>,
    old: VecDeque<HeatmapSample>,
}

#[derive(Debug)]
struct HeatmapSample {
    at_ms: u64,
    /// The total load, as [`weight`] measures it.
    weight: u64,
    spans: Vec<HeatSpan>,
}

impl HeatmapHistory {
    /// Takes a sample of `map`, if it is time for one.
    pub fn maybe_sample(&mut self, map: &RegionMap, now_ms: u64) {
        if self.recent.back().is_some_and(|last| now_ms < last.at_ms + PAUSE_MS) || map.regions().len() == 0 {
            return;
        }
        self.add(&loads(map), now_ms);
    }

    /// Adds a sample of these regions, which are in key order.
    fn add(&mut self, regions: &[(&Bytes, ReportedLoad)], at_ms: u64) {
        let weight = all(regions);
        self.recent.push_back(HeatmapSample { at_ms, weight, spans: spans(regions, weight) });
        if self.recent.len() <= RECENT_MAX {
            return;
        }
        let Some(sample) = self.recent.pop_front() else { return };
        match self.old.back_mut() {
            Some(last) if last.at_ms / OLD_MS == sample.at_ms / OLD_MS => {
                if sample.weight > last.weight {
                    *last = sample;
                }
            }
            _ => self.old.push_back(sample),
        }
        if self.old.len() > OLD_MAX {
            self.old.pop_front();
        }
    }

    /// All samples, oldest first, followed by a new one of `map`.
    pub fn samples(&self, map: &RegionMap, now_ms: u64) -> Vec<HeatSample> {
        let (now, mut samples) = (loads(map), self.kept(now_ms));
        samples.push(HeatSample { seconds_ago: 0, spans: spans(&now, all(&now)) });
        samples
    }

    fn kept(&self, now_ms: u64) -> Vec<HeatSample> {
        let samples = self.old.iter().chain(&self.recent);
        let samples = samples.map(|sample| HeatSample {
            seconds_ago: now_ms.saturating_sub(sample.at_ms) / 1_000,
            spans: sample.spans.clone(),
        });
        samples.collect()
    }
}

/// The load of each region, in key order.
fn loads(map: &RegionMap) -> Vec<(&Bytes, ReportedLoad)> {
    map.overlapping(&KeyRange::default()).map(|region| (&region.reported.region.start, region.reported.load)).collect()
}

fn all(regions: &[(&Bytes, ReportedLoad)]) -> u64 {
    regions.iter().map(|(_, load)| weight(*load)).sum()
}

/// The load of a region as one number: an operation counts as much as a kilobyte written.
fn weight(load: ReportedLoad) -> u64 {
    load.ops + load.written / 1_024
}

fn spans(regions: &[(&Bytes, ReportedLoad)], all: u64) -> Vec<HeatSpan> {
    let share = (all / SHARES).max(1);
    let mut spans: Vec<HeatSpan> = Vec::new();
    // The load of the last span.
    let mut filled = share;
    for (start, load) in regions {
        let weight = weight(*load);
        match spans.last_mut().filter(|_| filled < share && weight < share) {
            Some(last) => {
                last.regions += 1;
                last.ops_per_second += load.ops;
                last.written_per_second += load.written;
                filled += weight;
            }
            None => {
                let start = Bytes::copy_from_slice(&start[..start.len().min(KEY_BYTES_MAX)]);
                spans.push(HeatSpan { start, regions: 1, ops_per_second: load.ops, written_per_second: load.written });
                filled = weight;
            }
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(count: u32) -> Vec<Bytes> {
        (0..count).map(|number| Bytes::from(format!("{number:08}"))).collect()
    }

    fn load(ops: u64) -> ReportedLoad {
        ReportedLoad { ops, written: 0 }
    }

    #[test]
    fn a_hot_region_stands_out_among_ten_thousand() {
        let keys = keys(10_000);
        let regions: Vec<_> = keys.iter().map(|key| (key, load(if *key == keys[7_000] { 5_000 } else { 1 }))).collect();
        let mut heat = HeatmapHistory::default();
        heat.add(&regions, 0);
        let spans = &heat.kept(9_000)[0].spans;
        assert!(spans.len() <= 2 * SHARES as usize + 1, "{}", spans.len());
        assert_eq!(spans.iter().map(|span| span.regions).sum::<u32>(), 10_000);
        let hot = spans.iter().find(|span| span.start == keys[7_000]).expect("it has a span of its own");
        assert_eq!((hot.regions, hot.ops_per_second), (1, 5_000));
    }

    #[test]
    fn a_day_is_kept_and_the_busiest_minutes_of_it() {
        let keys = keys(1);
        let mut heat = HeatmapHistory::default();
        for minute in 0..3 * 24 * 60 {
            heat.add(&[(&keys[0], load(if minute % 100 == 7 { 900 } else { 1 }))], minute * PAUSE_MS);
        }
        let samples = heat.kept(3 * 24 * 60 * PAUSE_MS);
        assert_eq!(samples.len(), RECENT_MAX + OLD_MAX);
        assert!((23 * 3_600..25 * 3_600).contains(&samples[0].seconds_ago), "{}", samples[0].seconds_ago);
        // One minute in a hundred is busy.
        let busy = samples.iter().filter(|sample| sample.spans[0].ops_per_second == 900).count();
        assert!((13..=15).contains(&busy), "{busy}");
    }

    #[test]
    fn nothing_done_anywhere_is_one_span() {
        let keys = keys(50);
        let regions: Vec<_> = keys.iter().map(|key| (key, load(0))).collect();
        assert_eq!(spans(&regions, 0).len(), 1);
    }
}
