//! Raises the revision of a cluster in use, so that clients from another cluster never see it fall.

use anyhow::{Context as _, Result, ensure};
use braid_command::client::CommandClient;
use braid_control::pb::RestoreEnd;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, AlarmType, RangeRequest};
use bytes::Bytes;

use crate::backup::history_hold;
use crate::restore::load::service;

const FAILED: &str = "cannot raise the cluster's revision (--bump-revision)";

/// The cluster's newest revision. The user must be allowed to read `key`.
pub async fn current(client: &CommandClient, key: Bytes) -> Result<i64> {
    let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    let response = client.call_with_retry(async |session| {
        KvClient::new(session.channel.clone()).range(session.request(request.clone())).await
    });
    Ok(response.await?.into_inner().header.unwrap_or_default().revision)
}

/// Fails unless the user is root, and no restore or migration is unfinished: a higher revision would expose its keys.
pub async fn must_be_open(client: &CommandClient) -> Result<()> {
    let alarms = client.call_with_retry(async |session| {
        // Servers reject backups on the same conditions.
        history_hold::cluster_at(&session).await?;
        MaintenanceClient::new(session.channel.clone()).alarm(session.request(AlarmRequest::default())).await
    });
    let alarms = alarms.await.context(FAILED)?.into_inner().alarms;
    ensure!(
        alarms.iter().all(|alarm| alarm.alarm() != AlarmType::Corrupt),
        "{FAILED}: a migration or a CORRUPT alarm blocks writes; see etcdctl alarm list"
    );
    Ok(())
}

/// Skips all revisions up to `revision`, and compacts nothing. Returns the newest revision.
pub async fn raise(client: &CommandClient, revision: i64) -> Result<i64> {
    must_be_open(client).await?;
    let end = RestoreEnd { revision, ..RestoreEnd::default() };
    let raised = client.call_with_retry(async |session| service(&session).raise_revision(session.request(end)).await);
    Ok(raised.await.context(FAILED)?.into_inner().revision)
}
