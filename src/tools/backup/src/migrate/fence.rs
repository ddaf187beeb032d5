//! Blocks clients' writes to a cluster.
//!
//! etcd has no read-only mode. But while an alarm of type CORRUPT is raised, every member rejects every change: puts, deletes,
//! transactions, granting and ending leases, compactions. The alarm goes through etcd's log like a write, so no write can follow it, and it
//! survives restarts. Reads, watches and lease renewals keep working. braid's alarms do the same, but each of its servers learns of them
//! separately, and confirms that ([`super::servers`]).
//!
//! The alarm contains the number of the move instead of a member's id, so that alarms which etcd itself has raised are never removed.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use braid_command::client::CommandClient;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType, DeleteRangeRequest};
use tokio::time::{Instant, sleep};

/// A key that does not exist, so reading or deleting it changes nothing.
pub const UNUSED_KEY: &[u8] = b"\0braid migrate";
/// Time for writes that a braid server let in before it learnt of the fence, and continues after a pause.
pub const SETTLED: Duration = Duration::from_secs(3);
/// Time within which a server must reject writes. Those of braid ask for alarms once a second.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two checks whether writes are accepted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Blocks writes, and verifies that.
pub async fn raise(client: &CommandClient, id: u64) -> Result<()> {
    activate(client, id).await?;
    let raised = Instant::now();
    while !rejects_writes(client).await? {
        ensure!(
            raised.elapsed() < REFUSAL_TIMEOUT,
            "writes are accepted in spite of an alarm; is every member running etcd 3.4 or later?"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Raises the alarm without verifying it, as for a cluster that is closed anyway.
pub async fn activate(client: &CommandClient, id: u64) -> Result<()> {
    alarm(client, AlarmAction::Activate, id).await.map(drop)
}

/// Removes this fence, and verifies that writes are accepted.
pub async fn lower(client: &CommandClient, id: u64) -> Result<()> {
    withdraw(client, id).await?;
    while rejects_writes(client).await? {
        if let Some(other) = foreign(client, id).await? {
            bail!("another alarm, CORRUPT of member {other}, still blocks writes: see etcdctl alarm list");
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Removes this fence, whatever else blocks writes.
pub async fn withdraw(client: &CommandClient, id: u64) -> Result<()> {
    alarm(client, AlarmAction::Deactivate, id).await.map(drop)
}

/// Fails if a fence other than `id` is up.
pub async fn must_be_alone(client: &CommandClient, id: u64) -> Result<()> {
    match foreign(client, id).await? {
        Some(other) => bail!("it has an alarm of another migration, or is damaged (CORRUPT of member {other})"),
        None => Ok(()),
    }
}

pub async fn is_up(client: &CommandClient, id: u64) -> Result<bool> {
    Ok(raised(client).await?.contains(&id))
}

/// The id of a cluster. Even a closed one lists its alarms.
pub async fn cluster(client: &CommandClient) -> Result<u64> {
    Ok(alarm(client, AlarmAction::Get, 0).await?.header.unwrap_or_default().cluster_id)
}

/// Whether a cluster has a fence, or is full.
pub async fn has_any_alarm(client: &CommandClient) -> Result<bool> {
    Ok(!alarm(client, AlarmAction::Get, 0).await?.alarms.is_empty())
}

/// The numbers of all fences that are up.
async fn raised(client: &CommandClient) -> Result<Vec<u64>> {
    let alarms = alarm(client, AlarmAction::Get, 0).await?.alarms;
    let corrupt = alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
    Ok(corrupt.map(|alarm| alarm.member_id).collect())
}

/// The number of a fence other than `id`, if one is up.
async fn foreign(client: &CommandClient, id: u64) -> Result<Option<u64>> {
    Ok(raised(client).await?.into_iter().find(|other| *other != id))
}

async fn alarm(client: &CommandClient, action: AlarmAction, id: u64) -> Result<AlarmResponse> {
    let alarm = if action == AlarmAction::Get { AlarmType::None } else { AlarmType::Corrupt };
    let request = AlarmRequest { action: action.into(), member_id: id, alarm: alarm.into() };
    let answered = client.call_with_retry(async |session| {
        Ok(MaintenanceClient::new(session.channel.clone()).alarm(session.request(request)).await?.into_inner())
    });
    answered.await
}

/// Checks whether writes are rejected, with a write that changes nothing.
async fn rejects_writes(client: &CommandClient) -> Result<bool> {
    let tried = client.call_with_retry(async |session| {
        let delete = DeleteRangeRequest { key: UNUSED_KEY.into(), ..DeleteRangeRequest::default() };
        match KvClient::new(session.channel.clone()).delete_range(session.request(delete)).await {
            Ok(_) => Ok(false),
            Err(status) if status.message() == error::CORRUPT.message => Ok(true),
            Err(status) => Err(status),
        }
    });
    tried.await
}
