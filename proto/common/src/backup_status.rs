//! How current the backups are that follow the cluster (`braid backup follow`) or are made regularly (`create --next-within`). Each of them
//! reports to one proxy, once before it does anything else, and then whenever it has succeeded. Proxies and placement's leader exchange the
//! reports with every heartbeat. So the reports survive as long as one of these processes does, and need not be stored.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::pb::FollowingBackup;
use tokio::time::Instant;

/// How many backups are remembered. If there are more, the one that is furthest behind is forgotten.
const BACKUPS_MAX: usize = 16;
/// A report replaces an older one only if it is newer by this much. A report seems a little newer each time it is passed on, and this must
/// not add up.
const NEWER: Duration = Duration::from_secs(1);
/// A backup that is behind by less than this is not late.
const LATE: Duration = Duration::from_secs(300);
/// A backup that has made no progress for this long is forgotten. By then its owners have given it up, too.
const FORGOTTEN: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// `behind_ms` of a backup that has nothing yet, as far as is known.
const NOTHING: u64 = u64::MAX;

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct BackupTracker(BTreeMap<String, TrackedBackup>);

/// What is known of a backup. Of two reports about the same time, the one that comes later in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BackupPhase {
    /// It was announced, and nothing else is known. Any other report says more.
    Announced,
    /// It has everything up to some time.
    Made,
    /// It was stopped on purpose.
    Stopped,
    /// It was announced again after it had been stopped, and has made no progress since then.
    Resumed,
}

#[derive(Clone, Copy, Debug)]
struct TrackedBackup {
    state: BackupPhase,
    /// The backup has everything up to this time, or was stopped then. If neither is known: when it was announced.
    upto: Instant,
    /// From here on, the next report is expected: `upto`, or for a resumed backup the time when it was announced again.
    since: Instant,
    /// The next report may take this long.
    next: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LateBackup<'b> {
    /// Where it is stored.
    pub place: &'b str,
    /// How far it is behind. If it is empty: how long ago it was announced.
    pub by: Duration,
    /// Whether nothing is known to be in it, or nothing new since it was stopped and started again.
    pub is_empty: bool,
}

/// The report of a command that is about to make a backup, and does not know whether that will succeed. The backup should be complete
/// within `next`; 0: it follows the cluster.
pub fn announced(place: &str, next: Duration) -> FollowingBackup {
    let next_ms = next.as_millis() as u64;
    FollowingBackup { place: place.to_owned(), behind_ms: NOTHING, next_ms, ..FollowingBackup::default() }
}

impl TrackedBackup {
    /// `None`: it is older than this machine's clock can tell.
    fn of(said: &FollowingBackup, now: Instant) -> Option<Self> {
        let FollowingBackup { behind_ms, ended, next_ms, announced_ms, .. } = *said;
        let (state, upto, since) = match (behind_ms, ended, announced_ms) {
            (NOTHING, ..) => (BackupPhase::Announced, announced_ms, announced_ms),
            (_, false, _) => (BackupPhase::Made, behind_ms, behind_ms),
            (_, true, 0) => (BackupPhase::Stopped, behind_ms, behind_ms),
            (_, true, _) => (BackupPhase::Resumed, behind_ms, announced_ms),
        };
        let ago = |ms| now.checked_sub(Duration::from_millis(ms));
        Some(Self { state, upto: ago(upto)?, since: ago(since)?, next: Duration::from_millis(next_ms) })
    }

    /// What this says if `known` was known before: an announcement resumes a backup that was stopped.
    fn after(self, known: &Self) -> Self {
        let resumes =
            self.state == BackupPhase::Announced && known.state == BackupPhase::Stopped && self.since >= known.upto;
        if resumes { Self { state: BackupPhase::Resumed, upto: known.upto, ..self } } else { self }
    }

    /// Whether this says more than what is known about the same backup. Reports have an order, so that all processes end up with the same
    /// one, whoever hears what first.
    fn replaces(&self, known: &Self) -> bool {
        match (self.state, known.state) {
            // Each run that fails announces the backup again, and must not seem to be the first one.
            (BackupPhase::Announced, BackupPhase::Announced) => self.since < known.since,
            (BackupPhase::Announced, _) => false,
            (_, BackupPhase::Announced) => true,
            (new, old) if new > old => self.upto + NEWER > known.upto,
            _ => self.upto > known.upto + NEWER,
        }
    }

    /// Whether nothing is known to be in it, or nothing new since it was resumed.
    fn is_empty(&self) -> bool {
        matches!(self.state, BackupPhase::Announced | BackupPhase::Resumed)
    }
}

impl BackupTracker {
    pub fn merge_reports(&mut self, reports: &[FollowingBackup], now: Instant) {
        for backup in reports {
            let Some(word) = TrackedBackup::of(backup, now) else { continue };
            let known = self.0.get(&backup.place);
            let word = known.map_or(word, |known| word.after(known));
            if known.is_none_or(|known| word.replaces(known)) {
                self.0.insert(backup.place.clone(), word);
            }
        }
        self.0.retain(|_, word| now.saturating_duration_since(word.since) < FORGOTTEN + word.next);
        while self.0.len() > BACKUPS_MAX {
            let oldest = self.0.iter().min_by_key(|(_, word)| word.since).map(|(place, _)| place.clone());
            oldest.map(|place| self.0.remove(&place));
        }
    }

    /// The reports to send to another process.
    pub fn to_reports(&self, now: Instant) -> Vec<FollowingBackup> {
        let ago = |time| now.saturating_duration_since(time).as_millis() as u64;
        let backup = |(place, word): (&String, &TrackedBackup)| {
            let (behind_ms, announced_ms) = match word.state {
                BackupPhase::Announced => (NOTHING, ago(word.since)),
                BackupPhase::Made | BackupPhase::Stopped => (ago(word.upto), 0),
                // 0 would mean that it was not announced again.
                BackupPhase::Resumed => (ago(word.upto), ago(word.since).max(1)),
            };
            let (ended, next_ms) = (word.state >= BackupPhase::Stopped, word.next.as_millis() as u64);
            FollowingBackup { place: place.clone(), behind_ms, ended, next_ms, announced_ms }
        };
        self.0.iter().map(backup).collect()
    }

    /// Backups that were not stopped and are behind by more than five minutes, or than they have announced.
    pub fn late(&self, now: Instant) -> impl Iterator<Item = LateBackup<'_>> {
        self.0.iter().filter_map(move |(place, word)| {
            let by = now.saturating_duration_since(word.since);
            let is_late = word.state != BackupPhase::Stopped && by > LATE.max(word.next);
            is_late.then_some(LateBackup { place, by, is_empty: word.is_empty() })
        })
    }

    /// How long ago the newest moment was that any backup has. Those that were stopped do not count.
    pub fn newest(&self, now: Instant) -> Option<Duration> {
        let made = self.0.values().filter(|word| word.state == BackupPhase::Made);
        made.map(|word| now.saturating_duration_since(word.upto)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(place: &str, behind: u64, ended: bool) -> FollowingBackup {
        let behind_ms = behind * 1_000;
        FollowingBackup { place: place.to_owned(), behind_ms, ended, ..FollowingBackup::default() }
    }

    fn late(backups: &BackupTracker, now: Instant) -> Vec<(&str, u64)> {
        backups.late(now).map(|late| (late.place, late.by.as_secs())).collect()
    }

    #[test]
    fn the_newest_word_of_each_counts_whoever_passes_it_on() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let (mut one, mut other) = (BackupTracker::default(), BackupTracker::default());
        one.merge_reports(&[backup("a", 0, false), backup("b", 100, false)], at(0));
        other.merge_reports(&one.to_reports(at(10)), at(10));
        one.merge_reports(&[backup("a", 0, false)], at(200));
        // An old report that arrives late changes nothing.
        one.merge_reports(&other.to_reports(at(250)), at(250));
        assert_eq!(late(&one, at(250)), [("b", 350)]);
        assert_eq!(late(&other, at(301)), [("a", 301), ("b", 401)]);
        other.merge_reports(&one.to_reports(at(301)), at(301));
        assert_eq!(late(&other, at(301)), [("b", 401)]);
        // Passing a report on again and again does not make it newer.
        for millis in 0..900 {
            other.merge_reports(&one.to_reports(at(301)), at(301) + Duration::from_millis(millis));
        }
        assert_eq!(late(&other, at(501)), [("a", 301), ("b", 601)]);
    }

    #[test]
    fn one_that_was_stopped_is_missed_by_nobody() {
        let begun = Instant::now();
        let (mut one, mut other) = (BackupTracker::default(), BackupTracker::default());
        one.merge_reports(&[backup("a", 0, false)], begun);
        other.merge_reports(&[backup("a", 0, false)], begun);
        one.merge_reports(&[backup("a", 0, true)], begun);
        other.merge_reports(&one.to_reports(begun), begun);
        one.merge_reports(&[backup("a", 0, false)], begun);
        let later = begun + Duration::from_secs(1_000);
        assert_eq!((late(&one, later), late(&other, later)), (Vec::new(), Vec::new()));
        // It starts again, and then dies.
        one.merge_reports(&[backup("a", 0, false)], later);
        assert_eq!(late(&one, later + Duration::from_secs(400)), [("a", 400)]);
        one.merge_reports(&[], later + FORGOTTEN);
        assert!(one.to_reports(later + FORGOTTEN).is_empty());
    }

    #[test]
    fn one_that_is_made_each_hour_is_missed_when_the_next_is_overdue() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let (mut one, mut other) = (BackupTracker::default(), BackupTracker::default());
        one.merge_reports(&[FollowingBackup { next_ms: 7_200_000, ..backup("a", 0, false) }], at(0));
        other.merge_reports(&one.to_reports(at(3_600)), at(3_600));
        assert!(late(&other, at(7_100)).is_empty());
        assert_eq!(late(&other, at(7_300)), [("a", 7_300)]);
    }

    #[test]
    fn one_that_never_works_is_missed_from_its_first_run_on() {
        let begun = Instant::now();
        let at = |minutes: u64| begun + Duration::from_secs(60 * minutes);
        let run = announced("a", Duration::from_secs(7_200));
        let (mut one, mut other) = (BackupTracker::default(), BackupTracker::default());
        // It fails every hour.
        for minutes in [0, 60, 119] {
            one.merge_reports(std::slice::from_ref(&run), at(minutes));
            other.merge_reports(&one.to_reports(at(minutes)), at(minutes));
            one.merge_reports(&other.to_reports(at(minutes)), at(minutes));
            assert!(late(&other, at(minutes)).is_empty(), "{minutes}");
        }
        let expected = LateBackup { place: "a", by: Duration::from_secs(7_260), is_empty: true };
        assert_eq!(other.late(at(121)).collect::<Vec<_>>(), [expected]);
        assert_eq!(other.newest(at(121)), None);

        one.merge_reports(&[FollowingBackup { next_ms: run.next_ms, ..backup("a", 60, false) }], at(180));
        one.merge_reports(&other.to_reports(at(180)), at(180));
        other.merge_reports(&one.to_reports(at(180)), at(180));
        assert_eq!((late(&other, at(180)), other.newest(at(180))), (Vec::new(), Some(Duration::from_secs(60))));
        // It fails again, and what it has counts.
        other.merge_reports(&[run], at(240));
        assert_eq!(late(&other, at(300)), [("a", 7_260)]);
    }

    #[test]
    fn one_that_starts_again_after_it_was_stopped_is_missed_if_it_fails() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let (mut one, mut other) = (BackupTracker::default(), BackupTracker::default());
        one.merge_reports(&[backup("a", 0, true)], at(0));
        other.merge_reports(&one.to_reports(at(0)), at(0));
        one.merge_reports(&[announced("a", Duration::ZERO)], at(100));
        // Others have heard only that it was stopped.
        one.merge_reports(&other.to_reports(at(101)), at(101));
        other.merge_reports(&one.to_reports(at(101)), at(101));
        assert_eq!((late(&one, at(401)), late(&other, at(401))), (vec![("a", 301)], vec![("a", 301)]));
        other.merge_reports(&[backup("a", 0, true)], at(500));
        assert!(late(&other, at(900)).is_empty());
    }

    #[test]
    fn one_that_is_restarted_at_once_is_missed_if_it_fails_whatever_others_still_know() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let (mut one, mut stopped, mut running) =
            (BackupTracker::default(), BackupTracker::default(), BackupTracker::default());
        one.merge_reports(&[backup("a", 0, false)], at(0));
        running.merge_reports(&one.to_reports(at(0)), at(0));
        one.merge_reports(&[backup("a", 0, true)], at(100));
        stopped.merge_reports(&one.to_reports(at(100)), at(100));
        one.merge_reports(&[announced("a", Duration::ZERO)], at(100));
        // For example a former leader of placement, and proxies that it has answered.
        for other in [&running, &stopped, &running] {
            one.merge_reports(&other.to_reports(at(102)), at(102));
        }
        assert_eq!(late(&one, at(401)), [("a", 301)]);
        for other in [&mut running, &mut stopped] {
            other.merge_reports(&one.to_reports(at(103)), at(103));
            assert_eq!(late(other, at(401)), [("a", 301)]);
        }
        // Its first backup ends the wait.
        one.merge_reports(&[backup("a", 0, false)], at(104));
        assert_eq!((late(&one, at(404)), one.newest(at(404))), (Vec::new(), Some(Duration::from_secs(300))));
    }

    #[test]
    fn their_number_is_bounded() {
        let (now, mut backups) = (Instant::now(), BackupTracker::default());
        let many: Vec<FollowingBackup> = (0..100).map(|n| backup(&n.to_string(), 1_000 - n, false)).collect();
        backups.merge_reports(&many, now);
        assert_eq!(late(&backups, now).len(), BACKUPS_MAX);
        assert!(late(&backups, now).iter().any(|(place, _)| *place == "99"), "the newest stay");
    }
}
