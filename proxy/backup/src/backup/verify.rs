//! `braid backup verify`: checks whether backups could be restored, without restoring them.
//!
//! 1. All files exist with the right sizes, and every backup can be reached from a full one.
//! 2. All files can be read, and their checksums and order are correct.
//! 3. The resulting keys have the hash that those of the cluster had at that revision. Incremental backups before 0.5.0 have hashes too.
//!    Each costs a pass over its whole chain, so only the last one of a chain is compared.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::chain::Chain;
use braid_archive::hash::KeyHasher;
use braid_archive::manifest::Manifest;
use braid_archive::name::Name;
use braid_archive::order::{Order, Version, key_of};
use braid_command::progress;
use braid_proto::text::counted;
use braid_store_core::hash::{RangeHash, never_zero};

use super::full::has_keys;
use super::place::{Listing, Place, State};
use super::read::{self, Past};
use super::{say, whole};
use crate::args::backup::Level;
use crate::sort::{RUN_BYTES, Sorter};

pub async fn run(dest: &str, level: Level) -> Result<()> {
    verify(&Place::open(dest, false)?, level).await
}

/// Like [`run`], for an open folder or bucket.
pub async fn verify(place: &Place, level: Level) -> Result<()> {
    let found = place.find().await?;
    let covered = if level == Level::Hash { hashed_later(place, &found).await? } else { BTreeSet::new() };
    let (mut whole, mut wrong) = (0, 0);
    for name in found.finished() {
        let level = if covered.contains(&name) { Level::Checksums } else { level };
        let checked = check(place, &found, name, level).await;
        let said = match checked {
            Ok(said) => said,
            // `braid backup follow` constantly replaces its newest backup, and a prune may be running.
            Err(_) if place.state(name, found.files(name)).await? == State::Gone => continue,
            Err(error) => {
                wrong += 1;
                format!("NOT WHOLE: {error:#}")
            }
        };
        whole += 1;
        say(format_args!("{}: {said}", place.shown(name)));
    }
    for name in found.unfinished() {
        say(format_args!("{}: unfinished, not used by any restore", place.shown(name)));
    }
    ensure!(whole > 0, "there is no complete backup in {}", place.called());
    ensure!(wrong == 0, "{wrong} of {whole} backups cannot be restored");
    Ok(())
}

/// Incremental backups that a later one with a hash continues.
async fn hashed_later(place: &Place, found: &Listing) -> Result<BTreeSet<Name>> {
    let increments: Vec<Name> = found.finished().into_iter().filter(|name| !name.is_full()).collect();
    let states = whole::states(place, found, increments).await?;
    let (mut starts, mut covered) = (BTreeSet::new(), BTreeSet::new());
    for (name, state) in states.into_iter().rev() {
        let is_covered = starts.contains(&(name.cluster, name.revision));
        covered.extend(is_covered.then_some(name));
        if is_covered || matches!(state, State::Whole(Manifest { hash: Some(_), .. })) {
            starts.insert((name.cluster, name.after));
        }
    }
    Ok(covered)
}

async fn check(place: &Place, found: &Listing, name: Name, level: Level) -> Result<String> {
    let manifest = match place.state(name, found.files(name)).await? {
        State::Whole(manifest) => manifest,
        State::Broken(why) => bail!(why),
        State::Unfinished | State::Gone => bail!("it was deleted"),
    };
    let of_it: Vec<Name> = found.finished().into_iter().filter(|other| other.cluster == name.cluster).collect();
    Chain::to(&of_it, name.revision).context("the backup that it depends on is missing")?;
    if level == Level::Files {
        return Ok("all files are present".to_owned());
    }
    let is_hashed_at_once = level == Level::Hash && manifest.order() == Order::Key;
    let (changes, mut hash) = {
        let (place, manifest) = (place.clone(), manifest.clone());
        tokio::task::spawn_blocking(move || read_files(&place, name, &manifest, is_hashed_at_once)).await??
    };
    let found = counted(changes, "change", "changes");
    ensure!(changes == manifest.changes, "it has {found} instead of {}", manifest.changes);
    let (Level::Hash, Some(said)) = (level, manifest.hash) else {
        let without = if level == Level::Hash && name.is_full() {
            "; it has no hash from the cluster to compare with"
        } else {
            ""
        };
        return Ok(format!("{found}, all checksums match{without}"));
    };
    if !is_hashed_at_once {
        let past = Past::to(place.clone(), name.cluster, &|whole| Chain::to(whole, name.revision)).await?;
        hash = tokio::task::spawn_blocking(move || hash_chain(&past)).await??;
    }
    if never_zero(hash) != never_zero(said) {
        bail!("its keys have the hash {hash:08x}, but those of the cluster had {said:08x}");
    }
    Ok(format!("{found}, and the keys have the same hash as in the cluster"))
}

/// Reads the whole backup. Returns the number of changes, and the hash if it is asked for, which needs key order.
fn read_files(place: &Place, name: Name, manifest: &Manifest, with_hash: bool) -> Result<(u64, u32)> {
    let bar = progress::items("verifying changes", Some(manifest.changes));
    let mut groups = read::groups(manifest);
    groups.extend(manifest.files.iter().filter(|part| !has_keys(part)).map(std::slice::from_ref));
    let read = read::in_parallel(&groups, |group| {
        let (mut changes, mut hasher) = (0, KeyHasher::default());
        for version in read::versions(place, name, group)? {
            let (revision, change) = version?;
            if with_hash {
                hasher.add(revision, &change);
            }
            changes += 1;
            bar.inc(1);
        }
        Ok((changes, hasher.hash()))
    })?;
    let hash = read.iter().map(|(_, hash)| *hash).fold(RangeHash::default(), RangeHash::then);
    Ok((read.iter().map(|(changes, _)| changes).sum(), hash.crc))
}

/// The hash of the keys at the end of `past`.
fn hash_chain(past: &Past) -> Result<u32> {
    let bar = progress::items("hashing changes", Some(past.links.iter().map(|(_, manifest)| manifest.changes).sum()));
    let mut newer = Sorter::new(Order::Key, RUN_BYTES);
    past.read_increments(0, &mut |revision, change| newer.add((revision, change)))?;
    let (mut newer, mut hasher) = (newer.finish()?.peekable(), KeyHasher::default());
    let mut add = |(revision, change): Version| {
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
