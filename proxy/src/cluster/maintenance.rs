//! etcd's Maintenance service, as far as it applies to braid.
//!
//! Status describes this endpoint, and placement's raft group in place of etcd's only one. Its size and quota are those of the cluster: one
//! replica of all data, and the size to which that can grow. Defragment only waits for room (`defragment`). MoveLeader moves the leadership of
//! the placement group. Hash is the hash of all keys at the newest revision.

use std::sync::Arc;

use braid_proto::error;
use braid_proto::etcd::EMPTY_BYTES;
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::maintenance_server::Maintenance;
use braid_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, StatusRequest, StatusResponse,
};
use braid_proto::pb::RaisedAlarm;
use braid_proto::pb::change_members_request::Change;
use braid_store_client::read_revision::placement_unavailable;
use tokio::time::timeout_at;
use tonic::{Request, Response, Status};

use crate::auth::{Caller, RightsAge};
use crate::backup;
use crate::capabilities::{CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};
use crate::cluster::hash_kv;
use crate::cluster::members;
use crate::context::{ProxyContext, alarms};
use crate::{audit, restore_secret};

mod defragment;
mod downgrade;

pub struct MaintenanceService {
    context: Arc<ProxyContext>,
}

impl MaintenanceService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context }
    }

    /// Identifies the caller, whoever it is.
    async fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        self.context.caller(request, RightsAge::Any, timeouts).await
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type SnapshotStream = backup::SnapshotResponses;

    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let is_migration = restore_secret::is_from_migration(&self.context, request.metadata()).await?;
        match request.get_ref().action() {
            AlarmAction::Get if is_migration => {}
            AlarmAction::Get => _ = self.caller(&request).await?,
            AlarmAction::Activate | AlarmAction::Deactivate if is_migration => audit::request(request.get_ref()),
            AlarmAction::Activate | AlarmAction::Deactivate => _ = self.context.require_root(&request).await?,
        }
        let timeouts = self.context.timeouts(request.metadata());
        let request = request.into_inner();
        let meant = RaisedAlarm { member_id: request.member_id, kind: request.alarm };
        if request.action() != AlarmAction::Get && AlarmType::try_from(request.alarm).is_err() {
            // No such alarm is listed, so a client cannot mean it. Placement would take one of these numbers for the end of a restore.
            let header = self.context.header(self.context.revision().await);
            return Ok(Response::new(AlarmResponse { header, alarms: Vec::new() }));
        }
        match request.action() {
            AlarmAction::Activate if request.alarm() == AlarmType::None => {}
            AlarmAction::Activate => {
                members::change(&self.context, Change::Raise(meant), timeouts).await?;
                _ = self.context.heartbeater.fresh_or_last_status().await;
                let header = self.context.header(self.context.revision().await);
                let alarms = vec![AlarmMember { member_id: meant.member_id, alarm: meant.kind }];
                return Ok(Response::new(AlarmResponse { header, alarms }));
            }
            AlarmAction::Get | AlarmAction::Deactivate => {}
        }
        let status = async {
            match request.action() {
                // As in etcd, this fails without placement: an alarm that is missing from an old list could have been raised since.
                AlarmAction::Get => self.context.heartbeater.fetch_status(timeouts.leader_deadline()).await,
                AlarmAction::Activate | AlarmAction::Deactivate => {
                    Ok(self.context.heartbeater.fresh_or_last_status().await)
                }
            }
        };
        let (status, revision) = tokio::join!(status, self.context.revision());
        let status = status.map_err(|why| placement_unavailable(why, timeouts))?;
        let mut raised = alarms::raised(&status, self.context.config.member_id);
        raised.retain(|alarm| alarms::is_meant(&request, alarm));
        let forbids = raised.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        if request.action() == AlarmAction::Get && forbids {
            // Whoever finds this alarm in the list can rely on it: no change that was let in earlier is confirmed after that.
            let ended = timeout_at(timeouts.deadline, self.context.changing.closed()).await;
            ended.map_err(|_| Status::from(error::TIMEOUT))?;
        }
        if request.action() == AlarmAction::Deactivate {
            // Only placement knows all alarms: this server may not have heard of the newest yet.
            members::change(&self.context, Change::Lower(meant), timeouts).await?;
            _ = self.context.heartbeater.fresh_or_last_status().await;
        }
        Ok(Response::new(AlarmResponse { header: self.context.header(revision), alarms: raised }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.caller(&request).await?;
        // Queries placement instead of using the last known state, because the caller may want to know whether a stopped leader has a
        // successor.
        let (status, revision) = tokio::join!(self.context.heartbeater.fresh_or_last_status(), self.context.revision());
        let leader = status.leader();
        let mut errors = if leader == 0 { vec![error::NO_LEADER.message.to_owned()] } else { Vec::new() };
        errors.extend(alarms::raised(&status, self.context.config.member_id).iter().map(alarms::text));
        let (bytes, capacity) = match (status.data, &self.context.config.database) {
            (Some(data), _) => (data.used_bytes, data.capacity_bytes),
            // Placement does not know the room yet.
            (None, Some(read_database)) => {
                let database = read_database();
                (database.bytes, database.capacity_bytes)
            }
            (None, None) => (status.stores.used_bytes, status.stores.capacity_bytes),
        };
        let number = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        // Tools expect every write to raise it, but writes are not in placement's log.
        let raft_index = status.raft_index + revision.unsigned_abs();
        let db_size = number(bytes.max(EMPTY_BYTES));
        Ok(Response::new(StatusResponse {
            header: self.context.header(revision),
            version: ETCD_VERSION.to_owned(),
            db_size,
            leader,
            raft_index,
            raft_term: status.raft_term,
            raft_applied_index: raft_index,
            errors,
            // Free space inside files is reclaimed in the background, so there is nothing to defragment.
            db_size_in_use: db_size,
            is_learner: status.is_learner(self.context.config.member_id),
            storage_version: STORAGE_VERSION.to_owned(),
            db_size_quota: number(capacity),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        self.context.require_root(&request).await?;
        defragment::run(&self.context.heartbeater, request.metadata()).await?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.context.require_root(&request).await?;
        let (metadata, ..) = request.into_parts();
        let all = hash_kv::hash_kv(&self.context, HashKvRequest::default(), &metadata).await?;
        Ok(Response::new(HashResponse { header: self.context.complete_header(all.header), hash: all.hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        // The command that fills a standby compares it with the hashes of the backups, and has no login.
        if restore_secret::restore_of_caller(&self.context, request.metadata()).await?.is_some() {
            audit::request(request.get_ref());
        } else {
            self.context.require_root(&request).await?;
        }
        let (metadata, _, request) = request.into_parts();
        let mut response = hash_kv::hash_kv(&self.context, request, &metadata).await?;
        response.header = self.context.complete_header(response.header);
        Ok(Response::new(response))
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        self.context.require_root(&request).await.map_err(backup::without_retry)?;
        Ok(Response::new(backup::serve(Arc::clone(&self.context))))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        if self.context.heartbeater.fresh_or_last_status().await.leader() != self.context.config.member_id {
            return Err(error::NOT_LEADER.into());
        }
        self.context.heartbeater.hand_over(request.get_ref().target_id, timeouts.deadline).await?;
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        self.context.require_root(&request).await?;
        downgrade::validate(request.get_ref())?;
        let header = self.context.header(self.context.revision().await);
        Ok(Response::new(DowngradeResponse { header, version: CLUSTER_VERSION.to_owned() }))
    }
}
