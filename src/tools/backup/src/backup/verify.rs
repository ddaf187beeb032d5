//! `braid backup verify`: checks whether backups could be restored, without restoring them.
//!
//! 1. All files exist with the right sizes, and every backup can be reached from a full one.
//! 2. All files can be read, and their checksums and order are correct.
//! 3. The resulting keys have the hash that those of the cluster had at that revision. Incremental backups before 0.5.0 have hashes too.
//!    Each costs a pass over its whole chain, so only the last one of a chain is compared.
//!
//! Nothing is stored, because the backups may be read-only. Instead, the progress shows where another run can resume.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use braid_archive::chain::{self, BackupChain};
use braid_archive::hash::KeyHasher;
use braid_archive::manifest::{Manifest, Part};
use braid_archive::name::BackupName;
use braid_archive::order::{ChangeOrder, RevisionedChange, key_of};
use braid_command::progress;
use braid_common::range_hash::{RangeHash, never_zero};
use braid_proto::text::counted;
use braid_world::world;
use parking_lot::Mutex;

use super::destination::{BackupCompleteness, BackupListing, Destination};
use super::full::has_keys;
use super::read::{self, ChainReader};
use super::{complete_chain, say};
use crate::args::backup::{VerifyLevel, VerifyPosition};
use crate::sort::{RUN_BYTES, Sorter};

/// What to check of one backup.
#[derive(Clone)]
struct VerifyScope {
    name: BackupName,
    level: VerifyLevel,
    /// Files with keys before this one are skipped, unless the hash needs them.
    first_file: Option<String>,
    /// The first backup that has failed in this run.
    first_failed: Option<BackupName>,
}

impl VerifyScope {
    /// Where to resume if the files before `unread` are intact. It never passes a failure, which the next run would not report.
    fn resume_hint(&self, unread: Option<&Part>) -> String {
        match (self.first_failed, unread) {
            (None, Some(file)) if self.level < VerifyLevel::Hash => {
                format!("(--resume-from {}/{})", self.name, file.name)
            }
            (failed, _) => format!("(--resume-from {})", failed.unwrap_or(self.name)),
        }
    }

    /// Removes the skipped files and their changes from `manifest`. Returns their number.
    fn skip_files(&self, manifest: &mut Manifest) -> usize {
        let first = self.first_file.as_ref().filter(|_| self.level < VerifyLevel::Hash);
        let before = manifest.files.iter().position(|file| Some(&file.name) == first).unwrap_or(0);
        // Format 1 has no counts per file, so its total can only be checked as a whole.
        let counts: Vec<u64> = manifest.files[..before].iter().map_while(|file| Some(file.by_key?.changes)).collect();
        manifest.files.drain(..counts.len());
        manifest.changes = manifest.changes.saturating_sub(counts.iter().sum());
        counts.len()
    }
}

pub async fn run(dest: &str, level: VerifyLevel, start: Option<&VerifyPosition>) -> Result<()> {
    verify(&Destination::open(dest, false)?, level, start).await
}

/// Like [`run`], for an open directory or bucket.
pub async fn verify(destination: &Destination, level: VerifyLevel, start: Option<&VerifyPosition>) -> Result<()> {
    let found = destination.find().await?;
    let covered = if level == VerifyLevel::Hash { hashed_later(destination, &found).await? } else { BTreeSet::new() };
    let (skipped, names): (Vec<BackupName>, Vec<BackupName>) =
        found.finished().into_iter().partition(|name| start.is_some_and(|start| *name < start.backup));
    if !skipped.is_empty() {
        ensure!(!names.is_empty(), "there is no backup at or after --resume-from in {}", destination.display_name());
        say(format_args!("{} skipped, not verified", counted(skipped.len(), "earlier backup", "earlier backups")));
    }
    let linked: BTreeSet<BackupName> =
        found.finished().chunk_by(|one, next| one.cluster == next.cluster).flat_map(chain::linked).collect();
    let (mut whole, mut wrong, mut first_failed) = (0, 0, None);
    for name in names {
        let level = if covered.contains(&name) { VerifyLevel::Checksums } else { level };
        let first_file = start.filter(|start| start.backup == name).and_then(|start| start.file.clone());
        let checked = check(destination, &found, &linked, VerifyScope { name, level, first_file, first_failed }).await;
        let said = match checked {
            Ok(said) => said,
            // `braid backup follow` constantly replaces its newest backup, and a prune may be running.
            Err(_) if destination.state(name, found.files(name)).await? == BackupCompleteness::Gone => continue,
            Err(error) => {
                wrong += 1;
                first_failed.get_or_insert(name);
                format!("NOT WHOLE: {error:#}")
            }
        };
        whole += 1;
        say(format_args!("{}: {said}", destination.shown(name)));
    }
    for name in found.unfinished() {
        say(format_args!("{}: unfinished, not used by any restore", destination.shown(name)));
    }
    ensure!(whole > 0, "there is no complete backup in {}", destination.display_name());
    ensure!(wrong == 0, "{wrong} of {whole} backups cannot be restored");
    Ok(())
}

/// Incremental backups that a later one with a hash continues.
async fn hashed_later(destination: &Destination, found: &BackupListing) -> Result<BTreeSet<BackupName>> {
    let increments: Vec<BackupName> = found.finished().into_iter().filter(|name| !name.is_full()).collect();
    let states = complete_chain::states(destination, found, increments).await?;
    let (mut starts, mut covered) = (BTreeSet::new(), BTreeSet::new());
    for (name, state) in states.into_iter().rev() {
        let is_covered = starts.contains(&(name.cluster, name.revision));
        covered.extend(is_covered.then_some(name));
        if is_covered || matches!(state, BackupCompleteness::Complete(Manifest { hash: Some(_), .. })) {
            starts.insert((name.cluster, name.after));
        }
    }
    Ok(covered)
}

/// `linked` has the backups that an earlier full one reaches.
async fn check(
    destination: &Destination,
    found: &BackupListing,
    linked: &BTreeSet<BackupName>,
    scope: VerifyScope,
) -> Result<String> {
    let VerifyScope { name, level, .. } = scope;
    let mut manifest = match destination.state(name, found.files(name)).await? {
        BackupCompleteness::Complete(manifest) => manifest,
        BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why) => bail!(why),
        BackupCompleteness::Unfinished | BackupCompleteness::Gone => bail!("it was deleted"),
    };
    // Another chain, or the history in a later full backup, may include its revision.
    let next = linked.range(BackupName { after: 0, time: i64::MIN, ..name }..).next();
    ensure!(next.is_some_and(|next| next.cluster == name.cluster), "the backup that it depends on is missing");
    if level == VerifyLevel::Files {
        return Ok("all files are present".to_owned());
    }
    let skipped = scope.skip_files(&mut manifest);
    let is_hashed_at_once = level == VerifyLevel::Hash && manifest.order() == ChangeOrder::Key;
    let (changes, mut hash) = {
        let (destination, scope, manifest) = (destination.clone(), scope.clone(), manifest.clone());
        world::off_thread(move || read_files(&destination, &scope, &manifest, is_hashed_at_once)).await??
    };
    let found = counted(changes, "change", "changes");
    ensure!(changes == manifest.changes, "it has {found} instead of {}", manifest.changes);
    if skipped > 0 {
        let skipped = counted(skipped, "file", "files");
        return Ok(format!("{skipped} skipped, not verified; the rest has {found}, and its checksums match"));
    }
    let (VerifyLevel::Hash, Some(said)) = (level, manifest.hash) else {
        let without = if level == VerifyLevel::Hash && name.is_full() {
            "; it has no hash from the cluster to compare with"
        } else {
            ""
        };
        return Ok(format!("{found}, all checksums match{without}"));
    };
    if !is_hashed_at_once {
        let past = ChainReader::to(destination.clone(), name.cluster, read::ALL_KEYS, &|whole| {
            BackupChain::to(whole, name.revision)
        })
        .await?;
        hash = world::off_thread(move || hash_chain(&past, scope.resume_hint(None))).await??;
    }
    if never_zero(hash) != never_zero(said) {
        bail!("its keys have the hash {hash:08x}, but those of the cluster had {said:08x}");
    }
    Ok(format!("{found}, and the keys have the same hash as in the cluster"))
}

/// Reads the files of `manifest`. Returns the number of changes, and the hash if it is asked for, which needs key order.
fn read_files(
    destination: &Destination,
    scope: &VerifyScope,
    manifest: &Manifest,
    with_hash: bool,
) -> Result<(u64, u32)> {
    let bar = progress::items("verifying changes", Some(manifest.changes));
    let mut groups = read::groups(manifest);
    groups.extend(manifest.files.iter().filter(|part| !has_keys(part)).map(std::slice::from_ref));
    let unread = Mutex::new(groups.iter().map(|group| &group[0]).collect::<Vec<_>>());
    bar.set_message(scope.resume_hint(manifest.files.first()));
    let read = read::in_parallel(&groups, |group| {
        let (mut changes, mut hasher) = (0, KeyHasher::default());
        for version in read::versions(destination, scope.name, group)? {
            let (revision, change) = version?;
            if with_hash {
                hasher.add(revision, &change);
            }
            changes += 1;
            bar.inc(1);
        }
        // Groups finish in any order.
        let mut unread = unread.lock();
        unread.retain(|file| file.name != group[0].name);
        if let Some(first) = unread.first() {
            bar.set_message(scope.resume_hint(Some(first)));
        }
        Ok((changes, hasher.hash()))
    })?;
    let hash = read.iter().map(|(_, hash)| *hash).fold(RangeHash::default(), RangeHash::then);
    Ok((read.iter().map(|(changes, _)| changes).sum(), hash.crc))
}

/// The hash of the keys at the end of `past`. The progress shows `hint`. Blocks.
pub fn hash_chain(past: &ChainReader, hint: String) -> Result<u32> {
    let bar = progress::items("hashing changes", Some(past.links.iter().map(|(_, manifest)| manifest.changes).sum()));
    bar.set_message(hint);
    let mut newer = Sorter::new(ChangeOrder::Key, RUN_BYTES);
    past.read_increments(0, &mut |revision, change| newer.add((revision, change)))?;
    let (mut newer, mut hasher) = (newer.finish()?.peekable(), KeyHasher::default());
    let mut add = |(revision, change): RevisionedChange| {
        hasher.add(revision, &change);
        bar.inc(1);
    };
    for group in past.full_groups() {
        for old in past.read_group_by_key(group)? {
            let old = old?;
            while let Some(new) = newer.next_if(|new| !matches!(new, Ok((_, new)) if key_of(new) > key_of(&old.1))) {
                add(new?);
            }
            add(old);
        }
    }
    newer.try_for_each(|new| new.map(&mut add))?;
    Ok(hasher.hash().crc)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_position_passes_neither_a_failure_nor_a_part_of_a_hash() {
        let [failed, name] = [5, 9].map(|revision| BackupName { cluster: 7, revision, after: 0, time: 0 });
        let file = Part { name: "keys-03".to_owned(), ..Part::default() };
        let hint =
            |level, first_failed| VerifyScope { name, level, first_file: None, first_failed }.resume_hint(Some(&file));
        assert_eq!(hint(VerifyLevel::Checksums, None), format!("(--resume-from {name}/keys-03)"));
        assert_eq!(hint(VerifyLevel::Hash, None), format!("(--resume-from {name})"));
        assert_eq!(hint(VerifyLevel::Checksums, Some(failed)), format!("(--resume-from {failed})"));
    }
}
