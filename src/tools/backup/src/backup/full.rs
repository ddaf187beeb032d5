//! A full backup: all versions of all keys at one revision, in parts, some of them in parallel.
//!
//! 1. Choose a revision, have the cluster keep its history, write leases, users, roles and settings, and record where the keys are
//!    divided (`begun`).
//! 2. Stream each region into a file in key order ([`super::part`]), and then record its details (`keys-07.done`).
//! 3. Combine the hashes of the parts, and write the manifest.
//!
//! Every file name contains the id of its run, so runs never overwrite or delete each other's files (`braid backup prune` deletes leftovers
//! after a day). If a run finds an unfinished backup that no other run is writing, and stores still hold its revision, it continues with
//! the missing parts.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_archive::manifest::{Manifest, Moment, Part, hex, is_hex};
use braid_archive::marks::Marks;
use braid_archive::name::BackupName;
use braid_archive::tail::Tail;
use braid_command::client::{CommandClient, EndpointSession};
use braid_command::progress;
use braid_common::range_hash::{RangeHash, never_zero};
use braid_world::rate_limiter::ByteRateLimiter;
use braid_world::world;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};

use super::activity::RunActivity;
use super::destination::{Destination, FileSizes};
use super::destination_hold::{self, DestinationHold, SourceHistory};
use super::heartbeat::BackupHeartbeat;
use super::history_hold::{HistoryHoldGuard, OtherCluster, must_be};
use super::metadata::{self, MetadataReading};
use super::part::{FinishedPart, HistoryDropped, PartCopier};
use crate::calls::{self, TASKS_PER_SERVER, affordable_tasks};

/// Records of finished parts that are read or deleted in parallel.
const RECORDS_AT_ONCE: usize = 16;
/// A backup of compacted history is resumed for this long. Otherwise a job that keeps failing would renew its hold for ever.
const RESUME_SECONDS_MAX: i64 = 86_400;
/// Prefixes of file names: files with keys; the file with leases, users, roles and settings; and the record of where the keys are divided.
/// The run's id follows, except in files from the first versions.
const KEYS: &str = "keys-";
pub const OTHERS: &str = "others";
const BEGUN: &str = "begun";
/// Suffix of the names of records about written parts.
const DONE: &str = ".done";

/// What a run needs to continue a backup.
#[derive(Serialize, Deserialize)]
struct ResumeState {
    /// The keys at which the data is divided, in hexadecimal.
    cuts: Vec<String>,
    /// The file with leases, users, roles and settings, and when they were read. Format 1 has another name for this field, so that no
    /// version resumes a backup of the other format.
    metadata: Option<(Part, Moment)>,
    /// The compacted revision at the start.
    #[serde(default)]
    compacted: i64,
    #[serde(default)]
    history_id: Option<String>,
    #[serde(default)]
    marks: Marks,
}

/// What a run needs.
pub struct FullBackupContext {
    pub client: Arc<CommandClient>,
    pub destination: Destination,
    pub hold: DestinationHold,
    pub activity: RunActivity,
    pace: ByteRateLimiter,
}

impl FullBackupContext {
    /// `rate` limits the bytes per second that are read. `hold_for` is how long the cluster holds history for the next run.
    pub fn new(
        client: Arc<CommandClient>,
        destination: Destination,
        rate: Option<u64>,
        hold_for: Option<Duration>,
    ) -> Arc<Self> {
        let hold = DestinationHold::start(Arc::clone(&client), destination.display_name(), hold_for);
        let (activity, pace) = (RunActivity::begin(), ByteRateLimiter::new(rate.unwrap_or(0)));
        Arc::new(Self { client, destination, hold, activity, pace })
    }

    /// Counts `bytes` from the cluster as progress, and waits until the rate allows more.
    pub async fn note_read(&self, bytes: usize) {
        self.activity.note_progress();
        self.pace.took(bytes).await;
    }

    /// Whether the cluster is known to have left the history in which `backup` was begun.
    async fn has_left(&self, then: &SourceHistory, backup: BackupName) -> Result<bool> {
        let (client, revision) = (&self.client, backup.revision);
        if client.call_with_retry(async |session| must_be(backup.cluster, &session).await).await? < revision {
            return Ok(true);
        }
        let now = client.call_with_retry(async |session| destination_hold::mark(&session, revision).await).await?;
        Ok(then.id.is_some() && then.id != now.id || then.marks.contradict(&now.marks, revision))
    }
}

/// A new id for a backup run.
pub fn new_run_id() -> String {
    format!("{:08x}", world::random_u64() as u32)
}

pub fn has_keys(part: &Part) -> bool {
    !part.name.starts_with(OTHERS)
}

/// The parts of a resumed backup are not of the cluster's history, for example because its data directories were rolled back.
#[derive(Debug, thiserror::Error)]
#[error("the backup's hash differs from the cluster's")]
struct HashMismatch;

/// The work to do.
struct FullBackupPlan {
    history: HistoryHoldGuard,
    name: BackupName,
    cuts: Vec<String>,
    metadata: (Part, Moment),
    compacted: i64,
    source: SourceHistory,
    /// Parts that exist already.
    done: Vec<FinishedPart>,
}

/// Makes a full backup of `cluster`, or completes `unfinished`, which no other run is writing. `newest` is the newest finished one.
pub async fn make(
    context: &Arc<FullBackupContext>,
    cluster: u64,
    newest: Option<BackupName>,
    unfinished: Option<(BackupName, FileSizes)>,
    with_hash: bool,
) -> Result<(BackupName, Manifest)> {
    let run = new_run_id();
    if let Some((name, files)) = unfinished {
        if let Some(plan) = resume(context, name, &files).await? {
            let sign = BackupHeartbeat::start(context, name, &run).await?;
            match complete(context, sign, plan, &run, with_hash).await {
                Err(error) if error.is::<HistoryDropped>() || error.is::<HashMismatch>() => {}
                made => return made,
            }
        }
        super::say(format_args!(
            "{} was interrupted and cannot be resumed: starting again; braid backup prune deletes it after a day",
            context.destination.shown(name)
        ));
    }
    let (sign, plan) = begin(context, cluster, newest, &run).await?;
    complete(context, sign, plan, &run, with_hash).await
}

async fn complete(
    context: &FullBackupContext,
    sign: BackupHeartbeat,
    plan: FullBackupPlan,
    run: &str,
    with_hash: bool,
) -> Result<(BackupName, Manifest)> {
    let name = plan.name;
    let manifest = write(context, plan, run, with_hash).await?;
    sign.end().await;
    // Credentials often lack the permission to delete, as a guard against ransomware.
    if let Err(error) = delete_notes(context, name, &manifest, run).await {
        super::warn(format_args!("{error:#}; the backup is complete, and braid backup prune deletes such files"));
    }
    Ok((name, manifest))
}

/// Deletes this run's records only, never files of other runs.
async fn delete_notes(context: &FullBackupContext, name: BackupName, manifest: &Manifest, run: &str) -> Result<()> {
    let is_note = |file: &String| file.contains(run) && manifest.files.iter().all(|part| part.name != *file);
    let notes: Vec<String> = context.destination.files(name).await?.into_keys().filter(is_note).collect();
    let deletes = stream::iter(&notes).map(|note| context.destination.delete(name, [note]));
    deletes.buffer_unordered(RECORDS_AT_ONCE).try_collect().await
}

async fn begin(
    context: &FullBackupContext,
    cluster: u64,
    newest: Option<BackupName>,
    run: &str,
) -> Result<(BackupHeartbeat, FullBackupPlan)> {
    let history = HistoryHoldGuard::keep(context, 0).await?;
    let said = &history.said;
    if said.cluster_id != cluster {
        return Err(OtherCluster { cluster, other: said.cluster_id }.into());
    }
    context.hold.begin_full(said.revision).await;
    let MetadataReading { moment, metadata: others, history: source } =
        metadata::read(context, cluster, said.revision).await?;
    let moment = newest.map_or(moment, |newest| moment.after(newest));
    let name = BackupName { cluster, revision: moment.revision, after: 0, time: moment.time };
    let cuts: Vec<String> = said.cuts.iter().map(|cut| hex(cut)).collect();
    let sign = BackupHeartbeat::start(context, name, run).await?;
    let others = (metadata::put(context, name, run, others).await?, moment);
    let compacted = said.compacted;
    let SourceHistory { id: history_id, marks } = source.clone();
    let begun = ResumeState { cuts, metadata: Some(others.clone()), compacted, history_id, marks };
    context.destination.put(name, &format!("{BEGUN}-{run}"), serde_json::to_vec(&begun)?).await?;
    let ResumeState { cuts, .. } = begun;
    Ok((sign, FullBackupPlan { history, name, cuts, metadata: others, compacted, source, done: Vec::new() }))
}

/// The rest of an interrupted backup. Only reading it shows whether the stores still have its revision.
async fn resume(context: &FullBackupContext, name: BackupName, files: &FileSizes) -> Result<Option<FullBackupPlan>> {
    let history = HistoryHoldGuard::keep(context, name.revision).await?;
    if history.said.compacted > name.revision && super::now() - name.time > RESUME_SECONDS_MAX {
        return Ok(None);
    }
    let Some(file) = files.keys().find(|file| file.starts_with(BEGUN)) else { return Ok(None) };
    let begun = match context.destination.get_if_exists(name, file).await {
        Ok(Some(begun)) => begun,
        Err(error) if !super::https::is_refused(&error) => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    let ResumeState { cuts, metadata, compacted, history_id, marks } = serde_json::from_slice(&begun).context(BEGUN)?;
    let source = SourceHistory { id: history_id, marks };
    if !cuts.iter().all(|cut| is_hex(cut)) || context.has_left(&source, name).await? {
        return Ok(None);
    }
    let is_there = |part: &Part| files.get(&part.name) == Some(&part.bytes);
    let Some(others) = metadata.filter(|(part, _)| is_there(part)) else { return Ok(None) };
    let records =
        files.keys().filter(|file| file.ends_with(DONE)).map(|file| context.destination.get_if_exists(name, file));
    let records: Vec<_> = stream::iter(records).buffered(RECORDS_AT_ONCE).try_collect().await?;
    // The part of a record that a crash has cut off, or that has another format, is copied again.
    let done = records.iter().flatten().filter_map(|record| serde_json::from_slice::<FinishedPart>(record).ok());
    let done: Vec<FinishedPart> = done.filter(|done| is_there(&done.part)).collect();
    super::say(format_args!("continuing {}, which has {} parts already", context.destination.shown(name), done.len()));
    context.hold.begin_full(name.revision).await;
    Ok(Some(FullBackupPlan { history, name, cuts, metadata: others, compacted, source, done }))
}

/// Writes the missing parts, and then the manifest.
async fn write(context: &FullBackupContext, plan: FullBackupPlan, run: &str, with_hash: bool) -> Result<Manifest> {
    let FullBackupPlan { history: _held, name, mut cuts, metadata: (others, moment), compacted, source, done } = plan;
    // A backup begun before 0.6.0 may have stored a cut at the first possible key. As the end of a part, that would mean no end.
    cuts.retain(|cut| cut != "00");
    // Several runs may have written the same part, or divided the keys differently.
    let mut done: HashMap<_, _> =
        done.into_iter().map(|done| ((done.part.from.clone(), done.part.to.clone()), done)).collect();
    let starts = [String::new()].into_iter().chain(cuts.clone());
    let (mut all, mut missing) = (Vec::new(), Vec::new());
    for (at, range) in starts.zip(cuts.into_iter().chain([String::new()])).enumerate() {
        match done.remove(&range) {
            Some(done) => all.push(done),
            None => missing.push(Part {
                name: format!("{KEYS}{at:02}-{run}"),
                from: range.0,
                to: range.1,
                ..Part::default()
            }),
        }
    }
    let reuses_parts = !all.is_empty();
    all.extend(copy_parts(context, name, compacted, missing).await?);
    all.sort_by(|one, other| one.part.from.cmp(&other.part.from));

    ensure!(
        !context.has_left(&source, name).await?,
        "the cluster was recovered or rolled back while {} was being written: run the command again",
        context.destination.shown(name)
    );
    let compacted = all.iter().map(|done| done.floor).fold(compacted, i64::max);
    let hash = all.iter().map(FinishedPart::hash).fold(RangeHash::default(), RangeHash::then).crc;
    if with_hash && reuses_parts {
        let _bar = progress::waiting("comparing the resumed backup with the cluster");
        let real = calls::hash(&context.client, name.revision, EndpointSession::request).await?;
        if real.is_some_and(|real| never_zero(real) != never_zero(hash)) {
            return Err(HashMismatch.into());
        }
    }
    let manifest = Manifest {
        revision: name.revision,
        compacted,
        changes: all.iter().filter_map(|done| done.part.by_key).map(|counts| counts.changes).sum(),
        hash: with_hash.then_some(hash),
        tail: Some(all.iter().map(|done| done.tail).fold(Tail::empty(compacted.max(1)), Tail::join)),
        history_id: source.id,
        marks: source.marks,
        moments: vec![moment],
        files: all.into_iter().map(|done| done.part).chain([others]).collect(),
        ..Manifest::default()
    };
    let manifest = manifest.made_at(name.time);
    context.destination.finish(name, &manifest).await?;
    Ok(manifest)
}

async fn copy_parts(
    context: &FullBackupContext,
    backup: BackupName,
    compacted: i64,
    parts: Vec<Part>,
) -> Result<Vec<FinishedPart>> {
    let (bar, read) = (progress::items("backing up regions", Some(parts.len() as u64)), Cell::new(0));
    let on_page = |bytes: usize| {
        read.set(read.get() + bytes as u64);
        let rate = read.get() as f64 / bar.elapsed().as_secs_f64().max(1.0);
        bar.set_message(format!("({} read, {}/s)", super::size(read.get()), super::size(rate as u64)));
    };
    let copier = PartCopier { context, backup, compacted, on_page: &on_page };
    let copy = async |(part, turn): (Part, usize)| {
        let done = copier.copy(part, turn).await?;
        context.destination.put(backup, &format!("{}{DONE}", done.part.name), serde_json::to_vec(&done)?).await?;
        bar.inc(1);
        anyhow::Ok(done)
    };
    let at_once = affordable_tasks().min(TASKS_PER_SERVER * context.client.endpoint_count());
    stream::iter(parts.into_iter().zip(1..)).map(copy).buffer_unordered(at_once).try_collect().await
}
