//! Commits a small transaction without locking one of its regions (rule M10), and counts those that have to lock all.
//!
//! Locks return all keys of the ranges that it compares or deletes. Ranges that it only reads need no lock, and are read afterwards (rule
//! M9).

use std::ops::ControlFlow;

use braid_proto::etcd::etcdserverpb::TxnRequest;
use braid_proto::key::strip_user;
use braid_proto::pb::region_response;
use braid_store_client::deadline::Timeouts;
use braid_store_client::locks::{LastAgentCommit, LastAgentOutcome};
use braid_store_core::eval::EvalRequest;
use braid_world::world;
use prost::Message as _;

use super::lease_attach::KnownLeases;
use super::locks::HeldTxnLocks;
use super::plan::{ParticipantPlan, TxnPlan, surely_writes};
use super::single_region::{read_ranges, reads_between, without_ranges};
use super::{TxnAttemptError, locks};
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// The last agent evaluates the whole transaction while its other writes wait. These limit how long that takes.
const KEYS_MAX: usize = 256;
const BYTES_MAX: usize = 256 << 10;
/// A transaction with a range over more regions is hardly small, and each of them would list its keys before that is known.
const RANGE_REGIONS_MAX: usize = 8;

/// Runs `request`, whose `leases` are attached. Continues if it has to be evaluated under locks in all regions, which it may have taken.
pub async fn run(
    context: &ProxyContext,
    request: &EvalRequest,
    plan: &TxnPlan,
    parts: &[ParticipantPlan],
    leases: &KnownLeases,
    timeouts: Timeouts,
) -> Result<ControlFlow<region_response::Result, Option<HeldTxnLocks>>, TxnAttemptError> {
    let (EvalRequest::Txn(txn), [first, _, ..]) = (request, parts) else { return Ok(ControlFlow::Continue(None)) };
    if let Some(reason) = obstacle(txn, plan, parts.len(), leases) {
        return Ok(fall_back(reason, None));
    }
    // A compared range may be too large to list, and then all is locked twice. That risk pays only if others wait for one of the keys.
    let has_conflicts = |part: &ParticipantPlan| context.lock_hints.conflicts.has_conflicts(&part.ranges);
    if plan.compares_ranges() && !parts.iter().any(has_conflicts) {
        return Ok(fall_back("range", None));
    }
    let (mut specs, brief) =
        locks::prepare(context, parts, request.has_puts(), context.txn_concurrency.is_high(), timeouts).await?;
    let has_ranges = plan.locks_ranges();
    if has_ranges {
        specs.iter_mut().zip(parts).for_each(|(spec, part)| spec.reads = part.listing_reads(plan));
    }
    let reads_ranges = !plan.range_reads.is_empty();
    let stripped = reads_ranges.then(|| without_ranges(txn.clone(), &strip_user(first.key()).unwrap_or_default()));
    let commit = LastAgentCommit {
        regions: &context.regions,
        hints: &context.lock_hints,
        txn: stripped.as_ref().unwrap_or(txn),
        parts: &specs,
        has_ranges,
        timeouts: brief,
    };
    let (mut response, has_committed) = match commit.run().await? {
        LastAgentOutcome::Committed(response) => (response, true),
        LastAgentOutcome::Unchanged(response) => (response, false),
        LastAgentOutcome::Locked(held) => return Ok(fall_back("swap", Some(*held))),
        LastAgentOutcome::Declined(reason) => return Ok(fall_back(reason, None)),
        LastAgentOutcome::Error(other) => return Err(unexpected(other).into()),
        LastAgentOutcome::Unknown(status) => return Err(status.into()),
    };
    if has_committed && has_ranges {
        tracing::debug!("committed a transaction with ranges at its last agent");
    }
    if !surely_writes(request) {
        context.write_streak.note(has_committed);
    }
    if reads_ranges {
        response = Box::pin(read_ranges(context, txn, response, timeouts)).await?;
    }
    Ok(ControlFlow::Break(region_response::Result::Txn(response)))
}

/// Why no last agent can evaluate the transaction, if that is known in advance.
fn obstacle(txn: &TxnRequest, plan: &TxnPlan, regions: usize, leases: &KnownLeases) -> Option<&'static str> {
    let is_wide = regions > RANGE_REGIONS_MAX && plan.locks_ranges();
    if is_wide || plan.reads.len() > world::limit(KEYS_MAX) || txn.encoded_len() > BYTES_MAX {
        Some("large")
    } else if plan.names_revisions || (!plan.range_reads.is_empty() && reads_between(txn)) {
        Some("range")
    } else if !leases.leases().missing.is_empty() {
        Some("lease")
    } else {
        None
    }
}

fn fall_back(
    reason: &'static str,
    held: Option<HeldTxnLocks>,
) -> ControlFlow<region_response::Result, Option<HeldTxnLocks>> {
    metrics::counter!("braid_proxy_last_agent_fallbacks_total", "reason" => reason).increment(1);
    ControlFlow::Continue(held)
}
