//! `braid backup follow`: keeps one watch open, and makes a backup of its changes every few seconds.
//!
//! A new backup every five seconds would add up to 17,000 a day. So one backup replaces some of the latest ones again and again, until it
//! has a certain size or age. It does not replace every single one, because buckets with versions keep what was deleted. The latest changes
//! are always written by themselves first, so they are safe even if there is no room for the backup that joins them with others.
//!
//! The cluster holds the history after the last saved revision ([`destination_hold`]). So the watch can start after the full backup, and
//! need not be read while the destination fails. A watch that has fallen behind is saved at the same interval, as far as it has come.
//!
//! Changes are worth nothing without the backups before them. So [`ChainCheck`] checks those, and they are made again if some are gone.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_archive::manifest::Manifest;
use braid_archive::name::{BackupName, format_time};
use braid_command::client::VersionError;
use braid_command::progress;
use braid_command::stop::StopSignal;
use braid_proto::url::Url;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::backlog::Backlog;
use super::chain_check::{CHECK_EVERY, ChainCheck};
use super::create::{self, CreateOutcome, line};
use super::destination::WriteOnly;
use super::destination_check::open_for_writing;
use super::destination_hold::{self, DEFAULT_TTL};
use super::full::FullBackupContext;
use super::history_hold::{self, OtherCluster};
use super::incremental::{ChangeCollector, HistoryGap, SpoolError};
use super::metadata::StoredMetadata;
use super::schedule::{self, ScheduledCommand};
use super::{https, report, say, warn_of_variables};
use crate::ProgramHooks;
use crate::args::backup::ConnectionArgs;
use crate::lag_metrics::LagMetrics;

/// A backup that is larger than this does not grow any further, because all of it is written again each time.
const FILE_BYTES: u64 = 8 << 20;
/// Nor does one that is older than this.
const FILE_LASTS: Duration = Duration::from_secs(600);
/// Nor does one that starts with more than this: joining it with a few others is not worth compressing and writing them twice.
const FIRST_PART_BYTES: u64 = FILE_BYTES / 4;
/// How long a round waits for the watch to reach the end of its interval. After that, it saves what it has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// If there are more parts, one backup replaces them.
const PARTS_MAX: usize = 12;
/// When stopping, how long to wait for the cluster to send the last changes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// When stopping, the pause before each attempt to replace a missing backup of users.
const REWRITE_PAUSES: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// Time limit for reporting progress to the cluster, or in the schedule file. The next report comes soon.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two writes of the schedule file, which bounds the lag that the standby of an idle cluster shows. A bucket with versions
/// keeps each of them.
const SCHEDULE_EVERY: Duration = Duration::from_secs(15);
/// What a failed check means.
const UNLINKED: &str = "the latest changes cannot be restored, because a backup before them is missing or incomplete";
/// What [`HistoryGap::Compacted`] means.
pub const OVERTAKEN: &str = "the watch revision has been compacted";

#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowOutcome {
    Stopped,
    Gap(HistoryGap),
    /// See [`UNLINKED`].
    Unlinked,
}

/// Runs until it is stopped.
pub async fn run(
    program: &dyn ProgramHooks,
    args: &ConnectionArgs,
    dest: &str,
    every: Duration,
    rate: Option<u64>,
    pages: &[Url],
) -> Result<()> {
    warn_of_variables(&["every", "rate", "listen-metrics-urls"]);
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    let behind = LagMetrics::begin();
    behind.serve_metrics(program, "backup", pages, &stop).await?;
    let (client, name) = (Arc::new(args.client()?), report::name_of(dest));
    // First of all, so that the cluster also misses a backup that fails from the start, and keeps the history for the next attempt.
    await_report(async {
        destination_hold::renew(&client, dest, &name, DEFAULT_TTL).await?;
        report::announce(&client, &name, every).await
    })
    .await;
    let ended = async {
        let context =
            FullBackupContext::new(Arc::clone(&client), open_for_writing(dest).await?, rate, Some(DEFAULT_TTL));
        let ended = run_on(&context, dest, every, &behind, &stop).await;
        context.destination.clean_up().await;
        ended
    }
    .await;
    if let Err(error) = &ended {
        report::failure(&client, &name, true, error).await;
    }
    ended
}

/// Waits for a report to the cluster, but not for long.
async fn await_report(report: impl Future<Output = Result<()>>) {
    if !matches!(timeout(REPORT_TIMEOUT, report).await, Ok(Ok(()))) {
        tracing::debug!("cannot report the progress of the backup to the cluster");
    }
}

/// The same, with everything prepared.
pub async fn run_on(
    context: &Arc<FullBackupContext>,
    dest: &str,
    every: Duration,
    behind: &LagMetrics,
    stop: &StopSignal,
) -> Result<()> {
    let mut restart_reason = None;
    loop {
        let base = tokio::select! {
            base = create::make(context, false, true) => Some(base?),
            () = stop.requested() => None,
        };
        let Some(base) = base else {
            if let Some(reason) = restart_reason {
                bail!("{reason}: run braid backup create");
            }
            say("stopped before the first backup was complete; run braid backup create to complete it");
            return Ok(());
        };
        behind.is_at(base.last.revision, base.last.time);
        let reason = match follow(context, dest, base, every, behind, stop).await? {
            FollowOutcome::Stopped => return Ok(()),
            FollowOutcome::Gap(HistoryGap::Compacted) => OVERTAKEN,
            FollowOutcome::Gap(HistoryGap::TooLarge) => "a revision has too many changes for the server's memory",
            FollowOutcome::Gap(HistoryGap::OtherHistory) => "the cluster differs from the last backup",
            FollowOutcome::Gap(HistoryGap::OtherHistoryId) => "the cluster was recovered or restored",
            FollowOutcome::Unlinked => UNLINKED,
        };
        say(format_args!("{reason}: starting again"));
        restart_reason = Some(reason);
    }
}

/// What is backed up of the changes that are being followed.
struct BackupProgress {
    /// Backups that will be replaced by one. Each continues the one before.
    parts: Vec<(BackupName, Manifest)>,
    /// The newest backup, with its users.
    stored: StoredMetadata,
}

/// Backs up the changes after `base`, until stopped or until there is a gap.
async fn follow(
    context: &FullBackupContext,
    dest: &str,
    base: CreateOutcome,
    every: Duration,
    behind: &LagMetrics,
    stop: &StopSignal,
) -> Result<FollowOutcome> {
    let CreateOutcome { last, history, checked, .. } = base;
    let missing = history_hold::status(&context.client).await?.newest.abs_diff(last.revision);
    let bar = progress::items("following revisions", Some(missing));
    let mut changes = ChangeCollector::after(last.cluster, last.revision, history, bar.clone())?;
    let mut written = BackupProgress { parts: Vec::new(), stored: StoredMetadata::new(last, None) };
    let mut chain = ChainCheck::start(context.destination.clone(), last, checked);
    let [mut begun, mut next_check, mut next_schedule] = [Instant::now(); 3];
    let mut rewrite_pauses = REWRITE_PAUSES.into_iter();
    let (mut stopped, mut backlog, mut is_schedule_failing) = (None, Backlog::default(), false);
    loop {
        if Instant::now() >= next_check {
            match chain.check_recent(&mut written.stored).await {
                Ok(true) => next_check = Instant::now() + CHECK_EVERY,
                Ok(false) => return Ok(FollowOutcome::Unlinked),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => say(format_args!("{error:#}; trying again")),
            }
        }
        // Progress counts only while it is known to be restorable.
        let is_checked = Instant::now() < next_check;
        let then = Instant::now() + every;
        let (taken, is_last) = tokio::select! {
            taken = changes.take_until(context, then, Some(then + CATCH_UP_TIMEOUT)) => (taken, false),
            () = stop.requested() => {
                stopped.get_or_insert_with(Instant::now);
                let now = Instant::now();
                let last = timeout(DRAIN_TIMEOUT, changes.take_until(context, now, Some(now + DRAIN_TIMEOUT / 2))).await;
                (last.unwrap_or_else(|_| Err(anyhow!("the cluster does not report its latest changes"))), true)
            }
        };
        let is_behind = changes.is_at_limit();
        let bytes_max = if written.parts.is_empty() { FIRST_PART_BYTES } else { FILE_BYTES };
        // Only the last moment of a backup can be marked as lagging.
        let ends = is_last || is_behind || changes.bytes() > bytes_max || begun.elapsed() > FILE_LASTS;
        let put = match taken {
            Ok(None) => put(context, &mut changes, &mut written, is_last).await,
            Ok(Some(gap)) => return Ok(FollowOutcome::Gap(gap)),
            Err(error) => Err(error),
        };
        match put {
            Ok(()) => context.hold.note_saved(changes.needed_from()),
            Err(error) if is_last || is_final(&error) => return Err(error),
            // Clusters and buckets recover. Until then, the metric shows how far behind the backup is.
            Err(error) => {
                say(format_args!("{error:#}; trying again"));
                sleep_until(then).await;
                continue;
            }
        }
        let reached = changes.reading().and_then(|reading| backlog.on_saved(reading.moment, is_behind));
        if let Some(last) = reached.filter(|_| is_checked) {
            bar.unset_length();
            bar.set_message(format!("(saved revision {} of {})", last.revision, format_time(last.time)));
            behind.is_at(last.revision, last.time);
            await_report(report::is_at(&context.client, &context.hold.name, last.time, every)).await;
            if is_last || Instant::now() >= next_schedule {
                next_schedule = Instant::now() + SCHEDULE_EVERY;
                let newest = written.stored.newest;
                let put = schedule::write(&context.destination, ScheduledCommand::Follow, newest, last.time, every);
                let put =
                    timeout(REPORT_TIMEOUT, put).await.unwrap_or_else(|_| Err(anyhow!("{dest} does not respond")));
                let has_failed_before = std::mem::replace(&mut is_schedule_failing, put.is_err());
                if let (Err(error), false) = (put, has_failed_before) {
                    say(format_args!("{error:#}; until this succeeds, a standby may report the backups as late"));
                }
            }
        }
        let count = written.parts.len();
        let joined = match count > PARTS_MAX || ends && count > 1 {
            true => join(context, &mut changes, &mut written).await,
            false => Ok(()),
        };
        let is_joined = joined.is_ok();
        match joined {
            Ok(()) => {}
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => say(format_args!("{error:#}; the last {count} backups are left unmerged")),
        }
        // Parts that could not be joined are not tried again, because they can be restored as well.
        if ends || !is_joined {
            if let [(name, manifest)] = &written.parts[..] {
                say(line(context, *name, manifest));
            }
            if let Some((name, _)) = written.parts.last() {
                chain.settle(*name);
            }
            written.parts.clear();
            (changes, begun) = (changes.next()?, Instant::now());
        }
        if is_behind {
            ensure!(
                stopped.is_none_or(|stopped| stopped.elapsed() < DRAIN_TIMEOUT),
                "stopped while catching up, at revision {}: run braid backup create",
                changes.revision()
            );
        } else if is_last {
            let users = written.stored.users.clone();
            ensure!(chain.check_all(&mut written.stored).await?, "{UNLINKED}: run braid backup create");
            // A missing backup without keys breaks no chain. If it had the latest users, one more round writes them again.
            if written.stored.users == users {
                return Ok(FollowOutcome::Stopped);
            }
            let Some(pause) = rewrite_pauses.next() else {
                bail!(
                    "the latest backup of users in {dest} keeps being deleted or replaced: stop the process \
                     responsible, and run braid backup create"
                );
            };
            sleep(pause).await;
        }
    }
}

/// Whether it is of no use to try again. Only a new process gets new credentials from its environment.
fn is_final(error: &anyhow::Error) -> bool {
    error.is::<OtherCluster>()
        || error.is::<VersionError>()
        || error.is::<SpoolError>()
        || error.is::<WriteOnly>()
        || https::are_credentials_invalid(error)
}

/// Backs up what `written` lacks of `changes`. `is_last`: the command is stopping.
async fn put(
    context: &FullBackupContext,
    changes: &mut ChangeCollector,
    written: &mut BackupProgress,
    is_last: bool,
) -> Result<()> {
    if changes.revision() > written.stored.newest.revision {
        let part = changes.put_recent(context).await?;
        written.stored = StoredMetadata::new(part.0, changes.reading().map(|reading| &reading.metadata));
        written.parts.push(part);
    } else if let Some(reading) = changes.reading()
        && let Some((name, manifest)) = written.stored.update(context, reading, is_last).await?
    {
        say(line(context, name, &manifest));
    }
    Ok(())
}

/// Replaces the parts by one backup of all changes.
async fn join(context: &FullBackupContext, changes: &mut ChangeCollector, written: &mut BackupProgress) -> Result<()> {
    let whole = changes.put(context).await?;
    // The other run's backup lacks the moments of the parts.
    ensure!(
        context.destination.has(whole.0, &whole.1).await?,
        "another run has also written {}",
        context.destination.shown(whole.0)
    );
    written.stored.newest.time = written.stored.newest.time.max(whole.0.time);
    let joined = whole.0;
    for (name, manifest) in std::mem::replace(&mut written.parts, vec![whole]) {
        if let Err(error) = context.destination.take_back(name, &manifest).await {
            say(format_args!(
                "{error:#}; backups that {} replaces are left to braid backup prune",
                context.destination.shown(joined)
            ));
            break;
        }
    }
    Ok(())
}
