//! `braid admin store label`: sets labels, and says what that does to replicas.

use std::collections::{BTreeMap, HashMap};

use anyhow::Result;
use braid_control::pb::{RegionListRequest, RegionState, SchedulerListRequest, StoreSetRequest};
use braid_planner::map::RELABEL_WAIT_MS;
use braid_planner::{RegionMap, StoreView, failure_domains, locations};
use braid_proto::id::StoreId;

use super::list::{self, StoreList};
use crate::connection::AdminSession;
use crate::scheduler::settings::value_of;
use crate::stderr::{print_stderr, with_causes};
use crate::table::{count, size};

/// Changes the labels of one of `stores`.
pub async fn set(
    connection: &mut AdminSession,
    stores: &StoreList,
    store_id: u64,
    labels: HashMap<String, String>,
) -> Result<()> {
    let settings = connection.query(SchedulerListRequest {}).await?.settings;
    let (location_labels, replicas) =
        (value_of(&settings, "location-labels")?, value_of(&settings, "replicas")?.parse()?);
    let before = topology(stores, location_labels);
    let moves_store = before.location_labels().iter().any(|name| labels.contains_key(name));
    let request = StoreSetRequest { store_id, labels, ..Default::default() };
    connection.execute(request, format_args!("label {}", StoreId(store_id))).await?;
    // The label is set, so the command has succeeded.
    if moves_store && let Err(why) = report(connection, &before, replicas).await {
        print_stderr(format_args!("warning: replicas may move now: {}\n", with_causes(&why)));
    }
    Ok(())
}

/// Says what the labels do now, compared with those `before`.
async fn report(connection: &mut AdminSession, before: &RegionMap, replicas: usize) -> Result<()> {
    let after = topology(&list::run(connection).await?, &before.location_labels().join(","));
    let regions = connection.query(RegionListRequest::default()).await?.regions;
    if let Some(moves) = describe_moves(before, &after, &regions, replicas) {
        print_stderr(format_args!("warning: {moves}\n"));
    }
    if let Some(partial) = after.held_label() {
        let minutes = RELABEL_WAIT_MS / 60_000;
        print_stderr(format_args!(
            "note: {partial}; replicas may leave these stores {minutes} minutes after the last label\n"
        ));
    }
    Ok(())
}

/// The stores' locations, as schedulers treat them while labels are being set.
fn topology(stores: &StoreList, location_labels: &str) -> RegionMap {
    let mut map = stores.topology(location_labels);
    map.holds_partial_labels = true;
    map
}

/// The moves that follow when the stores' locations change; `None` if there are no new ones.
fn describe_moves(before: &RegionMap, after: &RegionMap, regions: &[RegionState], replicas: usize) -> Option<String> {
    let moves = locations::newly_crowded(before, after, replicas);
    let (mut moving, mut bytes) = (0, 0);
    for report in regions.iter().filter_map(|state| state.report.as_ref()) {
        let voters = report.region.iter().flat_map(|region| &region.peers).filter(|peer| !peer.learner);
        let voters: Vec<StoreId> = voters.map(|peer| StoreId(peer.store_id)).collect();
        if moves(&voters) {
            (moving, bytes) = (moving + 1, bytes + report.approximate_bytes);
        }
    }
    (moving > 0).then(|| {
        format!(
            "replicas of {} ({}) now move to isolate them better{}; `braid admin scheduler pause labels` stops that",
            count(moving, "region"),
            size(bytes),
            describe_skew(after, replicas).unwrap_or_default()
        )
    })
}

/// Names the smallest failure domain, if it gets all data although others have more stores.
fn describe_skew(map: &RegionMap, replicas: usize) -> Option<String> {
    let stores: Vec<&StoreView> = map.in_service().collect();
    let label =
        failure_domains::widest(map.location_labels(), &stores.iter().map(|store| &store.labels).collect::<Vec<_>>())?;
    let mut domains: BTreeMap<&String, u64> = BTreeMap::new();
    for store in stores {
        *domains.entry(store.labels.get(label)?).or_default() += 1;
    }
    let (name, fewest) = domains.iter().min_by_key(|(_, stores)| **stores)?;
    (domains.len() <= replicas && domains.values().any(|stores| stores > fewest))
        .then(|| format!(", and {label} {name} gets a replica of every region on only {}", count(*fewest, "store")))
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, Region, RegionReport};

    use super::*;
    use crate::store::view::StoreStateView;
    use crate::store::view::tests::store;

    /// One letter for the zone of each store; `-`: it has none. A region of 1 MiB is on the first three.
    fn moves(before: &str, after: &str) -> Option<String> {
        let [before, after] = [before, after].map(|zones| {
            let view = |(id, zone): (u64, char)| StoreStateView {
                location: (zone != '-').then(|| ("zone".to_owned(), zone.to_string())).into_iter().collect(),
                ..store(id, "up", None)
            };
            topology(
                &StoreList { stores: (1..).zip(zones.chars()).map(view).collect(), ..StoreList::default() },
                "zone,rack",
            )
        });
        let region = Some(Region { peers: (1..=3).map(|id| Peer::voter(id, id)).collect(), ..Region::default() });
        let report = Some(RegionReport { region, approximate_bytes: 1 << 20, ..RegionReport::default() });
        describe_moves(&before, &after, &[RegionState { report, ..RegionState::default() }], 3)
    }

    #[test]
    fn the_label_that_starts_moves_says_so() {
        for (before, after) in [("------", "---b--"), ("aabb--", "aabbc-"), ("abcab-", "abcabc"), ("aabbcc", "aabbcd")]
        {
            assert_eq!(moves(before, after), None, "{after}");
        }
        let even = moves("aabbc-", "aabbcc").unwrap();
        assert!(even.starts_with("replicas of 1 region (1.0 MiB) now move to isolate them better; `braid"), "{even}");
        let skewed = moves("aaaaaa", "aaaaab").unwrap();
        assert!(skewed.contains(", and zone b gets a replica of every region on only 1 store;"), "{skewed}");
    }
}
