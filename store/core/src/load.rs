//! How busy a region is, and which keys are: decaying rates, and a small sample of recently used keys.
//!
//! The shell counts operations and samples some of their keys ([`LoadRates::stride`], [`KeySample`]) while it serves them. About once a
//! second it adds the counts to [`LoadRates`]. Reported rates lag on purpose ([`rate_to_report`]), so that a region whose load has not
//! changed has nothing to report.

use std::collections::{BTreeSet, VecDeque};

use braid_proto::key::{KeyRange, TAG_USER, lease_of};
use bytes::Bytes;

pub const SAMPLE_KEYS: usize = 128;
/// After this many milliseconds, a use of a key says nothing about the current load.
pub const SAMPLE_MS: u64 = 10_000;
/// With fewer keys in the sample, nobody can say where the load is.
const SAMPLE_KEYS_MIN: usize = 24;
/// The time in milliseconds in which a rate decays by half.
const HALF_LIFE_MS: f64 = 4_000.0;
/// If the counting has lasted less than this many milliseconds, the rate is unreliable.
const COUNTED_MS: u64 = 1_000;
/// When a region is split by load, each half must get at least one in this many keys of the sample.
const HALF_SHARE: usize = 6;
/// The load is moving if, of the newer half of a sample, all but one in this many keys lie beyond the whole older half.
const MOVING_SHARE: usize = 10;

/// A range is polled if the sample has its first key this often.
const POLLS_MIN: usize = 3;

/// Recent operations and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadRates {
    ops: f64,
    bytes: f64,
    /// How long operations have been counted, in milliseconds.
    counted_ms: u64,
}

impl LoadRates {
    /// Adds the operations and bytes of the last `ms` milliseconds.
    pub fn fold(&mut self, ops: u64, bytes: u64, ms: u64) {
        self.counted_ms = self.counted_ms.saturating_add(ms);
        let ms = ms.max(1) as f64;
        let kept = (-ms / HALF_LIFE_MS).exp2();
        let fold = |rate: &mut f64, count: u64| *rate = *rate * kept + count as f64 * 1_000.0 / ms * (1.0 - kept);
        fold(&mut self.ops, ops);
        fold(&mut self.bytes, bytes);
    }

    pub fn ops(&self) -> u64 {
        self.corrected(self.ops).round() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.corrected(self.bytes).round() as u64
    }

    /// Whether the counting has lasted long enough to say how busy the region is.
    pub fn is_counted(&self) -> bool {
        self.counted_ms >= COUNTED_MS
    }

    /// Corrects a rate for the time before the counting started, which would otherwise count as idle.
    fn corrected(&self, rate: f64) -> f64 {
        let forgotten = (-(self.counted_ms.max(COUNTED_MS) as f64) / HALF_LIFE_MS).exp2();
        rate / (1.0 - forgotten)
    }

    /// One in this many uses of a key belongs in the sample at the current rate, so that the sample covers the whole time for which it is
    /// useful.
    pub fn stride(&self) -> u64 {
        let touches = self.corrected(self.ops) * SAMPLE_MS as f64 / 1_000.0;
        (touches / SAMPLE_KEYS as f64) as u64 + 1
    }
}

/// The rate to report if it is now `now`, and `reported` was the last report. Rates below `least` count as zero. The result is `reported`
/// as long as that is right within a sixteenth, or within the noise of a low rate. Stores cannot be balanced more evenly than that.
pub fn rate_to_report(reported: u64, now: u64, least: u64) -> u64 {
    let slack = (reported / 16).max(reported.saturating_mul(least).isqrt() / 2);
    match now {
        now if reported.abs_diff(now) <= slack => reported,
        now if now < least => 0,
        now => now,
    }
}

/// The size to report if it is now `now`, and `reported` was the last report. The result is `reported` as long as the difference is at most
/// three per cent or `slack`.
pub fn size_to_report(reported: u64, now: u64, slack: u64) -> u64 {
    if reported > 0 && reported.abs_diff(now) <= (reported / 32).max(slack) { reported } else { now }
}

/// Recently used keys and ranges, each with its time, oldest first.
#[derive(Clone, Debug, Default)]
pub struct KeySample {
    touches: VecDeque<(u64, KeyRange)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadSplitError {
    /// The load is too low.
    Idle,
    /// Nearly all of the load is on one key.
    OneKey,
    /// Much of the load polls ranges, which both halves would have to serve.
    Polled,
    /// The load moves to ever greater, or ever smaller, keys. Wherever the region is split, all new load would go to one half.
    Moving,
}

impl KeySample {
    /// Adds a use of the internal key `key` at time `now`, in milliseconds.
    pub fn touch(&mut self, key: &[u8], now: u64) {
        self.touch_range(&KeyRange::single(Bytes::copy_from_slice(key)), now);
    }

    /// Adds a use of a range of internal keys.
    pub fn touch_range(&mut self, keys: &KeyRange, now: u64) {
        if self.touches.len() >= SAMPLE_KEYS {
            self.touches.pop_front();
        }
        // Copies the keys. A slice would keep the whole buffer of its request in memory.
        let (start, end) = (Bytes::copy_from_slice(&keys.start), Bytes::copy_from_slice(&keys.end));
        self.touches.push_back((now, KeyRange { start, end }));
    }

    pub fn clear(&mut self) {
        self.touches = VecDeque::new();
    }

    /// The key at which to split the load in half: a key of user data or of a lease, strictly inside `range`, with about half of the sample
    /// on each side.
    ///
    /// A range counts at its first key, because most scans have a limit. But a polled range that spans the split key is on neither side:
    /// both halves would have to serve it, and the right half would see it at its own first key.
    pub fn split_key(&self, range: &KeyRange, now: u64) -> Result<Bytes, LoadSplitError> {
        let lately = self.touches.iter().filter(|(at, _)| now.saturating_sub(*at) <= SAMPLE_MS);
        let inside: Vec<KeyRange> =
            lately.map(|(_, keys)| keys.intersect(range)).filter(|keys| !keys.is_empty()).collect();
        let counted_at = |keys: &KeyRange| match inside.iter().filter(|other| other.start == keys.start).count() {
            POLLS_MIN.. => keys.clone(),
            _ => KeyRange::single(keys.start.clone()),
        };
        let by_time: Vec<KeyRange> = inside.iter().map(counted_at).collect();
        if by_time.len() < SAMPLE_KEYS_MIN {
            return Err(LoadSplitError::Idle);
        }
        let may_cut = |key: &Bytes| (key.first() == Some(&TAG_USER) && key.len() > 1) || lease_of(key).is_some();
        let cuts: BTreeSet<&Bytes> =
            by_time.iter().map(|keys| &keys.start).filter(|key| may_cut(key) && **key > range.start).collect();
        // The keys from the cut on go to the right half.
        let is_left = |keys: &KeyRange, cut: &Bytes| !keys.end.is_empty() && keys.end <= *cut;
        let is_right = |keys: &KeyRange, cut: &Bytes| keys.start >= *cut;
        let smaller_half = |cut: &Bytes| {
            let left = by_time.iter().filter(|keys| is_left(keys, cut)).count();
            left.min(by_time.iter().filter(|keys| is_right(keys, cut)).count())
        };
        let best = cuts.into_iter().map(|cut| (smaller_half(cut), cut)).max();
        let Some((_, cut)) = best.filter(|(half, _)| *half >= by_time.len() / HALF_SHARE) else {
            let polls = by_time.iter().filter(|keys| !keys.is_single()).count();
            return Err(if polls > by_time.len() / HALF_SHARE {
                LoadSplitError::Polled
            } else {
                LoadSplitError::OneKey
            });
        };
        let divided = by_time.iter().filter(|keys| is_left(keys, cut) || is_right(keys, cut));
        if is_sequential(&Vec::from_iter(divided.map(|keys| &keys.start))) {
            return Err(LoadSplitError::Moving);
        }
        Ok(cut.clone())
    }
}

/// Whether the newer half of `keys`, which are in order of time, lies beyond the older half.
fn is_sequential(keys: &[&Bytes]) -> bool {
    let (older, newer) = keys.split_at(keys.len() / 2);
    let (Some(least), Some(greatest)) = (older.iter().min(), older.iter().max()) else { return false };
    let most = newer.len() - newer.len() / MOVING_SHARE;
    newer.iter().filter(|key| *key > greatest).count() >= most
        || newer.iter().filter(|key| *key < least).count() >= most
}

#[cfg(test)]
mod tests;
