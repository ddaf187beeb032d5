//! LeaseKeepAlive: every request of a stream is answered as soon as the lease's region answers.
//!
//! 1. The client's requests are read at once, however many leases it renews. Unread requests would use up the connection's window, and
//!    later leases would have to wait for earlier ones.
//! 2. Each region is asked for all of its waiting leases, with one query at a time ([`lines`]). Only the responses for the same lease stay
//!    in order, because clients match them by id.
//! 3. If a region does not respond within the timeout of a request, the keep-alives are dropped silently, because an error would end the
//!    stream for all leases. The client sends them again, or lets the lease expire.
//! 4. If that harms no other lease, the stream ends with the error, so that the client tries another proxy. This is the case if no lease
//!    that it has renewed can still be alive and no other is waiting, or if this proxy is cut off.
//!
//! This needs no task: the connection polls the stream whenever it can send.

pub mod lines;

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
use braid_store_client::deadline::Timeouts;
use braid_store_client::regions::{CallError, RegionCall};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::{anchor, ask};
use crate::in_flight::Ticket;
use crate::shared::Shared;
use crate::store_response::unexpected;
use lines::{Lines, Question};

pub type KeepAlives = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

/// Answers `requests`. The stream counts as one request in progress while it exists, because it has only one query per region, however many
/// leases are waiting.
pub fn open(
    shared: &Arc<Shared>,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + Unpin + 'static,
    require_leader: bool,
    stopped: watch::Receiver<bool>,
    ticket: Ticket,
) -> KeepAlives {
    let asking = Arc::clone(shared);
    Box::pin(Renewals {
        requests: Some(requests),
        lines: Lines::default(),
        questions: FuturesUnordered::new(),
        ask: move |question| put(Arc::clone(&asking), question),
        answers: VecDeque::new(),
        lives_until: Instant::now(),
        heard: Instant::now(),
        failed: None,
        over: over(Arc::clone(shared), require_leader, stopped).boxed(),
        ended: false,
        shared: Arc::clone(shared),
        _ticket: ticket,
    })
}

enum QueryResult {
    /// For these leases of a region.
    Together(RegionId, Vec<i64>, Result<KeepLeaseResponse, CallError>),
    /// For a single lease.
    Alone(i64, Result<KeepLeaseResponse, Status>),
}

/// Sends a query to the region of its leases.
async fn put(shared: Arc<Shared>, question: Question) -> QueryResult {
    // `require_leader` determines when the stream ends, not which error a single region causes.
    let timeout = shared.config.request_timeout;
    let timeouts = Timeouts { lost_after: Some(timeout), ..Timeouts::within(timeout) };
    match question {
        Question::Together(region, ids) => {
            let (ids, answer) = keep_together(&shared, ids, timeouts).await;
            QueryResult::Together(region, ids, answer)
        }
        Question::Alone(id) => {
            let op = region_request::Op::KeepLease(KeepLeaseRequest { id, ids: Vec::new() });
            let answer = ask(&shared, id, &op, timeouts).await.and_then(kept);
            QueryResult::Alone(id, answer)
        }
    }
}

/// Asks one region to renew `ids`, of which there is at least one, and returns them.
async fn keep_together(
    shared: &Shared,
    ids: Vec<i64>,
    timeouts: Timeouts,
) -> (Vec<i64>, Result<KeepLeaseResponse, CallError>) {
    let keys = ids.iter().map(|id| anchor(*id));
    let (first, last) = (keys.clone().min().unwrap_or_default(), keys.max().unwrap_or_default());
    let op = region_request::Op::KeepLease(KeepLeaseRequest { id: 0, ids });
    let within = |range: &KeyRange| range.contains(&last);
    let ask = RegionCall { anchor: &first, within, op: &op };
    let answer = shared.regions.call(ask, timeouts).await;
    let answer = answer.and_then(|answer| kept(answer).map_err(CallError::Failed));
    let region_request::Op::KeepLease(KeepLeaseRequest { ids, .. }) = op else { unreachable!("built above") };
    (ids, answer)
}

fn kept(answer: region_response::Result) -> Result<KeepLeaseResponse, Status> {
    match answer {
        region_response::Result::KeepLease(kept) => Ok(kept),
        other => Err(unexpected(other)),
    }
}

/// Waits for a reason to end the stream: the proxy stops, or the client requires a leader and there is none.
async fn over(shared: Arc<Shared>, require_leader: bool, mut stopped: watch::Receiver<bool>) -> Status {
    let leaderless = async {
        match require_leader {
            true => shared.presence.leaderless().await,
            false => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        // An error means that the proxy no longer exists.
        _ = stopped.wait_for(|stopped| *stopped) => error::STOPPED.into(),
        () = leaderless => error::NO_LEADER.into(),
    }
}

/// A stream in progress.
struct Renewals<R, A, F> {
    /// `None` after the client's last request.
    requests: Option<R>,
    lines: Lines,
    questions: FuturesUnordered<F>,
    /// Sends a query.
    ask: A,
    /// The next responses, each with the number of times to send it.
    answers: VecDeque<(LeaseKeepAliveResponse, u32)>,
    /// Until then, a lease that was renewed here may still be alive.
    lives_until: Instant,
    /// When a region last responded.
    heard: Instant,
    /// The error of the last failed query.
    failed: Option<Status>,
    over: BoxFuture<'static, Status>,
    ended: bool,
    shared: Arc<Shared>,
    _ticket: Ticket,
}

impl<R, A, F> Renewals<R, A, F>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    A: Fn(Question) -> F,
    F: Future<Output = QueryResult>,
{
    /// Reads all requests that have arrived.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while let Some(requests) = &mut self.requests {
            match requests.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(request)) => {
                    let id = request?.id;
                    if !self.lines.request(id, || region_of(&self.shared, id)) {
                        given_up(1);
                    }
                }
                Poll::Ready(None) => self.requests = None,
            }
        }
        Ok(())
    }

    fn take_in(&mut self, heard: QueryResult) -> Result<(), Status> {
        match heard {
            QueryResult::Together(region, ids, Ok(KeepLeaseResponse { kept, revision, .. })) => {
                self.lines.heard(region);
                let mut kept = kept.into_iter().peekable();
                for id in ids {
                    match kept.next_if(|kept| kept.id == id) {
                        Some(KeptLease { ttl, .. }) => self.answer(id, ttl, revision),
                        None => self.lines.leave_open(id),
                    }
                }
                Ok(())
            }
            QueryResult::Together(region, ids, Err(CallError::Spread | CallError::TooLarge)) => {
                self.lines.heard(region);
                ids.into_iter().for_each(|id| self.lines.again(id, region_of(&self.shared, id)));
                Ok(())
            }
            QueryResult::Together(region, ids, Err(CallError::Failed(why))) => {
                self.lines.heard(region);
                self.give_up(&ids, why)
            }
            QueryResult::Alone(id, Ok(KeepLeaseResponse { ttl, revision, .. })) => {
                self.lines.heard_alone();
                self.answer(id, ttl, revision);
                Ok(())
            }
            QueryResult::Alone(id, Err(why)) => {
                self.lines.heard_alone();
                self.give_up(&[id], why)
            }
        }
    }

    fn answer(&mut self, id: i64, ttl: i64, revision: i64) {
        let requests = self.lines.settle(id, || region_of(&self.shared, id));
        self.answers.push_back((LeaseKeepAliveResponse { header: self.shared.header(revision), id, ttl }, requests));
        self.heard = Instant::now();
        if let Ok(seconds) = u64::try_from(ttl) {
            self.lives_until = self.lives_until.max(self.heard + Duration::from_secs(seconds));
        }
    }

    /// No region has answered for these leases.
    fn give_up(&mut self, ids: &[i64], why: Status) -> Result<(), Status> {
        let requests = ids.iter().map(|id| u64::from(self.lines.settle(*id, || region_of(&self.shared, *id)))).sum();
        given_up(requests);
        tracing::debug!(leases = ids.len(), %why, "abandoning keep-alives");
        let harms_nobody = self.questions.is_empty() && Instant::now() >= self.lives_until;
        let silent = self.heard.elapsed() >= self.shared.config.request_timeout;
        let cut_off = silent && self.shared.presence.status().leader() == 0;
        if harms_nobody || cut_off {
            return Err(why);
        }
        self.failed = Some(why);
        Ok(())
    }

    fn next_answer(&mut self) -> Option<LeaseKeepAliveResponse> {
        let (answer, times) = self.answers.front_mut()?;
        if *times > 1 {
            *times -= 1;
            return Some(*answer);
        }
        self.answers.pop_front().map(|(answer, _)| answer)
    }

    /// The next response; `None` if the client has ended its requests and all are answered.
    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<LeaseKeepAliveResponse>, Status>> {
        if let Poll::Ready(why) = self.over.poll_unpin(context) {
            return Poll::Ready(Err(why));
        }
        loop {
            self.poll_requests(context)?;
            if let Some(answer) = self.next_answer() {
                return Poll::Ready(Ok(Some(answer)));
            }
            while let Some(question) = self.lines.question() {
                self.questions.push((self.ask)(question));
            }
            match self.questions.poll_next_unpin(context) {
                Poll::Ready(Some(heard)) => self.take_in(heard)?,
                Poll::Ready(None) if self.requests.is_none() => {
                    return Poll::Ready(self.failed.take().map_or(Ok(None), Err));
                }
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl<R, A, F> Stream for Renewals<R, A, F>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    A: Fn(Question) -> F + Unpin,
    F: Future<Output = QueryResult>,
{
    type Item = Result<LeaseKeepAliveResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let answer = std::task::ready!(self.poll_answer(context)).transpose();
        if !matches!(answer, Some(Ok(_))) {
            self.ended = true;
            self.questions.clear();
        }
        Poll::Ready(answer)
    }
}

/// The region that holds a lease, as far as this process knows.
fn region_of(shared: &Shared, id: i64) -> RegionId {
    shared.regions.router.find_cached(&anchor(id)).map_or(RegionId::INVALID, |route| route.region)
}

/// Counts requests that are not answered.
pub fn given_up(requests: u64) {
    metrics::counter!("braid_proxy_keep_alives_given_up_total").increment(requests);
}
