//! Waits for earlier writes: a read or a promise at a revision needs all writes and transactions that may have happened at or below it
//! (rules Q2, F1).

use std::sync::Arc;

use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::pipeline::{Pipeline, ReadBlocker, WakeReason};
use braid_world::backoff::Backoff;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::region::{RegionPeer, Requester, WakeSender};
use crate::two_phase;

/// How long to wait for a lock before asking its primary. Most locks are gone by then. The wait grows while the primary does not answer:
/// if its region is lost, each question fails at once.
const LOCK_WAIT: Backoff = Backoff::from_millis(10, 500);

/// Waits until nothing is in progress in `spans` that may have happened at or below `revision`. Returns the ranges that are deleted at that
/// revision, but still have to be wiped from the data. If `masked`, the caller leaves them out by itself, and this does not wait for them.
/// `None`: leadership was lost.
///
/// Writes in flight and locks are looked up at the same moment. Without a lock, that is enough: everything that comes later has a greater
/// revision. When a lock is released, it may leave a write in flight that was not there before, so both are looked up again. This ends,
/// because the floor of later locks is not below the revision.
pub async fn wait_for_earlier_writes(
    region: &Arc<RegionPeer>,
    spans: &[KeyRange],
    (revision, term): (i64, Term),
    masked: bool,
) -> Option<Vec<KeyRange>> {
    wait_unless(region, spans, (revision, term), masked, |_| false).await
}

/// The same, but returns early if no lock is in the way and the caller `is_served` by a write in flight.
pub async fn wait_unless(
    region: &Arc<RegionPeer>,
    spans: &[KeyRange],
    (revision, term): (i64, Term),
    masked: bool,
    mut is_served: impl FnMut(&Pipeline<Requester, WakeSender>) -> bool,
) -> Option<Vec<KeyRange>> {
    let mut unanswered = 0;
    loop {
        let noted = region.with_pipeline(|pipeline, effects| {
            if pipeline.leading() != Some(term) {
                return Err(());
            }
            let locked = spans.iter().find_map(|span| pipeline.read_blocker(span, revision, masked));
            let (wiped, locked) =
                match locked.map_or_else(|| pipeline.pending_range_deletes(spans, revision, region.data()), Err) {
                    Ok(wiped) => (wiped, None),
                    Err(blocker) => (Vec::new(), Some(blocker)),
                };
            let in_flight = spans.iter().filter_map(|span| pipeline.in_flight(span, revision)).max();
            let (sender, receiver) = oneshot::channel();
            match (&locked, in_flight) {
                (None, None) => return Ok((wiped, None)),
                (None, Some(_)) if wiped.is_empty() && is_served(pipeline) => return Ok((wiped, None)),
                (Some(ReadBlocker::InFlight(seq)), _) => pipeline.wait_applied(*seq, sender, effects),
                (None, Some(seq)) => pipeline.wait_applied(seq, sender, effects),
                (Some(ReadBlocker::Share(token) | ReadBlocker::Lock { token, .. }), _) => {
                    pipeline.wait_unlocked(*token, sender, effects)
                }
            }
            Ok((wiped, Some((locked, receiver))))
        });
        let (wiped, locked, receiver) = match noted {
            Err(()) => return None,
            Ok((wiped, None)) => return Some(wiped),
            Ok((wiped, Some((locked, receiver)))) => (wiped, locked, receiver),
        };
        let _wait = trace::wait(RequestPhase::Lock);
        if let Some(on_lock_wait) = locked.as_ref().and_then(|_| trace::on_lock_wait()) {
            on_lock_wait.wake();
        }
        match locked {
            None | Some(ReadBlocker::InFlight(_) | ReadBlocker::Share(_)) => {
                match receiver.await.unwrap_or(WakeReason::Lost) {
                    WakeReason::Applied if locked.is_none() => return Some(wiped),
                    WakeReason::Applied | WakeReason::Retry => {}
                    WakeReason::Lost => return None,
                }
            }
            Some(ReadBlocker::Lock { token, txn, primary }) => {
                let request = two_phase::TxnStatusQuery { token, txn, primary, read_at: revision };
                let has_news = match timeout(LOCK_WAIT.after(unanswered), receiver).await {
                    Ok(Ok(WakeReason::Applied | WakeReason::Retry)) => true,
                    Ok(Ok(WakeReason::Lost) | Err(_)) => return None,
                    // Boxed, because hardly any read needs it.
                    Err(_) => Box::pin(two_phase::check_txn_status(region, request)).await,
                };
                unanswered = if has_news { 0 } else { unanswered + 1 };
            }
        }
    }
}
