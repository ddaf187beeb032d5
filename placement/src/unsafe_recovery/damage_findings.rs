//! Stores whose disks have damaged or lost some of their data, and copies that a recovery has set aside.

use braid_planner::StoreAvailability;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::CopyRevision;
use braid_proto::text::counted;

use crate::context::LeaderCache;
use crate::context::findings::{ClusterView, HealthFindings, Kind};
use crate::regions::texts::listed;
use crate::unsafe_recovery::decision::revision_of;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    for store in cluster_view.map().stores().filter(|store| store.state != StoreAvailability::Removed) {
        let damaged = cluster_view.leader_cache.liveness.stats(store.id).map_or(0, |stats| stats.damaged_replicas);
        let fenced = cluster_view.leader_cache.inventory.report(store.id).map_or(0, |report| report.fenced);
        newer_aside(cluster_view, store.id, found);
        if fenced > 0 {
            found.error(
                Kind::StoreDamaged,
                format!(
                    "{} has {} after ACCEPT-LOSS: start all other stores, damaged ones with that file too{}; if this persists, `braid admin \
                     recover` shows the options",
                    cluster_view.name(store.id),
                    counted(fenced, "pending replica", "pending replicas"),
                    awaited(cluster_view)
                ),
            );
        } else if damaged > 0 {
            found.error(Kind::StoreDamaged, format!(
                "{} has lost or found damage in {damaged} of its replicas, which are rebuilt if enough other replicas remain: see its log, \
                 and check its disk",
                cluster_view.name(store.id)
            ));
        }
    }
}

/// Names the stores without which no replica is chosen, if there are any.
fn awaited(cluster_view: &ClusterView<'_>) -> String {
    let LeaderCache { liveness, inventory, .. } = cluster_view.leader_cache;
    let replaced = &cluster_view.dispatch().planner().config().replaced_stores.replaced;
    let present = cluster_view.records.iter().filter(|(_, record)| record.removed.is_none());
    let awaited: Vec<String> = present
        .filter_map(|(&id, _)| {
            let is_damaged = liveness.stats(id).is_some_and(|stats| stats.damaged_replicas > 0);
            let what = match replaced.get(&id) {
                Some(new) => format!("was replaced by {}", cluster_view.name(*new)),
                None if cluster_view.is_unresponsive(id) => "is unresponsive".to_owned(),
                None if is_damaged && inventory.report(id).is_some_and(|report| report.fenced == 0) => {
                    "lacks that file".to_owned()
                }
                None => return None,
            };
            let remedy = match cluster_view.is_long_unresponsive(id) {
                true => format!(" (if its data is permanently lost, run `braid admin recover --lost id={}`)", id.0),
                false => String::new(),
            };
            Some(format!("{}, which {what}{remedy}", cluster_view.name(id)))
        })
        .collect();
    if awaited.is_empty() { String::new() } else { format!("; the recovery waits for {}", listed(awaited.iter())) }
}

/// Copies with writes that the cluster lacks. If no copy of its region was chosen, a copy is compared with the newest of all.
fn newer_aside(cluster_view: &ClusterView<'_>, store: StoreId, found: &mut HealthFindings) {
    let Some(report) = cluster_view.leader_cache.inventory.report(store) else { return };
    let is_newer = |copy: &&CopyRevision| {
        cluster_view.context.replica.read(|state| {
            let newest = || state.recovery().revisions.iter().map(|chosen| chosen.revision).max();
            revision_of(state.recovery(), copy.region_id).or_else(newest).is_some_and(|chosen| copy.revision > chosen)
        })
    };
    let newer: Vec<RegionId> = report.aside.iter().filter(is_newer).map(|copy| RegionId(copy.region_id)).collect();
    if !newer.is_empty() {
        found.warning(Kind::CopiesSetAside, format!(
            "{} has set aside replicas of {} that are newer than those used by a recovery: their keys are kept in store/aside/ of its data \
             directory for a week; delete the files when you have what you need",
            cluster_view.name(store),
            listed(newer.into_iter())
        ));
    }
}
