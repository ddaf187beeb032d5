//! Destroys a peer that was removed from its region, with everything that it has here. It never comes back.
//!
//! A removal is known from one of these: the peer applies it; a message from a member with a newer configuration; a message to a later peer
//! of the region on this host; placement, which is asked about peers that know no leader.
//!
//! | step                       | thread | after it, a crash finds                         | redo            |
//! |----------------------------|--------|-------------------------------------------------|-----------------|
//! | tombstone, then a sync     | apply  | a tombstone with data to clear; the log         | steps 2 to 4    |
//! | log cleaned, synced        | worker | a tombstone with data to clear                  | steps 3 and 4   |
//! | data deleted               | helper | the same                                        | steps 3 and 4   |
//! | tombstone without data     | helper | a tombstone: the peer's id never comes back     | nothing         |
//!
//! The apply thread does not wait for its sync. A crash before that finds the peer as it was, and it learns of its removal again.
//!
//! If the peer has lost a recovery, its tombstone says so, and step 3 begins by setting its data aside.
//!
//! From the first step to the last, the region's range stays reserved and its id is taken. So no other region can have data where the old
//! data is deleted. After a restart, the remaining steps are done before any region is opened.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::id::PeerId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Peer, Region};
use braid_rows::{DB, WriteBatch, WriteOptions};
use prost::Message as _;

use crate::StateMachine;
use crate::context::HostContext;
use crate::error::fatal;
use crate::mailbox::TaskResult;
use crate::meta::{CF_HOST, HostKey, PeerState, RegionState};
use crate::peer_handle::no_quorum;
use crate::recovery::corruption;
use crate::recovery::data_loss;
use crate::recovery::unsafe_recovery::spans_recovery;
use crate::region_map::RegionMap;
use crate::region_table::RangeReservation;
use crate::snapshot::clear;
use crate::tasks::ApplyDelegate;

/// Longer than an ordinary read takes.
const READERS_GRACE: Duration = Duration::from_millis(100);

/// Step 1, for a peer that the worker has given up. False: it stays, because it was frozen, or because its region is being created or
/// installed, or because another region is about to replace its data.
pub(crate) fn tombstone_peer(
    core: &Arc<HostContext>,
    regions: &mut RegionMap<ApplyDelegate>,
    region: u64,
    own: Peer,
) -> bool {
    // If the worker has given up a blank peer, the region may have been created with another one since. That one stays.
    if let Some(delegate) = regions.get(&region).filter(|delegate| delegate.handle.0.peer.id == own.id) {
        // It may have been frozen after the worker's check.
        let tombstoned = !core.is_needed_for_merge(&delegate.handle) && delegate.write_tombstone(core);
        match tombstoned {
            true => _ = regions.remove(&region),
            false => {
                core.notify_worker(region, TaskResult::Tombstoned { region, peer: own.id, buried: false, data: None })
            }
        }
        return tombstoned;
    }
    // Held during the write, so that the region is not created while its tombstone is being written.
    let table = core.table.lock();
    let blank = table.get(region).is_none() && !table.is_reserved(region);
    // If the peer has ended in another way meanwhile, its tombstone says more than this one.
    if blank && core.last_destroyed_peer(region).is_none_or(|tombstoned| tombstoned < own.id) {
        let state = RegionState::tombstone(Region { id: region, ..Region::default() }, own, false);
        write(&core.db, false, |batch, cf| {
            batch.put_cf(cf, HostKey::RegionState(region).encode(), state.encode_to_vec())
        });
    }
    drop(table);
    core.notify_worker_after_sync(region, TaskResult::Tombstoned { region, peer: own.id, buried: blank, data: None });
    blank
}

impl ApplyDelegate {
    /// Step 1, for a peer that holds data. False: a raft snapshot of another region is about to replace the data, which ends the peer. If
    /// that snapshot is rejected after all, the peer stays until it is told again that it was removed.
    pub fn write_tombstone(&self, core: &Arc<HostContext>) -> bool {
        let (region, shared) = (self.handle.region(), &self.handle.0);
        {
            // Locked until the write is done: raft snapshots end peers under this lock, too.
            let mut table = core.table.lock();
            if shared.gone.load(Ordering::Acquire) || table.is_taken_over(region.id, &region.range()) {
                return false;
            }
            shared.gone.store(true, Ordering::Release);
            shared.quorum.store(no_quorum());
            let aside = shared.is_superseded.load(Ordering::Acquire) || core.env.is_fenced(&self.handle);
            write(&core.db, false, |batch, cf| add_tombstone(batch, cf, &region, shared.peer, aside));
            // CRASH: the tombstone may be there, log and data are too. Safe: the start-up removes both before it opens anything.
            table.remove(region.id);
            assert!(table.reserve(region.id, region.range()), "no other region was in the range of r{}", region.id);
        }
        core.refresh_neighbours();
        tracing::info!(region = %region.region_id(), peer = %PeerId(shared.peer.id), epoch = %region.region_epoch(), "peer destroyed");
        metrics::counter!("braid_raft_peers_destroyed_total").increment(1);
        self.machine.on_destroyed();
        let data = Some(Box::new((*region).clone()));
        core.notify_worker_after_sync(
            region.id,
            TaskResult::Tombstoned { region: region.id, peer: shared.peer.id, buried: true, data },
        );
        true
    }
}

/// The tombstone of a peer whose data is still there.
pub(crate) fn add_tombstone(
    batch: &mut WriteBatch,
    cf: braid_rows::CfHandle<'_>,
    region: &Region,
    own: Peer,
    aside: bool,
) {
    let state = RegionState { aside, ..RegionState::tombstone(region.clone(), own, true) };
    batch.put_cf(cf, HostKey::RegionState(region.id).encode(), state.encode_to_vec());
    batch.delete_cf(cf, HostKey::ApplyState(region.id).encode());
    batch.delete_cf(cf, HostKey::SnapshotRaftState(region.id).encode());
}

/// Step 1 alone.
#[cfg(test)]
pub(crate) fn put_tombstone(db: &DB, region: &Region, own: Peer) {
    write(db, true, |batch, cf| add_tombstone(batch, cf, region, own, false));
}

/// Steps 3 and 4 while the host is running. Afterwards the region's range is free.
pub(crate) fn clear_destroyed_peer(core: &HostContext, region: &Region) {
    if let Some(RegionState { aside: true, own: Some(own), .. }) = core.tombstone_state(region.id)
        && let Err(why) = core.machine.set_aside(&core.db, region, own)
    {
        tracing::error!(
            region = %region.region_id(),
            why,
            "failed to quarantine a replica; its key range cannot be hosted here until a restart"
        );
        return;
    }
    let live = core.table.lock().ranges_in(&region.range());
    if let Err(why) = clear_data(&core.db, &*core.machine, region, &live) {
        let what = format_args!("the data of r{}, whose peer is destroyed, cannot be deleted", region.id);
        corruption::fatal_for_data(core.db.path(), what, &why);
    }
    // CRASH: the data is gone, the tombstone still says that it must be deleted. Safe: no other region has the range yet.
    let Some(grave) = core.tombstone_state(region.id) else {
        fatal(format_args!("the data of r{} is deleted, but the tombstone that said so is missing", region.id));
    };
    put_cleared(&core.db, region.id, &grave);
    core.table.lock().release(region.id, RangeReservation::DestroyedData);
    core.table_changed.notify_all();
    core.notify_worker(region.id, TaskResult::Cleared { region: region.id });
}

/// Step 3: deletes the data of `region`, except what is in `live` ranges. Can be repeated. The peer may have been destroyed because its
/// data is damaged. Then data that the machine derived from it may not be found. It stays, and readers ignore it.
pub(crate) fn clear_data(
    db: &DB,
    machine: &dyn StateMachine,
    region: &Region,
    live: &[KeyRange],
) -> Result<(), String> {
    let is_unread = await_readers(db);
    for piece in uncovered(&region.range(), live) {
        let piece = Region { start: piece.start, end: piece.end, ..region.clone() };
        if let Err(why) = machine.before_clear(db, &piece) {
            tracing::warn!(region = %region.region_id(), why, "failed to delete data derived from corrupt data");
        }
        for range in machine.data_ranges(&piece) {
            if let Some(cf) = db.cf_handle(range.cf).filter(|_| is_unread)
                && let Err(error) = db.delete_files_cf(cf, &range.start, range.upper_bound())
            {
                tracing::warn!(region = %region.region_id(), %error, "failed to delete SST files; compactions will reclaim the space");
            }
            clear(db, &range)?;
        }
    }
    Ok(())
}

/// Whether all RocksDB snapshots from before the peer's end are released soon. Only then may whole files be deleted: a long scan that
/// began before a split may still read these keys as those of another region.
#[allow(clippy::disallowed_methods, reason = "a simulation has no files")]
fn await_readers(db: &DB) -> bool {
    let Some(ended) = db.disk().map(rocksdb::DB::latest_sequence_number) else { return false };
    if db.has_snapshot_before(ended) {
        std::thread::sleep(READERS_GRACE);
    }
    !db.has_snapshot_before(ended)
}

/// Step 4: the tombstone `grave` of `region` no longer has data to delete. Its epoch stays: if the region was absorbed, it is later than
/// the peer's own, and proves to a region that is frozen for this one that it can be thawed.
pub(crate) fn put_cleared(db: &DB, region: u64, grave: &RegionState) {
    let state = RegionState { replaced: None, ..grave.clone() };
    write(db, true, |batch, cf| batch.put_cf(cf, HostKey::RegionState(region).encode(), state.encode_to_vec()));
}

fn write(db: &DB, sync: bool, fill: impl FnOnce(&mut WriteBatch, braid_rows::CfHandle<'_>)) {
    let mut batch = WriteBatch::new();
    fill(&mut batch, db.cf_handle(CF_HOST).expect("opened with the database"));
    if let Err(error) = db.write_opt(batch, &WriteOptions { sync }) {
        corruption::fatal_for_data(
            db.path(),
            format_args!("{} cannot be written", db.path().display()),
            error.as_ref(),
        );
    }
}

/// The parts of `range` that are in none of the `live` ranges, which must not overlap each other.
pub(crate) fn uncovered(range: &KeyRange, live: &[KeyRange]) -> Vec<KeyRange> {
    let mut live: Vec<&KeyRange> = live.iter().filter(|held| held.overlaps(range)).collect();
    live.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    let mut pieces = Vec::new();
    let mut start = range.start.clone();
    for held in live {
        if start < held.start {
            pieces.push(KeyRange { start, end: held.start.clone() });
        }
        if held.end.is_empty() {
            return pieces;
        }
        start = held.end.clone();
    }
    if range.end.is_empty() || start < range.end {
        pieces.push(KeyRange { start, end: range.end.clone() });
    }
    pieces
}

impl HostContext {
    /// The region has the configuration `conf_ver` without `peer`. If a recovery has led there, the peer's data will be set aside.
    pub fn keep_if_superseded(&self, region: u64, peer: u64, conf_ver: u64) {
        let handle = self.table.lock().get(region).filter(|handle| handle.0.peer.id == peer).cloned();
        if let Some(handle) = handle.filter(|handle| spans_recovery(handle.region().region_epoch().conf_ver, conf_ver))
        {
            handle.0.is_superseded.store(true, Ordering::Release);
        }
    }

    /// The same for a peer that was given up with its directory.
    pub fn keep_lost_if_superseded(&self, region: u64, conf_ver: u64) {
        let known = self.lost_peers.lock().get(&region).map(|(region, _)| region.region_epoch().conf_ver);
        if let Some(dir) = self.snap_dir.parent().filter(|_| known.is_some_and(|known| spans_recovery(known, conf_ver)))
        {
            data_loss::keep(dir);
        }
    }

    /// `region` no longer counts on the peer that this host has given up. After the last one, what was set aside is deleted. The flag in
    /// the tombstone stays: a raft snapshot of a later peer may be overwriting it, and after a restart placement says the same again.
    pub fn forget_lost_peer(&self, region: u64) {
        let was_last = {
            let mut missed = self.lost_peers.lock();
            missed.remove(&region).is_some() && missed.is_empty()
        };
        if let Some(dir) = self.snap_dir.parent().filter(|_| was_last) {
            data_loss::clear(dir);
        }
    }

    /// The id of the newest peer of `region` that was destroyed on this host.
    pub fn last_destroyed_peer(&self, region: u64) -> Option<u64> {
        self.tombstone_state(region).map(|state| state.own.map_or(u64::MAX, |own| own.id))
    }

    /// The highest peer id of `region` that a message cannot create. Peers up to this one were destroyed. If the data of this host is
    /// damaged, no peer can be created before the directory has been replaced, and no other region needs what was set aside.
    pub fn tombstone(&self, region: u64) -> Option<u64> {
        let is_missed = self.lost_peers.lock().keys().any(|other| *other != region);
        let waits = |dir| data_loss::has_recorded_corruption(dir) || (is_missed && data_loss::is_set_aside(dir));
        let damaged = self.snap_dir.parent().is_some_and(waits);
        if damaged { Some(u64::MAX) } else { self.last_destroyed_peer(region) }
    }

    /// The state of the newest peer of `region` that was destroyed.
    pub fn tombstone_state(&self, region: u64) -> Option<RegionState> {
        match self.db.get_cf(self.cf_host(), HostKey::RegionState(region).encode()) {
            Ok(None) => None,
            Ok(Some(bytes)) => match RegionState::decode(&*bytes) {
                Ok(state) => (state.state() == PeerState::Tombstone).then_some(state),
                Err(error) => fatal(format_args!("the state of r{region} cannot be read: {error}")),
            },
            Err(error) => {
                let what = format_args!("the state of r{region} cannot be read");
                corruption::fatal_for_data(self.db.path(), what, error.as_ref())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;
    use braid_proto::pb::Domain;

    use super::*;
    use crate::config::HostConfig;
    use crate::tests::kv::{CF, Kv};

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn whole_files_are_deleted_unless_an_older_snapshot_may_read_them() {
        let (dir, kv) = (tempfile::tempdir().unwrap(), Kv::default());
        let config = HostConfig::new(dir.path().to_owned(), Domain::Store, ClusterId(1), 1);
        let db = crate::database::open_db(&config, dir.path(), &kv).unwrap();
        let data = db.cf_handle(CF).unwrap();
        // RocksDB keeps a file that is being compacted.
        db.set_options_cf(data, &[("disable_auto_compactions", "true")]).unwrap();
        for key in ["a", "b", "c"] {
            db.put_cf(data, key, "v").unwrap();
            db.compact_range_cf(data, Some(key), Some(key));
        }
        let files_after_clear = |start: &'static str, end: &'static str| {
            let region = Region { id: 1, start: start.into(), end: end.into(), ..Region::default() };
            put_tombstone(&db, &region, Peer::voter(11, 1));
            clear_data(&db, &kv, &region, &[]).unwrap();
            assert_eq!(db.get_cf(data, start), Ok(None));
            db.live_files().unwrap().iter().filter(|file| file.column_family_name == CF).count()
        };
        assert_eq!(files_after_clear("a", "b"), 2, "the neighbour's file stays");
        let snapshot = db.snapshot();
        assert_eq!(files_after_clear("b", "c"), 2);
        assert!(snapshot.get_cf(data, "b").unwrap().is_some());
    }

    #[test]
    fn only_what_nobody_else_holds_is_deleted() {
        let all = range("b", "m");
        assert_eq!(uncovered(&all, &[]), std::slice::from_ref(&all));
        assert_eq!(uncovered(&all, &[range("a", "b"), range("m", "")]), std::slice::from_ref(&all));
        assert_eq!(uncovered(&all, &[range("e", "g"), range("a", "c")]), [range("c", "e"), range("g", "m")]);
        assert_eq!(uncovered(&all, &[range("k", "")]), [range("b", "k")]);
        assert_eq!(uncovered(&all, &[range("", "")]), []);
        assert_eq!(uncovered(&range("b", ""), &[range("c", "d")]), [range("b", "c"), range("d", "")]);
    }
}
