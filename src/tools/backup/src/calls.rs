//! Calls that backups, restores and migrations share.

use std::path::Path;

use anyhow::Result;
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::admin::HELD_HISTORY;
use braid_control::pb::RestoredLease;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    HashKvRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use braid_world::{resource_limits, world};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

/// Key ranges that are loaded in parallel for each store, and copied into a backup through each endpoint.
pub const TASKS_PER_SERVER: usize = 4;
/// For more ranges than those, this machine needs so much memory for each. A range holds up to four parts.
const MEMORY_PER_TASK: u64 = 256 << 20;
/// The same for its cores. A range mostly waits for the cluster.
const TASKS_PER_CORE: f64 = 4.0;

/// A watch over all keys. Large responses arrive in fragments.
pub struct WatchAll {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchAll {
    pub async fn start(session: &EndpointSession, start_revision: i64) -> Result<Self, Status> {
        Self::open(session, start_revision, false).await
    }

    /// `is_held`: the caller holds the history, so the watch may start below the compacted revision.
    pub async fn open(session: &EndpointSession, start_revision: i64, is_held: bool) -> Result<Self, Status> {
        let (requests, queued) = mpsc::channel(2);
        let create = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        _ = requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await;
        let mut client = WatchClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = session.request(ReceiverStream::new(queued));
        if is_held {
            request.metadata_mut().insert(HELD_HISTORY, MetadataValue::from_static("true"));
        }
        let responses = client.watch(request).await?.into_inner();
        Ok(Self { requests, responses })
    }

    pub fn request_progress(&self) {
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        // A request that is still in the queue does the same.
        _ = self.requests.try_send(WatchRequest { request_union: Some(request) });
    }

    /// Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        self.responses.message().await?.ok_or_else(|| Status::unavailable("the watch has ended"))
    }
}

/// The hash of the cluster's keys at `revision`; `None` if it is compacted. `request` adds the caller's credentials.
pub async fn hash(
    client: &CommandClient,
    revision: i64,
    request: impl Fn(&EndpointSession, HashKvRequest) -> Request<HashKvRequest>,
) -> Result<Option<u32>> {
    let asked = client.call_with_retry(async |session| {
        let mut maintenance = MaintenanceClient::new(session.channel.clone());
        match maintenance.hash_kv(request(&session, HashKvRequest { revision })).await {
            Ok(response) => Ok(Some(response.into_inner().hash)),
            Err(status) if status.message() == error::COMPACTED.message => Ok(None),
            Err(status) => Err(status),
        }
    });
    asked.await
}

/// Grants a lease, unless it exists.
pub async fn grant_lease(client: &CommandClient, id: i64, ttl: i64) -> Result<()> {
    let granted = client.call_with_retry(async |session| {
        let request = LeaseGrantRequest { id, ttl };
        match LeaseClient::new(session.channel.clone()).lease_grant(session.request(request)).await {
            Err(status) if status.message() != error::LEASE_EXISTS.message => Err(status),
            _ => Ok(()),
        }
    });
    granted.await
}

/// A lease with its full TTL, and with its `keys` if requested. `None` if it has ended.
pub async fn look_up_lease(client: &CommandClient, id: i64, keys: bool) -> Result<Option<RestoredLease>> {
    let asked = client.call_with_retry(async |session| {
        let mut lessor = LeaseClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let request = LeaseTimeToLiveRequest { id, keys };
        let response = lessor.lease_time_to_live(session.request(request)).await?.into_inner();
        let lease = RestoredLease { id, ttl: response.granted_ttl, keys: response.keys };
        Ok((response.granted_ttl > 0).then_some(lease))
    });
    asked.await
}

/// Whether a watch was ended for its user's rights or token. It then ends as compacted, but can be resumed.
pub fn is_auth_failure(reason: &str) -> bool {
    reason.starts_with("rpc error: ")
}

/// The error of a watch that the server has ended for this reason. Reasons have the text of an error as Go prints it.
pub fn cancelled(reason: &str) -> Status {
    match reason.split_once(" desc = ").map_or(reason, |(_, message)| message) {
        "" => Status::aborted("the server cancelled the watch without a reason"),
        message if message == error::PERMISSION_DENIED.message => Status::permission_denied(message),
        message => Status::aborted(message),
    }
}

/// How many key ranges this machine can load or back up in parallel.
pub fn affordable_tasks() -> usize {
    // A simulation must not depend on the machine.
    if world::is_simulated() {
        return TASKS_PER_SERVER;
    }
    let by_memory = resource_limits::memory(Path::new("/")).unwrap_or(0) / MEMORY_PER_TASK;
    ((resource_limits::cores() * TASKS_PER_CORE) as usize).min(by_memory as usize).max(TASKS_PER_SERVER)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn only_a_denied_watch_is_reported_as_a_lack_of_rights() {
        let denied = cancelled("rpc error: code = PermissionDenied desc = etcdserver: permission denied");
        assert_eq!(denied.code(), Code::PermissionDenied);
        let reason = "braid: not enough memory for another watch";
        let status = cancelled(reason);
        assert_eq!((status.code(), status.message()), (Code::Aborted, reason));
    }

    #[test]
    fn a_watch_that_was_ended_for_its_token_has_etcds_error() {
        let status = cancelled("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
        assert_eq!(status.message(), error::INVALID_AUTH_TOKEN.message);
    }
}
