//! A standby: a restore that follows the backups of another cluster. It is healthy while it has all of them.
//!
//! An idle source writes no backups, so old ones are no problem here. The source reports its own late backups.

use std::time::Duration;

use braid_proto::pb::Standby;
use braid_world::world;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::backup_state::{keys_differ, standby, standby_lag};

/// A standby that lags by more is late. The alert `BraidStandbyBehind` has the same limit.
const LAG_MAX: Duration = Duration::from_secs(300);
const ADVICE: &str = "check that `braid restore --follow` is running, and see its log";

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    if let Some((standby, differs)) =
        cluster_view.context.replica.read(|state| Some((standby(state)?, keys_differ(state))))
    {
        let (kind, rank, text) = evaluate(&standby, differs, world::unix_ms());
        found.add(kind, rank, text);
    }
}

fn evaluate(standby: &Standby, keys_differ: bool, now_ms: u64) -> (Kind, FindingSeverity, String) {
    let subject = format!("this standby of cluster {:016x}", standby.source_cluster);
    if keys_differ {
        let text = format!(
            "{subject} cannot be promoted, because its keys differ from the backups or its regions were recovered: \
             run `braid backup create --full` on that cluster, or start the standby again with empty data directories"
        );
        return (Kind::StandbyDiffers, FindingSeverity::Error, text);
    }
    let Some(lag) = standby_lag(standby, now_ms) else {
        let text = format!("{subject} has not finished its first load: {ADVICE}");
        return (Kind::StandbyLate, FindingSeverity::Warning, text);
    };
    let age = (now_ms / 1_000).saturating_sub(standby.backup_time.unsigned_abs());
    let state = format!(
        "{subject} lags {} behind the backups, and has revision {}, which was backed up {} ago",
        span(lag.as_secs()),
        standby.revision,
        span(age)
    );
    if lag > LAG_MAX {
        return (Kind::StandbyLate, FindingSeverity::Warning, format!("{state}: {ADVICE}"));
    }
    (Kind::Standby, FindingSeverity::Notice, format!("{state}; it rejects clients until `braid restore` promotes it"))
}

fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_late_until_it_has_caught_up_and_when_it_lags_but_not_when_its_source_is_idle() {
        let now_ms = 100_000_000;
        let evaluate = |synced_ms| {
            evaluate(&Standby { source_cluster: 0xab, revision: 7, backup_time: 10_000, synced_ms }, false, now_ms)
        };
        let (kind, rank, text) = evaluate(now_ms - 3_000);
        assert_eq!((kind, rank), (Kind::Standby, FindingSeverity::Notice));
        let state = "00000000000000ab lags 3 s behind the backups, and has revision 7, which was backed up 25 h ago";
        assert!(text.contains(state), "{text}");
        for (synced_ms, state) in [(0, "has not finished its first load"), (now_ms - 301_000, "lags 5 min")] {
            let (kind, rank, text) = evaluate(synced_ms);
            assert_eq!((kind, rank), (Kind::StandbyLate, FindingSeverity::Warning));
            assert!(text.contains(state) && text.ends_with(ADVICE), "{text}");
        }
    }

    #[test]
    fn a_standby_whose_keys_differ_is_an_error_before_it_lags() {
        let (kind, rank, _) = evaluate(&Standby { synced_ms: 1, ..Standby::default() }, true, 1);
        assert_eq!((kind, rank), (Kind::StandbyDiffers, FindingSeverity::Error));
    }
}
