//! Keeps the key counts of all replicas ready and stored, so that neither a restart nor a new leader makes a request walk a region's keys.
//! A region costs next to nothing in a pass, unless it has changed much or its history was compacted.
//!
//! The same passes drop the changes that replicas have kept in memory for some seconds.

use std::sync::Arc;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_host::{Host, at_low_priority, is_corruption};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::regions::RegionRegistry;

/// The shortest rest between two passes.
const PAUSE: Duration = Duration::from_secs(2);
/// After this time, a pass leaves the regions that have no counts yet to the next one.
const BUILDING: Duration = Duration::from_secs(1);

/// Runs passes until `stop` is set. They take at most half of one thread's time.
pub async fn maintain(host: Arc<Host>, regions: Arc<RegionRegistry>, mut stop: watch::Receiver<bool>) {
    let (mut rest, mut done_at) = (PAUSE, None);
    let monitor = Arc::new(TaskMonitor::new("count the keys of a region"));
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            () = sleep(rest) => {}
        }
        let state = Some((host.db().latest_sequence_number(), regions.len(), regions.context().boundary.get()));
        if state == done_at {
            continue;
        }
        let (regions, monitor, stop, begun) =
            (Arc::clone(&regions), Arc::clone(&monitor), stop.clone(), Instant::now());
        // An error: no thread can be started, or the pass has panicked.
        let Ok(is_done) = at_low_priority(move || pass(&regions, &monitor, &|| !*stop.borrow())).await else {
            continue;
        };
        (rest, done_at) = (PAUSE.max(begun.elapsed()), state.filter(|_| is_done));
    }
}

/// Returns whether nothing is left to do until more is written or compacted.
fn pass(regions: &RegionRegistry, monitor: &TaskMonitor, goes_on: &dyn Fn() -> bool) -> bool {
    let (begun, has_room) = (Instant::now(), regions.context().space.takes_puts());
    let (mut all, mut is_done) = (regions.all(), has_room);
    all.sort_by_cached_key(|region| (region.data().has_counts(), region.id().0));
    for region in all.iter().filter(|region| !region.is_frozen() && !region.is_damaged()).take_while(|_| goes_on()) {
        let data = region.data();
        if !data.has_counts() && begun.elapsed() > BUILDING {
            is_done = false;
            continue;
        }
        let mut renew = || {
            is_done &= data.prepare_counts(goes_on)?;
            if has_room { data.store_counts() } else { Ok(()) }
        };
        if data.are_counts_due()
            && let Err(damage) = renew()
        {
            tracing::warn!(region = %region.id(), %damage, "stopped persisting the region's key counts");
            // Reads also fail while a replica's files are being deleted.
            if is_corruption(&damage.0) && region.without_data().is_none() {
                monitor.give_up(&damage);
                regions.repair_if_corrupt(&damage.0);
            }
            data.stop_upkeep();
        }
        is_done &= data.forget_old_changes();
    }
    is_done
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use braid_proto::id::RegionId;
    use futures::future::join_all;

    use super::*;
    use crate::engine::{CountsPart, EVENTS, StoredKey};
    use crate::tests::TestStore;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn passes_go_on_until_an_idle_replica_keeps_no_changes() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        while !region.leads() {
            sleep(Duration::from_millis(5)).await;
        }
        let before = region.data().max_applied();
        store.put(1, "k", 1).await;
        let check = || {
            (pass(&store.regions, &TaskMonitor::new("count"), &|| true), region.data().has_changes_in_memory(before))
        };
        assert_eq!([check(), check(), check()], [(false, true), (false, true), (true, false)]);
        drop(region);
        store.close().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn counts_are_stored_after_many_changes_and_before_their_events_go() {
        let store = TestStore::open(1);
        let region = store.regions.get(RegionId(1)).expect("just created");
        while !region.leads() {
            sleep(Duration::from_millis(5)).await;
        }
        let (db, head) = (store.host.db(), StoredKey::Counts { region: RegionId(1), part: CountsPart::Head });
        let stored_at = || {
            pass(&store.regions, &TaskMonitor::new("count"), &|| true);
            let head = db.get_cf(db.cf_handle(EVENTS).expect("a family"), head.encode()).expect("readable")?;
            head.last_chunk().copied().map(i64::from_be_bytes)
        };
        let put = async |keys: Range<u32>| {
            join_all(keys.map(|key| store.put(1, &key.to_string(), 1))).await;
            Some(region.data().max_applied())
        };
        let first = put(0..600).await;
        assert_eq!(stored_at(), first);
        put(600..620).await;
        assert_eq!(stored_at(), first);
        let second = put(0..200).await;
        assert_eq!(stored_at(), second);
        let third = put(0..3).await;
        assert_eq!(stored_at(), second);
        store.context.boundary.raise_value(region.data().max_applied() - 1);
        assert_eq!(stored_at(), third);
        drop((region, db));
        store.close().await;
    }
}
