//! Sends random requests of users with and without permissions to two servers, which have to give the same answers: who may log in, who may
//! change users, and who may read and write which keys. There are few users, roles and keys, so that requests interact.

use std::fmt::Debug;

use anyhow::ensure;
use braid_judges::Random;
use braid_proto::etcd::authpb::{Permission, UserAddOptions};
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::*;
use tonic::{Code, Request, Response, Status};

use crate::client::{AuthChannel, EndpointAddress};

/// Sends the same requests to both servers, one after the other. Both must start without users. Returns how often permission was denied.
///
/// # Errors
/// They answer differently, or one of them cannot be reached.
/// They answer in different ways, or one of them is out of reach.
pub async fn compare(
    servers: [&EndpointAddress; 2],
    seed: u64,
    requests: u64,
    mut done: impl FnMut(u64),
) -> anyhow::Result<u64> {
    let [mut one, mut other] = [AuthTarget::connect(servers[0]).await?, AuthTarget::connect(servers[1]).await?];
    let mut rejected = 0;
    for number in 0..requests {
        let [first, second] = [
            one.send_request(&mut Random::new(seed, number)).await,
            other.send_request(&mut Random::new(seed, number)).await,
        ];
        ensure!(
            first == second,
            "request {number} of seed {seed}\n  {} answers {first}\n  {} answers {second}",
            servers[0],
            servers[1]
        );
        rejected += u64::from(first.starts_with(&format!("{:?}", Code::PermissionDenied)));
        done(number + 1);
    }
    Ok(rejected)
}

/// One of the two servers.
struct AuthTarget {
    auth: AuthClient<AuthChannel>,
    kv: KvClient<AuthChannel>,
}

impl AuthTarget {
    async fn connect(address: &EndpointAddress) -> anyhow::Result<Self> {
        let channel = address.channel().await?;
        Ok(Self { auth: AuthClient::new(channel.clone()), kv: KvClient::new(channel) })
    }

    /// Sends the request that `rng` selects, and returns its outcome as text.
    async fn send_request(&mut self, rng: &mut Random) -> String {
        let names = ["root", "ann", "bob", "nobody"];
        let (who, password) = (rng.choose(&["", "root", "root", "ann", "bob"]), rng.choose(&["p", "p", "p", "q"]));
        let token = match who {
            "" => String::new(),
            who => {
                let login = AuthenticateRequest { name: who.into(), password: password.into() };
                match self.auth.authenticate(login).await {
                    Ok(response) => response.into_inner().token,
                    Err(status) if status.message().ends_with("authentication is not enabled") => String::new(),
                    Err(status) => return outcome_text::<()>(Err(status), |_| ()),
                }
            }
        };
        let (name, role) = (rng.choose(&names).to_owned(), rng.choose(&["root", "r1", "r2"]).to_owned());
        let (key, range_end) = [("a", ""), ("b", "d"), ("c", "\0")][rng.below(3) as usize];
        let (key, range_end) = (bytes::Bytes::from(key), bytes::Bytes::from(range_end));
        let perm_type = rng.below(3) as i32;
        let auth = &mut self.auth;
        macro_rules! asks {
            ($client:expr, $method:ident, $request:expr) => {{
                let mut request = Request::new($request);
                if !token.is_empty() {
                    request.metadata_mut().insert("token", token.parse().expect("a token is plain text"));
                }
                outcome_text($client.$method(request).await, |response| response.header = None)
            }};
        }
        match rng.below(32) {
            0..=1 => asks!(auth, auth_enable, AuthEnableRequest {}),
            2 => asks!(auth, auth_disable, AuthDisableRequest {}),
            // etcd 3.5 requires root here.
            3 if who == "root" => asks!(auth, auth_status, AuthStatusRequest {}),
            4..=6 => {
                let options = Some(UserAddOptions { no_password: rng.below(6) == 0 });
                let password = if options.is_some_and(|options| options.no_password) { "" } else { "p" };
                let add = AuthUserAddRequest { name, password: password.into(), options, ..Default::default() };
                asks!(auth, user_add, add)
            }
            7 => asks!(auth, user_delete, AuthUserDeleteRequest { name }),
            8 => {
                let password = rng.choose(&["p", "p", "q"]).to_owned();
                asks!(
                    auth,
                    user_change_password,
                    AuthUserChangePasswordRequest { name, password, ..Default::default() }
                )
            }
            9..=12 => asks!(auth, user_grant_role, AuthUserGrantRoleRequest { user: name, role }),
            13 => asks!(auth, user_revoke_role, AuthUserRevokeRoleRequest { name, role }),
            14 => asks!(auth, user_get, AuthUserGetRequest { name }),
            3 | 15 => asks!(auth, user_list, AuthUserListRequest {}),
            16..=17 => asks!(auth, role_add, AuthRoleAddRequest { name: role }),
            18 => asks!(auth, role_delete, AuthRoleDeleteRequest { role }),
            19..=21 => {
                let perm = Some(Permission { perm_type, key, range_end });
                asks!(auth, role_grant_permission, AuthRoleGrantPermissionRequest { name: role, perm })
            }
            22 => asks!(auth, role_revoke_permission, AuthRoleRevokePermissionRequest { role, key, range_end }),
            // etcd 3.5 does not list the permissions of the role root.
            23 => asks!(auth, role_get, AuthRoleGetRequest { role: role.replace("root", "r1") }),
            24 => asks!(auth, role_list, AuthRoleListRequest {}),
            25..=27 => {
                let (serializable, count_only) = (rng.below(2) == 0, true);
                asks!(self.kv, range, RangeRequest { key, range_end, serializable, count_only, ..Default::default() })
            }
            28..=29 => {
                let prev_kv = rng.below(2) == 0;
                let put = PutRequest { key, prev_kv, ..Default::default() };
                let mut request = Request::new(put);
                if !token.is_empty() {
                    request.metadata_mut().insert("token", token.parse().expect("a token is plain text"));
                }
                outcome_text(self.kv.put(request).await, |response| (response.header, response.prev_kv) = (None, None))
            }
            _ => {
                let delete = DeleteRangeRequest { key: key.clone(), range_end, prev_kv: false };
                let op = request_op::Request::RequestDeleteRange(delete);
                let compare = vec![Compare { key, ..Default::default() }];
                // This branch never runs, but its permissions are checked anyway.
                let failure = vec![RequestOp { request: Some(op) }];
                asks!(self.kv, txn, TxnRequest { compare, success: Vec::new(), failure })
            }
        }
    }
}

fn outcome_text<T: Debug>(response: Result<Response<T>, Status>, strip: impl FnOnce(&mut T)) -> String {
    match response.map(Response::into_inner) {
        Ok(mut response) => {
            strip(&mut response);
            format!("{response:?}")
        }
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}
