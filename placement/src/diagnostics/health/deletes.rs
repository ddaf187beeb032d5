//! Large deletes that regions are still applying.

use std::collections::BTreeMap;

use braid_proto::id::RegionId;
use braid_proto::pb::RunningDelete;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};

/// Deletes that are listed, oldest first.
const LISTED_MAX: usize = 5;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let mut by_revision: BTreeMap<i64, BTreeMap<RegionId, Option<u64>>> = BTreeMap::new();
    for reported in cluster_view.map().regions().map(|region| &region.reported) {
        if let Some(delete) = reported.running_delete {
            by_revision.entry(delete.revision).or_default().insert(RegionId(reported.region.id), delete.keys_left);
        }
    }
    for (revision, regions) in by_revision.into_iter().take(LISTED_MAX) {
        let Some(first) = regions.keys().next() else { continue };
        let who = match regions.len() - 1 {
            0 => format!("region {first} is"),
            others => format!("region {first} and {others} more are"),
        };
        let what = describe(RunningDelete { revision, keys_left: regions.values().copied().sum() });
        let text = format!("{who} applying {what}: backups, hashes and watches that need its events wait for it");
        found.add(Kind::LargeDelete, FindingSeverity::Notice, text);
    }
}

/// `the large delete of revision 7 (up to 900 keys left)`.
pub fn describe(delete: RunningDelete) -> String {
    let left = delete.keys_left.map(|keys| format!(" (up to {keys} keys left)")).unwrap_or_default();
    format!("the large delete of revision {}{left}", delete.revision)
}
