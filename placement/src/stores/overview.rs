//! What the answers to heartbeats need to know about all stores. It is worked out for many heartbeats at once: doing so for each would take
//! time with the square of the stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_planner::RegionMap;
use braid_proto::id::StoreId;
use braid_proto::pb::StoreTimes;
use tokio::time::Instant;

use crate::state::{PlacementState, StoreRecord};
use crate::stores::liveness::LivenessTracker;

mod addresses;

pub use addresses::VersionedAddresses;

/// An overview is used for this long for every [`STORES_PER_STEP`] stores: half a second with 1,000, and only once in a small
/// cluster.
const AGE_STEP: Duration = Duration::from_millis(16);
const STORES_PER_STEP: usize = 32;
/// A longer list of unresponsive stores goes to one store for each overview. The next leader needs only the newest copy.
const TIMES_FOR_ALL_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct StoreOverview {
    /// Exclusive. `None`: it is outdated.
    valid_until: Option<Instant>,
    by_address: BTreeMap<String, Vec<StoreId>>,
    by_name: BTreeMap<String, Vec<StoreId>>,
    /// The peer addresses of processes with a proxy.
    pub proxied: BTreeSet<String>,
    /// Whether each store has reported all the regions it leads, or has been unresponsive for so long that others lead them.
    pub all_reported: bool,
    /// When the stores that are up and lead regions were last heard, the earliest first.
    pub leaders_heard: Vec<(Instant, StoreId)>,
    times: Option<StoreTimes>,
}

impl StoreOverview {
    /// Looks at all stores.
    pub fn of(state: &PlacementState, liveness: &LivenessTracker, map: &RegionMap, now: Instant) -> Self {
        let id = |record: &StoreRecord| StoreId(record.store.id);
        let index = |key: fn(&StoreRecord) -> String| {
            let mut ids: BTreeMap<String, Vec<StoreId>> = BTreeMap::new();
            state.stores().for_each(|record| ids.entry(key(record)).or_default().push(id(record)));
            ids
        };
        let mut names: BTreeMap<&str, usize> = BTreeMap::new();
        state.present_stores().for_each(|record| *names.entry(&record.name).or_default() += 1);
        let leading = map.stores().filter(|store| store.is_up() && !store.leaders.is_empty());
        let mut leaders_heard: Vec<(Instant, StoreId)> =
            leading.filter_map(|store| Some((liveness.last_seen_at(store.id)?, store.id))).collect();
        leaders_heard.sort_unstable();
        Self {
            valid_until: Some(now + AGE_STEP * (names.len() / STORES_PER_STEP) as u32),
            by_address: index(|record| record.store.peer_addr.clone()),
            by_name: index(|record| record.name.clone()),
            proxied: state.proxies().flat_map(|proxy| &proxy.peer_urls).map(|url| address(url).to_owned()).collect(),
            all_reported: state.present_stores().all(|record| !liveness.is_awaited(id(record), now)),
            leaders_heard,
            times: liveness.times(state.present_stores().map(|record| (id(record), names[&*record.name] > 1)), now),
        }
    }

    /// Whether it may still be used.
    pub fn is_valid(&self, now: Instant) -> bool {
        self.valid_until.is_some_and(|until| now < until)
    }

    /// Ends its use, because a store has joined or moved.
    pub fn invalidate(&mut self) {
        self.valid_until = None;
    }

    /// The stores with this address, including removed ones.
    pub fn at(&self, address: &str) -> &[StoreId] {
        self.by_address.get(address).map_or(&[], Vec::as_slice)
    }

    /// The stores with this name, including removed ones.
    pub fn named(&self, name: &str) -> &[StoreId] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// What one store is to keep for the next leader.
    pub fn next_store_times(&mut self) -> Option<StoreTimes> {
        self.times.take_if(|times| times.stores.len() > TIMES_FOR_ALL_MAX).or_else(|| self.times.clone())
    }
}

/// The part `host:port` of a URL.
pub fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

#[cfg(test)]
mod tests {
    use braid_control::pb::AdmitStore;
    use braid_control::pb::placement_command::Op;

    use super::*;

    #[test]
    fn a_large_cluster_shares_an_overview_and_tells_few_stores_of_many_silent_ones() {
        for (stores, is_large) in [(5, false), (100, true)] {
            let (mut state, begun) = (PlacementState::default(), Instant::now());
            for name in (0..stores).map(|number| format!("n{number}")) {
                state.apply(Op::AdmitStore(AdmitStore { name, ..AdmitStore::default() }));
            }
            let now = begun + Duration::from_secs(60);
            let mut overview = StoreOverview::of(&state, &LivenessTracker::new(begun), &RegionMap::default(), now);
            assert_eq!(overview.is_valid(now), is_large);
            assert!(!overview.is_valid(now + Duration::from_secs(1)));
            assert_eq!(overview.next_store_times().map(|times| times.stores.len()), Some(stores));
            assert_eq!(overview.next_store_times().is_none(), is_large);
        }
    }
}
