//! `braid backup prune`: deletes what none of the moments to keep depends on. No other command deletes files that it has not written.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use braid_archive::chain::unneeded;
use braid_archive::manifest::MANIFEST;
use braid_archive::name::BackupName;
use braid_proto::text::counted;

use super::destination::{BackupCompleteness, BackupListing, Destination};
use super::{complete_chain, now, print, say, size};

/// Seconds without a sign of life after which an interrupted backup is given up.
const GIVEN_UP: i64 = 86_400;

pub async fn run(dest: &str, keep: usize, older_than: Option<Duration>, dry_run: bool) -> Result<()> {
    prune(&Destination::open(dest, false)?, keep, older_than, dry_run).await
}

/// Like [`run`], for an open directory or bucket.
pub async fn prune(destination: &Destination, keep: usize, older_than: Option<Duration>, dry_run: bool) -> Result<()> {
    let found = destination.find().await?;
    let states = complete_chain::states(destination, &found, found.names()).await?;
    let now = now();
    let since = older_than.map(|time| now - i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
    let gone = backups_to_delete(&found, &states, keep, since, now);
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
    let mut left = 0;
    for (name, state) in states.iter().filter(|(name, _)| !gone.contains(name)) {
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
            BackupCompleteness::Broken(why) => {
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
        .filter(|(name, state)| matches!(state, BackupCompleteness::Complete(_)) && !gone.contains(name))
        .count();
    say(format_args!("{count} with {} {what}, {stay} kept", size(bytes)));
    Ok(())
}

/// The backups to delete, in order. Only complete backups count as kept; damaged ones are deleted together with those of the same age.
fn backups_to_delete(
    found: &BackupListing,
    states: &BTreeMap<BackupName, BackupCompleteness>,
    keep: usize,
    since: Option<i64>,
    now: i64,
) -> Vec<BackupName> {
    let is_given_up = |name: &BackupName| found.written(*name) < now - GIVEN_UP;
    let unfinished =
        states.iter().filter(|(_, state)| **state == BackupCompleteness::Unfinished).map(|(name, _)| *name);
    let mut gone: Vec<BackupName> = unfinished.filter(is_given_up).collect();
    for cluster in states.keys().map(|name| name.cluster).collect::<BTreeSet<_>>() {
        let of_it = || states.iter().filter(move |(name, _)| name.cluster == cluster);
        let whole: Vec<BackupName> = of_it()
            .filter(|(_, state)| matches!(state, BackupCompleteness::Complete(_)))
            .map(|(name, _)| *name)
            .collect();
        let unneeded = unneeded(&whole, keep, since);
        let newest = unneeded.iter().map(|name| name.revision).max();
        let broken = of_it().filter(|(_, state)| matches!(state, BackupCompleteness::Broken(_))).map(|(name, _)| *name);
        gone.extend(broken.filter(|name| newest.is_some_and(|newest| name.revision <= newest)));
        gone.extend(unneeded);
    }
    gone
}
