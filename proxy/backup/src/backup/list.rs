//! `braid backup list`: lists the backups, and the moments that can be restored.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use braid_archive::chain::{BackupChain, linked};
use braid_archive::name::{BackupName, format_time};
use braid_proto::text::counted;

use super::destination::{BackupCompleteness, BackupListing, Destination};
use super::{complete_chain, now, print, size};

/// A run in progress writes something at least this often, in seconds, with some tolerance for clocks that differ.
const SILENT: i64 = 300;

pub async fn run(dest: &str, simple: bool) -> Result<()> {
    let destination = Destination::open(dest, false)?;
    let found = destination.find().await?;
    let mut states = complete_chain::states(&destination, &found, found.names()).await?;
    mark_unlinked(&mut states);
    // Sorted by age, without backups that were deleted in the meantime.
    let mut all: Vec<(BackupName, &BackupCompleteness)> = states.iter().map(|(name, state)| (*name, state)).collect();
    all.retain(|(_, state)| **state != BackupCompleteness::Gone);
    all.sort_by_key(|(name, _)| (name.cluster, name.revision, name.time));
    if simple {
        return all.into_iter().try_for_each(|(name, state)| print(simply(&found, name, state)));
    }
    if all.is_empty() {
        print(format_args!("there are no backups in {dest}"))?;
    }
    for cluster in all.iter().map(|(name, _)| name.cluster).collect::<BTreeSet<_>>() {
        print(format_args!("cluster {cluster:016x}"))?;
        let of_it = || all.iter().copied().filter(move |(name, _)| name.cluster == cluster);
        for (name, state) in of_it() {
            let kind = match (state, name.after) {
                (BackupCompleteness::Broken(why), _) => format!("cannot be restored: {why}"),
                (BackupCompleteness::Complete(_), 0) => "full".to_owned(),
                (BackupCompleteness::Complete(_), _) if name.is_without_keys() => {
                    "users, roles and settings".to_owned()
                }
                (BackupCompleteness::Complete(_), after) => format!("changes after {after}"),
                _ if found.written(name) > now() - SILENT => {
                    "unfinished: a run is writing it, or has just ended".to_owned()
                }
                _ => "unfinished: braid backup create resumes it if possible".to_owned(),
            };
            let (time, bytes) = (format_time(name.time), size(bytes(&found, name)));
            print(format_args!("  {time}  revision {:<12} {bytes:>12}  {kind}", name.revision))?;
        }
        let whole: Vec<BackupName> = of_it()
            .filter(|(_, state)| matches!(state, BackupCompleteness::Complete(_)))
            .map(|(name, _)| name)
            .collect();
        let broken = of_it().filter(|(_, state)| matches!(state, BackupCompleteness::Broken(_))).count();
        print(format_args!("  {}", coverage(&whole, broken)))?;
    }
    Ok(())
}

/// Marks backups as broken whose own files are there, but which no chain reaches.
fn mark_unlinked(states: &mut BTreeMap<BackupName, BackupCompleteness>) {
    // One that has gone since the listing was replaced by `follow`, or is no longer needed.
    let usable =
        states.iter().filter(|(_, state)| matches!(state, BackupCompleteness::Complete(_) | BackupCompleteness::Gone));
    let usable: Vec<BackupName> = usable.map(|(name, _)| *name).collect();
    let linked: BTreeSet<BackupName> =
        usable.chunk_by(|one, next| one.cluster == next.cluster).flat_map(linked).collect();
    for (name, state) in states {
        if matches!(state, BackupCompleteness::Complete(_)) && !linked.contains(name) {
            *state = BackupCompleteness::Broken(complete_chain::UNLINKED.to_owned());
        }
    }
}

fn simply(found: &BackupListing, name: BackupName, state: &BackupCompleteness) -> String {
    let state = match state {
        BackupCompleteness::Complete(_) => "whole",
        BackupCompleteness::Broken(_) => "broken",
        BackupCompleteness::Unfinished | BackupCompleteness::Gone => "unfinished",
    };
    let (time, after, revision, bytes) = (format_time(name.time), name.after, name.revision, bytes(found, name));
    format!("{:016x}\t{time}\t{after}\t{revision}\t{bytes}\t{state}", name.cluster)
}

fn bytes(found: &BackupListing, name: BackupName) -> u64 {
    found.files(name).values().sum()
}

/// Describes the range of moments that can be restored.
fn coverage(whole: &[BackupName], broken: usize) -> String {
    let first = whole.iter().filter(|name| name.is_full()).min_by_key(|name| name.revision);
    let (Some(first), Some(last)) = (first, BackupChain::to_newest(whole)) else {
        return "nothing can be restored: there is no complete full backup".to_owned();
    };
    let last = last.end();
    let but = match broken {
        0 => String::new(),
        broken => format!(", except those of {} that cannot be restored", counted(broken, "backup", "backups")),
    };
    format!(
        "any moment from {} to {} can be restored, revisions {} to {}{but}",
        format_time(first.time),
        format_time(last.time),
        first.revision,
        last.revision
    )
}

#[cfg(test)]
mod tests {
    use braid_archive::manifest::Manifest;

    use super::*;

    #[test]
    fn a_backup_is_whole_only_with_those_that_it_depends_on() {
        let names = [(1, 0, 10), (1, 10, 20), (1, 30, 40), (2, 10, 20)];
        let names = names.map(|(cluster, after, revision)| BackupName { cluster, revision, after, time: revision });
        let mut states = BTreeMap::from(names.map(|name| (name, BackupCompleteness::Complete(Manifest::default()))));
        mark_unlinked(&mut states);
        assert_eq!(
            names.map(|name| matches!(states[&name], BackupCompleteness::Complete(_))),
            [true, true, false, false]
        );
    }
}
