//! Promotes a standby: loads the backups that it lacks, and ends its restore with the leases and users that it has stored. With
//! `--offline`, it reads no backup at all. It never reads older keys: the cluster finds those of leases.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_archive::manifest::Moment;
use braid_archive::name::{BackupName, format_time};
use braid_command::client::{AuthDeniedError, CommandClient, NoResponseError};
use braid_control::pb::{GetRestoreResponse, RestoreCheckpoint, RestoreEnd, RestorePart, RestoreProgress};
use braid_proto::text::counted;
use braid_world::backoff::Backoff;
use tokio::time::sleep;
use tonic::Code;

use super::history::OtherHistory;
use super::{READ_TIMEOUT, Round, Shortfall, StandbySource, WrongKeys, metadata, progress_of};
use crate::args::restore::RestoreArgs;
use crate::backup::destination::{Destination, is_timeout};
use crate::backup::point_in_time::{self, RestoredMetadata, UNKNOWN_TTL};
use crate::backup::{now, say, schedule, warn};
use crate::restore::load::{Ending, RestoreTarget};
use crate::restore::source::bumped;
use crate::restore::{RESTORED_ALREADY, marks_compacted, say_restored};

/// Attempts in all. If the source still runs, its backups are replaced while they are read, and `--follow` loads newer ones.
const ATTEMPTS: u32 = 5;
const BACKOFF: Backoff = Backoff::from_millis(100, 1_000);
const NOT_PROMOTED: &str = "the standby was not promoted";

/// Promotes the cluster, whose `last` restore is given. Returns false if it has never been a standby of these backups.
pub async fn run_if_standby(client: &Arc<CommandClient>, args: &RestoreArgs, last: GetRestoreResponse) -> Result<bool> {
    let checkpoint = last.checkpoint.unwrap_or_default();
    let cluster = checkpoint.standby.map_or(0, |standby| standby.source_cluster);
    if cluster == 0 || args.cluster.is_some_and(|chosen| chosen != cluster) {
        return Ok(false);
    }
    let (target, was_loaded) = (super::target(Arc::clone(client), cluster), progress_of(&checkpoint).is_loaded);
    let mut promotion =
        Promotion { target: &target, args, cluster, was_loaded, is_contended: false, is_refused: false };
    if !last.is_unfinished {
        return Ok(was_loaded && promotion.is_repeated(checkpoint).await?);
    }
    ensure!(
        args.full_bump() > 0 && marks_compacted(args),
        "a standby has no history, so it cannot be promoted with --bump-revision 0 or --mark-compacted=false"
    );
    for attempt in 1.. {
        let Err(why) = promotion.attempt().await else { break };
        if promotion.is_refused || is_timeout(&why) || is_final(&why) || attempt == ATTEMPTS {
            return Err(why.context(NOT_PROMOTED));
        }
        sleep(BACKOFF.after(attempt)).await;
    }
    Ok(true)
}

struct Promotion<'p> {
    target: &'p RestoreTarget,
    args: &'p RestoreArgs,
    cluster: u64,
    /// Whether an earlier command has ended the loading, so that the standby takes no later backup.
    was_loaded: bool,
    /// Whether `--follow` has loaded later changes before the cluster could be opened.
    is_contended: bool,
    /// Whether the cluster has refused to open for any other reason.
    is_refused: bool,
}

/// What a standby is opened with.
struct Opening {
    checkpoint: RestoreCheckpoint,
    /// The highest revision that clients are known to have seen.
    highest: i64,
    /// The leases, users and settings, with their time if it is known. `None`: the stored ones.
    others: Option<(RestoredMetadata, Option<i64>)>,
    warnings: Vec<String>,
}

impl Promotion<'_> {
    fn source(&self) -> Result<StandbySource> {
        let RestoreArgs { backup, cluster, accept_loss, .. } = self.args;
        let destination = Destination::open(backup, false)?.with_read_timeout(READ_TIMEOUT);
        Ok(StandbySource {
            destination,
            cluster: self.cluster,
            is_chosen: cluster.is_some(),
            accepted_loss: *accept_loss,
            is_promotion: true,
        })
    }

    /// The moment of `--revision`, without a time, or of `--at`, and a warning about it.
    async fn wanted(&self, source: &StandbySource) -> Result<(Option<Moment>, Option<String>)> {
        let Some(time) = self.args.at else {
            return Ok((self.args.revision.map(|revision| Moment { time: 0, revision, read_by: None }), None));
        };
        let (moment, doubt) = point_in_time::at(&source.destination, self.cluster, time).await?;
        Ok((Some(moment), doubt))
    }

    /// For a cluster that is promoted: whether the command names its source. Fails if it asks for another revision.
    async fn is_repeated(&self, checkpoint: RestoreCheckpoint) -> Result<bool> {
        let promoted = progress_of(&checkpoint).revision;
        let revision = if self.args.offline {
            self.args.revision.unwrap_or(promoted)
        } else {
            let source = self.source()?;
            let Ok(newest) = Round::begin(self.target, &source, checkpoint, false).await?.newest() else {
                return Ok(false);
            };
            self.wanted(&source).await?.0.map_or(newest.revision, |wanted| wanted.revision)
        };
        ensure!(
            revision == promoted,
            "this cluster was promoted at revision {promoted}, and is no longer a standby: revision {revision} can only \
             be restored into empty data directories"
        );
        say(RESTORED_ALREADY);
        Ok(true)
    }

    async fn attempt(&mut self) -> Result<()> {
        let checkpoint = super::checkpoint(self.target).await?.context("the cluster is no longer a standby")?;
        let Opening { mut checkpoint, highest, others, warnings } = match self.args.offline {
            true => self.as_stored(checkpoint)?,
            false => self.catch_up(checkpoint).await.map_err(offer_offline)?,
        };
        let done = progress_of(&checkpoint);
        if self.is_contended {
            // Not in the first attempt: if the promotion then fails, the standby takes no later backup.
            self.target
                .send(&mut 1, RestorePart::default(), RestoreProgress { is_loaded: true, ..done.clone() })
                .await?;
            checkpoint = super::checkpoint(self.target).await?.context("the cluster is no longer a standby")?;
        }
        let (bump, revision) = (self.args.full_bump(), done.revision);
        let bumped = bumped(highest.max(revision), bump)?;
        let end = RestoreEnd {
            revision: bumped,
            compacted: bumped,
            bump: bump.cast_signed(),
            keep_leases: self.args.keep_leases,
        };
        let (mut ending, time) = match &others {
            Some((others, time)) => {
                self.target.use_secret(&others.standby_secret);
                (Ending::of_content(others.content(), end), *time)
            }
            None => {
                let stored_metadata = checkpoint.metadata.as_ref().map(|stored| stored.digest.clone());
                (Ending { stored_metadata, end, ..Ending::default() }, metadata::exact(&checkpoint).map(|it| it.time))
            }
        };
        ending.accepts_wrong_keys = self.args.accept_wrong_keys;
        ending.has_explicit_bump = self.args.bump_revision.is_some();
        let of = time.map_or_else(String::new, |time| format!(" of {}", format_time(time)));
        say(format_args!("promoting the standby at revision {revision}{of}"));
        let finished = self.target.finish(&ending, &done).await;
        let is_overtaken = matches!(&finished, Ok(Err(status)) if status.code() == Code::OutOfRange);
        (self.is_contended, self.is_refused) = (self.is_contended || is_overtaken, !is_overtaken);
        let restored = finished?.map_err(|status| anyhow!("{}", status.message()))?;
        warnings.into_iter().chain(others.into_iter().flat_map(|(others, _)| others.doubts(&[]))).for_each(warn);
        if restored.leases_without_ttl > 0 {
            let leases = counted(restored.leases_without_ttl, "lease", "leases");
            warn(format_args!(
                "{leases} with keys ended before a backup recorded their TTL: they get {UNKNOWN_TTL} seconds"
            ));
        }
        let mut keys = counted(done.keys.unwrap_or_default(), "key", "keys");
        if self.args.accept_wrong_keys {
            warn("keys may be missing or outdated, and deleted ones may be back: check them before clients connect");
            keys = format!("what the standby has of {keys}");
        }
        say_restored((keys, "backup", revision), &ending, &restored);
        Ok(())
    }

    fn must_accept_keys(&self, checkpoint: &RestoreCheckpoint) -> Result<(), WrongKeys> {
        if checkpoint.keys_differ && !self.args.accept_wrong_keys { Err(WrongKeys) } else { Ok(()) }
    }

    /// For `--offline`.
    fn as_stored(&self, checkpoint: RestoreCheckpoint) -> Result<Opening> {
        self.must_accept_keys(&checkpoint)?;
        let RestoreProgress { revision, sent, .. } = progress_of(&checkpoint);
        ensure!(
            revision > 0 && sent <= revision,
            "it has only some of the changes up to revision {sent}, and needs its backups for the rest"
        );
        let stored = checkpoint.metadata.as_ref().context(
            "it has not stored leases and users: that takes a run of braid restore --follow while the backups can be read",
        )?;
        match self.args.revision {
            Some(wanted) if wanted != revision => {
                bail!("it has revision {revision}, and --offline cannot take it to revision {wanted}")
            }
            // A checkpoint that 0.6.0 has advanced is newer than its leases and users.
            None if stored.revision != revision => bail!(
                "its keys have revision {revision}, but its leases and users are those of revision {}, so deleted users \
                 would return, and authentication may be off; to promote it with those, specify --revision {revision}",
                stored.revision
            ),
            None if checkpoint.lacks_backup => bail!(
                "it has seen a later backup that it could not load, which may have deleted users or turned authentication \
                 on; to promote it with the keys and users that it has, specify --revision {revision}"
            ),
            _ => {}
        }
        let mut warnings = Vec::new();
        if metadata::exact(&checkpoint).is_none() {
            warnings.push(format!(
                "leases, users, roles and settings are not exactly those of revision {revision}: check them before \
                 clients connect"
            ));
        }
        let complete_until = checkpoint.standby.map_or(0, |standby| standby.recovery_point);
        if complete_until > 0 {
            let (time, age) = (format_time(complete_until), (now() - complete_until).max(0));
            say(format_args!("the standby has all writes until {time}, {age} s ago; later ones may be lost"));
        }
        if !checkpoint.problem.is_empty() {
            say(format_args!("braid restore --follow has last reported: {}", checkpoint.problem));
        }
        Ok(Opening { checkpoint, highest: revision, others: None, warnings })
    }

    /// Loads what is missing up to the wanted revision, or the newest one.
    async fn catch_up(&self, checkpoint: RestoreCheckpoint) -> Result<Opening> {
        let source = self.source()?;
        let (wanted, doubt) = self.wanted(&source).await?;
        let until = wanted.map_or(i64::MAX, |wanted| wanted.revision);
        let schedules = schedule::read(&source.destination, self.cluster).await?;
        let mut round = Round::begin(self.target, &source, checkpoint, false).await?;
        let others = source.destination.find_of_others(self.cluster, round.newest()?.time).await?;
        round.must_be_latest_cluster(&others).map_err(|why| Shortfall(why.to_string()))?;
        round.find_secret().await?;
        if !self.args.accept_wrong_keys
            && let Err(why) = round.check_recovered_keys().await
        {
            warn(format_args!("cannot compare the recovered regions with the backups: {why:#}"));
        }
        self.must_accept_keys(&round.checkpoint)?;
        loop {
            if let Some(step) = round.plan(until).await? {
                round.take(step, until).await?;
            } else if !round.is_all_listed && round.progress().revision < round.newest()?.revision.min(until) {
                // A backup from a machine with a wrong clock may close the gap.
                round.list_all().await?;
            } else {
                break;
            }
        }
        // With `--revision`, the standby keeps its own keys and users, whatever has become of the source.
        if round.find_difference().await?.is_none() {
            round.store_newest_metadata().await?;
        }
        if let Some(why) = self.shortfall(&round, wanted)? {
            bail!(Shortfall(why));
        }
        let (revision, newest) = (round.progress().revision, round.newest()?);
        let mut warnings: Vec<String> = doubt.into_iter().collect();
        let skipped =
            round.broken.iter().filter(|(name, _)| name.revision == revision && !round.has_metadata_of(**name));
        warnings.extend(skipped.map(|(name, why)| format!("ignored {}: {why}", round.shown(*name))));
        if wanted.is_none() {
            let partial = round.manifest(newest).await?.filter(|manifest| manifest.is_partial);
            warnings.extend(partial.map(|manifest| {
                let newest = manifest.cluster_revision();
                format!("the last backup was still catching up: the source was at revision {newest} by then")
            }));
            let missing = schedules.iter().filter(|it| (it.revision, it.backup_time) > newest.end().order());
            warnings.extend(missing.map(|schedule| schedule.revision).max().map(|announced| {
                format!("the source has written a later backup, up to revision {announced}, which has not arrived here")
            }));
        }
        let announced = schedules.iter().map(|schedule| schedule.revision);
        let listed = round.found.names().into_iter().chain(others).map(|name| name.revision);
        let highest = listed.chain(announced).max().unwrap_or_default();
        let others = match metadata::exact(&round.checkpoint) {
            Some(_) if self.args.at.is_none() => None,
            _ => Some(self.find_metadata(&round, wanted).await?),
        };
        Ok(Opening { checkpoint: round.checkpoint, highest, others, warnings })
    }

    /// Why the standby is not where the user wants it, and what to do.
    fn shortfall(&self, round: &Round<'_>, wanted: Option<Moment>) -> Result<Option<String>> {
        let (RestoreProgress { revision, sent, is_loaded, .. }, newest) = (round.progress(), round.newest()?);
        if let Some(Moment { revision: until, .. }) = wanted {
            return Ok(if sent > until {
                Some(format!("it has changes up to revision {sent}, and cannot go back to {until}"))
            } else {
                (revision < until).then(|| format!("no backup leads from its revision {revision} to {until}"))
            });
        }
        let has_newest = match round.checkpoint.metadata {
            Some(_) => round.has_metadata_of(newest),
            None => newest.revision <= revision,
        };
        let why = match is_loaded {
            true => (self.was_loaded && !has_newest).then(|| {
                format!("an interrupted promotion has ended the loading, so it cannot load {}", round.shown(newest))
            }),
            false => round.shortfall()?,
        };
        // An older state may not be what the user wants.
        Ok(why.map(|why| match revision > 0 && sent <= revision {
            true => format!("{why}; to promote it with what it has, specify --revision {revision}"),
            false => why,
        }))
    }

    /// The leases, users and settings at the standby's revision by the backups around it, and their time.
    async fn find_metadata(
        &self,
        round: &Round<'_>,
        wanted: Option<Moment>,
    ) -> Result<(RestoredMetadata, Option<i64>)> {
        let revision = round.progress().revision;
        let distance = |name: &BackupName| (name.revision.abs_diff(revision), -name.time);
        let last = round.finished().into_iter().min_by_key(distance).context("its backups were deleted")?;
        let time = match wanted {
            Some(wanted) => self.args.at.map(|_| wanted.time),
            None => (last.revision == revision).then_some(last.time),
        };
        Ok((RestoredMetadata::find(&round.source.destination, last, revision, time).await?, time))
    }
}

/// Whether every further attempt would fail in the same way.
fn is_final(why: &anyhow::Error) -> bool {
    why.is::<OtherHistory>() || why.is::<WrongKeys>() || why.is::<NoResponseError>() || why.is::<AuthDeniedError>()
}

/// Names `--offline`, unless the error has other advice or is not about the backups.
fn offer_offline(why: anyhow::Error) -> anyhow::Error {
    if why.is::<Shortfall>() || is_final(&why) {
        return why;
    }
    why.context("it cannot load the last backups; --offline promotes it with what it has")
}
