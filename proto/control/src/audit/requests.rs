//! What the audit log says about each privileged request.

use std::collections::{BTreeSet, HashMap};

use braid_proto::etcd::etcdserverpb as etcd;
use braid_proto::key::TAG_USER;
use braid_proto::quota;
use tonic::Streaming;

use super::{AuditKind, AuditRecord};
use crate::admin::messages;
use crate::{admin_calls, pb};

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
impl Audited for pb::ShowRestoredRequest {}
impl Audited for pb::ReadRestoredRequest {}
impl Audited for pb::StandbyReport {}

macro_rules! query_unless_order {
    (order $request:ident) => {};
    (secret $request:ident) => {};
    ($kind:ident $request:ident) => {
        impl Audited for messages::$request {}
    };
}

macro_rules! admin_queries {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        $(query_unless_order!($kind $request);)*
    };
}

admin_calls!(admin_queries);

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
    pb::RestoreEnd => |it, record| record.display("revision", it.revision);

    pb::StoreSetRequest => |it, record| {
        record.display("store", it.store_id).text("labels", pairs(&it.labels));
        if let Some(weight) = it.weight {
            record.display("weight", weight);
        }
        if let Some(drain) = it.drain {
            record.display("drain", drain);
        }
        if let Some(evict_leaders) = it.evict_leaders {
            record.display("evict_leaders", evict_leaders);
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
    pb::OperatorCancelRequest => |it, record| record.display("region", it.region_id);
    pb::UpgradeHoldRequest;
    pb::UpgradeFinalizeRequest;
    pb::PeerCredentialRequest;
}

/// The request also sets and removes quotas and request limits ([`quota`]). A change of just one is recorded as a call of its own.
impl Audited for pb::SchedulerSetRequest {
    fn describe(&self, record: &mut AuditRecord) {
        record.kind = AuditKind::Admin;
        let of_kind = |kind| -> HashMap<String, String> {
            let subject = |name| quota::subject_of(kind, name).map(|subject| quota::escape(&subject));
            self.settings.iter().filter_map(|(name, value)| Some((subject(name)?, value.clone()))).collect()
        };
        let only = |kind| self.settings.iter().find_map(|(name, value)| Some((quota::subject_of(kind, name)?, value)));
        let kinds = [quota::QUOTA, quota::QUOTA_NAME, quota::REQUEST_LIMIT];
        let mut settings = self.settings.clone();
        settings.retain(|name, _| kinds.iter().all(|kind| quota::subject_of(kind, name).is_none()));
        let has_others = !(self.pause.is_empty() && self.resume.is_empty() && settings.is_empty());
        let (method, subject_field, subject) = match (has_others, self.settings.len(), kinds.map(only)) {
            (false, 1, [Some((prefix, limit)), ..]) if limit.is_empty() => ("QuotaRemove", "prefix", prefix),
            (false, 1, [Some((prefix, _)), ..] | [_, Some((prefix, _)), _]) => ("QuotaSet", "prefix", prefix),
            (false, 2, [Some((prefix, limit)), Some((named, _)), _]) if prefix == named && !limit.is_empty() => {
                ("QuotaSet", "prefix", prefix)
            }
            (false, 1, [.., Some((user, limit))]) => {
                (if limit.is_empty() { "LimitRemove" } else { "LimitSet" }, "limited_user", user)
            }
            _ => {
                record.text("pause", self.pause.join(",")).text("resume", self.resume.join(","));
                record.text("settings", pairs(&settings));
                let lists = ["quotas", "quota_names", "limits"].into_iter().zip(kinds.map(of_kind));
                lists
                    .filter(|(_, list)| !list.is_empty())
                    .for_each(|(field, list)| _ = record.text(field, pairs(&list)));
                return;
            }
        };
        record.text(subject_field, subject);
        record.method = method.into();
        for (field, setting) in ["limit_bytes", "name", "requests"].into_iter().zip(kinds.map(only)) {
            if let Some((_, value)) = setting.filter(|_| method.ends_with("Set")) {
                record.text(field, value);
            }
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::RemoteCaller;

    #[test]
    fn a_quota_is_recorded_as_a_quota() {
        let recorded = |settings: &[(&str, &str)]| {
            let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let mut record = AuditRecord::new("peer", "SchedulerSet".into(), RemoteCaller::default());
            pb::SchedulerSetRequest { settings, ..Default::default() }.describe(&mut record);
            assert_eq!(record.kind, AuditKind::Admin);
            format!("{} {}", record.method(), record.object.replace('"', ""))
        };
        let shop = quota::setting_name(b"/shop/");
        assert_eq!(recorded(&[(&shop, "8388608")]), "QuotaSet prefix:/shop/,limit_bytes:8388608");
        assert_eq!(recorded(&[(&shop, "")]), "QuotaRemove prefix:/shop/");
        let (name, limit) =
            (quota::setting_of(quota::QUOTA_NAME, b"/shop/"), quota::setting_of(quota::REQUEST_LIMIT, b"ann"));
        assert_eq!(recorded(&[(&shop, "0"), (&name, "shop")]), "QuotaSet prefix:/shop/,limit_bytes:0,name:shop");
        assert_eq!(recorded(&[(&name, "")]), "QuotaSet prefix:/shop/,name:");
        assert_eq!(recorded(&[(&limit, "4")]), "LimitSet limited_user:ann,requests:4");
        assert_eq!(recorded(&[(&limit, "")]), "LimitRemove limited_user:ann");
        assert!(recorded(&[(&name, "shop"), (&limit, "4")]).ends_with("quota_names:/shop/=shop,limits:ann=4"));
        let mixed = recorded(&[(&shop, "0"), ("replicas", "5")]);
        assert!(
            mixed.starts_with("SchedulerSet ") && mixed.ends_with("settings:replicas=5,quotas:/shop/=0"),
            "{mixed}"
        );
    }
}
