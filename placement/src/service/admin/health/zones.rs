//! Regions that would stop if one zone were lost. In a cluster within one zone, the same for racks or hosts.

use std::collections::BTreeMap;

use braid_planner::places::{self, Labels};
use braid_planner::{StoreState, StoreView};
use braid_proto::id::RegionId;

use super::{Findings, Kind, Scene};
use crate::service::admin::texts::regions_named;

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    let map = scene.map();
    let Some(label) = widest(scene) else { return };
    let mut exposed: BTreeMap<&str, Vec<RegionId>> = BTreeMap::new();
    // While a replica is being replaced, both the old and the new one may be listed as voters.
    for region in map.regions().filter(|region| !region.news.joint) {
        let voters = region.voter_stores().into_iter().filter_map(|id| map.store(id));
        if let Some(place) = places::critical(label, &labels(voters)) {
            exposed.entry(place).or_default().push(region.id());
        }
    }
    for (place, regions) in exposed {
        let stop = format!("would cause quorum loss in {}", regions_named(regions.iter()));
        found.warning(Kind::ZoneRisk, match place {
            "" => {
                let lacking = present(scene).filter(|store| !store.labels.contains_key(label));
                format!(
                    "{} have no label {label}, and their loss {stop}: run `braid admin store label STORE {label}=NAME` for each",
                    scene.names(lacking.map(|store| store.id))
                )
            }
            _ => format!(
                "the loss of {label} {place} {stop}, which have too many of their replicas there: {}",
                advice(scene, label)
            ),
        });
    }
}

/// The widest label by which stores differ.
pub fn widest<'a>(scene: &'a Scene<'_>) -> Option<&'a String> {
    places::widest(scene.map().location_labels(), &labels(present(scene)))
}

fn advice(scene: &Scene<'_>, label: &str) -> String {
    let replicas = scene.settings().config.replicas;
    if places::can_spread(label, &labels(scene.map().in_service()), replicas) {
        format!("they move once another {label} has free space; see `braid admin rebalance`")
    } else {
        format!("add a store in a {label} that has none in service (`--labels {label}=NAME`)")
    }
}

fn present<'a>(scene: &'a Scene<'_>) -> impl Iterator<Item = &'a StoreView> {
    scene.map().stores().filter(|store| store.state != StoreState::Removed)
}

fn labels<'a>(stores: impl Iterator<Item = &'a StoreView>) -> Vec<&'a Labels> {
    stores.map(|store| &store.labels).collect()
}
