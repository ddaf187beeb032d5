//! Once a second, makes sure that the disk has room for what must be written.
//!
//! 1. Check the disk, even if placement cannot be reached.
//! 2. Let RocksDB start compactions by itself only as long as there is room for them beside the raft log.
//! 3. Keep the write buffer small compared with the free space.
//! 4. On a full disk, reclaim what deletes and compactions of revisions have freed. Do the same in a store that was full a moment ago, for
//!    whatever reason: as long as it keeps what was compacted, it is full again after a few puts. (While its quota is used up, the
//!    heartbeat does this.)

use std::sync::Arc;
use std::time::Duration;

use braid_host::Host;
use braid_proto::pb::Shortage;
use braid_proto::pb::store_stats::Full;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use super::Reclaimer;
use super::deletes::Deletes;
use crate::compaction::GRACE;
use crate::engine::level0;
use crate::region::Shared;
use crate::space::let_compact;
use braid_world::world;

/// Time between two checks of the disk.
const LOOK: Duration = Duration::from_secs(1);

/// The write buffer takes at most one part in so many of the free space, which does not show what a spill will write.
const BUFFER_SHARE: u64 = 64;
const BUFFER_BYTES_MIN: usize = 64 << 10;

/// Checks the disk until `stop` is set.
pub async fn keep(host: Arc<Host>, shared: Arc<Shared>, mut stop: watch::Receiver<bool>) {
    let reclaimer = Arc::new(Reclaimer::default());
    // Whether RocksDB starts compactions by itself, if that is known.
    let mut compacts = (!shared.boundary.compactions_wait()).then_some(true);
    let mut level0_files = level0::FILES_MIN;
    let mut full_at: Option<Instant> = None;
    // The task that frees space, and the boundary for which it last ran.
    let mut making: Option<JoinHandle<bool>> = None;
    let mut made_for = 0;
    let mut deletes = Deletes::default();
    let mut ticks = tokio::time::interval(LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => {
                reclaimer.stop();
                shared.space.stop_waiting();
                return deletes.end().await;
            }
            _ = ticks.tick() => {}
        }
        let space = &shared.space;
        space.refresh(space.measure(&host));
        let admission = space.admission();
        host.db().limit_buffer(
            usize::try_from(admission.host.snapshot_bytes / BUFFER_SHARE).unwrap_or(usize::MAX).max(BUFFER_BYTES_MIN),
        );
        let may = admission.compactions;
        if may {
            deletes.look(host.db(), &shared);
            level0::adapt(host.db(), &mut level0_files).await;
        }
        if compacts != Some(may) {
            let db = host.db();
            match world::off_thread(move || let_compact(&db, may)).await {
                Ok(Ok(())) => compacts = Some(may),
                // The setting takes effect although it cannot be stored.
                Ok(Err(error)) if braid_rows::is_no_space(&error) => compacts = Some(may),
                Ok(Err(error)) => tracing::warn!(%error, may, "cannot tell RocksDB whether to compact; will try again"),
                // The runtime ends.
                Err(_) => return,
            }
        }
        let (full, boundary) = (admission.full, shared.boundary.get());
        if full != Full::NotFull {
            full_at = Some(Instant::now());
        }
        let was_full = full == Full::NotFull && full_at.is_some_and(|at| at.elapsed() < GRACE);
        if admission.host.shortage == Shortage::Deletes {
            reclaimer.end_rest();
        }
        let is_idle = making.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && (full == Full::Disk || was_full && made_for < boundary) {
            made_for = boundary;
            let (reclaimer, db, boundary) = (Arc::clone(&reclaimer), host.db(), Arc::clone(&shared.boundary));
            making = Some(world::off_thread(move || reclaimer.reclaim_in_full(&db, &boundary)));
        }
    }
}
