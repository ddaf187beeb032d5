//! LeaseGrant, with an id from the client or a generated one.
//!
//! A lease is stored in the region that contains its id. So generated ids are in healthy regions, all with the same probability. If the
//! region does not respond after all, or not soon, another id is tried; a lease that the first attempt may have created expires by itself.
//!
//! If the client has chosen the id, a grant with an unknown outcome is not retried, because the second attempt could fail with "exists"
//! after the first one has succeeded.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use braid_proto::pb::{GrantLeaseRequest, region_request, region_response};
use braid_proto::{election_timing, error};
use braid_store_client::RequestContext;
use braid_store_client::retry;
use braid_store_client::route_table::Route;
use braid_world::backoff::Backoff;
use braid_world::world;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{call_lease_region, inline_lease_key, state};
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// Maximum TTL in seconds, the same as etcd's.
pub const TTL_MAX: i64 = 9_000_000_000;

/// How long to wait for a region before trying another one.
const ATTEMPT: Backoff = Backoff::from_millis(1_000, 256_000);
/// If a region keeps rejecting the grant for this long, an id in another region is tried.
const LEFT_AFTER: Duration = Duration::from_millis(50);
/// The maximum number of ids that are generated to find one in a healthy region.
const DRAWS_MAX: usize = 256;
/// Time limit for checking a region that had problems.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum TTL in seconds, as in etcd: one and a half election timeouts, rounded up.
pub fn ttl_min() -> i64 {
    (election_timing::current().timeout() * 3 / 2).as_millis().div_ceil(1_000) as i64
}

/// Handles a LeaseGrant.
///
/// # Errors
/// The same as etcd's.
pub async fn grant(
    context: &Arc<ProxyContext>,
    request: LeaseGrantRequest,
    call: RequestContext,
) -> Result<LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(error::LEASE_TTL_TOO_LARGE.into());
    }
    let ttl = request.ttl.max(ttl_min());
    let mut attempt = 0;
    loop {
        let (id, within) = match request.id {
            0 => generate_id(context, attempt, call),
            chosen => (chosen, call.reporting_lost_regions()),
        };
        let op = region_request::Op::GrantLease(GrantLeaseRequest { id, ttl, ..Default::default() });
        let status = match call_lease_region(context, id, &op, within).await {
            Ok(region_response::Result::GrantLease(response)) => {
                let header = context.header(response.revision);
                return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
            }
            Ok(other) => unexpected(other),
            Err(status) => status,
        };
        if request.id != 0 || call.timeouts.is_leader_overdue() || !another_may_do(&status) {
            return Err(status);
        }
        tracing::debug!(why = status.message(), "retrying lease grant with another id");
        tokio::time::sleep_until(call.deadline().min(Instant::now() + retry::pause(attempt))).await;
        attempt += 1;
    }
}

/// A positive id in a healthy region, if one can be found, and how long to wait for that region.
fn generate_id(context: &Arc<ProxyContext>, attempt: u32, call: RequestContext) -> (i64, RequestContext) {
    let now = Instant::now();
    // Each step may take several round trips: finding the region, reaching its leader, and the grant itself.
    let distance = election_timing::plus_round_trips(Duration::ZERO);
    let deadline = call.deadline().min(now + ATTEMPT.after(attempt) + 3 * distance);
    let elsewhere = call.with_deadline(deadline).giving_up_after(LEFT_AFTER + distance);
    for _ in 0..DRAWS_MAX {
        let id = random();
        // A region is also tried if nothing is known about it. Otherwise only the first ones would ever get leases.
        let Some(route) = context.regions.router.find_cached(&inline_lease_key(id)) else { return (id, elsewhere) };
        if !route.health.has_outage() {
            return (id, if holds_all(&route) { call } else { elsewhere });
        }
        if route.health.may_check(now) {
            // A response shows that it is healthy again.
            let context = Arc::clone(context);
            tokio::spawn(async move {
                state(&context, id, true, RequestContext::internal(election_timing::plus_round_trips(CHECK_TIMEOUT)))
                    .await
            });
        }
    }
    // No region is healthy, so wait for whichever has the id.
    (random(), call)
}

fn random() -> i64 {
    // All bits except the sign. 0 is not a valid id.
    ((world::random_u64() >> 1) as i64).max(1)
}

/// Whether there is only one region for leases.
fn holds_all(route: &Route) -> bool {
    [1, i64::MAX].iter().all(|id| route.range.contains(&inline_lease_key(*id)))
}

/// Whether a grant with another id may succeed: the id was in use, its region does not respond, or the outcome is unknown.
fn another_may_do(status: &Status) -> bool {
    matches!(status.code(), Code::FailedPrecondition | Code::Unavailable | Code::DataLoss)
}
