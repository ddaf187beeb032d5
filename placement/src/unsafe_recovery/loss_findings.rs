//! What recoveries have lost: changes of users and settings, and key ranges without a copy.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_planner::{RegionView, UnreportedRange};
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::pb::cluster_event;
use braid_world::world;

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::regions::texts::listed;

/// Dropped changes are a warning for this long. Nothing shows that they were repeated, and rolling restarts wait for a healthy cluster.
const WARNING_TIME: Duration = Duration::from_secs(3_600);
/// They remain a notice until they are this old.
const NOTICE_TIME: Duration = Duration::from_secs(7 * 24 * 3_600);

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    dropped_changes(cluster_view, found);
    empty_ranges(cluster_view, found);
}

fn dropped_changes(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let mut seen = BTreeSet::new();
    for event in cluster_view.context.event_log.of_kind(cluster_event::Kind::ChangesDropped) {
        let age = Duration::from_millis(world::unix_ms().saturating_sub(event.at_ms));
        if age < NOTICE_TIME && seen.insert(event.text.clone()) {
            let rank = if age < WARNING_TIME { FindingSeverity::Warning } else { FindingSeverity::Notice };
            found.add(
                Kind::ChangesDropped,
                rank,
                format!("{}: check these, and reapply any missing changes", event.text),
            );
        }
    }
}

/// Regions that a recovery has created empty, until they have keys. Only a notice, because they may never have had any.
fn empty_ranges(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let created: Vec<RegionId> = cluster_view.context.replica.read(|state| {
        let without_copy = state.recovery().revisions.iter().filter(|copy| copy.revision == 0);
        without_copy.map(|copy| RegionId(copy.region_id)).collect()
    });
    let if_empty = |region: &RegionView| {
        let range = region.reported.region.range();
        let is_for_leases = !range.end.is_empty() && range.end <= user_key(b"");
        let is_empty = region.reported.leader.is_valid() && region.reported.keys == 0 && !is_for_leases;
        is_empty.then(|| UnreportedRange { start: range.start, end: range.end, region: Some(region.id()) })
    };
    let empty: Vec<UnreportedRange> =
        created.into_iter().filter_map(|id| if_empty(cluster_view.map().region(id)?)).collect();
    if !empty.is_empty() {
        let ranges = listed(empty.iter());
        found.add(Kind::RangesEmpty, FindingSeverity::Notice, format!(
            "a recovery found no replica of {ranges}, and no keys exist there now: `braid restore --from --to` restores them from a backup"
        ));
    }
}
