//! `braid backup create`: makes sure that everything up to the time of the call can be restored.
//!
//! 1. Back up the changes since the newest backup, if the cluster still has them and the history that they follow. If there are none, back
//!    up leases, users, roles and settings if those have changed.
//! 2. Otherwise back up everything. If another run is already doing that, wait for it and start again at 1. If such a run was interrupted,
//!    continue its backup. Then do 1 once more, unless the full backup is newer than the call.
//!
//! `--full` builds on nothing, not even on an interrupted backup: it is the remedy for a cluster that has lost writes. With
//! `--next-within`, it then continues the previous chain up to the new backup, so that no revision between the two is missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use braid_archive::chain::{BackupChain, TIME_TOLERANCE};
use braid_archive::manifest::Manifest;
use braid_archive::name::{BackupName, format_time};
use braid_command::client::CommandClient;
use braid_control::pb::BackupRun;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::text::counted;
use bytes::Bytes;

use super::complete_chain::{ChainChoice, CompleteChain, ManifestCache};
use super::destination::FileSizes;
use super::destination_check::open_for_writing;
use super::destination_hold::SourceHistory;
use super::full::{self, FullBackupContext};
use super::heartbeat::is_written;
use super::incremental::{self, HistoryGap, IncrementOutcome};
use super::injected_bugs::sabotage;
use super::metadata::{MetadataReading, StoredMetadata};
use super::schedule::{self, ScheduledCommand};
use super::{destination_hold, history_hold, report, say, size, warn};
use crate::args::backup::ConnectionArgs;

/// Backups that cannot be restored are named up to this number. A lost key makes all of them unreadable.
const NAMED_MAX: usize = 10;

pub async fn run(
    args: &ConnectionArgs,
    dest: &str,
    full: bool,
    with_hash: bool,
    next_within: Option<Duration>,
    rate: Option<u64>,
) -> Result<()> {
    let (client, name) = (Arc::new(args.client()?), report::name_of(dest));
    let place = report::created(&name);
    // First of all, so that the cluster also misses backups that fail from the start, and keeps the history for their successor.
    if let Some(next) = next_within {
        let announced = async {
            destination_hold::renew(&client, dest, &name, next).await?;
            report::announce(&client, &place, next).await
        };
        if let Err(error) = announced.await {
            tracing::debug!(%error, "cannot announce the backup to the cluster");
        }
    }
    // Rounded down, because only what has happened by now is sure to be saved.
    let begun = super::now() - 1;
    let made = async {
        let context = FullBackupContext::new(Arc::clone(&client), open_for_writing(dest).await?, rate, next_within);
        let made = make(&context, full, with_hash).await;
        context.destination.clean_up().await;
        made.map(|made| (context, made))
    };
    let (context, CreateOutcome { last, is_new, .. }) = match made.await {
        Ok(made) => made,
        Err(error) => {
            report::failure(&client, &name, false, &error).await;
            return Err(error);
        }
    };
    if !is_new {
        say(format_args!("nothing has changed since {}, at revision {}", format_time(last.time), last.revision));
    }
    let reported = async {
        if let Some(next) = next_within {
            if let Err(error) = schedule::write(&context.destination, ScheduledCommand::Create, last, begun, next).await
            {
                say(format_args!("the backup is complete, but a standby may report it as late: {error:#}"));
            }
            report::is_at(&client, &place, begun, next).await?;
        }
        let behind_ms = next_within.is_none().then(|| report::behind_ms(begun));
        let run = BackupRun { revision: last.revision, behind_ms, ..BackupRun::default() };
        destination_hold::end_run(&client, &name, run).await
    };
    if let Err(error) = reported.await {
        say(format_args!(
            "the backup is complete, but braid admin health may report it as late, because no server could be notified: {error:#}"
        ));
    }
    Ok(())
}

pub struct CreateOutcome {
    /// The newest backup.
    pub last: BackupName,
    /// Whether this run has made a backup.
    pub is_new: bool,
    /// The history of the chain to `last`.
    pub history: SourceHistory,
    /// The manifests of that chain.
    pub checked: ManifestCache,
}

type Link = (BackupName, Manifest);

/// Makes the missing backups, and prints a line about each.
pub async fn make(context: &Arc<FullBackupContext>, full: bool, with_hash: bool) -> Result<CreateOutcome> {
    let mut checked = ManifestCache::default();
    let (links, is_new) = make_missing(context, full, with_hash, &mut checked).await?;
    let (last, _) = *links.last().expect("a chain has a link");
    context.hold.save(last_with_keys(&links).map_or(last.revision, |(_, manifest)| manifest.needed_from())).await;
    Ok(CreateOutcome { last, is_new, history: history_of(&links), checked })
}

/// Returns the newest chain, and whether this run has added to it.
async fn make_missing(
    context: &Arc<FullBackupContext>,
    mut full: bool,
    with_hash: bool,
    checked: &mut ManifestCache,
) -> Result<(Vec<Link>, bool)> {
    let now = history_hold::status(&context.client).await?;
    let cluster = now.cluster_id;
    let (mut is_new, mut is_first, mut told) = (false, true, BTreeSet::new());
    // The full backup that this run has made from its start.
    let mut fresh = None;
    loop {
        let choose = |names: &[BackupName]| if full { None } else { BackupChain::to_newest(names) };
        let ChainChoice { chain, broken, newest } = checked.chain(&context.destination, cluster, choose).await?;
        name_broken(context, broken.into_iter().filter(|(name, _)| told.insert(*name)).collect());
        if std::mem::take(&mut is_first) {
            match newest {
                None if !full => must_not_replace_another(context, cluster).await?,
                None => {}
                Some(newest) => warn_of_clock(context, newest),
            }
        }
        if let Some(last) = newest.filter(|last| !is_new && last.revision > now.revision) {
            must_have_reached(context, last).await?;
        }
        let (mut links, mut gap) = (chain.map_or_else(Vec::new, |chain| chain.links), None);
        if let Some(&(last, ref manifest)) = links.last() {
            if last.revision > now.revision || fresh == Some(last) {
                return Ok((links, is_new));
            }
            let manifest = manifest.clone();
            // A backup that this run has just made needs no comparison.
            let is_compared = !is_new;
            match add_changes(context, &mut links, now.revision, is_compared).await? {
                ChainOutcome::Extended => return Ok((links, true)),
                ChainOutcome::NoKeys(reading) => {
                    let Some(mut stored) = StoredMetadata::of(&context.destination, last, &manifest, newest).await?
                    else {
                        continue;
                    };
                    if let Some((name, manifest)) = stored.update(context, &reading, true).await? {
                        say(line(context, name, &manifest));
                        links.push((name, manifest));
                        is_new = true;
                    }
                    return Ok((links, is_new));
                }
                ChainOutcome::Gap(found) => gap = Some(found),
            }
        }
        let last = links.last().map(|(name, _)| *name);
        let starts_anew = full;
        sabotage!(FullContinues, let starts_anew = false);
        let unfinished = match if starts_anew { None } else { unfinished(context, cluster, last).await? } {
            Some((name, files)) if is_written(&context.destination, name, &files).await? => {
                if told.insert(name) {
                    say(format_args!("another run is writing {}: waiting for it", context.destination.shown(name)));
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
        let (name, manifest) = full::make(context, cluster, newest, unfinished, with_hash).await?;
        fresh = Some(name).filter(|name| Some(*name) != interrupted);
        say(line(context, name, &manifest));
        if full
            && context.hold.is_lasting()
            && let Err(error) = continue_previous_chain(context, name).await
        {
            warn(format_args!("revisions just before this backup may not be restorable: {error:#}"));
        }
        (is_new, full) = (true, false);
    }
}

/// The result of [`add_changes`].
enum ChainOutcome {
    Extended,
    /// No key has changed, and this is what the cluster has besides keys.
    NoKeys(Box<MetadataReading>),
    Gap(HistoryGap),
}

/// Adds backups to `links` until they have the revision `until`. That limit ends a run even if clients write faster than it reads.
async fn add_changes(
    context: &FullBackupContext,
    links: &mut Vec<Link>,
    until: i64,
    is_compared: bool,
) -> Result<ChainOutcome> {
    let known_links = links.len();
    loop {
        let (last, _) = *links.last().expect("a chain has a link");
        let known = last_with_keys(links).filter(|_| is_compared && links.len() == known_links);
        match incremental::back_up_since(context, last, history_of(links), known).await? {
            IncrementOutcome::Made(name, manifest) => {
                say(line(context, name, &manifest));
                context.hold.note_saved(manifest.needed_from());
                links.push((name, manifest));
                if name.revision >= until {
                    return Ok(ChainOutcome::Extended);
                }
            }
            IncrementOutcome::NoKeys(_) if links.len() > known_links => return Ok(ChainOutcome::Extended),
            IncrementOutcome::NoKeys(reading) => return Ok(ChainOutcome::NoKeys(Box::new(reading))),
            IncrementOutcome::Gap(gap) => return Ok(ChainOutcome::Gap(gap)),
        }
    }
}

/// Backs up the changes between the chain before `full` and that backup, if the cluster has them. `full` lacks those that were compacted.
async fn continue_previous_chain(context: &FullBackupContext, full: BackupName) -> Result<()> {
    let choose = |names: &[BackupName]| {
        let is_before = |name: &BackupName| *name != full && name.after < full.revision;
        BackupChain::to_newest(&names.iter().copied().filter(is_before).collect::<Vec<_>>())
    };
    let choice = ManifestCache::default().chain(&context.destination, full.cluster, choose).await?;
    if let Some(CompleteChain { mut links, .. }) = choice.chain.filter(|chain| chain.revision < full.revision) {
        add_changes(context, &mut links, full.revision, true).await?;
    }
    Ok(())
}

fn last_with_keys(links: &[Link]) -> Option<&Link> {
    links.iter().rfind(|(name, _)| !name.is_without_keys())
}

/// The newest id in a chain, and the marks of its last backup. Backups written before 0.6.0 have neither.
fn history_of(links: &[Link]) -> SourceHistory {
    SourceHistory {
        id: links.iter().rev().find_map(|(_, manifest)| manifest.history_id.clone()),
        marks: links.last().map(|(_, manifest)| manifest.marks.clone()).unwrap_or_default(),
    }
}

fn name_broken(context: &FullBackupContext, broken: Vec<(BackupName, String)>) {
    for (name, why) in broken.iter().take(NAMED_MAX) {
        say(format_args!("{} cannot be restored: {why}; continuing without it", context.destination.shown(*name)));
    }
    if broken.len() > NAMED_MAX {
        say(format_args!("neither can {} more; see braid backup list", broken.len() - NAMED_MAX));
    }
}

/// Does not correct the time, because one time from the future would then be passed on to all later backups.
fn warn_of_clock(context: &FullBackupContext, newest: BackupName) {
    let now = super::now();
    if newest.time > now + TIME_TOLERANCE {
        warn(format_args!(
            "this machine's clock says {}, which is before the time of {}: one of the two clocks is wrong, so braid \
             restore --at cannot use backups made until that time",
            format_time(now),
            context.destination.shown(newest)
        ));
    }
}

/// Explains why a full backup follows the one that ends at `revision`.
fn full_backup_reason(gap: HistoryGap, revision: i64) -> String {
    match gap {
        HistoryGap::Compacted => format!(
            "some changes after revision {revision} have been compacted, so everything is backed up; to avoid this, make \
             backups with --next-within, and leave the stores enough free space for the history in between"
        ),
        HistoryGap::TooLarge => format!(
            "a revision since {revision} has too many changes for the server's memory, so everything is backed up; to \
             avoid this, delete fewer keys at once or raise --request-memory-bytes"
        ),
        HistoryGap::OtherHistory => format!(
            "the cluster differs from the last backup at revision {revision}, so everything is backed up: it was \
             restored, or data was moved into it, after that backup"
        ),
        HistoryGap::OtherHistoryId => format!(
            "the cluster was recovered or restored after the last backup at revision {revision}, so everything is \
             backed up"
        ),
    }
}

/// Fails if there are only backups of other clusters, and `cluster` has no keys: it is most likely the new one that they are to be restored
/// into.
async fn must_not_replace_another(context: &FullBackupContext, cluster: u64) -> Result<()> {
    let clusters: BTreeSet<u64> =
        context.destination.find().await?.finished().into_iter().map(|name| name.cluster).collect();
    if clusters.is_empty() || clusters.contains(&cluster) || has_keys(&context.client).await? {
        return Ok(());
    }
    bail!(
        "this cluster ({cluster:016x}) is empty, and the backups here belong to another cluster: restore them first, \
         or use braid backup create --full to back up the empty cluster"
    )
}

/// Checks that the cluster has had the revision of `last`, which another run may have made a moment ago. A cluster that continues from an
/// older copy of its directories gives out revisions a second time, for other changes. They cannot follow those in the backups.
async fn must_have_reached(context: &FullBackupContext, last: BackupName) -> Result<()> {
    let newest = history_hold::status(&context.client).await?.newest;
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
    context: &FullBackupContext,
    cluster: u64,
    last: Option<BackupName>,
) -> Result<Option<(BackupName, FileSizes)>> {
    let found = context.destination.find().await?;
    // One with a higher revision but an earlier time is of a history that the cluster has lost.
    let (revision, time) = last.map_or((0, 0), |last| (last.revision, last.time));
    let of_it =
        |name: &BackupName| name.cluster == cluster && name.is_full() && name.revision >= revision && name.time >= time;
    let unfinished = found.unfinished().into_iter().filter(of_it).max_by_key(|name| (name.revision, name.time));
    Ok(unfinished.map(|name| (name, found.files(name).clone())))
}

pub fn line(context: &FullBackupContext, name: BackupName, manifest: &Manifest) -> String {
    let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
    let what = match name.is_full() {
        true => "everything",
        false if name.is_without_keys() => "leases, users, roles and settings",
        false => "changes since the last backup",
    };
    format!(
        "{}: {what}, up to revision {}: {} in {}",
        context.destination.shown(name),
        name.revision,
        counted(manifest.changes, "change", "changes"),
        size(bytes)
    )
}
