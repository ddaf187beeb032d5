//! Counts the day after which the cluster version rises by itself. Pure.
//!
//! Leaders add up the time by their monotonic clocks, and commit the sum in steps. So a wrong wall clock cannot shorten the day, and the
//! time for which a cluster is stopped does not count. A leader change loses at most one step.

use std::time::Duration;

use braid_control::pb::PendingUpgrade;
use tokio::time::Instant;

/// For how long all processes must run the new release.
pub const RISE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// How often the sum is committed.
const STEP: Duration = Duration::from_secs(5 * 60);
/// If some process is down for longer, the day begins again. Restarts and elections only interrupt it.
const DOWN_MAX: Duration = Duration::from_secs(10 * 60);

/// Whether all processes run the new release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeReadiness {
    Ready,
    /// Some process is down, and no other one runs the previous release.
    Down,
    /// Some process runs the previous release.
    Old,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountdownStep {
    Wait,
    /// Commit this as `ready_seconds`.
    Save(u64),
    Rise,
}

/// What one leader has observed, and has not committed.
#[derive(Debug, Default)]
pub struct Countdown {
    /// The last observation, and since when it has held, or since the last step was committed.
    since: Option<(UpgradeReadiness, Instant)>,
}

impl Countdown {
    pub fn step(&mut self, readiness: UpgradeReadiness, pending: &PendingUpgrade, now: Instant) -> CountdownStep {
        let since = self.since.filter(|(known, _)| *known == readiness).map_or(now, |(_, since)| since);
        self.since = Some((readiness, since));
        let lasted = now.saturating_duration_since(since);
        let left = RISE_AFTER.saturating_sub(Duration::from_secs(pending.ready_seconds));
        match readiness {
            UpgradeReadiness::Ready if pending.is_held => CountdownStep::Wait,
            UpgradeReadiness::Ready if left.is_zero() => CountdownStep::Rise,
            UpgradeReadiness::Ready if lasted >= STEP.min(left) => {
                self.since = Some((readiness, now));
                // If more has passed, this leader was paused, and has observed nothing.
                CountdownStep::Save(pending.ready_seconds + STEP.min(left).as_secs())
            }
            UpgradeReadiness::Down if lasted > DOWN_MAX && pending.ready_seconds > 0 => CountdownStep::Save(0),
            UpgradeReadiness::Old if pending.ready_seconds > 0 => CountdownStep::Save(0),
            UpgradeReadiness::Ready | UpgradeReadiness::Down | UpgradeReadiness::Old => CountdownStep::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::UpgradeReadiness::{Down, Old, Ready};
    use super::*;

    const DAY: u64 = 24 * 60;

    /// Observes each phase once a minute, for so many minutes. Returns the minute in which the version rises.
    fn rises_at(is_held: bool, phases: &[(UpgradeReadiness, u64)]) -> Option<u64> {
        let (begun, mut countdown) = (Instant::now(), Countdown::default());
        let mut pending = PendingUpgrade { is_held, ..PendingUpgrade::default() };
        let observed = phases.iter().flat_map(|(readiness, minutes)| (0..*minutes).map(|_| *readiness));
        for (minute, readiness) in (0..).zip(observed) {
            match countdown.step(readiness, &pending, begun + Duration::from_secs(minute * 60)) {
                CountdownStep::Wait => {}
                CountdownStep::Save(seconds) => pending.ready_seconds = seconds,
                CountdownStep::Rise => return Some(minute),
            }
        }
        None
    }

    #[test]
    fn the_version_rises_a_day_after_the_last_process_was_upgraded_unless_it_is_held() {
        assert_eq!(rises_at(false, &[(Old, 100), (Ready, 2 * DAY)]), Some(100 + DAY + 1));
        assert_eq!(rises_at(true, &[(Ready, 3 * DAY)]), None);
        assert_eq!(rises_at(false, &[(Down, 3 * DAY)]), None);
    }

    #[test]
    fn a_downgrade_or_a_long_outage_restarts_the_day_and_a_restart_only_interrupts_it() {
        assert_eq!(rises_at(false, &[(Ready, 601), (Old, 1), (Ready, 2 * DAY)]), Some(602 + DAY + 1));
        assert_eq!(rises_at(false, &[(Ready, 601), (Down, 12), (Ready, 2 * DAY)]), Some(613 + DAY + 1));
        assert_eq!(rises_at(false, &[(Ready, 601), (Down, 3), (Ready, 2 * DAY)]), Some(4 + DAY + 1));
    }

    #[test]
    fn a_pause_of_the_leader_counts_as_one_step_at_most() {
        let (begun, mut countdown, pending) = (Instant::now(), Countdown::default(), PendingUpgrade::default());
        assert_eq!(countdown.step(Ready, &pending, begun), CountdownStep::Wait);
        assert_eq!(countdown.step(Ready, &pending, begun + 2 * RISE_AFTER), CountdownStep::Save(STEP.as_secs()));
    }
}
