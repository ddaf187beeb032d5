//! Clients without a login, which ask every server of a closed target for data, in every way. None may get any.

use std::time::Duration;

use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::{GetRestoreRequest, GetRestoreResponse, ReadOthersRequest, ReadVersionsRequest};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{
    LeaseLeasesRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
};
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::session::{ATTEMPT_TIMEOUT, Session};
use super::state::{PROBE_KEY, all_keys};
use super::watch::watch_all;
use super::{Disaster, Outcome};
use crate::computers;
use crate::net::ComputerId;

/// The longest pause between two probes of one client, in milliseconds.
const PAUSE_MS_MAX: u64 = 600;
/// Every server knows by then that its cluster is closed. Nothing may be loaded before that.
const CLOSING_TIME: Duration = Duration::from_secs(3);
/// How often the target's checkpoint is read.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    SerializableGet,
    Get,
    Txn,
    Put,
    Watch,
    LeaseList,
    ReadVersions,
    ReadOthers,
}

/// Each server has a client for each of these lists. A serializable get needs no quorum, so one is always under way during a restart.
const CLIENTS: [&[Probe]; 2] = [
    &[Probe::SerializableGet],
    &[Probe::Get, Probe::Txn, Probe::Put, Probe::Watch, Probe::LeaseList, Probe::ReadVersions, Probe::ReadOthers],
];

impl Disaster {
    /// Probes the target while it is closed, and keeps the filling's knowledge of it up to date. Returns only with an error.
    pub(super) async fn keep_probing(&self) -> Outcome {
        let clients = self.target.client.servers().flat_map(|server| CLIENTS.map(|probes| self.probe(server, probes)));
        let follow_checkpoint = async {
            loop {
                if let Err(why) = self.is_target_closed().await {
                    return Outcome::<()>::Err(why);
                }
                sleep(CHECKPOINT_INTERVAL).await;
            }
        };
        futures::try_join!(try_join_all(clients), follow_checkpoint).map(drop)
    }

    /// Asks placement. A target that was closed and is no longer has opened.
    pub(super) async fn is_target_closed(&self) -> Outcome<bool> {
        let asked = self.target.client.call("read the checkpoint", async |session| {
            RestorationClient::new(session.channel.clone()).get_restore(session.request(GetRestoreRequest {})).await
        });
        let GetRestoreResponse { checkpoint, is_unfinished, .. } = asked.await?.into_inner();
        let mut filling = self.filling.borrow_mut();
        let done = checkpoint.and_then(|checkpoint| checkpoint.progress).unwrap_or_default();
        if is_unfinished {
            let since = *filling.closed_since.get_or_insert(computers::elapsed());
            filling.is_closed_everywhere |= done.sent > 0 || computers::elapsed() > since + CLOSING_TIME;
        }
        filling.loaded = filling.loaded.max(done.revision);
        let current = self.histories.borrow().position();
        if filling.loaded > 0 && *filling.followed.get_or_insert(current) == current {
            filling.loaded_of_followed = filling.loaded;
        }
        Ok(is_unfinished)
    }

    async fn probe(&self, server: ComputerId, probes: &[Probe]) -> Outcome {
        let session = Session::anonymous(server);
        loop {
            self.wait_up_to(PAUSE_MS_MAX).await;
            let (was_closed, loaded) = (self.filling.borrow().is_closed_everywhere, self.filling.borrow().loaded);
            let probe = probes[self.below(probes.len() as u64) as usize];
            if !was_closed || !matches!(timeout(ATTEMPT_TIMEOUT, probe.send(&session, loaded)).await, Ok(Ok(true))) {
                continue;
            }
            // A cluster never closes again, so one that is closed now was closed when it answered.
            if !self.is_target_closed().await? {
                return Ok(());
            }
            self.violated("closed cluster answers", format!("a closed cluster has answered a {probe:?}"));
        }
    }
}

impl Probe {
    /// Returns whether the call has yielded data or had an effect. The cluster has loaded the revision `loaded`.
    async fn send(self, session: &Session, loaded: i64) -> Result<bool, Status> {
        let mut archival = ArchivalClient::new(session.channel.clone());
        Ok(match self {
            Self::SerializableGet | Self::Get => {
                let range = RangeRequest { serializable: self == Self::SerializableGet, ..all_keys() };
                session.kv().range(range).await?.into_inner().count > 0
            }
            Self::Txn => {
                let success = vec![RequestOp { request: Some(Request::RequestRange(all_keys())) }];
                let responses = session.kv().txn(TxnRequest { success, ..Default::default() }).await?.into_inner();
                let has_keys =
                    |op: &ResponseOp| matches!(&op.response, Some(Response::ResponseRange(it)) if it.count > 0);
                responses.responses.iter().any(has_keys)
            }
            Self::Put => session.kv().put(PutRequest { key: PROBE_KEY.into(), ..Default::default() }).await.is_ok(),
            Self::Watch => {
                let mut responses = watch_all(session, loaded).await?;
                while let Some(response) = responses.message().await?.filter(|response| !response.canceled) {
                    if !response.events.is_empty() {
                        return Ok(true);
                    }
                }
                false
            }
            Self::LeaseList => !session.leases().lease_leases(LeaseLeasesRequest {}).await?.get_ref().leases.is_empty(),
            Self::ReadVersions => {
                let request = ReadVersionsRequest { revision: loaded, ordered: true, ..Default::default() };
                let first = archival.read_versions(request).await?.into_inner().message().await?;
                first.is_some_and(|first| !first.versions.is_empty())
            }
            Self::ReadOthers => {
                let part = archival.read_others(ReadOthersRequest::default()).await?.into_inner();
                !part.users.is_empty() || !part.leases.is_empty()
            }
        })
    }
}
