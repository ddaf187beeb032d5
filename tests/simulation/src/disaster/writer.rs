//! The source's application and administrator: they change keys, leases, users and quotas, one at a time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::SchedulerSetRequest;
use braid_proto::error;
use braid_proto::etcd::authpb::{Permission, permission::Type};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use braid_proto::key::prefix_end;
use braid_proto::quota::setting_name;
use tokio::sync::Mutex;
use tokio::time::sleep;
use tonic::Status;

use super::history::MetadataVersion;
use super::session::{ROOT, SiteClient, unless};
use super::state::{PASSWORDS, SHORT_TTL, USER, ttl_of};
use super::{Disaster, Outcome};
use crate::computers;

/// The source has a region boundary between the first two.
const PREFIXES: [&str; 3] = ["a/", "m/", "x/"];
/// Keys with each prefix that are overwritten.
const KEYS: u64 = 4;
/// The role of [`USER`].
const ROLE: &str = "readers";
const RENEW_INTERVAL: Duration = Duration::from_millis(1_500);

/// How keys change. A wrong history is harder to notice if the number of keys stays the same, or if no key has two versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Also deletes, transactions and keys with leases.
    Mixed,
    Overwrites,
    Creates,
}

#[derive(Default)]
pub struct Writer {
    /// Held during each change. The operator takes it to keep the source unchanged.
    pub turn: Mutex<()>,
    /// Makes values, new keys and lease ids unique.
    count: Cell<u64>,
    /// The leases that were granted, and those of them that have not ended.
    granted: RefCell<Vec<i64>>,
    leases: RefCell<BTreeSet<i64>>,
}

impl Writer {
    /// All leases with a short TTL that were ever granted.
    pub fn short_leases(&self) -> Vec<i64> {
        self.granted.borrow().iter().copied().filter(|id| ttl_of(*id) == SHORT_TTL).collect()
    }

    pub fn has_ended(&self, lease: i64) -> bool {
        !self.leases.borrow().contains(&lease)
    }

    fn next(&self) -> u64 {
        self.count.set(self.count.get() + 1);
        self.count.get()
    }
}

impl Disaster {
    /// Creates the first keys and users.
    pub(super) async fn set_up_source(&self) -> Outcome {
        let client = &self.source.client;
        for (prefix, key) in PREFIXES.into_iter().flat_map(|prefix| (0..KEYS).map(move |key| (prefix, key))) {
            client.put(&format!("{prefix}{key}"), "0".to_owned(), 0).await?;
        }
        add_user(client, ROOT, ROOT, ROOT).await?;
        add_user(client, USER, PASSWORDS[0], ROLE).await?;
        permit(client, PREFIXES[0], true).await?;
        if self.plan.has_auth && !self.one_in(4) {
            enable_auth(client).await?;
        }
        self.begin_history().await
    }

    /// Records the source's present state as the beginning of another history. Nobody may write meanwhile.
    pub(super) async fn begin_history(&self) -> Outcome {
        let (base, metadata) = (self.source.client.snapshot(0).await?, self.source.client.metadata().await?);
        self.histories.borrow_mut().begin(base, metadata);
        Ok(())
    }

    /// Returns only with an error.
    pub(super) async fn keep_writing(&self) -> Outcome {
        loop {
            self.wait_up_to(600).await;
            let _turn = self.writer.turn.lock().await;
            self.change().await?;
        }
    }

    /// Never returns.
    pub(super) async fn keep_leases_alive(&self) {
        loop {
            sleep(RENEW_INTERVAL).await;
            let leases = self.writer.leases.borrow().clone();
            for id in leases.into_iter().filter(|id| ttl_of(*id) == SHORT_TTL) {
                if self.source.client.renew(id).await == Ok(false) {
                    self.writer.leases.borrow_mut().remove(&id);
                }
            }
        }
    }

    /// Makes one random change. The caller has the writer's turn.
    pub(super) async fn change(&self) -> Outcome {
        match (self.below(12), self.plan.workload) {
            (0..2, _) => self.change_metadata().await,
            (2, Workload::Mixed) => self.delete().await,
            (3, Workload::Mixed) => self.put_in_two_regions().await,
            (4..7, Workload::Mixed) => {
                let (value, lease) = (self.writer.next().to_string(), self.any_lease().unwrap_or(0));
                self.source.client.put(&self.next_key(), value, lease).await.map(drop)
            }
            _ => self.put_next().await.map(drop),
        }
    }

    /// Puts a key without a lease, and returns the revision.
    pub(super) async fn put_next(&self) -> Outcome<i64> {
        let revision = self.source.client.put(&self.next_key(), self.writer.next().to_string(), 0).await?;
        self.highest.set(self.highest.get().max(revision));
        Ok(revision)
    }

    fn next_key(&self) -> String {
        match self.plan.workload {
            Workload::Creates => format!("{}new-{}", self.any_prefix(), self.writer.next()),
            Workload::Mixed | Workload::Overwrites => format!("{}{}", self.any_prefix(), self.below(KEYS)),
        }
    }

    fn any_prefix(&self) -> &'static str {
        PREFIXES[self.below(PREFIXES.len() as u64) as usize]
    }

    fn any_lease(&self) -> Option<i64> {
        let leases = self.writer.leases.borrow();
        leases.iter().nth(self.below(leases.len().max(1) as u64) as usize).copied()
    }

    async fn delete(&self) -> Outcome {
        let request = match (self.one_in(4), self.any_prefix()) {
            (true, prefix) => {
                DeleteRangeRequest { key: prefix.into(), range_end: prefix_end(prefix.as_bytes()), prev_kv: false }
            }
            (false, _) => DeleteRangeRequest { key: self.next_key().into(), ..Default::default() },
        };
        let client = &self.source.client;
        client.call("delete keys", async |it| it.kv().delete_range(it.request(request.clone())).await).await.map(drop)
    }

    async fn put_in_two_regions(&self) -> Outcome {
        let put = |prefix: &str| {
            let (key, value) = (format!("{prefix}{}", self.below(KEYS)).into(), self.writer.next().to_string().into());
            RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..Default::default() })) }
        };
        let txn = TxnRequest { success: vec![put(PREFIXES[0]), put(PREFIXES[2])], ..Default::default() };
        self.source.client.call("put two keys", async |it| it.kv().txn(it.request(txn.clone())).await).await.map(drop)
    }

    /// Changes a lease, a user or a quota, and records the result.
    pub(super) async fn change_metadata(&self) -> Outcome {
        let (client, begun, mut revoked) = (&self.source.client, computers::elapsed(), None);
        let users = self.histories.borrow_mut().current().metadata.last().map(|last| last.metadata.users.clone());
        let password = users.and_then(|users| users.password);
        match (self.below(8), self.any_lease(), password) {
            (0, Some(id), _) => self.revoke(id).await?,
            (1..3, _, Some(old)) => revoked = Some(change_password(client, old).await?),
            (1, _, None) if self.plan.has_auth => enable_auth(client).await?,
            (3, ..) => permit(client, PREFIXES[1 + self.below(2) as usize], self.one_in(2)).await?,
            (4, ..) => set_quota(client, self.any_prefix(), self.below(3) << 30).await?,
            _ => self.grant().await?,
        }
        let (metadata, revision) = (client.metadata().await?, client.snapshot(0).await?.revision);
        self.histories.borrow_mut().current().metadata.push(MetadataVersion { metadata, begun, revision, revoked });
        Ok(())
    }

    async fn grant(&self) -> Outcome {
        let id = (2 * self.writer.next() + self.below(2)) as i64;
        let granted = self.source.client.call("grant a lease", async |session| {
            let request = session.request(LeaseGrantRequest { id, ttl: ttl_of(id) });
            unless(session.leases().lease_grant(request).await, &error::LEASE_EXISTS)
        });
        granted.await?;
        self.writer.granted.borrow_mut().push(id);
        self.writer.leases.borrow_mut().insert(id);
        Ok(())
    }

    async fn revoke(&self, id: i64) -> Outcome {
        self.writer.leases.borrow_mut().remove(&id);
        let revoked = self.source.client.call("revoke a lease", async |session| {
            let request = session.request(LeaseRevokeRequest { id });
            unless(session.leases().lease_revoke(request).await, &error::LEASE_NOT_FOUND)
        });
        revoked.await.map(drop)
    }
}

/// Gives [`USER`] the password after the `old` one. Returns a token of the old one.
pub async fn change_password(client: &SiteClient, old: &str) -> Outcome<String> {
    let token = client.call("log in", async |session| session.log_in(USER, old).await).await?;
    let new = PASSWORDS.into_iter().cycle().skip_while(|password| *password != old).nth(1).expect("a cycle has no end");
    let request = AuthUserChangePasswordRequest { name: USER.into(), password: new.into(), ..Default::default() };
    client
        .call("change a password", async |it| it.auth().user_change_password(it.request(request.clone())).await)
        .await?;
    Ok(token)
}

async fn add_user(client: &SiteClient, name: &str, password: &str, role: &str) -> Outcome {
    let added = client.call("add a user", async |session| {
        let user = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        unless(session.auth().user_add(user).await, &error::USER_EXISTS)?;
        unless(session.auth().role_add(AuthRoleAddRequest { name: role.into() }).await, &error::ROLE_EXISTS)?;
        session.auth().user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: role.into() }).await
    });
    added.await.map(drop)
}

async fn enable_auth(client: &SiteClient) -> Outcome {
    let enable = client.call("enable auth", async |it| it.auth().auth_enable(it.request(AuthEnableRequest {})).await);
    enable.await.map(drop)
}

/// Lets [`ROLE`] read `prefix`, or no longer.
async fn permit(client: &SiteClient, prefix: &'static str, may_read: bool) -> Outcome {
    let changed = client.call("change a role", async |session| {
        let (key, range_end) = (prefix.into(), prefix_end(prefix.as_bytes()));
        if may_read {
            let perm = Some(Permission { perm_type: Type::Read.into(), key, range_end });
            let request = session.request(AuthRoleGrantPermissionRequest { name: ROLE.into(), perm });
            return session.auth().role_grant_permission(request).await.map(drop);
        }
        let request = session.request(AuthRoleRevokePermissionRequest { role: ROLE.into(), key, range_end });
        unless(session.auth().role_revoke_permission(request).await, &error::PERMISSION_NOT_GRANTED).map(drop)
    });
    changed.await
}

/// 0 removes the quota.
async fn set_quota(client: &SiteClient, prefix: &str, bytes: u64) -> Outcome {
    let value = if bytes == 0 { String::new() } else { bytes.to_string() };
    let request =
        SchedulerSetRequest { settings: [(setting_name(prefix.as_bytes()), value)].into(), ..Default::default() };
    let set = client.call("set a quota", async |session| {
        let failed = session.admin().scheduler_set(session.request(request.clone())).await?.into_inner().failed;
        if failed.is_empty() { Ok(()) } else { Err(Status::aborted(failed)) }
    });
    set.await
}
