//! `braid restore --follow`: keeps a standby in step with its backups. Every two seconds, it lists the new ones, loads them, and reports that
//! it has them all. Whatever fails is tried again, from the cluster's checkpoint.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::name::{BackupName, format_time};
use braid_command::client::{AuthDeniedError, CommandClient, EndpointSession, NoResponseError};
use braid_proto::pb::standby_report::Finding;
use braid_proto::pb::{RestoreCheckpoint, Standby, StandbyReport, SyncedBackups};
use braid_world::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::hash_check::{self, Reached};
use super::plan::Step;
use super::{StandbyLoader, progress_of};
use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;
use crate::backup::backlog::Backlog;
use crate::backup::destination::Destination;
use crate::backup::https::are_credentials_invalid;
use crate::backup::read::one_of;
use crate::backup::{now, say, warn};
use crate::lag_metrics::LagMetrics;
use crate::restore::load::{self, RestoreTarget, service};
use crate::restore::source::is_destination;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pauses after failures.
const BACKOFF: Backoff = Backoff::from_millis(250, 8_000);
/// A failure is reported after this time, because `braid backup follow` often replaces a backup that is being read, and then again after the
/// second one.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WARN_AGAIN: Duration = Duration::from_secs(60);
/// How long a newer full backup waits for the increments that lead there: two rounds of `braid backup follow`.
const GAP_AFTER: Duration = Duration::from_secs(10);
/// History is compacted at least this often, as Kubernetes does.
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// A listing of recent backups can miss those of a machine with a wrong clock. So all are listed if none has been loaded for this long.
const LIST_ALL_AFTER: Duration = Duration::from_secs(600);
const PROMOTED: &str = "this cluster was promoted, and is no longer a standby";

/// Runs until it is stopped, or the standby is promoted.
pub async fn run(program: &dyn ProgramHooks, args: &RestoreArgs) -> Result<()> {
    ensure!(
        is_destination(&args.backup),
        "--follow needs the directory or bucket of braid backup; {} is none",
        args.backup
    );
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    let lag = LagMetrics::begin();
    lag.serve_metrics(program, "standby", &args.listen_metrics_urls, &stop).await?;
    let (client, destination) = (Arc::new(args.connection.client()?), Destination::open(&args.backup, false)?);
    let follow = async {
        let cluster = source_cluster(&client, &destination, args.cluster).await?;
        let (target, (reached, to_check)) = (super::target(client.clone(), cluster), watch::channel(None));
        let follower = Follower {
            loader: StandbyLoader::new(&target, destination.clone(), cluster),
            lag: &lag,
            reached,
            list_from: None,
            others: args.cluster.is_none().then(Vec::new),
            loaded_at: Instant::now(),
            compacted_at: Instant::now(),
            gap_since: None,
            is_history_checked: false,
            is_announced: false,
            backlog: Backlog::default(),
            dated: None,
        };
        let (ended, ()) = tokio::join!(follower.run(), hash_check::run(&target, &destination, to_check));
        ended
    };
    tokio::select! {
        ended = follow => ended.map(|()| say(PROMOTED)),
        () = stop.requested() => {
            say("stopped: the same command resumes the standby, and without --follow it promotes it");
            Ok(())
        }
    }
}

/// The id of the cluster whose backups are followed. Waits for its first one.
async fn source_cluster(client: &CommandClient, destination: &Destination, chosen: Option<u64>) -> Result<u64> {
    let mut failures = Failures::default();
    loop {
        let why = match load::last_restore(client).await {
            Ok(last) => {
                let standby = last.checkpoint.and_then(|checkpoint| checkpoint.standby);
                if let Some(standby) = standby.filter(|standby| chosen.is_none_or(|id| id == standby.source_cluster)) {
                    return Ok(standby.source_cluster);
                }
                match destination.find().await {
                    Ok(found) if found.finished().iter().any(|name| chosen.is_none_or(|id| id == name.cluster)) => {
                        return one_of(&found, chosen);
                    }
                    Ok(_) => anyhow::anyhow!("{} has no complete backup to follow yet", destination.display_name()),
                    Err(why) if are_credentials_invalid(&why) => return Err(why),
                    Err(why) => why,
                }
            }
            Err(why) if why.is::<NoResponseError>() => why,
            Err(why) => return Err(why),
        };
        failures.pause(&why).await;
    }
}

pub(super) async fn report(target: &RestoreTarget, recoveries: u32, finding: Finding) -> Result<()> {
    let report = StandbyReport { source: target.source.clone(), recoveries, finding: Some(finding) };
    let send = async |session: EndpointSession| service(&session).report_standby(session.request(report.clone())).await;
    target.client.call_with_retry(send).await.map(drop)
}

struct Follower<'t> {
    loader: StandbyLoader<'t>,
    lag: &'t LagMetrics,
    reached: watch::Sender<Reached>,
    /// The backup from which on they are listed. `None`: all of them.
    list_from: Option<BackupName>,
    /// The backups of other clusters, by the last listing of all. `None` with `--cluster`, which says that they are unrelated.
    others: Option<Vec<BackupName>>,
    /// When a backup was last loaded, or all were listed.
    loaded_at: Instant,
    compacted_at: Instant,
    /// Since when only a full backup leads on.
    gap_since: Option<Instant>,
    is_history_checked: bool,
    /// Whether it has said that it has caught up.
    is_announced: bool,
    backlog: Backlog,
    /// The last argument and result of [`Self::time_of`].
    dated: Option<(BackupName, i64)>,
}

impl Follower<'_> {
    /// Returns once the standby is promoted.
    async fn run(mut self) -> Result<()> {
        let (mut failures, mut has_run) = (Failures::default(), false);
        loop {
            let begun = Instant::now();
            let round = match self.begin().await {
                Ok(None) => return Ok(()),
                Ok(Some(checkpoint)) => {
                    has_run = true;
                    self.round(checkpoint).await
                }
                // Only its promotion gives a standby users.
                Err(why) if has_run && why.is::<AuthDeniedError>() => return Ok(()),
                Err(why) if why.is::<NoResponseError>() => Err(why),
                Err(why) => return Err(why),
            };
            match round {
                Ok(()) => {
                    failures = Failures::default();
                    sleep_until(begun + POLL_INTERVAL).await;
                }
                // A supervisor may start it with new ones.
                Err(why) if are_credentials_invalid(&why) => return Err(why),
                Err(why) => failures.pause(&why).await,
            }
        }
    }

    /// Makes the cluster a standby unless it is one. `None` if its promotion has begun.
    async fn begin(&mut self) -> Result<Option<RestoreCheckpoint>> {
        let mut checkpoint = self.loader.checkpoint().await?;
        if checkpoint.is_none() {
            let standby = Standby { source_cluster: self.loader.cluster, ..Standby::default() };
            self.loader.target.begin(false, Some(standby)).await?;
            self.list_from = None;
            self.reached.send_replace(None);
            checkpoint = Some(self.loader.checkpoint().await?.context("another restore has begun in this cluster")?);
        }
        Ok(checkpoint.filter(|checkpoint| !progress_of(checkpoint).is_loaded))
    }

    /// Lists the backups, and loads those that are new.
    async fn round(&mut self, mut checkpoint: RestoreCheckpoint) -> Result<()> {
        let listed_at = self.list(progress_of(&checkpoint).revision).await?;
        if !self.is_history_checked {
            self.loader.must_have_same_history(&progress_of(&checkpoint)).await?;
            self.is_history_checked = true;
        }
        loop {
            let until = self.check_next_full(&checkpoint).await?;
            let Some(step) = self.loader.plan(&checkpoint, i64::MAX) else { break };
            match step {
                Step::Reload(_) if self.gap_since.get_or_insert(listed_at).elapsed() < GAP_AFTER => return Ok(()),
                Step::Reload(_) | Step::Load(_) => self.is_announced = false,
                Step::Increments(_) => {}
            }
            self.loader.take(step, progress_of(&checkpoint), until).await?;
            (self.gap_since, self.loaded_at) = (None, Instant::now());
            checkpoint = self.loader.checkpoint().await?.context("the cluster is no longer a standby")?;
        }
        let target = self.loader.target;
        if self.compacted_at.elapsed() >= COMPACT_EVERY && !target.needs_history.get() {
            target.compact().await?;
            self.compacted_at = Instant::now();
        }
        self.report_synced(&checkpoint, listed_at).await
    }

    /// Lists at least the backups after `revision`. Returns when that began.
    async fn list(&mut self, revision: i64) -> Result<Instant> {
        let (begun, destination) = (Instant::now(), &self.loader.destination);
        match self.list_from.filter(|last| last.revision <= revision && self.loaded_at.elapsed() < LIST_ALL_AFTER) {
            Some(last) => self.loader.found = destination.find_recent(last).await?,
            None => {
                self.loader.found = destination.find().await?;
                self.loader.broken.clear();
                if let Some(others) = &mut self.others {
                    *others = self.loader.found.finished();
                    others.retain(|name| name.cluster != self.loader.cluster);
                }
                self.loaded_at = Instant::now();
            }
        }
        Ok(begun)
    }

    /// Starts the check of a full backup, complete or not, if the standby is at its revision. Returns the revision of the next one.
    async fn check_next_full(&mut self, checkpoint: &RestoreCheckpoint) -> Result<i64> {
        let (done, target, checked) = (progress_of(checkpoint), self.loader.target, *self.reached.borrow());
        let is_full = |name: &BackupName| name.cluster == self.loader.cluster && name.is_full();
        let full: Vec<BackupName> = self.loader.found.names().into_iter().filter(is_full).collect();
        let here = full.iter().copied().rfind(|name| name.revision == done.revision && done.sent <= done.revision);
        if let Some(here) = here.filter(|here| checked.is_none_or(|(checked, _)| checked != *here)) {
            // This also lets the cluster read at that revision.
            target.compact().await?;
            target.needs_history.set(true);
            self.reached.send_replace(Some((here, done.recoveries)));
        }
        let later = full.iter().map(|name| name.revision).filter(|at| *at > done.revision && *at >= done.sent);
        Ok(later.min().unwrap_or(i64::MAX))
    }

    /// Fails unless the standby has all backups of the listing.
    async fn report_synced(&mut self, checkpoint: &RestoreCheckpoint, listed_at: Instant) -> Result<()> {
        let (done, place) = (progress_of(checkpoint), self.loader.destination.display_name().to_owned());
        if done.is_loaded {
            return Ok(());
        }
        let Some(newest) = self.loader.newest() else {
            self.list_from = None;
            bail!("{place} has no complete backup of cluster {:016x}", self.loader.cluster);
        };
        if let Some((_, why)) = self.loader.rejected.as_ref().filter(|(full, _)| full.revision > done.revision) {
            bail!("{why}: start again with empty data directories, or promote it with --revision {}", done.revision);
        }
        self.loader.must_be_latest_cluster(newest, self.others.as_deref().unwrap_or_default())?;
        ensure!(
            !checkpoint.keys_differ,
            "the standby's keys differ from its backups, or its regions were recovered, so it cannot be promoted: run \
             braid backup create --full, or start again with empty data directories"
        );
        ensure!(
            newest.revision <= done.revision && done.sent <= done.revision,
            "no backup in {place} continues from revision {}: run braid backup create --full",
            done.revision
        );
        let (backup_time, age) = (self.time_of(newest, checkpoint).await?, listed_at.elapsed());
        let synced = SyncedBackups { revision: done.revision, backup_time, age_ms: age.as_millis() as u64 };
        report(self.loader.target, done.recoveries, Finding::Synced(synced)).await?;
        self.lag.is_at(done.revision, now() - age.as_secs() as i64);
        self.list_from = Some(newest);
        if !std::mem::replace(&mut self.is_announced, true) {
            say(format_args!("standby is at revision {} of {}", done.revision, format_time(backup_time)));
        }
        Ok(())
    }

    /// The time up to which the backups until `newest` have all writes. It is before that of `newest` if that was catching up.
    async fn time_of(&mut self, newest: BackupName, checkpoint: &RestoreCheckpoint) -> Result<i64> {
        if let Some((_, time)) = self.dated.filter(|(dated, _)| *dated == newest) {
            return Ok(time);
        }
        let links = self.loader.manifests(&[newest]).await?.unwrap_or_default();
        let reached = links.first().and_then(|(name, manifest)| self.backlog.on_loaded(*name, manifest));
        let time = reached.map(|moment| moment.time).unwrap_or_else(|| {
            let full = self.loader.finished().into_iter().filter(|name| name.is_full()).map(|name| name.time);
            full.fold(checkpoint.standby.unwrap_or_default().backup_time, i64::max)
        });
        self.dated = Some((newest, time));
        Ok(time)
    }
}

/// Failures in a row.
#[derive(Default)]
pub(super) struct Failures {
    count: u32,
    next_warning: Option<Instant>,
}

impl Failures {
    pub(super) async fn pause(&mut self, why: &anyhow::Error) {
        let next_warning = self.next_warning.get_or_insert_with(|| Instant::now() + WARN_AFTER);
        if Instant::now() >= *next_warning {
            warn(format_args!("{why:#}; trying again"));
            *next_warning = Instant::now() + WARN_AGAIN;
        }
        sleep(BACKOFF.after(self.count)).await;
        self.count = self.count.saturating_add(1);
    }
}
