//! Every call of the client port, made without a user, by a user without roles and by a monitor: rejected as its row in
//! `braid_proxy::paths` says.

use std::future::poll_fn;
use std::pin::pin;

use braid_control::pb::ReadVersionsRequest;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    AuthenticateRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    request_op,
};
use braid_proto::etcd::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use braid_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use braid_proxy::paths::{self, PortKind, RequiredAccess};
use bytes::Bytes;
use prost::Message;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request};
use tonic::codegen::{Body as _, Service as _};
use tonic::transport::{Channel, Endpoint};

use super::calls;
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT};

/// A key that only root may use, and the id of a lease that is attached to it, as etcdctl and gRPC write it.
const KEY: &str = "secret";
const LEASE: (&str, i64) = ("2a", 42);

#[tokio::test(flavor = "multi_thread")]
async fn users_may_make_the_calls_that_the_table_says() {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let etcdctl = Etcdctl::of(&cluster);
    let url = &cluster.endpoints[0];
    let channel = Endpoint::from_shared(url.clone()).expect("a URL").connect().await.expect("it listens");
    grant(&channel).await;
    etcdctl.lines(&["put", &format!("--lease={}", LEASE.0), KEY, "1"]);
    for command in [
        "user add root:root",
        "user grant-role root root",
        "user add ann:ann",
        "user add mon:mon",
        "role add braid-monitor",
        "user grant-role mon braid-monitor",
        "auth enable",
    ] {
        etcdctl.lines(&command.split(' ').collect::<Vec<_>>());
    }
    let (monitor, token) = (token(&channel, "mon").await, token(&channel, "ann").await);
    let mut count = 0;
    for call in calls() {
        let path = format!("/{call}");
        let Some(row) = paths::find(PortKind::Clients, &path) else { continue };
        count += 1;
        let message = message(call.rsplit('/').next().expect("a method"));
        let nobody = ask(&channel, &path, &message, None).await;
        let is_refused = nobody.contains("user name is empty");
        assert_eq!(is_refused, row.right != RequiredAccess::Nothing, "{path} without a user: {nobody}");
        let ann = ask(&channel, &path, &message, Some(&token)).await;
        let is_refused = ann.contains("permission denied");
        assert_eq!(
            is_refused,
            !matches!(row.right, RequiredAccess::Nothing | RequiredAccess::User),
            "{path} without roles: {ann}"
        );
        let monitor = ask(&channel, &path, &message, Some(&monitor)).await;
        assert_eq!(
            monitor.contains("permission denied"),
            is_refused && row.right != RequiredAccess::Monitor,
            "{path} as a monitor: {monitor}"
        );
    }
    assert!(count > 60, "only {count} calls");
}

async fn grant(channel: &Channel) {
    let grant = LeaseGrantRequest { ttl: 600, id: LEASE.1 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("granted");
}

async fn token(channel: &Channel, name: &str) -> String {
    let login = AuthenticateRequest { name: name.to_owned(), password: name.to_owned() };
    AuthClient::new(channel.clone()).authenticate(login).await.expect("it is the password").into_inner().token
}

/// A request of `method` that is about [`KEY`], or an empty one.
fn message(method: &str) -> Vec<u8> {
    let key = || Bytes::from_static(KEY.as_bytes());
    let put = || PutRequest { key: key(), ..Default::default() };
    let leads = || Some(LeaderKey { name: key(), key: key(), rev: 1, lease: LEASE.1 });
    match method {
        "Range" | "RangeStream" => RangeRequest { key: key(), ..Default::default() }.encode_to_vec(),
        "Put" => put().encode_to_vec(),
        "DeleteRange" => DeleteRangeRequest { key: key(), ..Default::default() }.encode_to_vec(),
        "Txn" => {
            let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put())) }];
            TxnRequest { success, ..Default::default() }.encode_to_vec()
        }
        "Watch" => {
            let create = WatchCreateRequest { key: key(), ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
        }
        "LeaseRevoke" => LeaseRevokeRequest { id: LEASE.1 }.encode_to_vec(),
        "LeaseKeepAlive" => LeaseKeepAliveRequest { id: LEASE.1 }.encode_to_vec(),
        "LeaseTimeToLive" => LeaseTimeToLiveRequest { id: LEASE.1, keys: true }.encode_to_vec(),
        "Lock" => LockRequest { name: key(), lease: LEASE.1 }.encode_to_vec(),
        "Unlock" => UnlockRequest { key: key() }.encode_to_vec(),
        "Campaign" => CampaignRequest { name: key(), lease: LEASE.1, value: Bytes::new() }.encode_to_vec(),
        "Proclaim" => ProclaimRequest { leader: leads(), value: Bytes::new() }.encode_to_vec(),
        "Leader" | "Observe" => LeaderRequest { name: key() }.encode_to_vec(),
        "Resign" => ResignRequest { leader: leads() }.encode_to_vec(),
        "ReadVersions" => ReadVersionsRequest { sizes_only: true, ..Default::default() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// The error of a call, or its first response as text.
async fn ask(channel: &Channel, path: &str, message: &[u8], token: Option<&str>) -> String {
    let response = timeout(WAIT_TIMEOUT, response(channel, path, message, token)).await;
    response.unwrap_or_else(|_| panic!("no response to {path} within {WAIT_TIMEOUT:?}"))
}

async fn response(channel: &Channel, path: &str, message: &[u8], token: Option<&str>) -> String {
    let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    let frame = Bytes::from([&[0], &length[..], message].concat());
    let mut request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    if let Some(token) = token {
        request = request.header("token", token);
    }
    let request = request.body(Body::new(axum::body::Body::from(frame))).expect("a request");
    let mut channel = channel.clone();
    poll_fn(|context| channel.poll_ready(context)).await.expect("it is connected");
    let response = channel.call(request).await.expect("an answer");
    if let Some(error) = error(response.headers()) {
        return error;
    }
    let mut body = pin!(response.into_body());
    match poll_fn(|context| body.as_mut().poll_frame(context)).await {
        Some(Ok(frame)) => match frame.into_data() {
            Ok(data) => String::from_utf8_lossy(&data).into_owned(),
            Err(frame) => frame.trailers_ref().and_then(error).unwrap_or_default(),
        },
        Some(Err(status)) => status.to_string(),
        None => String::new(),
    }
}

fn error(headers: &HeaderMap) -> Option<String> {
    let text = headers.get("grpc-message")?.to_str().expect("plain text");
    Some(text.replace("%20", " "))
}
