//! Rights to leases. Revoking or renewing a lease affects all of its keys, so the caller must be allowed to write them.
//!
//! For root there is no check. For other users, the lease's regions are asked only for its keys outside the user's ranges.

use braid_auth::Access;
use braid_store_client::RequestContext;
use futures::stream::{self, StreamExt, TryStreamExt};
use tonic::Status;

use super::{keys, state};
use crate::auth::Caller;
use crate::context::ProxyContext;

/// The number of leases whose keys are looked up in parallel.
const AT_ONCE: usize = 16;

/// Fails unless the caller has this access to every key of all `leases`.
///
/// # Errors
/// Permission is denied, or a region does not respond in time.
pub async fn may_all(
    context: &ProxyContext,
    caller: &Caller,
    access: Access,
    leases: &[i64],
    call: RequestContext,
) -> Result<(), Status> {
    if leases.is_empty() || caller.is_root() {
        return Ok(());
    }
    let asked: Vec<_> = leases.iter().map(|id| may(context, caller, access, *id, call)).collect();
    stream::iter(asked).buffer_unordered(AT_ONCE).try_collect().await
}

async fn may(
    context: &ProxyContext,
    caller: &Caller,
    access: Access,
    id: i64,
    call: RequestContext,
) -> Result<(), Status> {
    let state = state(context, id, true, call).await?;
    if state.granted_ttl == 0 || state.ranges.is_empty() {
        return Ok(());
    }
    let keys = keys::of_lease(context, id, state.ranges, &caller.permitted(access), call).await?;
    caller.may_all(access, keys.iter().map(|key| &key[..]))
}
