//! Replicas that do not have the same data as the others of their region.

use std::collections::BTreeMap;

use braid_proto::id::{RegionId, StoreId};

use crate::context::findings::{ClusterView, HealthFindings, Kind};
use crate::regions::texts::listed;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let mut by_stores = BTreeMap::<Vec<u64>, Vec<RegionId>>::new();
    for difference in cluster_view.context.event_log.check().differences {
        by_stores.entry(difference.stores).or_default().push(RegionId(difference.region_id));
    }
    for (stores, regions) in by_stores {
        found.error(Kind::ReplicasDiffer, format!(
            "the replicas of {} differ, on {}, so reads may return wrong data, and schedulers leave them alone: confirm it with `braid admin region check \
             --region {}`, and remove nothing before you have read docs/operations/consistency.md: the majority can be wrong",
            listed(regions.iter()),
            cluster_view.names(stores.into_iter().map(StoreId)),
            regions[0]
        ));
    }
}
