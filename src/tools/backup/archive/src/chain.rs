//! Chooses the backups for a moment of the past, and those that are no longer needed. Works on names only; no files are read.
//!
//! A full backup is followed by backups with the changes after it or after one of its followers. They may overlap; where they do, they have
//! the same changes. A later one of the same revision can follow them, with the users of its time.
//!
//! A destination may have hundreds of thousands of backups, so no function here does more than sort and sweep them.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use crate::manifest::Moment;
use crate::name::BackupName;

/// Seconds by which the times of backups may be out of order although all clocks are right: they are rounded, and taken after a request.
pub const TIME_TOLERANCE: i64 = 5;

/// Backups that are read one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupChain {
    /// A full backup, followed by the changes after it.
    pub links: Vec<BackupName>,
    /// The revision to restore. The last link may go beyond it.
    pub revision: i64,
}

impl BackupChain {
    /// The chain for `revision`; if there are several, the one with the least to read. `None` if a link is missing, or if all backups are
    /// newer.
    ///
    /// If there are only newer full backups, the chain is the next one of them alone, because its history may include the revision.
    pub fn to(backups: &[BackupName], revision: i64) -> Option<Self> {
        let full = || backups.iter().copied().filter(|backup| backup.is_full());
        // Whatever leads there from an older full backup also does from this one.
        let below = full().filter(|base| base.revision <= revision).max_by_key(|base| (base.revision, base.time));
        let linked = below.and_then(|base| follow(backups, base, revision));
        let above = || full().filter(|base| base.revision > revision).min_by_key(|base| (base.revision, base.time));
        let links = linked.or_else(|| above().map(|base| vec![base]))?;
        Some(Self { links, revision })
    }

    /// The chain for the newest revision that any chain reaches.
    pub fn to_newest(backups: &[BackupName]) -> Option<Self> {
        Self::to(backups, linked(backups).last()?.revision)
    }

    /// The last link.
    ///
    /// # Panics
    /// Never: there is always one.
    pub fn end(&self) -> BackupName {
        *self.links.last().expect("a chain has a link")
    }
}

fn follow(backups: &[BackupName], base: BackupName, revision: i64) -> Option<Vec<BackupName>> {
    let is_useful = |next: &BackupName| !next.is_full() && next.revision > base.revision;
    let mut later: Vec<BackupName> = backups.iter().copied().filter(is_useful).collect();
    later.sort_unstable_by_key(|next| next.after);
    let (mut later, mut links, mut at) = (later.into_iter().peekable(), vec![base], base.revision);
    // The shortest one that passes `revision`. It can be the last link, if no other goes further without passing it.
    let mut beyond: Option<BackupName> = None;
    while at < revision {
        let mut within: Option<BackupName> = None;
        while let Some(next) = later.next_if(|next| next.after <= at) {
            if next.revision > revision {
                beyond = beyond.into_iter().chain([next]).min();
            } else if next.revision > at {
                within = within.into_iter().chain([next]).max_by_key(|next| (next.end().order(), next.after));
            }
        }
        let link = within.or(beyond)?;
        links.push(link);
        at = link.revision;
    }
    if at == revision {
        let end = links.last().map_or(0, |link| link.time);
        let is_later = |next: &BackupName| !next.is_full() && next.revision == revision && next.time > end;
        links.extend(backups.iter().copied().filter(is_later).max_by_key(|next| next.time));
    }
    Some(links)
}

/// The full backups, and those that a chain from one of them reaches, sorted. `backups` are those of one cluster.
pub fn linked(backups: &[BackupName]) -> Vec<BackupName> {
    let mut all = backups.to_vec();
    all.sort_unstable();
    let (mut linked, mut unlinked) = (Vec::<BackupName>::new(), Vec::<BackupName>::new());
    for backup in all {
        if backup.after > linked.last().map_or(0, |last| last.revision) {
            unlinked.push(backup);
            continue;
        }
        // One that has replaced several others also reaches the backups of users that were made between them.
        if !backup.is_full() {
            let from = linked[linked.partition_point(|link| link.revision < backup.after)].revision;
            let within = unlinked.split_off(unlinked.partition_point(|other| other.revision < from));
            for other in within {
                linked.insert(linked.partition_point(|link| *link < other), other);
            }
        }
        linked.push(backup);
    }
    linked
}

/// The newest backup that was complete at `time`, the next one, and all others that may have moments in between, in order.
pub fn around_time(backups: &[BackupName], time: i64) -> Vec<BackupName> {
    let all = in_order(backups);
    let before = all.iter().copied().rfind(|backup| backup.time <= time);
    let revision = before.map_or(0, |before| before.revision);
    let mut later = all.into_iter().filter(|backup| backup.time > time && backup.revision >= revision);
    let next = later.next();
    let overlapping =
        later.filter(|backup| !backup.is_full() && next.is_some_and(|next| backup.after <= next.revision));
    before.into_iter().chain(next).chain(overlapping).collect()
}

/// The backups with the moments next to `revision`, in order: those that include it, the next one, and two before it. The users of the
/// last one before it may have been read after the revision.
pub fn around_revision(backups: &[BackupName], revision: i64) -> Vec<BackupName> {
    let all = in_order(backups);
    let begin = all.partition_point(|backup| backup.revision < revision).saturating_sub(2);
    let end = all.len().min(all.partition_point(|backup| backup.revision <= revision) + 1);
    let overlapping = all[end..].iter().filter(|backup| !backup.is_full() && backup.after <= all[end - 1].revision);
    all[begin..end].iter().chain(overlapping).copied().collect()
}

/// The backup with the latest time among those that have a lower revision than `moment` but a later time. Then one of the two clocks was
/// wrong, unless that backup lagged behind its cluster. Times after `now` are known to be wrong, and contradict nothing.
pub fn dated_after(backups: &[BackupName], moment: Moment, now: i64) -> Option<BackupName> {
    let earlier =
        backups.iter().filter(|backup| backup.revision < moment.revision && backup.time <= now + TIME_TOLERANCE);
    earlier.copied().max_by_key(|backup| backup.time).filter(|backup| backup.time > moment.time + TIME_TOLERANCE)
}

fn in_order(backups: &[BackupName]) -> Vec<BackupName> {
    let mut all = backups.to_vec();
    all.sort_by_key(|backup| backup.end().order());
    all
}

/// The newest full backup from before `period`. Its time counts only if it is not before that of an earlier backup, and none of those is
/// within `period`: a clock that was behind must not make recent backups seem unneeded.
fn base_of(backups: &[BackupName], period: &RangeInclusive<i64>) -> Option<BackupName> {
    let (mut latest, mut base) = (i64::MIN, None);
    for backup in in_order(backups).into_iter().filter(|backup| backup.time <= period.end() + TIME_TOLERANCE) {
        latest = latest.max(backup.time);
        if latest > *period.start() {
            break;
        }
        if backup.is_full() && latest <= backup.time + TIME_TOLERANCE {
            base = Some(backup);
        }
    }
    base
}

/// The backups that can be deleted. The newest `keep` full ones and everything after them are kept, and every moment of `period`, which
/// ends now, can still be restored. `backups` are those of one cluster.
pub fn unneeded(backups: &[BackupName], keep: usize, period: Option<RangeInclusive<i64>>) -> Vec<BackupName> {
    let mut full: Vec<BackupName> = backups.iter().copied().filter(|backup| backup.is_full()).collect();
    full.sort_by_key(|base| Reverse((base.revision, base.time)));
    let kept = full.get(keep.max(1) - 1).copied();
    let needed = period.map_or(kept, |period| base_of(backups, &period));
    let (Some(kept), Some(needed)) = (kept, needed) else { return Vec::new() };
    let oldest = std::cmp::min_by_key(kept, needed, |base| (base.revision, base.time));
    // Later ones of the same revision may have other users.
    let is_unneeded = |backup: &BackupName| match backup.is_full() || backup.is_without_keys() {
        true => (backup.revision, backup.time) < (oldest.revision, oldest.time),
        false => (backup.revision, backup.time) <= (oldest.revision, oldest.time),
    };
    let mut unneeded: Vec<BackupName> = backups.iter().copied().filter(is_unneeded).collect();
    // Followers first, so that an interruption leaves no follower without the backup that it depends on.
    unneeded.sort_by_key(|backup| (backup.is_full(), Reverse((backup.revision, backup.after))));
    unneeded
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    /// A full backup at `revision`, or one with the changes after another; `revision` is also its time in seconds since 1970.
    fn name(after: i64, revision: i64) -> BackupName {
        BackupName { cluster: 1, revision, after, time: revision }
    }

    fn links(backups: &[BackupName], revision: i64) -> Option<Vec<(i64, i64)>> {
        BackupChain::to(backups, revision)
            .map(|chain| chain.links.iter().map(|link| (link.after, link.revision)).collect())
    }

    #[test]
    fn a_chain_leads_from_a_full_one_to_the_revision() {
        let all = [name(0, 10), name(10, 20), name(20, 30), name(0, 25), name(30, 40), name(50, 60), name(10, 18)];
        assert_eq!(links(&all, 10), Some(vec![(0, 10)]));
        assert_eq!(links(&all, 15), Some(vec![(0, 10), (10, 18)]));
        assert_eq!(links(&all, 24), Some(vec![(0, 10), (10, 20), (20, 30)]));
        assert_eq!(links(&all, 35), Some(vec![(0, 25), (20, 30), (30, 40)]));
        assert_eq!(links(&all, 55), None, "what came between 40 and 50 is missing");
        assert_eq!(links(&all, 5), Some(vec![(0, 10)]), "its history may have it");
        assert_eq!(BackupChain::to_newest(&all).map(|chain| chain.revision), Some(40));
        assert_eq!(BackupChain::to_newest(&[name(10, 20)]), None);
    }

    #[test]
    fn a_chain_reaches_exactly_the_revisions_that_some_backups_lead_to() {
        for seed in 0..300 {
            let mut rng = TestRng::new(seed);
            let mut draw = |below: u64| rng.below(below) as i64;
            let any = |_| {
                let after = 1 + draw(30);
                let revision = after + draw(8);
                name(if draw(6) == 0 { 0 } else { after }, revision)
            };
            let all: Vec<BackupName> = (0..16).map(any).collect();
            let mut is_reached = false;
            for revision in 1..40 {
                is_reached = all.iter().any(|backup| match backup.is_full() {
                    true => backup.revision == revision,
                    false => is_reached && backup.after < revision && revision <= backup.revision,
                });
                let chain = BackupChain::to(&all, revision).filter(|chain| chain.links[0].revision <= revision);
                assert_eq!(chain.is_some(), is_reached, "seed {seed}, @{revision}");
                let is_whole = |chain: BackupChain| chain.links.is_sorted_by(|link, next| next.after <= link.revision);
                assert!(chain.is_none_or(is_whole), "seed {seed}, @{revision}");
            }
        }
    }

    /// A scan of all names for each link would take hours.
    #[test]
    fn a_chain_can_have_hundreds_of_thousands_of_links() {
        let all: Vec<BackupName> = (0..300_000).map(|after| name(after, after + 1)).collect();
        assert!(BackupChain::to_newest(&all).is_some_and(|chain| chain.links == all));
    }

    #[test]
    fn one_wrong_clock_deletes_nothing_that_is_needed() {
        let full = |revision, time| BackupName { time, ..name(0, revision) };
        let right = [full(1, 100), full(2, 200), full(3, 300), full(4, 400), full(5, 500)];
        assert_eq!(unneeded(&right, 1, Some(250..=600)), right[..1]);
        for (at, time) in (0..right.len()).flat_map(|at| [(at, 10), (at, 9_000)]) {
            let mut all = right;
            all[at].time = time;
            let gone = unneeded(&all, 1, Some(250..=600));
            assert!(gone.iter().all(|backup| backup.revision == 1), "{all:?}: {gone:?}");
        }
        let ahead = [full(1, 9_000), full(2, 200), full(3, 300)];
        assert_eq!(unneeded(&ahead, 1, Some(250..=600)), ahead[..1], "a time in the future does not stop pruning");
    }

    #[test]
    fn a_time_lies_between_two() {
        let all = [name(0, 10), name(10, 20), name(20, 30)];
        assert_eq!(around_time(&all, 9), all[..2]);
        assert_eq!(around_time(&all, 20), all[1..]);
        assert_eq!(around_time(&all, 31), all[2..]);
        let (same, long) = (BackupName { time: 40, ..name(0, 30) }, name(10, 50));
        let all = [&[same, long, name(50, 60)][..], &all].concat();
        assert_eq!(around_time(&all, 31), [name(20, 30), same, long]);
    }

    #[test]
    fn backups_behind_a_gap_are_not_linked() {
        let all = [name(0, 10), name(10, 20), name(30, 40), name(40, 40), name(0, 45), name(40, 50)];
        assert_eq!(linked(&all), [all[0], all[1], all[4], all[5]]);
    }

    #[test]
    fn a_backup_of_users_is_linked_by_one_that_covers_its_revision() {
        let all = [name(0, 10), name(20, 20), name(0, 25), name(10, 30)];
        assert_eq!(linked(&all), all);
        assert_eq!(linked(&all[1..]), all[2..], "nothing has the keys of revision 20");
    }

    #[test]
    fn the_newest_users_of_a_revision_come_last() {
        let users = |revision, time| BackupName { time, ..name(revision, revision) };
        let all = [name(0, 10), users(10, 12), users(10, 14), name(10, 20), users(20, 19)];
        let ends = |revision| BackupChain::to(&all, revision).map(|chain| chain.end());
        assert_eq!([10, 15, 20].map(ends), [Some(all[2]), Some(all[3]), Some(all[3])]);
        assert_eq!(BackupChain::to_newest(&all[..3]).map(|chain| chain.links), Some(vec![all[0], all[2]]));
        assert_eq!(BackupChain::to(&all[1..], 10), None, "there are no keys");
    }

    #[test]
    fn later_ones_of_the_same_revision_stay() {
        let [first, second] = [10, 20].map(|time| BackupName { time, ..name(0, 5) });
        let users = [15, 25].map(|time| BackupName { time, ..name(5, 5) });
        let all = [first, users[0], second, users[1]];
        assert!(unneeded(&all, 1, Some(15..=99)).is_empty());
        assert_eq!(unneeded(&all, 1, Some(25..=99)), [users[0], first]);
    }

    #[test]
    fn what_goes_takes_nothing_from_what_stays() {
        let all: Vec<BackupName> =
            (1..=9).map(|at| name(if at % 3 == 1 { 0 } else { at * 10 - 10 }, at * 10)).collect();
        let ends = |gone: Vec<BackupName>| gone.iter().map(|backup| backup.revision).collect::<Vec<_>>();
        assert_eq!(ends(unneeded(&all, 1, None)), [60, 50, 30, 20, 40, 10]);
        assert_eq!(ends(unneeded(&all, 2, None)), [30, 20, 10]);
        assert_eq!(ends(unneeded(&all, 3, None)), [] as [i64; 0]);
        assert_eq!(ends(unneeded(&all, 9, None)), [] as [i64; 0]);
        assert_eq!(ends(unneeded(&all, 1, Some(65..=99))), [30, 20, 10]);
        assert_eq!(ends(unneeded(&all, 1, Some(5..=99))), [] as [i64; 0]);
        for keep in 1..4 {
            for since in (5..100).step_by(7) {
                let gone = unneeded(&all, keep, Some(since..=99));
                let left: Vec<BackupName> = all.iter().copied().filter(|backup| !gone.contains(backup)).collect();
                for moment in all.iter().filter(|backup| backup.time >= since.max(10)) {
                    assert!(links(&left, moment.revision).is_some(), "{keep} {since} {moment}");
                }
            }
        }
    }
}
