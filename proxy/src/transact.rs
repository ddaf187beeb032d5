//! The coordinator of transactions over several regions. `docs/decisions/transactions.md` explains the protocol, and numbers its
//! steps as they are numbered here.
//!
//! | Step | What happens | Where |
//! |---|---|---|
//! | 1. Plan | The keys are divided by region | `plan` |
//! | 2. Read | A transaction that seems to change nothing is evaluated without locks, and may end here (rule M1) | `two_phase` |
//! | 3. Lock | Leases are attached, and the keys are locked. Each lock returns the data under it | `lease_attach`, `locks` |
//! | 4. Evaluate | The transaction is evaluated on that data, by the coordinator or by its last agent (rule M10) | `two_phase`, `last_agent` |
//! | 5. Decide | The primary takes the revision, and logs the decision. This is the commit point (rule M4) | the primary's pipeline |
//! | 6. Respond | The transaction's ranges are read at the revision before its own (rule M9) | `range_reads` |
//! | 7. Deliver, 8. Clean up | The primary sends the other regions their shares, and deletes its record (rule M6) | the primary's store |
//!
//! [`braid_store_client::locks`] sends the lock requests and the decision. It is in that crate because stores use it to revoke leases.
//!
//! The coordinator may die at any step. If it survives an error, it releases its locks, so that other requests need not wait for a timeout.
//! If the client disconnects, the transaction continues in a task of its own, so it leaves no locks behind.

mod delete_range;
mod last_agent;
mod lease_attach;
mod locks;
mod plan;
mod range_compare;
mod range_reads;
mod read_set;
mod single_region;
mod two_phase;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_common::budget::{MemoryBudget, WRITE_COPIES};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::DeleteRangeResponse;
use braid_proto::pb::{ClientBound, EtcdError, region_response};
use braid_proto::service::BoxFuture;
use braid_proto::span::txn_writes;
use braid_store_client::RequestContext;
use braid_store_client::retry;
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::eval::{EFFECT_BYTES_MAX, EvalRequest};
use prost::Message as _;
use tokio::runtime::Handle;
use tonic::Status;

use self::plan::TxnPlan;
use crate::context::ProxyContext;
use crate::in_flight::too_many;
use crate::store_response::unexpected;

enum TxnAttemptError {
    /// The client receives this error.
    Final(Status),
    /// The attempt has changed nothing, and must be repeated. The text is the `reason` label of `braid_proxy_spread_retries_total`.
    Retry(&'static str),
}

impl From<Status> for TxnAttemptError {
    fn from(status: Status) -> Self {
        Self::Final(status)
    }
}

impl From<error::EtcdStatus> for TxnAttemptError {
    fn from(error: error::EtcdStatus) -> Self {
        Self::Final(error.into())
    }
}

impl From<EtcdError> for TxnAttemptError {
    fn from(error: EtcdError) -> Self {
        Self::Final(error.into())
    }
}

/// Runs `request` over all regions that it touches. Call this only within `ProxyContext::retry`, which begins a write again after it has
/// waited for a large delete.
///
/// # Errors
/// The request fails with the error that etcd would return.
pub async fn run(
    context: &Arc<ProxyContext>,
    request: EvalRequest,
    call: RequestContext,
) -> Result<region_response::Result, Status> {
    if matches!(&request, EvalRequest::Txn(txn) if !txn_writes(txn)) {
        // A read takes no locks, so it can end with its client.
        return Box::pin(attempts(context, &request, call.reporting_lost_regions())).await;
    }
    // A region may have let the request wait for a large delete, before it found the request too large.
    let call = call.with_timeouts(call.timeouts.prolonged()).reporting_large_deletes();
    DetachableTxn::begin(context, &Arc::new(request), call)?.await
}

/// A transaction that runs in its client's call, where it shares wake-ups and frames with the connection's other requests. If the call ends
/// first, the transaction moves to a task of its own, which takes over the memory charge for the request.
struct DetachableTxn<'a> {
    /// `None` once it has ended or panicked.
    work: Option<BoxFuture<Result<region_response::Result, Status>>>,
    request: &'a EvalRequest,
    budget: &'a MemoryBudget,
}

impl<'a> DetachableTxn<'a> {
    fn begin(
        context: &'a Arc<ProxyContext>,
        request: &'a Arc<EvalRequest>,
        call: RequestContext,
    ) -> Result<Self, Status> {
        // The transaction is counted in addition to its call, because the transaction goes on after its client has disconnected.
        let ticket = context.in_flight.begin().ok_or_else(|| too_many(ClientBound::Requests))?;
        let (own_context, own_request) = (Arc::clone(context), Arc::clone(request));
        let work = async move {
            let _ticket = ticket;
            attempts(&own_context, &own_request, call.reporting_lost_regions()).await
        };
        Ok(Self { work: Some(Box::pin(work)), request, budget: context.budget() })
    }
}

impl Future for DetachableTxn<'_> {
    type Output = Result<region_response::Result, Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut work = self.work.take().expect("not polled after its end");
        let poll = work.as_mut().poll(context);
        self.work = poll.is_pending().then_some(work);
        poll
    }
}

impl Drop for DetachableTxn<'_> {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        // Without a runtime, the process is ending.
        let Ok(runtime) = Handle::try_current() else { return };
        let size = if let EvalRequest::Txn(txn) = self.request { txn.encoded_len() } else { 0 };
        let charge = self.budget.take_anyway(size * WRITE_COPIES);
        runtime.spawn(async move {
            let _charge = charge;
            _ = work.await;
        });
    }
}

/// [`run`] for a DeleteRange.
///
/// # Errors
/// The request fails with the error that etcd would return.
pub async fn delete(
    context: &Arc<ProxyContext>,
    request: EvalRequest,
    call: RequestContext,
) -> Result<DeleteRangeResponse, Status> {
    match run(context, request, call).await? {
        region_response::Result::DeleteRange(response) => Ok(response),
        other => Err(unexpected(other)),
    }
}

async fn attempts(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    call: RequestContext,
) -> Result<region_response::Result, Status> {
    metrics::counter!("braid_proxy_spread_txns_total").increment(1);
    let _entered = context.txn_hints.concurrency.enter();
    let mut attempt = 0;
    loop {
        match single_region_or_two_phase(context, request, attempt > 0, call).await {
            Ok(response) => return Ok(response),
            Err(TxnAttemptError::Final(status)) => return Err(status),
            Err(TxnAttemptError::Retry(_)) if call.timeouts.is_over() => return Err(error::TIMEOUT.into()),
            Err(TxnAttemptError::Retry(reason)) => {
                let _wait = trace::wait(RequestPhase::Retry);
                metrics::counter!("braid_proxy_spread_retries_total", "reason" => reason).increment(1);
                let pause = retry::pause(attempt);
                // The shortest sleep takes a millisecond.
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                attempt += 1;
            }
        }
    }
}

/// Makes one attempt at `request`: within one region if that is possible, and otherwise with two-phase commit.
async fn single_region_or_two_phase(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    again: bool,
    call: RequestContext,
) -> Result<region_response::Result, TxnAttemptError> {
    let plan = TxnPlan::of(request);
    if let EvalRequest::Txn(txn) = request
        && let Some(response) = single_region::run(context, txn, &plan, call).await?
    {
        return Ok(region_response::Result::Txn(response));
    }
    Box::pin(two_phase::run(context, request, &plan, again, call)).await
}

/// The error for a transaction that names too much. ResourceExhausted, as gRPC uses for messages that are too large: a retry
/// does not help, a smaller request does.
fn too_large() -> Status {
    Status::resource_exhausted(format!(
        "braid: the keys and values in the transaction exceed the {EFFECT_BYTES_MAX} bytes of a raft entry, or \
         thousands of its deletes overlap; split it into smaller transactions"
    ))
}
