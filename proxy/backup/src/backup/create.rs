//! `braid backup create`: makes sure that everything up to the time of the call can be restored.
//!
//! 1. Back up the changes since the newest backup, if the cluster still has them and the history that they follow. If there are none, back
//!    up users, roles and settings if those have changed.
//! 2. Otherwise back up everything. If another run is already doing that, wait for it and start again at 1. If such a run was interrupted,
//!    continue its backup. Then do 1 once more, unless the full backup is newer than the call.
//!
//! `--full` builds on nothing, not even on an interrupted backup: it is the remedy for a cluster that has lost writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use braid_archive::chain::BackupChain;
use braid_archive::manifest::Manifest;
use braid_archive::name::{BackupName, format_time};
use braid_command::client::CommandClient;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::text::counted;
use braid_world::rate_limiter::ByteRateLimiter;
use bytes::Bytes;

use super::destination::{Destination, FileSizes};
use super::full::{self, FullBackupContext};
use super::heartbeat::is_written;
use super::history_hold::{self, HistoryHoldGuard};
use super::incremental::{self, HistoryGap, IncrementOutcome};
use super::injected_bugs::sabotage;
use super::metadata::StoredMetadata;
use super::{complete_chain, report, say, size};
use crate::args::backup::ConnectionArgs;

pub async fn run(
    args: &ConnectionArgs,
    dest: &str,
    full: bool,
    with_hash: bool,
    next_within: Option<Duration>,
    rate: Option<u64>,
) -> Result<()> {
    let (client, name) = (Arc::new(args.client()?), report::created(dest));
    // First of all, so that the cluster also misses backups that fail from the start.
    if let Some(next) = next_within
        && let Err(error) = report::announce(&client, &name, next).await
    {
        tracing::debug!(%error, "cannot announce the backup to the cluster");
    }
    let (work, begun) = (begin(client, dest, rate)?, super::now());
    let made = make(&work, full, with_hash).await;
    work.destination.clean_up().await;
    let CreateOutcome { last, is_new } = made?;
    if !is_new {
        say(format_args!("nothing has changed since {}, at revision {}", format_time(last.time), last.revision));
    }
    if let Some(next) = next_within
        && let Err(error) = report::is_at(&work.client, &name, begun, next).await
    {
        say(format_args!(
            "the backup is complete, but braid admin health may report it as late, because no server could be notified: {error:#}"
        ));
    }
    Ok(())
}

/// Prepares what commands that read a cluster need.
pub fn begin(client: Arc<CommandClient>, dest: &str, rate: Option<u64>) -> Result<Arc<FullBackupContext>> {
    Ok(Arc::new(FullBackupContext {
        client,
        destination: Destination::open(dest, true)?,
        pace: ByteRateLimiter::new(rate.unwrap_or(0)),
    }))
}

pub struct CreateOutcome {
    /// The newest backup.
    pub last: BackupName,
    /// Whether this run has made a backup.
    pub is_new: bool,
}

/// Makes the missing backups, and prints a line about each.
pub async fn make(work: &Arc<FullBackupContext>, full: bool, with_hash: bool) -> Result<CreateOutcome> {
    let mut held = Vec::new();
    let outcome = make_missing(work, full, with_hash, &mut held).await?;
    // Only now, because the changes after a resumed backup need its history too.
    for revision in held {
        history_hold::release(&work.client, revision).await;
    }
    Ok(outcome)
}

/// Adds the revisions of new full backups to `held`.
async fn make_missing(
    work: &Arc<FullBackupContext>,
    mut full: bool,
    with_hash: bool,
    held: &mut Vec<i64>,
) -> Result<CreateOutcome> {
    let now = keep_history(work, full).await?.said.clone();
    let cluster = now.cluster_id;
    let (mut is_new, mut told) = (false, BTreeSet::new());
    // The full backup that this run has made from its start.
    let mut fresh = None;
    loop {
        let choice = complete_chain::chain(&work.destination, cluster, BackupChain::to_newest).await?;
        for (name, why) in choice.broken.into_iter().filter(|(name, _)| told.insert(*name)) {
            say(format_args!("{} cannot be restored: {why}; continuing without it", work.destination.shown(name)));
        }
        let links = choice.chain.map_or_else(Vec::new, |chain| chain.links);
        let (newest, mut gap) = (links.last(), None);
        let last = newest.map(|(name, _)| *name);
        if let Some(last) = choice.newest.filter(|last| !is_new && last.revision > now.revision) {
            must_have_reached(work, last).await?;
        }
        if let Some(&(last, ref manifest)) = newest.filter(|_| !full) {
            if last.revision > now.revision || fresh == Some(last) {
                return Ok(CreateOutcome { last, is_new });
            }
            // A backup that this run has just made needs no comparison.
            let known = links.iter().rfind(|(name, _)| !name.is_without_keys()).filter(|_| !is_new);
            let made = match incremental::back_up_since(work, last, known).await? {
                IncrementOutcome::Made(name, manifest) => Ok(Some((name, manifest))),
                IncrementOutcome::NoKeys(reading) => {
                    match StoredMetadata::of(&work.destination, last, manifest, choice.newest).await? {
                        Some(mut stored) => Ok(stored.update(work, &reading).await?),
                        None => continue,
                    }
                }
                IncrementOutcome::Gap(found) => Err(found),
            };
            match made {
                Ok(Some((last, manifest))) => {
                    say(line(work, last, &manifest));
                    is_new = true;
                    // The limit ends this run even if clients write faster than it reads.
                    if last.revision < now.revision {
                        continue;
                    }
                    return Ok(CreateOutcome { last, is_new });
                }
                Ok(None) => return Ok(CreateOutcome { last, is_new }),
                Err(found) => gap = Some(found),
            }
        }
        let starts_anew = full;
        sabotage!(FullContinues, let starts_anew = false);
        let unfinished = match unfinished(work, cluster, last).await? {
            _ if starts_anew => None,
            Some((name, files)) if is_written(&work.destination, name, &files).await? => {
                if told.insert(name) {
                    say(format_args!("another run is writing {}: waiting for it", work.destination.shown(name)));
                }
                continue;
            }
            // Its parts may be from the other history.
            _ if gap == Some(HistoryGap::OtherHistory) => None,
            unfinished => unfinished.filter(|(name, _)| name.revision <= now.revision),
        };
        if let Some((gap, last)) = gap.zip(last) {
            say(full_backup_reason(gap, last.revision));
        }
        let interrupted = unfinished.as_ref().map(|(name, _)| *name);
        let (name, manifest) = full::make(work, cluster, choice.newest, unfinished, with_hash).await?;
        held.push(name.revision);
        fresh = Some(name).filter(|name| Some(*name) != interrupted);
        say(line(work, name, &manifest));
        (is_new, full) = (true, false);
    }
}

/// Explains why a full backup follows the one that ends at `revision`.
fn full_backup_reason(gap: HistoryGap, revision: i64) -> String {
    match gap {
        HistoryGap::Compacted => format!(
            "some changes after revision {revision} have been compacted, so everything is backed up; to avoid this, make \
             backups more often or set a longer --auto-compaction-retention"
        ),
        HistoryGap::TooLarge => format!(
            "a revision since {revision} has too many changes for the server's memory, so everything is backed up; to \
             avoid this, delete fewer keys at once or raise --request-memory-bytes"
        ),
        HistoryGap::OtherHistory => format!(
            "the cluster differs from the last backup at revision {revision}, so everything is backed up: it was \
             restored, or data was moved into it, after that backup"
        ),
    }
}

/// Asks which cluster this is and for its newest revision, and has it keep its history from there on.
///
/// If there are only backups of other clusters, a cluster without keys is most likely the new one that they are to be restored into. So it
/// is rejected, unless `full` is given explicitly.
async fn keep_history(work: &FullBackupContext, full: bool) -> Result<HistoryHoldGuard> {
    let history = HistoryHoldGuard::keep(&work.client, 0).await?;
    if full {
        return Ok(history);
    }
    let cluster = history.said.cluster_id;
    let clusters: BTreeSet<u64> =
        work.destination.find().await?.finished().into_iter().map(|name| name.cluster).collect();
    if clusters.is_empty() || clusters.contains(&cluster) || has_keys(&work.client).await? {
        return Ok(history);
    }
    bail!(
        "this cluster ({cluster:016x}) is empty, and the backups here belong to another cluster: restore them first, \
         or use braid backup create --full to back up the empty cluster"
    )
}

/// Checks that the cluster has had the revision of `last`, which another run may have made a moment ago. A cluster that continues from an
/// older copy of its directories gives out revisions a second time, for other changes. They cannot follow those in the backups.
async fn must_have_reached(work: &FullBackupContext, last: BackupName) -> Result<()> {
    let newest = HistoryHoldGuard::keep(&work.client, 0).await?.said.revision;
    ensure!(
        newest >= last.revision,
        "the cluster is at revision {newest}, but the newest backup here has revision {}: the cluster was restored \
         from an older copy of its data directories. Keep these backups, and write new ones to another directory or \
         bucket",
        last.revision
    );
    Ok(())
}

/// Whether the cluster has any key. Its revision does not tell, because it skips some when placement's leader changes. Deleted keys do not
/// count.
async fn has_keys(client: &CommandClient) -> Result<bool> {
    let all = Bytes::from_static(&[0]);
    let all = RangeRequest { key: all.clone(), range_end: all, count_only: true, ..RangeRequest::default() };
    let counted = client.call_with_retry(async |session| {
        let mut kv = KvClient::new(session.channel.clone());
        Ok(kv.range(session.request(all.clone())).await?.into_inner().count)
    });
    Ok(counted.await? > 0)
}

/// The newest unfinished full backup that is not older than `last`.
async fn unfinished(
    work: &FullBackupContext,
    cluster: u64,
    last: Option<BackupName>,
) -> Result<Option<(BackupName, FileSizes)>> {
    let found = work.destination.find().await?;
    // One with a higher revision but an earlier time is of a history that the cluster has lost.
    let (revision, time) = last.map_or((0, 0), |last| (last.revision, last.time));
    let of_it =
        |name: &BackupName| name.cluster == cluster && name.is_full() && name.revision >= revision && name.time >= time;
    let unfinished = found.unfinished().into_iter().filter(of_it).max_by_key(|name| (name.revision, name.time));
    Ok(unfinished.map(|name| (name, found.files(name).clone())))
}

pub fn line(work: &FullBackupContext, name: BackupName, manifest: &Manifest) -> String {
    let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
    let what = match name.is_full() {
        true => "everything",
        false if name.is_without_keys() => "users, roles and settings",
        false => "changes since the last backup",
    };
    format!(
        "{}: {what}, up to revision {}: {} in {}",
        work.destination.shown(name),
        name.revision,
        counted(manifest.changes, "change", "changes"),
        size(bytes)
    )
}
