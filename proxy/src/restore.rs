//! braid's Restoration service on the client port: fills an empty cluster with the data of another one.
//!
//! ```text
//!  is it empty? ─► keys, at their own revisions ─► no foreign writes? ─► the sequencer goes beyond them ─► compaction ─► users
//!                    │ regions in parallel ([`region_queues`])                                                             │
//!                    └ which regions have keys of which lease ───────────────────────► leases, with their full time ◄──────┘
//! ```
//!
//! Reads do not see these keys until the sequencer has moved beyond them. So if the restore ends early, the cluster looks empty, and
//! regions with such keys accept no writes (`store::region::effects`). Leases are restored after the keys, and none expires until the cluster
//! opens. If the source has authentication enabled, its administrators arrive before the first key, and the other users before the cluster opens.
//!
//! The newest revision of a cluster without any write can be higher than those of the keys, because it rises with every change of
//! placement's leader. Reads have been told then that there is nothing up to there. So the cluster always continues above it. Until then,
//! reads could see a part of the keys, and regions accept writes. The leader can also change after a restore has ended early, and the crash
//! that ends it often causes that. So before the first key is sent, placement always stores that a restore is unfinished. Until it is
//! complete, the cluster is closed (`crate::context::closed`), and `/health` rejects clients.
//!
//! A full backup arrives as compressed blocks instead, which a proxy passes to one region without reading them (`put_blocks`).
//!
//! A restore, a standby and a migration all do this in many calls, with a checkpoint in placement (`resumable`), which lets them compact
//! on the way and count the keys at the end.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use braid_auth::RequiredPermissions;
use braid_common::backup_blocks::BLOCK_BYTES_MAX;
use braid_common::pool::explain;
use braid_control::audit::Audited;
use braid_control::loss;
use braid_control::pb::restoration_server::Restoration;
use braid_control::pb::standby_report::Finding;
use braid_control::pb::{
    BeginRestoreRequest, BeginRestoreResponse, CompactRestoreRequest, CompactRestoreResponse, FinishRestoreRequest,
    GetRestoreRequest, GetRestoreResponse, ListRestoredRequest, ListRestoredResponse, LoadRestoreRequest,
    LoadRestoreResponse, ReadRestoredRequest, ReadRestoredResponse, ReportRestoreRequest, ReportRestoreResponse,
    ReportStandbyResponse, RestoreCheckpoint, RestoreDone, RestoreEnd, RestorePart, RestoredLease, RestoredSetting,
    ShowRestoredRequest, ShowRestoredResponse, StandbyReport, UserChange,
};
use braid_placement_client::{ClientError, RevisionClient};
use braid_proto::cluster_version::Gate;
use braid_proto::error;
use braid_proto::frozen_text::NOT_RESTORED;
use braid_proto::id::Revision;
use braid_proto::key::{KeyRange, all_leases, user_key};
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::{
    BackupKeys, BackupPosition, CompactRequest, GrantLeaseRequest, LeaseRange, RestoreRequest, RestoredChange,
    RestoredTxn, region_request, region_response,
};
use braid_store_client::read_revision::placement_unavailable;
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_client::route_table::Route;
use braid_store_client::{RegionClient, read_revision};
use braid_world::backoff::Backoff;
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::{Mutex, oneshot};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::audit;
use crate::auth::RightsAge;
use crate::backup::settings;
use crate::backup::{step, timeouts};
use crate::cluster::members;
use crate::context::ProxyContext;
use crate::kv::range;
use crate::lease::{self, grant, list};
use crate::restore_secret::{SecretDigest, protected_restore};
use crate::store_response::unexpected;

mod leftover_check;
mod loaded_keys;
mod pre_split;
mod region_queues;
mod resumable;
mod route_groups;
mod users;

use region_queues::{ReadyRestoreBatch, RestoreBatch, RestoreQueues};
use route_groups::RouteGroups;

/// How often a request is sent if its outcome stays unknown, because leaders keep changing.
const ATTEMPTS: u32 = 5;
/// Pause before a change is repeated. It grows by this much each time.
const PAUSE: Duration = Duration::from_millis(100);
/// Placement does not enable authentication until a server that has stopped was unresponsive for ten seconds. The restore waits for longer.
const SILENT: Duration = Duration::from_secs(15);
/// Maximum size of a part. That is several times the usual size, because a single value may be large.
pub const PART_BYTES_MAX: usize = BLOCK_BYTES_MAX;
/// Leases that are granted in parallel.
const LEASES_AT_ONCE: usize = 64;
/// Time between two restores that users other than root report, so that they cannot flood the log.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
const WRITTEN: &str = "braid: there were writes to the cluster during the restore; start again with empty data \
                       directories, and keep clients disconnected until the restore completes";

pub struct RestoreService {
    context: Arc<ProxyContext>,
    /// Held for [`REPORT_INTERVAL`]. The limit on requests in flight bounds its queue.
    report_turn: Mutex<()>,
}

/// Who may make a call without a login while a restore with a secret fills the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Callers {
    /// The call checks the secret itself, or a command needs it before it can read the secret from its backups.
    Any,
    WithSecret,
}

impl RestoreService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context, report_turn: Mutex::default() }
    }

    /// Fails unless the caller is root, authentication is off, or a restore with a secret fills the cluster and `callers` allows the call.
    /// Returns the request's secret, and its message.
    async fn authorize<T: Audited>(&self, request: Request<T>, callers: Callers) -> Result<(SecretDigest, T), Status> {
        let (secret, timeouts) = (SecretDigest::of(request.metadata())?, self.context.timeouts(request.metadata()));
        let needs_no_login = |restore: Option<RestoreCheckpoint>| {
            restore.is_some_and(|checkpoint| callers == Callers::Any || checkpoint.secret_digest == secret.0)
        };
        if needs_no_login(protected_restore(&self.context, timeouts).await?) {
            audit::request(request.get_ref());
        } else if let Err(denial) = self.context.require_root(&request).await
            // Another load may have given a standby its secret and its root meanwhile.
            && !needs_no_login(protected_restore(&self.context, timeouts).await?)
        {
            return Err(denial);
        }
        Ok((secret, request.into_inner()))
    }

    /// Whether the caller has the role root. Unlike a check of its rights, this audits no denial.
    fn is_root<T>(&self, request: &Request<T>) -> bool {
        let user = self.context.auth.known_user(request.metadata().as_ref(), request.extensions().get());
        user.is_some_and(|user| self.context.auth.read(|auth_store| auth_store.require_root(&user).is_ok()))
    }
}

#[tonic::async_trait]
impl Restoration for RestoreService {
    async fn begin_restore(
        &self,
        request: Request<BeginRestoreRequest>,
    ) -> Result<Response<BeginRestoreResponse>, Status> {
        let is_root = self.is_root(&request);
        let (secret, request) = self.authorize(request, Callers::Any).await?;
        Box::pin(resumable::begin(&self.context, &secret, is_root, request)).await.map(Response::new)
    }

    async fn load_restore(
        &self,
        request: Request<LoadRestoreRequest>,
    ) -> Result<Response<LoadRestoreResponse>, Status> {
        let callers = if resumable::adds_data(request.get_ref()) { Callers::Any } else { Callers::WithSecret };
        let (secret, request) = self.authorize(request, callers).await?;
        let position = Box::pin(resumable::load(&self.context, &secret, request)).await?;
        Ok(Response::new(LoadRestoreResponse { position }))
    }

    async fn get_restore(&self, request: Request<GetRestoreRequest>) -> Result<Response<GetRestoreResponse>, Status> {
        let is_root = self.is_root(&request);
        let (secret, _) = self.authorize(request, Callers::Any).await?;
        resumable::get(&self.context, &secret, is_root).await.map(Response::new)
    }

    async fn compact_restore(
        &self,
        request: Request<CompactRestoreRequest>,
    ) -> Result<Response<CompactRestoreResponse>, Status> {
        let (secret, request) = self.authorize(request, Callers::WithSecret).await?;
        Box::pin(resumable::compact(&self.context, &secret, request)).await?;
        Ok(Response::new(CompactRestoreResponse {}))
    }

    async fn list_restored(
        &self,
        request: Request<ListRestoredRequest>,
    ) -> Result<Response<ListRestoredResponse>, Status> {
        let (secret, request) = self.authorize(request, Callers::Any).await?;
        Box::pin(resumable::list(&self.context, &secret, request)).await.map(Response::new)
    }

    async fn show_restored(
        &self,
        request: Request<ShowRestoredRequest>,
    ) -> Result<Response<ShowRestoredResponse>, Status> {
        let (secret, request) = self.authorize(request, Callers::Any).await?;
        let revision = Box::pin(resumable::show(&self.context, &secret, &request.source)).await?;
        Ok(Response::new(ShowRestoredResponse { revision }))
    }

    async fn read_restored(
        &self,
        request: Request<ReadRestoredRequest>,
    ) -> Result<Response<ReadRestoredResponse>, Status> {
        let (secret, request) = self.authorize(request, Callers::Any).await?;
        let ranges = Box::pin(resumable::read(&self.context, &secret, request)).await?;
        Ok(Response::new(ReadRestoredResponse { ranges }))
    }

    async fn raise_revision(&self, request: Request<RestoreEnd>) -> Result<Response<RestoreDone>, Status> {
        self.context.require_root(&request).await?;
        let before = self.context.sequencer.max_seen_revision().1;
        self.context.must_be_open().await?;
        let revision = with_bump(RestoreEnd { compacted: 0, ..request.into_inner() }).revision;
        until_known(false, |_| skip_to(&self.context.sequencer, revision)).await?;
        let revision = read_revision::take(&self.context.sequencer, step()).await?.revision;
        audit::revision_raised(before, revision);
        Ok(Response::new(RestoreDone { revision, ..RestoreDone::default() }))
    }

    async fn report_standby(&self, request: Request<StandbyReport>) -> Result<Response<ReportStandbyResponse>, Status> {
        let is_problem = matches!(request.get_ref().finding, Some(Finding::Problem(_)));
        let callers = if is_problem { Callers::Any } else { Callers::WithSecret };
        let (secret, report) = self.authorize(request, callers).await?;
        resumable::report(&self.context, &secret, report).await?;
        Ok(Response::new(ReportStandbyResponse {}))
    }

    async fn finish_restore(
        &self,
        request: Request<Streaming<FinishRestoreRequest>>,
    ) -> Result<Response<RestoreDone>, Status> {
        let (secret, requests) = self.authorize(request, Callers::WithSecret).await?;
        let restored = Box::pin(resumable::finish(&self.context, &secret, requests)).await?;
        self.context.heartbeater.fresh_or_last_status().await;
        Ok(Response::new(restored))
    }

    async fn report_restore(
        &self,
        request: Request<ReportRestoreRequest>,
    ) -> Result<Response<ReportRestoreResponse>, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let caller = self.context.caller(&request, RightsAge::Newest, timeouts).await?;
        let ReportRestoreRequest { key, range_end, revision, puts, deletes, succeeded } = request.into_inner();
        // A restore reads the whole range, but needs write permission only for the keys that differ.
        _ = caller.authorize(|| Ok(RequiredPermissions::read(&key, &range_end)))?;
        audit::with(move |record| {
            record.text("key", key).text("range_end", range_end);
            record.display("revision", revision).display("puts", puts).display("deletes", deletes);
        });
        if !caller.is_root() {
            let _turn = self.report_turn.lock().await;
            sleep(REPORT_INTERVAL).await;
        }
        audit::with(|record| record.end_reported(succeeded));
        Ok(Response::new(ReportRestoreResponse {}))
    }
}

struct RestoreSession<'s> {
    context: &'s Arc<ProxyContext>,
    /// The ranges with keys of each lease.
    ranges: HashMap<i64, Vec<LeaseRange>>,
    leases: Vec<RestoredLease>,
    users: Vec<UserChange>,
    auth_revision: u64,
    settings: Vec<RestoredSetting>,
    queues: RestoreQueues,
    in_flight: JoinSet<Result<SentPart, Status>>,
}

/// The result of sending a part to a region.
struct SentPart {
    queue: Bytes,
    /// The load, if the region no longer has all of these keys.
    left: Option<RestoreBatch>,
    /// The region's response to blocks.
    position: Option<BackupPosition>,
}

impl<'s> RestoreSession<'s> {
    /// Every call may repeat an earlier one, so what the cluster already has is skipped.
    fn new(context: &'s Arc<ProxyContext>) -> Self {
        Self {
            context,
            auth_revision: 0,
            ranges: HashMap::new(),
            leases: Vec::new(),
            users: Vec::new(),
            settings: Vec::new(),
            queues: RestoreQueues::default(),
            in_flight: JoinSet::new(),
        }
    }

    /// Takes the leases, users and settings of `part`.
    fn add_metadata(&mut self, part: RestorePart) {
        self.leases.extend(part.leases);
        self.users.extend(part.users);
        self.settings.extend(part.settings);
        self.auth_revision = self.auth_revision.max(part.auth_revision);
    }

    /// Sends transactions with internal keys to their regions.
    async fn spread(&mut self, RestoreBatch { txns, by_key, once_more }: RestoreBatch) -> Result<(), Status> {
        for (route, txns) in self.by_region(txns).await?.in_order() {
            self.queues.add(&route.range, RestoreBatch { txns, by_key, once_more });
        }
        self.send();
        Ok(())
    }

    /// Sends the next part to every region that is not busy.
    fn send(&mut self) {
        while let Some(ReadyRestoreBatch { queue, load }) = self.queues.next() {
            let RestoreBatch { txns, by_key, once_more } = load;
            let request = RestoreRequest { txns, again: true, by_key, once_more, keys: None };
            self.in_flight.spawn(put_in(Arc::clone(&self.context.regions), queue, request));
        }
    }

    /// Continues after a region has responded.
    async fn on_part_sent(&mut self, sent: Result<Result<SentPart, Status>, JoinError>) -> Result<(), Status> {
        let SentPart { queue, left, .. } = sent.map_err(|error| Status::internal(format!("braid: {error}")))??;
        let mut anew = Vec::new();
        match left {
            None => self.queues.done(queue),
            Some(load) => anew = self.queues.cut(&queue, load),
        }
        anew.extend(self.queues.released());
        self.send();
        for load in anew {
            self.spread(load).await?;
        }
        Ok(())
    }

    /// Waits until the regions have received everything.
    async fn wait_for_delivery(&mut self) -> Result<(), Status> {
        while let Some(sent) = self.in_flight.join_next().await {
            self.on_part_sent(sent).await?;
        }
        Ok(())
    }

    /// Finds the route of each change.
    async fn by_region(&mut self, txns: Vec<RestoredTxn>) -> Result<RouteGroups, Status> {
        let mut groups = RouteGroups::default();
        let mut last: Option<Arc<Route>> = None;
        for RestoredTxn { revision, changes } in txns {
            for change in changes {
                let key = change.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
                let route = match last.take().filter(|route| route.range.contains(&key)) {
                    Some(route) => route,
                    None => self.context.regions.find(&key, step()).await?,
                };
                groups.add(&route, revision, change);
                last = Some(route);
            }
        }
        Ok(groups)
    }

    /// Like [`Self::make_visible`], at a revision that nothing was read at.
    async fn continue_above_reads(&self, end: RestoreEnd) -> Result<i64, Status> {
        let bound = read_revision::take(&self.context.sequencer, step()).await?;
        let revision = end.revision.max(bound.revision + 1);
        let compacted = if end.bump > 0 && end.compacted == end.revision { revision } else { end.compacted };
        self.make_visible(RestoreEnd { revision, compacted, ..end }).await
    }

    /// Restores leases and settings, and opens the cluster, whose newest revision is `revision`. With `ends_leases`, no lease
    /// can be renewed (rule L7).
    async fn open(mut self, revision: i64, ends_leases: bool) -> Result<RestoreDone, Status> {
        let leases = std::mem::take(&mut self.leases);
        let granted = leases.len() as u64;
        self.grant_all(leases, ends_leases).await?;
        let settings = std::mem::take(&mut self.settings);
        let not_set = until_known(false, |_| settings::set(self.context, settings.clone(), timeouts())).await?;
        mark_finished(self.context).await?;
        tracing::info!(revision, ?not_set, "restored a backup");
        Ok(RestoreDone { revision, not_set, leases: granted, has_ended_leases: ends_leases, ..RestoreDone::default() })
    }

    /// Makes the data visible to reads. Returns the newest revision.
    async fn make_visible(&self, end: RestoreEnd) -> Result<i64, Status> {
        let before = read_revision::take(&self.context.sequencer, step()).await?.revision;
        // If this is repeated, the newest revision is `end.revision` already.
        let revision = if before > end.revision { before + 1 } else { end.revision };
        until_known(false, |_| skip_to(&self.context.sequencer, revision)).await?;
        let newest = read_revision::take(&self.context.sequencer, step()).await?;
        if end.compacted > newest.compacted {
            self.compact(end.compacted).await?;
        }
        Ok(newest.revision)
    }

    async fn compact(&self, revision: i64) -> Result<(), Status> {
        until_known(true, |again| self.compact_once(revision, again)).await
    }

    /// `again`: an earlier request may have done it. The same applies to the other changes.
    async fn compact_once(&self, revision: i64, again: bool) -> Result<(), Status> {
        let timeouts = timeouts();
        let response = self.context.placement.compact(CompactRequest { revision }, timeouts.deadline).await;
        match response.map_err(|error| placement_unavailable(error, timeouts))?.error {
            Some(error) if again && error.message == error::COMPACTED.message => Ok(()),
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    async fn grant_all(&self, leases: Vec<RestoredLease>, ends_leases: bool) -> Result<(), Status> {
        let granted = leases.into_iter().map(|lease| self.grant(lease, ends_leases));
        stream::iter(granted).buffer_unordered(LEASES_AT_ONCE).try_collect().await
    }

    async fn grant(&self, RestoredLease { id, ttl, keys }: RestoredLease, ends_leases: bool) -> Result<(), Status> {
        let mut ranges = self.ranges.get(&id).cloned().unwrap_or_default();
        for key in keys {
            let key = user_key(&key);
            let is_known = |range: &LeaseRange| range.start <= key && (range.end.is_empty() || key < range.end);
            if !ranges.iter().any(is_known) {
                let route = self.context.regions.find(&key, step()).await?;
                ranges.push(LeaseRange { start: route.range.start.clone(), end: route.range.end.clone() });
            }
        }
        let has_ended = ends_leases || ttl < 0 && can_end_leases(self.context);
        let ttl = ttl.saturating_abs().clamp(grant::ttl_min(), grant::TTL_MAX);
        let op = region_request::Op::GrantLease(GrantLeaseRequest { id, ttl, ranges, has_ended });
        until_known(true, |again| self.grant_once(id, &op, again)).await
    }

    async fn grant_once(&self, id: i64, op: &region_request::Op, again: bool) -> Result<(), Status> {
        match lease::call_lease_region(self.context, id, op, step()).await? {
            region_response::Result::GrantLease(_) => Ok(()),
            region_response::Result::Error(error) if again && error.message == error::LEASE_EXISTS.message => Ok(()),
            other => Err(unexpected(other)),
        }
    }
}

fn can_end_leases(context: &ProxyContext) -> bool {
    context.placement.cluster_version().allows(Gate::Since0_8)
}

/// `end` with the revision at which the cluster continues after a loss, if it has a bump.
fn with_bump(end: RestoreEnd) -> RestoreEnd {
    if end.bump <= 0 {
        return end;
    }
    let revision = loss::next_revision_with_bump(end.revision.saturating_sub(end.bump), end.bump, world::unix_ms());
    RestoreEnd { revision, compacted: if end.compacted == end.revision { revision } else { end.compacted }, ..end }
}

/// Fails unless the cluster is new. Returns the sequencer's epoch and newest revision.
async fn must_be_empty(context: &Arc<ProxyContext>) -> Result<(u64, i64), Status> {
    let call = step();
    let bound = read_revision::take(&context.sequencer, call).await?;
    let begun = (context.sequencer.max_seen_revision().0, bound.revision);
    let keys = loaded_keys::count(context).await?;
    let leases: usize =
        list::list_in(context, all_leases(), call).await?.iter().map(|response| response.leases.len()).sum();
    let users = crate::backup::users(context).await?.user_names().len();
    // At the first revision there is nothing yet that a compaction could discard.
    let is_compacted = bound.compacted > Revision::INITIAL.0;
    if keys > 0 || leases > 0 || users > 0 || is_compacted {
        return Err(Status::failed_precondition(format!(
            "braid: this cluster is in use: it has {keys} keys, {leases} leases and {users} users at revision \
                 {}{}. A backup can only be restored into a new cluster, whose servers start with empty data \
                 directories",
            bound.revision,
            if is_compacted { ", and earlier history was compacted" } else { "" }
        )));
    }
    leftover_check::must_be_blank(context, bound.revision).await?;
    Ok(begun)
}

/// Fails if a client has written since [`must_be_empty`] returned these.
async fn must_be_unwritten(context: &ProxyContext, (epoch, revision): (u64, i64)) -> Result<(), Status> {
    let bound = read_revision::take(&context.sequencer, step()).await?;
    // A new sequencer starts above the previous one, even if there were no writes.
    if context.sequencer.max_seen_revision().0 == epoch && bound.revision != revision {
        return Err(Status::aborted(WRITTEN));
    }
    Ok(())
}

/// Has the sequencer skip all revisions up to `revision`.
async fn skip_to(numbers: &RevisionClient, revision: i64) -> Result<(), Status> {
    if read_revision::take(numbers, step()).await?.revision >= revision {
        return Ok(());
    }
    let (sender, receiver) = oneshot::channel();
    numbers.request_above(revision - 1, 1, Box::new(move |response| _ = sender.send(response)));
    match receiver.await {
        Ok(Ok(_)) => Ok(()),
        // The sequencer did not respond within the time limit. It may have skipped them all the same.
        Ok(Err(_)) | Err(_) => Err(error::TIMEOUT_LEADER_FAIL.into()),
    }
}

/// Sends blocks to the region that has their first key.
async fn put_blocks(context: &ProxyContext, keys: BackupKeys) -> Result<BackupPosition, Status> {
    let request = RestoreRequest { keys: Some(Box::new(keys)), by_key: true, ..RestoreRequest::default() };
    let sent = put_in(Arc::clone(&context.regions), Bytes::new(), request).await?;
    // The region of the first key is always found, so only the size can be refused.
    sent.position.ok_or_else(|| error::REQUEST_TOO_LARGE.into())
}

/// Sends one part to a region. Retries if the outcome is unknown because the region's leader has changed. An earlier call may have
/// sent some of it.
async fn put_in(regions: Arc<RegionClient>, queue: Bytes, request: RestoreRequest) -> Result<SentPart, Status> {
    let keys =
        || request.txns.iter().flat_map(|txn| &txn.changes).filter_map(|change| change.kv.as_ref()).map(|kv| &kv.key);
    let start = request.keys.as_ref().map(|keys| user_key(&keys.start));
    let Some(anchor) = start.or_else(|| keys().min().cloned()) else {
        return Ok(SentPart { queue, left: None, position: None });
    };
    let last = keys().max().unwrap_or(&anchor).clone();
    let within = |range: &KeyRange| range.contains(&anchor) && range.contains(&last);
    let mut op = region_request::Op::Restore(request);
    let mut attempt = 1;
    loop {
        let region_call = RegionCall { anchor: &anchor, within, op: &op };
        let asked = regions.call(region_call, step().reporting_lost_regions()).await;
        let region_request::Op::Restore(request) = &mut op else { unreachable!("built above") };
        match asked {
            Ok(region_response::Result::Restore(done)) => {
                return Ok(SentPart { queue, left: None, position: done.position });
            }
            // Files can be ingested only where there are no keys. Otherwise the region adds what it lacks, change by change.
            Ok(region_response::Result::Error(error))
                if request.by_key && !request.once_more && error.message.starts_with(NOT_RESTORED) =>
            {
                request.once_more = true;
            }
            Ok(other) => return Err(unexpected(other)),
            Err(CallError::Spread | CallError::TooLarge) => {
                tracing::debug!("a region was split during the restore");
                let RestoreRequest { txns, by_key, once_more, .. } = std::mem::take(request);
                let left = RestoreBatch { txns, by_key, once_more };
                return Ok(SentPart { queue, left: Some(left), position: None });
            }
            Err(CallError::Failed(status)) if is_unknown(&status) && attempt < ATTEMPTS => {
                tracing::info!(why = explain(&status), attempt, "resending part of a backup");
                (request.again, request.once_more) = (true, true);
                attempt += 1;
            }
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

/// Makes a change, and repeats it if its outcome is unknown. `change` is told whether it may have been made before: then it must not fail
/// because of that.
async fn until_known<T, F>(mut again: bool, change: impl Fn(bool) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut attempt = 1;
    loop {
        match change(again).await {
            Err(status) if is_unknown(&status) && attempt < ATTEMPTS => {
                tracing::info!(why = explain(&status), attempt, "retrying a change whose outcome is unknown");
                sleep(PAUSE * attempt).await;
                (again, attempt) = (true, attempt + 1);
            }
            ended => return ended,
        }
    }
}

/// Has placement store that no restore is unfinished.
async fn mark_finished(context: &ProxyContext) -> Result<(), Status> {
    until_confirmed(|| members::change(context, Change::SetRestoring(false), timeouts())).await
}

/// Makes a change of placement's alarms, and repeats it if placement has not confirmed it: the second time changes nothing. If the last one
/// were lost, the cluster would reject all changes although it has all of its data.
async fn until_confirmed<F>(change: impl Fn() -> F) -> Result<(), Status>
where
    F: Future<Output = Result<u64, Status>>,
{
    let mut attempt = 1;
    loop {
        match change().await {
            Err(status) if range::is_etcd_error(&status, error::TIMEOUT) && attempt < ATTEMPTS => {
                tracing::info!(attempt, "retrying a change that placement has not confirmed");
                sleep(PAUSE * attempt).await;
                attempt += 1;
            }
            ended => return ended.map(drop),
        }
    }
}

/// `Gate::Since0_8`: only the replay of users enables authentication in this way.
///
/// Makes a change of users, and repeats it for a while if placement does not accept it because of a server that has just stopped.
async fn until_accepted<T, F>(change: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let (begun, mut backoff) = (Instant::now(), Backoff::new(PAUSE, SILENT));
    loop {
        match change().await {
            Err(ClientError::Refused(status))
                if status.code() == Code::FailedPrecondition && begun.elapsed() < SILENT =>
            {
                tracing::info!(why = explain(&status), "placement does not accept user changes yet");
                sleep(backoff.advance()).await;
            }
            ended => return ended,
        }
    }
}

/// Whether the request may have been carried out in spite of the error.
fn is_unknown(status: &Status) -> bool {
    let lost = [error::TIMEOUT_LEADER_FAIL, error::TIMEOUT_CONNECTION_LOST];
    match status.code() {
        // Placement has not answered, or does not know whether its group has accepted the change.
        Code::Cancelled | Code::DeadlineExceeded | Code::Unknown => true,
        // A broken connection is the only error of this kind that has a cause.
        Code::Unavailable => status.source().is_some() || lost.iter().any(|lost| range::is_etcd_error(status, *lost)),
        _ => false,
    }
}

/// Converts the keys of transactions to internal ones.
fn internal(mut txns: Vec<RestoredTxn>) -> Vec<RestoredTxn> {
    let kvs = txns.iter_mut().flat_map(|txn| &mut txn.changes).filter_map(|RestoredChange { kv, .. }| kv.as_mut());
    kvs.for_each(|kv| kv.key = user_key(&kv.key));
    txns
}

#[cfg(test)]
mod tests {
    use braid_placement_client::{PlacementClient, RevisionClientConfig};
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::id::{ClusterId, StoreId};
    use braid_proto::pb::{
        EpochMismatch, NumberRequest, NumberResponse, Peer, Refusal, Region, RegionEpoch, RegionRequest,
        RegionResponse, RestoreResponse, Unknown, number_response, refusal,
    };
    use braid_proto::service::{BoxFuture, InProcessSequencer, RegionService};
    use parking_lot::Mutex;

    use super::*;

    /// A region whose leader changes while it processes a part.
    #[derive(Default)]
    struct Changing {
        taken: Mutex<Vec<RestoreRequest>>,
        /// The regions into which it is split after that, if it is.
        halves: Vec<Region>,
    }

    impl RegionService for Changing {
        fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
            let Some(region_request::Op::Restore(request)) = request.op else { unreachable!("nothing else is asked") };
            let mut taken = self.taken.lock();
            taken.push(request);
            let refuse = |reason| region_response::Result::Refusal(Refusal { reason: Some(reason) });
            let result = match taken.len() {
                1 => refuse(refusal::Reason::Unknown(Unknown {
                    why: "it leads no more".to_owned(),
                    ..Default::default()
                })),
                _ if self.halves.is_empty() => region_response::Result::Restore(RestoreResponse::default()),
                _ => refuse(refusal::Reason::EpochMismatch(EpochMismatch { current: self.halves.clone() })),
            };
            Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
        }
    }

    #[tokio::test]
    async fn a_change_whose_outcome_is_unknown_is_repeated() {
        let asked = Mutex::new(Vec::new());
        let change = |again: bool| {
            let mut asked = asked.lock();
            asked.push(again);
            std::future::ready(match asked.len() {
                1 => Err(Status::deadline_exceeded("the group has not answered")),
                2 => Err(error::TIMEOUT_LEADER_FAIL.into()),
                _ => Ok(()),
            })
        };
        until_known(false, change).await.expect("it is made in the end");
        assert_eq!(*asked.lock(), [false, true, true]);

        let asked = Mutex::new(0);
        let refused = |_: bool| {
            *asked.lock() += 1;
            std::future::ready(Err::<(), Status>(error::LEASE_EXISTS.into()))
        };
        let status = until_known(false, refused).await.expect_err("it is refused");
        assert!(range::is_etcd_error(&status, error::LEASE_EXISTS) && *asked.lock() == 1, "{status}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_ends_even_if_placement_does_not_confirm_it_at_once() {
        let asked = &Mutex::new(0);
        let ends = |error: error::EtcdStatus, after: u32| {
            *asked.lock() = 0;
            until_confirmed(move || {
                let mut asked = asked.lock();
                *asked += 1;
                std::future::ready(if *asked > after { Ok(0) } else { Err(error.into()) })
            })
        };
        ends(error::TIMEOUT, 2).await.expect("it is confirmed in the end");
        ends(error::TIMEOUT, u32::MAX).await.expect_err("it does not go on for ever");
        ends(error::MEMBER_NOT_FOUND, 1).await.expect_err("it is refused");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_stops_just_before_the_end_does_not_spoil_a_restore() {
        let begun = Instant::now();
        let enable = |silent: Duration| {
            let refusal = ClientError::Refused(Status::failed_precondition("n3 does not reach placement"));
            std::future::ready(if begun.elapsed() < silent { Err(refusal) } else { Ok(()) })
        };
        until_accepted(|| enable(Duration::from_secs(10))).await.expect("n3 counts as stopped by now");
        until_accepted(|| enable(Duration::MAX)).await.expect_err("it does not wait for ever");
    }

    /// A sequencer whose first answer with revisions is lost.
    #[derive(Default)]
    struct Forgetful {
        newest: Mutex<i64>,
        lost: Mutex<Option<u64>>,
    }

    impl InProcessSequencer for Forgetful {
        fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
            Box::pin(std::future::ready(self.respond(request)))
        }
    }

    impl Forgetful {
        fn respond(&self, request: &NumberRequest) -> NumberResponse {
            let NumberRequest { seq, count, above, .. } = *request;
            let (mut newest, mut lost) = (self.newest.lock(), self.lost.lock());
            let is_first = count > 0 && lost.is_none();
            if is_first {
                *lost = Some(seq);
            }
            let refusal = (*lost == Some(seq)).then(|| number_response::Refusal::Stale("it is lost".to_owned()));
            let base = above.max(*newest);
            if is_first || refusal.is_none() {
                *newest = base + i64::from(count);
            }
            NumberResponse { seq, epoch: 1, base, count, refusal, ..NumberResponse::default() }
        }
    }

    #[tokio::test]
    async fn revisions_are_skipped_once_even_if_the_answer_is_lost() {
        const END: i64 = 3_000_000;
        let placement = Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()]));
        let sequencer = Arc::new(Forgetful::default());
        let local = Arc::clone(&sequencer) as Arc<dyn InProcessSequencer>;
        let numbers = RevisionClient::start(RevisionClientConfig::new(1, 1), placement, Some(local));
        until_known(false, |_| skip_to(&numbers, END)).await.expect("it has skipped them");
        assert!(sequencer.lost.lock().is_some());
        assert_eq!(*sequencer.newest.lock(), END);
        numbers.stop();
    }

    /// A region on store 1.
    fn region(id: u64, version: u64, start: Bytes, end: Bytes) -> Region {
        let epoch = Some(RegionEpoch { conf_ver: 1, version });
        Region { id, epoch, start, end, peers: vec![Peer::voter(1, 1)] }
    }

    /// Sends keys with their history to `changing`, which is store 1. Also returns the request.
    async fn put_keys(changing: &Arc<Changing>, keys: &[&[u8]]) -> (SentPart, RestoreRequest) {
        let placement = Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()]));
        let regions = RegionClient::connect(ClusterId(1), placement);
        regions.add_local(StoreId(1), Arc::clone(changing) as Arc<dyn RegionService>);
        regions.router.learn(vec![region(7, 1, Bytes::new(), Bytes::new())]);
        let txn = |key: &&[u8]| {
            let kv = Some(KeyValue { key: user_key(key), ..KeyValue::default() });
            RestoredTxn { revision: 5, changes: vec![RestoredChange { kv, ..RestoredChange::default() }] }
        };
        let txns = keys.iter().map(txn).collect();
        let request = RestoreRequest { txns, by_key: true, ..RestoreRequest::default() };
        (put_in(regions, Bytes::new(), request.clone()).await.expect("it is taken"), request)
    }

    #[tokio::test]
    async fn what_nobody_knows_the_end_of_is_sent_once_more() {
        let changing = Arc::new(Changing::default());
        let (sent, request) = put_keys(&changing, &[b"k"]).await;
        assert!(sent.left.is_none());
        let once_more = RestoreRequest { again: true, once_more: true, ..request.clone() };
        assert_eq!(*changing.taken.lock(), [request, once_more]);
    }

    #[tokio::test]
    async fn the_halves_of_a_region_hear_that_they_may_have_the_keys() {
        let cut = user_key(b"m");
        let halves = vec![region(7, 2, Bytes::new(), cut.clone()), region(8, 2, cut, Bytes::new())];
        let changing = Arc::new(Changing { halves, ..Changing::default() });
        let (sent, request) = put_keys(&changing, &[b"a", b"z"]).await;
        let left = sent.left.expect("no region has all of the keys");
        assert!(left.by_key && left.once_more && left.txns == request.txns);
    }
}
