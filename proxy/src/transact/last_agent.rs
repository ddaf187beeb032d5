//! Commits a small transaction on single keys without locking one of its regions (rule M10).

use std::ops::ControlFlow;

use braid_proto::pb::region_response;
use braid_store_client::deadline::Timeouts;
use braid_store_client::locks::LastAgentOutcome;
use braid_store_core::eval::EvalRequest;
use braid_world::world;
use prost::Message as _;

use super::locks::HeldTxnLocks;
use super::plan::{ParticipantPlan, ReadKind, TxnPlan, surely_writes};
use super::{TxnAttemptError, locks};
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// The last agent evaluates the whole transaction while its other writes wait. These limit how long that takes.
const KEYS_MAX: usize = 256;
const BYTES_MAX: usize = 256 << 10;

/// Runs `request`, whose leases are attached. Continues if it has to be evaluated under locks in all regions, which it may have taken.
pub async fn run(
    shared: &ProxyContext,
    request: &EvalRequest,
    plan: &TxnPlan,
    parts: &[ParticipantPlan],
    timeouts: Timeouts,
) -> Result<ControlFlow<region_response::Result, Option<HeldTxnLocks>>, TxnAttemptError> {
    let EvalRequest::Txn(txn) = request else { return Ok(ControlFlow::Continue(None)) };
    if parts.len() < 2 || !has_few_single_keys(plan) || txn.encoded_len() > BYTES_MAX {
        return Ok(ControlFlow::Continue(None));
    }
    let (parts, brief) =
        locks::prepare(shared, parts, request.has_puts(), shared.txn_concurrency.is_high(), timeouts).await?;
    let outcome = shared.last_agents.commit(&shared.regions, &shared.lock_terms, (txn, &parts), brief).await?;
    let has_committed = matches!(outcome, LastAgentOutcome::Committed(_));
    match outcome {
        LastAgentOutcome::Committed(response) | LastAgentOutcome::Unchanged(response) => {
            if !surely_writes(request) {
                shared.write_streak.note(has_committed);
            }
            Ok(ControlFlow::Break(region_response::Result::Txn(response)))
        }
        LastAgentOutcome::Locked(held) => Ok(ControlFlow::Continue(Some(*held))),
        LastAgentOutcome::Error(other) => Err(unexpected(other).into()),
        LastAgentOutcome::Unknown(status) => Err(status.into()),
        LastAgentOutcome::Declined(reason) => {
            metrics::counter!("braid_proxy_last_agent_fallbacks_total", "reason" => reason).increment(1);
            Ok(ControlFlow::Continue(None))
        }
    }
}

fn has_few_single_keys(plan: &TxnPlan) -> bool {
    plan.range_reads.is_empty()
        && !plan.names_revisions
        && plan.range_deletes == 0
        && plan.reads.len() <= world::limit(KEYS_MAX)
        && plan.reads.iter().all(|read| matches!(read.kind, ReadKind::Keys | ReadKind::Records))
}
