//! Small clusters for the tests of risks. A store's name is `n` and its id, and a peer has the id of its store.

use braid_proto::key::user_key;
use braid_proto::pb::{Store, StoreStats};

use super::*;

impl ClusterLists {
    /// One store for each letter of `zones`, without regions or members.
    pub(super) fn in_zones(zones: &str) -> Self {
        let store = |(id, zone): (u64, char)| {
            let store = Some(Store { id, peer_addr: format!("h{id}:1"), ..Store::default() });
            let location = [("zone".to_owned(), zone.to_string())].into();
            let (name, state) = (format!("n{id}"), "up".to_owned());
            (StoreId(id), StoreState { store, name, state, location, replicas: 1, ..StoreState::default() })
        };
        Self {
            members: Vec::new(),
            stores: (1..).zip(zones.chars()).map(store).collect(),
            regions: Vec::new(),
            replicas: 3,
            location_labels: vec!["zone".to_owned(), "rack".to_owned()],
        }
    }

    /// Adds region `id` with a voter on each of `stores`. The region's first key is its id.
    pub(super) fn with_region(mut self, id: u64, stores: &[u64]) -> Self {
        let peers = stores.iter().map(|store| Peer::voter(*store, *store)).collect();
        let (start, end) = (user_key(id.to_string().as_bytes()), user_key((id + 1).to_string().as_bytes()));
        let region = Some(Region { id, start, end, peers, ..Region::default() });
        let report = Some(RegionReport { region, approximate_bytes: 100 << 20, ..RegionReport::default() });
        self.regions.push(RegionState { report, leader_store: stores[0], ..RegionState::default() });
        self
    }

    pub(super) fn store(&mut self, id: u64) -> &mut StoreState {
        self.stores.get_mut(&StoreId(id)).unwrap()
    }

    pub(super) fn fill(&mut self, id: u64) {
        self.store(id).stats = Some(StoreStats { full: Full::Quota.into(), ..StoreStats::default() });
    }

    pub(super) fn last_report(&mut self) -> &mut RegionReport {
        self.regions.last_mut().unwrap().report.as_mut().unwrap()
    }
}

/// `severity kind` of each risk.
pub fn kinds(risks: &[Risk]) -> Vec<String> {
    risks.iter().map(|risk| format!("{} {}", risk.severity, risk.kind)).collect()
}
