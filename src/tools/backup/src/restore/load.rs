//! The second pass of a restore: sends the backup to the cluster, through all endpoints.
//!
//! Several key ranges of the full backup are loaded at a time, and then the incremental backups in order. Every request can be repeated at
//! another endpoint, and reports what earlier ones have achieved, which is where a later run resumes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_command::client::{CommandClient, EndpointSession, reason};
use braid_command::progress;
use braid_common::backup_blocks::KeyCursor;
use braid_control::admin::RESTORE_SECRET;
use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::user_change::Change;
use braid_control::pb::{
    BeginRestoreRequest, BeginRestoreResponse, CompactRestoreRequest, FinishRestoreRequest, GetRestoreRequest,
    GetRestoreResponse, LoadRestoreRequest, MetadataContent, RestoreDone, RestoreEnd, RestorePart, RestoreProgress,
    RestoredLease, SourceRoot, Standby, StandbyMetadata, UserChange, UsersAndSettings,
};
use braid_proto::cluster_version::{ClusterVersion, Gate};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::AuthUserGrantRoleRequest;
use braid_proto::pb::{BackupKeys, BackupPosition};
use braid_world::backoff::Backoff;
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use prost::Message as _;
use ring::digest::{SHA256, digest};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::by_key::BlockWindow;
use super::increments;
use super::lease_spans::LeaseSpans;
use super::scan::BackupScan;
use super::source::{BackupSource, LoadTask};
use crate::backup::point_in_time::UNKNOWN_TTL;
use crate::backup::warn;
use crate::calls::{TASKS_PER_SERVER, affordable_tasks};

/// Compressed bytes of a request. It becomes a file in RocksDB, so a proxy with little memory gets fewer at a time rather than tiny ones.
const PART_BYTES_MIN: usize = 4 << 20;
/// Enough for a file that the stores need not merge, even if the data cannot be compressed.
const PART_BYTES_MAX: usize = 20 << 20;
/// Requests shrink to this if the stores take no more of them.
const SHRUNK_PART_BYTES_MIN: usize = 1 << 20;
/// `Gate::Since0_8`: the most memory of a part that is sent uncompressed.
const PLAIN_PART_BYTES_MAX: usize = 8 << 20;
const LEASES_PER_MESSAGE: usize = 256;
/// How long one request is repeated while endpoints respond, but cannot complete it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// History is compacted after this much of incremental backups, measured like [`crate::sort::memory_of`].
const COMPACT_BYTES: usize = 32 << 20;
/// Pauses while full stores drop compacted history.
const SPACE_BACKOFF: Backoff = Backoff::from_millis(250, 2_000);
/// The roles whose users can log in to a cluster that is being filled.
const ADMIN_ROLES: [&str; 2] = ["root", "braid-admin"];

/// The cluster that is filled.
pub struct RestoreTarget {
    pub client: Arc<CommandClient>,
    /// See [`BackupSource::identity`].
    pub source: String,
    /// False if history is compacted on the way, and at the end.
    keeps_history: bool,
    /// See [`Self::use_secret`].
    secret: RefCell<Option<AsciiMetadataValue>>,
    /// The source's administrators, which are sent with every load.
    pub root: RefCell<Option<SourceRoot>>,
    /// That of the progress which this command continues: see [`RestoreProgress::recoveries`].
    pub recoveries: Cell<u32>,
    /// What was loaded since the last compaction.
    pub uncompacted_bytes: Cell<usize>,
    /// While a hash needs the history, it is compacted only if a store is full.
    pub needs_history: Cell<bool>,
}

/// What a restore ends with.
#[derive(Default)]
pub struct Ending {
    pub leases: Vec<RestoredLease>,
    pub spans: LeaseSpans,
    /// See [`FinishRestoreRequest::leases_if_attached`].
    pub leases_if_attached: Vec<RestoredLease>,
    pub users: UsersAndSettings,
    pub auth_revision: u64,
    /// See [`FinishRestoreRequest::stored_metadata`].
    pub stored_metadata: Option<Bytes>,
    /// See [`FinishRestoreRequest::accepts_wrong_keys`].
    pub accepts_wrong_keys: bool,
    /// See [`FinishRestoreRequest::has_explicit_bump`].
    pub has_explicit_bump: bool,
    pub end: RestoreEnd,
}

impl Ending {
    pub fn of_scan(BackupScan { leases, spans, users, auth_revision, .. }: BackupScan, end: RestoreEnd) -> Self {
        Self { leases, spans, users, auth_revision, end, ..Self::default() }
    }

    /// For a standby, which finds the keys of its leases itself.
    pub fn of_content(MetadataContent { part, leases_if_attached }: MetadataContent, end: RestoreEnd) -> Self {
        let RestorePart { leases, users, settings, auth_revision, .. } = part.unwrap_or_default();
        let users = UsersAndSettings { users, settings };
        Self { leases, leases_if_attached, users, auth_revision, end, ..Self::default() }
    }
}

/// The cluster's last restore.
pub async fn last_restore(client: &CommandClient) -> Result<GetRestoreResponse> {
    let ask =
        async |session: EndpointSession| service(&session).get_restore(session.request(GetRestoreRequest {})).await;
    Ok(client.call_with_retry(ask).await?.into_inner())
}

/// The user root and the other administrators among `users`, if those enable authentication. `time` is that of their backup.
pub fn source_root(users: &[UserChange], time: i64) -> SourceRoot {
    let changes = || users.iter().filter_map(|change| change.change.as_ref());
    let has_auth = changes().any(|change| matches!(change, Change::Enable(_)));
    let user = changes().find_map(|change| match change {
        Change::AddUser(user) if has_auth && user.name == "root" => Some(user.clone()),
        _ => None,
    });
    let is_administrator =
        |grant: &AuthUserGrantRoleRequest| grant.user != "root" && ADMIN_ROLES.contains(&&*grant.role);
    let names: BTreeSet<&str> = changes()
        .filter_map(|change| match change {
            Change::GrantRole(grant) if is_administrator(grant) => Some(&*grant.user),
            _ => None,
        })
        .collect();
    let is_needed = |change: &&UserChange| match change.change.as_ref().filter(|_| has_auth) {
        Some(Change::AddRole(role)) => ADMIN_ROLES.contains(&&*role.name),
        Some(Change::AddUser(user)) => names.contains(&*user.name),
        Some(Change::GrantRole(grant)) => is_administrator(grant),
        _ => false,
    };
    SourceRoot { user, time, administrators: users.iter().filter(is_needed).cloned().collect() }
}

impl RestoreTarget {
    pub fn new(client: Arc<CommandClient>, source: String, keeps_history: bool) -> Self {
        let (secret, root, recoveries, uncompacted_bytes, needs_history) = Default::default();
        Self { client, source, keeps_history, secret, root, recoveries, uncompacted_bytes, needs_history }
    }

    /// Sends `secret` with all further calls, unless it is empty. The cluster then keeps callers without it from listing its keys, and from
    /// opening it with other users.
    pub fn use_secret(&self, secret: &str) {
        if let Some(secret) = secret.parse().ok().filter(|_| !secret.is_empty()) {
            self.secret.replace(Some(secret));
        }
    }

    pub fn has_secret(&self) -> bool {
        self.secret.borrow().is_some()
    }

    /// If the backup's `users` have authentication enabled, has the cluster copy the administrators, and uses the salted hash of root's password as the
    /// secret. Every kind of backup has it, and a resumed restore finds it again. Call this before the restore begins.
    pub fn protect(&self, users: &UsersAndSettings) {
        let root = source_root(&users.users, 0);
        match root.user.as_ref().map(|user| user.hashed_password.as_str()) {
            None => return,
            // Root has only a certificate.
            Some("") => {
                let encoded: Vec<u8> = users.users.iter().flat_map(UserChange::encode_to_vec).collect();
                self.use_secret(&STANDARD.encode(digest(&SHA256, &encoded)));
            }
            Some(hash) => self.use_secret(hash),
        }
        self.root.replace(Some(root));
    }

    pub fn request<T>(&self, session: &EndpointSession, message: T) -> Request<T> {
        let mut request = session.request(message);
        if let Some(secret) = &*self.secret.borrow() {
            request.metadata_mut().insert(RESTORE_SECRET, secret.clone());
        }
        request
    }

    /// Like [`last_restore`], with the secret. Without it, a protected checkpoint lacks the key at which the load continues.
    pub async fn last_restore(&self) -> Result<GetRestoreResponse> {
        let ask = async |session: EndpointSession| {
            service(&session).get_restore(self.request(&session, GetRestoreRequest {})).await
        };
        Ok(self.client.call_with_retry(ask).await?.into_inner())
    }

    /// `None` if this restore was completed before.
    pub async fn begin(&self, dry_run: bool, standby: Option<Standby>) -> Result<Option<BeginRestoreResponse>> {
        let request = BeginRestoreRequest { source: self.source.clone(), dry_run, standby, is_migration: false };
        let begun = self.client.call_with_retry(async |session| {
            let begun = service(&session).begin_restore(self.request(&session, request.clone())).await;
            unless(begun, |status| status.code() == Code::AlreadyExists)
        });
        Ok(begun.await?.ok())
    }

    /// Loads the keys that `begun` reports as missing. Returns the progress after that.
    pub async fn load(
        &self,
        source: &Arc<BackupSource>,
        scan: &mut BackupScan,
        begun: BeginRestoreResponse,
        metadata: Option<&StandbyMetadata>,
    ) -> Result<RestoreProgress> {
        let (done, revision) = (begun.progress.clone().unwrap_or_default(), scan.summary.revision);
        self.recoveries.set(done.recoveries);
        if done.is_loaded {
            // A checkpoint written by 0.5.0 has no count.
            return Ok(RestoreProgress { revision, keys: done.keys.filter(|_| done.revision == revision), ..done });
        }
        let bar = progress::items("restoring changes", Some(scan.changes_left));
        let full_revision = match &**source {
            BackupSource::EtcdSnapshot(_) => revision,
            BackupSource::Archive(past, _) => past.links[0].0.revision.min(revision),
        };
        let mut loaded = RestoreProgress { sent: full_revision, keys: scan.keys, ..done.clone() };
        let cuts = std::mem::take(&mut scan.sampler).cuts();
        if done.next_key.is_empty() && done.revision == 0 && !cuts.is_empty() {
            self.send(&mut 1, RestorePart { cuts, ..RestorePart::default() }, loaded.clone()).await?;
        }
        let tasks = source.tasks(&done);
        let counted = self.load_full(source, tasks, &begun, &loaded, &bar).await?;
        (loaded.revision, loaded.keys) = (loaded.revision.max(full_revision), loaded.keys.or(counted));
        self.load_increments(source, loaded, metadata, &bar).await
    }

    /// Loads the full backup up to the revision that `begun` has as sent. Returns the number of live keys if the source has counted them.
    async fn load_full(
        &self,
        source: &Arc<BackupSource>,
        tasks: Vec<LoadTask>,
        cluster: &BeginRestoreResponse,
        begun: &RestoreProgress,
        bar: &ProgressBar,
    ) -> Result<Option<u64>> {
        let (at_once, part_bytes) = shares(cluster, self.client.endpoint_count(), affordable_tasks());
        let takes_blocks = ClusterVersion::from_wire(cluster.cluster_version).allows(Gate::Since0_8);
        let plain_bytes = (!takes_blocks).then_some(part_bytes.min(PLAIN_PART_BYTES_MAX));
        // The first key that each unfinished task may not have loaded completely.
        let next_keys: RefCell<BTreeMap<usize, Bytes>> =
            RefCell::new(tasks.iter().map(|task| task.start.clone()).enumerate().collect());
        let load = async |(at, task): (usize, LoadTask)| {
            let (end, until, keeps_history) = (task.end.clone(), begun.sent, self.keeps_history);
            let range = BackupKeys { end, until, keeps_history, ..BackupKeys::default() };
            let (mut start, mut turn, mut bytes_max) = (task.start.clone(), at + 1, part_bytes);
            let mut window = BlockWindow::open(Arc::clone(source), task, part_bytes);
            while let Some(blocks) = Some(window.first(bytes_max).await?).filter(|blocks| !blocks.is_empty()) {
                next_keys.borrow_mut().insert(at, start.clone());
                let next_key = next_keys.borrow().values().next().cloned().unwrap_or_default();
                let (progress, sent) = (RestoreProgress { next_key, ..begun.clone() }, blocks.len());
                let keys =
                    BackupKeys { blocks, start: start.clone(), is_last: sent == window.blocks.len(), ..range.clone() };
                let position = self.send_blocks(&mut turn, keys, progress.clone(), plain_bytes).await?;
                bar.inc(position.changes);
                let taken = window.blocks.drain(..sent.min(position.blocks as usize));
                // The last block stays if a history may continue. Counting it as taken lets requests of one or two blocks grow again.
                let is_whole = taken.len() + 1 >= sent;
                let taken_bytes: usize = taken.map(|block| block.compressed.len()).sum();
                if position.blocks > 0 || position.next_key > start {
                    start = Bytes::copy_from_slice(&position.next_key);
                    let last_bytes = if position.is_repeat { 0 } else { bytes_max };
                    bytes_max =
                        next_part_bytes(last_bytes, if is_whole { bytes_max } else { taken_bytes }).min(part_bytes);
                    continue;
                }
                // The key's history may fit into a request of the full size.
                if std::mem::replace(&mut bytes_max, part_bytes) < part_bytes {
                    continue;
                }
                let mut history = window.take_history(&start, until).await?;
                while let Some(part) = history.next().await {
                    bar.inc(part.txns.iter().map(|txn| txn.changes.len() as u64).sum());
                    self.send(&mut turn, part, progress.clone()).await?;
                }
                history.end().await?;
                start = [&start[..], &[0]].concat().into();
            }
            next_keys.borrow_mut().remove(&at);
            anyhow::Ok(window.counted_keys)
        };
        // In order, because the checkpoint cannot pass an unfinished task.
        let counts: Vec<Option<u64>> =
            stream::iter(tasks.into_iter().enumerate()).map(load).buffered(at_once).try_collect().await?;
        Ok(counts.into_iter().flatten().next())
    }

    /// Records `progress`, and then loads the first keys of `keys`. `Gate::Since0_8`: with `plain_bytes`, that much is decoded here.
    async fn send_blocks(
        &self,
        turn: &mut usize,
        keys: BackupKeys,
        progress: RestoreProgress,
        plain_bytes: Option<usize>,
    ) -> Result<BackupPosition> {
        let Some(plain_bytes) = plain_bytes else {
            let loaded =
                self.send_request(turn, LoadRestoreRequest { keys: Some(keys), ..Default::default() }, progress);
            return loaded.await?.context("an endpoint has ignored the backup's blocks: upgrade all servers");
        };
        let decode = move || {
            let mut cursor = KeyCursor::new(&keys, b"")?;
            Ok::<_, String>((cursor.transactions(plain_bytes)?, cursor.position))
        };
        let (txns, position) = world::off_thread(decode).await?.map_err(Error::msg)?;
        self.send(turn, RestorePart { txns, by_key: true, ..RestorePart::default() }, progress).await.map(|()| position)
    }

    /// Loads the changes after `done`. Returns the progress after that. A standby stores `metadata`, that of the end, with each progress.
    pub async fn load_increments(
        &self,
        source: &Arc<BackupSource>,
        mut done: RestoreProgress,
        metadata: Option<&StandbyMetadata>,
        bar: &ProgressBar,
    ) -> Result<RestoreProgress> {
        let (source, start, keeps_history) = (Arc::clone(source), done.clone(), self.keeps_history);
        let mut windows = read_ahead(move |take| match &*source {
            BackupSource::EtcdSnapshot(_) => Ok(()),
            BackupSource::Archive(past, _) => increments::read(past, start, keeps_history, take),
        });
        let mut turn = 1;
        while let Some(window) = windows.next().await {
            if !keeps_history && self.uncompacted_bytes.get() >= COMPACT_BYTES && !self.needs_history.get() {
                self.compact().await?;
            }
            self.uncompacted_bytes.set(self.uncompacted_bytes.get() + window.bytes);
            for part in window.parts {
                let sent = part.txns.last().map_or(0, |txn| txn.revision);
                self.send(&mut turn, part, RestoreProgress { sent, ..done.clone() }).await?;
            }
            if let Some(now) = window.done {
                done = RestoreProgress { history_id: done.history_id, marks: done.marks, ..now };
                let metadata = metadata.cloned().map(|end| match end.revision == done.revision {
                    true => end,
                    false => StandbyMetadata { revision: done.revision, time: 0, ..end },
                });
                self.send_with_metadata(&mut turn, RestorePart::default(), done.clone(), metadata).await?;
            }
            bar.inc(window.changes);
        }
        windows.end().await.map(|()| done)
    }

    /// Records `progress`, and then loads `part`.
    pub async fn send(&self, turn: &mut usize, part: RestorePart, progress: RestoreProgress) -> Result<()> {
        self.send_with_metadata(turn, part, progress, None).await
    }

    /// The same, and a standby stores `metadata` together with the progress.
    pub async fn send_with_metadata(
        &self,
        turn: &mut usize,
        part: RestorePart,
        progress: RestoreProgress,
        metadata: Option<StandbyMetadata>,
    ) -> Result<()> {
        self.send_request(turn, LoadRestoreRequest { part: Some(part), metadata, ..Default::default() }, progress)
            .await
            .map(drop)
    }

    /// Completes `request` with `progress` and the source, and sends it.
    async fn send_request(
        &self,
        turn: &mut usize,
        request: LoadRestoreRequest,
        progress: RestoreProgress,
    ) -> Result<Option<BackupPosition>> {
        let has_history = !self.keeps_history && progress.revision > 0;
        let progress = Some(RestoreProgress { recoveries: self.recoveries.get(), ..progress });
        let root = self.root.borrow().clone();
        let request = LoadRestoreRequest { source: self.source.clone(), progress, root, ..request };
        let (mut full_since, mut backoff) = (None::<Instant>, SPACE_BACKOFF);
        loop {
            let may_wait = has_history && full_since.is_none_or(|since| since.elapsed() < RETRY_TIMEOUT);
            let load = async |session: EndpointSession| {
                let loaded = service(&session).load_restore(self.request(&session, request.clone())).await;
                unless(loaded, |status| may_wait && status.message() == error::NO_SPACE.message)
            };
            if let Ok(loaded) = self.retry(turn, load).await? {
                return Ok(loaded.position);
            }
            if full_since.is_none() {
                warn("a store is full; waiting for it to drop compacted history");
                full_since = Some(Instant::now());
                self.compact().await?;
            }
            sleep(backoff.advance()).await;
        }
    }

    /// Discards the history before the checkpoint.
    pub async fn compact(&self) -> Result<()> {
        let request = CompactRestoreRequest { source: self.source.clone(), revision: 0 };
        let compact = async |session: EndpointSession| {
            service(&session).compact_restore(self.request(&session, request.clone())).await
        };
        self.retry(&mut 1, compact).await?;
        self.uncompacted_bytes.set(0);
        Ok(())
    }

    /// Restores leases, users and settings, and opens the cluster. The inner error says why it does not have what was `loaded`.
    pub async fn finish(&self, ending: &Ending, loaded: &RestoreProgress) -> Result<Result<RestoreDone, Status>> {
        let _bar = progress::waiting("restoring leases and users");
        let request = |part| FinishRestoreRequest { source: self.source.clone(), part, ..Default::default() };
        let mut requests = Vec::new();
        for leases in ending.leases.chunks(LEASES_PER_MESSAGE) {
            let spans = leases.iter().flat_map(|lease| ending.spans.of(lease.id)).cloned().collect();
            let part = Some(RestorePart { leases: leases.to_vec(), ..RestorePart::default() });
            requests.push(FinishRestoreRequest { spans, ..request(part) });
        }
        for leases in ending.leases_if_attached.chunks(LEASES_PER_MESSAGE) {
            requests.push(FinishRestoreRequest { leases_if_attached: leases.to_vec(), ..request(None) });
        }
        let UsersAndSettings { users, settings } = ending.users.clone();
        let (auth_revision, stored_metadata) = (ending.auth_revision, ending.stored_metadata.clone());
        let part =
            Some(RestorePart { users, settings, auth_revision, end: Some(ending.end), ..RestorePart::default() });
        let progress = Some(RestoreProgress { recoveries: self.recoveries.get(), ..loaded.clone() });
        requests.push(FinishRestoreRequest {
            progress,
            stored_metadata,
            unknown_ttl: UNKNOWN_TTL,
            accepts_wrong_keys: ending.accepts_wrong_keys,
            has_explicit_bump: ending.has_explicit_bump,
            ..request(part)
        });
        let finish = async |session: EndpointSession| {
            let finished =
                service(&session).finish_restore(self.request(&session, stream::iter(requests.clone()))).await;
            unless(finished, |status| matches!(status.code(), Code::DataLoss | Code::OutOfRange))
        };
        self.retry(&mut 1, finish).await
    }

    /// Repeats `call`, and leaves `turn` at the endpoint that has completed it.
    pub async fn retry<T>(
        &self,
        turn: &mut usize,
        call: impl AsyncFn(EndpointSession) -> Result<T, Status>,
    ) -> Result<T> {
        let mut failing_since: Option<Instant> = None;
        let asked = self.client.call_round_robin(*turn, async |session| {
            let status = match call(session).await {
                Err(status) if self.client.must_end(&status).is_none() => status,
                ended => return ended,
            };
            *turn += 1;
            let since = failing_since.get_or_insert_with(|| {
                warn(format_args!("{}; retrying", reason(&status)));
                Instant::now()
            });
            Err(if since.elapsed() > RETRY_TIMEOUT { Status::aborted(reason(&status)) } else { status })
        });
        asked.await
    }
}

/// How many key ranges are loaded in parallel, and the compressed bytes of their requests.
fn shares(cluster: &BeginRestoreResponse, endpoints: usize, affordable: usize) -> (usize, usize) {
    let bytes_max = cluster.bytes_in_flight_max as usize;
    let part_bytes = (bytes_max / TASKS_PER_SERVER).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
    let by_proxies = (bytes_max / part_bytes).max(1) * endpoints;
    (by_proxies.min(TASKS_PER_SERVER * cluster.stores.max(1) as usize).min(affordable), part_bytes)
}

/// The size of a range's next request. A store with little memory takes only the first blocks, and the others are sent again. The size falls
/// slowly from `last_bytes`, because a request also ends early at the end of a region.
fn next_part_bytes(last_bytes: usize, taken_bytes: usize) -> usize {
    (last_bytes / 4 * 3).max(taken_bytes / 2 * 3).max(SHRUNK_PART_BYTES_MIN)
}

pub fn service(session: &EndpointSession) -> RestorationClient<Channel> {
    RestorationClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX)
}

/// Makes the errors that the caller handles a result of the call, so that they are not retried.
fn unless<T>(
    response: Result<tonic::Response<T>, Status>,
    is_handled: impl Fn(&Status) -> bool,
) -> Result<Result<T, Status>, Status> {
    match response {
        Err(status) if !is_handled(&status) => Err(status),
        response => Ok(response.map(tonic::Response::into_inner)),
    }
}

/// Items that another thread reads ahead.
pub struct ReadAhead<T, R> {
    items: mpsc::Receiver<T>,
    thread: tokio::task::JoinHandle<Result<R>>,
}

pub fn read_ahead<T: Send + 'static, R: Send + 'static>(
    read: impl FnOnce(&mut dyn FnMut(T) -> Result<()>) -> Result<R> + Send + 'static,
) -> ReadAhead<T, R> {
    // In a simulation, the reader cannot wait for the receiver, which has the same thread.
    let is_simulated = world::is_simulated();
    let (sender, items) = mpsc::channel(if is_simulated { Semaphore::MAX_PERMITS } else { 1 });
    let mut send = move |item| {
        let is_sent = if is_simulated { sender.try_send(item).is_ok() } else { sender.blocking_send(item).is_ok() };
        ensure!(is_sent, "the restore has ended");
        Ok(())
    };
    ReadAhead { items, thread: world::off_thread(move || read(&mut send)) }
}

impl<T, R> ReadAhead<T, R> {
    /// After `None`, only [`Self::end`] says whether everything was read.
    pub async fn next(&mut self) -> Option<T> {
        self.items.recv().await
    }

    pub async fn end(self) -> Result<R> {
        self.thread.await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_follow_what_the_store_takes() {
        let mib_after = |first_mib: usize, store_mib: usize, requests: usize| {
            let next = |bytes: usize, _| next_part_bytes(bytes, bytes.min(store_mib << 20));
            (0..requests).fold(first_mib << 20, next) >> 20
        };
        assert_eq!(mib_after(20, 4, 5), 6);
        assert_eq!(mib_after(20, 0, 1), 15, "the end of a region costs no large file");
        assert_eq!(mib_after(4, 16, 4), 20);
        assert_eq!(mib_after(20, 0, 20), 1);
    }

    #[test]
    fn more_stores_load_more_ranges_as_far_as_proxies_and_the_machine_allow() {
        let shares_of = |stores, proxy_mib: u64, endpoints| {
            let cluster = BeginRestoreResponse { stores, bytes_in_flight_max: proxy_mib << 20, ..Default::default() };
            let (at_once, part_bytes) = shares(&cluster, endpoints, 32);
            (at_once, part_bytes >> 20)
        };
        assert_eq!([0, 1, 3, 100].map(|stores| shares_of(stores, 1_024, 1).0), [4, 4, 12, 32]);
        assert_eq!([1, 3].map(|endpoints| shares_of(6, 128, endpoints)), [(6, 20), (18, 20)]);
        assert_eq!(shares_of(3, 32, 1), (4, 8));
        assert_eq!(shares_of(3, 2, 3), (3, 4), "proxies with little memory get one range each");
    }
}
