//! The changes since a backup, read from a watch over all keys. They are in order, so every revision in between can be restored too.
//!
//! A watch can be asked how far it is, and answers with a revision up to which it has sent everything. At that point the file is a complete
//! backup, and can still grow afterwards. If the watch breaks, a new one starts at the last change seen, and events that were received
//! before are skipped. A watch that lags answers late, so a backup can also end after any whole revision. It is then marked as partial.
//!
//! A revision does not identify a history: a cluster that continues from an older copy of its directories assigns revisions a second time,
//! and a restore or a move can add keys below the newest revision. So the skipped events must be the same as before ([`Tail`]).
//! A recovery may lose earlier changes and keep the last ones, so the cluster's history id must be the same too. A compaction may remove
//! the events to compare, so its [marks](braid_archive::marks) must also agree.

use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use braid_archive::tail::{Tail, TailBuilder};
use braid_archive::timeline::MetadataTimeline;
use braid_command::client::EndpointSession;
use braid_command::progress;
use braid_proto::etcd::mvccpb::{Event, KeyValue, event::EventType};
use braid_proto::pb::RestoredChange;
use braid_world::world;
use indicatif::ProgressBar;
use prost::Message as _;
use thiserror::Error;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::change_files::ChangeFiles;
use super::destination_hold::SourceHistory;
use super::full::{self, FullBackupContext};
use super::history_hold::{HistoryHoldGuard, OtherCluster, cluster_at, must_be};
use super::metadata::{self, MetadataReading};
use super::read;
use crate::calls::{WatchAll, cancelled, is_auth_failure};

/// Time between two progress requests to the watch.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// A backup ends at this size and the next one begins, which bounds its temporary file and what an interruption loses.
pub const INCREMENT_BYTES: u64 = if cfg!(test) { 256 << 10 } else { 128 << 20 };

/// Changes on this machine's disk.
struct ChangeSpool {
    /// The changes are those after this revision.
    after: i64,
    files: ChangeFiles,
    count: u64,
    timeline: MetadataTimeline,
}

/// A watch and the changes received from it.
pub struct ChangeCollector {
    cluster: u64,
    /// Revision of the last change received, and its index within that revision.
    written: (i64, u32),
    /// The last changes up to there. A new watch starts at their revision.
    tail: TailBuilder,
    /// Otherwise the first watch tells them.
    is_tail_known: bool,
    /// The history of the changes, as the cluster stated it when they had reached the revision `marked`.
    history: SourceHistory,
    marked: i64,
    /// Whether the changes have reached [`INCREMENT_BYTES`], or a deadline.
    is_at_limit: bool,
    /// Whether the cluster had later revisions by then.
    is_partial: bool,
    /// Whether the cluster has shown that it has this history, or need not do so.
    is_compared: bool,
    /// Counts the revisions after `bar_start`.
    bar: ProgressBar,
    bar_start: i64,
    all: ChangeSpool,
    /// The changes since the last backup; `None`: there was none, so these are all.
    recent: Option<ChangeSpool>,
    watch: Option<BackupWatch>,
    /// What was read after the last progress response.
    reading: Option<MetadataReading>,
}

/// Some changes could not be written to this machine's disk, so what follows them is of no use.
#[derive(Debug, Error)]
#[error("cannot buffer the latest changes on local disk; set TMPDIR to use another directory")]
pub struct SpoolError;

struct BackupWatch {
    stream: WatchAll,
    /// Revision and index of the last change received.
    heard: (i64, u32),
    /// The changes that were skipped; `None` once they have been compared.
    skipped: Option<TailBuilder>,
    /// Whether a deadline has left progress requests unanswered. Their responses do not show that the watch is current.
    has_old_requests: bool,
}

/// Why changes cannot follow a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryGap {
    /// Some of them have been compacted.
    Compacted,
    /// The server has not enough memory to send those of one revision.
    TooLarge,
    /// The cluster's history up to there is not that of the backup.
    OtherHistory,
    /// The cluster was recovered, restored or filled by a migration since.
    OtherHistoryId,
}

/// The result of listening to a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchOutcome {
    /// Everything up to this revision was received.
    UpTo(i64),
    /// The changes cannot follow those received before.
    Gap(HistoryGap),
    /// Another cluster, this one, now answers at the addresses.
    Elsewhere(u64),
}

impl ChangeSpool {
    fn after(revision: i64) -> Result<Self> {
        let files = ChangeFiles::new().context(SpoolError)?;
        Ok(Self { after: revision, files, count: 0, timeline: MetadataTimeline::default() })
    }

    fn add(&mut self, revision: i64, change: RestoredChange) -> io::Result<()> {
        self.count += 1;
        self.files.add(revision, change)
    }

    /// Makes a backup, whose newest revision is `revision`.
    async fn put(
        &mut self,
        context: &FullBackupContext,
        cluster: u64,
        revision: i64,
        tail: Tail,
        history: SourceHistory,
        is_partial: bool,
    ) -> Result<(BackupName, Manifest)> {
        let time = self.timeline.moments().last().map_or_else(super::now, |moment| moment.time);
        let name = BackupName { cluster, revision, after: self.after, time };
        let run = full::new_run_id();
        let mut files = self.files.put(&context.destination, name, &run).await?;
        files.push(metadata::put(context, name, &run, self.timeline.metadata().clone()).await?);
        let manifest = Manifest {
            revision,
            after: self.after,
            changes: self.count,
            tail: Some(tail),
            history_id: history.id,
            marks: history.marks,
            is_partial,
            moments: self.timeline.moments().to_vec(),
            files,
            ..Manifest::default()
        };
        let manifest = manifest.made_at(time);
        context.destination.finish(name, &manifest).await?;
        Ok((name, manifest))
    }
}

impl ChangeCollector {
    pub fn after(cluster: u64, revision: i64, history: SourceHistory, bar: ProgressBar) -> Result<Self> {
        let (written, all) = ((revision, u32::MAX), ChangeSpool::after(revision)?);
        let tail = TailBuilder::new(Tail::empty(revision));
        Ok(Self {
            cluster,
            written,
            tail,
            is_tail_known: false,
            history,
            marked: revision,
            is_at_limit: false,
            is_partial: false,
            is_compared: true,
            bar,
            bar_start: revision,
            all,
            recent: None,
            watch: None,
            reading: None,
        })
    }

    /// Starts again with later changes. The watch stays open.
    pub fn next(self) -> Result<Self> {
        let Self { cluster, written, tail, is_tail_known, history, bar, bar_start, watch, .. } = self;
        Ok(Self { tail, is_tail_known, bar_start, watch, ..Self::after(cluster, written.0, history, bar)? })
    }

    /// The revision up to which the changes are complete, as of the last progress response.
    pub fn revision(&self) -> i64 {
        self.written.0
    }

    /// The oldest revision that a backup after these changes reads.
    pub fn needed_from(&self) -> i64 {
        self.start_revision().min(self.revision())
    }

    /// What the cluster had besides keys at that revision.
    pub fn reading(&self) -> Option<&MetadataReading> {
        self.reading.as_ref()
    }

    /// About how large a backup of all changes would be.
    pub fn bytes(&self) -> u64 {
        self.all.files.bytes() + self.all.timeline.step_bytes() as u64
    }

    /// Whether no more changes are received before [`Self::next`], so that newer ones may be missing.
    pub fn is_at_limit(&self) -> bool {
        self.is_at_limit
    }

    /// Receives changes until `then`, and then everything that had happened by that time, up to the size limit. Returns the gap, if any.
    /// From `deadline` on, any new whole revision is enough.
    pub async fn take_until(
        &mut self,
        context: &FullBackupContext,
        then: Instant,
        deadline: Option<Instant>,
    ) -> Result<Option<HistoryGap>> {
        if self.is_at_limit && self.reading().is_some_and(|reading| reading.moment.revision == self.revision()) {
            return Ok(None);
        }
        let taken = context.client.call_with_retry(async |session| {
            let taken = self.listen(context, &session, then, deadline).await;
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
        self.written = (revision, u32::MAX);
        let reading = metadata::read(context, self.cluster, revision).await?;
        if self.history.id.is_some() && self.history.id != reading.history.id {
            return Ok(Some(HistoryGap::OtherHistoryId));
        }
        if self.history.marks.contradict(&reading.history.marks, self.marked) {
            return Ok(Some(HistoryGap::OtherHistory));
        }
        (self.history, self.marked) = (reading.history.clone(), revision);
        self.logs().for_each(|log| log.timeline.add(reading.moment, &reading.metadata));
        self.is_partial = self.is_at_limit && reading.moment.read_by > Some(revision);
        self.reading = Some(reading);
        Ok(None)
    }

    /// Returns how far the watch is. The inner error is the disk's.
    async fn listen(
        &mut self,
        context: &FullBackupContext,
        session: &EndpointSession,
        then: Instant,
        deadline: Option<Instant>,
    ) -> Result<io::Result<WatchOutcome>, Status> {
        if self.is_at_limit {
            return Ok(Ok(WatchOutcome::UpTo(self.written.0)));
        }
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
        // The lowest revision of a progress response that counts, and whether the last new change has ended its revision.
        let (mut report_min, mut is_whole) = (0, false);
        loop {
            if asked && is_whole && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                self.is_at_limit = true;
                self.watch = Some(BackupWatch { has_old_requests: true, ..watch });
                return Ok(Ok(WatchOutcome::UpTo(self.written.0)));
            }
            let response = tokio::select! {
                biased;
                // A progress request gets no response at all while a region has no leader, so it is repeated.
                () = sleep_until(next_ask) => {
                    if watch.has_old_requests && !asked {
                        report_min = must_be(self.cluster, session).await?;
                    }
                    watch.stream.request_progress();
                    (asked, next_ask) = (true, Instant::now() + ASK_EVERY);
                    continue;
                }
                response = watch.stream.next() => response?,
            };
            if response.canceled && response.compact_revision > 0 && !is_auth_failure(&response.cancel_reason) {
                let (gap, start_max) = match response.cancel_reason.is_empty() {
                    true if self.is_compared => (HistoryGap::Compacted, self.written.0),
                    true => return Ok(Ok(WatchOutcome::Gap(HistoryGap::Compacted))),
                    false => (HistoryGap::TooLarge, self.written.0 + i64::from(self.written.1 == u32::MAX)),
                };
                let start = response.compact_revision;
                if watch.skipped.is_none() || start <= self.start_revision() || start > start_max {
                    return Ok(Ok(WatchOutcome::Gap(gap)));
                }
                // The unavailable events are backed up, and were only to be compared.
                self.tail = TailBuilder::new(Tail::empty(start));
                (watch, asked) = (self.begin(session).await?, false);
                continue;
            }
            if response.canceled {
                return Err(cancelled(&response.cancel_reason));
            }
            context.note_read(response.encoded_len()).await;
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if response.created && self.start_revision() > self.written.0.max(revision) {
                return Ok(Ok(WatchOutcome::UpTo(revision)));
            }
            let is_report = asked && !response.created && response.events.is_empty() && revision >= report_min;
            let (has_events, is_fragment) = (!response.events.is_empty(), response.fragment);
            for event in response.events {
                match self.take(&mut watch, event) {
                    Ok(true) => {}
                    Ok(false) => return Ok(Ok(WatchOutcome::Gap(HistoryGap::OtherHistory))),
                    Err(error) => return Ok(Err(error)),
                }
            }
            self.bar.set_position(self.written.0.abs_diff(self.bar_start));
            if has_events {
                is_whole = !is_fragment && watch.skipped.is_none();
            }
            if is_whole && self.all.files.bytes() > INCREMENT_BYTES {
                self.is_at_limit = true;
                return Ok(Ok(WatchOutcome::UpTo(self.written.0)));
            }
            if is_report {
                if revision >= self.written.0 && !self.is_continued_by(&mut watch) {
                    return Ok(Ok(WatchOutcome::Gap(HistoryGap::OtherHistory)));
                }
                self.watch = Some(BackupWatch { has_old_requests: false, ..watch });
                return Ok(Ok(WatchOutcome::UpTo(revision)));
            }
        }
    }

    /// Where a new watch starts. It is beyond the last revision only if that is too large for a watch.
    fn start_revision(&self) -> i64 {
        self.tail.revision()
    }

    async fn begin(&self, session: &EndpointSession) -> Result<BackupWatch, Status> {
        // A restore may leave out events below the compacted revision. So those count only if none has happened since the last backup: its
        // history id shows that, or a change in it, because a restore needs an unwritten cluster. Without a tail, it has just been checked.
        let is_written = self.tail.tail() != Tail::empty(self.start_revision());
        let reads_held = self.history.id.is_some() || is_written || !self.is_tail_known;
        let stream = WatchAll::open(session, self.start_revision(), reads_held).await?;
        let skipped = Some(TailBuilder::new(Tail::empty(self.start_revision())));
        Ok(BackupWatch { stream, heard: (0, 0), skipped, has_old_requests: false })
    }

    /// Returns false if the event does not follow the changes received before.
    fn take(&mut self, watch: &mut BackupWatch, event: Event) -> io::Result<bool> {
        let deleted = event.r#type() == EventType::Delete;
        let Some(kv) = event.kv else { return Ok(true) };
        let revision = kv.mod_revision;
        // A watch over all keys sends all changes of a transaction, in order.
        watch.heard = if watch.heard.0 == revision { (revision, watch.heard.1 + 1) } else { (revision, 0) };
        let kv = if deleted { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv };
        let change = RestoredChange { kv: Some(kv), sub: watch.heard.1, deleted };
        if watch.heard <= self.written {
            if let Some(skipped) = &mut watch.skipped {
                skipped.add(revision, &change);
            }
            return Ok(true);
        }
        if !self.is_continued_by(watch) {
            return Ok(false);
        }
        self.written = watch.heard;
        self.tail.add(revision, &change);
        self.logs().try_for_each(|log| log.add(revision, change.clone()))?;
        Ok(true)
    }

    /// Whether the watch began with the changes that were received last. Call it when all of those must have been skipped.
    fn is_continued_by(&mut self, watch: &mut BackupWatch) -> bool {
        let Some(skipped) = watch.skipped.take() else { return true };
        if self.is_tail_known {
            self.is_compared = skipped.tail() == self.tail.tail();
            return self.is_compared;
        }
        (self.tail, self.is_tail_known) = (skipped, true);
        true
    }

    fn logs(&mut self) -> impl Iterator<Item = &mut ChangeSpool> {
        [&mut self.all].into_iter().chain(&mut self.recent)
    }

    /// Makes a backup of all changes received so far. Call it after [`Self::take_until`].
    pub async fn put(&mut self, context: &FullBackupContext) -> Result<(BackupName, Manifest)> {
        let (tail, history) = (self.tail.tail(), self.history.clone());
        let made = self.all.put(context, self.cluster, self.written.0, tail, history, self.is_partial).await?;
        if let Some(recent) = &mut self.recent {
            *recent = ChangeSpool::after(made.0.revision)?;
        }
        Ok(made)
    }

    /// Makes a backup of the changes since the last one.
    pub async fn put_recent(&mut self, context: &FullBackupContext) -> Result<(BackupName, Manifest)> {
        let recent = self.recent.as_mut().unwrap_or(&mut self.all);
        let (tail, history) = (self.tail.tail(), self.history.clone());
        let made = recent.put(context, self.cluster, self.written.0, tail, history, self.is_partial).await?;
        self.recent = Some(ChangeSpool::after(made.0.revision)?);
        Ok(made)
    }
}

/// The result of backing up what changed after a backup.
pub enum IncrementOutcome {
    /// A new backup.
    Made(BackupName, Manifest),
    /// No key has changed, and this is what the cluster has besides keys.
    NoKeys(MetadataReading),
    /// Only a full backup is possible.
    Gap(HistoryGap),
}

/// Backs up what has changed since `last`, or the first [`INCREMENT_BYTES`] of that.
/// `known` is a backup with that revision to compare the cluster with; `None` if this run has made `last`.
pub async fn back_up_since(
    context: &FullBackupContext,
    last: BackupName,
    source: SourceHistory,
    known: Option<&(BackupName, Manifest)>,
) -> Result<IncrementOutcome> {
    let history = HistoryHoldGuard::keep(context, last.revision).await?;
    let bar = progress::items("backing up revisions", Some(history.said.newest.abs_diff(last.revision)));
    let mut changes = ChangeCollector::after(last.cluster, last.revision, source, bar)?;
    if let Some((name, manifest)) = known {
        let tail = match manifest.tail {
            Some(tail) => tail,
            None => read_tail(context, *name, manifest.clone()).await?,
        };
        (changes.tail, changes.is_tail_known, changes.is_compared) = (TailBuilder::new(tail), true, false);
    }
    if let Some(gap) = changes.take_until(context, Instant::now(), None).await? {
        return Ok(IncrementOutcome::Gap(gap));
    }
    if let Some(reading) = changes.reading.take_if(|reading| reading.moment.revision == last.revision) {
        return Ok(IncrementOutcome::NoKeys(reading));
    }
    changes.is_partial &= changes.revision() < history.said.newest;
    let (name, manifest) = changes.put(context).await?;
    Ok(IncrementOutcome::Made(name, manifest))
}

/// The tail of a backup from before 0.5.0, whose manifest has only a CRC.
async fn read_tail(context: &FullBackupContext, name: BackupName, manifest: Manifest) -> Result<Tail> {
    let (destination, none) = (context.destination.clone(), Tail::empty(manifest.compacted.max(manifest.after + 1)));
    let tails = world::off_thread(move || {
        read::in_parallel(&read::groups(&manifest), |group| {
            let mut tail = TailBuilder::default();
            for version in read::versions(&destination, name, group)? {
                let (revision, change) = version?;
                tail.add(revision, &change);
            }
            Ok(tail.tail())
        })
    });
    let tails = tails
        .await?
        .context("cannot continue the last backup; braid backup create --full backs up everything again")?;
    Ok(tails.into_iter().fold(none, Tail::join))
}
