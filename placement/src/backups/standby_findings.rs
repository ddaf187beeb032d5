//! A standby: a restore that follows the backups of another cluster. It is healthy while it has all of them, and none is overdue.

use braid_control::pb::StandbyProgress;
use braid_world::world;

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::state::backup_state::standby::{StandbyCondition, StandbyStatus, status};
use crate::state::backup_state::unfinished;

const ADVICE: &str = "check that `braid restore --follow` is running, and see its log";

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let now_ms = world::unix_ms();
    if let Some(status) = cluster_view.context.replica.read(|state| status(unfinished(state)?, now_ms)) {
        let (kind, rank, text) = evaluate(&status, now_ms);
        found.add(kind, rank, text);
    }
}

/// `None` unless the cluster is a standby.
pub fn progress(cluster_view: &ClusterView<'_>) -> Option<StandbyProgress> {
    let StandbyStatus { standby, lag, .. } =
        cluster_view.context.replica.read(|state| status(unfinished(state)?, world::unix_ms()))?;
    Some(StandbyProgress {
        source_cluster: standby.source_cluster,
        revision: standby.revision,
        lag_seconds: lag.map(|lag| lag.as_secs()),
    })
}

fn evaluate(status: &StandbyStatus, now_ms: u64) -> (Kind, FindingSeverity, String) {
    let StandbyStatus { standby, condition, lag, problem } = status;
    let subject = match standby.source_cluster {
        0 => "this standby".to_owned(),
        source => format!("this standby of cluster {source:016x}"),
    };
    let state = match lag {
        None => format!("{subject} has not finished its first load"),
        Some(lag) => format!(
            "{subject} lags {} behind {}, and has revision {}, which was backed up {} ago",
            span(lag.as_secs()),
            if standby.recovery_point > 0 { "its source" } else { "the backups" },
            standby.revision,
            span((now_ms / 1_000).saturating_sub(standby.backup_time.unsigned_abs()))
        ),
    };
    let late = |text| (Kind::StandbyLate, FindingSeverity::Warning, text);
    match condition {
        StandbyCondition::Differs => {
            let text = format!(
                "{subject} cannot be promoted without --accept-wrong-keys, because its keys differ from the backups, or were \
                 not compared with them since a recovery of its regions: keep `braid restore --follow` running; if that \
                 finds a difference, run `braid backup create --full` on the source, or start the standby again with empty \
                 data directories"
            );
            (Kind::StandbyDiffers, FindingSeverity::Error, text)
        }
        StandbyCondition::Promoting => {
            let text = format!(
                "the promotion of {subject} is unfinished, so it rejects clients and loads no more backups: unless `braid \
                 restore` is running, run it again"
            );
            (Kind::Restore, FindingSeverity::Error, text)
        }
        StandbyCondition::Stuck => late(format!("{state}; `braid restore --follow` cannot continue: {problem}")),
        StandbyCondition::Loading | StandbyCondition::BehindBackups => late(format!("{state}: {ADVICE}")),
        StandbyCondition::BackupsLate => late(format!(
            "{state}; it has all backups, but the next one is overdue: check the source, and that `braid backup` is running there"
        )),
        StandbyCondition::Following => {
            let text = format!("{state}; it rejects clients until `braid restore` promotes it");
            (Kind::Standby, FindingSeverity::Notice, text)
        }
    }
}

pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{RestoreCheckpoint, RestoreProgress, Standby};

    use super::*;

    const NOW_MS: u64 = 100_000_000;

    fn synced_at(synced_ms: u64) -> RestoreCheckpoint {
        let standby =
            Standby { source_cluster: 0xab, revision: 7, backup_time: 10_000, synced_ms, ..Standby::default() };
        RestoreCheckpoint { standby: Some(standby), ..RestoreCheckpoint::default() }
    }

    #[track_caller]
    fn check(checkpoint: &RestoreCheckpoint, expected: (Kind, FindingSeverity), words: &str) {
        let (kind, rank, text) = evaluate(&status(checkpoint, NOW_MS).expect("a standby"), NOW_MS);
        assert!((kind, rank) == expected && text.contains(words), "{kind:?}, {rank:?}: {text}");
    }

    #[test]
    fn a_standby_is_late_until_it_has_caught_up_and_when_it_lags_but_not_when_its_source_is_idle() {
        let state = "00000000000000ab lags 3 s behind the backups, and has revision 7, which was backed up 25 h ago";
        check(&synced_at(NOW_MS - 3_000), (Kind::Standby, FindingSeverity::Notice), state);
        let late = (Kind::StandbyLate, FindingSeverity::Warning);
        check(&synced_at(0), late, &format!("has not finished its first load: {ADVICE}"));
        check(&synced_at(NOW_MS - 100_000), late, "lags 100 s");
    }

    #[test]
    fn a_standby_says_why_it_does_not_load() {
        let stuck = RestoreCheckpoint { problem: "access denied".to_owned(), ..synced_at(NOW_MS) };
        check(&stuck, (Kind::StandbyLate, FindingSeverity::Warning), "cannot continue: access denied");
        let progress = Some(RestoreProgress { is_loaded: true, ..RestoreProgress::default() });
        check(&RestoreCheckpoint { progress, ..stuck }, (Kind::Restore, FindingSeverity::Error), "is unfinished");
    }

    #[test]
    fn a_standby_whose_keys_differ_is_an_error_before_it_lags() {
        let differs = RestoreCheckpoint { keys_differ: true, ..synced_at(NOW_MS) };
        check(&differs, (Kind::StandbyDiffers, FindingSeverity::Error), "cannot be promoted");
    }
}
