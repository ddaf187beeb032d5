//! How proxies and placement reach this store's regions: in the same process, or over gRPC.

mod auth_check;
mod batch_get;
mod connection;
mod coordinator;
mod framing;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::id::{ClusterId, RegionId, StoreId};
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::region_store_server::RegionStore;
use braid_proto::pb::{
    Busy, ChangePeersRequest, ChangePeersResponse, CheckConnectionRequest, CheckConnectionResponse,
    CreateRegionsRequest, CreateRegionsResponse, DecideRequest, GrantLeaseRequest, LeaseRange, LockRequest,
    MergeRegionRequest, MergeRegionResponse, NotLeader, Refusal, RegionEpoch, RegionRequest, RegionResponse,
    RequestFrame, ResponseFrame, Saturation, SplitRegionRequest, SplitRegionResponse, TransferLeaderRequest,
    TransferLeaderResponse, WatchFeed, WatchOrder, region_request, region_response,
};
use braid_proto::service::{BoxFuture, RegionService};
use braid_proto::span::{txn_within, txn_writes};
use braid_store_client::operation::rule;
use braid_store_client::stores::CheckedOver;
use braid_store_client::stores::connection::drained;
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::eval::EvalRequest;
use braid_store_core::pipeline::{Command, LastAgentTxn, LeaseCommand, busy, timed_out};
use braid_world::cpu_saturation;
use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::admin;
use crate::backup;
use crate::flow_control::ThrottleDecision;
use crate::frontier;
use crate::hash;
use crate::leases;
use crate::merge;
use crate::read::{self, cache_miss::once_cached};
use crate::region::{RegionPeer, ResponseSender, etcd_error, refusal};
use crate::regions::{AwaitedLeader, RegionRegistry};
use crate::request_scope::check_addressee;
use crate::restore;
use crate::two_phase;

/// Serves the regions of one store.
pub struct LocalRegions {
    regions: Arc<RegionRegistry>,
}

impl LocalRegions {
    pub fn new(regions: Arc<RegionRegistry>) -> Self {
        Self { regions }
    }

    /// Serves a request whose peer does not serve yet, after a [hold](RegionRegistry::hold) if that may help.
    fn hold_and_serve(&self, mut request: RegionRequest) -> BoxFuture<RegionResponse> {
        let (id, timeout) = (RegionId(request.region_id), Duration::from_millis(request.timeout_ms.into()));
        let hold = awaited_by(&request).and_then(|awaited| self.regions.hold(awaited, request.encoded_len(), timeout));
        let Some(hold) = hold else { return self.serve(self.regions.get(id), request) };
        let (local, arrived) = (Self::new(Arc::clone(&self.regions)), Instant::now());
        Box::pin(trace::with_phases(move || async move {
            let wait = trace::wait(RequestPhase::Retry);
            hold.await;
            drop(wait);
            request.timeout_ms = timeout.saturating_sub(arrived.elapsed()).as_millis() as u32;
            // The process may have been paused (rule P4).
            if request.timeout_ms == 0 {
                return refusal(timed_out("the deadline passed while the request waited for a leader"));
            }
            local.serve(local.regions.get(id), request).await
        }))
    }

    fn serve(&self, region: Option<Arc<RegionPeer>>, request: RegionRequest) -> BoxFuture<RegionResponse> {
        auth_check::serve(&self.regions.context().sequencer, request, |request| self.dispatch(region, request))
    }

    fn dispatch(&self, region: Option<Arc<RegionPeer>>, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let Some(region) = region else {
            return ready(refusal(self.regions.missing(RegionId(request.region_id))));
        };
        let (epoch, auth_version) = (request.epoch.unwrap_or_default(), request.auth_version);
        let timeout = Duration::from_millis(request.timeout_ms.into());
        if let Some(op) = &request.op {
            if is_leader_view_stale(&region) && !rule(op).any_replica {
                return ready(refusal(Refusal { reason: Some(Reason::NotLeader(NotLeader { leader: None })) }));
            }
            region.record_load(op);
        }
        match request.op {
            Some(region_request::Op::Read(read)) if !read.together.is_empty() => {
                let regions = Arc::clone(&self.regions);
                Box::pin(trace::with_phases(move || batch_get::read(regions, read.together, read.read_at, timeout)))
            }
            Some(region_request::Op::Read(read)) => {
                Box::pin(trace::with_phases(move || read::read(region, read, epoch, timeout)))
            }
            Some(region_request::Op::Put(put)) => write(region, epoch, timeout, auth_version, EvalRequest::Put(put)),
            Some(region_request::Op::DeleteRange(delete)) => {
                write(region, epoch, timeout, auth_version, EvalRequest::DeleteRange(delete))
            }
            Some(region_request::Op::Txn(txn)) if !txn_writes(&txn) => {
                Box::pin(trace::with_phases(move || read::txn(region, txn, epoch, timeout)))
            }
            Some(region_request::Op::Txn(txn)) => {
                let request = EvalRequest::Txn(txn);
                match request.needs_key_counts() {
                    true => once_counted(region, timeout, move |region| {
                        write(region, epoch, timeout, auth_version, request)
                    }),
                    false => write(region, epoch, timeout, auth_version, request),
                }
            }
            Some(region_request::Op::Lock(lock)) if lock.reads.iter().any(|read| read.count_only) => {
                once_counted(region, timeout, move |region| self::lock(region, epoch, timeout, lock))
            }
            Some(region_request::Op::Lock(lock)) => self::lock(region, epoch, timeout, lock),
            Some(region_request::Op::Decide(DecideRequest { txn, last_agent: Some(sent), .. })) => {
                decide_as_last_agent(
                    region,
                    epoch,
                    timeout,
                    auth_version,
                    Box::new(LastAgentTxn::new(txn.unwrap_or_default(), *sent)),
                )
            }
            Some(region_request::Op::Decide(decide)) => {
                let span_ok = decide.shares.first().is_some_and(|own| holds(&region, &own.key));
                submit_authorized(&region, epoch, auth_version, Command::Decide(decide), span_ok)
            }
            Some(region_request::Op::Release(release)) => {
                let all = || Command::Release(release.txn.unwrap_or_default());
                submit_command(&region, epoch, release.token.map_or_else(all, Command::ReleaseLock), true)
            }
            Some(region_request::Op::Commit(commit)) => {
                let span_ok = commit.share.as_ref().is_some_and(|share| holds(&region, &share.key));
                submit_command(&region, epoch, Command::Commit(commit), span_ok)
            }
            Some(region_request::Op::Outcome(question)) => Box::pin(two_phase::outcome(region, question, epoch)),
            Some(region_request::Op::Hold(hold)) => Box::pin(two_phase::txn_heartbeat(region, hold, epoch)),
            Some(region_request::Op::Frontier(request)) => Box::pin(frontier::serve(region, request, epoch, timeout)),
            Some(region_request::Op::Hash(request)) => {
                Box::pin(hash::serve(Arc::clone(&self.regions), region, request, epoch, timeout))
            }
            Some(region_request::Op::Versions(request)) => {
                Box::pin(backup::serve(Arc::clone(&self.regions), region, request, epoch, timeout))
            }
            Some(region_request::Op::Restore(restore)) => restore::serve(region, restore, epoch, timeout),
            Some(region_request::Op::UsedLeases(request)) => {
                Box::pin(restore::used_leases::serve(Arc::clone(&self.regions), region, request, epoch, timeout))
            }
            // In a task of its own: what was started is completed even if the caller goes away.
            Some(region_request::Op::Absorb(request)) => {
                let absorbed = tokio::spawn(merge::absorb(region, request));
                Box::pin(async move { absorbed.await.unwrap_or_else(|_| refusal(outcome_unknown())) })
            }
            Some(region_request::Op::Frozen(_)) => ready(merge::frozen(&region)),
            Some(region_request::Op::GrantLease(_) | region_request::Op::KeepLease(_))
                if !region.context().lease_clock.has_heard_placement() =>
            {
                ready(refusal(busy("the store has not heard from placement since its start")))
            }
            Some(region_request::Op::GrantLease(grant)) => {
                let GrantLeaseRequest { id, ttl, ranges, has_ended } = grant;
                // A repeated grant must learn that its lease exists, also at the limit.
                let is_new = || {
                    let pipeline = region.pipeline();
                    pipeline.serving_term_for_leases(&[id], epoch).is_ok() && pipeline.leases().get(id).is_none()
                };
                let command = match ranges.is_empty() && !has_ended {
                    true if region.context().rejects_grants() && is_new() => {
                        return ready(etcd_error(error::TOO_MANY_LEASES));
                    }
                    true => LeaseCommand::Grant { id, ttl },
                    false => LeaseCommand::Restore { id, ttl, ranges, has_ended },
                };
                submit_authorized(&region, epoch, auth_version, command.into(), holds(&region, &lease_key(id)))
            }
            Some(region_request::Op::RevokeLease(revoke)) => {
                let response = submit_lease_command(&region, epoch, revoke.id, LeaseCommand::Revoke(revoke.id));
                leases::revoked(&region, revoke.id, response, timeout)
            }
            Some(region_request::Op::RegisterLease(register)) => {
                let LeaseRange { start, end } = register.range.unwrap_or_default();
                let command = LeaseCommand::Register { id: register.id, range: KeyRange { start, end } };
                submit_lease_command(&region, epoch, register.id, command)
            }
            Some(region_request::Op::KeepLease(keep)) if keep.ids.is_empty() => {
                Box::pin(leases::keep_alive(region, keep.id, epoch))
            }
            Some(region_request::Op::KeepLease(keep)) => Box::pin(leases::keep_alive_batch(region, keep.ids, epoch)),
            Some(region_request::Op::LeaseState(state)) => {
                Box::pin(leases::state(region, state.id, state.at_once, epoch))
            }
            Some(region_request::Op::ListLeases(_)) => Box::pin(leases::list(region, epoch)),
            Some(region_request::Op::AttachLease(attach)) => {
                submit_command(&region, epoch, LeaseCommand::Attach(attach.id).into(), true)
            }
            Some(region_request::Op::AttachedKeys(keys)) => {
                let keys =
                    LeaseCommand::Keys { id: keys.lease, close: keys.close, after: keys.after.unwrap_or_default() };
                submit_command(&region, epoch, keys.into(), true)
            }
            None => ready(refusal(busy("this version does not support the requested operation"))),
        }
    }
}

impl RegionService for LocalRegions {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        match self.regions.get(RegionId(request.region_id)) {
            Some(region) if !region.awaits_leader() => self.serve(Some(region), request),
            _ => self.hold_and_serve(request),
        }
    }

    fn saturation(&self) -> Saturation {
        Saturation {
            cpu: cpu_saturation::is_saturated(),
            writes: self.regions.context().flow.is_saturated(),
            disk_reads: read::cache_miss::are_readers_saturated(),
            scans: read::are_scans_saturated(),
        }
    }

    fn follower_read(
        &self,
        region: RegionId,
        epoch: RegionEpoch,
        range: &RangeRequest,
        timeout: Duration,
        auth_version: Option<u64>,
    ) -> Option<BoxFuture<RegionResponse>> {
        read::follower_read::range(&self.regions.get(region)?, range, epoch, timeout, auth_version)
    }

    fn can_be_followed(&self) -> bool {
        true
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        Some(self.regions.publisher().serve_local(orders))
    }
}

/// What `request` may be held for. `None`: it needs no leader, or wants its answer at once.
fn awaited_by(request: &RegionRequest) -> Option<AwaitedLeader> {
    use region_request::Op;
    let waits_for_merge = match request.op.as_ref().filter(|op| !rule(op).any_replica)? {
        Op::Frontier(question) if question.newest => return None,
        Op::Read(_) | Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::GrantLease(_) | Op::KeepLease(_) => {
            !request.holds_locks
        }
        _ => false,
    };
    Some(AwaitedLeader {
        region: RegionId(request.region_id),
        epoch: request.epoch.unwrap_or_default(),
        waits_for_merge,
    })
}

/// Whether the peer cannot tell who leads, because its raft worker hangs and it has not heard from a quorum (rule V2).
fn is_leader_view_stale(region: &RegionPeer) -> bool {
    region.context().log_hangs.load(Ordering::Relaxed) && !region.handle().has_quorum(region.handle().term())
}

/// Calls `serve` once the region's counts are built. The region evaluates one request after the other, and a scan of all its keys would
/// block the others.
fn once_counted(
    region: Arc<RegionPeer>,
    timeout: Duration,
    serve: impl FnOnce(Arc<RegionPeer>) -> BoxFuture<RegionResponse> + Send + 'static,
) -> BoxFuture<RegionResponse> {
    if region.data().is_counted() || region.with_pipeline(|pipeline, _| pipeline.leading()).is_none() {
        return serve(region);
    }
    Box::pin(async move {
        let counted = Arc::clone(&region);
        // If the data cannot be read, the evaluation finds that too, and returns an error.
        match read::spawn_with_timeout(timeout, move || counted.data().build_counts()).await {
            Ok(Ok(())) => {}
            Ok(Err(damage)) => tracing::warn!(region = %region.id(), %damage, "the keys of a region cannot be counted"),
            Err(response) => return response,
        }
        serve(region).await
    })
}

/// Locks what a transaction over several regions touches in this region.
fn lock(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    lock: LockRequest,
) -> BoxFuture<RegionResponse> {
    let spans_of = |lock: &LockRequest| {
        lock.reads.iter().map(|read| KeyRange { start: read.start.clone(), end: read.end.clone() }).collect()
    };
    once_cached(region, timeout, lock, spans_of, move |region, left, lock| lock_throttled(region, epoch, left, lock))
}

fn lock_throttled(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    mut lock: LockRequest,
) -> BoxFuture<RegionResponse> {
    // A leader that may have lost its quorum should not attract a decision, whose outcome would be unknown to the client.
    lock.early = lock.early && region.handle().has_quorum(region.handle().term());
    lock.timeout_ms = timeout.as_millis() as u32;
    let key_ranges = lock.ranges.iter().map(|range| (&range.start, &range.end));
    let reads = lock.reads.iter().map(|read| (&read.start, &read.end));
    let range = region.handle().region().range();
    let within =
        |(start, end): (&Bytes, &Bytes)| range.contains_range(&KeyRange { start: start.clone(), end: end.clone() });
    let span_ok = key_ranges.chain(reads).all(within);
    let turn = region.context().flow.admit(timeout, || if lock.puts { lock.encoded_len() } else { 0 });
    let submit = move |region: &RegionPeer, reply| region.submit(Command::Lock(lock), epoch, span_ok, reply);
    let locked = throttled(region, turn, submit);
    // This may wait a long time for others. A caller that has stopped waiting must not get a lock.
    Box::pin(
        async move { tokio::time::timeout(timeout, locked).await.unwrap_or_else(|_| refusal(cancelled_response())) },
    )
}

fn decide_as_last_agent(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    auth_version: Option<u64>,
    decision: Box<LastAgentTxn>,
) -> BoxFuture<RegionResponse> {
    let term = region.handle().term();
    if region.handle().has_quorum(term) || !region.leads() {
        return decide_throttled(region, epoch, timeout, auth_version, decision);
    }
    // If this leader has lost its quorum, the outcome would be unknown, and the other regions would stay locked.
    Box::pin(async move {
        let confirmed = region.response_if_leader(term, epoch, LastAgentTxn::OVER).await;
        match confirmed.result {
            Some(region_response::Result::Refusal(_)) => confirmed,
            _ => decide_throttled(region, epoch, timeout, auth_version, decision).await,
        }
    })
}

fn decide_throttled(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    auth_version: Option<u64>,
    decision: Box<LastAgentTxn>,
) -> BoxFuture<RegionResponse> {
    once_cached(
        region,
        timeout,
        decision,
        |decision| decision.accesses.iter().map(|(span, _)| span.clone()).collect(),
        move |region, left, decision| {
            let turn = region.context().flow.admit(left, || added_bytes(&decision.request));
            throttled(region, turn, move |region, reply| {
                let range = region.handle().region().range();
                let span_ok = decision.accesses.iter().all(|(span, _)| range.contains_range(span));
                region.submit_authorized(Command::LastAgent(decision), epoch, span_ok, auth_version, reply);
            })
        },
    )
}

fn write(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    auth_version: Option<u64>,
    request: EvalRequest,
) -> BoxFuture<RegionResponse> {
    once_cached(region, timeout, request, spans_of, move |region, left, request| {
        write_throttled(region, epoch, left, auth_version, request)
    })
}

/// The keys that the evaluation of `request` may read.
fn spans_of(request: &EvalRequest) -> Vec<KeyRange> {
    match request {
        EvalRequest::Put(put) => vec![KeyRange::user(&put.key, b"")],
        EvalRequest::DeleteRange(delete) => vec![KeyRange::user(&delete.key, &delete.range_end)],
        EvalRequest::Txn(txn) => read::spans_of(txn),
    }
}

/// What `request` counts for flow control.
fn added_bytes(request: &EvalRequest) -> usize {
    match request {
        EvalRequest::Put(put) => put.encoded_len(),
        EvalRequest::Txn(txn) if request.has_puts() => txn.encoded_len(),
        EvalRequest::Txn(_) | EvalRequest::DeleteRange(_) => 0,
    }
}

fn write_throttled(
    region: Arc<RegionPeer>,
    epoch: RegionEpoch,
    timeout: Duration,
    auth_version: Option<u64>,
    request: EvalRequest,
) -> BoxFuture<RegionResponse> {
    let turn = region.context().flow.admit(timeout, || added_bytes(&request));
    throttled(region, turn, move |region, reply| {
        let range = region.handle().region().range();
        let span_ok = match &request {
            EvalRequest::Put(put) => range.contains_range(&KeyRange::user(&put.key, b"")),
            EvalRequest::DeleteRange(delete) => range.contains_range(&KeyRange::user(&delete.key, &delete.range_end)),
            EvalRequest::Txn(txn) => txn_within(txn, &range),
        };
        region.submit_authorized(Command::Evaluate(request), epoch, span_ok, auth_version, reply);
    })
}

/// Calls `submit` when it is this request's turn. Usually that is at once, and always if another store leads the region, which the answer
/// then says.
pub fn throttled(
    region: Arc<RegionPeer>,
    turn: ThrottleDecision,
    submit: impl FnOnce(&RegionPeer, ResponseSender) + Send + 'static,
) -> BoxFuture<RegionResponse> {
    let (reply, response) = oneshot::channel();
    let answered = async move { response.await.unwrap_or_else(|_| refusal(outcome_unknown())) };
    match turn {
        ThrottleDecision::At(_) | ThrottleDecision::Later(_) if !region.leads() => {
            submit(&region, reply);
            Box::pin(answered)
        }
        ThrottleDecision::Now => {
            submit(&region, reply);
            Box::pin(answered)
        }
        ThrottleDecision::At(turn) => Box::pin(trace::with_phases(move || async move {
            trace::sleep_until(RequestPhase::Throttle, turn).await;
            submit(&region, reply);
            drop(region);
            answered.await
        })),
        ThrottleDecision::Later(wait) => {
            let what = "this store is waiting for RocksDB compaction".to_owned();
            ready(refusal(Refusal {
                reason: Some(Reason::Busy(Busy {
                    what,
                    retry_after_ms: wait.as_millis() as u32,
                    ..Default::default()
                })),
            }))
        }
    }
}

fn submit_command(
    region: &RegionPeer,
    epoch: RegionEpoch,
    command: Command,
    span_ok: bool,
) -> BoxFuture<RegionResponse> {
    submit_authorized(region, epoch, None, command, span_ok)
}

/// See [`RegionPeer::submit_authorized`].
fn submit_authorized(
    region: &RegionPeer,
    epoch: RegionEpoch,
    auth_version: Option<u64>,
    command: Command,
    span_ok: bool,
) -> BoxFuture<RegionResponse> {
    let (reply, response) = oneshot::channel();
    region.submit_authorized(command, epoch, span_ok, auth_version, reply);
    Box::pin(async move { response.await.unwrap_or_else(|_| refusal(outcome_unknown())) })
}

/// Work on a lease whose record is in the region.
fn submit_lease_command(
    region: &RegionPeer,
    epoch: RegionEpoch,
    id: i64,
    lease: LeaseCommand,
) -> BoxFuture<RegionResponse> {
    submit_command(region, epoch, lease.into(), holds(region, &lease_key(id)))
}

fn holds(region: &RegionPeer, key: &[u8]) -> bool {
    region.handle().region().range().contains(key)
}

/// The caller has stopped waiting, so nobody reads this.
fn cancelled_response() -> Refusal {
    braid_store_core::pipeline::unknown("the request's deadline has expired")
}

/// The region's peer was removed while it had the request, so the outcome is unknown.
fn outcome_unknown() -> Refusal {
    braid_store_core::pipeline::unknown("the region's peer was removed while the request was in progress")
}

pub fn ready(response: RegionResponse) -> BoxFuture<RegionResponse> {
    Box::pin(std::future::ready(response))
}

/// The gRPC side: proxy -> store (Serve), placement -> store (the rest).
pub struct RegionStoreService {
    cluster_id: ClusterId,
    store_id: StoreId,
    regions: Arc<RegionRegistry>,
    local: Arc<dyn RegionService>,
    orders: Arc<admin::AdminExecutor>,
    /// True once the store closes, after it has handed over its leaders.
    stopped: watch::Receiver<bool>,
}

impl RegionStoreService {
    pub fn new(
        cluster_id: ClusterId,
        store_id: StoreId,
        regions: Arc<RegionRegistry>,
        local: Arc<LocalRegions>,
        orders: Arc<admin::AdminExecutor>,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        Self { cluster_id, store_id, regions, local, orders, stopped }
    }

    /// Requests go through `local`, which passes them on to the store's regions.
    pub fn through(self, local: Arc<dyn RegionService>) -> Self {
        Self { local, ..self }
    }
}

#[tonic::async_trait]
impl RegionStore for RegionStoreService {
    type ServeStream = BoxStream<'static, Result<ResponseFrame, Status>>;

    async fn serve(
        &self,
        request: tonic::Request<Streaming<RequestFrame>>,
    ) -> Result<Response<Self::ServeStream>, Status> {
        if *self.stopped.borrow() {
            return Err(drained(0));
        }
        let stopped = self.stopped.clone();
        let mut frames = request.into_inner();
        let first = frames.message().await?;
        if let Some(frame) = &first {
            check_addressee((self.cluster_id, self.store_id), (frame.cluster_id, frame.to_store))?;
        }
        let (answers, outgoing) = mpsc::channel(connection::FRAMES_READY);
        let local = Arc::new(coordinator::CoordinatorConnection::new(Arc::clone(&self.local)));
        let budget = self.regions.context().cluster.budget().clone();
        let regions = Arc::clone(&self.regions);
        tokio::spawn(async move {
            let serving = connection::serve(local.clone(), budget, first, frames, answers, stopped);
            regions.context().busy_peak.measure(pin!(serving)).await;
            local.abort_transactions(&regions);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn split_region(
        &self,
        request: tonic::Request<SplitRegionRequest>,
    ) -> Result<Response<SplitRegionResponse>, Status> {
        let request = request.into_inner();
        let id = RegionId(request.region_id);
        let Some(region) = self.regions.get(id) else {
            return Ok(Response::new(SplitRegionResponse {
                refusal: Some(self.regions.missing(id)),
                ..Default::default()
            }));
        };
        let orders = Arc::clone(&self.orders);
        run_admin_task(tokio::spawn(async move { orders.split(region, request).await })).await
    }

    async fn transfer_leader(
        &self,
        request: tonic::Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let id = RegionId(request.region_id);
        let Some(region) = self.regions.get(id) else {
            return Ok(Response::new(TransferLeaderResponse {
                refusal: Some(self.regions.missing(id)),
                ..Default::default()
            }));
        };
        let orders = Arc::clone(&self.orders);
        run_admin_task(tokio::spawn(async move { orders.transfer_leader(region, request).await })).await
    }

    async fn change_peers(
        &self,
        request: tonic::Request<ChangePeersRequest>,
    ) -> Result<Response<ChangePeersResponse>, Status> {
        let request = request.into_inner();
        let id = RegionId(request.region_id);
        let Some(region) = self.regions.get(id) else {
            return Ok(Response::new(ChangePeersResponse {
                refusal: Some(self.regions.missing(id)),
                ..Default::default()
            }));
        };
        Ok(Response::new(self.orders.change_peers(region, request).await))
    }

    async fn merge_region(
        &self,
        request: tonic::Request<MergeRegionRequest>,
    ) -> Result<Response<MergeRegionResponse>, Status> {
        let request = request.into_inner();
        let id = RegionId(request.region_id);
        let Some(region) = self.regions.get(id) else {
            return Ok(Response::new(MergeRegionResponse {
                refusal: Some(self.regions.missing(id)),
                ..Default::default()
            }));
        };
        let orders = Arc::clone(&self.orders);
        run_admin_task(tokio::spawn(async move { orders.merge(region, request).await })).await
    }

    async fn create_regions(
        &self,
        request: tonic::Request<CreateRegionsRequest>,
    ) -> Result<Response<CreateRegionsResponse>, Status> {
        let request = request.into_inner();
        if request.cluster_id != self.cluster_id.0 {
            let failed = format!("this store belongs to cluster {}", self.cluster_id);
            return Ok(Response::new(CreateRegionsResponse { failed }));
        }
        Ok(Response::new(self.orders.create(request.regions).await))
    }

    async fn check_connection(
        &self,
        request: tonic::Request<CheckConnectionRequest>,
    ) -> Result<Response<CheckConnectionResponse>, Status> {
        let caller = StoreId(request.into_inner().call_back_store_id);
        if caller.0 != 0 {
            let cluster = Arc::clone(&self.regions.context().cluster);
            let failed =
                |why| Status::unavailable(format!("store {} cannot connect back to {caller}: {why}", self.store_id));
            cluster.check_connection(caller, CheckedOver::NewConnection, None).await.map_err(failed)?;
        }
        Ok(Response::new(CheckConnectionResponse {}))
    }
}

/// Waits for the result of an order. The order runs in a task of its own, so that what was started, such as a barrier, is ended even if the
/// caller goes away.
async fn run_admin_task<T>(order: JoinHandle<T>) -> Result<Response<T>, Status> {
    let ended = order.await.map(Response::new);
    ended.map_err(|error| Status::internal(format!("braid: an admin command failed: {error}")))
}

#[cfg(test)]
mod tests;
