//! The results of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::disturbance::Disturbance;
use super::objectives::Objectives;
use super::stats::{ApiRequestSummary, ApiStats};
use crate::histogram::{Latencies, LatencySummary};

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct ControlPlaneReport {
    /// Nodes of the cluster.
    pub nodes: u64,
    /// Objects at the start, by resource.
    pub objects: BTreeMap<&'static str, u64>,
    /// How long it took until all API servers had listed everything.
    pub start_seconds: f64,
    /// Length of the measurement.
    pub seconds: f64,
    /// What clients saw during the measurement. It includes the lists from the start of the API servers.
    #[serde(flatten)]
    pub steady: ClientSummary,
    /// What happened afterwards.
    pub disturbances: Vec<DisturbanceReport>,
    /// The objectives for the measurement and all disturbances together.
    pub run_objectives: Objectives,
    /// Work that was due but not started at the end, because the servers or this program were too slow.
    pub missed: u64,
    /// Requests that had no answer long after the end.
    pub unfinished: u64,
    /// How many CPUs the servers used together on average during the measurement.
    pub server_cpus: Option<f64>,
    /// How many CPUs this program used.
    pub client_cpus: f64,
    /// Resident memory of all servers at the end of the measurement.
    pub server_memory_bytes: Option<u64>,
}

/// A report of a cluster that was started for it.
#[derive(Debug, Clone, Serialize)]
pub struct StartedClusterReport {
    pub version: String,
    /// How long it took to load the objects.
    pub load_seconds: f64,
    /// Disk space that all members have written after loading, and at the end.
    pub disk_bytes: [u64; 2],
    /// Servers that have exited, or have logged a broken invariant.
    pub troubles: Vec<String>,
    /// The results.
    #[serde(flatten)]
    pub report: ControlPlaneReport,
}

/// What clients saw during one part of a run.
#[derive(Debug, Clone, Serialize)]
pub struct ClientSummary {
    /// Requests by kind.
    pub requests: BTreeMap<&'static str, ApiRequestSummary>,
    /// Answered calls for single objects.
    pub calls: u64,
    /// The longest time from the first attempt of a write to its answer.
    pub longest_write_seconds: f64,
    /// How late events arrived at the API servers' watches, from the start of the write.
    pub events: LatencySummary,
    /// Watches whose stream broke, and that continued at another endpoint.
    pub resumed_watches: u64,
    /// Caches that had to be filled again, by reason.
    pub relists: BTreeMap<String, u64>,
    /// The objectives for this part alone.
    pub objectives: Objectives,
}

impl ClientSummary {
    pub(super) fn of(tally: &ApiStats) -> Self {
        Self {
            requests: tally.requests(),
            calls: tally.calls().map(Latencies::count).sum(),
            longest_write_seconds: tally.longest_write.as_secs_f64(),
            events: tally.events.summary(),
            resumed_watches: tally.resumed_watches,
            relists: tally.relists.clone(),
            objectives: Objectives::of(&[tally]),
        }
    }

    pub fn failed(&self) -> u64 {
        self.requests.values().flat_map(|outcome| outcome.errors.values()).sum()
    }
}

/// One disturbance.
#[derive(Debug, Clone, Serialize)]
pub struct DisturbanceReport {
    /// Its name, as in `--disturb`.
    pub name: String,
    /// Whether it went as planned.
    pub done: bool,
    /// What was done, or why it was not.
    pub text: String,
    /// How long it took, without the rest after it.
    pub seconds: f64,
    /// What clients saw, with the rest after it.
    #[serde(flatten)]
    pub seen: ClientSummary,
}

impl DisturbanceReport {
    pub(super) fn new(which: Disturbance, outcome: anyhow::Result<String>, took: Duration, tally: &ApiStats) -> Self {
        let (done, text) = (outcome.is_ok(), outcome.unwrap_or_else(|error| format!("{error:#}")));
        Self { name: which.to_string(), done, text, seconds: took.as_secs_f64(), seen: ClientSummary::of(tally) }
    }
}
