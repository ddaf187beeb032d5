//! A recovery continues with only some keys of an old copy, because newer copies have the others, and perhaps its region's id too. The
//! peer ends, and each range of those keys becomes a new region over the same rows, like the child of a split.
//!
//! | step                                   | after it, a crash finds                     | redo                 |
//! |----------------------------------------|---------------------------------------------|----------------------|
//! | the copy is set aside                  | the entry, not applied                      | everything           |
//! | tombstone and new regions, one write   | a tombstone with data to clear beside them  | as in `destroy`      |

use std::sync::atomic::Ordering;

use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_rows::WriteBatch;
use prost::Message as _;

use crate::PeerHandle;
use crate::context::HostContext;
use crate::destroy::{add_tombstone, clear_data, put_cleared};
use crate::mailbox::PeerOrigin;
use crate::meta::{ApplyState, HostKey, RegionState};
use crate::recovery::corruption::fatal_for_data;
use crate::region_table::RangeReservation;
use crate::tasks::ApplyTask;

impl HostContext {
    /// Replaces the peer by `pieces`, on its apply thread. After an error nothing has changed.
    pub fn recover_ranges(&self, handle: &PeerHandle, pieces: &[Region]) -> Result<(), String> {
        let (old, own) = (handle.region(), handle.0.peer);
        // A split in its log may have taken keys away since the census.
        let within = |piece: &Region| {
            let keys = piece.range().intersect(&old.range());
            (!keys.is_empty()).then(|| Region { start: keys.start, end: keys.end, ..piece.clone() })
        };
        let pieces: Vec<Region> = pieces.iter().filter_map(within).collect();
        self.machine.set_aside(&self.db, &old, own)?;
        let (mut batch, cf) = (WriteBatch::new(), self.cf_host());
        add_tombstone(&mut batch, cf, &old, own, false);
        for piece in &pieces {
            batch.put_cf(
                cf,
                HostKey::RegionState(piece.id).encode(),
                RegionState::normal(piece.clone(), &[]).encode_to_vec(),
            );
            batch.put_cf(cf, HostKey::ApplyState(piece.id).encode(), ApplyState::INITIAL.encode());
            self.machine.recover_range(&self.db, &old, piece, &mut batch);
        }
        {
            let table = self.table.lock();
            if table.is_taken_over(old.id, &old.range()) || handle.0.gone.swap(true, Ordering::AcqRel) {
                return Err("a raft snapshot of another region replaces it".to_owned());
            }
            // It stays in the table for now, so that nothing else takes its range.
            handle.0.frozen.store(None);
        }
        self.write_host(batch, true);
        let kept: Vec<KeyRange> = pieces.iter().map(Region::range).collect();
        if let Err(why) = clear_data(&self.db, &*self.machine, &old, &kept) {
            fatal_for_data(self.db.path(), format_args!("the rest of r{} cannot be deleted", old.id), &why);
        }
        put_cleared(&self.db, old.id, &RegionState::tombstone((*old).clone(), own, false));
        let mut table = self.table.lock();
        table.remove(old.id);
        table.release(old.id, RangeReservation::Snapshot);
        let handles: Vec<PeerHandle> = pieces.iter().map(|piece| self.insert_region(&mut table, piece, None)).collect();
        drop(table);
        self.schedule_apply(ApplyTask::Absorbed { region: old.id, own, rest: None });
        for handle in handles {
            tracing::warn!(from = %old.region_id(), region = %RegionId(handle.id()), "created a region from the keys of a stale replica");
            self.register_peer(handle, ApplyState::INITIAL, PeerOrigin::Created);
        }
        self.refresh_neighbours();
        Ok(())
    }
}
