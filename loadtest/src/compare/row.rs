//! A row of a comparison: one workload with one number, written `put:64`.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use crate::measure::Benchmark;
use crate::watch::WatchScenario;
use crate::workload::Workload;

/// One row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompareRow {
    /// What is measured.
    pub workload: RowWorkload,
    /// The number of clients or watches; for watch latencies and progress requests, the puts per second; for restarts, the members.
    pub number: usize,
}

/// What a row measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowWorkload {
    /// A measurement that works on any cluster.
    Measure(Benchmark),
    /// Members are killed (kill -9) and started again at once; measures the time until each of them answers a linearizable get. This comes
    /// after all other rows, because caches are empty afterwards.
    Restart,
}

/// What a row's ratio compares. It is above 1 if the first side is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RatioMetric {
    /// Operations per second, the first side's over the second one's.
    Throughput,
    /// Median latency, the second side's over the first one's: for rows with a fixed rate, and for restarts.
    Latency,
    /// The same with the 99th percentile: for progress requests.
    Tail,
}

impl RatioMetric {
    /// What a table appends to the ratio.
    pub fn note(self) -> &'static str {
        match self {
            Self::Throughput => "",
            Self::Latency => " p50",
            Self::Tail => " p99",
        }
    }
}

const RESTART: &str = "restart";

/// Number of watches in the rows that measure latencies.
pub(super) const LATENCY_WATCHES: usize = 10;

/// Clients that write while progress is requested.
const WRITERS: usize = 64;

/// The rows of `--all`, in this order. Workloads that only read come first, so that they see the data as it was loaded.
pub const ALL: [&str; 22] = [
    "get:1",
    "get:64",
    "get:256",
    "get-serializable:64",
    "get-serializable:256",
    "range-1000:16",
    "range-limit-1000-of-100000:16",
    "page-500-count:1",
    "count-only:1",
    "put:1",
    "put:64",
    "put:256",
    "txn:256",
    "watch-fanout:100",
    "watch-fanout:1000",
    "watch-keys:10000",
    "watch-latency:300",
    "watch-progress:1000",
    "put-idle-watchers:64",
    "lease-keepalive:1000",
    "kubernetes:64",
    "restart:3",
];

/// Keys that `--all` loads.
pub const ALL_KEYS: u64 = 1_000_000;

/// The most pods in a `kubernetes` row, as in a large cluster.
const PODS_MAX: u64 = 50_000;

impl CompareRow {
    /// Clients or watches, and the rate.
    pub fn load(self) -> (usize, Option<f64>) {
        match self.workload {
            RowWorkload::Measure(Benchmark::Watch(WatchScenario::Latency)) => {
                (LATENCY_WATCHES, Some(self.number as f64))
            }
            RowWorkload::Measure(Benchmark::WatchProgress) => (WRITERS, Some(self.number as f64)),
            _ => (self.number, None),
        }
    }

    /// What its ratio compares.
    pub fn ratio_metric(self) -> RatioMetric {
        match self.workload {
            RowWorkload::Restart => RatioMetric::Latency,
            RowWorkload::Measure(Benchmark::WatchProgress) => RatioMetric::Tail,
            RowWorkload::Measure(_) if self.load().1.is_some() => RatioMetric::Latency,
            RowWorkload::Measure(_) => RatioMetric::Throughput,
        }
    }

    /// Whether keys change while it is measured.
    pub fn writes(self) -> bool {
        match self.workload {
            RowWorkload::Measure(Benchmark::Operations(workload)) => workload.writes(),
            RowWorkload::Measure(_) => true,
            RowWorkload::Restart => false,
        }
    }

    /// Whether the cheap client can run it (`RunPlan::light`).
    pub fn is_light(self) -> bool {
        match self.workload {
            RowWorkload::Measure(Benchmark::Operations(workload)) => workload.is_light(),
            RowWorkload::Measure(measure) => measure == Benchmark::PutIdleWatchers,
            RowWorkload::Restart => false,
        }
    }

    /// Its workload, if that consists of operations alone.
    pub fn burst_workload(self) -> anyhow::Result<Workload> {
        match self.workload {
            RowWorkload::Measure(Benchmark::Operations(workload)) if !matches!(workload, Workload::Kubernetes(_)) => {
                Ok(workload)
            }
            _ => anyhow::bail!("{self} cannot run in bursts: measure it without --bursts"),
        }
    }

    /// Number of keys that it uses, if `loaded` keys are loaded.
    pub fn keys(self, loaded: u64) -> u64 {
        match self.workload {
            RowWorkload::Measure(Benchmark::Operations(Workload::Kubernetes(_))) => loaded.min(PODS_MAX),
            _ => loaded,
        }
    }

    /// Fails if it is impossible with this many keys and members.
    pub fn check(self, keys: u64, members: usize) -> anyhow::Result<()> {
        if let RowWorkload::Measure(Benchmark::Operations(workload)) = self.workload {
            let span = workload.span();
            anyhow::ensure!(keys >= span, "{self} spans {span} keys, and there are {keys}: raise --keys");
            let short = workload.owns_keys() && keys < self.number as u64;
            anyhow::ensure!(!short, "{self} needs a key for each client, and there are {keys}: raise --keys");
        }
        let too_many = self.workload == RowWorkload::Restart && self.number > members;
        anyhow::ensure!(!too_many, "{self}: there are only {members} members to restart");
        Ok(())
    }
}

impl FromStr for CompareRow {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?}: a row looks like put:64, a workload with its number of clients");
        let (workload, number) = text.split_once(':').ok_or_else(wrong)?;
        let number = number.parse().ok().filter(|&number| number > 0).ok_or_else(wrong)?;
        let workload = match workload {
            RESTART => RowWorkload::Restart,
            _ => RowWorkload::Measure(workload.parse().map_err(|error| format!("{error}, {RESTART}"))?),
        };
        Ok(Self { workload, number })
    }
}

impl fmt::Display for CompareRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.workload {
            RowWorkload::Measure(measure) => write!(f, "{measure}:{}", self.number),
            RowWorkload::Restart => write!(f, "{RESTART}:{}", self.number),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(text: &str) -> CompareRow {
        text.parse().unwrap()
    }

    #[test]
    fn rows_are_read_as_they_are_written() {
        for text in ["put:64", "get-serializable:1", "watch-fanout:100", "put-idle-watchers:64", "page-500-count:4"] {
            assert_eq!(row(text).to_string(), text);
        }
        for bad in ["put", "put:0", "put:x", "push:1", ""] {
            assert!(bad.parse::<CompareRow>().is_err(), "{bad}");
        }
    }

    #[test]
    fn all_rows_can_be_done_on_a_million_keys_and_are_different() {
        let mut seen = std::collections::HashSet::new();
        for text in ALL {
            row(text).check(ALL_KEYS, 3).unwrap();
            assert_eq!(row(text).to_string(), text);
            assert!(seen.insert(text), "{text} is there twice");
        }
        assert_eq!(row(ALL[ALL.len() - 1]).workload, RowWorkload::Restart);
    }

    #[test]
    fn rows_that_cannot_be_done_say_what_is_missing() {
        for (text, want) in [
            ("range-limit-10-of-100:4", "raise --keys"),
            ("txn:64", "a key for each client"),
            ("restart:4", "only 3 members"),
        ] {
            let error = row(text).check(50, 3).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }

    #[test]
    fn the_number_of_a_latency_row_is_its_rate() {
        assert_eq!(row("watch-latency:500").load(), (LATENCY_WATCHES, Some(500.0)));
        assert_eq!(row("watch-fanout:500").load(), (500, None));
        assert_eq!(row("put:64").load(), (64, None));
        let yardsticks = ["watch-latency:500", "restart:3", "put:1"].map(|text| row(text).ratio_metric());
        use RatioMetric::{Latency, Throughput};
        assert_eq!(yardsticks, [Latency, Latency, Throughput]);
        assert_eq!(row("watch-progress:500").ratio_metric(), RatioMetric::Tail);
    }

    #[test]
    fn rows_that_write_are_told_from_those_that_read() {
        let writes = ALL.into_iter().filter(|text| row(text).writes());
        let want =
            ["put:1", "put:64", "put:256", "txn:256", "watch-fanout:100", "watch-fanout:1000", "watch-keys:10000"];
        let want = want.into_iter().chain([
            "watch-latency:300",
            "watch-progress:1000",
            "put-idle-watchers:64",
            "kubernetes:64",
        ]);
        assert!(writes.eq(want));
    }

    #[test]
    fn a_kubernetes_row_has_no_more_pods_than_a_large_cluster() {
        assert_eq!(row("kubernetes:64").keys(1_000_000), PODS_MAX);
        assert_eq!(row("kubernetes:64").keys(1_000), 1_000);
        assert_eq!(row("put:64").keys(1_000_000), 1_000_000);
    }
}
