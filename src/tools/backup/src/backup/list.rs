//! `braid backup list`: lists the backups, and the moments that can be restored.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use braid_archive::chain::{TIME_TOLERANCE, linked};
use braid_archive::manifest::Manifest;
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
        let whole = of_it().filter_map(|(name, state)| match state {
            BackupCompleteness::Complete(manifest) => Some((name, manifest)),
            _ => None,
        });
        let whole: Vec<(BackupName, &Manifest)> = whole.collect();
        for (name, state) in of_it() {
            let kind = match (state, name.after) {
                (BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why), _) => {
                    format!("cannot be restored: {why}")
                }
                (BackupCompleteness::Complete(_), 0) => "full".to_owned(),
                (BackupCompleteness::Complete(_), _) if name.is_without_keys() => {
                    "leases, users, roles and settings".to_owned()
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
        if let Some((earlier, later)) = misdated(&whole) {
            print(format_args!(
                "  a clock was wrong: revision {} is dated after revision {}, so restore --at rejects some times; use --revision",
                earlier.revision, later.revision
            ))?;
        }
        let is_broken = |(_, state): &(BackupName, &BackupCompleteness)| {
            matches!(state, BackupCompleteness::Broken(_) | BackupCompleteness::Unreadable(_))
        };
        let broken = of_it().filter(is_broken).count();
        if broken > 0 {
            print(format_args!("  {} cannot be used", counted(broken, "backup", "backups")))?;
        }
        if whole.is_empty() {
            print("  nothing can be restored: there is no complete full backup")?;
        }
        for (first, last) in unbroken_ranges(&whole) {
            print(format_args!(
                "  any moment from {} to {} can be restored, revisions {} to {}",
                format_time(first.time),
                format_time(last.time),
                first.revision,
                last.revision
            ))?;
        }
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
        BackupCompleteness::Broken(_) | BackupCompleteness::Unreadable(_) => "broken",
        BackupCompleteness::Unfinished | BackupCompleteness::Gone => "unfinished",
    };
    let (time, after, revision, bytes) = (format_time(name.time), name.after, name.revision, bytes(found, name));
    format!("{:016x}\t{time}\t{after}\t{revision}\t{bytes}\t{state}", name.cluster)
}

fn bytes(found: &BackupListing, name: BackupName) -> u64 {
    found.files(name).values().sum()
}

/// The first and last backup of each range in which every revision can be restored. `whole` is sorted, and has only linked backups.
fn unbroken_ranges(whole: &[(BackupName, &Manifest)]) -> Vec<(BackupName, BackupName)> {
    let mut ranges: Vec<(BackupName, BackupName)> = Vec::new();
    for &(name, manifest) in whole {
        // It has every revision after this one.
        let after = if name.is_full() { manifest.compacted - 1 } else { name.after };
        let mut first = name;
        // The history of a full backup is used only up to the previous one.
        let is_joined =
            |first: BackupName, last: BackupName| after <= last.revision && (first == name || !name.is_full());
        while let Some((earlier, _)) = ranges.pop_if(|(_, last)| is_joined(first, *last)) {
            first = earlier;
        }
        ranges.push((first, name));
    }
    ranges
}

/// The first backup that is dated before one with a lower revision, and that one before it.
fn misdated(whole: &[(BackupName, &Manifest)]) -> Option<(BackupName, BackupName)> {
    whole.windows(2).find_map(|pair| {
        let [(earlier, manifest), (later, _)] = *pair else { return None };
        let is_wrong = earlier.time > later.time + TIME_TOLERANCE && manifest.cluster_revision() < later.revision;
        is_wrong.then_some((earlier, later))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each backup is given by the revision before it, its own, which is also its time, and its compacted revision.
    fn ranges(backups: &[(i64, i64, i64)]) -> Vec<(i64, i64)> {
        let backup = |&(after, revision, compacted): &(i64, i64, i64)| {
            (BackupName { cluster: 1, revision, after, time: revision }, Manifest { compacted, ..Manifest::default() })
        };
        let all: Vec<(BackupName, Manifest)> = backups.iter().map(backup).collect();
        let whole: Vec<(BackupName, &Manifest)> = all.iter().map(|(name, manifest)| (*name, manifest)).collect();
        unbroken_ranges(&whole).into_iter().map(|(first, last)| (first.revision, last.revision)).collect()
    }

    #[test]
    fn a_range_ends_where_no_backup_has_the_next_revision() {
        assert_eq!(ranges(&[(0, 2, 0), (2, 5, 0), (0, 14, 6), (14, 16, 0)]), [(2, 16)]);
        assert_eq!(ranges(&[(0, 2, 0), (2, 5, 0), (0, 14, 7), (14, 16, 0)]), [(2, 5), (14, 16)]);
        assert_eq!(ranges(&[(0, 2, 0), (0, 14, 14), (0, 20, 20), (2, 22, 0), (0, 30, 30)]), [(2, 22), (30, 30)]);
    }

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
