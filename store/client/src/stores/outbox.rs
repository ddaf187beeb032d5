//! Requests to one store: those that wait to be sent and those that wait for their answer, behind one lock.
//!
//! Whenever the connection's own task can write, it puts all waiting requests into one frame. So frames grow with the load, and a request
//! needs no task of its own. The limit is for the sum of both kinds.
//!
//! ```text
//! push ──► waiting ──next_frame──► sent ──answer──► reply
//!             │                     │
//!             └──────── close ──────┴──► "not sent" / "connection lost"
//! ```
//!
//! A large answer arrives in pieces, which are kept until the last one is here. If its caller no longer waits, the store is told not to
//! send the rest. The store is also told of callers that leave before any answer, so that it does not work for nobody.
//!
//! Answers are paid for as they arrive ([`braid_common::budget`]). A client's read that finds no room ends with the refusal. It cannot
//! wait, because it would hold up all others on the connection.
//!
//! While the store owes answers, it is monitored ([`super::remote`]). If it falls silent, waiting requests are rejected, and so are new
//! ones until it sends something again. Callers whose requests were already sent are notified, and get a receiver for the answer, in case
//! it still comes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use braid_common::budget::{KEY_BYTES, MemoryBudget, MemoryCharge, result_bytes};
use braid_proto::pb::region_request::Op;
use braid_proto::pb::{
    Busy, EtcdError, RegionRequest, RegionResponse, TaggedRequest, TaggedResponse, TooLarge, refusal,
};
use braid_proto::queue_limits::{ConnectionFull, QueueReserve, ReservePermit};
use braid_proto::span::txn_writes;
use braid_proto::validate::{TXN_LEVELS_MAX, has_levels_at_most};
use braid_world::batch;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{error_of, lost, not_sent, refusal_of};
use crate::region_health::OutageTracker;
use crate::trace;

const FRAME_REQUESTS_MAX: usize = 512;
/// A frame that has reached this many bytes gets no more requests. A single request may exceed it.
const FRAME_BYTES: usize = 1 << 20;
/// Larger requests are rejected here. Stores accept frames of 64 MiB or more, and end the connection at a larger one, with all requests on
/// it.
/// A lock request has each key of its transaction several times, so it can be much larger than the client's request.
const REQUEST_BYTES_MAX: usize = 62 << 20;

/// An answer, as soon as it starts to arrive.
#[derive(Debug)]
pub enum IncomingResponse {
    Whole(RegionResponse),
    /// A large answer, which arrives in pieces ([`braid_common::chunked_response::join`]). All of them arrive here, once the last one has
    /// come.
    Pieces(oneshot::Receiver<ReassembledResponse>),
    /// There is no answer yet, and the store has become unresponsive. If it still answers, the answer arrives here.
    Late(oneshot::Receiver<IncomingResponse>),
}

/// All pieces of an answer, or the refusal if there is no memory for them.
pub type ReassembledResponse = Result<Vec<Bytes>, EtcdError>;

type StoreReplySender = oneshot::Sender<IncomingResponse>;

/// The contents of a frame.
#[derive(Debug, Default, PartialEq)]
pub struct FrameContents {
    pub requests: Vec<TaggedRequest>,
    /// Requests whose callers no longer wait for the remaining pieces.
    pub unwanted: Vec<u64>,
    /// Requests whose callers have left before any answer.
    pub abandoned: Vec<u64>,
    /// Whether any caller wants to know that its request waits for a lock.
    pub reports_lock_waits: bool,
}

/// A request that is not sent yet.
struct WaitingRequest {
    request: RegionRequest,
    reply: StoreReplySender,
    place: Option<ReservePermit>,
    since: Instant,
    on_lock_wait: Option<Waker>,
}

/// A request that was sent, and is not completely answered.
enum SentRequest {
    /// With its caller's [`trace::on_lock_wait`].
    Awaited(StoreReplySender, OverBudgetPolicy, Option<Waker>),
    /// The pieces of a large answer so far, and where they go.
    Receiving(Vec<Bytes>, oneshot::Sender<ReassembledResponse>, OverBudgetPolicy),
    /// No caller waits for the answer: it has left, or this is a question for a sign of life.
    Unawaited,
}

/// What becomes of an answer for which there is no memory.
#[derive(Clone, Copy)]
enum OverBudgetPolicy {
    /// With the bytes of the answer so far.
    Reject(usize),
    /// It is small, or its request may have changed something.
    Keep,
}

impl OverBudgetPolicy {
    fn of(request: &RegionRequest) -> Self {
        match &request.op {
            Some(Op::Read(_)) => Self::Reject(0),
            Some(Op::Txn(txn)) if !txn_writes(txn) => Self::Reject(0),
            _ => Self::Keep,
        }
    }

    fn charge(&mut self, budget: &MemoryBudget, bytes: usize) -> Result<MemoryCharge, EtcdError> {
        match self {
            Self::Reject(total) => {
                *total += bytes;
                budget
                    .try_take(bytes)
                    .ok_or_else(|| if budget.may_fit(*total) { budget.shortage() } else { budget.rejection() })
            }
            Self::Keep => Ok(budget.take_anyway(bytes)),
        }
    }
}

impl SentRequest {
    /// If no answer has started to arrive, returns the caller's reply channel and a receiver. The answer will go to that receiver instead.
    fn defer_reply(&mut self) -> Option<(StoreReplySender, oneshot::Receiver<IncomingResponse>)> {
        let Self::Awaited(reply, ..) = self else { return None };
        let (later, answer) = oneshot::channel();
        Some((std::mem::replace(reply, later), answer))
    }
}

/// The requests to one store.
#[derive(Default)]
pub struct RequestOutbox {
    state: Mutex<RequestOutboxState>,
    /// How long the store has answered nothing, on any connection.
    health: Arc<OutageTracker>,
    budget: MemoryBudget,
}

#[derive(Default)]
struct RequestOutboxState {
    gate: OutboxGate,
    /// How many connections have ended. Frames are refused to connections that have.
    ended: u64,
    waiting: VecDeque<WaitingRequest>,
    sent: BTreeMap<u64, SentRequest>,
    reserve: QueueReserve,
    /// The places in the reserve of requests that were sent.
    places: BTreeMap<u64, ReservePermit>,
    /// Requests whose pieces still arrive although no caller waits, so the store has to be told. There is at most one entry for each piece
    /// that was already on its way.
    unwanted: Vec<u64>,
    /// Requests whose callers have left, of which the store has not been told yet. Each was in `sent`, which only grows when this is sent.
    abandoned: Vec<u64>,
    /// Id of the last request sent. Ids are never reused, so a late answer cannot be taken for that to another request.
    last_id: u64,
    /// The task that writes, if it is waiting.
    writer: Option<Waker>,
    /// The store has sent something since [`RequestOutbox::is_quiet`] was last called.
    has_received: bool,
    /// The next frame asks for a sign of life.
    needs_ping: bool,
    /// The task that monitors the store, if it is waiting because the store owes nothing.
    watcher: Option<Waker>,
    /// The task that waits in [`RequestOutbox::poll_drained`].
    drainer: Option<Waker>,
}

/// What happens to new requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OutboxGate {
    /// They wait for a connection.
    #[default]
    Waiting,
    /// They are sent.
    Open,
    /// They are rejected at once, because the store is unresponsive or cannot be reached. The gate opens as soon as it sends something.
    Shut,
}

impl RequestOutbox {
    /// The outbox of one of the connections to a store, which share `health`.
    pub fn new(health: Arc<OutageTracker>, budget: MemoryBudget) -> Self {
        Self { state: Mutex::default(), health, budget }
    }

    /// Queues a request. Its answer arrives at the receiver. If that is dropped before the request is sent, it is not sent.
    pub fn push(&self, request: RegionRequest) -> oneshot::Receiver<IncomingResponse> {
        let (reply, answer) = oneshot::channel();
        let mut state = self.state.lock();
        let place = match state.admit(&request) {
            Ok(place) => place,
            Err(refused) => {
                let is_unreachable = state.gate != OutboxGate::Open;
                drop(state);
                if is_unreachable {
                    self.health.record_failure(Instant::now());
                }
                _ = reply.send(IncomingResponse::Whole(*refused));
                return answer;
            }
        };
        state.waiting.push_back(WaitingRequest {
            request,
            reply,
            place,
            since: batch::now(),
            on_lock_wait: trace::on_lock_wait(),
        });
        let writer = state.writer.take();
        drop(state);
        if let Some(writer) = writer {
            batch::wake(writer);
        }
        answer
    }

    /// Ready as soon as a request is waiting.
    pub fn poll_waiting(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.waiting.is_empty() {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// How many connections have ended. The next connection passes this number when it asks for frames.
    pub fn ended(&self) -> u64 {
        self.state.lock().ended
    }

    /// Returns the contents of the next frame, which is never empty. `None`: the connection that asks has ended.
    pub fn poll_frame(&self, connection: u64, context: &mut Context<'_>) -> Poll<Option<FrameContents>> {
        let mut state = self.state.lock();
        if state.ended != connection {
            return Poll::Ready(None);
        }
        let frame = state.next_frame();
        if frame == FrameContents::default() {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let watcher = state.watcher.take();
        drop(state);
        if let Some(watcher) = watcher {
            watcher.wake();
        }
        Poll::Ready(Some(frame))
    }

    /// Ready as soon as the store owes an answer.
    pub fn poll_outstanding(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.sent.is_empty() {
            state.watcher = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Ready as soon as the store owes no answer, or has become unresponsive.
    pub fn poll_drained(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.sent.is_empty() || state.gate == OutboxGate::Shut {
            return Poll::Ready(());
        }
        state.drainer = Some(context.waker().clone());
        Poll::Pending
    }

    /// Finds the requests whose callers have left, for the next frame. Call this regularly while the store owes answers.
    ///
    /// A client that fails fast and tries again can leave many times as many requests behind as it has in progress. If they wait for a
    /// lock, they would all be executed at once when it is released.
    pub fn find_abandoned(&self) {
        let mut state = self.state.lock();
        let RequestOutboxState { sent, abandoned, .. } = &mut *state;
        for (id, request) in sent {
            if matches!(request, SentRequest::Awaited(reply, ..) if reply.is_closed()) {
                *request = SentRequest::Unawaited;
                abandoned.push(*id);
            }
        }
        if !abandoned.is_empty() {
            wake_writer(state);
        }
    }

    /// Whether the store owes answers, and has sent nothing since the last call.
    pub fn is_quiet(&self) -> bool {
        let mut state = self.state.lock();
        !std::mem::take(&mut state.has_received) && !state.sent.is_empty()
    }

    /// Asks the store something that it answers at once, however busy it is.
    pub fn request_ping(&self) {
        let mut state = self.state.lock();
        state.needs_ping = true;
        wake_writer(state);
    }

    pub fn is_rejecting(&self) -> bool {
        self.state.lock().gate == OutboxGate::Shut
    }

    /// Passes on the answers in one frame.
    pub fn on_responses(&self, responses: Vec<TaggedResponse>) {
        self.health.record_success();
        let mut state = self.state.lock();
        state.has_received = true;
        if state.gate == OutboxGate::Shut {
            state.gate = OutboxGate::Open;
        }
        let answers: Vec<_> =
            responses.into_iter().filter_map(|tagged| state.on_response(tagged, &self.budget)).collect();
        let writer = if state.unwanted.is_empty() { None } else { state.writer.take() };
        let drainer = if state.sent.is_empty() { state.drainer.take() } else { None };
        drop(state);
        writer.into_iter().chain(drainer).for_each(Waker::wake);
        for (reply, answer) in answers {
            _ = reply.send(answer);
        }
    }

    /// The store reports that request `id` waits for a lock.
    pub fn on_lock_wait(&self, id: u64) {
        let waker = match self.state.lock().sent.get_mut(&id) {
            Some(SentRequest::Awaited(_, _, on_lock_wait)) => on_lock_wait.take(),
            _ => None,
        };
        waker.into_iter().for_each(Waker::wake);
    }

    /// There is a connection: requests are sent.
    pub fn open(&self) {
        self.set_gate(OutboxGate::Open);
    }

    /// There will be an attempt to connect: requests wait for it.
    pub fn wait(&self) {
        self.set_gate(OutboxGate::Waiting);
    }

    /// The store has become unresponsive, or the attempt to connect takes long: waiting requests are rejected, and so are new ones. Callers
    /// of those that were sent are notified.
    pub fn reject(&self) {
        let mut state = self.state.lock();
        state.gate = OutboxGate::Shut;
        let waiting = std::mem::take(&mut state.waiting);
        if !(waiting.is_empty() && state.sent.is_empty()) {
            self.health.record_failure(Instant::now());
        }
        let put_off: Vec<_> = state.sent.values_mut().filter_map(SentRequest::defer_reply).collect();
        let drainer = state.drainer.take();
        drop(state);
        if let Some(drainer) = drainer {
            drainer.wake();
        }
        waiting.into_iter().for_each(|request| _ = request.reply.send(IncomingResponse::Whole(not_sent())));
        put_off.into_iter().for_each(|(reply, answer)| _ = reply.send(IncomingResponse::Late(answer)));
    }

    /// There is no connection: all requests in progress get an answer that says so, and so do new ones.
    pub fn close(&self) {
        self.close_after(u64::MAX);
    }

    /// The same, if the store has begun no request above `last_begun_id`. Those count as not sent.
    pub fn close_after(&self, last_begun_id: u64) {
        self.end_connection(OutboxGate::Shut, last_begun_id);
    }

    /// Another connection replaces this one at once. Requests that were not sent wait for it.
    pub fn reroute(&self) {
        self.end_connection(OutboxGate::Waiting, u64::MAX);
    }

    /// Ends the connection, unless a request is in progress. Later requests wait for the next one. Returns whether it did.
    pub fn end_if_idle(&self) -> bool {
        let mut state = self.state.lock();
        if !(state.waiting.is_empty() && state.sent.is_empty()) {
            return false;
        }
        state.gate = OutboxGate::Waiting;
        state.ended += 1;
        wake_writer(state);
        true
    }

    fn end_connection(&self, gate: OutboxGate, last_begun_id: u64) {
        let mut state = self.state.lock();
        state.gate = gate;
        state.ended += 1;
        let sent = std::mem::take(&mut state.sent);
        if !sent.is_empty() {
            self.health.record_failure(Instant::now());
        }
        state.places.clear();
        state.unwanted.clear();
        state.abandoned.clear();
        (state.has_received, state.needs_ping) = (false, false);
        wake_writer(state);
        if gate == OutboxGate::Shut {
            self.reject();
        }
        for (id, sent) in sent {
            // Callers that wait for more pieces notice that their channel is closed.
            if let SentRequest::Awaited(reply, ..) = sent {
                _ = reply.send(IncomingResponse::Whole(if id > last_begun_id { not_sent() } else { lost() }));
            }
        }
    }

    fn set_gate(&self, gate: OutboxGate) {
        let mut state = self.state.lock();
        state.gate = gate;
        wake_writer(state);
    }
}

/// Whether a store could not decode the frame with `request`. It would end the connection, with all requests on it.
fn is_nested_too_deeply(request: &RegionRequest) -> bool {
    let (txn, levels) = match &request.op {
        Some(Op::Txn(txn)) => (Some(txn), TXN_LEVELS_MAX),
        // The two messages around the transaction take as much depth as one of its levels.
        Some(Op::Decide(decide)) => (decide.last_agent.as_ref().and_then(|sent| sent.txn.as_ref()), TXN_LEVELS_MAX - 1),
        _ => return false,
    };
    txn.is_some_and(|txn| !has_levels_at_most(levels, txn))
}

/// Releases the lock first, which the writer needs.
fn wake_writer(mut state: MutexGuard<'_, RequestOutboxState>) {
    let writer = state.writer.take();
    drop(state);
    if let Some(writer) = writer {
        writer.wake();
    }
}

impl RequestOutboxState {
    fn admit(&mut self, request: &RegionRequest) -> Result<Option<ReservePermit>, Box<RegionResponse>> {
        if self.gate == OutboxGate::Shut {
            return Err(not_sent().into());
        }
        self.reserve.admit(request, self.waiting.len() + self.sent.len()).map_err(|ConnectionFull| {
            let what = "too many requests to one store are in progress".to_owned();
            refusal_of(refusal::Reason::Busy(Busy { what, retry_after_ms: 20, ..Default::default() })).into()
        })
    }

    fn next_frame(&mut self) -> FrameContents {
        let (mut bytes, mut now, mut reports_lock_waits) = (0, None, false);
        let mut requests = Vec::with_capacity(self.waiting.len().min(FRAME_REQUESTS_MAX));
        if std::mem::take(&mut self.needs_ping) {
            // It is for no region, so stores of every version answer it without any work.
            self.last_id += 1;
            self.sent.insert(self.last_id, SentRequest::Unawaited);
            requests.push(TaggedRequest { id: self.last_id, request: Some(RegionRequest::default()) });
        }
        while self.gate == OutboxGate::Open && bytes < FRAME_BYTES && requests.len() < FRAME_REQUESTS_MAX {
            let Some(WaitingRequest { mut request, reply, place, since, on_lock_wait }) = self.waiting.pop_front()
            else {
                break;
            };
            if reply.is_closed() {
                continue;
            }
            let waited = now.get_or_insert_with(Instant::now).saturating_duration_since(since).as_millis() as u32;
            // A store takes 0 as "no time at all".
            request.timeout_ms -= waited.min(request.timeout_ms.saturating_sub(1));
            let size = request.encoded_len();
            if size > REQUEST_BYTES_MAX || is_nested_too_deeply(&request) {
                _ = reply.send(IncomingResponse::Whole(refusal_of(refusal::Reason::TooLarge(TooLarge {}))));
                continue;
            }
            bytes += size;
            reports_lock_waits |= on_lock_wait.is_some();
            self.last_id += 1;
            self.sent.insert(self.last_id, SentRequest::Awaited(reply, OverBudgetPolicy::of(&request), on_lock_wait));
            self.places.extend(place.map(|place| (self.last_id, place)));
            requests.push(TaggedRequest { id: self.last_id, request: Some(request) });
        }
        FrameContents {
            requests,
            unwanted: std::mem::take(&mut self.unwanted),
            abandoned: std::mem::take(&mut self.abandoned),
            reports_lock_waits,
        }
    }

    /// Processes an answer or a piece of one. Returns what to send to the caller.
    fn on_response(
        &mut self,
        tagged: TaggedResponse,
        budget: &MemoryBudget,
    ) -> Option<(StoreReplySender, IncomingResponse)> {
        let TaggedResponse { id, response, piece, more, keys } = tagged;
        let sent = self.sent.remove(&id);
        let place = self.places.remove(&id);
        if piece.is_empty() {
            let Some(SentRequest::Awaited(reply, mut if_no_room, _)) = sent else { return None };
            let mut response = response.unwrap_or_default();
            if let Some(result) = &mut response.result {
                match if_no_room.charge(budget, result_bytes(result)) {
                    Ok(mut charge) => charge.attach_to_result(result),
                    Err(refused) => response = error_of(refused),
                }
            }
            return Some((reply, IncomingResponse::Whole(response)));
        }
        let (mut pieces, whole, mut if_no_room, answered) = match sent {
            Some(SentRequest::Receiving(pieces, whole, if_no_room)) if !whole.is_closed() => {
                (pieces, whole, if_no_room, None)
            }
            Some(SentRequest::Awaited(reply, if_no_room, _)) if !reply.is_closed() => {
                let (whole, rest) = oneshot::channel();
                (Vec::new(), whole, if_no_room, Some((reply, IncomingResponse::Pieces(rest))))
            }
            _ => {
                self.unwanted.extend(more.then_some(id));
                return None;
            }
        };
        // Decoded keys and values are slices of their piece, so they keep its charge.
        match if_no_room.charge(budget, piece.len() + keys as usize * KEY_BYTES) {
            Ok(charge) => pieces.push(charge.attach(piece)),
            Err(refused) => {
                self.unwanted.extend(more.then_some(id));
                _ = whole.send(Err(refused));
                return answered;
            }
        }
        if more {
            self.sent.insert(id, SentRequest::Receiving(pieces, whole, if_no_room));
            self.places.extend(place.map(|place| (id, place)));
        } else {
            // The caller may have stopped waiting, which is fine.
            _ = whole.send(Ok(pieces));
        }
        answered
    }
}

#[cfg(test)]
mod tests;
