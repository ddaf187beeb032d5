//! What the API servers saw: how long requests took, by kind, how late events were, and what became of watches.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde::Serialize;
use tonic::Status;

use super::locked;
use crate::client::WriteFailure;
use crate::histogram::{Latencies, LatencySummary};

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum ApiRequestKind {
    /// All pages of a list.
    List,
    /// A page of a list, when an API server starts.
    ListPage,
    /// A node renews its lease.
    LeaseRenewal,
    /// A node reports its status.
    NodeStatus,
    PodCreate,
    /// A pod is read.
    PodGet,
    /// A pod is bound to a node, changes its state, or is asked to stop.
    PodUpdate,
    /// A pod is gone.
    PodDelete,
    /// The addresses of a service change.
    EndpointSlice,
    EventCreate,
    Compaction,
}

impl ApiRequestKind {
    /// All kinds with their names, in order of their number.
    const ALL: [(Self, &'static str); 11] = [
        (Self::List, "list"),
        (Self::ListPage, "list page"),
        (Self::LeaseRenewal, "lease renewal"),
        (Self::NodeStatus, "node status"),
        (Self::PodCreate, "pod create"),
        (Self::PodGet, "pod get"),
        (Self::PodUpdate, "pod update"),
        (Self::PodDelete, "pod delete"),
        (Self::EndpointSlice, "endpoint slice"),
        (Self::EventCreate, "event create"),
        (Self::Compaction, "compaction"),
    ];
}

/// The results of one kind of request.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ApiRequestSummary {
    /// Requests that were answered, and their latencies, with all their attempts.
    pub latency: LatencySummary,
    /// Comparisons that failed, because an earlier attempt of unknown outcome had happened.
    pub conflicts: u64,
    /// Failed attempts by code and text.
    pub errors: BTreeMap<String, u64>,
}

/// What was seen during some time.
#[derive(Default)]
pub struct ApiStats {
    requests: [ApiRequestStats; ApiRequestKind::ALL.len()],
    /// How late events arrived at watches, from the start of their writes.
    pub events: Latencies,
    /// The longest time from the first attempt of a write to its answer.
    pub longest_write: Duration,
    /// Watches whose stream broke.
    pub resumed_watches: u64,
    /// Caches that had to be filled again, by reason.
    pub relists: BTreeMap<String, u64>,
}

impl ApiStats {
    /// Adds what was seen during another time.
    pub fn merge(&mut self, other: &Self) {
        for (record, other) in self.requests.iter_mut().zip(&other.requests) {
            record.latencies.merge(&other.latencies);
            record.conflicts += other.conflicts;
            add_counts(&mut record.errors, &other.errors);
        }
        self.events.merge(&other.events);
        self.longest_write = self.longest_write.max(other.longest_write);
        self.resumed_watches += other.resumed_watches;
        add_counts(&mut self.relists, &other.relists);
    }

    /// The results of all kinds of requests that occurred, by name.
    pub fn requests(&self) -> BTreeMap<&'static str, ApiRequestSummary> {
        let all = ApiRequestKind::ALL.iter().map(|&(request, name)| {
            let ApiRequestStats { latencies, conflicts, errors } = &self.requests[request as usize];
            (name, ApiRequestSummary { latency: latencies.summary(), conflicts: *conflicts, errors: errors.clone() })
        });
        let occurred =
            |outcome: &ApiRequestSummary| outcome.latency.count + outcome.conflicts > 0 || !outcome.errors.is_empty();
        all.filter(|(_, outcome)| occurred(outcome)).collect()
    }

    /// The latencies of whole lists.
    pub fn lists(&self) -> &Latencies {
        &self.requests[ApiRequestKind::List as usize].latencies
    }

    /// The latencies of each kind of call for a single object.
    pub fn calls(&self) -> impl Iterator<Item = &Latencies> {
        let single = |request: &ApiRequestKind| {
            !matches!(request, ApiRequestKind::List | ApiRequestKind::ListPage | ApiRequestKind::Compaction)
        };
        let kinds = ApiRequestKind::ALL.into_iter().map(|(request, _)| request).filter(single);
        kinds.map(|request| &self.requests[request as usize].latencies)
    }
}

/// The tally of all API servers. A request counts at the time of its answer.
#[derive(Default)]
pub struct ApiStatsRecorder(Mutex<ApiStats>);

impl ApiStatsRecorder {
    /// Adds a request that was answered.
    pub fn add(&self, request: ApiRequestKind, latency: Duration) {
        locked(&self.0).requests[request as usize].latencies.record(latency);
    }

    /// The same for a write, which was answered `sent` after its first attempt.
    pub fn add_write(&self, request: ApiRequestKind, latency: Duration, sent: Duration) {
        let mut tally = locked(&self.0);
        tally.requests[request as usize].latencies.record(latency);
        tally.longest_write = tally.longest_write.max(sent);
    }

    /// Adds a comparison that failed.
    pub fn add_conflict(&self, request: ApiRequestKind) {
        locked(&self.0).requests[request as usize].conflicts += 1;
    }

    /// Adds an attempt that failed, unless it was never sent: an API server does not notice that.
    pub fn add_failure(&self, request: ApiRequestKind, status: &Status) {
        if WriteFailure::of(status) != WriteFailure::NotSent {
            let text = format!("{:?}: {}", status.code(), status.message());
            *locked(&self.0).requests[request as usize].errors.entry(text).or_default() += 1;
        }
    }

    /// Adds an event that arrived so long after the start of its write.
    pub fn add_event(&self, late: Duration) {
        locked(&self.0).events.record(late);
    }

    /// Adds a watch whose stream broke.
    pub fn add_resumed_watch(&self) {
        locked(&self.0).resumed_watches += 1;
    }

    /// Adds a cache that has to be filled again.
    pub fn add_relist(&self, why: String) {
        *locked(&self.0).relists.entry(why).or_default() += 1;
    }

    /// Returns what was seen since the last time.
    pub fn take(&self) -> ApiStats {
        let empty = ApiStats::default();
        std::mem::replace(&mut *locked(&self.0), empty)
    }
}

#[derive(Default)]
struct ApiRequestStats {
    latencies: Latencies,
    conflicts: u64,
    errors: BTreeMap<String, u64>,
}

fn add_counts(sum: &mut BTreeMap<String, u64>, other: &BTreeMap<String, u64>) {
    other.iter().for_each(|(text, count)| *sum.entry(text.clone()).or_default() += count);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_numbered_in_their_order() {
        assert!(ApiRequestKind::ALL.iter().enumerate().all(|(number, (request, _))| *request as usize == number));
    }

    #[test]
    fn a_request_counts_in_one_tally() {
        let records = ApiStatsRecorder::default();
        records.add(ApiRequestKind::ListPage, Duration::from_millis(1));
        records.add_event(Duration::from_millis(1));
        let mut first = records.take();
        records.add_conflict(ApiRequestKind::PodCreate);
        records.add_failure(ApiRequestKind::PodCreate, &Status::unavailable("gone"));
        let second = records.take();
        assert!(second.requests().keys().eq(&["pod create"]) && second.events.count() == 0);
        first.merge(&second);
        let requests = first.requests();
        assert!(requests.keys().eq(&["list page", "pod create"]));
        let created = &requests["pod create"];
        assert_eq!((created.latency.count, created.conflicts, created.errors["Unavailable: gone"]), (0, 1, 1));
    }
}
