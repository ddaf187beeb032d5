//! What backup commands report, so that the cluster notices when backups stop: `braid backup follow`, and `create --next-within`. Each
//! reports once before it does anything else, and then whenever it has succeeded. Placement stores that with the destination's hold.

use std::time::Duration;

use braid_proto::pb::FollowingBackup;

/// Follows the destination in the reports of `braid backup create`. Without it, a report is from `braid backup follow`.
pub const SCHEDULED_SUFFIX: &str = " (braid backup create)";
/// `behind_ms` of a command that is about to begin.
pub const ANNOUNCED: u64 = u64::MAX;

/// The report of a command that is about to make a backup, and does not know whether that will succeed. The backup should be complete
/// within `next`; 0: it follows the cluster.
pub fn announced(place: &str, next: Duration) -> FollowingBackup {
    let next_ms = next.as_millis() as u64;
    FollowingBackup { place: place.to_owned(), behind_ms: ANNOUNCED, next_ms, ..FollowingBackup::default() }
}
