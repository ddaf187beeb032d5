//! Keeps a hold on history alive in placement, which passes it on to all stores with the compacted revision.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{HoldHistoryRequest, VersionsRequest, region_request};
use braid_store_client::deadline::Timeouts;
use futures::future::join_all;
use tokio::time::sleep;

use crate::context::ProxyContext;

/// Shorter calls take no hold. Stores keep compacted history for far longer than this unasked (rule C1).
const HOLD_AFTER: Duration = Duration::from_secs(2);
/// Several renewals fit into the life of a hold.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps every store from dropping what reads at `revision` need, until it is cancelled. A `resumable` hold lasts well beyond that.
pub async fn keep(context: &ProxyContext, revision: i64, resumable: bool) -> Infallible {
    sleep(HOLD_AFTER).await;
    loop {
        if !send(context, HoldHistoryRequest { revision, resumable, release: false }).await {
            hold_at_stores(context, revision).await;
        }
        sleep(RENEW_INTERVAL).await;
    }
}

/// Returns whether all stores will learn of it. If a missing hold does harm, the reader notices by the floor of its pages.
pub async fn send(context: &ProxyContext, request: HoldHistoryRequest) -> bool {
    let sent = context.placement.hold_history(request, Timeouts::within(RENEW_TIMEOUT).deadline).await;
    let sent = sent.inspect_err(|error| tracing::info!(%error, "cannot update a hold on history in placement"));
    sent.is_ok_and(|response| !response.has_old_stores)
}

/// For stores and placement leaders before 0.5.0. It reaches only the stores in this proxy's routes.
async fn hold_at_stores(context: &ProxyContext, revision: i64) {
    let op = &region_request::Op::Versions(VersionsRequest { revision, hold: true, ..VersionsRequest::default() });
    let timeouts = Timeouts::within(RENEW_TIMEOUT);
    let pieces = context.regions.split_by_region(&KeyRange::default(), timeouts).await.unwrap_or_default();
    // One region per store is enough, because the request applies to the whole store.
    let mut stores = BTreeMap::new();
    for (route, _) in &pieces {
        for peer in &route.peers {
            stores.insert(StoreId(peer.store_id), route);
        }
    }
    let mut calls = Vec::new();
    for (store, route) in stores {
        calls.push(context.regions.call_replica(route, store, op, timeouts));
    }
    join_all(calls).await;
}
