//! Checks whether the two engines of a directory fit together.
//!
//! For each region, the applied index must be in the log, with the same term; the log must have no gap after the truncated index; the
//! commit index of the raft state must be in the log; and the entries that are still to be applied must be readable. Only a region that
//! nothing was ever written to may have no log (after a crash right after its creation or split).
//!
//! There is one exception: 0.1.0 (508803b) wrote the intent of a raft snapshot with the commit index of entries that had arrived together
//! with it. A crash before the log write then left that index with an empty log. Nothing is lost in this case: the peer had acknowledged
//! none of these entries, and gets them again.

use braid_rows::DB;

use crate::log::LogStore;
use crate::meta::{ApplyState, CF_HOST, HostKey, INITIAL_INDEX, PeerState, RegionState};

/// Bytes of entries to read at a time when checking that they are readable.
const CHECKED_BYTES: usize = 4 << 20;

/// Checks whether log and data of a directory fit together. Reads only.
pub struct EngineChecks<'a> {
    pub db: &'a DB,
    pub log: &'a dyn LogStore,
}

impl EngineChecks<'_> {
    /// Checks all regions. The error says what is wrong.
    pub fn regions(&self, states: &[(u64, RegionState)]) -> Result<(), String> {
        // While a raft snapshot is replacing a region's data, nothing fits.
        let settled = states.iter().filter(|(_, state)| state.state() == PeerState::Normal);
        settled.map(|(id, _)| *id).try_for_each(|id| self.region(id).map_err(|what| format!("r{id}: {what}")))
    }

    pub fn region(&self, id: u64) -> Result<(), String> {
        let apply = self.apply_state(id)?;
        let stored = self.log.raft_state(id).map_err(|error| error.to_string())?;
        let span = self.log.span(id);
        let untouched = apply == ApplyState::INITIAL;
        if stored.is_none() && !untouched {
            return Err(format!("applied up to {}, but its log is gone", apply.applied_index));
        }
        if apply.truncated_index > apply.applied_index || apply.truncated_index < INITIAL_INDEX {
            return Err(format!("impossible apply state {apply:?}"));
        }
        let last = span.map_or(apply.truncated_index, |(_, last)| last.max(apply.truncated_index));
        if let Some((first, last)) = span
            && first > apply.truncated_index + 1
            && last > apply.truncated_index
        {
            return Err(format!("its log begins at {first}, but {} is needed", apply.truncated_index + 1));
        }
        if apply.applied_index > last {
            let applied = apply.applied_index;
            return Err(format!("applied up to {applied}, but its log ends at {last}: the end of the log is lost"));
        }
        let holds_a_snapshot_only = span.is_none() && apply.truncated_index == apply.applied_index;
        if let Some(stored) = stored.filter(|stored| stored.commit > last && !holds_a_snapshot_only) {
            return Err(format!("committed up to {}, but its log ends at {last}", stored.commit));
        }
        if apply.applied_index > apply.truncated_index {
            let index = apply.applied_index;
            let entries = self.log.entries(id, index, index + 1, usize::MAX).map_err(|error| error.to_string())?;
            if entries[0].term != apply.applied_term {
                let (found, applied) = (entries[0].term, apply.applied_term);
                return Err(format!("index {index} was applied in term {applied}, its log has term {found}"));
            }
            if stored.is_some_and(|stored| stored.term < apply.applied_term) {
                return Err("its raft state is older than what was applied".to_owned());
            }
        }
        self.readable(id, apply.applied_index + 1, last)
    }

    /// Checks that the entries from `next` to `last` can be read, because they are still to be applied.
    fn readable(&self, id: u64, mut next: u64, last: u64) -> Result<(), String> {
        while next <= last {
            let entries = self.log.entries(id, next, last + 1, CHECKED_BYTES).map_err(|error| error.to_string())?;
            next += entries.len() as u64;
        }
        Ok(())
    }

    pub fn apply_state(&self, id: u64) -> Result<ApplyState, String> {
        let bytes = read(self.db, HostKey::ApplyState(id)).map_err(|error| error.to_string())?;
        bytes.and_then(|bytes| ApplyState::decode(&bytes)).ok_or_else(|| "its apply state cannot be read".to_owned())
    }
}

pub fn read(db: &DB, key: HostKey) -> Result<Option<Vec<u8>>, braid_rows::Error> {
    db.get_cf(db.cf_handle(CF_HOST).expect("opened with the database"), key.encode())
}
