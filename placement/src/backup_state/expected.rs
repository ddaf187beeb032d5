//! The backups that a destination's commands have promised, and which of them are late. Pure.
//!
//! `braid backup follow` and `create --next-within` are expected apart, so that an hourly job does not hide a `follow` that has stopped.
//! Only `braid backup forget` ends an expectation: a command that is stopped cannot tell whether it will be started again.

use std::time::Duration;

use braid_control::backup_status::{ANNOUNCED, SCHEDULED_SUFFIX};
use braid_control::pb::{ExpectedBackup, HistoryHold};
use braid_proto::pb::FollowingBackup;

/// A backup or a standby is late if it is this much behind. That leaves time for a restart, and still warns within two minutes.
pub const LATE: Duration = Duration::from_secs(90);
/// Progress is stored only in steps of this many milliseconds, because each is a write in placement.
const STEP_MS: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateBackup {
    /// The destination, and the command if that is `create`.
    pub place: String,
    /// How far it is behind. If it is empty: how long ago it was announced.
    pub by: Duration,
    /// Whether its command has never succeeded.
    pub is_empty: bool,
}

pub fn destination_of(report: &FollowingBackup) -> &str {
    report.place.strip_suffix(SCHEDULED_SUFFIX).unwrap_or(&report.place)
}

pub fn on_report(expected: &mut Vec<ExpectedBackup>, report: &FollowingBackup, now_ms: u64) {
    // Gate::Since0_8.
    if report.ended {
        return;
    }
    let (is_scheduled, has_saved) = (report.place.ends_with(SCHEDULED_SUFFIX), report.behind_ms != ANNOUNCED);
    let since_ms = if has_saved { now_ms.saturating_sub(report.behind_ms) } else { now_ms };
    let new = ExpectedBackup { is_scheduled, since_ms, has_saved, next_ms: report.next_ms };
    match expected.iter_mut().find(|known| known.is_scheduled == is_scheduled) {
        None => expected.push(new),
        Some(known) if has_saved && (!known.has_saved || known.since_ms.abs_diff(since_ms) >= STEP_MS) => *known = new,
        // Each run that fails announces the backup again, and must not seem to be the first one.
        Some(known) => known.next_ms = new.next_ms,
    }
}

fn all(holds: &[HistoryHold]) -> impl Iterator<Item = (&str, &ExpectedBackup)> {
    let destinations = holds.iter().filter_map(|hold| hold.destination.as_ref());
    destinations.flat_map(|it| it.expected.iter().map(|expected| (it.name.as_str(), expected)))
}

pub fn late(holds: &[HistoryHold], now_ms: u64) -> impl Iterator<Item = LateBackup> {
    all(holds).filter_map(move |(name, expected)| {
        let suffix = if expected.is_scheduled { SCHEDULED_SUFFIX } else { "" };
        is_late(expected, now_ms).then(|| LateBackup {
            place: format!("{name}{suffix}"),
            by: behind(expected, now_ms),
            is_empty: !expected.has_saved,
        })
    })
}

/// A time in the future counts too, so that a clock that was far ahead does not silence the warning.
pub fn behind(expected: &ExpectedBackup, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(expected.since_ms))
}

pub fn is_late(expected: &ExpectedBackup, now_ms: u64) -> bool {
    let next = Duration::from_millis(expected.next_ms);
    behind(expected, now_ms) > if expected.is_scheduled { next.max(LATE) } else { next.saturating_add(LATE) }
}

/// The newest moment that any expected backup has, in milliseconds since 1970.
pub fn newest_ms(holds: &[HistoryHold]) -> Option<u64> {
    all(holds).filter(|(_, expected)| expected.has_saved).map(|(_, expected)| expected.since_ms).max()
}

#[cfg(test)]
mod tests {
    use braid_control::backup_status::announced;
    use braid_control::pb::DestinationHoldRequest;
    use braid_control::pb::destination_hold_request::Change;

    use super::*;
    use crate::backup_state::hold_for_destination;

    fn report(holds: &mut Vec<HistoryHold>, report: FollowingBackup, second: u64) {
        let request = DestinationHoldRequest { change: Some(Change::Report(report)), ..Default::default() };
        hold_for_destination(holds, request, 0, second * 1_000);
    }

    fn late_at(holds: &[HistoryHold], second: u64) -> Vec<(String, bool)> {
        late(holds, second * 1_000).map(|late| (late.place, late.is_empty)).collect()
    }

    #[test]
    fn stopped_follow_is_late_within_two_minutes_although_the_hourly_job_runs() {
        let mut holds = Vec::new();
        let follow = FollowingBackup { place: "a".to_owned(), ..FollowingBackup::default() };
        let create = FollowingBackup { place: format!("a{SCHEDULED_SUFFIX}"), next_ms: 7_200_000, ..follow.clone() };
        report(&mut holds, follow.clone(), 1_000);
        report(&mut holds, FollowingBackup { ended: true, ..follow.clone() }, 1_001);
        report(&mut holds, create, 1_080);
        assert_eq!(late_at(&holds, 1_080), []);
        assert_eq!(late_at(&holds, 1_100), [("a".to_owned(), false)]);
        report(&mut holds, announced("a", Duration::ZERO), 1_100);
        assert_eq!(late_at(&holds, 1_100).len(), 1, "a start is no backup");
        report(&mut holds, follow, 1_101);
        assert_eq!((late_at(&holds, 1_101), newest_ms(&holds), holds.len()), (Vec::new(), Some(1_101_000), 1));
    }

    #[test]
    fn job_that_never_works_is_late_from_its_first_run_on() {
        let (mut holds, place) = (Vec::new(), format!("a{SCHEDULED_SUFFIX}"));
        for second in [1, 3_600, 7_200] {
            report(&mut holds, announced(&place, Duration::from_secs(7_200)), second);
            assert_eq!(late_at(&holds, second), []);
        }
        assert_eq!((late_at(&holds, 7_202), newest_ms(&holds)), (vec![(place, true)], None));
    }
}
