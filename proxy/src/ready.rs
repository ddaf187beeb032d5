//! Checks whether this process has a vote and its data. etcd reports that about its members in the same way: a learner is not ready, and
//! `etcdctl endpoint health`, which reads the key `health`, fails there.

use braid_proto::etcd::etcdserverpb::RangeRequest;
use tonic::Status;

use crate::context::ProxyContext;

/// The key read by health checks. It need not exist.
pub const HEALTH_KEY: &[u8] = b"health";

/// Whether the member in this process has its vote, and its server the data that regions depend on.
///
/// # Errors
/// What is missing.
pub async fn takes_part(context: &ProxyContext) -> Result<(), String> {
    if context.heartbeater.status().is_learner(context.config.member_id) {
        return Err("not supported for learner".to_owned());
    }
    has_caught_up(context).await
}

/// The same, except that a learner needs no vote.
///
/// # Errors
/// What is missing.
pub async fn has_caught_up(context: &ProxyContext) -> Result<(), String> {
    if let Some(member) = &context.config.member {
        member().await?;
    }
    has_data(context).await
}

async fn has_data(context: &ProxyContext) -> Result<(), String> {
    match context.heartbeater.status().has_data() {
        Ok(()) => Ok(()),
        // It may have the data by now, so placement is queried.
        Err(_) => context.heartbeater.fresh_or_last_status().await.has_data(),
    }
}

/// Whether a request looks like that of `etcdctl endpoint health`.
pub fn is_probe(request: &RangeRequest) -> bool {
    request.key == HEALTH_KEY && request.range_end.is_empty() && !request.serializable
}

/// Answers a probe, which asks for the health of this server alone. Clients that only want the key try another endpoint.
///
/// # Errors
/// The server lacks data.
pub async fn probe(context: &ProxyContext) -> Result<(), Status> {
    has_data(context).await.map_err(|why| Status::unavailable(format!("braid: {why}")))
}
