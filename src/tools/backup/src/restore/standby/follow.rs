//! `braid restore --follow`: keeps a standby in step with its backups. Every two seconds, it lists the new ones, loads them, and reports
//! its recovery point. Whatever fails is reported to the cluster's health, and is tried again from the checkpoint.
//!
//! Between two rounds it keeps only timers and which hashes it has compared, so a restart of the command changes no decision.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_archive::name::{BackupName, format_time};
use braid_command::client::{AuthDeniedError, CommandClient, EndpointSession, NoResponseError, VersionError};
use braid_control::pb::standby_report::Finding;
use braid_control::pb::{GetRestoreResponse, RestoreCheckpoint, Standby, StandbyReport, SyncedBackups};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::failures::Failures;
use super::hash_check::{self, Reached};
use super::history::OtherHistory;
use super::plan::{self, Step};
use super::{READ_TIMEOUT, Round, Shortfall, StandbySource, WrongKeys, progress_of};
use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;
use crate::backup::destination::Destination;
use crate::backup::https::are_credentials_invalid;
use crate::backup::read::one_of;
use crate::backup::schedule::{self, ScheduledCommand, Schedules};
use crate::backup::{say, warn_of_variables};
use crate::lag_metrics::LagMetrics;
use crate::restore::load::{self, RestoreTarget, service};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a call that the next round repeats anyway.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// How long the cluster stays open while the first listing runs. A listing that is in time keeps a wrong command from closing it.
const FIRST_LOOK: Duration = Duration::from_secs(3);
/// How long a newer full backup waits for the increments that lead there: two rounds of `braid backup follow`.
const GAP_AFTER: Duration = Duration::from_secs(10);
/// History is compacted at least this often, as Kubernetes does.
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// A listing of recent backups can miss those of a machine with a wrong clock. So all are listed if none has been loaded for this long.
const LIST_ALL_AFTER: Duration = Duration::from_secs(600);
/// A backup that was read in vain is read again after this many times as long, or after the maximum.
const FUTILE_PAUSE_FACTOR: u32 = 4;
const FUTILE_PAUSE_MAX: Duration = Duration::from_secs(600);
/// The source in the checkpoint of a standby that has not found any backup yet.
const UNKNOWN_SOURCE: &str = "--follow";
const PROMOTED: &str = "this cluster was promoted, and is no longer a standby";
const PROMOTING: &str =
    "the promotion is unfinished, so no backups are loaded: if braid restore has ended, run it again";

/// Why a follower has ended.
enum FollowEnd {
    Promoted,
    /// The cluster was started again with empty data directories.
    Emptied,
}

/// Runs until it is stopped, or the standby is promoted.
pub async fn run(program: &dyn ProgramHooks, args: &RestoreArgs) -> Result<()> {
    warn_of_variables(&["listen-metrics-urls"]);
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    let lag = LagMetrics::begin();
    lag.serve_metrics(program, "standby", &args.listen_metrics_urls, &stop).await?;
    let client = args.filling_client()?;
    let follow = async {
        loop {
            let source = find_source(&client, args).await?;
            let (target, (reached, to_check)) = (super::target(client.clone(), source.cluster), watch::channel(None));
            let now = Instant::now();
            let follower = Follower {
                target: &target,
                source: &source,
                lag: &lag,
                reached,
                loaded_at: now,
                compacted_at: now,
                gap_since: None,
                checked_recoveries: 0,
                is_announced: false,
            };
            match tokio::join!(follower.run(), hash_check::run(&target, &source.destination, to_check)).0? {
                FollowEnd::Promoted => return anyhow::Ok(()),
                FollowEnd::Emptied => say("the cluster is no longer this standby: starting again"),
            }
        }
    };
    tokio::select! {
        ended = follow => ended.map(|()| say(PROMOTED)),
        () = stop.requested() => {
            say("stopped: the same command resumes the standby, and without --follow it promotes it");
            Ok(())
        }
    }
}

/// Waits for the first backup of the source. Meanwhile the cluster is closed, and its health says why it has no backups.
async fn find_source(client: &Arc<CommandClient>, args: &RestoreArgs) -> Result<StandbySource> {
    let (unknown, mut failures) =
        (RestoreTarget::new(client.clone(), UNKNOWN_SOURCE.to_owned(), false), Failures::default());
    loop {
        let begun = Instant::now();
        let why = match look_for_source(&unknown, args).await {
            Ok(Ok(source)) => return Ok(source),
            Ok(Err(why)) => why,
            Err(why) if why.is::<NoResponseError>() => why,
            Err(why) => return Err(why),
        };
        if failures.note(&why, begun) {
            report_problem(&unknown, &why).await;
        }
        failures.pause(Duration::ZERO).await;
    }
}

/// The inner error may pass.
async fn look_for_source(unknown: &RestoreTarget, args: &RestoreArgs) -> Result<Result<StandbySource>> {
    let GetRestoreResponse { checkpoint, cluster_id, .. } = load::last_restore(&unknown.client).await?;
    let followed = checkpoint.and_then(|checkpoint| checkpoint.standby).map(|standby| standby.source_cluster);
    let followed = followed.filter(|id| *id != 0 && args.cluster.is_none_or(|chosen| chosen == *id));
    let close = async || {
        if followed.is_none() {
            unknown.begin(false, Some(Standby::default())).await?;
        }
        anyhow::Ok(())
    };
    let fail = async |why: anyhow::Error| {
        close().await?;
        let standby = followed.map(|cluster| super::target(unknown.client.clone(), cluster));
        report_problem(standby.as_ref().unwrap_or(unknown), &why).await;
        Err::<Result<StandbySource>, _>(why)
    };
    if let Err(why) = super::must_respond(&args.backup).await {
        return fail(why).await;
    }
    ensure!(
        !Path::new(&args.backup).is_file(),
        "--follow needs the directory or bucket of braid backup; {} is none",
        args.backup
    );
    let destination = match Destination::open(&args.backup, false) {
        Ok(destination) => destination.with_read_timeout(READ_TIMEOUT),
        Err(why) => return fail(why).await,
    };
    let cluster = if let Some(cluster) = followed {
        cluster
    } else {
        let mut listing = std::pin::pin!(destination.find());
        let found = match timeout(FIRST_LOOK, &mut listing).await {
            Ok(found) => found,
            Err(_) => {
                close().await?;
                listing.await
            }
        };
        let is_source = |name: &BackupName| args.cluster.is_none_or(|id| id == name.cluster);
        match found {
            Ok(found) if found.finished().iter().any(is_source) => match one_of(&found, args.cluster) {
                Ok(cluster) => cluster,
                Err(why) => return fail(why).await,
            },
            // A supervisor may start it with new ones.
            Err(why) if are_credentials_invalid(&why) => return fail(why).await,
            found => {
                close().await?;
                let none = || anyhow!("{} has no complete backup to follow yet", destination.display_name());
                return Ok(Err(found.err().unwrap_or_else(none)));
            }
        }
    };
    ensure!(
        cluster != cluster_id,
        "{} has the backups of this cluster itself: --endpoints must name the standby, not the source",
        destination.display_name()
    );
    let (is_chosen, accepted_loss) = (args.cluster.is_some(), args.accept_loss);
    Ok(Ok(StandbySource { destination, cluster, is_chosen, accepted_loss, is_promotion: false }))
}

pub(super) async fn report(target: &RestoreTarget, recoveries: u32, finding: Finding) -> Result<()> {
    let report = StandbyReport { source: target.source.clone(), recoveries, finding: Some(finding) };
    let send = async |session: EndpointSession| {
        service(&session).report_standby(target.request(&session, report.clone())).await
    };
    target.client.call_with_retry(send).await.map(drop)
}

/// The problem may be the cluster itself, which then cannot be told.
async fn report_problem(target: &RestoreTarget, why: &anyhow::Error) {
    let finding = if why.is::<Shortfall>() { Finding::LacksBackup } else { Finding::Problem };
    let reported = timeout(CALL_TIMEOUT, report(target, target.recoveries.get(), finding(format!("{why:#}")))).await;
    if !matches!(reported, Ok(Ok(()))) {
        tracing::debug!(?reported, "cannot report the problem to the cluster");
    }
}

struct Follower<'f> {
    target: &'f RestoreTarget,
    source: &'f StandbySource,
    lag: &'f LagMetrics,
    reached: watch::Sender<Option<Reached>>,
    /// When a backup was last loaded, or all were listed.
    loaded_at: Instant,
    compacted_at: Instant,
    /// Since when only a full backup leads on.
    gap_since: Option<Instant>,
    /// The number of recoveries after which the keys were last compared with the backups.
    checked_recoveries: u32,
    /// Whether it has said that it has caught up.
    is_announced: bool,
}

impl Follower<'_> {
    async fn run(mut self) -> Result<FollowEnd> {
        let (mut failures, mut has_run) = (Failures::default(), false);
        loop {
            let (begun, mut futile) = (Instant::now(), Duration::ZERO);
            let why = match self.target.last_restore().await {
                Ok(last) => match last.checkpoint.filter(|checkpoint| checkpoint.source == self.target.source) {
                    Some(checkpoint) if progress_of(&checkpoint).is_loaded && !last.is_unfinished => {
                        return Ok(FollowEnd::Promoted);
                    }
                    Some(checkpoint) if last.is_unfinished => {
                        has_run = true;
                        self.round(checkpoint, &mut futile).await.err()
                    }
                    _ if has_run => return Ok(FollowEnd::Emptied),
                    _ => {
                        let standby = Standby { source_cluster: self.source.cluster, ..Standby::default() };
                        match self.target.begin(false, Some(standby)).await {
                            Ok(_) => continue,
                            Err(why) if why.is::<NoResponseError>() => Some(why),
                            Err(why) => return Err(why),
                        }
                    }
                },
                // A standby tells its checkpoint to anyone until its promotion.
                Err(why) if has_run && why.is::<AuthDeniedError>() => match self.is_open().await {
                    true => return Ok(FollowEnd::Promoted),
                    false => Some(anyhow!(PROMOTING)),
                },
                Err(why) if why.is::<NoResponseError>() => Some(why),
                Err(why) => return Err(why),
            };
            let Some(why) = why else {
                failures = Failures::default();
                sleep_until(begun + POLL_INTERVAL).await;
                continue;
            };
            // A supervisor may start it with new credentials, or another release.
            if are_credentials_invalid(&why) || why.is::<VersionError>() {
                report_problem(self.target, &why).await;
                return Err(why);
            }
            if why.is::<OtherHistory>() {
                futile = begun.elapsed();
            }
            if failures.note(&why, begun) {
                self.is_announced = false;
                report_problem(self.target, &why).await;
            }
            failures.pause((futile * FUTILE_PAUSE_FACTOR).min(FUTILE_PAUSE_MAX)).await;
        }
    }

    /// Whether the cluster serves clients. A closed one responds with an error that is retried, whoever asks.
    async fn is_open(&self) -> bool {
        let request = RangeRequest { key: "standby".into(), count_only: true, ..RangeRequest::default() };
        let read = self.target.client.call_with_retry(async |session| {
            KvClient::new(session.channel.clone()).range(session.request(request.clone())).await
        });
        timeout(CALL_TIMEOUT, read).await.is_ok_and(|read| read.err().is_none_or(|why| why.is::<AuthDeniedError>()))
    }

    /// Lists the backups, and loads those that are new. Adds the time that it has spent on broken ones to `futile`.
    async fn round(&mut self, checkpoint: RestoreCheckpoint, futile: &mut Duration) -> Result<()> {
        let (target, source, listed_at) = (self.target, self.source, Instant::now());
        ensure!(!progress_of(&checkpoint).is_loaded, PROMOTING);
        target.recoveries.set(progress_of(&checkpoint).recoveries);
        // Before the listing, so that it has the backups which they name.
        let schedules = schedule::read(&source.destination, source.cluster).await?;
        let mut round = Round::begin(target, source, checkpoint, self.loaded_at.elapsed() >= LIST_ALL_AFTER).await?;
        round.find_secret().await?;
        if round.is_all_listed {
            self.loaded_at = Instant::now();
        }
        while let Some(step) = round.plan(i64::MAX).await? {
            let until = self.check_next_full(&mut round).await?;
            match step {
                Step::Reload(_) if self.gap_since.get_or_insert(listed_at).elapsed() < GAP_AFTER => return Ok(()),
                Step::Reload(_) | Step::Load(_) => self.is_announced = false,
                Step::Increments(_) => {}
            }
            let until = if matches!(step, Step::Increments(_)) { until } else { i64::MAX };
            let (before, begun) = (round.progress().revision, Instant::now());
            round.take(step, until).await?;
            match round.progress().revision > before {
                true => (self.gap_since, self.loaded_at) = (None, Instant::now()),
                false => *futile += begun.elapsed(),
            }
        }
        if round.progress().is_loaded {
            return Ok(());
        }
        if round.checkpoint.keys_differ && round.progress().recoveries > self.checked_recoveries {
            let (recoveries, begun) = (round.progress().recoveries, Instant::now());
            let checked = round.check_recovered_keys().await.inspect_err(|_| *futile += begun.elapsed());
            checked.context("cannot compare the recovered regions with the backups")?;
            self.checked_recoveries = recoveries;
            return Ok(());
        }
        if !round.needs_full {
            self.check_next_full(&mut round).await?;
            round.store_newest_metadata().await?;
        }
        if self.compacted_at.elapsed() >= COMPACT_EVERY && !target.needs_history.get() {
            target.compact().await?;
            self.compacted_at = Instant::now();
        }
        self.must_be_synced(&round).await?;
        self.gap_since = None;
        self.report_synced(&mut round, &schedules, listed_at).await
    }

    /// Starts the check of a full backup, complete or not, if the standby is at its revision. Returns the revision of the next one.
    async fn check_next_full(&mut self, round: &mut Round<'_>) -> Result<i64> {
        let (done, checked) = (round.progress(), self.reached.borrow().as_ref().map(|reached| reached.full));
        let is_full = |name: &BackupName| name.cluster == self.source.cluster && name.is_full();
        let full: Vec<BackupName> = round.found.names().into_iter().filter(is_full).collect();
        let here = full.iter().copied().rfind(|name| name.revision == done.revision && done.sent <= done.revision);
        if let Some(here) = here.filter(|here| checked != Some(*here) && !round.needs_full) {
            let history_id = round.history_id().await?;
            // This also lets the cluster read at that revision.
            self.target.compact().await?;
            self.target.needs_history.set(true);
            self.reached.send_replace(Some(Reached { full: here, recoveries: done.recoveries, history_id }));
        }
        let later = full.iter().map(|name| name.revision).filter(|at| *at > done.revision && *at >= done.sent);
        Ok(later.min().unwrap_or(i64::MAX))
    }

    /// Fails unless the standby has all backups of the listing.
    async fn must_be_synced(&self, round: &Round<'_>) -> Result<()> {
        let StandbySource { destination, cluster, is_chosen, .. } = self.source;
        if !is_chosen {
            round.must_be_latest_cluster(&destination.find_of_others(*cluster, round.newest()?.time).await?)?;
        }
        ensure!(!round.checkpoint.keys_differ, WrongKeys);
        let Some(why) = round.shortfall()? else { return Ok(()) };
        let advice = format!("{why}; unless files are still being replicated, run braid backup create --full");
        bail!(Shortfall(match round.progress().revision {
            0 => advice,
            revision => format!("{advice}, or promote the standby with --revision {revision}"),
        }))
    }

    async fn report_synced(&mut self, round: &mut Round<'_>, schedules: &Schedules, listed_at: Instant) -> Result<()> {
        let (done, newest, known) = (round.progress(), round.newest()?, round.checkpoint.standby.unwrap_or_default());
        // A backup that was catching up lacks writes from before its time.
        let is_current = round.manifest(newest).await?.is_some_and(|manifest| !manifest.is_partial);
        let (recovery_point, next_within) = plan::recovery_point(newest, is_current, schedules, &known);
        let last_full = round.finished().into_iter().filter(|name| name.is_full()).map(|name| name.time).max();
        let recovery_point = recovery_point.unwrap_or(known.reported_point.max(last_full.unwrap_or(0)));
        let backup_time = if is_current { newest.time } else { recovery_point.min(newest.time) };
        let synced = SyncedBackups {
            revision: done.revision,
            backup_time,
            age_ms: listed_at.elapsed().as_millis() as u64,
            recovery_point,
            next_within_ms: next_within.map(|(next, _)| next.as_millis() as u64),
            is_scheduled: next_within.is_some_and(|(_, command)| command == ScheduledCommand::Create),
        };
        report(self.target, done.recoveries, Finding::Synced(synced)).await?;
        self.lag.is_at(done.revision, recovery_point);
        if !std::mem::replace(&mut self.is_announced, true) {
            say(format_args!("standby is at revision {} of {}", done.revision, format_time(backup_time)));
        }
        Ok(())
    }
}
