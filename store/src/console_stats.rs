//! Measures a store for its page in the console. It sends nothing to do so: the round trips are those of the support that stores with
//! common regions exchange anyway. A report has the same size in any cluster.

use braid_host::Host;
use braid_insight::vitals::LISTED_MAX;
use braid_placement_client::take_vitals;
use braid_proto::id::StoreId;
use braid_proto::pb::StoreVitals;
use braid_world::usage::UsageSampler;
use braid_world::world;

/// Ends a step of the store's `meter`, and begins the next.
pub fn take(store_id: StoreId, host: &Host, meter: &mut UsageSampler) -> StoreVitals {
    let (mut figures, mut round_trips) = host.take_timings();
    let answering_stores = round_trips.len() as u32;
    round_trips.truncate(LISTED_MAX);
    // In a simulation, nothing may depend on the machine.
    if !world::is_simulated() {
        let cache = host.db().take_cache_hits();
        (figures.cache_lookups, figures.cache_hits) = (cache.lookups, cache.hits);
    }
    StoreVitals { store_id: store_id.0, round_trips, answering_stores, ..take_vitals(meter, figures) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::TestStore;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_running_store_has_figures() {
        let store = TestStore::open(1);
        let vitals = take(StoreId(7), &store.host, &mut UsageSampler::start());
        assert!(vitals.store_id == 7 && vitals.cpu_percent_limit > 0, "{vitals:?}");
        let has_process = vitals.figures.unwrap().memory_bytes > 0 && !vitals.threads.is_empty();
        assert_eq!(has_process, cfg!(target_os = "linux"));
        store.close().await;
    }
}
