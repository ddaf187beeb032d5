//! What the audit log says about each privileged request.

use std::collections::{BTreeSet, HashMap};

use braid_proto::etcd::etcdserverpb as etcd;
use braid_proto::key::TAG_USER;
use braid_proto::pb;
use tonic::Streaming;

use super::{AuditKind, AuditRecord};

/// A request that needs the role `root` or `braid-admin`. The checks for those roles require this trait, so no new call is forgotten.
pub trait Audited {
    /// Sets the kind and object of `record`. By default, the request is a query.
    fn describe(&self, _record: &mut AuditRecord) {}
}

impl Audited for () {}
impl Audited for etcd::AuthUserListRequest {}
impl Audited for etcd::AuthRoleListRequest {}
impl Audited for etcd::HashRequest {}
impl Audited for etcd::HashKvRequest {}
impl Audited for etcd::DowngradeRequest {}
impl Audited for pb::RegionCheckRequest {}
// Other calls of the same backup or restore are recorded.
impl Audited for pb::KeepHistoryRequest {}
impl Audited for pb::DestinationHoldRequest {}
impl Audited for pb::FollowedRequest {}
impl Audited for pb::LoadRestoreRequest {}
impl Audited for pb::GetRestoreRequest {}
impl Audited for pb::CompactRestoreRequest {}
impl Audited for pb::ListRestoredRequest {}
impl Audited for pb::StandbyReport {}

macro_rules! query_unless_order {
    (order $request:ident) => {};
    ($kind:ident $request:ident) => {
        impl Audited for pb::$request {}
    };
}

macro_rules! admin_queries {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        $(query_unless_order!($kind $request);)*
    };
}

braid_proto::admin_calls!(admin_queries);

/// Requests of [`AuditKind::Admin`], each with the code that adds its object.
macro_rules! recorded {
    ($($request:ty $(=> |$it:ident, $record:ident| $object:expr)?;)*) => {
        $(impl Audited for $request {
            fn describe(&self, record: &mut AuditRecord) {
                record.kind = AuditKind::Admin;
                $(
                    let ($it, $record) = (self, record);
                    $object;
                )?
            }
        })*
    };
}

recorded! {
    etcd::AuthEnableRequest;
    etcd::AuthDisableRequest;
    etcd::AuthUserAddRequest => |it, record| record.text("user", &it.name);
    etcd::AuthUserDeleteRequest => |it, record| record.text("user", &it.name);
    etcd::AuthUserChangePasswordRequest => |it, record| record.text("user", &it.name);
    etcd::AuthUserGrantRoleRequest => |it, record| record.text("user", &it.user).text("role", &it.role);
    etcd::AuthUserRevokeRoleRequest => |it, record| record.text("user", &it.name).text("role", &it.role);
    etcd::AuthRoleAddRequest => |it, record| record.text("role", &it.name);
    etcd::AuthRoleDeleteRequest => |it, record| record.text("role", &it.role);
    etcd::AuthRoleGrantPermissionRequest => |it, record| {
        record.text("role", &it.name);
        if let Some(perm) = &it.perm {
            record.text("permission", perm.perm_type().as_str_name());
            record.text("key", &perm.key).text("range_end", &perm.range_end);
        }
    };
    etcd::AuthRoleRevokePermissionRequest => |it, record| {
        record.text("role", &it.role).text("key", &it.key).text("range_end", &it.range_end);
    };

    etcd::MemberAddRequest => |it, record| {
        record.text("peer_urls", it.peer_ur_ls.join(",")).display("learner", it.is_learner);
    };
    etcd::MemberRemoveRequest => |it, record| member(record, it.id);
    etcd::MemberUpdateRequest => |it, record| member(record, it.id).text("peer_urls", it.peer_ur_ls.join(","));
    etcd::MemberPromoteRequest => |it, record| member(record, it.id);
    etcd::MoveLeaderRequest => |it, record| member(record, it.target_id);
    pb::CancelRemovalRequest => |it, record| member(record, it.member_id);
    etcd::AlarmRequest => |it, record| {
        member(record, it.member_id).text("action", it.action().as_str_name()).text("alarm", it.alarm().as_str_name());
    };
    etcd::CompactionRequest => |it, record| record.display("revision", it.revision).display("physical", it.physical);
    etcd::DefragmentRequest;

    etcd::SnapshotRequest;
    pb::ReadVersionsRequest => |it, record| {
        record.display("revision", it.revision).text("start", &it.start).text("end", &it.end);
    };
    pb::ReadOthersRequest;
    pb::BeginRestoreRequest => |it, record| record.display("dry_run", it.dry_run);
    Streaming<pb::FinishRestoreRequest>;
    Streaming<pb::RestorePart>;
    Streaming<pb::RestoreStep>;

    pb::StoreSetRequest => |it, record| {
        record.display("store", it.store_id).text("labels", pairs(&it.labels));
        if let Some(weight) = it.weight {
            record.display("weight", weight);
        }
        if let Some(drain) = it.drain {
            record.display("drain", drain);
        }
    };
    pb::StoreRemoveRequest => |it, record| record.display("store", it.store_id).display("force", it.force);
    pb::AdminSplitRequest => |it, record| record.display("region", it.region_id).text("key", etcd_key(&it.key));
    pb::AdminTransferLeaderRequest => |it, record| record.display("region", it.region_id).display("store", it.to_store);
    pb::RegionPlanRequest => |it, record| {
        if let Some(plan) = &it.plan {
            record.text("plan", format!("{plan:?}"));
        }
    };
    pb::ScatterRequest => |it, record| {
        record.text("start", etcd_key(&it.start)).text("end", etcd_key(&it.end));
        record.text("regions", format!("{:?}", it.region_ids));
    };
    pb::SchedulerSetRequest => |it, record| {
        record.text("pause", it.pause.join(",")).text("resume", it.resume.join(","));
        record.text("settings", pairs(&it.settings));
    };
    pb::OperatorCancelRequest => |it, record| record.display("region", it.region_id);
}

impl Audited for pb::RecoverRequest {
    fn describe(&self, record: &mut AuditRecord) {
        if self.go {
            record.kind = AuditKind::Admin;
        }
        record.text("stores", format!("{:?}", self.lost));
    }
}

/// Adds a member's id as etcdctl prints it.
fn member(record: &mut AuditRecord, id: u64) -> &mut AuditRecord {
    record.text("member", format!("{id:x}"))
}

/// The key that clients use for an internal one. Other internal keys keep their tag.
fn etcd_key(internal: &[u8]) -> &[u8] {
    internal.strip_prefix(&[TAG_USER]).unwrap_or(internal)
}

/// `a=1,b=2`, sorted.
fn pairs(map: &HashMap<String, String>) -> String {
    let sorted: BTreeSet<_> = map.iter().map(|(name, value)| format!("{name}={value}")).collect();
    Vec::from_iter(sorted).join(",")
}
