//! `braid backup verify`: checks whether backups could be restored, without restoring them.
//!
//! 1. All files exist with the right sizes, and every backup can be reached from a full one.
//! 2. All files can be read, and their checksums and order are correct.
//! 3. The resulting keys have the hash that the cluster itself reported at that revision.

use std::ops::ControlFlow;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::chain::Chain;
use braid_archive::hash::Keys;
use braid_archive::manifest::{Manifest, unhex};
use braid_archive::merge::Merge;
use braid_archive::name::Name;
use braid_proto::text::counted;
use braid_store_core::hash::{RangeHash, never_zero};

use super::place::{Listing, Place, State};
use super::read::Past;
use super::say;
use crate::args::backup::Level;

pub async fn run(dest: &str, level: Level) -> Result<()> {
    verify(&Place::open(dest, false)?, level).await
}

/// Like [`run`], for an open folder or bucket.
pub async fn verify(place: &Place, level: Level) -> Result<()> {
    let found = place.find().await?;
    let (mut whole, mut wrong) = (0, 0);
    for name in found.finished() {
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
    let changes = {
        let (place, manifest) = (place.clone(), manifest.clone());
        tokio::task::spawn_blocking(move || read(&place, name, &manifest)).await??
    };
    let found = counted(changes, "change", "changes");
    ensure!(changes == manifest.changes, "it has {found} instead of {}", manifest.changes);
    let (Level::Hash, Some(said)) = (level, manifest.hash) else {
        let without = if level == Level::Hash { "; it has no hash from the cluster to compare with" } else { "" };
        return Ok(format!("{found}, all checksums match{without}"));
    };
    let past = Past::to(place.clone(), name.cluster, &|whole| Chain::to(whole, name.revision)).await?;
    let place = place.clone();
    let hash = tokio::task::spawn_blocking(move || hash(&place, &past)).await??;
    if never_zero(hash) != never_zero(said) {
        bail!("its keys have the hash {hash:08x}, but those of the cluster had {said:08x}");
    }
    Ok(format!("{found}, and the keys have the same hash as in the cluster"))
}

/// Reads the whole backup. Returns the number of changes.
fn read(place: &Place, name: Name, manifest: &Manifest) -> Result<u64> {
    let files = manifest.files.iter().map(|part| (place.read(name, &part.name, part.bytes), part.seal()));
    let (mut merge, mut changes) = (Merge::of(files)?, 0);
    while merge.next_change()?.is_some() {
        changes += 1;
    }
    Ok(changes)
}

/// The hash of the keys at the end of `past`.
fn hash(place: &Place, past: &Past) -> Result<u32> {
    let (full, manifest) = &past.links[0];
    let mut newer = Keys::default();
    past.read_after_full(&mut |_, change| {
        newer.take(change);
        ControlFlow::Continue(())
    })?;
    let mut whole = RangeHash::default();
    for part in &manifest.files {
        let mut merge = Merge::of([(place.read(*full, &part.name, part.bytes), part.seal())])?;
        let mut keys = Keys::default();
        while let Some((_, change)) = merge.next_change()? {
            keys.take(change);
        }
        whole = whole.then(keys.hash(&mut newer, &unhex(&part.to)));
    }
    Ok(whole.crc)
}
