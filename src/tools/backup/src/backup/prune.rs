//! `braid backup prune`: deletes what none of the moments to keep depends on. No other command deletes files that it has not written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Result;
use braid_archive::chain::unneeded;
use braid_archive::manifest::MANIFEST;
use braid_archive::name::{BackupName, format_time};
use braid_proto::text::counted;

use super::destination::{BackupCompleteness, BackupListing, Destination};
use super::{complete_chain, now, print, say, size};

/// Seconds without a sign of life after which an interrupted backup is given up.
const GIVEN_UP: i64 = 86_400;
/// A pause of this many seconds between writes may also be a clock that has jumped ahead.
const JUMP_MIN: i64 = 2 * 3_600;
/// Such a pause counts once it has been over for this many seconds. A wrong clock is usually corrected by then.
const JUMP_CONFIRMED: i64 = 86_400;

pub async fn run(dest: &str, keep: usize, older_than: Option<Duration>, dry_run: bool) -> Result<()> {
    prune(&Destination::open(dest, false)?, keep, older_than, dry_run).await
}

/// Like [`run`], for an open directory or bucket.
pub async fn prune(destination: &Destination, keep: usize, older_than: Option<Duration>, dry_run: bool) -> Result<()> {
    let found = destination.find().await?;
    let states = complete_chain::states(destination, &found, found.names()).await?;
    let now = now();
    let trusted = trusted_time(states.keys().map(|name| found.written(*name)).collect(), now);
    let unneeded_at = |end: i64| {
        let period = older_than.map(|time| end.saturating_sub_unsigned(time.as_secs())..=now);
        backups_to_delete(&found, &states, keep, period, now)
    };
    let gone = unneeded_at(trusted);
    if trusted < now && unneeded_at(now) != gone {
        say(format_args!(
            "--older-than counts back from {}, because a pause in backups counts only a day after its end",
            format_time(trusted)
        ));
    }
    let mut bytes = 0;
    for name in &gone {
        let files = found.files(*name);
        bytes += files.values().sum::<u64>();
        if dry_run {
            print(format_args!("would delete {}", destination.shown(*name)))?;
        } else {
            say(format_args!("deleting {}", destination.shown(*name)));
            destination.delete_all(*name, files).await?;
        }
    }
    let (mut left, gone) = (0, BTreeSet::from_iter(gone));
    for (name, state) in states.iter().filter(|(name, _)| !gone.contains(*name)) {
        match state {
            BackupCompleteness::Complete(manifest) if found.written(*name) < now - GIVEN_UP => {
                let is_left = |file: &&String| manifest.files.iter().all(|part| part.name != **file);
                let left_over = found.files(*name).keys().filter(|file| *file != MANIFEST).filter(is_left);
                let left_over: Vec<&String> = left_over.collect();
                left += left_over.len();
                if !dry_run {
                    destination.delete(*name, left_over).await?;
                }
            }
            BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why) => {
                say(format_args!("{} cannot be restored, but is kept: {why}", destination.shown(*name)))
            }
            _ => {}
        }
    }
    let fate = |one: bool| match (dry_run, one) {
        (true, _) => "would be deleted",
        (false, true) => "was deleted",
        (false, false) => "were deleted",
    };
    if left > 0 {
        say(format_args!("{} left behind by interrupted runs {}", counted(left, "file", "files"), fate(left == 1)));
    }
    let (count, what) = (counted(gone.len(), "backup", "backups"), fate(gone.len() == 1));
    let stay = states
        .iter()
        .filter(|(name, state)| matches!(state, BackupCompleteness::Complete(_)) && !gone.contains(*name))
        .count();
    say(format_args!("{count} with {} {what}, {stay} kept", size(bytes)));
    Ok(())
}

/// `now`, or the time before a recent jump in `written`, the times at which the destination was written. Otherwise one run with a clock that
/// is a year ahead would find all backups old. A real pause only delays their deletion.
fn trusted_time(mut written: Vec<i64>, now: i64) -> i64 {
    written.retain(|time| *time < now);
    written.sort_unstable();
    written.push(now);
    let is_unconfirmed = |pair: &&[i64]| pair[1] - pair[0] > JUMP_MIN && now - pair[1] < JUMP_CONFIRMED;
    written.windows(2).find(is_unconfirmed).map_or(now, |pair| pair[0])
}

/// The backups to delete, in order. Only complete backups count as kept. Damaged ones are deleted together with those of the same age, but
/// unreadable ones never: another key or user may read them.
fn backups_to_delete(
    found: &BackupListing,
    states: &BTreeMap<BackupName, BackupCompleteness>,
    keep: usize,
    period: Option<RangeInclusive<i64>>,
    now: i64,
) -> Vec<BackupName> {
    // If this run's clock is ahead, a backup in progress seems abandoned too.
    let newest = states.keys().map(|name| found.written(*name)).max().unwrap_or(now);
    let is_given_up = |name: &BackupName| found.written(*name) < now.min(newest) - GIVEN_UP;
    let unfinished =
        states.iter().filter(|(_, state)| **state == BackupCompleteness::Unfinished).map(|(name, _)| *name);
    let mut gone: Vec<BackupName> = unfinished.filter(is_given_up).collect();
    for cluster in states.keys().map(|name| name.cluster).collect::<BTreeSet<_>>() {
        let of_it = || states.iter().filter(move |(name, _)| name.cluster == cluster);
        let whole: Vec<BackupName> = of_it()
            .filter(|(_, state)| matches!(state, BackupCompleteness::Complete(_)))
            .map(|(name, _)| *name)
            .collect();
        let unneeded = unneeded(&whole, keep, period.clone());
        let newest = unneeded.iter().map(|name| name.revision).max();
        let broken = of_it().filter(|(_, state)| matches!(state, BackupCompleteness::Broken(_))).map(|(name, _)| *name);
        gone.extend(broken.filter(|name| newest.is_some_and(|newest| name.revision <= newest)));
        gone.extend(unneeded);
    }
    gone
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;

    #[tokio::test]
    async fn a_clock_that_is_ahead_deletes_no_backup_in_progress() {
        let destination = Destination::within(std::sync::Arc::new(object_store::memory::InMemory::new()));
        let name = BackupName { cluster: 1, revision: 5, after: 0, time: now() };
        destination.put(name, "keys-00", vec![1]).await.expect("there is room");
        let found = destination.find().await.expect("it can be listed");
        let states = BTreeMap::from([(name, BackupCompleteness::Unfinished)]);
        assert_eq!(backups_to_delete(&found, &states, 1, None, now() + 9_000 * HOUR), []);
    }

    #[test]
    fn a_jump_of_the_clock_counts_only_after_a_day() {
        let hourly = |hours: std::ops::Range<i64>| hours.map(|hour| hour * HOUR).collect::<Vec<_>>();
        assert_eq!(trusted_time(hourly(0..100), 100 * HOUR), 100 * HOUR);
        assert_eq!(trusted_time(hourly(0..100), 9_000 * HOUR), 99 * HOUR);
        assert_eq!(trusted_time(hourly(0..100), 50 * HOUR), 50 * HOUR, "a clock that is behind deletes less");
        for (hours, trusted) in [(1, 99), (23, 99), (24, 9_024)] {
            let written = [hourly(0..100), hourly(9_000..9_000 + hours)].concat();
            assert_eq!(trusted_time(written, (9_000 + hours) * HOUR), trusted * HOUR);
        }
    }
}
