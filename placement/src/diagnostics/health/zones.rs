//! Regions that would stop if one zone or one machine were lost. In a cluster within one zone, racks take the place of zones. Also stores
//! that lack a label which others have.

use std::collections::BTreeMap;

use braid_planner::failure_domains::{self, HOST, Labels};
use braid_planner::{StoreAvailability, StoreView};
use braid_proto::id::RegionId;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::regions::texts::regions_named;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (map, widest) = (cluster_view.map(), widest(cluster_view));
    if let Some(partial) = map.partial_labels().next() {
        let text = format!("{partial}; run `braid admin store label STORE {}=NAME` for each", partial.name);
        // Such a store gets no replicas that would cost the tolerance of a failure, so it may stay empty.
        let is_forgotten = !partial.is_held && widest.is_some_and(|widest| widest == partial.name);
        found.add(
            Kind::LabelMissing,
            if is_forgotten { FindingSeverity::Warning } else { FindingSeverity::Notice },
            text,
        );
    }
    let stores = labels(present(cluster_view));
    for (level, label) in map.location_labels().iter().enumerate() {
        if Some(label) == widest || (label == HOST && failure_domains::distinguishes(HOST, stores.iter().copied())) {
            check_domains(cluster_view, &map.location_labels()[..=level], label, found);
        }
    }
}

/// `path` has the location labels up to `label`.
fn check_domains(cluster_view: &ClusterView<'_>, path: &[String], label: &str, found: &mut HealthFindings) {
    let map = cluster_view.map();
    let mut exposed: BTreeMap<&str, Vec<RegionId>> = BTreeMap::new();
    // While a replica is being replaced, both the old and the new one may be listed as voters.
    for region in map.regions().filter(|region| !region.reported.joint) {
        let voters = region.voter_stores().into_iter().filter_map(|id| map.store(id));
        if let Some(domain) = failure_domains::critical(path, &labels(voters)) {
            exposed.entry(domain).or_default().push(region.id());
        }
    }
    let kind = if label == HOST { "machine" } else { label };
    for (domain, regions) in exposed {
        let regions = regions_named(regions.iter());
        if domain.is_empty() {
            let is_lacking = |store: &&StoreView| !store.labels.contains_key(label) && !store.replicas.is_empty();
            let lacking = cluster_view.names(present(cluster_view).filter(is_lacking).map(|store| store.id));
            found.warning(Kind::ZoneRisk, format!(
                "the loss of one {kind} may cause quorum loss in {regions}, because the {kind} of {lacking} is unknown: run `braid admin \
                 store label STORE {label}=NAME` for each"
            ));
        } else {
            found.warning(Kind::ZoneRisk, format!(
                "the loss of {kind} {domain} would cause quorum loss in {regions}, which have too many of their replicas there: {}",
                advice(cluster_view, label, kind)
            ));
        }
    }
}

/// The widest label by which stores differ.
pub fn widest<'a>(cluster_view: &'a ClusterView<'_>) -> Option<&'a String> {
    failure_domains::widest(cluster_view.map().location_labels(), &labels(present(cluster_view)))
}

fn advice(cluster_view: &ClusterView<'_>, label: &str, kind: &str) -> String {
    let replicas = cluster_view.dispatch().planner().config().replicas;
    if let Some(held) = cluster_view.map().held_label().filter(|held| held.name == label) {
        held.to_string()
    } else if failure_domains::can_spread(label, &labels(cluster_view.map().in_service()), replicas) {
        format!(
            "they move if another {kind} has free space, and otherwise need another store; see `braid admin rebalance`"
        )
    } else if label == HOST {
        "add a store on another machine".to_owned()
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
