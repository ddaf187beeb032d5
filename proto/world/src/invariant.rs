//! Invariants that the running system checks itself, in release builds too.
//!
//! Code that is about to break an invariant, or notices that another process has, calls [`broken`] with the facts, and then does what
//! causes the least harm. The number of broken invariants is a metric, and is sent with heartbeats, so that `braid admin health` can report
//! them. A debug build, as used by tests, aborts, so that no test passes in which it happens.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::world;

/// The start of the log line about a broken invariant. Tests search for it.
pub const MARK: &str = "an invariant is broken";

/// Something that must always hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// A store sends no event at or below a frontier that it has already sent for the same follow (rule F1).
    FrontierSaid,
    /// A store checks every region that is followed there, unless it knows that it need not (rule F1).
    FollowedKnown,
    /// A proxy receives no event at or below a frontier that it has already received for the same piece (rule F4).
    FrontierHeard,
    /// A replica applies no change at or below a revision up to which it has already served reads as complete (rule Q4), except in a
    /// restore.
    FrontierRead,
    /// A region's leader can evaluate everything that it accepts.
    Evaluation,
    /// The evaluation of a transaction over several regions uses only data that was read for it.
    PlanRead,
    /// The key counts of a region agree with its keys.
    KeyCounts,
    /// The entries of a raft append follow the index that it names, without a gap.
    AppendOrder,
}

impl Invariant {
    /// Its name in the metric.
    pub fn name(self) -> &'static str {
        match self {
            Self::FrontierSaid => "frontier_said",
            Self::FollowedKnown => "followed_known",
            Self::FrontierHeard => "frontier_heard",
            Self::FrontierRead => "frontier_read",
            Self::Evaluation => "evaluation",
            Self::PlanRead => "plan_read",
            Self::KeyCounts => "key_counts",
            Self::AppendOrder => "append_order",
        }
    }
}

static BROKEN: AtomicU64 = AtomicU64::new(0);

/// Counts and logs that `invariant` does not hold. `facts` says what happened, and to what, with the numbers that contradict each other.
pub fn broken(invariant: Invariant, facts: fmt::Arguments<'_>) {
    // A simulation is run to find this. The panic ends the task, and the simulation notices.
    assert!(!world::is_simulated(), "{MARK}: {}: {facts}", invariant.name());
    BROKEN.fetch_add(1, Ordering::Relaxed);
    metrics::counter!("braid_broken_invariants_total", "invariant" => invariant.name()).increment(1);
    tracing::error!(invariant = invariant.name(), %facts, "{MARK}: this is a bug in braid, please report it");
    if cfg!(debug_assertions) {
        eprintln!("{MARK}: {}: {facts}", invariant.name());
        std::process::abort();
    }
}

/// How often this process has found an invariant broken.
pub fn count() -> u64 {
    BROKEN.load(Ordering::Relaxed)
}
