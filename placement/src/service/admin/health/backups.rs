//! A restore that is under way or was not completed, and backups that have fallen behind, have never worked, or whose command no longer
//! runs: `braid backup follow`, and `create --next-within`.

use braid_proto::alarm::UNFINISHED_RESTORE;

use super::{Findings, Kind, Scene};

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    if scene.memory.presence.is_restoring(scene.now) {
        found.warning(
            Kind::Restore,
            "a backup is being restored: the data is incomplete, and /health fails until the restore finishes"
                .to_owned(),
        );
    } else if scene.shared.replica.read(|state| state.roll().alarms.contains(&UNFINISHED_RESTORE)) {
        let advice = match scene.memory.presence.may_be_restoring(scene.now) {
            true => "it may still be in progress, so check again in a few seconds",
            false => "start again with empty data directories",
        };
        found.outage(
            Kind::Restore,
            format!("all writes are rejected, because a restore into this cluster was not completed: {advice}"),
        );
    }
    for late in scene.memory.presence.backups.late(scene.now) {
        let (place, minutes) = (late.place, late.by.as_secs() / 60);
        let what = match late.is_empty {
            true => format!("no backup in {place:?} has been completed in the last {minutes} minutes"),
            false => format!("the backup in {place:?} is {minutes} minutes behind"),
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
