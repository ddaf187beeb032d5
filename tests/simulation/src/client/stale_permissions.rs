//! Clients that change permissions while a proxy cannot learn of it, and then try the old ones there (rules A1, A2).

use std::time::Duration;

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{AuthUserDeleteRequest, PutRequest, RangeRequest};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use super::channel::SimChannel;
use super::fault_scenarios::{ScenarioResult, soon};
use super::hidden_pauses::{REJOINED, ROUNDS, events_until, watch};
use super::permissions::{GuardedCall, ROLE, USER, USER_KEY, signed};
use super::{RESPONSE_TIMEOUT, SimClients};
use crate::faults::RequestedFault;
use crate::net::ComputerId;

/// After this time, placement no longer counts on a proxy that it has not heard from.
const FORGOTTEN: Duration = Duration::from_secs(12);

impl SimClients {
    /// Deletes a user while a server is paused. Her calls are waiting there when it resumes.
    pub(super) async fn pause_proxy(&self, seed: u64, [other, paused, _]: [ComputerId; 3]) -> ScenarioResult {
        let mut random = Random::new(seed, 31_000);
        let root = self.set_up(&mut random).await;
        for round in 0..ROUNDS {
            self.add_writer(other, &root).await?;
            let (channel, token) = (self.connect_at(paused), self.sign_in(&mut random, USER).await);
            let lease = self.lease_with_key(other, Some(&root)).await?;
            for call in GuardedCall::ALL {
                soon(&format!("{call:?}"), async || call.send(channel.clone(), Some(&token), lease).await).await?;
            }
            self.pause(paused, &mut random).await;
            soon("deleting the user", async || delete_user(self.connect_at(other), &root).await).await?;

            let (passed, ()) = futures::join!(passing_calls(&channel, Some(&token), lease), self.resume(paused));
            if !passed.is_empty() {
                self.violated("deleted user", format!("round {round}: n{paused} serves her {passed:?}"));
            }
            sleep(REJOINED).await;
        }
        Ok(())
    }

    /// Enables authentication while the separate proxy reaches the stores, but not placement.
    pub(super) async fn enable_auth_behind_proxy(&self, seed: u64, other: ComputerId) -> ScenarioResult {
        let mut random = Random::new(seed, 31_000);
        let cut_off = self.separate_proxy.expect("the scenario has a separate proxy");
        let (channel, lease) = (self.connect_at(cut_off), self.lease_with_key(other, None).await?);
        for call in GuardedCall::ALL {
            soon(&format!("{call:?}"), async || call.send(channel.clone(), None, lease).await).await?;
        }
        let mut old_watch = soon("a watch", async || watch(channel.clone(), Request::new(USER_KEY)).await).await?;
        self.request_fault(RequestedFault::CutFromPlacement(cut_off)).await;
        sleep(FORGOTTEN).await;
        let root = self.set_up(&mut random).await;
        let put = PutRequest { key: USER_KEY.into(), value: "secret".into(), lease, ..PutRequest::default() };
        let send = async || KvClient::new(self.connect_at(other)).put(signed(put.clone(), &root)).await;
        let secret = soon("a put of root", send).await?.into_inner().header.unwrap_or_default().revision;
        sleep(REJOINED).await;

        let range = RangeRequest { key: USER_KEY.into(), serializable: true, ..RangeRequest::default() };
        if let Ok(Ok(read)) = timeout(RESPONSE_TIMEOUT, KvClient::new(channel.clone()).range(range)).await
            && read.get_ref().kvs.iter().any(|kv| kv.mod_revision >= secret)
        {
            self.violated("no login", format!("a serializable get at n{cut_off} returns @{secret}"));
        }
        if let Ok(Some(events)) = timeout(RESPONSE_TIMEOUT, events_until(&mut old_watch, secret)).await {
            self.violated("no login", format!("an open watch at n{cut_off} gets {events:?}"));
        }
        let mut passed = passing_calls(&channel, None, lease).await;
        // As in etcd, a watch is created without a leader. It gets no more than the open one.
        passed.retain(|call| *call != GuardedCall::Watch);
        if !passed.is_empty() {
            self.violated("no login", format!("n{cut_off} serves {passed:?}"));
        }
        Ok(())
    }

    /// Makes sure that the user exists, and has her role.
    async fn add_writer(&self, server: ComputerId, root: &str) -> ScenarioResult {
        soon("adding the user", async || {
            let mut auth = AuthClient::new(self.connect_at(server));
            match auth.user_add(signed(super::permissions::user(USER), root)).await {
                Err(status) if !status.message().contains("already exists") => Err(status),
                _ => auth.user_grant_role(signed(super::permissions::grant(USER, ROLE), root)).await.map(drop),
            }
        })
        .await
    }
}

async fn delete_user(channel: SimChannel, root: &str) -> Result<(), Status> {
    match AuthClient::new(channel).user_delete(signed(AuthUserDeleteRequest { name: USER.into() }, root)).await {
        // An earlier attempt has deleted her.
        Err(status) if status.message().contains("not found") => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Sends one call of each kind at once. Returns those that succeed.
async fn passing_calls(channel: &SimChannel, token: Option<&str>, lease: i64) -> Vec<GuardedCall> {
    let send = async |call: GuardedCall| {
        matches!(timeout(RESPONSE_TIMEOUT, call.send(channel.clone(), token, lease)).await, Ok(Ok(()))).then_some(call)
    };
    join_all(GuardedCall::ALL.map(send)).await.into_iter().flatten().collect()
}
