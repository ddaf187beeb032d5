//! A standby is a restore that does not finish: [`follow`] loads each new backup, and [`promote`] loads the last ones and opens the cluster.
//!
//! Its checkpoint names the source's cluster id, history and revision, but no backup, so any of them may be pruned or replaced. With the
//! keys, it gets the leases and users ([`metadata`]), so it can be promoted without the backups.
//!
//! Both commands work in rounds, and can run at the same time. A [`Round`] is decided from the checkpoint and one listing, and nothing that
//! it has found out outlasts it:
//!
//! 1. Check that the listing continues the standby's [`history`].
//! 2. Load the next backups ([`plan`]). After a gap, compare a full backup with the keys ([`reload`]). Repeat from 1.
//! 3. Store the leases and users of a later backup with the same revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_archive::ArchiveReadError;
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use braid_command::client::CommandClient;
use braid_command::progress;
use braid_control::pb::{BeginRestoreResponse, RestoreCheckpoint, RestorePart, RestoreProgress, Standby};
use braid_world::world;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use tokio::time::timeout;

use super::load::RestoreTarget;
use super::scan;
use super::source::BackupSource;
use crate::backup::destination::{BackupCompleteness, BackupListing, Destination, S3};
use crate::backup::point_in_time::RestoredMetadata;
use crate::backup::read::{ChainReader, UnreadableBackup};
use crate::backup::say;

mod failures;
pub mod follow;
mod hash_check;
mod history;
mod metadata;
mod plan;
pub mod promote;
mod reload;

use plan::Step;

/// Manifests that are read in parallel.
const MANIFESTS_AT_ONCE: usize = 16;
/// Fewer changes than this are loaded without showing progress.
const QUIET_CHANGES: u64 = 100_000;
/// A destination that does not respond for this long counts as lost. Brief failures of a bucket are retried meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

type Link = (BackupName, Manifest);

/// Fails if `backup` is on a file system that hangs, such as a hard NFS mount of a lost site. Any other use of the path would block for ever.
pub async fn must_respond(backup: &str) -> Result<()> {
    if backup.starts_with(S3) {
        return Ok(());
    }
    let path = backup.to_owned();
    let responded = timeout(READ_TIMEOUT, world::off_thread(move || drop(std::fs::metadata(path)))).await;
    Ok(responded.map_err(|_| anyhow!("{backup} has not responded within {READ_TIMEOUT:?}"))??)
}

/// The cluster as a standby for the backups of the cluster with the id `source`.
fn target(client: Arc<CommandClient>, source: u64) -> RestoreTarget {
    RestoreTarget::new(client, format!("--follow --cluster {source:016x}"), false)
}

/// The checkpoint of an unfinished restore; `None` if the cluster is not the standby that `target` names.
async fn checkpoint(target: &RestoreTarget) -> Result<Option<RestoreCheckpoint>> {
    let last = target.last_restore().await?;
    let checkpoint = last.checkpoint.filter(|checkpoint| checkpoint.source == target.source);
    let checkpoint = checkpoint.filter(|checkpoint| last.is_unfinished || progress_of(checkpoint).is_loaded);
    target.recoveries.set(checkpoint.as_ref().map_or(0, |checkpoint| progress_of(checkpoint).recoveries));
    Ok(checkpoint)
}

fn progress_of(checkpoint: &RestoreCheckpoint) -> RestoreProgress {
    checkpoint.progress.clone().unwrap_or_default()
}

/// The backups were read, and do not lead where the user wants.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Shortfall(String);

/// The checkpoint says that the keys differ.
#[derive(Debug, thiserror::Error)]
#[error(
    "the standby's keys differ from its backups, or a recovery of its regions may have lost some: run braid backup create \
     --full while braid restore --follow runs, or start again with empty data directories; to promote it although keys \
     may be missing or outdated, specify --accept-wrong-keys"
)]
struct WrongKeys;

/// The backups that a standby follows.
#[derive(Clone)]
struct StandbySource {
    destination: Destination,
    cluster: u64,
    /// Whether `--cluster` has named it, so that the backups of other clusters are unrelated.
    is_chosen: bool,
    /// `--accept-loss`.
    accepted_loss: Option<i64>,
    /// Whether the command promotes the standby, instead of following the backups.
    is_promotion: bool,
}

/// Loads the backups of one listing.
struct Round<'r> {
    target: &'r RestoreTarget,
    source: &'r StandbySource,
    /// As of the last step.
    checkpoint: RestoreCheckpoint,
    found: BackupListing,
    /// Whether `found` has older backups too.
    is_all_listed: bool,
    manifests: BTreeMap<BackupName, Manifest>,
    /// Backups with a missing, damaged or unreadable file, and why. In a replicated bucket, the file may be there in the next round.
    broken: BTreeMap<BackupName, String>,
    /// Whether incremental backups are of no use, because they are of another history.
    needs_full: bool,
}

impl<'r> Round<'r> {
    /// Lists the backups since the standby last caught up, which takes no time for older ones. Lists all if there are none, or `lists_all`.
    async fn begin(
        target: &'r RestoreTarget,
        source: &'r StandbySource,
        checkpoint: RestoreCheckpoint,
        lists_all: bool,
    ) -> Result<Self> {
        let Standby { revision, backup_time: time, .. } = checkpoint.standby.unwrap_or_default();
        let has_caught_up = (1..=progress_of(&checkpoint).revision).contains(&revision);
        let (found, manifests, broken) = Default::default();
        let mut round =
            Self { target, source, checkpoint, found, is_all_listed: false, manifests, broken, needs_full: false };
        if has_caught_up && !lists_all {
            let last = BackupName { cluster: source.cluster, revision, after: 0, time };
            round.found = source.destination.find_recent(last).await?;
        }
        if round.finished().is_empty() {
            round.list_all().await?;
        }
        Ok(round)
    }

    async fn list_all(&mut self) -> Result<()> {
        (self.found, self.is_all_listed) = (self.source.destination.find().await?, true);
        Ok(())
    }

    fn progress(&self) -> RestoreProgress {
        progress_of(&self.checkpoint)
    }

    /// The source's backups that have a manifest.
    fn finished(&self) -> Vec<BackupName> {
        self.found.finished().into_iter().filter(|name| name.cluster == self.source.cluster).collect()
    }

    /// Those that end at the standby's revision, the newest first.
    fn at_own_revision(&self) -> Vec<BackupName> {
        let (mut names, revision) = (self.finished(), self.progress().revision);
        names.retain(|name| name.revision == revision);
        names.sort_by_key(|name| std::cmp::Reverse(name.time));
        names
    }

    fn newest(&self) -> Result<BackupName> {
        let StandbySource { destination, cluster, .. } = self.source;
        let newest = self.finished().into_iter().max_by_key(|name| name.end().order());
        newest.with_context(|| {
            format!("{} has no complete backup of cluster {cluster:016x}, the source", destination.display_name())
        })
    }

    fn shown(&self, name: BackupName) -> String {
        self.source.destination.shown(name)
    }

    /// Fails if one of `others` shows that another cluster has replaced the source.
    fn must_be_latest_cluster(&self, others: &[BackupName]) -> Result<()> {
        let newest = self.newest()?;
        let Some(later) = others.iter().find(|other| !self.source.is_chosen && other.time > newest.time) else {
            return Ok(());
        };
        bail!(
            "{} has later backups of cluster {:016x} than of the standby's source: specify --cluster {:016x} to keep the \
             standby's keys; only if that other cluster has all your data, start again with empty data directories",
            self.source.destination.display_name(),
            later.cluster,
            self.source.cluster
        )
    }

    /// The next step towards the revision `until`; `None` if the listing has none.
    async fn plan(&mut self, until: i64) -> Result<Option<Step>> {
        if self.progress().is_loaded || self.progress().revision >= until {
            return Ok(None);
        }
        self.check_history().await?;
        let mut names = self.finished();
        names.retain(|name| !self.broken.contains_key(name));
        // A promotion gets here with such keys only if the user accepts them.
        let needs_repair = self.checkpoint.keys_differ && !self.source.is_promotion;
        Ok(plan::next(&names, &self.progress(), self.needs_full || needs_repair, until))
    }

    /// Takes `step`, unless one of its backups turns out to be broken. Incremental backups are loaded up to the revision `until` at most.
    async fn take(&mut self, step: Step, until: i64) -> Result<()> {
        let Some(mut links) = self.links(step.backups(until)).await? else { return Ok(()) };
        let own_id = self.history_id().await?;
        let difference = history::difference(&own_id, &self.progress(), &self.shown(links[0].0), &links[0].1);
        let is_crossing = difference.is_some();
        if let Some(why) = difference.filter(|_| self.progress().revision > 0) {
            self.must_accept_loss(why)?;
            if let Step::Increments(_) = step {
                self.needs_full = true;
                return Ok(());
            }
        }
        let first_id = links.iter().find_map(|(_, manifest)| manifest.history_id.clone());
        let history_id = first_id.filter(|_| is_crossing || own_id.is_empty()).unwrap_or(own_id);
        links.truncate(history::unbroken(&history_id, &links));
        let (last, manifest) = links.last().expect("a step has a backup").clone();
        let revision = last.revision.min(until);
        let Some(others) = self.read_metadata(last, &manifest, revision).await? else { return Ok(()) };
        self.protect(last, &others).await?;
        let names: Vec<BackupName> = links.iter().map(|(name, _)| *name).collect();
        let chain = ChainReader::of_links(self.source.destination.clone(), links, revision);
        let done = RestoreProgress { history_id, marks: manifest.marks.to_wire(), ..self.progress() };
        let taken = match step {
            Step::Load(_) if !is_crossing => self.load(chain, done, others).await,
            Step::Load(_) | Step::Reload(_) => self.reload(chain, done, &others).await,
            Step::Increments(_) => self.continue_with(chain, done, &others).await,
        };
        match taken {
            Ok(()) => self.needs_full = false,
            Err(why) => self.broken.extend([damaged_backup(&why, &names).ok_or(why)?]),
        }
        self.checkpoint = checkpoint(self.target).await?.context("the cluster is no longer a standby")?;
        Ok(())
    }

    /// The manifests of `names`; `None` if one of them is broken.
    async fn links(&mut self, names: &[BackupName]) -> Result<Option<Vec<Link>>> {
        let (destination, found) = (&self.source.destination, &self.found);
        let is_unread = |name: &BackupName| !self.manifests.contains_key(name) && !self.broken.contains_key(name);
        let unread: Vec<BackupName> = names.iter().copied().filter(is_unread).collect();
        let states = stream::iter(&unread).map(|name| destination.state(*name, found.files(*name)));
        let states: Vec<BackupCompleteness> = states.buffered(MANIFESTS_AT_ONCE).try_collect().await?;
        for (name, state) in unread.into_iter().zip(states) {
            match state {
                BackupCompleteness::Complete(manifest) => _ = self.manifests.insert(name, manifest),
                BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why) => {
                    self.broken.insert(name, why);
                }
                BackupCompleteness::Unfinished | BackupCompleteness::Gone => bail!(self.replaced(name)),
            }
        }
        let link = |name: &BackupName| {
            let manifest = self.manifests.get(name).filter(|_| !self.broken.contains_key(name))?;
            Some((*name, manifest.clone()))
        };
        Ok(names.iter().map(link).collect())
    }

    /// `None` if the backup is broken.
    async fn manifest(&mut self, name: BackupName) -> Result<Option<Manifest>> {
        Ok(self.links(&[name]).await?.and_then(|mut links| links.pop()).map(|(_, manifest)| manifest))
    }

    fn replaced(&self, name: BackupName) -> String {
        format!("{} was deleted or replaced while it was read", self.shown(name))
    }

    /// Loads the first full backup, like any restore.
    async fn load(&self, full: ChainReader, done: RestoreProgress, others: RestoredMetadata) -> Result<()> {
        say(format_args!("loading {}", self.shown(full.last())));
        let done = RestoreProgress { tail: history::tail_of_full(&full.links[0].1), ..done };
        let stored = self.to_store(&others, full.last(), full.revision);
        let source = Arc::new(BackupSource::Archive(full, Box::new(others)));
        let (shared, start) = (Arc::clone(&source), done.clone());
        let mut scan = world::off_thread(move || scan::scan(&shared, &start, false)).await??;
        let Some(begun) = self.target.begin(true, None).await? else { return Ok(()) };
        // The scan and the choice of the backup belong to `done`, whatever another command has done since.
        let begun = BeginRestoreResponse { progress: Some(done), ..begun };
        self.target.load(&source, &mut scan, begun, Some(&stored)).await.map(drop)
    }

    async fn reload(&self, full: ChainReader, done: RestoreProgress, others: &RestoredMetadata) -> Result<()> {
        let (shown, full) = (self.shown(full.last()), Arc::new(full));
        say(format_args!("comparing all keys with {shown}"));
        // The standby's own damage may have added keys.
        let may_lose_keys = self.accepts_loss() || self.checkpoint.keys_differ;
        let stored = self.to_store(others, full.last(), full.revision);
        let Err(why) = reload::run(self.target, &full, &done, may_lose_keys, stored).await else { return Ok(()) };
        let found = why.downcast::<reload::Disagreement>()?;
        let now = checkpoint(self.target).await?.map(|checkpoint| progress_of(&checkpoint).revision);
        ensure!(now == Some(done.revision), "another command has loaded later backups during the comparison");
        bail!(self.other_history(format!("{shown} {found}"), found.is_lost_key))
    }

    async fn continue_with(&self, chain: ChainReader, done: RestoreProgress, others: &RestoredMetadata) -> Result<()> {
        let changes = chain.links.iter().map(|(_, manifest)| manifest.changes).sum();
        let bar = if changes < QUIET_CHANGES {
            ProgressBar::hidden()
        } else {
            progress::items("restoring changes", Some(changes))
        };
        let stored = self.to_store(others, chain.last(), chain.revision);
        let source = Arc::new(BackupSource::Archive(chain, Box::default()));
        self.target.load_increments(&source, done, Some(&stored), &bar).await.map(drop)
    }

    /// Stores the leases and users of the newest intact backup that ends at the standby's revision, unless it has them.
    async fn store_newest_metadata(&mut self) -> Result<()> {
        let done = self.progress();
        if done.is_loaded || done.sent > done.revision {
            return Ok(());
        }
        let history_id = self.history_id().await?;
        for name in self.at_own_revision() {
            if self.has_metadata_of(name) {
                break;
            }
            let Some(manifest) = self.manifest(name).await? else { continue };
            if history::difference(&history_id, &done, &self.shown(name), &manifest).is_some() {
                continue;
            }
            let Some(others) = self.read_metadata(name, &manifest, name.revision).await? else { continue };
            self.protect(name, &others).await?;
            let stored = Some(self.to_store(&others, name, name.revision));
            let done = RestoreProgress { history_id, marks: manifest.marks.to_wire(), ..done };
            self.target.send_with_metadata(&mut 1, RestorePart::default(), done, stored).await?;
            self.checkpoint = checkpoint(self.target).await?.context("the cluster is no longer a standby")?;
            break;
        }
        Ok(())
    }

    /// Why the standby does not have the newest backup of the listing, once no step is left. `None` if it has.
    fn shortfall(&self) -> Result<Option<String>> {
        let (newest, RestoreProgress { revision, sent, .. }) = (self.newest()?, self.progress());
        let (place, shown) = (self.source.destination.display_name(), self.shown(newest));
        let is_needed =
            |name: &BackupName| name.revision > revision || *name == newest && !self.has_metadata_of(newest);
        let broken = self.broken.iter().find(|(name, _)| is_needed(name));
        let is_behind = newest.revision > revision || sent > revision;
        Ok(match broken {
            Some((name, why)) if is_behind || *name == newest => {
                Some(format!("{} cannot be restored: {why}", self.shown(*name)))
            }
            _ if self.needs_full => Some(format!("{place} has no full backup after the standby's revision {revision}")),
            _ if is_behind => Some(format!("no backup leads from the standby's revision {revision} to {shown}")),
            _ if newest.revision < revision => Some(format!(
                "the standby has revision {revision}, but the newest backup is {shown}: the source was rolled back, or \
                 backups were deleted"
            )),
            _ => None,
        })
    }
}

/// The one of `names` whose damaged file has caused `error`, and how.
fn damaged_backup(error: &anyhow::Error, names: &[BackupName]) -> Option<(BackupName, String)> {
    let damage = error.downcast_ref::<ArchiveReadError>().filter(|cause| !matches!(cause, ArchiveReadError::Io(_)))?;
    let name = error.downcast_ref::<UnreadableBackup>()?.name;
    names.contains(&name).then(|| (name, damage.to_string()))
}
