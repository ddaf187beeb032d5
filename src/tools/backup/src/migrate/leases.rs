//! The leases of a cluster.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;
use braid_control::pb::RestoredLease;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{Compare, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest};
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::clusters::{self, NEW, OLD, Sides};
use super::{claim, replay};
pub use crate::calls::grant_lease as grant;
use crate::calls::look_up_lease;

/// Leases that are queried or changed in parallel.
const AT_ONCE: usize = 32;
/// Keys of one lease that are moved in parallel.
const KEYS_AT_ONCE: usize = 8;

/// All leases with their full TTL and their keys, including expired ones that could not be ended.
pub async fn of(client: &CommandClient) -> Result<Vec<RestoredLease>> {
    let asked = stream::iter(ids(client).await?).map(|id| one(client, id)).buffer_unordered(AT_ONCE);
    Ok(asked.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}

/// The id of a lease that has keys.
pub async fn any_with_keys(client: &CommandClient) -> Result<Option<i64>> {
    let mut asked = stream::iter(ids(client).await?).map(|id| one(client, id)).buffer_unordered(AT_ONCE);
    while let Some(lease) = asked.try_next().await? {
        if let Some(lease) = lease.filter(|lease| !lease.keys.is_empty()) {
            return Ok(Some(lease.id));
        }
    }
    Ok(None)
}

/// Revokes all leases of the old side, so that their holders find out about a loss. The keys of each move to a lease with the same TTL
/// that no client knows, so they stay until the holder has found out. If this is repeated, the keys move once more.
pub async fn replace_all(sides: &Sides) -> Result<()> {
    let ids = ids(&sides.old).await.context(OLD)?;
    stream::iter(ids).map(|id| replace(sides, id)).buffer_unordered(AT_ONCE).try_collect::<()>().await.context(OLD)
}

async fn replace(sides: &Sides, id: i64) -> Result<()> {
    let successor = (world::random_u64() >> 1).max(1) as i64;
    // On an etcd that is not locked, a client may attach another key meanwhile.
    while let Some(lease) = one(&sides.old, id).await?.filter(|lease| !lease.keys.is_empty()) {
        grant(&sides.old, successor, lease.ttl).await?;
        let moved = stream::iter(lease.keys).map(|key| move_key(&sides.old, key, id, successor));
        moved.buffer_unordered(KEYS_AT_ONCE).try_collect::<()>().await?;
    }
    let _revoking = sides.leases.read().await;
    revoke(&sides.old, id).await
}

/// Attaches `key` to the lease `to` if it still belongs to `from`. It keeps its create revision, which is its place in a lock's queue.
async fn move_key(old: &CommandClient, key: Bytes, from: i64, to: i64) -> Result<()> {
    let is_attached = Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Lease.into(),
        target_union: Some(TargetUnion::Lease(from)),
        ..Compare::default()
    };
    let put = Request::RequestPut(PutRequest { key, lease: to, ignore_value: true, ..PutRequest::default() });
    replay::commit(old, is_attached, vec![put]).await.map(drop)
}

/// Grants the old side the leases that only the new one has. Revokes those that have ended on the new side, once their keys are gone.
/// Returns the ids of the old side's leases.
pub async fn copy_back(sides: &Sides) -> Result<BTreeSet<i64>> {
    let mut old = ids(&sides.old).await.context(OLD)?;
    let new = ids(&sides.new).await.context(NEW)?;
    let granted = stream::iter(&new - &old).map(|id| copy(sides, id)).buffer_unordered(AT_ONCE);
    let granted: Vec<Option<i64>> = granted.try_collect().await?;
    let revoked = stream::iter(&old - &new).map(|id| revoke_empty(sides, id)).buffer_unordered(AT_ONCE);
    let revoked: Vec<Option<i64>> = revoked.try_collect().await?;
    old.extend(granted.into_iter().flatten());
    revoked.iter().flatten().for_each(|id| _ = old.remove(id));
    Ok(old)
}

/// Returns the id if the lease was still there.
async fn copy(sides: &Sides, id: i64) -> Result<Option<i64>> {
    let Some(ttl) = ttl(&sides.new, id).await.context(NEW)? else { return Ok(None) };
    grant(&sides.old, id, ttl).await.context(OLD)?;
    Ok(Some(id))
}

/// Returns the id if the lease had no keys.
async fn revoke_empty(sides: &Sides, id: i64) -> Result<Option<i64>> {
    let _revoking = sides.leases.read().await;
    if one(&sides.old, id).await.context(OLD)?.is_some_and(|lease| !lease.keys.is_empty()) {
        return Ok(None);
    }
    revoke(&sides.old, id).await.context(OLD)?;
    Ok(Some(id))
}

/// The ids of all clients' leases.
pub async fn ids(client: &CommandClient) -> Result<BTreeSet<i64>> {
    let asked = client.call_with_retry(async |session| {
        // Members of etcd list what they know themselves. After a read, that is every lease granted so far.
        clusters::now_by(&session).await?;
        let mut lessor = LeaseClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let response = lessor.lease_leases(session.request(LeaseLeasesRequest {})).await?.into_inner();
        Ok(response.leases.into_iter().map(|lease| lease.id).filter(|id| *id != claim::LEASE).collect())
    });
    asked.await
}

/// Revokes a lease, if it exists.
pub async fn revoke(client: &CommandClient, id: i64) -> Result<()> {
    let revoked = client.call_with_retry(async |session| {
        let request = LeaseRevokeRequest { id };
        match LeaseClient::new(session.channel.clone()).lease_revoke(session.request(request)).await {
            Err(status) if status.message() != error::LEASE_NOT_FOUND.message => Err(status),
            _ => Ok(()),
        }
    });
    revoked.await
}

/// The full TTL of a lease in seconds. `None` if it has ended.
pub async fn ttl(client: &CommandClient, id: i64) -> Result<Option<i64>> {
    Ok(look_up_lease(client, id, false).await?.map(|lease| lease.ttl))
}

/// A lease with its full TTL and its keys. `None` if it has ended.
async fn one(client: &CommandClient, id: i64) -> Result<Option<RestoredLease>> {
    look_up_lease(client, id, true).await
}
