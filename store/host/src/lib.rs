//! Many raft groups over one log: the multi-raft host, for any state machine.
//!
//! A store runs all its regions on one host; placement runs its single group on another. The host is responsible for the raft groups, the
//! shared raft-engine log, the RocksDB instance, the order of applying, snapshots, log truncation, splits and confirming leaders. The state
//! machine decides what entries mean ([`StateMachine`], [`RegionMachine`]).
//!
//! ```text
//!            propose / split / transfer / confirm                    RaftFrame, snapshots
//!  machine ───────────────────────────────────►  raft worker(s)  ◄──────────────────────►  transport ── other hosts
//!     ▲   ◄── on_follower ─────────────────────  step, tick, ready
//!     │                                          leader sends, one log write + fsync for all regions, acks
//!     │                                              │ committed entries
//!     └── apply, on_leader, on_region, done ◄──  apply thread  ── RocksDB (data + apply state in one batch)
//! ```
//!
//! Deliberately absent: clocks, threads or I/O in the pure parts ([`liveness::store_liveness`], `peer`); retries on behalf of clients; any
//! knowledge of keys beyond their order.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use braid_proto::id::Term;
use braid_proto::pb::{Peer, RaftFrame, Region, SnapshotManifest};
use braid_rows::{ColumnFamilyDescriptor, DB, Options, ReadOptions, WriteBatch};
use bytes::Bytes;
use rocksdb::DBCompressionType;

mod admin;
mod applied;
mod apply;
mod buffer_spill;
pub mod config;
mod context;
mod database;
mod destroy;
mod disk_space;
mod error;
mod host;
mod inbound;
mod leader_cause;
pub mod liveness;
mod log;
mod log_purge;
mod low_priority;
mod mailbox;
pub mod memory_disk;
mod merge_source;
mod meta;
mod metrics;
mod open;
mod parse;
mod peer;
mod peer_handle;
pub mod queue_delay;
mod read_index;
mod recovery;
mod region_map;
mod region_table;
mod rng;
mod seqlock;
mod sim_executor;
mod snapshot;
mod snapshot_stream;
mod sync;
mod tasks;
#[cfg(test)]
mod tests;
pub mod transport;
mod wakeup;
mod worker;

pub use admin::conf_change::{AdminCallback, ChangeRejected, PeerChange, votes_new, votes_old};
pub use admin::merge::Frozen;
pub use admin::split::SplitSpec;
pub use braid_rows::writes_wait_for_space;
pub use braid_world::rate_limiter::ByteRateLimiter;
pub use disk_space::{DiskAllowance, DiskSpace, SpaceReservation, request_reserve, take_reserve_request};
pub use error::OpenError;
pub use host::Host;
pub use leader_cause::explain_leader;
pub use low_priority::{at_low_priority, blocking_at_low_priority, lower_priority};
pub use open::{OfflineHostDir, begin_use, is_used, owner};
pub use peer_handle::{PROPOSAL_BYTES_MAX, PeerHandle, ProposalBurst, TransferCallback};
pub use recovery::corruption::{
    allow_restart, corruption_advice, is_corruption, may_restart, record_corruption, restart_if_corrupt,
    restart_process,
};
pub use recovery::data_loss::{ASIDE, LOST, has_quorum_without};
pub use recovery::unsafe_recovery::{RECOVERY_JUMP, spans_recovery};
pub use snapshot_stream::SnapshotStream;

/// The meaning of the entries of a host's regions. One value serves all regions of a host.
pub trait StateMachine: Send + Sync + 'static {
    /// Column families for the regions' data, in addition to the host's own.
    fn column_families(&self) -> Vec<ColumnFamilyDescriptor>;

    /// Called once for every peer before it takes part in anything: at start, at creation, and for the child of a split. Called again for
    /// the same peer after a snapshot has replaced the region's data; that peer then gets a new machine.
    fn open_region(&self, db: Arc<DB>, peer: PeerHandle) -> Arc<dyn RegionMachine>;

    /// A split is being applied. Next, the parent gets its new range, and the child is opened.
    fn before_split(&self, _parent: &Region, _child: &Region) {}

    /// The key ranges that contain the data of `region`: snapshots copy them, and destroying a peer deletes them. Data that the machine
    /// derives from them and keeps elsewhere is handled in [`Self::before_clear`] and [`Self::on_snapshot`].
    fn data_ranges(&self, region: &Region) -> Vec<DataRange>;

    /// Options for files with rows of `family` in a raft snapshot. The receiver may keep these files unchanged for a long time.
    fn file_options(&self, family: &str) -> Options {
        _ = family;
        let mut options = Options::default();
        options.set_compression_type(DBCompressionType::Lz4);
        options
    }

    /// The files of a raft snapshot are about to be ingested for `region`, which had no replica here.
    fn before_ingest(&self, _db: &DB, _region: &Region, _manifest: &SnapshotManifest) {}

    /// Called once at start, before anything is read or replaced. An error says why the directory cannot be used.
    ///
    /// # Errors
    /// The machine's own rows cannot be read.
    fn opened(&self, db: &Arc<DB>) -> Result<(), String> {
        _ = db;
        Ok(())
    }

    /// Called once at start, before any region is opened. `last` is the incarnation of the start before, unless data was lost since.
    ///
    /// # Errors
    /// The machine's own rows cannot be read or written.
    fn started(&self, db: &DB, last: Option<u64>, incarnation: u64) -> Result<(), String> {
        _ = (db, last, incarnation);
        Ok(())
    }

    /// This start has accepted a loss, so the rows may not fit the entries that are in the log. `last_indexes` has the last one of each
    /// region. Called before any region is opened.
    fn loss_accepted(&self, last_indexes: std::collections::BTreeMap<u64, u64>) {
        _ = last_indexes;
    }

    /// Entries with this data, of any regions, will probably be applied next, and reads wait for the disk. Brings what they need into the
    /// caches, and changes nothing. Called on an apply thread.
    fn read_ahead(&self, db: &DB, entries: &[&Bytes]) {
        _ = (db, entries);
    }

    /// What a receiver of a raft snapshot must know about all data of this host; 0 if nothing.
    fn snapshot_mark(&self) -> i64 {
        0
    }

    /// See [`SnapshotManifest::series`].
    fn series(&self) -> Option<u64> {
        None
    }

    /// Whether [`Self::on_snapshot`] would derive anything from a row of `family` with this value.
    fn is_indexed(&self, family: &str, value: &[u8]) -> bool {
        _ = (family, value);
        true
    }

    /// Called before a raft snapshot with this mark is installed. The mark must be durable on return. May be called repeatedly.
    ///
    /// # Errors
    /// The mark cannot be written: fatal for the process.
    fn on_snapshot_mark(&self, mark: i64) -> Result<(), String> {
        _ = mark;
        Ok(())
    }

    /// Called before the data of `region` is deleted from its ranges. Deletes the data derived from it elsewhere, while that can still be
    /// found. Nothing is applied to the region meanwhile. May be called repeatedly, also when a part of the data is already deleted.
    ///
    /// # Errors
    /// The derived data cannot be found or deleted. This is fatal for the process if a raft snapshot is replacing the data. If a peer is
    /// being destroyed, for example because its data is damaged, leftovers must do no harm.
    fn before_clear(&self, db: &DB, region: &Region) -> Result<(), String> {
        _ = (db, region);
        Ok(())
    }

    /// Called after a raft snapshot has filled the ranges of `region`, before the region is opened or takes part in anything. Writes the
    /// data derived from it elsewhere. If that is written with the WAL enabled, it is as durable as the installation. May be called
    /// repeatedly.
    ///
    /// # Errors
    /// The derived data cannot be written: fatal for the process.
    fn on_snapshot(&self, db: &DB, region: &Region, manifest: &SnapshotManifest) -> Result<(), String> {
        _ = (db, region, manifest);
        Ok(())
    }

    /// The peer `own` has lost a recovery, and its data is about to be deleted. Keeps what people may want of it in the directory
    /// [`ASIDE`], durably. May be called again after it has succeeded, when a part of the data is already deleted.
    ///
    /// # Errors
    /// It cannot be kept. The data stays then.
    fn set_aside(&self, db: &DB, region: &Region, own: Peer) -> Result<(), String> {
        _ = (db, region, own);
        Ok(())
    }

    /// The new region `piece` continues with some of the data of `from`, which ends. Adds to `batch` what else it needs.
    fn recover_range(&self, db: &DB, from: &Region, piece: &Region, batch: &mut WriteBatch) {
        _ = (db, from, piece, batch);
    }

    /// `target`, as it is before the merge, absorbs `source`, as it was frozen. The data of `source` stays where it is; everything else
    /// that has to change is added to `batch`, which the host writes synced. Called on the apply thread of every replica, after everything
    /// before the merge is applied in both regions. Called again after a crash if the batch was not durable yet.
    ///
    /// # Errors
    /// It cannot be determined what has to change: fatal for the process.
    fn merge(&self, db: &DB, target: &Region, source: &Region, batch: &mut WriteBatch) -> Result<(), String> {
        _ = (db, target, source, batch);
        Ok(())
    }
}

/// A half-open range of raw RocksDB keys in one column family. An empty `end` is unbounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataRange {
    pub cf: &'static str,
    /// First key.
    pub start: Vec<u8>,
    /// First key after the range; empty if it has no end.
    pub end: Vec<u8>,
}

impl DataRange {
    /// `end`, or a key after all rows: none starts with `ff`.
    pub fn upper_bound(&self) -> &[u8] {
        if self.end.is_empty() { &[0xff; 32] } else { &self.end }
    }

    /// For a scan of the range that leaves the block cache alone.
    fn read_options<'a>(&self) -> ReadOptions<'a> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(self.start.clone());
        if !self.end.is_empty() {
            options.set_iterate_upper_bound(self.end.clone());
        }
        options
    }
}

/// A committed data entry.
#[derive(Clone, Debug)]
pub struct DataEntry {
    pub index: u64,
    pub term: Term,
    pub data: Bytes,
}

/// The state machine of one replica of a region. Called from the host's threads, so it must not block on anything but RocksDB.
///
/// A host can have several apply threads. Their calls for one region never overlap, but those for different regions do.
pub trait RegionMachine: Send + Sync + 'static {
    /// Whether the entry with this data adds to what is stored. A host that runs short of space rejects such entries first.
    fn grows_data(&self, data: &Bytes) -> bool {
        _ = data;
        true
    }

    /// Applies `entries` in index order. `batch` already contains the matching apply state; the machine adds its changes and writes the
    /// batch exactly once (with the RocksDB WAL, not synced). Must be deterministic: equal entries result in equal data on every replica. A
    /// write error is fatal for the process.
    fn apply(&self, entries: &[DataEntry], batch: WriteBatch);

    /// This peer leads in `term`, and the first entry of the term is applied: evaluation may start (rule O2). Called on the apply thread,
    /// after everything before that entry is applied.
    fn on_leader(&self, term: Term);

    /// This peer does not lead in `term`, or no longer does. `leader` is the current leader, if known. Called on a raft worker as soon as
    /// that is clear. This call and [`Self::on_leader`] come from different threads and may overtake each other, so compare the terms.
    fn on_follower(&self, term: Term, leader: Option<Peer>);

    /// Called instead of [`Self::on_follower`] if this peer has stepped down in a transfer, and its successor is not elected yet.
    fn on_leader_transferred(&self, term: Term, _successor: Peer) {
        self.on_follower(term, None);
    }

    /// An applied entry has changed the region's range, peers or epoch. Called on the apply thread in log order.
    fn on_region(&self, region: &Region);

    /// The region is frozen until its neighbour absorbs it, or (`None`) it is no longer frozen. Called on the apply thread in log order,
    /// after [`Self::on_region`], and once after the start of a peer that is frozen.
    fn on_frozen(&self, frozen: Option<&Frozen>) {
        _ = frozen;
    }

    /// The region has absorbed `source` and is now `merged`. Called on the apply thread once this is durable, after [`Self::on_region`] and
    /// before [`Self::on_destroyed`] of the source's machine.
    fn on_merged(&self, source: &Region, merged: &Region) {
        _ = (source, merged);
    }

    /// Whether an entry with this data must be applied alone: everything before it is written first, everything after it later.
    fn needs_own_batch(&self, data: &[u8]) -> bool {
        _ = data;
        false
    }

    /// The host could not read data of the region while making a raft snapshot; `why` is the error. If this returns false, the machine does
    /// nothing about it, and the host replaces its directory at its next start. Called on the apply thread.
    fn on_corruption(&self, why: &str) -> bool {
        _ = why;
        false
    }

    /// The [supporters](PeerHandle::supporters) of this peer may no longer confirm it. Called before this host sends anything that could let
    /// another peer lead. Must not block.
    fn on_quorum_change(&self) {}

    /// Approximate size of the data in bytes, and its number of keys, for reports.
    fn approximate_size(&self) -> (u64, u64);

    /// This peer is gone for good, because it was removed from its region or the region has ended. Requests that wait for it here will not
    /// be answered. Called once, on the apply thread, after the removal is durable and before the data is deleted (data that another region
    /// has absorbed is not deleted). No other call follows.
    fn on_destroyed(&self) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// Committed and applied here.
    Applied,
    /// It will certainly never happen: no log that can still win contains it.
    Dropped,
    /// The outcome cannot be determined here, because the peer was destroyed or a snapshot has replaced the log at this index.
    Unknown,
}

/// Called exactly once. `Applied` is reported on the apply thread, in log order, after [`RegionMachine::apply`] has returned.
pub type ProposalCallback = Box<dyn FnOnce(ProposalOutcome) + Send + 'static>;

/// Delivers frames between hosts. Its queues are bounded and may drop frames; raft repeats what is lost.
pub trait Transport: Send + Sync + 'static {
    /// Queues `frame` for host `frame.to_host`. Never blocks. Returns false if the frame was dropped because the queue is full or the host
    /// unknown.
    fn send(&self, frame: RaftFrame) -> bool;

    /// The hosts to which the last connection attempt of host `from` has failed. Only a hint: they may still be running.
    fn unreachable(&self, domain: braid_proto::pb::Domain, from: u64) -> Vec<u64> {
        _ = (domain, from);
        Vec::new()
    }

    /// Sends a raft snapshot. `frame` contains the one MsgSnapshot. `done` is called exactly once, with the reason if sending failed.
    fn send_snapshot(&self, frame: RaftFrame, data: SnapshotStream, done: Box<dyn FnOnce(Result<(), String>) + Send>);
}

/// Receives frames and raft snapshots from the transport.
pub trait Inbound: Send + Sync + 'static {
    /// Receives a frame for this host. Never blocks; if a mailbox is full, the frame is dropped.
    fn receive(&self, frame: RaftFrame);

    /// Reserves disk space for a raft snapshot of this size, which is about to arrive. The reservation ends when the returned claim is
    /// dropped.
    ///
    /// # Errors
    /// There is not enough space. The sender tries again later.
    fn reserve_snapshot_space(&self, bytes: u64) -> Result<SpaceReservation, String> {
        _ = bytes;
        Ok(SpaceReservation::default())
    }

    /// Receives a complete snapshot. Its files are in `dir`, named `0.sst`, `1.sst`, ... in the order of the manifest, synced and checked
    /// against the manifest's sizes and checksums. From now on the directory belongs to the host, which removes it.
    fn receive_snapshot(&self, frame: RaftFrame, dir: PathBuf);

    /// Directory for incoming snapshots. It is on the same disk as the data, so that files can be moved.
    fn snapshot_dir(&self) -> &Path;

    /// Limits the write rate in [`Self::snapshot_dir`].
    fn snapshot_pace(&self) -> Arc<ByteRateLimiter>;
}
