//! Blocks clients' writes to a cluster.
//!
//! etcd has no read-only mode. But while an alarm of type CORRUPT is raised, every member refuses every change: puts, deletes,
//! transactions, granting and ending leases, compactions. The alarm goes through etcd's log like a write, so no write can follow it, and it
//! survives restarts. Reads, watches and lease renewals keep working. braid's alarms do the same, but each of its servers learns of them
//! separately, and confirms that ([`super::servers`]).
//!
//! The alarm contains the number of the move instead of a member's id, so that alarms which etcd itself has raised are never removed.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType, DeleteRangeRequest};
use tokio::time::{Instant, sleep};

use super::sides::NOBODYS;
use crate::reach::Reach;

/// Time for writes that a braid server of an earlier version let in before it learnt of the fence. Servers of this version confirm the fence
/// only once such writes have ended.
pub const SETTLED: Duration = Duration::from_secs(3);
/// Time within which a server must refuse writes. Those of braid ask for alarms once a second.
const HEARD: Duration = Duration::from_secs(3);
/// Time between two checks whether writes are accepted.
const LOOK: Duration = Duration::from_millis(100);

/// A cluster has a CORRUPT alarm with this number, which is not that of this move.
#[derive(Debug, thiserror::Error)]
#[error("it has an alarm of another move, or is damaged (CORRUPT of member {0})")]
pub struct Foreign(u64);

/// Like [`raise`], for a cluster that only one move may have. If another fence is up, this one is removed again, and the error is
/// [`Foreign`].
///
/// Looks after raising, not before: of two moves, at least the later one then sees the other. Both may, and then both fail.
pub async fn claim(reach: &Reach, id: u64) -> Result<()> {
    raise(reach, id).await?;
    // CRASH: both fences stay up. Safe: the notes do not say yet that the cluster is ours, so the next command claims it again.
    let Some(other) = foreign(reach, id).await? else { return Ok(()) };
    alarm(reach, AlarmAction::Deactivate, id).await?;
    Err(Foreign(other).into())
}

/// Blocks writes, and verifies that.
pub async fn raise(reach: &Reach, id: u64) -> Result<()> {
    alarm(reach, AlarmAction::Activate, id).await?;
    let raised = Instant::now();
    while !refuses(reach).await? {
        ensure!(
            raised.elapsed() < HEARD,
            "writes are accepted in spite of an alarm; is every member running etcd 3.4 or later?"
        );
        sleep(LOOK).await;
    }
    Ok(())
}

/// Removes this fence, and verifies that writes are accepted.
pub async fn lower(reach: &Reach, id: u64) -> Result<()> {
    alarm(reach, AlarmAction::Deactivate, id).await?;
    while refuses(reach).await? {
        if let Some(other) = foreign(reach, id).await? {
            bail!("another alarm, CORRUPT of member {other}, still blocks writes: see etcdctl alarm list");
        }
        sleep(LOOK).await;
    }
    Ok(())
}

/// Removes this fence from `cluster` with requests for alarms only, which some releases of etcd serve without a user. Does not verify
/// that writes are accepted.
pub async fn withdraw(reach: &Reach, cluster: u64, id: u64) -> Result<()> {
    // The new side has a fence with the same number, and that one must stay.
    let found = alarm(reach, AlarmAction::Get, 0).await?.header.unwrap_or_default().cluster_id;
    ensure!(found == cluster, "this is cluster {found:x}, not {cluster:x}");
    alarm(reach, AlarmAction::Deactivate, id).await.map(drop)
}

/// Fails with [`Foreign`] if a fence other than `id` is up.
pub async fn must_be_alone(reach: &Reach, id: u64) -> Result<()> {
    match foreign(reach, id).await? {
        Some(other) => Err(Foreign(other).into()),
        None => Ok(()),
    }
}

/// The numbers of all fences that are up.
pub async fn raised(reach: &Reach) -> Result<Vec<u64>> {
    let alarms = alarm(reach, AlarmAction::Get, 0).await?.alarms;
    let corrupt = alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
    Ok(corrupt.map(|alarm| alarm.member_id).collect())
}

/// The number of a fence other than `id`, if one is up.
async fn foreign(reach: &Reach, id: u64) -> Result<Option<u64>> {
    Ok(raised(reach).await?.into_iter().find(|other| *other != id))
}

async fn alarm(reach: &Reach, action: AlarmAction, id: u64) -> Result<AlarmResponse> {
    let alarm = if action == AlarmAction::Get { AlarmType::None } else { AlarmType::Corrupt };
    let request = AlarmRequest { action: action.into(), member_id: id, alarm: alarm.into() };
    let answered = reach.ask(async |door| {
        Ok(MaintenanceClient::new(door.channel.clone()).alarm(door.request(request)).await?.into_inner())
    });
    answered.await
}

/// Checks whether writes are refused, with a write that changes nothing.
async fn refuses(reach: &Reach) -> Result<bool> {
    let tried = reach.ask(async |door| {
        let delete = DeleteRangeRequest { key: NOBODYS.into(), ..DeleteRangeRequest::default() };
        match KvClient::new(door.channel.clone()).delete_range(door.request(delete)).await {
            Ok(_) => Ok(false),
            Err(status) if status.message() == error::CORRUPT.message => Ok(true),
            Err(status) => Err(status),
        }
    });
    tried.await
}
