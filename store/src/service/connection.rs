//! The connection of one proxy. Requests are independent of each other; answers are sent as they become ready, many in a frame.
//!
//! All requests run in one task, and answers that become ready between two of its turns are sent together. Another task writes the frames,
//! and waits if the proxy does not read. Only a few frames are ready at a time, so that a small answer soon follows the current piece of a
//! large one.
//!
//! When the store stops, the connection is drained: new requests are rejected, those in progress are answered, and the stream ends with
//! [`drained`]. So a write that is still on its way does not end with an unknown outcome.

use std::pin::pin;
use std::sync::Arc;
use std::task::Wake;

use braid_common::budget::{MemoryBudget, UNCOUNTED_BYTES, WRITE_COPIES};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    NotLeader, Refusal, RegionRequest, RegionResponse, RequestFrame, ResponseFrame, Saturation, TaggedRequest,
    TaggedResponse, region_request, region_response,
};
use braid_proto::queue_limits::{ConnectionFull, QueueClass, QueueReserve, RESERVE};
use braid_proto::service::{BoxFuture, RegionService};
use braid_store_client::stores::connection::drained;
use braid_store_client::trace;
use braid_store_core::pipeline::{busy, memory_in_use, timed_out};
use braid_world::clocks::MonotonicTime;
use braid_world::{batch, cpu_saturation, sabotage, world};
use futures::stream::Stream;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

use super::framing::ResponseFramer;
use super::ready;
use crate::active_requests::ActiveRequests;
use crate::region::refusal;

/// Frames that are ready to be written.
pub const FRAMES_READY: usize = 2;
/// Messages that the writer takes at once.
const WRITER_MSGS_MAX: usize = 512;

enum WriterMsg {
    Response(TaggedResponse),
    /// Nobody waits for the answers to these requests any more.
    Cancelled(Vec<u64>),
    LockWait(u64),
}

/// Tells the proxy that a request waits for a lock.
struct LockWaitReport {
    id: u64,
    writer: mpsc::WeakSender<WriterMsg>,
}

impl Wake for LockWaitReport {
    fn wake(self: Arc<Self>) {
        // If the report is lost, the request's slot at the proxy expires.
        if let Some(writer) = self.writer.upgrade() {
            _ = writer.try_send(WriterMsg::LockWait(self.id));
        }
    }
}

/// Serves a connection until it ends. `first`, if there is one, came before `frames`. It is drained once `stopped` is true.
pub async fn serve(
    local: Arc<dyn RegionService>,
    budget: MemoryBudget,
    first: Option<RequestFrame>,
    frames: impl Stream<Item = Result<RequestFrame, Status>> + Unpin,
    outgoing: mpsc::Sender<Result<ResponseFrame, Status>>,
    stopped: watch::Receiver<bool>,
) {
    let reader = outgoing.clone();
    let answering = pin!(serve_requests(local, budget, first, frames, outgoing, stopped));
    tokio::select! {
        biased;
        () = cpu_saturation::metered(answering) => {}
        // Nobody reads the answers any more. Requests that still wait for a lock must not get it.
        () = reader.closed() => {}
    }
}

async fn serve_requests(
    local: Arc<dyn RegionService>,
    budget: MemoryBudget,
    first: Option<RequestFrame>,
    frames: impl Stream<Item = Result<RequestFrame, Status>> + Unpin,
    outgoing: mpsc::Sender<Result<ResponseFrame, Status>>,
    mut stopped: watch::Receiver<bool>,
) {
    // There is room for the answers to all requests that may be in progress, so sending one hardly ever waits.
    let (sender, receiver) = mpsc::channel(QueueClass::NonBlocking.limit() + RESERVE);
    let in_pieces = first.as_ref().is_some_and(|frame| frame.takes_pieces);
    let writer = tokio::spawn(write(Arc::clone(&local), in_pieces, receiver, outgoing.clone()));
    let mut frames = futures::stream::iter(first.map(Ok)).chain(frames).fuse();
    let (mut in_progress, mut reserve) = (ActiveRequests::new(), QueueReserve::default());
    let mut stop = pin!(async move { stopped.wait_for(|stopped| *stopped).await.ok().map(drop) }.fuse());
    let (mut is_draining, mut last_begun_id) = (false, 0_u64);
    while in_progress.len() > 0 || !(is_draining || frames.is_done()) {
        tokio::select! {
            biased;
            Some(response) = in_progress.next() => {
                if sender.send(WriterMsg::Response(response)).await.is_err() {
                    return;
                }
            }
            Some(()) = &mut stop => is_draining = true,
            frame = frames.next(), if !frames.is_done() => {
                let frame = match frame {
                    None => continue,
                    Some(Ok(frame)) => frame,
                    // After a frame that cannot be decoded, the stream would continue in the middle of it. The proxy connects again.
                    Some(Err(why)) => {
                        _ = outgoing.send(Err(why)).await;
                        return;
                    }
                };
                if !frame.unwanted.is_empty() && sender.send(WriterMsg::Cancelled(frame.unwanted)).await.is_err() {
                    return;
                }
                let now = Instant::now();
                in_progress.expire(now);
                in_progress.cancel(frame.abandoned);
                let age_ms = age_ms(frame.sent_nanos);
                batch::run(|| {
                    for TaggedRequest { id, request } in frame.requests {
                        if is_draining {
                            let reason = Some(Reason::NotLeader(NotLeader { leader: None }));
                            in_progress.push(id, 0, now, ready(refusal(Refusal { reason })));
                            continue;
                        }
                        last_begun_id = last_begun_id.max(id);
                        let mut request = request.unwrap_or_default();
                        let timeout_ms = request.timeout_ms.saturating_sub(age_ms);
                        request.timeout_ms = timeout_ms;
                        let start = |request| {
                            if !frame.reports_lock_waits {
                                return call(&*local, &budget, request);
                            }
                            let report = Arc::new(LockWaitReport { id, writer: sender.downgrade() });
                            trace::reporting_lock_wait(report.into(), || call(&*local, &budget, request))
                        };
                        let response = match reserve.admit(&request, in_progress.len()) {
                            _ if age_ms > 0 && timeout_ms == 0 => ready(refusal(timed_out("the request arrived after its deadline"))),
                            Ok(None) => start(request),
                            Ok(Some(place)) => start(request).inspect(move |_| drop(place)).boxed(),
                            Err(ConnectionFull) => ready(refusal(busy("too many requests of this connection are in progress"))),
                        };
                        in_progress.push(id, timeout_ms, now, response);
                    }
                });
            }
        }
    }
    drop(sender);
    _ = writer.await;
    if is_draining {
        _ = outgoing.send(Err(drained(last_begun_id))).await;
    }
}

/// For how long a frame was on its way. That time is taken from its requests, and those that have none left are not begun (rule P4).
fn age_ms(sent_nanos: u64) -> u32 {
    sabotage!(P4, return 0);
    match sent_nanos {
        0 => 0,
        sent => u32::try_from(MonotonicTime::monotonic().since(MonotonicTime(sent)).as_millis()).unwrap_or(u32::MAX),
    }
}

/// Starts a request. A client's write is paid for here, because its proxy has paid in another process.
fn call(local: &dyn RegionService, budget: &MemoryBudget, request: RegionRequest) -> BoxFuture<RegionResponse> {
    let bytes = match &request.op {
        Some(region_request::Op::Put(put)) => put.key.len() + put.value.len(),
        Some(region_request::Op::Txn(txn)) => txn.encoded_len(),
        Some(region_request::Op::Decide(decide)) if decide.last_agent.is_some() => decide.encoded_len(),
        _ => 0,
    };
    if bytes * WRITE_COPIES < UNCOUNTED_BYTES {
        return local.call(detached(request, budget));
    }
    match budget.try_take(bytes * WRITE_COPIES) {
        Some(charge) => local.call(detached(request, budget)).inspect(move |_| drop(charge)).boxed(),
        // It waits at its proxy, which holds it anyway.
        None if budget.fits_alone(bytes * WRITE_COPIES) => ready(refusal(memory_in_use())),
        None => ready(RegionResponse::from(region_response::Result::Error(budget.rejection()))),
    }
}

/// Copies `request` out of the receive buffer while memory is short. Its keys and values are slices of that buffer, so a small request
/// would keep the megabytes of its rejected neighbours allocated, which nothing counts.
fn detached(request: RegionRequest, budget: &MemoryBudget) -> RegionRequest {
    if !budget.is_tight() {
        return request;
    }
    RegionRequest::decode(bytes::Bytes::from(request.encode_to_vec())).expect("an encoded request decodes")
}

async fn write(
    local: Arc<dyn RegionService>,
    in_pieces: bool,
    mut receiver: mpsc::Receiver<WriterMsg>,
    frames: mpsc::Sender<Result<ResponseFrame, Status>>,
) {
    let mut outgoing = ResponseFramer::new(in_pieces);
    let (mut news, most) = (Vec::new(), world::limit(WRITER_MSGS_MAX));
    loop {
        if outgoing.is_empty() {
            if receiver.recv_many(&mut news, most).await == 0 {
                return;
            }
        } else {
            // Messages that came while the last frame was written.
            news.extend(std::iter::from_fn(|| receiver.try_recv().ok()).take(most));
        }
        for news in news.drain(..) {
            match news {
                WriterMsg::Response(response) => outgoing.put(response),
                WriterMsg::Cancelled(ids) => outgoing.forget(&ids),
                WriterMsg::LockWait(id) => outgoing.lock_waits.push(id),
            }
        }
        let saturation = Some(local.saturation()).filter(|saturation| *saturation != Saturation::default());
        if let Some(frame) = outgoing.next_frame()
            && frames.send(Ok(ResponseFrame { saturation, ..frame })).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
