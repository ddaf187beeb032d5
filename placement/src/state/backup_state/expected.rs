//! The backups that a destination's commands have promised, and which of them are late. Pure.
//!
//! `braid backup follow` and `create --next-within` are expected apart, so that an hourly job does not hide a `follow` that has stopped.
//! A `create` without that flag counts for both.
//! Only `braid backup forget` ends an expectation: a command that is stopped cannot tell whether it will be started again.

use std::time::Duration;

use braid_control::backup_status::{ANNOUNCED, SCHEDULED_SUFFIX};
use braid_control::pb::{BackupRun, ExpectedBackup, HistoryHold};
use braid_proto::pb::FollowingBackup;

/// A backup or a standby is late if it is this much behind. That leaves time for a restart, and still warns within two minutes.
pub const LATE: Duration = Duration::from_secs(90);
/// The progress of `follow` is stored only in steps of this many milliseconds, because each is a write in placement.
const STEP_MS: u64 = 10_000;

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
    let new = ExpectedBackup { is_scheduled, since_ms, has_saved, next_ms: report.next_ms, failure: String::new() };
    let is_news = |known: &ExpectedBackup| {
        is_scheduled || !known.has_saved || !known.failure.is_empty() || known.since_ms.abs_diff(since_ms) >= STEP_MS
    };
    match expected.iter_mut().find(|known| known.is_scheduled == is_scheduled) {
        None => expected.push(new),
        Some(known) if has_saved && is_news(known) => *known = new,
        // Each run that fails announces the backup again, and must not seem to be the first one.
        Some(known) => known.next_ms = new.next_ms,
    }
}

/// A run creates no expectation, but updates those that there are.
pub fn on_run(expected: &mut [ExpectedBackup], run: &BackupRun, now_ms: u64) {
    for known in expected {
        if known.is_scheduled != run.is_follow {
            known.failure.clone_from(&run.failure);
        }
        // A long run may end after a later one.
        if let Some(behind_ms) = run.behind_ms.filter(|ms| !known.has_saved || *ms < now_ms.abs_diff(known.since_ms)) {
            (known.since_ms, known.has_saved) = (now_ms.saturating_sub(behind_ms), true);
        }
    }
}

/// Each expected backup with its place: the destination, and the command if that is `create`.
pub fn all(holds: &[HistoryHold]) -> impl Iterator<Item = (String, &ExpectedBackup)> {
    let suffix = |expected: &ExpectedBackup| if expected.is_scheduled { SCHEDULED_SUFFIX } else { "" };
    let destinations = holds.iter().filter_map(|hold| hold.destination.as_ref());
    destinations.flat_map(move |it| it.expected.iter().map(move |one| (format!("{}{}", it.name, suffix(one)), one)))
}

pub fn late(holds: &[HistoryHold], now_ms: u64) -> impl Iterator<Item = (String, &ExpectedBackup)> {
    all(holds).filter(move |(_, expected)| due_in(expected, now_ms).is_none())
}

/// How far the backup is behind or, if its command has never succeeded, how long ago it was announced.
/// A time in the future counts too, so that a clock that was far ahead does not silence the warning.
pub fn behind(expected: &ExpectedBackup, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(expected.since_ms))
}

/// The time until the backup is late; `None` if it is.
pub fn due_in(expected: &ExpectedBackup, now_ms: u64) -> Option<Duration> {
    let next = Duration::from_millis(expected.next_ms);
    let allowed = if expected.is_scheduled { next.max(LATE) } else { next.saturating_add(LATE) };
    allowed.checked_sub(behind(expected, now_ms))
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
    use crate::state::backup_state::hold_for_destination;

    fn report(holds: &mut Vec<HistoryHold>, report: FollowingBackup, second: u64) {
        let request = DestinationHoldRequest { change: Some(Change::Report(report)), ..Default::default() };
        hold_for_destination(holds, request, 0, second * 1_000);
    }

    fn late_at(holds: &[HistoryHold], second: u64) -> Vec<(String, bool)> {
        late(holds, second * 1_000).map(|(place, expected)| (place, !expected.has_saved)).collect()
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

    fn run(holds: &mut Vec<HistoryHold>, run: BackupRun, second: u64) {
        let (destination, change) = ("a".to_owned(), Some(Change::Run(run)));
        hold_for_destination(
            holds,
            DestinationHoldRequest { destination, change, ..Default::default() },
            0,
            second * 1_000,
        );
    }

    #[test]
    fn create_without_a_schedule_ends_the_warning_but_promises_nothing() {
        let (mut holds, place) = (Vec::new(), format!("a{SCHEDULED_SUFFIX}"));
        let saved = |behind_ms| BackupRun { behind_ms: Some(behind_ms), ..BackupRun::default() };
        run(&mut holds, saved(0), 1);
        assert_eq!(holds, []);
        report(&mut holds, announced(&place, Duration::from_secs(100)), 1);
        assert_eq!(late_at(&holds, 200).len(), 1);
        run(&mut holds, saved(5_000), 200);
        run(&mut holds, saved(50_000), 201);
        assert_eq!((late_at(&holds, 295), newest_ms(&holds)), (Vec::new(), Some(195_000)));
        assert_eq!(late_at(&holds, 296), [(place, false)]);
    }

    #[test]
    fn failure_stays_until_the_same_command_succeeds() {
        let (mut holds, place) = (Vec::new(), format!("a{SCHEDULED_SUFFIX}"));
        let failures = |holds: &[HistoryHold]| all(holds).map(|(_, it)| it.failure.clone()).collect::<Vec<_>>();
        let follow = FollowingBackup { place: "a".to_owned(), ..FollowingBackup::default() };
        report(&mut holds, follow.clone(), 1);
        report(&mut holds, announced(&place, Duration::ZERO), 1);
        for (is_follow, failure) in [(true, "no room"), (false, "no access")] {
            run(&mut holds, BackupRun { is_follow, failure: failure.to_owned(), ..BackupRun::default() }, 2);
        }
        report(&mut holds, announced(&place, Duration::ZERO), 3);
        assert_eq!(failures(&holds), ["no room", "no access"]);
        report(&mut holds, follow, 3);
        assert_eq!(failures(&holds), ["", "no access"]);
        run(&mut holds, BackupRun { behind_ms: Some(0), ..BackupRun::default() }, 4);
        assert_eq!(failures(&holds), ["", ""]);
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
