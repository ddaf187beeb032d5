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
    /// The region's leader rejects follows, for example while it applies its log or has no contact with a quorum.
    LeaderBusy,
    /// The leader has not been found yet.
    Locating,
    /// The region's frontier does not rise, because a write or a transaction is in progress there, or the leader is not confirmed.
    Unfinished,
}

impl fmt::Display for WatchDelayReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoLeader => "it has no leader",
            Self::LeaderBusy => "its leader is busy, or has no contact with a quorum",
            Self::Locating => "its leader is being located",
            Self::Unfinished => "an operation is in progress there, or its leader has no contact with a quorum",
        })
    }
}
