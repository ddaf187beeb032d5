//! Read-only transactions, whichever branch they take. Each is one read of everything that it touches, at one revision. It takes the steps
//! described in the parent module, and blocks neither writes nor other reads, however much it reads.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{TxnRequest, request_op};
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionEpoch, RegionResponse};
use braid_proto::span::txn_spans;
use braid_store_client::read_revision::ReadBound;
use braid_store_core::eval::EvalRequest;

use super::{read_or_offload, wait_with_timeout};
use crate::engine::{DeletedRanges, ReadView, ScanLimit};
use crate::frontier;
use crate::read_barrier::wait_for_earlier_writes;
use crate::region::{RegionPeer, refusal};
use crate::request_scope::{RequestScope, ScopedReadError};

/// Serves `txn`, which has neither puts nor deletes.
pub async fn txn(region: Arc<RegionPeer>, txn: TxnRequest, epoch: RegionEpoch, timeout: Duration) -> RegionResponse {
    let keys = spans_of(&txn);
    let (txn, asked) = (Arc::new(EvalRequest::Txn(txn)), RequestScope { epoch, keys: &keys });
    loop {
        match read_once(&region, &txn, asked, None, timeout).await {
            Ok(response) => return response,
            // A compaction has overtaken it (rule Q5).
            Err(ScopedReadError::Compacted) => {}
            Err(why) => return why.response(),
        }
    }
}

/// The same at `read_at`, a bound that the caller has taken.
pub async fn txn_at(
    region: Arc<RegionPeer>,
    txn: TxnRequest,
    epoch: RegionEpoch,
    read_at: i64,
    timeout: Duration,
) -> RegionResponse {
    let keys = spans_of(&txn);
    let (txn, asked) = (Arc::new(EvalRequest::Txn(txn)), RequestScope { epoch, keys: &keys });
    read_once(&region, &txn, asked, Some(read_at), timeout).await.unwrap_or_else(ScopedReadError::response)
}

/// The keys that `txn` touches in any branch.
pub fn spans_of(txn: &TxnRequest) -> Vec<KeyRange> {
    let mut spans = Vec::new();
    _ = txn_spans(txn, &mut |span| {
        spans.push(span);
        ControlFlow::Continue(())
    });
    spans
}

async fn read_once(
    region: &Arc<RegionPeer>,
    txn: &Arc<EvalRequest>,
    asked: RequestScope<'_>,
    read_at: Option<i64>,
    timeout: Duration,
) -> Result<RegionResponse, ScopedReadError> {
    region.admit(asked)?;
    let term = region.serving_term(asked).map_err(refusal)?;
    let ReadBound { revision, compacted } = match read_at {
        Some(revision) => ReadBound { revision, compacted: region.data().boundary() },
        None => wait_with_timeout(timeout, region.bound()).await??,
    };
    let at = (revision, frontier::covers(region, revision));
    let Some(gone) = wait_with_timeout(timeout, pending_deletes(region, txn, asked.keys, (revision, term))).await?
    else {
        return Err(region.reject_not_leader().into());
    };
    let txn = Arc::clone(txn);
    let read = move |view: &ReadView<'_>, _: &[KeyRange], scan_limit: ScanLimit<'_>| {
        view.txn(&txn, revision, compacted, &gone, scan_limit)
    };
    let response = read_or_offload(region, asked, timeout, read).await?;
    wait_with_timeout(timeout, region.response_at(term, asked.epoch, at, response)).await
}

/// Waits for earlier writes, but not for the end of a large delete. Returns what such deletes have left. `None`: leadership was lost.
async fn pending_deletes(
    region: &Arc<RegionPeer>,
    txn: &EvalRequest,
    keys: &[KeyRange],
    (revision, term): (i64, Term),
) -> Option<DeletedRanges> {
    let mut gone = DeletedRanges::new(wait_for_earlier_writes(region, keys, (revision, term), true).await?);
    if let EvalRequest::Txn(txn) = txn
        && !gone.ranges().is_empty()
    {
        let mut named = BTreeSet::new();
        add_named_revisions(txn, &mut named);
        for past in named.into_iter().filter(|past| (1..revision).contains(past)) {
            let then = wait_for_earlier_writes(region, gone.ranges(), (past, term), true).await?;
            gone.set_past(past, then);
        }
    }
    Some(gone)
}

fn add_named_revisions(txn: &TxnRequest, named: &mut BTreeSet<i64>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(request_op::Request::RequestRange(range)) => _ = named.insert(range.revision),
            Some(request_op::Request::RequestTxn(nested)) => add_named_revisions(nested, named),
            _ => {}
        }
    }
}
