//! The data regions as a state machine of the host: their column families, their data, and one [`RegionPeer`] for each. The host's calls to
//! a single peer are in `region`.
//!
//! [`RegionPeer`]: crate::region::RegionPeer

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_host::{DataRange, PeerHandle, RegionMachine, StateMachine, blocking_at_low_priority};
use braid_proto::pb::{Peer, Region, SnapshotManifest};
use braid_rows::{ColumnFamilyDescriptor, DB, Options, WriteBatch};
use braid_store_core::entry::DecodedTxns;
use bytes::Bytes;

use crate::disk::reclaim::make_way;
use crate::engine::{self, EngineOptions};
use crate::regions::RegionRegistry;

mod region;

pub struct KvStateMachine {
    regions: Arc<RegionRegistry>,
    engine: EngineOptions,
}

impl KvStateMachine {
    /// The host's regions are added to `regions`.
    pub fn new(regions: Arc<RegionRegistry>, engine: EngineOptions) -> Self {
        Self { regions, engine }
    }

    /// The rows under the id of `region` are about to be deleted, so none may be added.
    fn stop_upkeep(&self, region: &Region) {
        if let Some(peer) = self.regions.get(region.region_id()) {
            peer.data().stop_upkeep();
        }
    }
}

impl StateMachine for KvStateMachine {
    fn column_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let context = self.regions.context();
        if context.space.may_be_short() {
            context.boundary.hold_compactions();
        }
        let mut options = self.engine;
        // RocksDB flushes a memtable that its write-ahead log overfills, and does not open if that fails. The limit of that log still
        // bounds the memory afterwards.
        if context.space.has_less_than(options.memtable_bytes as u64 * 3 / 2) {
            options.memtable_bytes *= 3;
        }
        engine::column_families(&options, &context.boundary)
    }

    fn open_region(&self, db: Arc<DB>, peer: PeerHandle) -> Arc<dyn RegionMachine> {
        self.regions.open(db, peer)
    }

    fn before_split(&self, parent: &Region, child: &Region) {
        self.regions.before_split(parent.region_id(), child);
    }

    fn data_ranges(&self, region: &Region) -> Vec<DataRange> {
        engine::data_ranges(region)
    }

    fn file_options(&self, family: &str) -> Options {
        engine::file_options(family)
    }

    fn before_ingest(&self, db: &DB, region: &Region, manifest: &SnapshotManifest) {
        let files = |cf: &'static str| manifest.files.iter().filter(move |file| file.cf == cf);
        for range in engine::data_ranges(region).iter().filter(|range| engine::LARGE_FAMILIES.contains(&range.cf)) {
            if let Err(error) = make_way(db, range, files(range.cf).map(|file| file.bytes).sum()) {
                tracing::warn!(region = %region.region_id(), %error, "failed to cut an SST file; compactions will rewrite the new replica");
            }
        }
    }

    fn opened(&self, db: &Arc<DB>) -> Result<(), String> {
        self.regions.context().boundary.open(db).map_err(|damage| damage.0)
    }

    fn started(&self, db: &DB, last: Option<u64>, incarnation: u64) -> Result<(), String> {
        engine::continue_series(db, &self.regions.context().boundary, last, incarnation).map_err(|damage| damage.0)
    }

    fn loss_accepted(&self, last_indexes: BTreeMap<u64, u64>) {
        _ = self.regions.context().boundary.salvaged_upto.set(last_indexes);
    }

    fn read_ahead(&self, db: &DB, entries: &[&Bytes]) {
        let mut txns = DecodedTxns::default();
        for data in entries {
            // Apply reports an entry that cannot be decoded.
            _ = txns.decode(data);
        }
        engine::read_ahead(db, txns.all());
    }

    fn snapshot_mark(&self) -> i64 {
        self.regions.context().boundary.floor()
    }

    fn on_snapshot_mark(&self, mark: i64) -> Result<(), String> {
        self.regions.context().boundary.raise(mark).map(drop).map_err(|damage| damage.0)
    }

    fn merge(&self, db: &DB, target: &Region, source: &Region, batch: &mut WriteBatch) -> Result<(), String> {
        self.stop_upkeep(source);
        engine::merge(db, &self.regions.context().boundary, target, source, batch).map_err(|damage| damage.0)
    }

    fn set_aside(&self, db: &DB, region: &Region, own: Peer) -> Result<(), String> {
        crate::recovery::set_aside::save_keys(db, region, own)
    }

    fn recover_range(&self, db: &DB, from: &Region, piece: &Region, batch: &mut WriteBatch) {
        if let Some(peer) = self.regions.get(from.region_id()) {
            engine::mark_recovered_region(db, piece, peer.data().ceiling(), batch);
        }
    }

    fn before_clear(&self, db: &DB, region: &Region) -> Result<(), String> {
        self.stop_upkeep(region);
        blocking_at_low_priority(|| engine::delete_lease_index(db, region)).map_err(|damage| damage.0)
    }

    fn series(&self) -> Option<u64> {
        self.regions.context().boundary.series.get().copied()
    }

    fn is_indexed(&self, family: &str, value: &[u8]) -> bool {
        engine::is_indexed(family, value)
    }

    fn on_snapshot(&self, db: &DB, region: &Region, manifest: &SnapshotManifest) -> Result<(), String> {
        let boundary = &self.regions.context().boundary;
        // The sender's floor may be lower, and its files may still have rows below its own.
        boundary.note_late_history();
        engine::adopt_counts(db, boundary, region.region_id(), manifest.series).map_err(|damage| damage.0)?;
        if manifest.needs_no_index {
            return Ok(());
        }
        blocking_at_low_priority(|| engine::build_lease_index(db, region)).map_err(|damage| damage.0)
    }
}
