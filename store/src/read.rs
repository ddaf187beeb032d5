//! Reads of one region (rules Q1, Q2).
//!
//! 1. Take a bound R after the request has arrived ([`RegionPeer::bound`]), unless the caller brought one, for a read over many regions.
//! 2. Look for in-flight writes at or below R in the range, and wait until they are applied. Also wait for transactions over several
//!    regions that hold locks there, or ask their primaries whether they may have happened at or below R ([`crate::read_barrier`]).
//! 3. Read at R, or at the older revision that the client named.
//! 4. Check that no compaction has overtaken R meanwhile. If one has, and the client named no revision, start again with a new R (rule Q5).
//! 5. Confirm the term in which all this happened, unless that was done after R was assigned, or everything up to R was applied here.
//!
//! After each access to the data, the read also checks that this is still the region that was asked for ([`crate::request_scope`]).
//!
//! A serializable read takes none of these steps. It is answered at the frontier of this replica ([`crate::frontier`]), which should cover
//! whatever its client may know of. If the replica cannot catch up to that soon, its leader reads instead. Only if no leader responds,
//! or the keys wait for a party that is lost, the replica returns what it has ([`lagging_replica`]).

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::kv_bytes;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use braid_proto::key::KeyRange;
use braid_proto::pb::{ReadRequest, RegionEpoch, RegionResponse, region_response};
use braid_proto::range::finish;
use braid_store_client::deadline::request_timeout;
use braid_store_client::read_revision::ReadBound;
use braid_store_core::eval::key_value;
use braid_store_core::pipeline::{Pipeline, busy};
use braid_world::sabotage;

use crate::engine::{ReadView, ScanLimit};
use crate::frontier;
use crate::read_barrier::wait_unless;
use crate::region::{RegionPeer, Requester, WakeSender, etcd_error, refusal};
use crate::request_scope::{RequestScope, ScopedReadError};

pub mod cache_miss;
pub mod follower_read;
mod lagging_replica;
mod long_scan;
mod scan_turn;
mod txn;

pub use long_scan::{CancelGuard, are_scans_saturated, read_or_offload, spawn_with_timeout};
pub use txn::{spans_of, txn, txn_at};

/// Serves one read, whose caller waits for `timeout`.
pub async fn read(
    region: Arc<RegionPeer>,
    request: ReadRequest,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    let ReadRequest { range: Some(range), read_at, floor, unless_stuck, .. } = request else {
        return etcd_error(error::EMPTY_KEY);
    };
    let span = KeyRange::user(&range.key, &range.range_end);
    let asked = RequestScope { epoch, keys: slice::from_ref(&span) };
    if let Err(rejected) = region.admit(asked) {
        return *rejected;
    }
    if range.serializable {
        let is_behind = !frontier::covers(&region, floor);
        sabotage!(Q4, let is_behind = false);
        if is_behind
            // Boxed, because most reads do not need it, and each would have to reserve memory for it.
            && let Some(response) = Box::pin(lagging_replica::fall_back_to_leader(&region, &range, floor, asked, timeout)).await
        {
            return response;
        }
        return serializable(&region, &range, read_at, asked, timeout).await;
    }
    if unless_stuck && Box::pin(lagging_replica::is_stuck(&region, &range, read_at, asked)).await {
        return etcd_error(error::FUTURE_REVISION);
    }
    loop {
        match linearizable(&region, &range, read_at, asked, timeout).await {
            Ok(response) => return response,
            // A compaction has overtaken the read's own bound. Sooner or later a new one will do, because compaction never gets ahead of
            // the revisions that are assigned.
            Err(ScopedReadError::Compacted) if is_at_own_bound(&range, read_at) => {
                sabotage!(Q5, return ScopedReadError::Compacted.response());
            }
            Err(why) => return why.response(),
        }
    }
}

/// Whether neither the client nor the caller has named a revision. For a client, 0 and everything below it mean the newest one.
fn is_at_own_bound(range: &RangeRequest, read_at: i64) -> bool {
    range.revision <= 0 && read_at == 0
}

async fn linearizable(
    region: &Arc<RegionPeer>,
    range: &RangeRequest,
    read_at: i64,
    asked: RequestScope<'_>,
    timeout: Duration,
) -> Result<RegionResponse, ScopedReadError> {
    let term = region.serving_term(asked).map_err(refusal)?;
    let bound = match read_at {
        0 => wait_with_timeout(timeout, region.bound()).await??,
        given => ReadBound { revision: given, compacted: 0 },
    };
    let compacted = bound.compacted.max(region.data().boundary());
    sabotage!(C2, let compacted = 0);
    let revision = ReadBound { compacted, ..bound }.read_at(range.revision).map_err(etcd_error)?;
    let at = (revision, frontier::covers(region, revision));
    let mut committed = None;
    let written = wait_unless(region, asked.keys, (revision, term), true, |pipeline| {
        committed = from_share(region, pipeline, range, &asked.keys[0], revision);
        committed.is_some()
    });
    let Some(wiped) = wait_with_timeout(timeout, written).await? else {
        return Err(region.reject_not_leader().into());
    };
    let mut response = match committed {
        Some(response) => RangeResponse {
            header: Some(ResponseHeader { revision: bound.revision, ..Default::default() }),
            ..*response
        },
        None => collect(region, range, asked, (revision, bound.revision), wiped, timeout).await?,
    };
    if read_at == 0 {
        // The proxy may not have heard of the sequencer that gave the bound.
        response.header.get_or_insert_default().raft_term = region.context().sequencer.term();
    }
    wait_with_timeout(timeout, region.response_at(term, asked.epoch, at, region_response::Result::Range(response)))
        .await
}

/// Answers a get from the share of a committed transaction, which then need not be applied first (rule Q2).
fn from_share(
    region: &RegionPeer,
    pipeline: &Pipeline<Requester, WakeSender>,
    range: &RangeRequest,
    span: &KeyRange,
    revision: i64,
) -> Option<Box<RangeResponse>> {
    let version = pipeline.committed(&span.start, revision).filter(|_| span.is_single())?;
    let mut kvs: Vec<_> = version.record.iter().map(|record| key_value(&span.start, record)).collect();
    region.context().cluster.budget().try_take(kvs.iter().map(kv_bytes).sum())?.attach_to_keys(&mut kvs);
    Some(Box::new(finish(range, kvs, i64::from(version.record.is_some()))))
}

/// Waits for others on behalf of a read. A `timeout` above that of a request is for reading a page, and does not make waits longer.
async fn wait_with_timeout<T>(timeout: Duration, wait: impl Future<Output = T>) -> Result<T, ScopedReadError> {
    let most = request_timeout();
    if timeout <= most {
        return Ok(wait.await);
    }
    Box::pin(tokio::time::timeout(most, wait)).await.map_err(|_| etcd_error(error::TIMEOUT).into())
}

async fn serializable(
    region: &Arc<RegionPeer>,
    range: &RangeRequest,
    read_at: i64,
    asked: RequestScope<'_>,
    timeout: Duration,
) -> RegionResponse {
    let named = range.revision.max(read_at);
    loop {
        let applied = frontier::local_frontier(region);
        // The proxy tries the leader before it returns "future revision" to its client.
        if read_at > applied {
            return etcd_error(error::FUTURE_REVISION);
        }
        let compacted = region.data().boundary();
        sabotage!(C2, let compacted = 0);
        let revision = match (ReadBound { revision: applied, compacted }).read_at(range.revision) {
            Ok(_) if range.revision <= 0 && read_at > 0 => read_at,
            Ok(revision) => revision,
            Err(status) => return etcd_error(status),
        };
        match collect(region, range, asked, (revision, applied), Vec::new(), timeout).await {
            Ok(response) => {
                return RegionResponse { result: Some(region_response::Result::Range(response)), phases: None };
            }
            // More has been applied meanwhile, so the next attempt reads at a newer revision. A replica that stays below the boundary,
            // because of a lock or because there is nothing to apply, cannot serve the read (rule Q4). Its caller asks the next one.
            Err(ScopedReadError::Compacted) if named <= 0 && frontier::local_frontier(region) > applied => {}
            // No replica is further than the leader. It says "compacted", and the proxy then reads linearizably.
            Err(ScopedReadError::Compacted) if named <= 0 && !region.leads() => {
                return refusal(busy("this replica lags behind the compacted revision"));
            }
            Err(why) => return why.response(),
        }
    }
}

/// Reads at `revision`, without the keys in `gone`; `now` is the revision for the header.
async fn collect(
    region: &Arc<RegionPeer>,
    range: &RangeRequest,
    asked: RequestScope<'_>,
    (revision, now): (i64, i64),
    gone: Vec<KeyRange>,
    timeout: Duration,
) -> Result<RangeResponse, ScopedReadError> {
    let range = range.clone();
    let read = move |view: &ReadView<'_>, keys: &[KeyRange], scan_limit: ScanLimit<'_>| {
        view.range(&range, &keys[0], revision, &gone, scan_limit)
    };
    let mut response = read_or_offload(region, asked, timeout, read).await?;
    response.header = Some(ResponseHeader { revision: now, ..Default::default() });
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_page_waits_no_longer_for_others_than_any_request() {
        let begin = tokio::time::Instant::now();
        assert!(wait_with_timeout(Duration::from_secs(300), std::future::pending::<()>()).await.is_err());
        assert_eq!(begin.elapsed(), request_timeout());
    }

    /// Q5: otherwise a client would get "compacted" for a revision that it never asked for.
    #[test]
    fn a_negative_revision_names_none() {
        let is_own = |revision, read_at| is_at_own_bound(&RangeRequest { revision, ..Default::default() }, read_at);
        assert_eq!([(0, 0), (-1, 0), (5, 0), (0, 5)].map(|(asked, at)| is_own(asked, at)), [true, true, false, false]);
    }
}
