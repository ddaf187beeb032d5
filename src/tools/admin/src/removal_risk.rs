//! Describes what is left of the data after replicas are removed, for the question that [`super::confirm`] asks.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::strip_user;
use braid_proto::pb::{Peer, Region, RegionReport, RegionState};
use bytes::Bytes;

use crate::key_text::escape;
use crate::table::count;

/// A text names at most this many regions.
const NAMED_MAX: usize = 5;

/// What happens to `regions` if each keeps at most `replicas`. `None`: none of them has more.
pub fn with_fewer(replicas: usize, regions: &[RegionState]) -> Option<String> {
    let all = || regions.iter().filter_map(region_of).map(|region| voters(region).count());
    let (fewer, gone) =
        (all().filter(|now| *now > replicas), all().map(|now| now.saturating_sub(replicas)).sum::<usize>());
    // A region that no leader has reported may have more.
    if gone == 0 && all().count() == regions.len() {
        return None;
    }
    Some(format!(
        "{} will keep {} each, and {} will be deleted within seconds. {}",
        count(fewer.count() as u64, "region"),
        count(replicas as u64, "replica"),
        count(gone as u64, "replica"),
        fault_tolerance(replicas)
    ))
}

/// What happens to a region without its replica on `store`. `name` returns the name of a store.
pub fn without_one(store: StoreId, region: &Region, name: impl Fn(StoreId) -> String) -> String {
    let left: Vec<String> =
        voters(region).filter(|peer| peer.store_id != store.0).map(|peer| name(StoreId(peer.store_id))).collect();
    let (id, all) = (region.region_id(), voters(region).count());
    if left.is_empty() {
        return format!("{id} has no other replica.");
    }
    format!("{id} keeps {} of {all} replicas, on {}. {}", left.len(), left.join(" and "), fault_tolerance(left.len()))
}

/// What happens to `regions`, which have a replica on `store`, if that store never returns. `state` returns placement's state of a store.
pub fn without_store<'a>(store: StoreId, regions: &[RegionState], state: impl Fn(StoreId) -> &'a str) -> String {
    let (mut whole, mut stuck, mut lost) = (Vec::new(), Vec::new(), Vec::new());
    for report in regions.iter().filter_map(|state| state.report.as_ref()) {
        let Some(region) = &report.region else { continue };
        let others = || voters(region).filter(|peer| peer.store_id != store.0);
        let well = others().filter(|peer| state(StoreId(peer.store_id)) == "up" && is_healthy(report, peer)).count();
        let all = voters(region).count();
        if !others().any(|peer| state(StoreId(peer.store_id)) != "removed") {
            lost.push(region);
        } else if well < all / 2 + 1 {
            stuck.push(region);
        } else {
            whole.push((well, all));
        }
    }
    let mut said = Vec::new();
    if let Some((well, all)) = whole.iter().min() {
        let regions = count(whole.len() as u64, "region");
        said.push(format!(
            "{regions} will have {well} of {all} replicas until the missing ones are rebuilt elsewhere."
        ));
    }
    if !stuck.is_empty() {
        let (regions, named) =
            (count(stuck.len() as u64, "region"), listed(&stuck, |region| region.region_id().to_string()));
        said.push(format!(
            "{regions} ({named}) will lose quorum: their keys cannot be read or written until other stores that hold them are back."
        ));
    }
    if !lost.is_empty() {
        let (regions, named) = (count(lost.len() as u64, "region"), listed(&lost, keys));
        said.push(format!("{regions} will be permanently lost, with all data: {named}."));
    }
    if said.is_empty() { "It holds no replicas.".to_owned() } else { said.join(" ") }
}

/// What losing stores means for a region with this many replicas.
fn fault_tolerance(replicas: usize) -> String {
    match replicas {
        0 | 1 => "With one replica, losing a store loses its data.".to_owned(),
        2 => "With two replicas, a region stops serving as soon as one of its stores is down.".to_owned(),
        more => format!("With {more} replicas, a region tolerates the loss of {} of its stores.", (more - 1) / 2),
    }
}

fn region_of(state: &RegionState) -> Option<&Region> {
    state.report.as_ref()?.region.as_ref()
}

fn voters(region: &Region) -> impl Iterator<Item = &Peer> {
    region.peers.iter().filter(|peer| !peer.learner)
}

fn is_healthy(report: &RegionReport, peer: &Peer) -> bool {
    !report.down_peers.contains(&peer.id) && !report.catching_up.contains(&peer.id)
}

fn listed(regions: &[&Region], name: impl Fn(&Region) -> String) -> String {
    let mut named: Vec<String> = regions.iter().take(NAMED_MAX).map(|region| name(region)).collect();
    if regions.len() > NAMED_MAX {
        named.push(format!("{} more", regions.len() - NAMED_MAX));
    }
    named.join(", ")
}

/// `r5 (keys from "a" to "m")`.
fn keys(region: &Region) -> String {
    let bound =
        |bound: &Bytes| strip_user(bound).filter(|key| !key.is_empty()).map(|key| format!("\"{}\"", escape(&key)));
    let keys = match (bound(&region.start), bound(&region.end)) {
        (None, None) => "all keys".to_owned(),
        (Some(start), None) => format!("keys from {start} on"),
        (None, Some(end)) => format!("keys below {end}"),
        (Some(start), Some(end)) => format!("keys from {start} to {end}"),
    };
    format!("{} ({keys})", RegionId(region.id))
}

#[cfg(test)]
mod tests {
    use braid_proto::key::user_key;

    use super::*;

    /// Region `id` with a voter on each of `stores`. Its first key is its id.
    fn region(id: u64, stores: &[u64]) -> RegionState {
        let peers =
            stores.iter().map(|store| Peer { id: 100 * id + store, store_id: *store, ..Peer::default() }).collect();
        let (start, end) = (user_key(id.to_string().as_bytes()), user_key((id + 1).to_string().as_bytes()));
        let region = Region { id, start, end, peers, ..Region::default() };
        RegionState { report: Some(RegionReport { region: Some(region), ..Default::default() }), ..Default::default() }
    }

    #[test]
    fn fewer_replicas_are_counted_before_they_are_deleted() {
        let regions = [region(5, &[1, 2, 3]), region(6, &[1, 2, 3]), region(7, &[1])];
        assert_eq!(
            with_fewer(1, &regions).unwrap(),
            "2 regions will keep 1 replica each, and 4 replicas will be deleted within seconds. With one replica, \
             losing a store loses its data."
        );
        assert_eq!(with_fewer(3, &regions), None);
        let unknown = with_fewer(3, &[RegionState::default()]);
        assert!(unknown.is_some(), "it may have more");
        let five = with_fewer(3, &[region(5, &[1, 2, 3, 4, 5])]).unwrap();
        assert!(five.starts_with("1 region will keep 3 replicas each, and 2 replicas"), "{five}");
        assert!(five.ends_with("With 3 replicas, a region tolerates the loss of 1 of its stores."), "{five}");
    }

    #[test]
    fn the_stores_that_keep_a_replica_are_named() {
        let state = region(5, &[1, 2, 3]);
        let said =
            without_one(StoreId(2), region_of(&state).unwrap(), |store| store.with_name(&format!("n{}", store.0)));
        assert_eq!(
            said,
            "r5 keeps 2 of 3 replicas, on n1 (s1) and n3 (s3). With two replicas, a region stops serving as soon as \
             one of its stores is down."
        );
    }

    #[test]
    fn what_a_removed_store_takes_with_it_is_said_first() {
        let state = |store: StoreId| match store.0 {
            1 | 2 => "up",
            4 => "removed",
            _ => "down",
        };
        let said = |regions: &[RegionState]| without_store(StoreId(3), regions, state);
        assert_eq!(said(&[]), "It holds no replicas.");
        let whole = region(5, &[1, 2, 3]);
        assert_eq!(
            said(&[whole.clone(), whole.clone()]),
            "2 regions will have 2 of 3 replicas until the missing ones are rebuilt elsewhere."
        );
        assert_eq!(
            said(&[region(6, &[1, 3, 5])]),
            "1 region (r6) will lose quorum: their keys cannot be read or written until other stores that hold them are back."
        );
        // A replica on a store that was removed earlier does not count.
        assert_eq!(
            said(&[region(7, &[3]), region(8, &[3, 4])]),
            "2 regions will be permanently lost, with all data: r7 (keys from \"7\" to \"8\"), r8 (keys from \"8\" to \"9\")."
        );
        let mut behind = whole;
        behind.report.as_mut().unwrap().catching_up = vec![501];
        assert!(said(&[behind]).starts_with("1 region (r5) will lose quorum"));
    }
}
