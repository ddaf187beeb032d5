//! The sums of `braid admin region list`, in all and for each store.

use std::collections::BTreeMap;

use braid_control::pb::{RegionState, StoreState};
use braid_proto::id::StoreId;
use serde::Serialize;

use crate::table::{TextTable, count, size};

/// Sums over the listed regions.
#[derive(Serialize)]
pub struct RegionTotals {
    /// Counts each region once.
    total: RegionSums,
    /// The stores that have a replica of a listed region, by id.
    stores: Vec<StoreSums>,
}

#[derive(Default, Serialize)]
struct RegionSums {
    regions: u64,
    approximate_bytes: u64,
    approximate_keys: u64,
}

#[derive(Default, Serialize)]
struct StoreSums {
    id: u64,
    /// Empty if placement does not know the store.
    name: String,
    leaders: u64,
    #[serde(flatten)]
    sums: RegionSums,
}

impl RegionTotals {
    pub fn new(regions: &[RegionState], known: &[StoreState]) -> Self {
        let (mut total, mut stores) = (RegionSums::default(), BTreeMap::<u64, StoreSums>::new());
        for state in regions {
            let Some(report) = &state.report else { continue };
            let add = |sums: &mut RegionSums| {
                sums.regions += 1;
                sums.approximate_bytes += report.approximate_bytes;
                sums.approximate_keys += report.approximate_keys;
            };
            add(&mut total);
            for id in report.region.iter().flat_map(|region| &region.peers).map(|peer| peer.store_id) {
                let store = stores.entry(id).or_insert_with(|| StoreSums { id, ..StoreSums::default() });
                store.leaders += u64::from(id == state.leader_store);
                add(&mut store.sums);
            }
        }
        for state in known {
            if let Some(sums) = state.store.as_ref().and_then(|store| stores.get_mut(&store.id)) {
                sums.name.clone_from(&state.name);
            }
        }
        Self { total, stores: stores.into_values().collect() }
    }

    /// The names of the stores, by id. A name that two of them have, as after a disk was replaced, is left out.
    pub fn unique_names(&self) -> BTreeMap<u64, &str> {
        let is_unique = |name: &str| self.stores.iter().filter(|store| store.name == name).count() == 1;
        let named = self.stores.iter().filter(|store| !store.name.is_empty() && is_unique(&store.name));
        named.map(|store| (store.id, store.name.as_str())).collect()
    }

    pub fn text(&self) -> String {
        let mut table = TextTable::new(&["STORE", "NAME", "REPLICAS", "LEADERS", "SIZE", "KEYS"]);
        for StoreSums { id, name, leaders, sums } in &self.stores {
            table.row(vec![
                StoreId(*id).to_string(),
                name.clone(),
                sums.regions.to_string(),
                leaders.to_string(),
                format!("~{}", size(sums.approximate_bytes)),
                format!("~{}", sums.approximate_keys),
            ]);
        }
        let RegionSums { regions, approximate_bytes, approximate_keys } = self.total;
        let (regions, keys) = (count(regions, "region"), count(approximate_keys, "key"));
        format!("{table}\n{regions} listed, with about {keys} and {} in one replica\n", size(approximate_bytes))
    }
}
