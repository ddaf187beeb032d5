//! Once a second, makes sure that the disk has room for what must be written.
//!
//! 1. Check the disk, even if placement cannot be reached.
//! 2. Let RocksDB start compactions by itself only as long as there is room for them beside the raft log.
//! 3. Keep the write buffer small compared with the free space.
//! 4. List the files for the headroom and the limit of long keys if they have changed: on another thread, and the less often the more there are.

use std::sync::Arc;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_host::Host;
use braid_world::world;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::headroom::set_auto_compactions;
use crate::region::StoreContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two listings, for each file. The headroom of a small store follows its size, but that of a large one hardly changes.
const LISTING_PAUSE: Duration = Duration::from_millis(5);

/// The write buffer takes at most one part in so many of the free space, which does not show what a spill will write.
const BUFFER_SHARE: u64 = 64;
const BUFFER_BYTES_MIN: usize = 64 << 10;

pub async fn run_monitor(host: Arc<Host>, context: Arc<StoreContext>, mut stop: watch::Receiver<bool>) {
    // Whether RocksDB starts compactions by itself, if that is known.
    let mut compacts = (!context.boundary.compactions_wait()).then_some(true);
    // Bytes of files at the last listing, and the earliest time for the next one.
    let (mut listed, mut next_listing) = (0, Instant::now());
    let switches = TaskMonitor::new("pause or resume RocksDB compactions");
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return context.space.stop_waiting(),
            _ = ticks.tick() => {}
        }
        let space = &context.space;
        let files = space.measure(&host).files;
        if files != listed && next_listing <= Instant::now() {
            let (space, db) = (Arc::clone(space), host.db());
            // Otherwise the runtime ends.
            let Ok(count) = world::off_thread(move || space.list_files(&db)).await else { return };
            (listed, next_listing) = (files, Instant::now() + LISTING_PAUSE * count as u32);
        }
        space.refresh(space.measure(&host));
        let admission = space.admission();
        host.db().limit_buffer(
            usize::try_from(admission.host.snapshot_bytes / BUFFER_SHARE).unwrap_or(usize::MAX).max(BUFFER_BYTES_MIN),
        );
        let may = admission.compactions;
        if compacts != Some(may) {
            let db = host.db();
            match world::off_thread(move || set_auto_compactions(&db, may)).await {
                Ok(Ok(())) => compacts = Some(may),
                // The setting takes effect although it cannot be stored.
                Ok(Err(error)) if braid_rows::is_no_space(&error) => compacts = Some(may),
                Ok(Err(error)) => _ = switches.fail(&error),
                // The runtime ends.
                Err(_) => return,
            }
        }
        if compacts == Some(may) {
            switches.clear();
        }
    }
}
