//! Applies entries to a database that was salvaged. It may lack rows that an entry supersedes, or have later ones, because its column
//! families were flushed at different times. Otherwise such a contradiction ends the process, and would do so at every start.

use std::collections::BTreeMap;

use braid_proto::pb::{Change, TxnEffect};
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::region::RegionData;
use super::scan::{EngineReader, decode_live};

impl RegionData {
    /// Whether the entry at `index` was in the log when this start accepted a loss.
    pub fn predates_salvage(&self, index: u64) -> bool {
        self.boundary.salvaged_upto.get().and_then(|all| all.get(&self.region.0)).is_some_and(|last| index <= *last)
    }

    /// Returns `txns` with changes that supersede the records that are here, and without those that have taken effect.
    pub fn rebase(&self, txns: &[TxnEffect]) -> Result<Vec<TxnEffect>, Damaged> {
        let stored = |key: &[u8]| {
            let row = EngineReader::now(&self.db).live(key)?;
            row.map(|row| decode_live(key, &row).map(|live| (live.head.mod_revision, live.sub))).transpose()
        };
        let (mut all, mut written) = (Vec::new(), BTreeMap::new());
        for txn in txns {
            let mut rebased = TxnEffect { revision: txn.revision, ..TxnEffect::default() };
            for (at, change) in txn.changes.iter().enumerate() {
                let position = (txn.revision, txn.subs.get(at).copied().unwrap_or(at as u32));
                let live = written.get(&change.key).copied().map_or_else(|| stored(&change.key), Ok)?;
                if live.map_or(!change.delete, |live| live < position) {
                    let supersedes = live.map_or(0, |(revision, _)| revision);
                    rebased.changes.push(Change { supersedes, superseded: Bytes::new(), ..change.clone() });
                    rebased.subs.push(position.1);
                    written.insert(&change.key, (!change.delete).then_some(position));
                }
            }
            all.push(rebased);
        }
        Ok(all)
    }
}
