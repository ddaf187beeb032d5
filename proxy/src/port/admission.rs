//! Admits the calls of clients, before their messages are decoded ([`braid_store_client::admission`]).
//!
//! Requests may have waited before they are read, in a socket whose connection is behind. That queue cannot be seen, and if its requests
//! were served in order, all would be too late. So requests count as old as their connection's backlog. That is too old if the
//! backlog never ends, so a connection that has been behind for long first catches up: none of its requests begins until all are read.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use braid_common::budget::{Budget, Charge, UNCOUNTED_BYTES};
use braid_proto::elections::plus_round_trips;
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_store_client::admission::{Admission, Flow, Outcome, Slot, Waiting};
use braid_store_client::deadline::{in_time_for, set_timeout, timeout_of};
use braid_store_client::trace::{self, Phase};
use braid_tls::CommonName;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;
use tonic::body::Body;
use tower::BoxError;

use crate::in_flight::Client;
use crate::port::poll_budget::PollBudget;
use crate::shared::Shared;

/// How long requests take at full load, without their time in the queue. A shorter time makes batches smaller, and each request costlier.
const TARGET: Duration = Duration::from_millis(130);
/// A connection catches up when its backlog is older than this part of a request's time.
const BACKLOG_SHARE: u32 = 4;
/// How long a refused call may take to send its message.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// The admission of a proxy.
pub fn new() -> Arc<Admission> {
    Admission::new(plus_round_trips(TARGET))
}

/// The connection of a call.
pub struct Origin<'a> {
    /// Its requests in progress.
    pub client: &'a Client,
    /// What it has not read yet.
    pub budget: &'a PollBudget,
    /// The name in its certificate.
    pub name: Option<&'a CommonName>,
}

/// What happens to a new call.
pub enum Decision {
    /// It begins.
    Begin(Slot),
    /// It waits.
    Wait(Wait),
    /// Its turn would come too late.
    Refuse,
}

/// A call that waits for its turn.
pub struct Wait {
    stage: Stage,
    arrived: Instant,
    deadline: Instant,
}

enum Stage {
    CatchingUp(PollBudget, Flow),
    Queued(Waiting),
}

impl Origin<'_> {
    fn flow(&self, shared: &Shared, headers: &HeaderMap) -> Flow {
        let user = shared.auth.known_user(headers, self.name);
        user.map_or(self.client.flow, |user| self.client.flow.of_user(&user))
    }
}

/// The time for a call with these headers.
fn allowed(shared: &Shared, headers: &HeaderMap) -> Duration {
    timeout_of(headers).map_or(Duration::MAX, in_time_for).min(shared.config.request_timeout)
}

/// Decides whether a call with these headers is refused at sight, before those in front of it have reached the queue. Only connections
/// that flood get here.
pub fn sheds(shared: &Shared, origin: Origin<'_>, headers: &HeaderMap, now: Instant) -> bool {
    let (flow, mut score) = (origin.flow(shared, headers), origin.client.score());
    let is_old =
        origin.budget.behind_since().is_some_and(|since| now - since > allowed(shared, headers) / BACKLOG_SHARE);
    let is_excess =
        is_old || !origin.budget.count_call(flow, |others| shared.admission.is_near(flow, others, score.stretch(now)));
    if is_excess {
        score.note_shed(now);
    }
    is_excess
}

/// Decides about a call with these headers that is read `now`.
pub fn decide(shared: &Shared, origin: Origin<'_>, headers: &HeaderMap, now: Instant) -> Decision {
    let (allowed, flow) = (allowed(shared, headers), || origin.flow(shared, headers));
    let arrived = origin.budget.behind_since().map_or(now, |since| since.min(now));
    let deadline = arrived + allowed;
    if now - arrived > allowed / BACKLOG_SHARE {
        // A flood never catches up, so it has to be recognised here.
        if deadline <= now || shared.admission.is_too_many(origin.client.requests(), now, deadline) {
            return Decision::Refuse;
        }
        // Otherwise the rest of a long burst is better left in the socket.
        if !origin.client.is_half_full() && !shared.in_flight.is_half_full() {
            let stage = Stage::CatchingUp(origin.budget.clone(), flow());
            return Decision::Wait(Wait { stage, arrived, deadline });
        }
    }
    if let Some(slot) = shared.admission.try_enter(now, deadline) {
        return Decision::Begin(slot);
    }
    match shared.admission.queue(flow(), now, deadline, shared.in_flight.is_nearly_full()) {
        Some(waiting) => Decision::Wait(Wait { stage: Stage::Queued(waiting), arrived, deadline }),
        None => Decision::Refuse,
    }
}

impl Wait {
    /// Waits for the turn of `request`, and returns it with the time that it has left. `None`: the turn has not come in time.
    ///
    /// Its message is received meanwhile. Otherwise it would use up the connection's window, which the calls in progress need. Large
    /// messages that wait leave half of the memory to those calls, or are refused.
    pub async fn turn<B>(
        self,
        shared: &Shared,
        request: Request<B>,
        is_unary: bool,
    ) -> Option<(Slot, Request<axum::body::Body>)>
    where
        B: HttpBody<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError> + Send + 'static,
    {
        let _wait = trace::wait(Phase::Throttle);
        let Self { stage, arrived, deadline } = self;
        let mut turn = pin!(async {
            let waiting = match stage {
                Stage::Queued(waiting) => waiting,
                Stage::CatchingUp(budget, flow) => {
                    timeout_at(deadline, budget.caught_up()).await.ok()?;
                    // What has less time left would most likely be done in vain.
                    let now =
                        Some(Instant::now()).filter(|now| deadline - *now > (deadline - arrived) / BACKLOG_SHARE)?;
                    shared.admission.queue(flow, now, deadline, shared.in_flight.is_nearly_full())?
                }
            };
            waiting.turn().await
        });
        let mut request = request.map(ReadAhead::new);
        let slot = poll_fn(|context| match turn.as_mut().poll(context) {
            Poll::Pending if !request.body_mut().fill(shared.config.receive_bytes_max(), shared.budget(), context) => {
                Poll::Ready(None)
            }
            turn => turn,
        });
        let Some(slot) = slot.await else {
            if is_unary {
                discard(request.into_body().rest).await;
            }
            return None;
        };
        if let Some(whole) = timeout_of(request.headers()) {
            set_timeout(request.headers_mut(), whole.saturating_sub(arrived.elapsed()));
        }
        Some((slot, request.map(axum::body::Body::new)))
    }
}

/// The response to a call whose turn comes too late.
pub fn refusal() -> Response<Body> {
    limits_reached::too_many(ClientBound::Time).into_http()
}

/// Drops the message of a call that is refused. If it arrived after the call has ended, it would be an error of the client, and the
/// connection is closed after [many of those](super::serve::STRAY_FRAMES_MAX).
pub async fn discard(mut body: impl HttpBody + Unpin) {
    let mut end = poll_fn(|context| {
        while let Some(Ok(_)) = ready!(Pin::new(&mut body).poll_frame(context)) {}
        Poll::Ready(())
    });
    if futures::poll!(&mut end).is_pending() {
        _ = timeout(DISCARD_TIMEOUT, end).await;
    }
}

/// What the end of a call with `code` says about the load.
pub fn outcome(code: Code) -> Outcome {
    match code {
        Code::ResourceExhausted => Outcome::Withdrawn,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Outcome::Unanswered,
        _ => Outcome::Served,
    }
}

/// A body whose first frames are received before they are needed.
struct ReadAhead<B: HttpBody> {
    frames: VecDeque<Result<Frame<Bytes>, B::Error>>,
    bytes: usize,
    charge: Charge,
    has_ended: bool,
    rest: B,
}

impl<B: HttpBody<Data = Bytes> + Unpin> ReadAhead<B> {
    fn new(rest: B) -> Self {
        Self { frames: VecDeque::new(), bytes: 0, charge: Charge::default(), has_ended: false, rest }
    }

    /// Takes what has arrived, up to about `bytes_max`. Returns false if there is no room for it.
    fn fill(&mut self, bytes_max: usize, budget: &Budget, context: &mut Context<'_>) -> bool {
        while !self.has_ended
            && self.bytes <= bytes_max
            && let Poll::Ready(frame) = Pin::new(&mut self.rest).poll_frame(context)
        {
            let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            // Empty frames take memory too.
            self.bytes += size_of::<Frame<Bytes>>() + data.map_or(0, Bytes::len);
            self.has_ended = data.is_none() || self.rest.is_end_stream();
            self.frames.reserve_exact(usize::from(self.frames.is_empty()));
            self.frames.extend(frame);
            if self.bytes >= UNCOUNTED_BYTES && (budget.is_tight() || !budget.resize(&mut self.charge, self.bytes)) {
                return false;
            }
        }
        true
    }
}

impl<B: HttpBody + Unpin> Unpin for ReadAhead<B> {}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for ReadAhead<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        // Its service pays from here on.
        self.charge = Charge::default();
        match self.frames.pop_front() {
            None if !self.has_ended => Pin::new(&mut self.rest).poll_frame(context),
            frame => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && (self.has_ended || self.rest.is_end_stream())
    }
}
