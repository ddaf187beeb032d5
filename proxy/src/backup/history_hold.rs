//! Keeps a hold on history alive in placement, which passes it on to all stores with the compacted revision.

use std::convert::Infallible;
use std::time::Duration;

use braid_control::pb::HoldHistoryRequest;
use braid_store_client::deadline::Timeouts;
use tokio::time::sleep;

use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// Shorter calls take no hold. Stores keep compacted history for far longer than this unasked (rule C1).
const HOLD_AFTER: Duration = Duration::from_secs(2);
/// Several renewals fit into the life of a hold.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps every store from dropping what reads at `revision` need, until it is cancelled.
pub async fn keep(context: &ProxyContext, revision: i64) -> Infallible {
    sleep(HOLD_AFTER).await;
    loop {
        let deadline = Timeouts::within(RENEW_TIMEOUT).deadline;
        // If a missing hold does harm, the reader notices by the floor of its pages.
        if let Err(error) = context.placement.hold_history(HoldHistoryRequest { revision }, deadline).await {
            tracing::info!(%error, "cannot update a hold on history in placement");
        }
        sleep(RENEW_INTERVAL).await;
    }
}
