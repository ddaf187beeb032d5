//! How current a standby is, for `health` and the metrics alike. Pure.
//!
//! Its *lag* is the age of its recovery point: a promotion would lose the writes of that time. If the backups do not state a recovery
//! point, the lag is the time since the standby last had all of them.

use std::time::Duration;

use braid_control::pb::{RestoreCheckpoint, Standby};

use super::expected::LATE;

/// A standby that last had all backups longer ago has a backlog.
const BEHIND_USUAL: Duration = Duration::from_secs(20);

/// The first of these that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyCondition {
    /// A check of its keys has failed, or a recovery may have lost some. It is promoted only with the user's consent.
    Differs,
    /// Its promotion has begun, so it loads nothing more.
    Promoting,
    /// Its command has reported why it cannot continue.
    Stuck,
    /// It has not caught up for the first time.
    Loading,
    /// It has not had all backups for a while.
    BehindBackups,
    /// It has all backups, but the next one is overdue.
    BackupsLate,
    Following,
}

#[derive(Clone, Debug, PartialEq)]
pub struct StandbyStatus {
    pub standby: Standby,
    pub condition: StandbyCondition,
    /// `None` until it has caught up for the first time.
    pub lag: Option<Duration>,
    pub problem: String,
}

/// `None` unless the unfinished restore of `checkpoint` is a standby.
pub fn status(checkpoint: &RestoreCheckpoint, now_ms: u64) -> Option<StandbyStatus> {
    let standby = checkpoint.standby?;
    let behind = behind_backups(&standby, now_ms);
    let point_ms = standby.recovery_point.unsigned_abs().saturating_mul(1_000);
    let lag =
        behind.map(|behind| if point_ms > 0 { Duration::from_millis(now_ms.saturating_sub(point_ms)) } else { behind });
    let lag_max = standby.next_within_ms.map(|next_ms| Duration::from_millis(next_ms).saturating_add(LATE));
    let condition = match behind {
        _ if checkpoint.keys_differ => StandbyCondition::Differs,
        _ if checkpoint.progress.as_ref().is_some_and(|progress| progress.is_loaded) => StandbyCondition::Promoting,
        _ if !checkpoint.problem.is_empty() => StandbyCondition::Stuck,
        None => StandbyCondition::Loading,
        Some(behind) if behind > LATE => StandbyCondition::BehindBackups,
        Some(_) if lag_max.is_some_and(|lag_max| lag > Some(lag_max)) => StandbyCondition::BackupsLate,
        Some(_) => StandbyCondition::Following,
    };
    Some(StandbyStatus { standby, condition, lag, problem: checkpoint.problem.clone() })
}

pub fn keeps_up(standby: &Standby, now_ms: u64) -> bool {
    behind_backups(standby, now_ms).is_some_and(|behind| behind <= BEHIND_USUAL)
}

fn behind_backups(standby: &Standby, now_ms: u64) -> Option<Duration> {
    (standby.synced_ms > 0).then(|| Duration::from_millis(now_ms.saturating_sub(standby.synced_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000;

    #[test]
    fn standby_with_a_backlog_does_not_keep_up() {
        let at = |synced_ms| keeps_up(&Standby { synced_ms, ..Standby::default() }, NOW_MS);
        assert_eq!([0, NOW_MS - 60_000, NOW_MS - 7_000].map(at), [false, false, true]);
    }

    #[test]
    fn lag_is_the_age_of_the_recovery_point_and_is_late_only_if_a_backup_is_overdue() {
        let judged = |recovery_point, next_within_ms| {
            let standby =
                Some(Standby { synced_ms: NOW_MS - 1_000, recovery_point, next_within_ms, ..Standby::default() });
            let status = status(&RestoreCheckpoint { standby, ..Default::default() }, NOW_MS).expect("a standby");
            (status.condition, status.lag.map(|lag| lag.as_secs()))
        };
        assert_eq!(judged(995, Some(0)), (StandbyCondition::Following, Some(5)));
        assert_eq!(judged(890, Some(0)), (StandbyCondition::BackupsLate, Some(110)));
        assert_eq!(judged(500, Some(3_600_000)), (StandbyCondition::Following, Some(500)));
        assert_eq!(judged(500, None), (StandbyCondition::Following, Some(500)));
        assert_eq!(judged(0, None), (StandbyCondition::Following, Some(1)));
    }
}
