//! Judges whether a cluster was strictly serializable: whether the whole KV service behaved like one object that handles one request after
//! the other, in an order that matches real time.
//!
//! Checking this for an object of many keys is hard in general, because the order has to be searched for. But every answer of an etcd
//! contains its place in the order: if the request changed something, the revision of the change, otherwise the revision that it saw. So
//! the server claims an order, which only has to be verified. This takes n log n:
//!
//! 1. Clients record their requests and answers, with times (`workload`, `history`). Values are unique, so each value identifies its write.
//!    A mutating request without an answer is *unknown*: it took any one revision after it was sent, or none.
//! 2. Revisions that no answer claims may be holes, or belong to unknown requests. What happened at them is read from the cluster's own
//!    log, or from reads of the whole key space at old revisions (`missing_revisions` says which are needed). This makes the check exact
//!    without a search: the change at each such revision must be what one unknown request would have done there, and each request may be
//!    used at most once (`unknown_outcomes`).
//! 3. All changes are replayed in the order of their revisions (`replay`, `state`). Every answer is compared with the replayed state at its
//!    revision (`diff`), and differences are named by their meaning (`anomalies`).
//! 4. Revisions must follow real time (`real_time_order`): a request that was sent after an answer arrived takes a higher revision than
//!    that answer showed, or sees at least that revision.
//! 5. Reads below a compaction are rejected from then on, and no others (`compaction`).
//! 6. Leases do end, but neither early nor in parts (`lease_ends`).
//! 7. In addition, money that is moved between keys must add up in every answer that shows all of it (`bank_invariant`). This follows from
//!    the rest. It is checked without the replay, so that a bug in the replay cannot hide a violation.
//!
//! Why not use an existing checker: the crates on the registry search for an order (Wing and Gong's algorithm, exponential in the number of
//! concurrent or unknown operations), and cannot use the order that the revisions give. `stateright` has the best maintained one, with
//! support for operations of unknown outcome. The tests use it as a second opinion on thousands of small histories, correct and corrupted
//! ones, and both must agree.
//!
//! Not judged: compares of leases, sorted and filtered ranges, nested transactions, and headers inside a transaction's answer. No other
//! client may write to the cluster meanwhile.

use std::collections::BTreeSet;

use crate::Violation;

mod anomalies;
mod bank_invariant;
mod compaction;
mod diff;
mod history;
mod lease_ends;
mod missing_revisions;
mod real_time_order;
mod replay;
mod state;
mod texts;
mod unknown_outcomes;
mod workload;

pub use history::{Accounts, KvHistory, Op, OpOutcome, SerialPosition};
pub(crate) use missing_revisions::unclaimed;
pub use missing_revisions::{MissingRevisions, missing};
pub(crate) use replay::ReplayedChange;
pub use state::ReplayState;
pub use workload::{RequestGenerator, WorkloadKeys};

/// The result for a history.
#[derive(Debug, Clone, Default)]
pub struct SerializabilityVerdict {
    /// Everything that should not have happened.
    pub violations: Vec<Violation>,
    /// Requests of unknown outcome that took effect, as the history shows.
    pub unknown_done: usize,
    /// Revisions at which nothing changed.
    pub holes: usize,
}

impl SerializabilityVerdict {
    /// The violated properties, each once.
    pub fn properties(&self) -> BTreeSet<&'static str> {
        self.violations.iter().map(|violation| violation.property).collect()
    }
}

/// Judges a history. Fails if it contains unsupported requests or values that are not unique, or lacks reads of revisions that no answer
/// claims (see `missing`).
pub fn check(history: &KvHistory) -> anyhow::Result<SerializabilityVerdict> {
    Ok(judge(history)?.verdict)
}

/// A verdict, and the changes that really happened.
pub(crate) struct CheckedHistory {
    pub verdict: SerializabilityVerdict,
    /// In the order of revisions.
    pub changes: Vec<ReplayedChange>,
    /// The last revision about which anything is known. Inclusive.
    pub last: i64,
}

/// See `check`.
pub(crate) fn judge(history: &KvHistory) -> anyhow::Result<CheckedHistory> {
    let index = history::WriterIndex::new(history)?;
    let missing = missing(history)?;
    anyhow::ensure!(
        missing.is_empty(),
        "what happened at {} revisions is not known, such as {}: read the whole key space there",
        missing.revisions.len(),
        missing.revisions[0]
    );
    let floors = real_time_order::floors(history);
    let replay::ReplayResult { mut violations, unknown_done, holes, changes, last } =
        replay::replay(history, &index, &floors);
    violations.extend(real_time_order::check(history, &floors));
    violations.extend(compaction::check(history));
    violations.extend(lease_ends::rejected(history));
    violations.extend(bank_invariant::check(history));
    Ok(CheckedHistory { verdict: SerializabilityVerdict { violations, unknown_done, holes }, changes, last })
}
