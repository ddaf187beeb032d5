//! Methods of the engine that only tests need.

use braid_proto::pb::{LeaseRow, LockRow};
use braid_store_core::view::Damaged;

use super::*;

impl RegionData {
    /// [`Self::apply_keeping`] without keeping superseded records.
    ///
    /// # Errors
    /// See [`Self::apply_keeping`].
    #[must_use = "a batch that was not written must not count as applied"]
    pub fn apply(
        &self,
        txns: &[TxnEffect],
        locks: &[LockRow],
        leases: &[LeaseRow],
        batch: WriteBatch,
    ) -> Result<(), Damaged> {
        self.apply_keeping(txns, locks, leases, batch, &|_| false).map(drop)
    }
}

impl EngineSnapshot {
    /// [`Self::past_events_within`] without a limit.
    pub fn past_events(
        &self,
        range: &KeyRange,
        cursor: EventCursor,
        upto: i64,
        prev_kv: bool,
        ahead: &mut ChangeReadAhead,
    ) -> Result<EventPage, Damaged> {
        self.past_events_within(range, cursor, upto, prev_kv, ahead, &mut HistoryQuota::default())
    }
}

impl StoredKey {
    pub fn column_family(&self) -> &'static str {
        match self {
            Self::Latest { .. } => LATEST,
            Self::History { .. } => HISTORY,
            Self::Event { .. } | Self::EventsMark { .. } | Self::AppliedMark { .. } | Self::Boundary => EVENTS,
            Self::Counts { .. } | Self::Series => EVENTS,
            Self::Lock { .. } => LOCKS,
            Self::Lease { .. } => LEASES,
            Self::Attached { .. } => ATTACHED,
        }
    }
}
