//! Grants and revokes a user's role, and checks that each change applies at every server as soon as it is answered (rule A1). There is no
//! grace period, whichever servers are paused or cut off.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::error;
use braid_proto::etcd::authpb::{Permission, permission::Type};
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::channel::SimChannel;
use super::fault_scenarios::{ScenarioResult, soon};
use super::hidden_pauses::{keep_alive, watch};
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;
use crate::net::ComputerId;

/// The user that changes the rights.
const ROOT: &str = "root";
/// The user whose rights change.
pub(super) const USER: &str = "ann";
/// The role that is granted and revoked.
pub(super) const ROLE: &str = "writers";
/// Keys that the role may read and write. They are in different regions if there are several.
pub(super) const USER_KEY: &str = "a/hers";
const FAR_KEY: &str = "y/hers";
/// The key of the lease that the user renews. Only those who may write it may do that.
const LEASED_KEY: &str = "a/leased";
/// Changes of a run.
const CHANGES: u32 = 12;

/// A call that needs the role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardedCall {
    Put,
    Get,
    /// A range over all regions.
    List,
    /// A delete that finds nothing.
    Delete,
    /// A transaction that writes to the first and the last region.
    Txn,
    KeepAlive,
    /// A query for the keys of a lease.
    LeaseKeys,
    /// The creation of a watch.
    Watch,
}

impl GuardedCall {
    pub(super) const ALL: [Self; 8] =
        [Self::Put, Self::Get, Self::List, Self::Delete, Self::Txn, Self::KeepAlive, Self::LeaseKeys, Self::Watch];

    /// Sends the call with `token`, or without a login. `lease` is from [`SimClients::lease_with_key`].
    pub(super) async fn send(self, channel: SimChannel, token: Option<&str>, lease: i64) -> Result<(), Status> {
        let mut kv = KvClient::new(channel.clone());
        let put = |key: &'static str| PutRequest { key: key.into(), value: "1".into(), ..PutRequest::default() };
        let range =
            |end: &'static str| RangeRequest { key: USER_KEY.into(), range_end: end.into(), ..Default::default() };
        match self {
            Self::Put => kv.put(sent_by(put(USER_KEY), token)).await.map(drop),
            Self::Get => kv.range(sent_by(range(""), token)).await.map(drop),
            Self::List => kv.range(sent_by(range(FAR_KEY), token)).await.map(drop),
            Self::Delete => {
                let delete = DeleteRangeRequest { key: "a/absent".into(), ..DeleteRangeRequest::default() };
                kv.delete_range(sent_by(delete, token)).await.map(drop)
            }
            Self::Txn => {
                let op = |key| RequestOp { request: Some(request_op::Request::RequestPut(put(key))) };
                let txn = TxnRequest { success: vec![op(USER_KEY), op(FAR_KEY)], ..TxnRequest::default() };
                kv.txn(sent_by(txn, token)).await.map(drop)
            }
            Self::KeepAlive => keep_alive(channel, sent_by(lease, token)).await.map(drop),
            Self::LeaseKeys => {
                let query = LeaseTimeToLiveRequest { id: lease, keys: true };
                LeaseClient::new(channel).lease_time_to_live(sent_by(query, token)).await.map(drop)
            }
            Self::Watch => watch(channel, sent_by(USER_KEY, token)).await.map(drop),
        }
    }
}

/// What the user may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UserAccess {
    /// Whether she has the role. `None`: that is being changed.
    may: Option<bool>,
    /// Changes that have begun.
    changes: u32,
}

impl SimClients {
    /// Grants and revokes the user's role, while she calls all servers.
    pub async fn change_permissions(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 13_000);
        let root = self.set_up(&mut random).await;
        let lease = self.lease_with_key(1, Some(&root)).await?;
        *self.begun.borrow_mut() = true;
        let right = Rc::new(RefCell::new(UserAccess { may: Some(false), changes: 0 }));
        let changes = async {
            for change in 0..CHANGES {
                sleep(Duration::from_millis(random.below(1_500))).await;
                self.change(&mut random, &root, &right, change % 2 == 0).await;
            }
            *self.busy.borrow_mut() = 0;
        };
        // A caller may wait for a paused server, so there are several.
        let callers = futures::future::join_all((0..3).map(|caller| self.call_as_user(seed, caller, lease, &right)));
        futures::join!(changes, callers);
        Ok(())
    }

    /// Adds the users and switches authentication on. Returns root's token.
    pub(super) async fn set_up(&self, random: &mut Random) -> String {
        let perm = Some(Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "z".into() });
        for name in [ROOT, USER] {
            self.until_done(random, async |mut auth| auth.user_add(user(name)).await.map(drop)).await;
        }
        for name in [ROOT, ROLE] {
            let role = AuthRoleAddRequest { name: name.into() };
            self.until_done(random, async |mut auth| auth.role_add(role.clone()).await.map(drop)).await;
        }
        let may = AuthRoleGrantPermissionRequest { name: ROLE.into(), perm };
        self.until_done(random, async |mut auth| auth.role_grant_permission(may.clone()).await.map(drop)).await;
        self.until_done(random, async |mut auth| auth.user_grant_role(grant(ROOT, ROOT)).await.map(drop)).await;
        self.until_done(random, async |mut auth| auth.auth_enable(AuthEnableRequest {}).await.map(drop)).await;
        self.sign_in(random, ROOT).await
    }

    /// Grants a lease that outlasts the run, and attaches a key to it.
    pub(super) async fn lease_with_key(&self, server: ComputerId, token: Option<&str>) -> ScenarioResult<i64> {
        soon("a lease with a key", async || {
            let (channel, grant) = (self.connect_at(server), LeaseGrantRequest { ttl: 3_600, id: 0 });
            let lease = LeaseClient::new(channel.clone()).lease_grant(sent_by(grant, token)).await?.into_inner().id;
            let put = PutRequest { key: LEASED_KEY.into(), lease, ..PutRequest::default() };
            KvClient::new(channel).put(sent_by(put, token)).await.map(|_| lease)
        })
        .await
    }

    /// Repeats a call until it succeeds, or turns out to have succeeded before.
    async fn until_done(&self, random: &mut Random, call: impl AsyncFn(AuthClient<SimChannel>) -> Result<(), Status>) {
        loop {
            match timeout(RESPONSE_TIMEOUT, call(AuthClient::new(self.connect(random)))).await {
                Ok(Ok(())) => return,
                // If a call needs a user, authentication is on already.
                Ok(Err(status)) if status.message().contains("already exists") || lacks_user(&status) => return,
                failed => tracing::debug!(?failed, "users are not set up yet"),
            }
            sleep(PAUSE).await;
        }
    }

    /// The token of a user, whose password is her name.
    pub(super) async fn sign_in(&self, random: &mut Random, name: &str) -> String {
        loop {
            let request = AuthenticateRequest { name: name.into(), password: name.into() };
            let asked = { AuthClient::new(self.connect(random)) }.authenticate(request).await;
            match asked {
                Ok(response) => return response.into_inner().token,
                Err(status) => tracing::debug!(%status, "not signed in yet"),
            }
            sleep(PAUSE).await;
        }
    }

    /// Grants or revokes the role. Without a response, the user's rights are unknown until the next change is answered.
    async fn change(&self, random: &mut Random, token: &str, right: &RefCell<UserAccess>, gives: bool) {
        let changes = right.borrow().changes + 1;
        *right.borrow_mut() = UserAccess { may: None, changes };
        let mut auth = AuthClient::new(self.connect(random));
        let (user, role) = (USER.to_owned(), ROLE.to_owned());
        let changed = async {
            match gives {
                true => auth.user_grant_role(signed(AuthUserGrantRoleRequest { user, role }, token)).await.map(drop),
                false => {
                    auth.user_revoke_role(signed(AuthUserRevokeRoleRequest { name: user, role }, token)).await.map(drop)
                }
            }
        };
        match timeout(RESPONSE_TIMEOUT, changed).await {
            Ok(Ok(())) => *right.borrow_mut() = UserAccess { may: Some(gives), changes },
            failed => tracing::debug!(?failed, gives, "nobody knows what the user may"),
        }
    }

    /// Calls one server after another, and checks that each enforces the user's rights.
    async fn call_as_user(&self, seed: u64, caller: u64, lease: i64, right: &RefCell<UserAccess>) {
        let mut random = Random::new(seed, 14_000 + caller);
        let mut token = self.sign_in(&mut random, USER).await;
        while *self.busy.borrow() > 0 {
            let before = *right.borrow();
            let call = GuardedCall::ALL[random.below(GuardedCall::ALL.len() as u64) as usize];
            let response = timeout(RESPONSE_TIMEOUT, call.send(self.connect(&mut random), Some(&token), lease)).await;
            let done = match response {
                Ok(Ok(())) => Some(true),
                Ok(Err(status)) if status.message().ends_with(error::PERMISSION_DENIED.message) => Some(false),
                Ok(Err(status)) if status.code() == Code::Unauthenticated || status.message().contains("auth") => {
                    token = self.sign_in(&mut random, USER).await;
                    None
                }
                _ => None,
            };
            if let (Some(may), Some(done)) = (before.may, done)
                && may != done
                && before == *right.borrow()
            {
                let [may, done] = [may, done].map(|yes| if yes { "may" } else { "may not" });
                self.violated(
                    "rights",
                    format!("{USER} {may} send {call:?}, as was answered before, and a server says: {done}"),
                );
            }
            sleep(Duration::from_millis(random.below(180))).await;
        }
    }
}

/// Whether a call was rejected because it names no user.
fn lacks_user(status: &Status) -> bool {
    status.message() == error::USER_EMPTY.message
}

pub(super) fn user(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: name.into(), ..AuthUserAddRequest::default() }
}

pub(super) fn grant(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn sent_by<T>(message: T, token: Option<&str>) -> Request<T> {
    match token {
        Some(token) => signed(message, token),
        None => Request::new(message),
    }
}

pub(super) fn signed<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    let token = token.parse().expect("tokens are plain text");
    request.metadata_mut().insert("token", token);
    request
}
