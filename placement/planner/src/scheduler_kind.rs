//! The list of schedulers, with their names and priorities.

use std::fmt;

use super::priority::PlanPriority;

/// The schedulers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SchedulerKind {
    /// Gives every region the configured number of replicas, on stores that are available.
    Repair,
    /// Moves leaders off stores that are much slower than the others.
    Slow,
    /// Moves leaders off stores that reject puts for lack of space, or are about to.
    Full,
    /// Moves leaders into the preferred zones, and off stores that should have none.
    Zones,
    /// Splits regions that have become large or busy.
    Split,
    /// Keeps the replicas of a region in different zones, racks and hosts.
    Labels,
    /// Moves everything off stores that are being drained.
    Drain,
    /// Spreads regions that an administrator wants scattered.
    Scatter,
    /// Balances load: moves hot regions from hot to cool stores.
    Hot,
    /// Balances bytes: moves replicas from full to empty stores.
    Replicas,
    /// Places the leaders of all other regions: stores lead about the same number, unless leaders gather.
    Leaders,
    /// Merges small neighbours.
    Merge,
    /// Moves replicas off stores that are short of space.
    Room,
    /// Merges regions that have long been empty into small neighbours.
    MergeEmpty,
    /// Starts nothing. Unless it is paused, the other schedulers prefer stores that already share regions (`map::partners`).
    Teams,
}

impl SchedulerKind {
    /// All schedulers, in the order in which they run: those that protect data first, housekeeping last. Those from `Slow` to `Split` copy
    /// nothing and take a moment. They run before `Room`, `Labels` and `Drain`, which can use every free place for an operator for hours.
    pub const ALL: [Self; 15] = [
        Self::Repair,
        Self::Slow,
        Self::Full,
        Self::Zones,
        Self::Split,
        Self::Room,
        Self::Labels,
        Self::Drain,
        Self::Scatter,
        Self::Hot,
        Self::Replicas,
        Self::Leaders,
        Self::Merge,
        Self::MergeEmpty,
        Self::Teams,
    ];

    /// Its name for administrators.
    pub fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Labels => "labels",
            Self::Drain => "drain",
            Self::Slow => "evict-slow-store",
            Self::Full => "evict-full-store",
            Self::Zones => "place-leaders",
            Self::Split => "split",
            Self::Room => "make-room",
            Self::Scatter => "scatter",
            Self::Hot => "hot",
            Self::Replicas => "balance-replicas",
            Self::Leaders => "balance-leaders",
            Self::Merge => "merge",
            Self::MergeEmpty => "merge-empty",
            Self::Teams => "teams",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub fn priority(self) -> PlanPriority {
        match self {
            Self::Repair => PlanPriority::Repair,
            Self::Labels
            | Self::Drain
            | Self::Slow
            | Self::Full
            | Self::Zones
            | Self::Room
            | Self::Split
            | Self::Scatter => PlanPriority::Wanted,
            Self::Hot | Self::Replicas | Self::Leaders => PlanPriority::Balance,
            Self::Merge | Self::MergeEmpty | Self::Teams => PlanPriority::Low,
        }
    }
}

impl fmt::Display for SchedulerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
