//! Promotes a standby: loads the backups that it lacks, and ends its restore. It reads no older keys: the cluster finds those of leases.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_archive::manifest::Moment;
use braid_archive::name::{BackupName, format_time};
use braid_command::client::{AuthDeniedError, CommandClient, NoResponseError};
use braid_proto::pb::{
    GetRestoreResponse, RestoreCheckpoint, RestoreEnd, RestorePart, RestoreProgress, RestoredLease, Standby,
};
use braid_proto::text::counted;
use braid_world::backoff::Backoff;
use tokio::time::sleep;
use tonic::Code;

use super::{StandbyLoader, progress_of};
use crate::args::restore::RestoreArgs;
use crate::backup::destination::Destination;
use crate::backup::point_in_time::{self, RestoredMetadata, UNKNOWN_TTL};
use crate::backup::{say, warn};
use crate::restore::lease_spans::LeaseSpans;
use crate::restore::load::Ending;
use crate::restore::source::bumped;
use crate::restore::{RESTORED_ALREADY, marks_compacted, say_restored};

/// Attempts in all. If the source still runs, its backups are replaced while they are read, and `--follow` loads newer ones.
const ATTEMPTS: u32 = 5;
const BACKOFF: Backoff = Backoff::from_millis(100, 1_000);

/// Promotes the cluster, whose `last` restore is given. Returns false if it has never been a standby of these backups.
pub async fn run_if_standby(client: &Arc<CommandClient>, args: &RestoreArgs, last: GetRestoreResponse) -> Result<bool> {
    let checkpoint = last.checkpoint.unwrap_or_default();
    let Some(cluster) = checkpoint.standby.map(|standby| standby.source_cluster) else { return Ok(false) };
    if args.cluster.is_some_and(|chosen| chosen != cluster) {
        return Ok(false);
    }
    let target = super::target(Arc::clone(client), cluster);
    let mut loader = StandbyLoader::new(&target, Destination::open(&args.backup, false)?, cluster);
    let wanted = match (args.revision, args.at) {
        (_, Some(time)) => {
            let (moment, doubt) = point_in_time::at(&loader.destination, cluster, time).await?;
            doubt.into_iter().for_each(warn);
            Some(moment)
        }
        (revision, None) => revision.map(|revision| Moment { time: 0, revision, read_by: None }),
    };
    if !last.is_unfinished {
        let done = progress_of(&checkpoint);
        list(&mut loader, &checkpoint).await?;
        let Some(newest) = loader.newest().filter(|_| done.is_loaded) else { return Ok(false) };
        let revision = wanted.map_or(newest.revision, |wanted| wanted.revision);
        ensure!(
            revision == done.revision,
            "this cluster was promoted at revision {}, and is no longer a standby: revision {revision} can only be \
             restored into empty data directories",
            done.revision
        );
        say(RESTORED_ALREADY);
        return Ok(true);
    }
    ensure!(
        args.full_bump() > 0 && marks_compacted(args),
        "a standby has no history, so it cannot be promoted with --bump-revision 0 or --mark-compacted=false"
    );
    let mut promotion = Promotion { loader, args, wanted, is_contended: false };
    for attempt in 1.. {
        match promotion.attempt().await {
            Ok(()) => break,
            Err(why) if attempt == ATTEMPTS || why.is::<NoResponseError>() || why.is::<AuthDeniedError>() => {
                return Err(why.context("the standby was not promoted"));
            }
            Err(_) => sleep(BACKOFF.after(attempt)).await,
        }
    }
    Ok(true)
}

/// Lists the backups since the standby last caught up, which takes no time for older ones. If there are none, lists all, and returns true.
async fn list(loader: &mut StandbyLoader<'_>, checkpoint: &RestoreCheckpoint) -> Result<bool> {
    let Standby { source_cluster: cluster, revision, backup_time: time, .. } = checkpoint.standby.unwrap_or_default();
    if (1..=progress_of(checkpoint).revision).contains(&revision) {
        loader.found = loader.destination.find_recent(BackupName { cluster, revision, after: 0, time }).await?;
        if loader.newest().is_some() {
            return Ok(false);
        }
    }
    loader.found = loader.destination.find().await?;
    Ok(true)
}

struct Promotion<'t> {
    loader: StandbyLoader<'t>,
    args: &'t RestoreArgs,
    /// The moment of `--revision`, without a time, or of `--at`.
    wanted: Option<Moment>,
    /// Whether `--follow` has loaded later changes while leases and users were read.
    is_contended: bool,
}

impl Promotion<'_> {
    async fn attempt(&mut self) -> Result<()> {
        let (done, highest) = self.catch_up().await?;
        let (target, revision) = (self.loader.target, done.revision);
        if self.is_contended {
            // Not in the first attempt: a backup with unreadable users would leave a standby that takes no later one.
            target.send(&mut 1, RestorePart::default(), RestoreProgress { is_loaded: true, ..done.clone() }).await?;
        }
        let others = self.metadata(revision).await?;
        if let Some(newest) = others.lagged_behind.filter(|_| self.wanted.is_none()) {
            warn(format_args!("the last backup was still catching up: the source was at revision {newest} by then"));
        }
        let bumped = bumped(highest.max(revision), self.args.full_bump())?;
        let others_with_ttl = others.ttls.iter().filter(|(id, _)| !others.has_lease(**id));
        let ending = Ending {
            leases: others.leases(&BTreeSet::new()),
            spans: LeaseSpans::default(),
            leases_if_attached: others_with_ttl
                .map(|(&id, &ttl)| RestoredLease { id, ttl, keys: Vec::new() })
                .collect(),
            users: others.users.clone(),
            end: RestoreEnd { revision: bumped, compacted: bumped },
        };
        let restored = target.finish(&ending, &done).await?.map_err(|status| {
            self.is_contended |= status.code() == Code::OutOfRange;
            anyhow!("{}", status.message())
        })?;
        others.doubts(&[]).iter().for_each(warn);
        if restored.leases_without_ttl > 0 {
            let leases = counted(restored.leases_without_ttl, "lease", "leases");
            warn(format_args!(
                "{leases} with keys ended before a backup recorded their TTL: they get {UNKNOWN_TTL} seconds"
            ));
        }
        say_restored((counted(done.keys.unwrap_or_default(), "key", "keys"), "backup", revision), &ending, &restored);
        Ok(())
    }

    /// Loads what is missing up to the wanted revision, or the newest one. Also returns the highest revision of recent backups.
    async fn catch_up(&mut self) -> Result<(RestoreProgress, i64)> {
        let (loader, until) = (&mut self.loader, self.wanted.map_or(i64::MAX, |wanted| wanted.revision));
        let mut checkpoint = loader.checkpoint().await?.context("the cluster is no longer a standby")?;
        let mut has_all = list(loader, &checkpoint).await?;
        let newest = loader.newest().with_context(|| {
            format!("it follows cluster {:016x}, of which {} has no backup", loader.cluster, self.args.backup)
        })?;
        loader.must_have_same_history(&progress_of(&checkpoint)).await?;
        let others = loader.destination.find_of_others(loader.cluster, newest.time).await?;
        if self.args.cluster.is_none() {
            loader.must_be_latest_cluster(newest, &others)?;
        }
        loop {
            let done = progress_of(&checkpoint);
            if let Some(step) = loader.plan(&checkpoint, until) {
                loader.take(step, done, until).await?;
                checkpoint = loader.checkpoint().await?.context("the cluster is no longer a standby")?;
            } else if !has_all && !done.is_loaded && done.revision < newest.revision.min(until) {
                // A backup from a machine with a wrong clock may close the gap.
                (loader.found, has_all) = (loader.destination.find().await?, true);
            } else {
                break;
            }
        }
        let highest = loader.found.names().iter().chain(&others).map(|name| name.revision).max().unwrap_or_default();
        let done = progress_of(&checkpoint);
        let (revision, sent) = (done.revision, done.sent);
        match self.wanted {
            Some(_) if sent > until => bail!("it has changes up to revision {sent}, and cannot go back to {until}"),
            Some(_) if revision < until => bail!("no backup leads from its revision {revision} to {until}"),
            // An older one may not be what the user wants.
            None if revision < newest.revision && !done.is_loaded && !checkpoint.keys_differ => bail!(
                "no backup leads from its revision {revision} to the newest one, {}; to do without the later changes, \
                 specify --revision {revision}",
                loader.destination.shown(newest)
            ),
            _ => Ok((done, highest)),
        }
    }

    /// The leases, users and settings at `revision`.
    async fn metadata(&mut self, revision: i64) -> Result<RestoredMetadata> {
        let loader = &mut self.loader;
        if let Some(newest) = loader.newest().filter(|newest| newest.revision < revision) {
            loader.found = loader.destination.find_recent(newest).await?;
        }
        let distance = |name: &BackupName| (name.revision.abs_diff(revision), -name.time);
        let last = loader.finished().into_iter().min_by_key(distance).context("its backups were deleted")?;
        let time = match self.wanted {
            Some(wanted) => self.args.at.map(|_| wanted.time),
            None => (last.revision == revision).then_some(last.time),
        };
        let of = time.map_or_else(String::new, |time| format!(" of {}", format_time(time)));
        say(format_args!("promoting the standby at revision {revision}{of}"));
        match last.revision == revision && time == Some(last.time) {
            true => RestoredMetadata::at_end_of(&loader.destination, last).await,
            false => RestoredMetadata::find(&loader.destination, last, revision, time).await,
        }
    }
}
