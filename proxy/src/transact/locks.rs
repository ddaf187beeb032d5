//! The locks of a transaction: what to lock in each region, the error for the client if that fails, and their end without a decision.
//! [`braid_store_client::locks`] takes the locks.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::error;
use braid_store_client::RequestContext;
use braid_store_client::locks::{self, AcquireLocksError, GrantedLock, TxnLocks};
use braid_store_client::lost_region;
use tokio::time::Instant;
use tonic::Status;

use super::plan::ParticipantPlan;
use super::{TxnAttemptError, too_large};
use crate::context::ProxyContext;
use crate::kv::range::is_etcd_error;
use crate::store_response::unexpected;

/// How long an unresponsive region may keep the locks in the other regions occupied.
const HELD_UP: Duration = Duration::from_millis(200);

/// The locks of all regions, in key order.
pub type HeldTxnLocks = (TxnLocks, Vec<GrantedLock>);

/// Locks all `parts`, which are in key order; there must be at least one. `puts` says whether the transaction may put keys.
pub async fn take(
    context: &Arc<ProxyContext>,
    parts: &[ParticipantPlan],
    puts: bool,
    call: RequestContext,
) -> Result<HeldTxnLocks, TxnAttemptError> {
    // A transaction on a contended key does not wait to be batched: the others that could join it are waiting for its locks.
    let deferrable =
        context.txn_hints.concurrency.is_high() && !context.txn_hints.locks.conflicts.is_contended(&parts[0].ranges);
    let (parts, brief) = prepare(context, parts, puts, deferrable, call).await?;
    Ok(TxnLocks::take(&context.regions, &context.txn_hints.locks, &parts, brief).await?)
}

/// Waits until the regions of `parts` respond. Returns the lock requests, and the context to send them with.
pub async fn prepare(
    context: &ProxyContext,
    parts: &[ParticipantPlan],
    puts: bool,
    deferrable: bool,
    call: RequestContext,
) -> Result<(Vec<locks::RegionLockSpec>, RequestContext), TxnAttemptError> {
    let begun = Instant::now();
    for part in parts {
        context.regions.ready(&part.route, call).await?;
    }
    let part = |part: &ParticipantPlan| locks::RegionLockSpec {
        region: part.route.region,
        ranges: part.ranges.clone(),
        reads: part.lock_reads(),
        puts,
        attaches: part.attaches.clone(),
        compares: part.compares.clone(),
        early: true,
        deferrable,
    };
    let parts: Vec<locks::RegionLockSpec> = parts.iter().map(part).collect();
    // A region that has just taken long to answer is only slow. It gets as long again, or no attempt would ever succeed.
    let brief = call.giving_up_after(plus_round_trips(HELD_UP) + begun.elapsed());
    Ok((parts, brief))
}

/// Releases the locks of a transaction that ends without a decision. Fails if they have not existed until now: then others may have changed
/// what was read under them.
pub async fn end(locks: TxnLocks, call: RequestContext) -> Result<(), TxnAttemptError> {
    let stand = locks.are_held(call).await;
    locks.start_release_all().await;
    if stand? { Ok(()) } else { Err(TxnAttemptError::Retry("over")) }
}

impl From<AcquireLocksError> for TxnAttemptError {
    fn from(why: AcquireLocksError) -> Self {
        match why {
            AcquireLocksError::Again(reason) => Self::Retry(reason),
            AcquireLocksError::TooLarge => too_large().into(),
            AcquireLocksError::Answer(response) => unexpected(response).into(),
            // The next attempt waits for the region without holding any locks.
            AcquireLocksError::Failed(status) if lost_region::is_lost_region(&status) => Self::Retry("lost"),
            // Without a decision nothing happens, whether the lock was taken or not.
            AcquireLocksError::Failed(status) if is_unknown(&status) => Self::Retry("unanswered"),
            AcquireLocksError::Failed(status) => status.into(),
            // The leases were attached, so the region has a new leader or a new range.
            AcquireLocksError::Unattached(_) => Self::Retry("unattached"),
        }
    }
}

/// Whether `status` leaves it unknown if a region has executed the request, because its leader was replaced or the connection broke.
fn is_unknown(status: &Status) -> bool {
    [error::TIMEOUT_LEADER_FAIL, error::TIMEOUT_CONNECTION_LOST]
        .into_iter()
        .any(|unknown| is_etcd_error(status, unknown))
}
