//! What delays watches, as the heartbeat reports it.

use std::fmt;
use std::time::Duration;

use braid_proto::id::RegionId;

/// A region that delays watches: events in other regions of their keys are waiting for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchDelay {
    /// The region; invalid if unknown.
    pub region: RegionId,
    pub why: WatchDelayReason,
    pub held: Duration,
}

/// Why a region delays watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchDelayReason {
    NoLeader,
    /// Its leader cannot promise anything, most likely because it has no lease.
    NoLease,
    /// The leader has not been found yet.
    Sought,
    /// Its leader does not promise more, because something is in progress there, or because it has no lease.
    Unfinished,
}

impl fmt::Display for WatchDelayReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoLeader => "it has no leader",
            Self::NoLease => "its leader has no lease",
            Self::Sought => "its leader is being located",
            Self::Unfinished => "an operation is in progress there, or its leader has no lease",
        })
    }
}
