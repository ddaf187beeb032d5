//! The second pass of a restore: sends the backup to the cluster, through all endpoints.
//!
//! Several key ranges of the full backup are loaded at a time, and then the incremental backups in order. Every request can be repeated at
//! another endpoint, and reports what earlier ones have achieved, which is where a later run resumes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_archive::order::key_of;
use braid_command::client::{CommandClient, EndpointSession, reason};
use braid_command::progress;
use braid_proto::pb::restoration_client::RestorationClient;
use braid_proto::pb::{
    BeginRestoreRequest, BeginRestoreResponse, FinishRestoreRequest, LoadRestoreRequest, RestoreDone, RestoreEnd,
    RestorePart, RestoreProgress, UsersAndSettings,
};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::by_key;
use super::scan::BackupScan;
use super::source::{BackupSource, LoadTask, PartSink};

/// Key ranges that are loaded in parallel. Each needs memory for four parts, and about 90 MiB with what the allocator retains.
const TASKS_AT_ONCE: usize = 4;
/// A part becomes a file in RocksDB, so a proxy with little memory gets fewer at a time rather than tiny ones.
const PART_BYTES_MIN: usize = 4 << 20;
const PART_BYTES_MAX: usize = 8 << 20;
const LEASES_PER_MESSAGE: usize = 256;
/// How long one request is repeated while endpoints respond, but cannot complete it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// The cluster that is filled.
pub struct RestoreTarget {
    pub client: CommandClient,
    /// See [`BackupSource::identity`].
    pub source: String,
    /// False if the restore ends with a compaction of all history.
    pub keeps_history: bool,
}

impl RestoreTarget {
    pub async fn begin(&self, dry_run: bool) -> Result<BeginRestoreResponse> {
        let request = BeginRestoreRequest { source: self.source.clone(), dry_run };
        let begun = self
            .client
            .call_with_retry(async |session| service(&session).begin_restore(session.request(request.clone())).await);
        Ok(begun.await?.into_inner())
    }

    /// Loads the keys that `begun` reports as missing.
    pub async fn load(
        &self,
        source: &Arc<BackupSource>,
        scan: &mut BackupScan,
        begun: BeginRestoreResponse,
    ) -> Result<()> {
        let done = begun.progress.unwrap_or_default();
        if done.is_loaded {
            return Ok(());
        }
        let bar = progress::items("restoring changes", Some(scan.changes_left));
        let cuts = std::mem::take(&mut scan.sampler).cuts();
        if done == RestoreProgress::default() && !cuts.is_empty() {
            self.send(&mut 1, RestorePart { cuts, ..RestorePart::default() }, done.clone(), &bar).await?;
        }
        self.load_full(source, source.tasks(&done), begun.bytes_in_flight_max as usize, &bar).await?;

        let source = Arc::clone(source);
        let (mut parts, mut turn) = (read_ahead(move |take| source.read_increments(done.revision, take)), 1);
        while let Some(part) = parts.next().await? {
            // The previous part may have only the beginning of this transaction.
            let revision = part.txns.first().map_or(0, |txn| txn.revision - 1);
            self.send(&mut turn, part, RestoreProgress { revision, ..RestoreProgress::default() }, &bar).await?;
        }
        Ok(())
    }

    async fn load_full(
        &self,
        source: &Arc<BackupSource>,
        tasks: Vec<LoadTask>,
        bytes_max: usize,
        bar: &ProgressBar,
    ) -> Result<()> {
        let at_once = (bytes_max / PART_BYTES_MIN).clamp(1, TASKS_AT_ONCE);
        let part_bytes = (bytes_max / at_once).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
        // The first key that each unfinished task may not have loaded completely.
        let next_keys: RefCell<BTreeMap<usize, Bytes>> =
            RefCell::new(tasks.iter().map(|task| task.start.clone()).enumerate().collect());
        let load = async |(at, task): (usize, LoadTask)| {
            let source = Arc::clone(source);
            let (mut parts, mut turn) = (read_ahead(move |take| source.read_task(&task, part_bytes, take)), at + 1);
            while let Some(part) = parts.next().await? {
                let first = part.txns.iter().flat_map(|txn| &txn.changes).map(key_of).next();
                next_keys.borrow_mut().extend(first.map(|key| (at, key.clone())));
                let next_key = next_keys.borrow().values().next().cloned().unwrap_or_default();
                self.send(&mut turn, part, RestoreProgress { next_key, ..RestoreProgress::default() }, bar).await?;
            }
            next_keys.borrow_mut().remove(&at);
            anyhow::Ok(())
        };
        // In order, because the checkpoint cannot pass an unfinished task.
        stream::iter(tasks.into_iter().enumerate()).map(load).buffered(at_once).try_collect().await
    }

    async fn send(
        &self,
        turn: &mut usize,
        mut part: RestorePart,
        progress: RestoreProgress,
        bar: &ProgressBar,
    ) -> Result<()> {
        let changes = part.txns.iter().map(|txn| txn.changes.len() as u64).sum();
        if part.by_key && !self.keeps_history {
            by_key::drop_history(&mut part);
        }
        let request = LoadRestoreRequest { source: self.source.clone(), part: Some(part), progress: Some(progress) };
        self.retry(turn, async |session| service(&session).load_restore(session.request(request.clone())).await)
            .await?;
        bar.inc(changes);
        Ok(())
    }

    /// Restores leases, users and settings, and opens the cluster.
    pub async fn finish(&self, mut scan: BackupScan, end: RestoreEnd) -> Result<RestoreDone> {
        let _bar = progress::waiting("restoring leases and users");
        let mut requests = Vec::new();
        for leases in scan.leases.chunks(LEASES_PER_MESSAGE) {
            let spans = leases.iter().flat_map(|lease| scan.spans.remove(lease.id)).collect();
            let part = Some(RestorePart { leases: leases.to_vec(), ..RestorePart::default() });
            requests.push(FinishRestoreRequest { source: self.source.clone(), part, spans });
        }
        let UsersAndSettings { users, settings } = scan.users;
        let part = Some(RestorePart { users, settings, end: Some(end), ..RestorePart::default() });
        requests.push(FinishRestoreRequest { source: self.source.clone(), part, spans: Vec::new() });
        let finish = async |session: EndpointSession| {
            service(&session).finish_restore(session.request(stream::iter(requests.clone()))).await
        };
        Ok(self.retry(&mut 1, finish).await?.into_inner())
    }

    /// Repeats `call`, and leaves `turn` at the endpoint that has completed it.
    async fn retry<T>(&self, turn: &mut usize, call: impl AsyncFn(EndpointSession) -> Result<T, Status>) -> Result<T> {
        let mut failing_since: Option<Instant> = None;
        let asked = self.client.call_round_robin(*turn, async |session| {
            let status = match call(session).await {
                Err(status) if self.client.must_end(&status).is_none() => status,
                ended => return ended,
            };
            *turn += 1;
            let since = failing_since.get_or_insert_with(|| {
                _ = writeln!(io::stderr(), "warning: {}; retrying", reason(&status));
                Instant::now()
            });
            Err(if since.elapsed() > RETRY_TIMEOUT { Status::aborted(reason(&status)) } else { status })
        });
        asked.await
    }
}

fn service(session: &EndpointSession) -> RestorationClient<Channel> {
    RestorationClient::new(session.channel.clone())
}

/// Parts that another thread reads ahead.
struct PartReader {
    parts: mpsc::Receiver<RestorePart>,
    thread: tokio::task::JoinHandle<Result<()>>,
}

fn read_ahead(read: impl FnOnce(PartSink<'_>) -> Result<()> + Send + 'static) -> PartReader {
    let (sender, parts) = mpsc::channel(1);
    PartReader { parts, thread: tokio::task::spawn_blocking(move || read(&mut |part| Ok(sender.blocking_send(part)?))) }
}

impl PartReader {
    /// `None` only if everything was read.
    async fn next(&mut self) -> Result<Option<RestorePart>> {
        match self.parts.recv().await {
            None => (&mut self.thread).await?.map(|()| None),
            part => Ok(part),
        }
    }
}
