//! A restore that is under way or was not completed, and backups that have fallen behind, have never worked, or whose command no longer
//! runs: `braid backup follow`, and `create --next-within`. Also history that is held for a backup.

use braid_control::pb::{BackupCommand, BackupDestination, ExpectedBackup, HistoryHold};
use braid_world::world;

use crate::backups::standby_findings::span;
use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::quotas::quota_monitor;
use crate::state::backup_state::{expected, is_effective, time_left};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (holds, checkpoint, is_unfinished, compacted) = cluster_view.context.replica.read(|state| {
        (
            state.holds().to_vec(),
            state.restore().checkpoint.clone(),
            state.closed_by().restore,
            state.marks().boundary(),
        )
    });
    let is_recent = cluster_view.leader_cache.liveness.may_be_restoring(cluster_view.now);
    if is_unfinished && checkpoint.as_ref().is_some_and(|restore| restore.standby.is_some()) {
        // This is no fault, and has findings of its own.
    } else if is_unfinished && checkpoint.as_ref().is_some_and(|restore| restore.is_migration) {
        let text =
            "this cluster is being filled by `braid migrate`, and rejects clients until `braid migrate cut-over`";
        found.warning(Kind::Restore, text.to_owned());
    } else if cluster_view.leader_cache.liveness.is_restoring(cluster_view.now)
        || is_unfinished && is_recent && checkpoint.is_some()
    {
        found.warning(
            Kind::Restore,
            "a backup is being restored: the data is incomplete, and /health fails until the restore finishes"
                .to_owned(),
        );
    } else if is_unfinished {
        let advice = match &checkpoint {
            Some(restore) => format!("unless `braid restore` is running, run it again to resume {:?}", restore.source),
            None if is_recent => "it may still be in progress, so check again in a few seconds".to_owned(),
            None => "start again with empty data directories".to_owned(),
        };
        found.outage(
            Kind::Restore,
            format!("all writes are rejected, because a restore into this cluster was not completed: {advice}"),
        );
    }
    check_holds(&holds, compacted, cluster_view.leader_cache.history_floor, found);
    for text in quota_monitor::ended_holds(cluster_view.context, cluster_view.leader_cache) {
        found.add(Kind::HoldEnded, FindingSeverity::Notice, text);
    }
    for (place, backup) in expected::all(&holds).filter(|(_, backup)| !backup.failure.is_empty()) {
        let text = format!("the last backup in {place:?} has failed: {:?}", backup.failure);
        found.add(Kind::BackupFailed, FindingSeverity::Notice, text);
    }
    let now_ms = world::unix_ms();
    for (place, backup) in expected::late(&holds, now_ms) {
        let by = span(expected::behind(backup, now_ms).as_secs());
        let what = match backup.has_saved {
            false => format!("no backup in {place:?} has been completed in the last {by}"),
            true => format!("the backup in {place:?} is {by} behind"),
        };
        found.warning(
            Kind::BackupLate,
            format!(
                "{what}: check that `braid backup` is running, and see its log; if you no longer need this backup, run `braid backup \
                 forget` with its directory or bucket"
            ),
        );
    }
}

/// The destinations with a hold or an expected backup, by name.
pub fn destinations(cluster_view: &ClusterView<'_>) -> Vec<BackupDestination> {
    let (floor, now_ms) = (cluster_view.leader_cache.history_floor, world::unix_ms());
    let mut destinations: Vec<BackupDestination> = cluster_view
        .context
        .replica
        .read(|state| state.holds().iter().filter_map(|hold| destination_of(hold, floor, now_ms)).collect());
    destinations.sort_by(|one, other| one.name.cmp(&other.name));
    destinations
}

fn destination_of(hold: &HistoryHold, floor: i64, now_ms: u64) -> Option<BackupDestination> {
    let destination = hold.destination.as_ref()?;
    let held = is_effective(hold, floor, now_ms).then(|| (hold.revision, time_left(hold, now_ms).as_secs()));
    let command = |backup: &ExpectedBackup| BackupCommand {
        is_scheduled: backup.is_scheduled,
        behind_seconds: backup.has_saved.then(|| expected::behind(backup, now_ms).as_secs()),
        interval_seconds: backup.next_ms / 1_000,
        is_late: expected::due_in(backup, now_ms).is_none(),
        due_in_seconds: expected::due_in(backup, now_ms).unwrap_or_default().as_secs(),
        failure: backup.failure.clone(),
    };
    let (held_revision, hold_seconds_left) = held.unwrap_or_default();
    (held.is_some() || !destination.expected.is_empty()).then(|| BackupDestination {
        name: destination.name.clone(),
        held_revision,
        hold_seconds_left,
        commands: destination.expected.iter().map(command).collect(),
    })
}

/// Reports the oldest hold if it delays a compaction.
fn check_holds(holds: &[HistoryHold], compacted: i64, floor: i64, found: &mut HealthFindings) {
    let now_ms = world::unix_ms();
    let delaying = holds.iter().filter(|hold| hold.revision < compacted && is_effective(hold, floor, now_ms));
    let Some(hold) = delaying.min_by_key(|hold| hold.revision) else { return };
    let minutes = time_left(hold, now_ms).as_secs().div_ceil(60);
    let reason = match &hold.destination {
        Some(destination) if destination.is_lasting => format!(
            "for up to {minutes} min, so that the next backup in {:?} is incremental; `braid backup forget` releases it",
            destination.name
        ),
        Some(destination) => format!(
            "for up to {minutes} min, so that `braid backup create` can complete the full backup in {:?}",
            destination.name
        ),
        None => "for a backup or a hash, until a minute after its end".to_owned(),
    };
    let text = format!("compacted history from revision {} on stays on disk {reason}", hold.revision);
    found.add(Kind::HistoryHeld, FindingSeverity::Notice, text);
}
