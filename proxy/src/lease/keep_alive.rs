//! LeaseKeepAlive: every request of a stream is answered as soon as the lease's region answers.
//!
//! 1. The client's requests are read at once, however many leases it renews. Unread requests would use up the connection's window, and
//!    later leases would have to wait for earlier ones.
//! 2. Each region is asked for all of its waiting leases, with one query at a time ([`queues`]). Only the responses for the same lease stay
//!    in order, because clients match them by id.
//! 3. If a region does not respond within the timeout of a request, the keep-alives are dropped silently, because an error would end the
//!    stream for all leases. The client sends them again, or lets the lease expire.
//! 4. If that harms no other lease, the stream ends with the error, so that the client tries another proxy. This is the case if no lease
//!    that it has renewed can still be alive and no other is waiting, or if this proxy is cut off.
//!
//! The stream needs no task of its own, because the connection polls it whenever the connection can send.

pub mod queues;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{KeepLeaseRequest, KeepLeaseResponse, KeptLease, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::regions::{CallError, RegionCall};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::keep_alive_auth::KeepAliveCaller;
use super::{call_lease_region, inline_lease_key};
use crate::auth::RightsAge;
use crate::context::ProxyContext;
use crate::context::retry::NoMemoryRetry;
use crate::context::retry::is_denial;
use crate::store_response::unexpected;
use queues::{RenewalQuery, RenewalQueues};

/// How long a stream still serves after the proxy has begun to stop: for keep-alives that were sent before the client saw GOAWAY.
const STOP_GRACE: Duration = Duration::from_millis(100);

pub type KeepAlives = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

/// Answers `requests`. The stream has only one query per region, however many leases are waiting.
pub fn open(
    context: &Arc<ProxyContext>,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + Unpin + 'static,
    caller: Arc<KeepAliveCaller>,
    require_leader: bool,
    stopped: watch::Receiver<bool>,
) -> KeepAlives {
    let asking = Arc::clone(context);
    Box::pin(KeepAliveStream {
        requests: Some(requests),
        queues: RenewalQueues::default(),
        queries: FuturesUnordered::new(),
        ask: move |question| send_query(Arc::clone(&asking), Arc::clone(&caller), question),
        responses: VecDeque::new(),
        lives_until: Instant::now(),
        heard: Instant::now(),
        failed: None,
        over: wait_for_end(Arc::clone(context), require_leader, stopped).boxed(),
        ended: false,
        context: Arc::clone(context),
    })
}

enum RenewalResult {
    /// The result of a query for these leases of one region.
    Batch(RegionId, Vec<i64>, Result<KeepLeaseResponse, CallError>),
    /// The result of a query for a single lease.
    Single(i64, Result<KeepLeaseResponse, Status>),
}

/// Sends a query to the region of its leases.
async fn send_query(context: Arc<ProxyContext>, caller: Arc<KeepAliveCaller>, question: RenewalQuery) -> RenewalResult {
    // `require_leader` determines when the stream ends, not which error a single region causes.
    let timeout = context.config.request_timeout;
    let timeouts = Timeouts::within(timeout);
    match question {
        RenewalQuery::Batch(region, ids) => {
            let attempt = |call: RequestContext| renew_batch(&context, &caller, &ids, call.giving_up_after(timeout));
            let response = context.retry(RightsAge::Checked, timeouts, &mut NoMemoryRetry, attempt).await;
            let response = response.map_err(CallError::Failed).and_then(|kept| kept.ok_or(CallError::Spread));
            RenewalResult::Batch(region, ids, response)
        }
        RenewalQuery::Single(id) => {
            let attempt = |call: RequestContext| renew(&context, &caller, id, call.giving_up_after(timeout));
            RenewalResult::Single(id, context.retry(RightsAge::Checked, timeouts, &mut NoMemoryRetry, attempt).await)
        }
    }
}

async fn renew(
    context: &ProxyContext,
    caller: &KeepAliveCaller,
    id: i64,
    call: RequestContext,
) -> Result<KeepLeaseResponse, Status> {
    caller.authorize(&[id], call).await?;
    let op = region_request::Op::KeepLease(KeepLeaseRequest { id, ids: Vec::new() });
    caller.confirmed(Box::pin(call_lease_region(context, id, &op, call)), call).await?.and_then(kept)
}

/// Asks one region to renew the leases `ids`, of which there is at least one. `None`: their records are no longer in one region.
async fn renew_batch(
    context: &ProxyContext,
    caller: &KeepAliveCaller,
    ids: &[i64],
    call: RequestContext,
) -> Result<Option<KeepLeaseResponse>, Status> {
    caller.authorize(ids, call).await?;
    let keys = ids.iter().map(|id| inline_lease_key(*id));
    let (first, last) = (keys.clone().min().unwrap_or_default(), keys.max().unwrap_or_default());
    let op = region_request::Op::KeepLease(KeepLeaseRequest { id: 0, ids: ids.to_vec() });
    let within = |range: &KeyRange| range.contains(&last);
    let renewal = Box::pin(context.regions.call(RegionCall { anchor: &first, within, op: &op }, call));
    match caller.confirmed(renewal, call).await? {
        Ok(response) => kept(response).map(Some),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => Ok(None),
    }
}

fn kept(response: region_response::Result) -> Result<KeepLeaseResponse, Status> {
    match response {
        region_response::Result::KeepLease(kept) => Ok(kept),
        other => Err(unexpected(other)),
    }
}

/// Waits for a reason to end the stream: the proxy stops, the cluster is closed, or the client requires a leader and there is none.
async fn wait_for_end(context: Arc<ProxyContext>, require_leader: bool, mut stopped: watch::Receiver<bool>) -> Status {
    let leaderless = async {
        match require_leader {
            true => context.heartbeater.leaderless().await,
            false => std::future::pending().await,
        }
    };
    let drained = async {
        // An error means that the proxy no longer exists.
        _ = stopped.wait_for(|stopped| *stopped).await;
        tokio::time::sleep(STOP_GRACE).await;
    };
    tokio::select! {
        biased;
        () = drained => error::STOPPED.into(),
        why = context.heartbeater.closed(|_| true) => why,
        () = leaderless => error::NO_LEADER.into(),
    }
}

/// A stream in progress.
struct KeepAliveStream<R, A, F> {
    /// The client's requests; `None` after the last one.
    requests: Option<R>,
    queues: RenewalQueues,
    queries: FuturesUnordered<F>,
    /// Sends a query.
    ask: A,
    /// The next responses, each with the number of times to send it.
    responses: VecDeque<(LeaseKeepAliveResponse, u32)>,
    /// Until this time, a lease that this stream has renewed may still be alive.
    lives_until: Instant,
    /// When a region last responded.
    heard: Instant,
    /// The error of the last failed query.
    failed: Option<Status>,
    over: BoxFuture<'static, Status>,
    ended: bool,
    context: Arc<ProxyContext>,
}

impl<R, A, F> KeepAliveStream<R, A, F>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    A: Fn(RenewalQuery) -> F,
    F: Future<Output = RenewalResult>,
{
    /// Reads all requests that have arrived.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while let Some(requests) = &mut self.requests {
            match requests.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(request)) => {
                    let id = request?.id;
                    if !self.queues.request(id, || region_of(&self.context, id)) {
                        given_up(1);
                    }
                }
                Poll::Ready(None) => self.requests = None,
            }
        }
        Ok(())
    }

    fn on_result(&mut self, heard: RenewalResult) -> Result<(), Status> {
        match heard {
            RenewalResult::Batch(region, ids, Ok(KeepLeaseResponse { kept, revision, .. })) => {
                self.queues.on_batch_done(region);
                let mut kept = kept.into_iter().peekable();
                for id in ids {
                    match kept.next_if(|kept| kept.id == id) {
                        Some(KeptLease { ttl, .. }) => self.respond(id, ttl, revision),
                        None => self.queues.leave_open(id),
                    }
                }
                Ok(())
            }
            RenewalResult::Batch(region, ids, Err(CallError::Spread | CallError::TooLarge)) => {
                self.queues.on_batch_done(region);
                ids.into_iter().for_each(|id| self.queues.requeue(id, region_of(&self.context, id)));
                Ok(())
            }
            RenewalResult::Batch(region, ids, Err(CallError::Failed(why))) => {
                self.queues.on_batch_done(region);
                self.give_up(&ids, why)
            }
            RenewalResult::Single(id, Ok(KeepLeaseResponse { ttl, revision, .. })) => {
                self.queues.on_single_done();
                self.respond(id, ttl, revision);
                Ok(())
            }
            RenewalResult::Single(id, Err(why)) => {
                self.queues.on_single_done();
                self.give_up(&[id], why)
            }
        }
    }

    fn respond(&mut self, id: i64, ttl: i64, revision: i64) {
        let requests = self.queues.settle(id, || region_of(&self.context, id));
        self.responses.push_back((LeaseKeepAliveResponse { header: self.context.header(revision), id, ttl }, requests));
        self.heard = Instant::now();
        if let Ok(seconds) = u64::try_from(ttl) {
            self.lives_until = self.lives_until.max(self.heard + Duration::from_secs(seconds));
        }
    }

    /// Drops the keep-alives of the leases `ids`, for which no region has responded. Fails if the stream should end with `why`.
    fn give_up(&mut self, ids: &[i64], why: Status) -> Result<(), Status> {
        let requests = ids.iter().map(|id| u64::from(self.queues.settle(*id, || region_of(&self.context, *id)))).sum();
        given_up(requests);
        tracing::debug!(leases = ids.len(), %why, "abandoning keep-alives");
        let harms_nobody = self.queries.is_empty() && Instant::now() >= self.lives_until;
        let silent = self.heard.elapsed() >= self.context.config.request_timeout;
        let cut_off = silent && self.context.heartbeater.status().leader() == 0;
        if harms_nobody || cut_off || is_denial(&why) {
            return Err(why);
        }
        self.failed = Some(why);
        Ok(())
    }

    fn next_response(&mut self) -> Option<LeaseKeepAliveResponse> {
        let (response, times) = self.responses.front_mut()?;
        if *times > 1 {
            *times -= 1;
            return Some(*response);
        }
        self.responses.pop_front().map(|(response, _)| response)
    }

    /// The next response; `None` if the client has ended its requests and all are answered.
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<LeaseKeepAliveResponse>, Status>> {
        if let Poll::Ready(why) = self.over.poll_unpin(context) {
            return Poll::Ready(Err(why));
        }
        loop {
            self.poll_requests(context)?;
            if let Some(response) = self.next_response() {
                return Poll::Ready(Ok(Some(response)));
            }
            while let Some(question) = self.queues.next_query() {
                self.queries.push((self.ask)(question));
            }
            match self.queries.poll_next_unpin(context) {
                Poll::Ready(Some(heard)) => self.on_result(heard)?,
                Poll::Ready(None) if self.requests.is_none() => {
                    return Poll::Ready(self.failed.take().map_or(Ok(None), Err));
                }
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl<R, A, F> Stream for KeepAliveStream<R, A, F>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    A: Fn(RenewalQuery) -> F + Unpin,
    F: Future<Output = RenewalResult>,
{
    type Item = Result<LeaseKeepAliveResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let response = std::task::ready!(self.poll_response(context)).transpose();
        if !matches!(response, Some(Ok(_))) {
            self.ended = true;
            self.queries.clear();
        }
        Poll::Ready(response)
    }
}

/// The region that holds a lease, as far as this process knows.
fn region_of(context: &ProxyContext, id: i64) -> RegionId {
    context.regions.router.find_cached(&inline_lease_key(id)).map_or(RegionId::INVALID, |route| route.region)
}

/// Counts `requests` keep-alives that get no response.
pub fn given_up(requests: u64) {
    metrics::counter!("braid_proxy_keep_alives_given_up_total").increment(requests);
}
