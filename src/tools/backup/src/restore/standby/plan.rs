//! Chooses what a standby loads next, by the names of the backups and its progress, and tells how current it is then. Pure.

use std::slice;
use std::time::Duration;

use braid_archive::name::BackupName;
use braid_control::pb::{RestoreProgress, Standby};

use crate::backup::schedule::{BackupSchedule, ScheduledCommand, Schedules};

/// Incremental backups in one step. `braid backup follow` replaces its newest ones, so a step should not outlast its listing by much.
const LINKS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Load a full backup into a cluster that has no keys of any other.
    Load(BackupName),
    /// Load the difference between a full backup and the cluster.
    Reload(BackupName),
    /// Load these, each of which continues the one before.
    Increments(Vec<BackupName>),
}

impl Step {
    /// Those of its backups that are needed up to the revision `until`.
    pub fn backups(&self, until: i64) -> &[BackupName] {
        match self {
            Self::Load(full) | Self::Reload(full) => slice::from_ref(full),
            Self::Increments(links) => {
                &links[..links.len().min(links.partition_point(|link| link.revision < until) + 1)]
            }
        }
    }
}

/// The next step towards the revision `until`. `needs_full`: incremental backups are of no use.
pub fn next(backups: &[BackupName], done: &RestoreProgress, needs_full: bool, until: i64) -> Option<Step> {
    if done.is_loaded || done.revision >= until {
        return None;
    }
    // Keys cannot go back to an older version.
    let is_ahead = |name: &BackupName| name.revision > done.revision && (done.sent..=until).contains(&name.revision);
    let full = || backups.iter().copied().filter(|name| name.is_full() && is_ahead(name));
    let newest = full().max_by_key(|name| name.end().order());
    if !needs_full && done.reload <= done.revision {
        let step = match (done.revision, done.sent) {
            (0, 0) => newest.map(Step::Load),
            (0, begun) => full().find(|name| name.revision == begun).map(Step::Load),
            (revision, _) => Some(links(backups, revision)).filter(|links| !links.is_empty()).map(Step::Increments),
        };
        if step.is_some() {
            return step;
        }
    }
    newest.map(Step::Reload)
}

/// The fewest incremental backups that lead on from `revision`.
fn links(backups: &[BackupName], mut revision: i64) -> Vec<BackupName> {
    let mut later: Vec<BackupName> =
        backups.iter().copied().filter(|name| !name.is_full() && name.revision > revision).collect();
    later.sort_unstable_by_key(|name| name.after);
    let (mut later, mut links) = (later.into_iter().peekable(), Vec::new());
    while links.len() < LINKS_MAX {
        let linked = std::iter::from_fn(|| later.next_if(|name| name.after <= revision));
        let Some(link) = linked.filter(|name| name.revision > revision).max_by_key(|name| name.revision) else { break };
        revision = link.revision;
        links.push(link);
    }
    links
}

/// For a standby that has the backup `newest`: the time until which it has every write, and how long after that which command's next backup
/// is due. `is_current`: that backup has every write up to its own time. A schedule may have been replicated before the backup that it names.
///
/// `known` is what the standby has last reported. That stands in for its command's schedule file while the file is missing.
pub fn recovery_point(
    newest: BackupName,
    is_current: bool,
    schedules: &Schedules,
    known: &Standby,
) -> (Option<i64>, Option<(Duration, ScheduledCommand)>) {
    let command = if known.is_scheduled { ScheduledCommand::Create } else { ScheduledCommand::Follow };
    let kept = known.next_within_ms.filter(|_| schedules.unknown.contains(&command));
    let is_loaded = |schedule: &&BackupSchedule| (schedule.revision, schedule.backup_time) <= newest.end().order();
    let times = schedules.iter().filter(is_loaded).map(|schedule| schedule.complete_until);
    let point = times.chain(is_current.then_some(newest.time)).chain(kept.map(|_| known.reported_point)).max();
    let announced =
        schedules.announced.iter().map(|(command, it)| (Duration::from_secs(it.next_within_seconds), *command));
    let expected = announced.chain(kept.map(|next_ms| (Duration::from_millis(next_ms), command)));
    // If both commands run, it names `follow`, so that a job hides no `follow` that has stopped.
    (point, expected.reduce(|first, second| (first.0.min(second.0), first.1.min(second.1))))
}

#[cfg(test)]
mod tests {
    use super::ScheduledCommand::{Create, Follow};
    use super::*;

    fn name(after: i64, revision: i64) -> BackupName {
        BackupName { cluster: 1, revision, after, time: revision }
    }

    fn step(backups: &[(i64, i64)], [revision, sent, reload]: [i64; 3]) -> Option<Step> {
        let backups: Vec<BackupName> = backups.iter().map(|&(after, revision)| name(after, revision)).collect();
        next(&backups, &RestoreProgress { revision, sent, reload, ..RestoreProgress::default() }, false, i64::MAX)
    }

    fn schedule(revision: i64, complete_until: i64, next_within_seconds: u64) -> BackupSchedule {
        BackupSchedule { revision, backup_time: revision, complete_until, next_within_seconds }
    }

    fn due(seconds: u64, command: ScheduledCommand) -> Option<(Duration, ScheduledCommand)> {
        Some((Duration::from_secs(seconds), command))
    }

    #[test]
    fn recovery_point_moves_only_with_schedules_whose_backups_are_loaded() {
        let point = |is_current, announced: &[_]| {
            let schedules = Schedules { announced: announced.to_vec(), unknown: Vec::new() };
            recovery_point(name(10, 20), is_current, &schedules, &Standby::default())
        };
        assert_eq!(point(true, &[]), (Some(20), None));
        let both = [(Create, schedule(10, 11, 7_200)), (Follow, schedule(20, 99, 5))];
        assert_eq!(point(true, &both), (Some(99), due(5, Follow)));
        assert_eq!(point(true, &[(Follow, schedule(30, 99, 5))]), (Some(20), due(5, Follow)));
        assert_eq!(point(false, &[(Follow, schedule(20, 12, 5))]), (Some(12), due(5, Follow)), "it was catching up");
    }

    #[test]
    fn only_a_commands_own_file_changes_what_is_expected_of_that_command() {
        let point = |is_scheduled, announced: &[_], unknown: &[_]| {
            let known = Standby { next_within_ms: Some(5_000), is_scheduled, reported_point: 50, ..Standby::default() };
            let schedules = Schedules { announced: announced.to_vec(), unknown: unknown.to_vec() };
            recovery_point(name(10, 20), true, &schedules, &known)
        };
        assert_eq!(point(false, &[], &[Follow, Create]), (Some(50), due(5, Follow)));
        assert_eq!(point(true, &[], &[Follow, Create]), (Some(50), due(5, Create)));
        let slower = schedule(20, 60, 7_200);
        assert_eq!(point(false, &[(Create, slower)], &[Follow]), (Some(60), due(5, Follow)), "a job hides nothing");
        assert_eq!(point(false, &[(Follow, slower)], &[Create]), (Some(60), due(7_200, Follow)));
        assert_eq!(point(true, &[(Create, slower)], &[Follow]), (Some(60), due(7_200, Create)));
        let faster = [(Follow, slower), (Create, schedule(20, 60, 1))];
        assert_eq!(point(true, &faster, &[]), (Some(60), due(1, Follow)));
        assert_eq!(point(false, &[], &[]), (Some(20), None), "forget has ended both");
    }

    #[test]
    fn first_load_continues_with_its_backup_unless_that_was_pruned() {
        assert_eq!(step(&[(0, 10), (0, 20)], [0, 0, 0]), Some(Step::Load(name(0, 20))));
        assert_eq!(step(&[(0, 10), (0, 20)], [0, 10, 0]), Some(Step::Load(name(0, 10))));
        assert_eq!(step(&[(0, 20)], [0, 10, 0]), Some(Step::Reload(name(0, 20))));
        assert_eq!(step(&[(0, 20)], [0, 20, 20]), Some(Step::Reload(name(0, 20))), "it has keys of the pruned one");
    }

    #[test]
    fn increments_need_no_full_backup_and_pass_new_ones() {
        let backups = [(10, 15), (15, 18), (10, 20), (20, 20), (0, 25), (20, 30), (40, 50)];
        let links = Step::Increments(vec![name(10, 20), name(20, 30)]);
        assert_eq!(step(&backups, [12, 14, 0]), Some(links.clone()));
        assert_eq!([15, 20, 21].map(|until| links.backups(until).len()), [1, 1, 2]);
        assert_eq!(step(&backups, [30, 30, 0]), None);
    }

    #[test]
    fn gap_is_bridged_by_a_full_backup_that_has_all_that_was_sent() {
        let backups = [(0, 10), (10, 20), (0, 30), (30, 40)];
        assert_eq!(step(&backups, [20, 20, 0]), Some(Step::Reload(name(0, 30))));
        assert_eq!(step(&backups, [20, 35, 0]), None);
        assert_eq!(step(&backups, [10, 30, 30]), Some(Step::Reload(name(0, 30))), "the keys are a mix");
        assert_eq!(step(&backups, [30, 30, 30]), Some(Step::Increments(vec![name(30, 40)])));
    }
}
