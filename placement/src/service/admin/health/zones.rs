//! Regions that would stop if one zone were lost. In a cluster within one zone, the same for racks or hosts. Also stores that
//! lack a label which others have.

use std::collections::BTreeMap;

use braid_planner::failure_domains::{self, Labels};
use braid_planner::{StoreAvailability, StoreView};
use braid_proto::id::RegionId;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::service::admin::texts::regions_named;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let map = cluster_view.map();
    if let Some(partial) = map.partial_label() {
        let text = format!("{partial}; run `braid admin store label STORE {}=NAME` for each", partial.name);
        found.add(Kind::LabelMissing, FindingSeverity::Notice, text);
    }
    let Some(label) = widest(cluster_view) else { return };
    let mut exposed: BTreeMap<&str, Vec<RegionId>> = BTreeMap::new();
    // While a replica is being replaced, both the old and the new one may be listed as voters.
    for region in map.regions().filter(|region| !region.reported.joint) {
        let voters = region.voter_stores().into_iter().filter_map(|id| map.store(id));
        if let Some(place) = failure_domains::critical(label, &labels(voters)) {
            exposed.entry(place).or_default().push(region.id());
        }
    }
    for (place, regions) in exposed {
        let stop = format!("would cause quorum loss in {}", regions_named(regions.iter()));
        found.warning(Kind::ZoneRisk, match place {
            "" => {
                let lacking = present(cluster_view).filter(|store| !store.labels.contains_key(label));
                format!(
                    "{} have no label {label}, and their loss {stop}: run `braid admin store label STORE {label}=NAME` for each",
                    cluster_view.names(lacking.map(|store| store.id))
                )
            }
            _ => format!(
                "the loss of {label} {place} {stop}, which have too many of their replicas there: {}",
                advice(cluster_view, label)
            ),
        });
    }
}

/// The widest label by which stores differ.
pub fn widest<'a>(cluster_view: &'a ClusterView<'_>) -> Option<&'a String> {
    failure_domains::widest(cluster_view.map().location_labels(), &labels(present(cluster_view)))
}

fn advice(cluster_view: &ClusterView<'_>, label: &str) -> String {
    let replicas = cluster_view.dispatch().planner().config().replicas;
    if let Some(partial) = cluster_view.map().partial_label().filter(|partial| partial.name == label) {
        partial.to_string()
    } else if failure_domains::can_spread(label, &labels(cluster_view.map().in_service()), replicas) {
        format!("they move once another {label} has free space; see `braid admin rebalance`")
    } else {
        format!("add a store in a {label} that has none in service (`--labels {label}=NAME`)")
    }
}

fn present<'a>(cluster_view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a StoreView> {
    cluster_view.map().stores().filter(|store| store.state != StoreAvailability::Removed)
}

fn labels<'a>(stores: impl Iterator<Item = &'a StoreView>) -> Vec<&'a Labels> {
    stores.map(|store| &store.labels).collect()
}
