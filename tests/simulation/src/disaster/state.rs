//! Reads and changes what a backup must preserve, as a client does.

use std::collections::{BTreeMap, BTreeSet};

use braid_control::pb::QuotaListRequest;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthUserGetRequest, AuthUserListRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use tonic::Status;

use super::Outcome;
use super::session::{ROOT, Session, SiteClient, unless};

/// The user whose password changes, and all that it can be.
pub const USER: &str = "ann";
pub const PASSWORDS: [&str; 3] = ["first", "second", "third"];
/// TTLs in seconds. A short lease expires unless it is renewed; a long one outlasts the run.
pub const SHORT_TTL: i64 = 5;
pub const LONG_TTL: i64 = 100_000;
/// Only clients of the target write this key, so comparisons ignore it.
pub const PROBE_KEY: &str = "probe";

pub type Keys = BTreeMap<Bytes, KeyValue>;

/// The keys of a cluster at one revision.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub revision: i64,
    pub keys: Keys,
}

/// What has no revisions.
#[derive(Clone, Debug, Default)]
pub struct Metadata {
    /// The ids of the leases with a long TTL.
    pub leases: BTreeSet<i64>,
    pub users: Users,
    pub quotas: BTreeMap<Bytes, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    pub is_enabled: bool,
    /// That of [`USER`], if she can log in.
    pub password: Option<&'static str>,
    /// The roles of each user, and the permitted keys of each role.
    roles: BTreeMap<String, Vec<String>>,
    permissions: BTreeMap<String, Vec<Bytes>>,
}

/// The id of a lease tells its TTL.
pub fn ttl_of(lease: i64) -> i64 {
    if lease % 2 == 0 { LONG_TTL } else { SHORT_TTL }
}

pub fn all_keys() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

impl SiteClient {
    /// The keys at `revision`; 0: the newest one.
    pub async fn snapshot(&self, revision: i64) -> Outcome<Snapshot> {
        let range = RangeRequest { revision, ..all_keys() };
        let read = self.call("read all keys", async |session| session.kv().range(session.request(range.clone())).await);
        let response = read.await?.into_inner();
        let keys = response.kvs.into_iter().filter(|kv| kv.key != PROBE_KEY).map(|kv| (kv.key.clone(), kv)).collect();
        Ok(Snapshot { revision: response.header.unwrap_or_default().revision, keys })
    }

    /// Returns the revision of the put. If the lease has ended, the key gets none.
    pub async fn put(&self, key: &str, value: String, lease: i64) -> Outcome<i64> {
        let put = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
        let written = self.call("put a key", async |session| {
            let leased = session.kv().put(session.request(PutRequest { lease, ..put.clone() })).await;
            match unless(leased, &error::LEASE_NOT_FOUND)? {
                Some(response) => Ok(response),
                None => session.kv().put(session.request(put.clone())).await,
            }
        });
        Ok(written.await?.into_inner().header.unwrap_or_default().revision)
    }

    pub async fn metadata(&self) -> Outcome<Metadata> {
        let read = self.call("read leases, users and quotas", async |session| {
            let leases = session.leases().lease_leases(session.request(LeaseLeasesRequest {})).await?.into_inner();
            let quotas = session.admin().quota_list(session.request(QuotaListRequest {})).await?.into_inner();
            Ok(Metadata {
                leases: leases.leases.iter().map(|lease| lease.id).filter(|id| ttl_of(*id) == LONG_TTL).collect(),
                users: users(&session).await?,
                quotas: quotas.quotas.into_iter().map(|quota| (quota.prefix, quota.limit_bytes)).collect(),
            })
        });
        read.await
    }

    /// The granted TTL of a lease, and its keys.
    pub async fn lease(&self, id: i64) -> Outcome<(i64, BTreeSet<Bytes>)> {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let read = self.call("read a lease", async |it| it.leases().lease_time_to_live(it.request(request)).await);
        let lease = read.await?.into_inner();
        Ok((lease.granted_ttl, lease.keys.into_iter().collect()))
    }

    /// Returns whether the lease was alive.
    pub async fn renew(&self, id: i64) -> Outcome<bool> {
        let renewed = self.call("renew a lease", async |session| {
            let requests = futures::stream::iter([LeaseKeepAliveRequest { id }]);
            let mut responses = session.leases().lease_keep_alive(session.request(requests)).await?.into_inner();
            responses.message().await?.ok_or_else(|| Status::unavailable("the stream has ended"))
        });
        Ok(renewed.await?.ttl > 0)
    }
}

async fn users(session: &Session) -> Result<Users, Status> {
    let is_enabled = unless(session.log_in(ROOT, ROOT).await, &error::AUTH_NOT_ENABLED)?.is_some();
    let (mut auth, mut users) = (session.auth(), Users { is_enabled, ..Users::default() });
    for name in auth.user_list(session.request(AuthUserListRequest {})).await?.into_inner().users {
        let user = auth.user_get(session.request(AuthUserGetRequest { name: name.clone() })).await?;
        users.roles.insert(name, user.into_inner().roles);
    }
    for role in auth.role_list(session.request(AuthRoleListRequest {})).await?.into_inner().roles {
        let found = auth.role_get(session.request(AuthRoleGetRequest { role: role.clone() })).await?;
        users.permissions.insert(role, found.into_inner().perm.into_iter().map(|perm| perm.key).collect());
    }
    for password in PASSWORDS.into_iter().filter(|_| is_enabled) {
        if unless(session.log_in(USER, password).await, &error::AUTH_FAILED)?.is_some() {
            users.password = Some(password);
        }
    }
    Ok(users)
}

/// The first few differences between the keys that were `found` and the `expected` ones.
pub fn differences(found: &Keys, expected: &Keys) -> String {
    let keys: BTreeSet<&Bytes> = found.keys().chain(expected.keys()).collect();
    let show = |kv: Option<&KeyValue>| {
        kv.map_or("missing".to_owned(), |kv| {
            format!("{:?} @{} (version {}, lease {})", kv.value, kv.mod_revision, kv.version, kv.lease)
        })
    };
    let differing = keys.into_iter().filter(|key| found.get(*key) != expected.get(*key));
    let describe = |key: &Bytes| format!("{key:?} is {} instead of {}", show(found.get(key)), show(expected.get(key)));
    differing.take(3).map(describe).collect::<Vec<_>>().join("; ")
}
