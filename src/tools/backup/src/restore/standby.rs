//! A standby is a restore that does not finish: [`follow`] loads each new backup, and [`promote`] loads the last ones and opens the cluster.
//!
//! Its checkpoint names the source's cluster id and a revision, but no backup, so any of them may be pruned or replaced. Both commands take
//! the same steps ([`plan`]), keep nothing else, and can run at the same time. After a gap, a full backup is compared with the keys
//! ([`reload`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use braid_archive::ArchiveReadError;
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use braid_archive::tail::TailBuilder;
use braid_command::client::CommandClient;
use braid_command::progress;
use braid_proto::pb::{BeginRestoreResponse, RestoreCheckpoint, RestoreProgress};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use tokio::task::spawn_blocking;

use super::load::{self, RestoreTarget};
use super::source::BackupSource;
use super::{increments, scan};
use crate::backup::destination::{BackupCompleteness, BackupListing, Destination};
use crate::backup::read::ChainReader;
use crate::backup::{say, warn};

pub mod follow;
mod hash_check;
mod plan;
pub mod promote;
mod reload;

use plan::Step;

/// Manifests that are read in parallel.
const MANIFESTS_AT_ONCE: usize = 16;
/// Fewer changes than this are loaded without showing progress.
const QUIET_CHANGES: u64 = 100_000;

/// The cluster as a standby for the backups of the cluster with the id `source`.
fn target(client: Arc<CommandClient>, source: u64) -> RestoreTarget {
    RestoreTarget::new(client, format!("--follow --cluster {source:016x}"), false)
}

/// Loads the backups of one cluster into its standby.
struct StandbyLoader<'t> {
    target: &'t RestoreTarget,
    destination: Destination,
    cluster: u64,
    /// The last listing.
    found: BackupListing,
    /// Backups with a missing file, or a manifest that cannot be read.
    broken: BTreeSet<BackupName>,
    /// Whether the last step has found a damaged file.
    met_damage: bool,
    /// The last full backup that has another history than the standby, and how. It is not read again, nor are older ones.
    rejected: Option<(BackupName, String)>,
}

impl<'t> StandbyLoader<'t> {
    fn new(target: &'t RestoreTarget, destination: Destination, cluster: u64) -> Self {
        Self {
            target,
            destination,
            cluster,
            found: BackupListing::default(),
            broken: BTreeSet::new(),
            met_damage: false,
            rejected: None,
        }
    }

    /// The cluster's checkpoint; `None` if it has none of this standby.
    async fn checkpoint(&self) -> Result<Option<RestoreCheckpoint>> {
        let last = load::last_restore(&self.target.client).await?;
        let checkpoint = last.checkpoint.filter(|checkpoint| checkpoint.source == self.target.source);
        let checkpoint = checkpoint.filter(|checkpoint| last.is_unfinished || progress_of(checkpoint).is_loaded);
        self.target.recoveries.set(checkpoint.as_ref().map_or(0, |checkpoint| progress_of(checkpoint).recoveries));
        Ok(checkpoint)
    }

    /// The source's backups that have a manifest.
    fn finished(&self) -> Vec<BackupName> {
        self.found.finished().into_iter().filter(|name| name.cluster == self.cluster).collect()
    }

    fn newest(&self) -> Option<BackupName> {
        self.finished().into_iter().max_by_key(|name| name.end().order())
    }

    /// Fails if one of `others` shows that another cluster has replaced the source, whose last backup is `newest`.
    fn must_be_latest_cluster(&self, newest: BackupName, others: &[BackupName]) -> Result<()> {
        let Some(later) = others.iter().find(|other| other.time > newest.time) else { return Ok(()) };
        bail!(
            "{} has later backups of cluster {:016x} than of the standby's source: if that cluster has replaced it, start \
             again with empty data directories; otherwise specify --cluster {:016x}",
            self.destination.display_name(),
            later.cluster,
            self.cluster
        )
    }

    /// The next step towards the revision `until`; `None` if the listing has none.
    fn plan(&self, checkpoint: &RestoreCheckpoint, until: i64) -> Option<Step> {
        let is_rejected =
            |name: &BackupName| name.is_full() && self.rejected.as_ref().is_some_and(|(last, _)| name <= last);
        let mut names = self.finished();
        names.retain(|name| !self.broken.contains(name) && !is_rejected(name));
        let next = |needs_full| plan::next(&names, &progress_of(checkpoint), needs_full, until);
        self.met_damage.then(|| next(true)).flatten().or_else(|| next(checkpoint.keys_differ))
    }

    /// Takes `step`, unless one of its backups turns out to be broken. Incremental backups are loaded up to the revision `until` at most.
    async fn take(&mut self, step: Step, done: RestoreProgress, until: i64) -> Result<()> {
        let Some(links) = self.manifests(step.backups(until)).await? else { return Ok(()) };
        let revision = links.last().map_or(0, |(name, _)| name.revision);
        let chain = |revision| ChainReader::of_links(self.destination.clone(), links, revision);
        let taken = match step {
            Step::Load(_) => self.load(chain(revision), done).await,
            Step::Reload(full) => {
                say(format_args!("comparing all keys with {}", self.destination.shown(full)));
                match reload::run(self.target, chain(revision), &done).await {
                    Err(why) if why.is::<reload::OtherHistory>() => {
                        let why = format!("{} cannot be loaded: {why}", self.destination.shown(full));
                        warn(&why);
                        self.rejected = Some((full, why));
                        Ok(())
                    }
                    reloaded => reloaded,
                }
            }
            Step::Increments(_) => self.continue_with(chain(revision.min(until)), done).await,
        };
        let is_damage = |cause: &ArchiveReadError| !matches!(cause, ArchiveReadError::Io(_));
        self.met_damage = taken.as_ref().is_err_and(|why| why.downcast_ref().is_some_and(is_damage));
        taken
    }

    /// `None` if one of them is broken.
    async fn manifests(&mut self, names: &[BackupName]) -> Result<Option<Vec<(BackupName, Manifest)>>> {
        let (destination, found) = (&self.destination, &self.found);
        let states = stream::iter(names).map(|name| destination.state(*name, found.files(*name)));
        let states: Vec<BackupCompleteness> = states.buffered(MANIFESTS_AT_ONCE).try_collect().await?;
        let mut links = Vec::new();
        for (&name, state) in names.iter().zip(states) {
            match state {
                BackupCompleteness::Complete(manifest) => links.push((name, manifest)),
                BackupCompleteness::Broken(why) | BackupCompleteness::Unreadable(why) => {
                    warn(format_args!("{} cannot be restored: {why}", destination.shown(name)));
                    self.broken.insert(name);
                }
                BackupCompleteness::Unfinished | BackupCompleteness::Gone => {
                    bail!("{} was deleted or replaced while it was read", destination.shown(name))
                }
            }
        }
        Ok((links.len() == names.len()).then_some(links))
    }

    /// Loads the first full backup, like any restore.
    async fn load(&self, full: ChainReader, done: RestoreProgress) -> Result<()> {
        say(format_args!("loading {}", self.destination.shown(full.last())));
        let others = Box::new(full.metadata().await?);
        let source = Arc::new(BackupSource::Archive(full, others));
        let (shared, start) = (Arc::clone(&source), done.clone());
        let mut scan = spawn_blocking(move || scan::scan(&shared, &start, false)).await??;
        let Some(begun) = self.target.begin(true, None).await? else { return Ok(()) };
        // The scan and the choice of the backup belong to `done`, whatever another command has done since.
        let begun = BeginRestoreResponse { progress: Some(done), ..begun };
        self.target.load(&source, &mut scan, begun).await.map(drop)
    }

    async fn continue_with(&self, chain: ChainReader, done: RestoreProgress) -> Result<()> {
        let changes = chain.links.iter().map(|(_, manifest)| manifest.changes).sum();
        let bar = if changes < QUIET_CHANGES {
            ProgressBar::hidden()
        } else {
            progress::items("restoring changes", Some(changes))
        };
        let source = Arc::new(BackupSource::Archive(chain, Box::default()));
        self.target.load_increments(&source, done, &bar).await.map(drop)
    }

    /// Fails if the listing has other changes than those that the standby has loaded last. A cluster id does not prove that it has the
    /// same history: a cluster that is created again with the same flags gets the same one.
    async fn must_have_same_history(&mut self, done: &RestoreProgress) -> Result<()> {
        let Some(tail) = increments::tail_of(done) else { return Ok(()) };
        let has_tail =
            |name: &BackupName| !name.is_full() && name.after < tail.revision && tail.revision <= name.revision;
        let Some(name) = self.finished().into_iter().find(has_tail) else { return Ok(()) };
        let Some(links) = self.manifests(&[name]).await? else { return Ok(()) };
        if links[0].1.tail == Some(tail) {
            return Ok(());
        }
        let chain = ChainReader::of_links(self.destination.clone(), links, tail.revision);
        let found = spawn_blocking(move || {
            let mut found = TailBuilder::default();
            let mut add = |revision, change| {
                found.add(revision, &change);
                Ok(())
            };
            chain.read_increments(tail.revision - 1, &mut add).map(|()| found.tail())
        });
        ensure!(
            found.await?? == tail,
            "{} has other changes at revision {} than the standby: specify the backups that it has followed, or start \
             again with empty data directories",
            self.destination.shown(name),
            tail.revision
        );
        Ok(())
    }
}

fn progress_of(checkpoint: &RestoreCheckpoint) -> RestoreProgress {
    checkpoint.progress.clone().unwrap_or_default()
}
