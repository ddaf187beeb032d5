//! The changes since a backup, read from a watch over all keys. They are in order, so every revision in between can be restored too.
//!
//! A watch can be asked how far it is, and answers with a revision up to which it has sent everything. At that point the file is a complete
//! backup, and can still grow afterwards. If the watch breaks, a new one starts at the last revision seen, and events that were received
//! before are skipped.
//!
//! A revision does not identify a history: a cluster that continues from an older copy of its folders assigns revisions a second time, and
//! a restore or a move can add keys below the newest revision. So the skipped events must be the same as before. If it is not known which
//! they were, the cluster's hash of its keys must be. That is the second choice, because it reads all data.

use std::fs::File;
use std::io::{self, BufWriter};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use braid_archive::block::{Seal, Writer, end_of};
use braid_archive::manifest::{Manifest, Part};
use braid_archive::name::Name;
use braid_archive::timeline::Timeline;
use braid_command::client::Session;
use braid_proto::etcd::mvccpb::{Event, KeyValue, event::EventType};
use braid_proto::pb::RestoredChange;
use braid_store_core::hash::never_zero;
use braid_world::durable::BulkWriter;
use prost::Message as _;
use thiserror::Error;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::full::{self, Work};
use super::history::{History, OtherCluster, cluster_at};
use super::others::{self, Reading};
use crate::calls::{WatchAll, cancelled, is_auth_failure};

/// Prefix of the names of files with changes.
const CHANGES: &str = "changes";

/// Time between two progress requests to the watch.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Changes on this machine's disk.
struct Log {
    /// The changes are those after this revision.
    after: i64,
    file: Arc<File>,
    writer: Writer<BufWriter<BulkWriter<Arc<File>>>>,
    count: u64,
    timeline: Timeline,
}

/// A watch and the changes received from it.
pub struct Changes {
    cluster: u64,
    /// Revision of the last change received, and its index within that revision.
    written: (i64, u32),
    /// Checksum of the changes received for that revision; `None` if there are none, or they are not known.
    last: Option<u32>,
    /// A revision that is already backed up and too large for a watch, so a new watch starts after it.
    too_large: Option<i64>,
    all: Log,
    /// The changes since the last backup; `None`: there was none, so these are all.
    recent: Option<Log>,
    watch: Option<Watch>,
    /// What was read after the last progress response.
    reading: Option<Reading>,
}

/// Some changes could not be written to this machine's disk, so what follows them is of no use.
#[derive(Debug, Error)]
#[error("cannot buffer the latest changes on local disk; set TMPDIR to use another directory")]
pub struct SpoolError;

struct Watch {
    stream: WatchAll,
    /// Revision and index of the last change received.
    heard: (i64, u32),
    /// Checksum of the changes that were skipped; `None` once it has been compared.
    skipped: Option<u32>,
}

/// Why changes cannot follow a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// Some of them have been compacted.
    Compacted,
    /// The server has not enough memory to send those of one revision.
    TooLarge,
    /// The cluster's history up to there is not that of the backup.
    OtherHistory,
}

/// The result of listening to a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchOutcome {
    /// Everything up to this revision was received.
    UpTo(i64),
    /// The changes cannot follow those received before.
    Gap(Gap),
    /// Another cluster, this one, now answers at the addresses.
    Elsewhere(u64),
}

impl Log {
    fn after(revision: i64) -> Result<Self> {
        tempfile::tempfile().and_then(|file| Self::within(file, revision)).context(SpoolError)
    }

    fn within(file: File, revision: i64) -> io::Result<Self> {
        let file = Arc::new(file);
        let writer = Writer::begin(BufWriter::new(BulkWriter::new(Arc::clone(&file))))?;
        Ok(Self { after: revision, file, writer, count: 0, timeline: Timeline::default() })
    }

    fn add(&mut self, revision: i64, change: RestoredChange) -> io::Result<()> {
        self.count += 1;
        self.writer.change(revision, change)
    }

    /// Writes everything added so far. If that fails, the file lacks some of it for good.
    fn pause(&mut self) -> Result<Seal> {
        self.writer.pause().context(SpoolError)
    }

    /// Makes a backup, whose newest revision is `revision`. `last` is the checksum of the changes at that revision.
    async fn put(
        &mut self,
        work: &Work,
        cluster: u64,
        revision: i64,
        last: Option<u32>,
        with_hash: bool,
    ) -> Result<(Name, Manifest)> {
        let time = self.timeline.moments().last().map_or_else(super::now, |moment| moment.time);
        let name = Name { cluster, revision, after: self.after, time };
        let (end, seal) = end_of(self.pause()?);
        let run = full::word();
        let file = format!("{CHANGES}-{run}");
        work.place.put_file(name, &file, &self.file, seal.bytes - end.len() as u64, &end).await?;
        let nothing = String::new;
        let changes = Part { name: file, bytes: seal.bytes, check: seal.check, from: nothing(), to: nothing() };
        let others = others::put(work, name, &run, self.timeline.others().clone()).await?;
        let hash = if with_hash { full::hash(&work.client, revision).await? } else { None };
        let manifest = Manifest {
            revision,
            after: self.after,
            changes: self.count,
            hash,
            last,
            moments: self.timeline.moments().to_vec(),
            files: vec![changes, others],
            ..Manifest::default()
        };
        let manifest = manifest.made_at(time);
        work.place.finish(name, &manifest).await?;
        Ok((name, manifest))
    }
}

impl Changes {
    pub fn after(cluster: u64, revision: i64) -> Result<Self> {
        let (written, all) = ((revision, u32::MAX), Log::after(revision)?);
        Ok(Self { cluster, written, last: None, too_large: None, all, recent: None, watch: None, reading: None })
    }

    /// Starts again with later changes. The watch stays open.
    pub fn next(self) -> Result<Self> {
        let Self { cluster, written, last, too_large, watch, .. } = self;
        Ok(Self { last, too_large, watch, ..Self::after(cluster, written.0)? })
    }

    /// The revision up to which the changes are complete, as of the last progress response.
    pub fn revision(&self) -> i64 {
        self.written.0
    }

    /// What the cluster had besides keys at that revision.
    pub fn reading(&self) -> Option<&Reading> {
        self.reading.as_ref()
    }

    /// About how large a backup of all changes would be.
    pub fn bytes(&self) -> u64 {
        self.all.file.metadata().map_or(0, |file| file.len()) + self.all.timeline.step_bytes() as u64
    }

    /// Receives changes until `then`, and then everything that had happened by that time. Returns the gap, if there is one.
    pub async fn take_until(&mut self, work: &Work, then: Instant) -> Result<Option<Gap>> {
        let taken = work.client.ask(async |session| {
            let taken = self.listen(work, &session, then).await;
            if !matches!(taken, Ok(Ok(WatchOutcome::UpTo(_)))) {
                self.watch = None;
            }
            taken
        });
        let revision = match taken.await?.context(SpoolError)? {
            WatchOutcome::UpTo(revision) => revision,
            WatchOutcome::Gap(gap) => return Ok(Some(gap)),
            WatchOutcome::Elsewhere(other) => return Err(OtherCluster { cluster: self.cluster, other }.into()),
        };
        if revision < self.written.0 {
            bail!("the watch revision went backwards from {} to {revision}; is this the same cluster?", self.written.0);
        }
        self.last = self.last.filter(|_| revision == self.written.0);
        self.written = (revision, u32::MAX);
        let reading = others::read(work, self.cluster, revision).await?;
        self.logs().for_each(|log| log.timeline.add(reading.moment, &reading.others));
        self.reading = Some(reading);
        Ok(None)
    }

    /// Returns how far the watch is. The inner error is the disk's.
    async fn listen(
        &mut self,
        work: &Work,
        session: &Session,
        then: Instant,
    ) -> Result<io::Result<WatchOutcome>, Status> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => {
                // A watch that starts in the future reports no progress. Only its creation shows that nothing has changed until `then`.
                if self.start_revision() > self.written.0 {
                    sleep_until(then).await;
                }
                // A watch would prevent a restore into the cluster if it is new and empty.
                let cluster = cluster_at(session).await?;
                if cluster != self.cluster {
                    return Ok(Ok(WatchOutcome::Elsewhere(cluster)));
                }
                self.begin(session).await?
            }
        };
        let (mut asked, mut next_ask) = (false, then);
        loop {
            let answer = tokio::select! {
                biased;
                // A progress request gets no response at all while a region has no leader, so it is repeated.
                () = sleep_until(next_ask) => {
                    watch.stream.request_progress();
                    (asked, next_ask) = (true, Instant::now() + ASK_EVERY);
                    continue;
                }
                answer = watch.stream.next() => answer?,
            };
            if answer.canceled && answer.compact_revision > 0 && !is_auth_failure(&answer.cancel_reason) {
                if answer.cancel_reason.is_empty() {
                    return Ok(Ok(WatchOutcome::Gap(Gap::Compacted)));
                }
                // After a full backup at that revision, its events are needed neither for the file nor for a comparison.
                if self.written != (answer.compact_revision - 1, u32::MAX) || self.last.is_some() {
                    return Ok(Ok(WatchOutcome::Gap(Gap::TooLarge)));
                }
                self.too_large = Some(self.written.0);
                (watch, asked) = (self.begin(session).await?, false);
                continue;
            }
            if answer.canceled {
                return Err(cancelled(&answer.cancel_reason));
            }
            work.pace.took(answer.encoded_len()).await;
            let revision = answer.header.as_ref().map_or(0, |header| header.revision);
            if answer.created && self.start_revision() > self.written.0.max(revision) {
                return Ok(Ok(WatchOutcome::UpTo(revision)));
            }
            let is_report = asked && !answer.created && answer.events.is_empty();
            for event in answer.events {
                match self.take(&mut watch, event) {
                    Ok(true) => {}
                    Ok(false) => return Ok(Ok(WatchOutcome::Gap(Gap::OtherHistory))),
                    Err(error) => return Ok(Err(error)),
                }
            }
            if is_report {
                if revision >= self.written.0 && !self.is_continued_by(&mut watch) {
                    return Ok(Ok(WatchOutcome::Gap(Gap::OtherHistory)));
                }
                self.watch = Some(watch);
                return Ok(Ok(WatchOutcome::UpTo(revision)));
            }
        }
    }

    /// Where a new watch starts: at the last revision if possible, because some of its changes may be missing, and a watch that started at
    /// the next one would stay silent until then.
    fn start_revision(&self) -> i64 {
        self.written.0 + i64::from(self.too_large == Some(self.written.0))
    }

    async fn begin(&self, session: &Session) -> Result<Watch, Status> {
        let stream = WatchAll::start(session, self.start_revision()).await?;
        Ok(Watch { stream, heard: (0, 0), skipped: Some(0) })
    }

    /// Returns false if the event does not follow the changes received before.
    fn take(&mut self, watch: &mut Watch, event: Event) -> io::Result<bool> {
        let deleted = event.r#type() == EventType::Delete;
        let Some(kv) = event.kv else { return Ok(true) };
        let revision = kv.mod_revision;
        // A watch over all keys sends all changes of a transaction, in order.
        watch.heard = if watch.heard.0 == revision { (revision, watch.heard.1 + 1) } else { (revision, 0) };
        let kv = if deleted { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv };
        if watch.heard <= self.written {
            watch.skipped = watch.skipped.map(|before| checksum(before, &kv));
            return Ok(true);
        }
        if !self.is_continued_by(watch) {
            return Ok(false);
        }
        let before = self.last.filter(|_| revision == self.written.0).unwrap_or(0);
        (self.written, self.last) = (watch.heard, Some(checksum(before, &kv)));
        let change = RestoredChange { kv: Some(kv), sub: watch.heard.1, deleted };
        self.logs().try_for_each(|log| log.add(revision, change.clone()))?;
        Ok(true)
    }

    /// Whether the watch began with the changes that were received last. Call it when all of those must have been skipped.
    fn is_continued_by(&self, watch: &mut Watch) -> bool {
        watch.skipped.take().zip(self.last).is_none_or(|(skipped, last)| skipped == last)
    }

    fn logs(&mut self) -> impl Iterator<Item = &mut Log> {
        [&mut self.all].into_iter().chain(&mut self.recent)
    }

    /// Makes a backup of all changes received so far. Call it after [`Self::take_until`].
    pub async fn put(&mut self, work: &Work, with_hash: bool) -> Result<(Name, Manifest)> {
        let made = self.all.put(work, self.cluster, self.written.0, self.last, with_hash).await?;
        if let Some(recent) = &mut self.recent {
            *recent = Log::after(made.0.revision)?;
        }
        Ok(made)
    }

    /// Whether only a hash can tell later runs that the cluster still has this history: the newest revision is a hole.
    pub fn needs_hash(&self) -> bool {
        self.last.is_none()
    }

    /// Makes a backup of the changes since the last one.
    pub async fn put_recent(&mut self, work: &Work) -> Result<(Name, Manifest)> {
        let with_hash = self.needs_hash();
        let recent = self.recent.as_mut().unwrap_or(&mut self.all);
        let made = recent.put(work, self.cluster, self.written.0, self.last, with_hash).await?;
        self.recent = Some(Log::after(made.0.revision)?);
        Ok(made)
    }
}

/// Continues the checksum of a revision's changes with one more. A delete has version 0.
fn checksum(before: u32, kv: &KeyValue) -> u32 {
    let parts: [&[u8]; 3] = [&kv.key, &kv.version.to_le_bytes(), &kv.value];
    parts.into_iter().fold(before, crc32c::crc32c_append)
}

/// The result of backing up what changed after a backup.
pub enum Since {
    /// A new backup.
    Made(Name, Manifest),
    /// No key has changed, and this is what the cluster has besides keys.
    NoKeys(Reading),
    /// Only a full backup is possible.
    Gap(Gap),
}

/// Backs up what has changed since `last`. `known` is the manifest of a backup with that revision, if the cluster is to be compared with it.
pub async fn since(work: &Work, last: Name, known: Option<&Manifest>, with_hash: bool) -> Result<Since> {
    let history = History::keep(&work.client, last.revision).await?;
    if !history.is_there() {
        return Ok(Since::Gap(Gap::Compacted));
    }
    if let Some(&Manifest { last: None, hash: Some(then), .. }) = known.filter(|_| with_hash)
        && full::hash(&work.client, last.revision).await?.is_some_and(|now| never_zero(now) != never_zero(then))
    {
        return Ok(Since::Gap(Gap::OtherHistory));
    }
    let mut changes = Changes::after(last.cluster, last.revision)?;
    changes.last = known.and_then(|known| known.last);
    if let Some(gap) = changes.take_until(work, Instant::now()).await? {
        return Ok(Since::Gap(gap));
    }
    if let Some(reading) = changes.reading.take_if(|reading| reading.moment.revision == last.revision) {
        return Ok(Since::NoKeys(reading));
    }
    let (name, manifest) = changes.put(work, with_hash).await?;
    Ok(Since::Made(name, manifest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_the_disk_does_not_take_are_not_tried_again() {
        let path = tempfile::NamedTempFile::new().expect("room").into_temp_path();
        // Like on a full disk, nothing can be written to it.
        let file = File::open(&path).expect("it is there");
        let mut log = Log::within(file, 1).expect("nothing is written yet");
        log.add(2, RestoredChange::default()).expect("it is in memory");
        assert!(log.pause().expect_err("it cannot be written").is::<SpoolError>());
    }
}
