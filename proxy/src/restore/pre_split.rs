//! Creates regions for the data before it arrives, and spreads them over the stores, so that all stores work in parallel. This is only an
//! optimisation: whatever cannot be done in time is skipped, and regions are split as they grow.

use std::sync::Arc;
use std::time::Duration;

use braid_control::pb::{AdminSplitRequest, OperatorListRequest, ScatterRequest};
use braid_placement_client::PlacementClient;
use braid_proto::key::user_key;
use braid_proto::length_limits::SPLIT_KEY_BYTES_MAX;
use bytes::Bytes;
use futures::future::{BoxFuture, join};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use crate::control_calls::ControlCalls as _;

/// Maximum number of splits. Larger regions are split when they have grown.
const CUTS_MAX: usize = 1_024;
/// Time limit for all of it, and what each split adds to that.
const DIVIDE_TIMEOUT: Duration = Duration::from_secs(30);
const TIME_PER_CUT: Duration = Duration::from_millis(500);
/// Regions that are split in parallel.
const AT_ONCE: usize = 32;
/// Interval for checking whether all regions have been moved.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Schedulers start operators once a second, so a shorter time without any does not mean that all regions have moved.
const QUIET: Duration = Duration::from_millis(1_500);

/// Splits the key space at `cuts`, which are sorted.
pub async fn split_at_keys(placement: &Arc<PlacementClient>, cuts: &[Bytes]) {
    let (cuts, places) = (&cuts[..cuts.len().min(CUTS_MAX)], Semaphore::new(AT_ONCE));
    let until = Instant::now() + DIVIDE_TIMEOUT + TIME_PER_CUT * cuts.len() as u32;
    let spread = async {
        halve(placement, cuts, &places, until).await;
        let all = ScatterRequest { start: user_key(b""), ..ScatterRequest::default() };
        let scattered = placement.scatter(all, until).await;
        let scattered = scattered.inspect_err(|why| tracing::debug!(%why, "cannot scatter the new regions"));
        let quiet = if scattered.is_ok_and(|scattered| scattered.regions > 0) { QUIET } else { Duration::ZERO };
        let mut moved_at = Instant::now();
        while let Ok(listed) = placement.operator_list(OperatorListRequest::default(), until).await {
            if !listed.operators.is_empty() {
                moved_at = Instant::now();
            } else if moved_at.elapsed() >= quiet {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    _ = timeout_at(until, spread).await;
}

/// Splits at the middle key first, so that both halves can then be split in parallel.
fn halve<'a>(
    placement: &'a Arc<PlacementClient>,
    cuts: &'a [Bytes],
    places: &'a Semaphore,
    until: Instant,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let (before, [cut, behind @ ..]) = cuts.split_at(cuts.len() / 2) else { return };
        if let Ok(_place) = places.acquire().await {
            let key = user_key(&cut[..cut.len().min(SPLIT_KEY_BYTES_MAX)]);
            let at = AdminSplitRequest { key, ..AdminSplitRequest::default() };
            match placement.region_split(at, until).await {
                Ok(response) if response.failed.is_empty() => {}
                Ok(response) => tracing::debug!(why = response.failed, "cannot split a region for the restore"),
                Err(why) => tracing::debug!(%why, "cannot split a region for the restore"),
            }
        }
        join(halve(placement, before, places, until), halve(placement, behind, places, until)).await;
    })
}
