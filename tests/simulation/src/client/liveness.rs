//! Checks that a request waits only if it needs something that is lost, slow or without a leader.

use std::ops::ControlFlow;

use braid_judges::{KvOpRequest, KvOpResponse};
use braid_proto::error;
use braid_proto::frozen_text::REGION_UNRESPONSIVE;
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::span::txn_spans;
use tonic::Code;

use super::{SimClients, now};
use crate::cluster_state::SteadySince;
use crate::computers;
use crate::net::ComputerId;

/// What a request touches.
fn keys(request: &KvOpRequest) -> Vec<KeyRange> {
    match request {
        KvOpRequest::Range(range) => vec![KeyRange::user(&range.key, &range.range_end)],
        KvOpRequest::Put(put) => {
            let record = (put.lease != 0).then(|| KeyRange::single(lease_key(put.lease)));
            record.into_iter().chain([KeyRange::user(&put.key, b"")]).collect()
        }
        KvOpRequest::DeleteRange(delete) => vec![KeyRange::user(&delete.key, &delete.range_end)],
        KvOpRequest::Txn(txn) => {
            let mut keys = Vec::new();
            let all = txn_spans(txn, &mut |span| {
                keys.push(span);
                ControlFlow::Continue(())
            });
            debug_assert!(all.is_continue(), "nobody stops it");
            keys
        }
        KvOpRequest::Compact(_) => Vec::new(),
    }
}

impl SimClients {
    /// Whether a request for `keys` at `server` has no reason to wait, now or at any time since the cluster became `steady`.
    pub(super) fn must_respond(&self, server: ComputerId, keys: &[KeyRange], steady: Option<SteadySince>) -> bool {
        !self.meets_bulk_work(keys)
            && steady.is_some()
            && self.cluster_state.steady(computers::elapsed()) == steady
            && self.cluster_state.serves(server, keys)
    }

    /// Judges a request that was answered or given up. `steady`: nothing had changed for a long time when it was sent.
    pub(super) fn judge_liveness(
        &self,
        server: ComputerId,
        request: &KvOpRequest,
        steady: Option<SteadySince>,
        response: &KvOpResponse,
    ) {
        let KvOpResponse::Refused { code, message } = response else { return };
        let is_given_up = message.starts_with(REGION_UNRESPONSIVE) || message == error::NO_LEADER.message;
        let is_late = *code == Code::DeadlineExceeded || message.contains("timed out") || is_given_up;
        // A put with a lease that is ending is rejected only when all its keys are gone, in whatever region.
        let keys = if self.has_ending_lease(request) { vec![KeyRange::default()] } else { keys(request) };
        let may_lock = matches!(request, KvOpRequest::Txn(_) | KvOpRequest::DeleteRange(_));
        if is_late && !(may_lock && self.locks_are_scarce) && self.must_respond(server, &keys, steady) {
            let (at, locks) = (computers::elapsed(), self.cluster_state.describe_locks());
            let text = format!(
                "at {at:?}, {request:?} at n{server} has what it needs, and was not answered: {message}; locks: {locks:?}"
            );
            self.violated("kept waiting", text);
        }
    }

    fn has_ending_lease(&self, request: &KvOpRequest) -> bool {
        let KvOpRequest::Put(put) = request else { return false };
        let record = self.record.borrow();
        record.history().leases.get(&put.lease).is_some_and(|term| term.revoked.is_some() || term.due <= now())
    }
}
