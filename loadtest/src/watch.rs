//! Measures watches: how many events are delivered, how long they take, and that none is lost, repeated or out of order.
//!
//! ```text
//!   writers ── puts, up to `ahead` pending ──► servers ── events ──► watch streams
//!      │                     ▲                                          │  count, check order
//!      │                     └──── permits, once all watches have seen ─┤
//!      └── key and revision of each put ──► compared at the end ◄───────┘
//! ```
//!
//! 1. Many watches share a stream and several streams a connection, as in real clients. The shape is the same for every system and is part
//!    of the report.
//! 2. Closed loop: writers put as fast as the slowest watch receives the events. So this measures the delivery, and no queue grows without
//!    limit. Open loop (`rate`): puts are scheduled, and latency counts from the scheduled start.
//! 3. The first bytes of each value contain the start time of its put, so latencies need no table.
//! 4. If a watch loses, repeats or reorders an event, the run fails: there is no result for wrong answers.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use crate::client::{EndpointAddress, prefix_end};
use crate::keys::KeySpace;

pub mod idle;
pub mod ledger;
pub mod progress;
pub mod run;
pub mod stream;
pub mod wire;
mod worker;

pub use run::run;
use stream::WatchedKeys;

/// Which keys are watched, and which are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchScenario {
    /// All watches are on all keys of one prefix.
    Fanout,
    /// Each watch is on a key of its own; these keys are written.
    Keys,
    /// All watches are on the first sixteenth of the keys, and only this part is written. With up to sixteen regions of equal size, this is
    /// one region.
    Latency,
}

/// Number of parts when a key space is distributed over regions. `Latency` watches one of them.
pub const PARTS: u64 = 16;

/// The shape of the load; the same on all systems that are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct WatchLoadShape {
    pub watches: usize,
    /// Watch streams that they share.
    pub streams: usize,
    /// TCP connections that the streams share.
    pub connections: usize,
    /// Writers, each with one put in flight, on connections of their own.
    pub writers: usize,
    /// Closed loop: how many puts the slowest watch may lag behind.
    pub ahead: usize,
}

impl WatchLoadShape {
    /// The default shape for this many watches.
    pub fn of(scenario: WatchScenario, watches: usize) -> Self {
        let streams = match scenario {
            WatchScenario::Keys => 100,
            WatchScenario::Fanout | WatchScenario::Latency => 10,
        };
        Self { watches, streams, connections: 10, writers: 64, ahead: 256 }.fit()
    }

    /// Limits the streams to the number of watches, and the connections to the number of streams.
    pub fn fit(mut self) -> Self {
        self.streams = self.streams.clamp(1, self.watches.max(1));
        self.connections = self.connections.clamp(1, self.streams);
        self
    }
}

impl fmt::Display for WatchLoadShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { watches, streams, connections, writers, ahead: _ } = self;
        write!(f, "{watches} watches on {streams} streams on {connections} connections, {writers} writers")
    }
}

/// How fast the writers are: `rate`, or as fast as the watches allow.
pub fn pace(shape: &WatchLoadShape, rate: Option<f64>) -> String {
    match rate {
        Some(rate) => format!("{rate} puts/s scheduled"),
        None => format!("closed loop, at most {} puts ahead of the slowest watch", shape.ahead),
    }
}

/// Changes to the default shape.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShapeChange {
    /// Watch streams.
    pub streams: Option<usize>,
    /// TCP connections of the streams.
    pub connections: Option<usize>,
    /// Writers.
    pub writers: Option<usize>,
    /// How many puts the slowest watch may lag behind.
    pub ahead: Option<usize>,
}

impl ShapeChange {
    /// Applies the changes to a shape.
    pub fn of(self, shape: WatchLoadShape) -> WatchLoadShape {
        WatchLoadShape {
            watches: shape.watches,
            streams: self.streams.unwrap_or(shape.streams),
            connections: self.connections.unwrap_or(shape.connections),
            writers: self.writers.unwrap_or(shape.writers),
            ahead: self.ahead.unwrap_or(shape.ahead),
        }
        .fit()
    }
}

/// What to run.
#[derive(Debug, Clone)]
pub struct WatchPlan {
    /// Which keys are watched and written.
    pub scenario: WatchScenario,
    /// The endpoints, used in turn.
    pub endpoints: Vec<EndpointAddress>,
    /// The shape of the load.
    pub shape: WatchLoadShape,
    /// TCP connections of the writers.
    pub put_connections: usize,
    /// Threads that share all connections.
    pub threads: usize,
    /// Warm-up time before the window.
    pub warmup: Duration,
    /// Length of the window.
    pub duration: Duration,
    /// Puts per second of all writers together; none for a closed loop.
    pub rate: Option<f64>,
    /// How long watches may take to receive the missing events after the writers are done.
    pub delivery_timeout: Duration,
    /// Keys and value size.
    pub keys: KeySpace,
    /// Makes keys and values repeatable.
    pub seed: u64,
    /// Local server processes whose CPU time is measured.
    pub servers: Vec<u32>,
}

/// The default delivery timeout: longer than any delay that is not a loss.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes at the start of each value that contain the start time of its put.
const STAMP_BYTES: usize = 8;

impl WatchPlan {
    fn check(&self) -> anyhow::Result<()> {
        self.keys.check()?;
        anyhow::ensure!(!self.endpoints.is_empty(), "no endpoints");
        anyhow::ensure!(self.shape.watches > 0, "there must be at least one watch");
        anyhow::ensure!(self.shape.writers > 0, "there must be at least one writer");
        anyhow::ensure!(self.shape.ahead > 0, "writers must be allowed at least one put ahead");
        anyhow::ensure!(self.keys.value_bytes >= STAMP_BYTES, "a value must have at least {STAMP_BYTES} bytes");
        anyhow::ensure!(!self.duration.is_zero(), "the measurement must take longer than 0 s");
        anyhow::ensure!(
            self.rate.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "the rate must be a number above 0"
        );
        anyhow::ensure!(
            self.scenario != WatchScenario::Keys || self.keys.count >= self.shape.watches as u64,
            "{} watches of a key each need as many keys",
            self.shape.watches
        );
        Ok(())
    }

    /// The keys that are written.
    fn written(&self) -> KeySpace {
        let count = match self.scenario {
            WatchScenario::Fanout => self.keys.count,
            WatchScenario::Keys => self.shape.watches as u64,
            WatchScenario::Latency => (self.keys.count / PARTS).max(1),
        };
        KeySpace { count, ..self.keys.clone() }
    }

    /// The target of the watch with this number.
    fn target(&self, number: usize) -> WatchedKeys {
        let prefix = Bytes::copy_from_slice(self.keys.prefix.as_bytes());
        match self.scenario {
            WatchScenario::Fanout => WatchedKeys { end: prefix_end(&prefix), key: prefix, start_revision: 0 },
            WatchScenario::Keys => WatchedKeys::key(self.keys.key(number as u64)),
            WatchScenario::Latency => {
                WatchedKeys { key: self.keys.key(0), end: self.keys.key(self.written().count), start_revision: 0 }
            }
        }
    }

    /// The key of a watch on a single key; none for other watches.
    fn own_key(&self, number: usize) -> Option<u64> {
        (self.scenario == WatchScenario::Keys).then_some(number as u64)
    }

    /// The number of threads, so that none is idle.
    fn threads(&self) -> usize {
        self.threads.clamp(1, self.shape.connections.max(self.put_connections))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shape_leaves_nothing_idle() {
        let shape = WatchLoadShape::of(WatchScenario::Keys, 10_000);
        assert_eq!((shape.streams, shape.connections), (100, 10));
        let shape = WatchLoadShape::of(WatchScenario::Fanout, 3);
        assert_eq!((shape.streams, shape.connections), (3, 3));
        assert!(shape.to_string().starts_with("3 watches on 3 streams on 3 connections"));
    }

    #[test]
    fn what_is_written_is_watched() {
        for scenario in [WatchScenario::Fanout, WatchScenario::Keys, WatchScenario::Latency] {
            let plan = WatchPlan {
                scenario,
                endpoints: vec!["127.0.0.1:1".parse().unwrap()],
                shape: WatchLoadShape::of(scenario, 20),
                put_connections: 1,
                threads: 1,
                warmup: Duration::ZERO,
                duration: Duration::from_secs(1),
                rate: None,
                delivery_timeout: Duration::ZERO,
                keys: KeySpace { prefix: "bench/".into(), count: 320, value_bytes: 8 },
                seed: 1,
                servers: Vec::new(),
            };
            plan.check().unwrap();
            let sees = |watch: usize, key: u64| {
                let (target, key) = (plan.target(watch), plan.keys.key(key));
                match &target.end[..] {
                    b"" => key == target.key,
                    end => key >= target.key && key[..] < *end,
                }
            };
            for key in 0..320 {
                let written = key < plan.written().count;
                for watch in 0..20 {
                    let want = written && plan.own_key(watch).is_none_or(|own| own == key);
                    assert!(!written || sees(watch, key) == want, "{scenario:?}: watch {watch}, key {key}");
                }
            }
            let too_small = WatchPlan { keys: KeySpace { value_bytes: 7, ..plan.keys.clone() }, ..plan };
            assert!(too_small.check().is_err());
        }
    }
}
