//! Finds backups that are complete, with all files that their manifests list.
//!
//! The listing shows which backups were finished, but files may have been deleted since. So whatever is chosen by name is checked before
//! use, and if something is missing, the choice is repeated without it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use braid_archive::chain::BackupChain;
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::destination::{BackupCompleteness, BackupListing, Destination};

/// Manifests that are read in parallel. In a bucket, each takes a round trip.
const AT_ONCE: usize = 16;
/// After this many choices with a broken backup, all others are checked at once. Each choice takes a pass over all names.
const CHOICES_MAX: usize = 8;
/// How often to repeat the listing because a backup was deleted after it.
pub const LISTED_AGAIN: usize = 10;
/// The error after that many attempts.
pub const TOO_FAST: &str =
    "backups are deleted faster than they can be read: is braid backup prune running continuously?";
/// Why a backup cannot be restored although its own files are there.
pub const UNLINKED: &str = "a backup that it depends on is missing or incomplete";

pub async fn states(
    destination: &Destination,
    found: &BackupListing,
    names: Vec<BackupName>,
) -> Result<BTreeMap<BackupName, BackupCompleteness>> {
    let state = |name| async move { anyhow::Ok((name, destination.state(name, found.files(name)).await?)) };
    stream::iter(names).map(state).buffer_unordered(AT_ONCE).try_collect().await
}

pub struct CompleteChain {
    pub links: Vec<(BackupName, Manifest)>,
    /// The revision that the chain was chosen for.
    pub revision: i64,
}

/// The result of [`chain`].
#[derive(Default)]
pub struct ChainChoice {
    /// `None` if no complete backups lead there.
    pub chain: Option<CompleteChain>,
    /// Backups that would have been chosen, and why they were not.
    pub broken: Vec<(BackupName, String)>,
    /// The newest finished backup, whether it can be restored or not.
    pub newest: Option<BackupName>,
}

/// The result of [`ManifestCache::pick`].
pub struct Selection {
    pub whole: Vec<(BackupName, Manifest)>,
    /// As in [`ChainChoice`].
    pub broken: Vec<(BackupName, String)>,
    pub newest: Option<BackupName>,
}

/// The manifests of the last choice. With them, a listing is enough to check the same backups again.
#[derive(Default)]
pub struct ManifestCache(BTreeMap<BackupName, Manifest>);

/// The chain that `choose` picks from the backups of `cluster`, if all of it is complete.
pub async fn chain(
    destination: &Destination,
    cluster: u64,
    choose: impl Fn(&[BackupName]) -> Option<BackupChain>,
) -> Result<ChainChoice> {
    ManifestCache::default().chain(destination, cluster, choose).await
}

impl ManifestCache {
    /// See [`chain`].
    pub async fn chain(
        &mut self,
        destination: &Destination,
        cluster: u64,
        choose: impl Fn(&[BackupName]) -> Option<BackupChain>,
    ) -> Result<ChainChoice> {
        let revision = Cell::new(None);
        let links = |names: &[BackupName]| {
            let chain = choose(names);
            revision.set(chain.as_ref().map(|chain| chain.revision));
            chain.map_or_else(Vec::new, |chain| chain.links)
        };
        let Selection { whole: links, broken, newest } = self.pick(destination, cluster, links).await?;
        Ok(ChainChoice { chain: revision.get().map(|revision| CompleteChain { links, revision }), broken, newest })
    }

    /// What `choose` picks from the complete backups of `cluster`.
    pub async fn pick(
        &mut self,
        destination: &Destination,
        cluster: u64,
        choose: impl Fn(&[BackupName]) -> Vec<BackupName>,
    ) -> Result<Selection> {
        for _ in 0..LISTED_AGAIN {
            let found = destination.find().await?;
            if let Some(picked) = self.pick_from(destination, &found, cluster, &choose).await? {
                return Ok(picked);
            }
        }
        bail!(TOO_FAST)
    }

    /// The same among the backups from the revision of `last` on, which is cheap however many older ones there are: see
    /// [`Destination::find_recent`].
    pub async fn pick_recent(
        &mut self,
        destination: &Destination,
        last: BackupName,
        choose: impl Fn(&[BackupName]) -> Vec<BackupName>,
    ) -> Result<Selection> {
        for _ in 0..LISTED_AGAIN {
            let found = destination.find_recent(last).await?;
            if let Some(picked) = self.pick_from(destination, &found, last.cluster, &choose).await? {
                return Ok(picked);
            }
        }
        bail!(TOO_FAST)
    }

    /// Returns `None` if one of them was deleted after `found` was listed.
    async fn pick_from(
        &mut self,
        destination: &Destination,
        found: &BackupListing,
        cluster: u64,
        choose: impl Fn(&[BackupName]) -> Vec<BackupName>,
    ) -> Result<Option<Selection>> {
        let mut names: Vec<BackupName> = found.finished().into_iter().filter(|name| name.cluster == cluster).collect();
        let newest = names.iter().copied().max_by_key(|name| name.end().order());
        self.0.retain(|name, manifest| manifest.lacks(found.files(*name)).is_none());
        let (mut broken, mut choices) = (Vec::new(), 0);
        loop {
            let chosen = choose(&names);
            choices += 1;
            let checked = if choices == CHOICES_MAX { &names } else { &chosen };
            let unknown = checked.iter().copied().filter(|name| !self.0.contains_key(name)).collect();
            let lacked = broken.len();
            for (name, state) in states(destination, found, unknown).await? {
                match state {
                    BackupCompleteness::Complete(manifest) => _ = self.0.insert(name, manifest),
                    BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why) => broken.push((name, why)),
                    BackupCompleteness::Unfinished | BackupCompleteness::Gone => return Ok(None),
                }
            }
            if broken.len() == lacked {
                let whole: Vec<(BackupName, Manifest)> =
                    chosen.into_iter().filter_map(|name| Some((name, self.0.remove(&name)?))).collect();
                self.0 = whole.iter().cloned().collect();
                return Ok(Some(Selection { whole, broken, newest }));
            }
            let found: BTreeSet<BackupName> = broken[lacked..].iter().map(|(name, _)| *name).collect();
            names.retain(|name| !found.contains(name));
        }
    }
}
