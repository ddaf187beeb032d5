//! The operations that a worker repeats. There is one file for each workload; the runner, the histograms and the report are shared.
//!
//! A workload is a `WorkloadDriver`: it is created once for each worker, and then does one operation after the other. To add a workload,
//! write its file, and add its name here and its line in `driver`.

use std::fmt;
use std::str::FromStr;

use crate::clock::RunClock;
use crate::histogram::Latencies;

pub mod client;
pub mod create;
pub mod driver;
pub mod get;
pub mod hot_directory;
pub mod kubernetes;
pub mod lease_churn;
pub mod lease_keepalive;
pub mod put;
pub mod range;
pub mod txn;
pub mod update;

pub use client::{WorkerClient, WorkloadContext, WorkloadError};
pub use driver::AnyDriver;

/// The workloads. Each is parsed from the name that it prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Put,
    /// Linearizable gets of one key.
    Get,
    /// Serializable gets of one key.
    GetSerializable,
    /// Ranges of many keys.
    Range(range::RangeShape),
    /// Compare the mod_revision of the worker's own key and put it.
    Txn,
    /// File creates.
    Create,
    /// File creates of all workers in one directory.
    CreateHot,
    /// Creates, stats, updates, renames and unlinks of all workers in one directory.
    HotDirectory,
    /// Keep-alives; each worker has its own lease and stream.
    LeaseKeepAlive,
    /// Grant, put with the lease, revoke.
    LeaseChurn,
    /// The requests of a Kubernetes cluster's API servers.
    Kubernetes(kubernetes::KubernetesSettings),
}

impl Workload {
    /// Workloads whose name has no number.
    const NAMES: [(Self, &'static str); 9] = [
        (Self::Put, "put"),
        (Self::Get, "get"),
        (Self::GetSerializable, "get-serializable"),
        (Self::Txn, "txn"),
        (Self::Create, "create"),
        (Self::CreateHot, "create-hot"),
        (Self::HotDirectory, "hot-directory"),
        (Self::LeaseKeepAlive, "lease-keepalive"),
        (Self::LeaseChurn, "lease-churn"),
    ];

    /// Every name, for help and errors; capital letters stand for numbers.
    pub fn names() -> Vec<&'static str> {
        let plain = Self::NAMES.iter().map(|(_, name)| *name);
        plain.chain([kubernetes::NAME]).chain(range::RangeShape::FORMS).collect()
    }

    /// Whether the keys must exist before it starts. Creates add keys, after which a count no longer shows that some are missing.
    pub fn reads(self) -> bool {
        self.creates_files() || matches!(self, Self::Get | Self::GetSerializable | Self::Range(_) | Self::Kubernetes(_))
    }

    /// Whether it leaves new keys among the numbered ones.
    pub fn creates_files(self) -> bool {
        matches!(self, Self::Create | Self::CreateHot | Self::HotDirectory)
    }

    /// Whether each worker needs its own key.
    pub fn owns_keys(self) -> bool {
        self == Self::Txn
    }

    /// Whether its operations change keys.
    pub fn writes(self) -> bool {
        !matches!(self, Self::Get | Self::GetSerializable | Self::Range(_) | Self::LeaseKeepAlive)
    }

    /// Whether its operations can use the cheap client.
    pub fn is_light(self) -> bool {
        self.creates_files() || matches!(self, Self::Put | Self::Get | Self::GetSerializable | Self::Txn)
    }

    /// Number of keys that one operation spans.
    pub fn span(self) -> u64 {
        match self {
            Self::Range(shape) => shape.span().unwrap_or(1),
            _ => 1,
        }
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((workload, _)) = Self::NAMES.iter().find(|(_, name)| *name == text) {
            return Ok(*workload);
        }
        if text == kubernetes::NAME {
            return Ok(Self::Kubernetes(kubernetes::KubernetesSettings::default()));
        }
        if let Some(shape) = range::RangeShape::parse(text) {
            return shape.map(Self::Range);
        }
        Err(format!("{text:?} is not one of {}", Self::names().join(", ")))
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(shape) => shape.fmt(f),
            Self::Kubernetes(_) => f.write_str(kubernetes::NAME),
            _ => {
                let found = Self::NAMES.iter().find(|(workload, _)| workload == self);
                f.write_str(found.expect("every other workload has a name").1)
            }
        }
    }
}

/// The types of operations that a report lists separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum OpKind {
    Put,
    Get,
    /// A transaction whose comparison held.
    Txn,
    /// A transaction whose comparison did not hold.
    TxnConflict,
    KeepAlive,
    /// A grant, a put with the lease and a revoke.
    LeaseCycle,
    /// A range of many keys: all in its span, or the first ones.
    Range,
    /// A range that only counts.
    Count,
    /// One page of a list.
    Page,
    /// A page that was requested at a compacted revision: the list starts again.
    PageExpired,
    /// An optimistic update: a transaction that compares the mod_revision.
    Update,
    /// An update that conflicted with another writer's update.
    UpdateConflict,
    /// An update of a node's lease object.
    Heartbeat,
    /// An object with an etcd lease.
    EventCreate,
    Compaction,
    /// An event of a put at a watch; latency counts from the put's start.
    WatchEvent,
    /// Both transactions of a file create.
    Create,
    /// A read of a file's entry and inode.
    Stat,
    Rename,
    /// A delete of a file's entry, inode and chunks.
    Unlink,
}

impl OpKind {
    /// All of them, in order of their number.
    pub const ALL: [Self; 20] = [
        Self::Put,
        Self::Get,
        Self::Txn,
        Self::TxnConflict,
        Self::KeepAlive,
        Self::LeaseCycle,
        Self::Range,
        Self::Count,
        Self::Page,
        Self::PageExpired,
        Self::Update,
        Self::UpdateConflict,
        Self::Heartbeat,
        Self::EventCreate,
        Self::Compaction,
        Self::WatchEvent,
        Self::Create,
        Self::Stat,
        Self::Rename,
        Self::Unlink,
    ];

    /// Its name in a report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Txn => "txn",
            Self::TxnConflict => "txn-conflict",
            Self::KeepAlive => "keep-alive",
            Self::LeaseCycle => "lease-cycle",
            Self::Range => "range",
            Self::Count => "count",
            Self::Page => "page",
            Self::PageExpired => "page-expired",
            Self::Update => "update",
            Self::UpdateConflict => "conflict",
            Self::Heartbeat => "heartbeat",
            Self::EventCreate => "event-create",
            Self::Compaction => "compaction",
            Self::WatchEvent => "watch-event",
            Self::Create => "create",
            Self::Stat => "stat",
            Self::Rename => "rename",
            Self::Unlink => "unlink",
        }
    }

    /// Whether it is an operation of a worker, and not an event that arrives by itself.
    pub fn is_operation(self) -> bool {
        self != Self::WatchEvent
    }
}

/// One worker's stream of operations. Lives on one thread.
pub trait WorkloadDriver {
    /// Called once before the clock starts.
    fn prepare(&mut self, client: &mut WorkerClient) -> impl Future<Output = Result<(), WorkloadError>>;

    /// The clock starts.
    fn begin(&mut self, _: RunClock) {}

    /// Does the next operation.
    fn operation(&mut self, client: &mut WorkerClient) -> impl Future<Output = Result<OpKind, WorkloadError>>;

    /// After the run, checks that the data is as the operations left it, and cleans up.
    fn finish(&mut self, _: &mut WorkerClient) -> impl Future<Output = Result<(), WorkloadError>> {
        async { Ok(()) }
    }

    /// Latencies of events that arrived by themselves in the window; called once after `finish`.
    fn aside(&mut self) -> Option<(OpKind, Latencies)> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_is_read_by_the_name_it_prints() {
        let numbered = ["kubernetes", "range-1000", "page-500-count", "count-only"];
        for name in Workload::NAMES.iter().map(|(_, name)| *name).chain(numbered) {
            assert_eq!(name.parse::<Workload>().unwrap().to_string(), name);
        }
        for (bad, want) in [("putt", "get-serializable"), ("range-0", "at least 1")] {
            assert!(bad.parse::<Workload>().unwrap_err().contains(want), "{bad}");
        }
    }

    #[test]
    fn kinds_are_numbered_in_their_order() {
        assert!(OpKind::ALL.iter().enumerate().all(|(number, &kind)| kind as usize == number));
    }
}
