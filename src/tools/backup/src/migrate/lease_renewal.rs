//! Keeps the old side's leases alive once clients renew theirs on the new side.
//!
//! A lease that expires deletes its keys, at a revision that belongs to another change on the new side. When leases end on the new side,
//! the replay deletes their keys on the old side, and the empty lease is revoked.
//!
//! While the old side is fenced, leases run out there but cannot end. Once it is reopened, etcd would end them all at once. Only a new
//! leader gives them their full time again.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseTimeToLiveRequest, Member, MemberListRequest, MoveLeaderRequest, StatusRequest,
};
use futures::future::{TryFutureExt as _, try_join_all};
use futures::stream::{self, TryStreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::clusters::{OLD, Sides};
use super::{fence, leases};

#[cfg(test)]
mod tests;

/// Renewals within the shortest TTL.
const IN_EACH: u32 = 3;
/// Maximum time between two rounds, because there may be new leases.
const ROUND: Duration = Duration::from_secs(2);
/// Calls that renew leases in parallel. etcd renews those of one call one after the other.
const AT_ONCE: usize = 8;
/// Time limit for each renewal. etcd does not answer for an expired lease until it could end it.
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for electing another leader, and for one member to take over.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Renews all leases once. If one has expired, another member is made the leader first.
pub async fn renew_all(old: &CommandClient) -> Result<()> {
    let ids = leases::ids(old).await.context(OLD)?;
    let mut renewed = renew(old, &ids).await.context(OLD)?;
    if renewed.is_none() && has_another_lead(old).await? {
        renewed = renew(old, &ids).await.context(OLD)?;
    }
    must_be_alive(renewed).map(drop)
}

/// Removes the fence of the old side. If it is up, all leases are renewed first, because etcd can end those that have run out as soon as it
/// accepts writes.
pub async fn lower_fence(old: &CommandClient, id: u64) -> Result<()> {
    if fence::is_up(old, id).await.context(OLD)? {
        renew_all(old).await?;
    }
    fence::lower(old, id).await.context(OLD)
}

/// Does `work` while the leases of the old side are renewed. Fails if one of them expires.
pub async fn during<T>(sides: &Sides, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        Err(broken) = keep(sides) => Err(broken),
    }
}

/// Renews all leases of the old side until it is cancelled.
async fn keep(sides: &Sides) -> Result<Infallible> {
    loop {
        let renewing = sides.leases.write().await;
        let ids = leases::ids(&sides.old).await.context(OLD)?;
        let shortest = must_be_alive(renew(&sides.old, &ids).await.context(OLD)?)?;
        drop(renewing);
        sleep((shortest / IN_EACH).min(ROUND)).await;
    }
}

fn must_be_alive(renewed: Option<Duration>) -> Result<Duration> {
    renewed.with_context(|| {
        format!(
            "a lease has expired at {OLD}. Trigger a leader election to renew all leases (etcdctl move-leader, or \
             restart the only member), then retry immediately"
        )
    })
}

/// Renews leases. Returns the shortest TTL, or `None` if a lease has expired.
async fn renew(client: &CommandClient, ids: &BTreeSet<i64>) -> Result<Option<Duration>> {
    let ids: Vec<i64> = ids.iter().copied().collect();
    let parts = ids.chunks(ids.len().div_ceil(AT_ONCE).max(1)).map(|part| renew_part(client, part));
    let renewed: Option<Vec<Duration>> = try_join_all(parts).await?.into_iter().collect();
    Ok(renewed.map(|ttls| ttls.into_iter().min().unwrap_or(Duration::MAX)))
}

/// Renews leases in one call.
async fn renew_part(client: &CommandClient, ids: &[i64]) -> Result<Option<Duration>> {
    let renewed = client.call_with_retry(async |session| {
        let requests: Vec<_> = ids.iter().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
        let mut lessor = LeaseClient::new(session.channel.clone());
        let responses = lessor.lease_keep_alive(session.request(stream::iter(requests)));
        let mut responses = pin!(responses.map_ok(Response::into_inner).try_flatten_stream());
        let (mut left, mut shortest) = (ids.iter().copied().collect::<BTreeSet<i64>>(), Duration::MAX);
        while let Some(next) = left.first().copied() {
            let Ok(response) = timeout(RENEW_TIMEOUT, responses.try_next()).await else {
                // Only the lease itself tells whether it has expired, or whether etcd is slow.
                return match has_expired(&session, next).await? {
                    true => Ok(None),
                    false => Err(Status::unavailable("a lease was not renewed in time")),
                };
            };
            let response = response?.ok_or_else(|| Status::unavailable("the stream was closed"))?;
            if response.ttl <= 0 {
                return Ok(None);
            }
            left.remove(&response.id);
            shortest = shortest.min(Duration::from_secs(response.ttl.unsigned_abs()));
        }
        Ok(Some(shortest))
    });
    renewed.await
}

async fn has_expired(session: &EndpointSession, id: i64) -> Result<bool, Status> {
    let request = session.request(LeaseTimeToLiveRequest { id, keys: false });
    let response = LeaseClient::new(session.channel.clone()).lease_time_to_live(request).await?;
    Ok(response.into_inner().ttl < 0)
}

/// Transfers the leadership to another member. Returns false if there is none, or if it does not take over.
async fn has_another_lead(old: &CommandClient) -> Result<bool> {
    let moved = old.call_with_retry(async |session| {
        let request = session.request(MemberListRequest::default());
        let members = ClusterClient::new(session.channel.clone()).member_list(request).await?.into_inner().members;
        let mut maintenance = MaintenanceClient::new(session.channel.clone());
        let leader = maintenance.status(session.request(StatusRequest {})).await?.into_inner().leader;
        let may_lead = |member: &&Member| member.id != leader && !member.is_learner && !member.name.is_empty();
        for heir in members.iter().filter(may_lead) {
            let request = session.request(MoveLeaderRequest { target_id: heir.id });
            match timeout(HANDOVER_TIMEOUT, maintenance.move_leader(request)).await {
                Ok(Ok(_)) => return Ok(true),
                // Only the leader's endpoint can do this, so the next one is asked.
                Ok(Err(status)) if status.message() == error::NOT_LEADER.message => {
                    return Err(Status::unavailable(status.message()));
                }
                // That member may be down.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Ok(false)
    });
    timeout(ELECTION_TIMEOUT, moved).await.unwrap_or(Ok(false)).context(OLD)
}
