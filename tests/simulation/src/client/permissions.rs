//! Grants and revokes a user's role, and checks that each change applies at every server as soon as it is answered (rule A1).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::error;
use braid_proto::etcd::authpb::{Permission, permission::Type};
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, PutRequest,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;

/// The user that changes the rights.
const ROOT: &str = "root";
/// The user whose rights change.
const USER: &str = "ann";
/// The role that is granted and revoked.
const ROLE: &str = "writers";
/// Changes of a run.
const CHANGES: u32 = 12;

/// What the user may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UserAccess {
    /// Whether she may write. `None`: that is being changed.
    may: Option<bool>,
    /// Changes that have begun.
    changes: u32,
}

impl SimClients {
    /// Grants and revokes the user's role, while she writes at all servers.
    pub async fn change_permissions(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 13_000);
        let root = self.set_up(&mut random).await;
        *self.begun.borrow_mut() = true;
        let right = Rc::new(RefCell::new(UserAccess { may: Some(false), changes: 0 }));
        let changes = async {
            for change in 0..CHANGES {
                sleep(Duration::from_millis(random.below(1_500))).await;
                self.change(&mut random, &root, &right, change % 2 == 0).await;
            }
            *self.busy.borrow_mut() = 0;
        };
        futures::join!(changes, self.write(seed, &right));
        Ok(())
    }

    /// Adds the users and switches authentication on. Returns root's token.
    async fn set_up(&self, random: &mut Random) -> String {
        let user = |name: &str| AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        let grant = |user: &str, role: &str| AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        let perm = Some(Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "b".into() });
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
    async fn sign_in(&self, random: &mut Random, name: &str) -> String {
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

    /// Writes at one server after another, and checks that each enforces the user's rights.
    async fn write(&self, seed: u64, right: &RefCell<UserAccess>) {
        let mut random = Random::new(seed, 14_000);
        let mut token = self.sign_in(&mut random, USER).await;
        while *self.busy.borrow() > 0 {
            let before = *right.borrow();
            let put = PutRequest { key: "a/hers".into(), value: "1".into(), ..Default::default() };
            let mut kv = KvClient::new(self.connect(&mut random));
            let response = timeout(RESPONSE_TIMEOUT, kv.put(signed(put, &token))).await;
            let done = match response {
                Ok(Ok(_)) => Some(true),
                Ok(Err(status)) if status.message() == error::PERMISSION_DENIED.message => Some(false),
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
                    format!("{USER} {may} write, as was answered before, and a server says: {done}"),
                );
            }
            sleep(Duration::from_millis(random.below(60))).await;
        }
    }
}

/// Whether a call was rejected because it names no user.
fn lacks_user(status: &Status) -> bool {
    status.message() == error::USER_EMPTY.message
}

fn signed<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    let token = token.parse().expect("tokens are plain text");
    request.metadata_mut().insert("token", token);
    request
}
