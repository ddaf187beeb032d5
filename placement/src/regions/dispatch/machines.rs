//! The machines of the stores, by their records. All else here is for `Gate::Since0_8`.
//!
//! Release 0.7 knows no kernels, but resolves host names to the IP addresses of other stores. Until the cluster version rises, leaders of
//! both releases should agree. So a kernel then only joins one name with one IP address, and `upgrade status` says what the rise will move.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use braid_planner::RegionMap;
use braid_planner::locations::{Machines, host_of, newly_crowded};
use braid_proto::byte_size::rounded;
use braid_proto::cluster_version::Gate;
use braid_proto::id::StoreId;
use braid_proto::text::counted;
use tokio::time::Instant;

use crate::context::LeaderCache;
use crate::state::{PlacementState, StoreRecord};
use crate::stores::liveness::LivenessTracker;

/// The kernel of the store at each peer address; 0: unknown.
type Kernels<'a> = BTreeMap<&'a str, u64>;

/// The machines, and a store for which balancing has to wait: it runs without reporting a kernel, and a name may stand for an IP address.
pub fn current(
    state: &PlacementState,
    liveness: &LivenessTracker,
    location_labels: &[String],
) -> (Machines, Option<StoreId>) {
    let (mut kernels, mut awaited) = (kernels(state, liveness), None);
    if !state.cluster_version().allows(Gate::Since0_8) {
        let is_ip = |host: &&String| host.parse::<IpAddr>().is_ok();
        let has_both_kinds = |hosts: &BTreeSet<String>| (1..hosts.len()).contains(&hosts.iter().filter(is_ip).count());
        let mut hosts: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
        kernels.iter().for_each(|(peer_addr, kernel)| _ = hosts.entry(*kernel).or_default().insert(host_of(peer_addr)));
        if has_both_kinds(&hosts.values().flatten().cloned().collect()) {
            let mut ids = state.present_stores().map(|record| StoreId(record.store.id));
            awaited = ids.find(|id| liveness.kernel(*id) == 0 && !liveness.is_down(*id, Instant::now()));
        }
        kernels.retain(|_, kernel| hosts[&*kernel].len() == 2 && has_both_kinds(&hosts[&*kernel]));
    }
    (with_kernels(state, &kernels, location_labels), awaited)
}

/// Says which replicas move once all kernels count.
pub fn moves_after_rise(state: &PlacementState, leader_cache: &LeaderCache) -> Option<String> {
    if state.cluster_version().allows(Gate::Since0_8) {
        return None;
    }
    let (before, replicas) = (leader_cache.map(), leader_cache.dispatch.settings().config.replicas);
    let machines = with_kernels(state, &kernels(state, &leader_cache.liveness), before.location_labels());
    let mut after = RegionMap::new(before.location_labels().to_vec());
    after.set_replicas(replicas);
    for (store, record) in before.stores().filter_map(|store| Some((store, state.store(store.id)?))) {
        after.put_store(store.id, machines.locate(&record.store.peer_addr, record.labels()), store.weight);
        (after.store_mut(store.id).state, after.store_mut(store.id).draining) = (store.state, store.draining);
    }
    let moves = newly_crowded(before, &after, replicas);
    let moving = before.regions().filter(|region| moves(&region.voter_stores()));
    let sizes: Vec<u64> = moving.map(|region| region.reported.bytes).collect();
    (!sizes.is_empty()).then(|| {
        format!(
            "replicas of {} ({}) move apart, because stores with different addresses run on one kernel, and so share a machine; the \
             label `host` overrides that",
            counted(sizes.len(), "region", "regions"),
            rounded(sizes.iter().sum())
        )
    })
}

/// Of several stores with one address, the newest counts: the others may have been lost with another machine.
fn kernels<'a>(state: &'a PlacementState, liveness: &LivenessTracker) -> Kernels<'a> {
    let kernel = |record: &StoreRecord| {
        if record.kernel == 0 { liveness.kernel(StoreId(record.store.id)) } else { record.kernel }
    };
    state.present_stores().map(|record| (record.store.peer_addr.as_str(), kernel(record))).collect()
}

fn with_kernels(state: &PlacementState, kernels: &Kernels<'_>, location_labels: &[String]) -> Machines {
    let stores = state.present_stores().map(|record| {
        let peer_addr = record.store.peer_addr.as_str();
        (peer_addr, kernels.get(peer_addr).copied().unwrap_or(0), record.labels())
    });
    Machines::new(location_labels, stores.collect())
}
