//! Tests the client against placement members with scripted answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_control::admin::messages;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::admin_server::{Admin, AdminServer};
use braid_control::pb::users_client::UsersClient;
use braid_control::pb::users_server::{Users, UsersServer};
use braid_control::pb::{
    ChangeUsersRequest, ChangeUsersResponse, FollowUsersRequest, FollowUsersResponse, ReadUsersRequest,
    ReadUsersResponse,
};
use braid_proto::cluster_version::Release;
use braid_proto::pb::placement_server::{Placement, PlacementServer};
use tokio::net::TcpListener;
use tonic::Request;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;

/// A member's answer to every call: a header or a status. `None`: it never answers.
type Script = Arc<dyn Fn() -> Option<Result<PlacementHeader, Status>> + Send + Sync>;

#[derive(Clone)]
struct Member {
    script: Script,
    calls: Arc<AtomicUsize>,
    /// How long it takes to answer anything but `get_status`.
    takes: Duration,
}

impl Member {
    /// Starts a member and returns its address.
    async fn start(
        script: impl Fn() -> Option<Result<PlacementHeader, Status>> + Send + Sync + 'static,
    ) -> (Self, String) {
        Self::start_slow(script, Duration::ZERO).await
    }

    async fn start_slow(
        script: impl Fn() -> Option<Result<PlacementHeader, Status>> + Send + Sync + 'static,
        takes: Duration,
    ) -> (Self, String) {
        braid_test_clock::ignore_stalls();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let member = Member { script: Arc::new(script), calls: Arc::default(), takes };
        let serving = Server::builder()
            .add_service(PlacementServer::new(member.clone()))
            .add_service(AdminServer::new(member.clone()))
            .add_service(UsersServer::new(member.clone()))
            .serve_with_incoming(TcpIncoming::from(listener));
        tokio::spawn(async move { serving.await.unwrap() });
        (member, address)
    }

    /// Starts a member whose version does not know users, and returns its address.
    async fn start_old(script: impl Fn() -> Option<Result<PlacementHeader, Status>> + Send + Sync + 'static) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let member = Member { script: Arc::new(script), calls: Arc::default(), takes: Duration::ZERO };
        let serving = Server::builder()
            .add_service(PlacementServer::new(member))
            .serve_with_incoming(TcpIncoming::from(listener));
        tokio::spawn(async move { serving.await.unwrap() });
        address
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    async fn header(&self, call: &str) -> Result<Option<PlacementHeader>, Status> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if call != "get_status" {
            tokio::time::sleep(self.takes).await;
        }
        match (self.script)() {
            Some(answer) => {
                answer.map(|header| Some(PlacementHeader { release: Release::CURRENT.to_wire(), ..header }))
            }
            None => std::future::pending().await,
        }
    }
}

macro_rules! methods {
    ($service:ident: $($name:ident($request:ty) -> $response:ty;)*) => {
        #[tonic::async_trait]
        #[allow(clippy::field_reassign_with_default, reason = "a macro cannot build a struct from its type")]
        impl $service for Member {
            $(async fn $name(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                let mut response = <$response>::default();
                response.header = self.header(stringify!($name)).await?;
                Ok(Response::new(response))
            })*
        }
    };
}

methods! { Placement:
    register_store(RegisterStoreRequest) -> RegisterStoreResponse;
    store_heartbeat(StoreHeartbeatRequest) -> StoreHeartbeatResponse;
    proxy_heartbeat(ProxyHeartbeatRequest) -> ProxyHeartbeatResponse;
    get_routes(RouteRequest) -> RouteResponse;
    compact(CompactRequest) -> CompactResponse;
    await_dropped(AwaitDroppedRequest) -> AwaitDroppedResponse;
    get_status(StatusRequest) -> StatusResponse;
}

methods! { Users:
    change_users(ChangeUsersRequest) -> ChangeUsersResponse;
    follow_users(FollowUsersRequest) -> FollowUsersResponse;
    read_users(ReadUsersRequest) -> ReadUsersResponse;
}

macro_rules! admin {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        methods! { Admin: $($name(messages::$request) -> messages::$response;)* }

        impl PlacementClient {
            calls! { $($name(AdminClient, messages::$request, $repeat) -> messages::$response;)* }
        }

        /// Makes every call of the admin service.
        async fn ask_all(client: &PlacementClient, until: Instant) {
            $(client.$name(Default::default(), until).await.unwrap();)*
        }
    };
}

braid_control::admin_calls!(admin);

impl PlacementClient {
    calls! { follow_users(UsersClient, FollowUsersRequest, IfNotDone) -> FollowUsersResponse; }
}

fn leads() -> Option<Result<PlacementHeader, Status>> {
    Some(Ok(PlacementHeader { cluster_id: 7, ..Default::default() }))
}

/// A leader whose member has this id.
fn leads_as(member: u64) -> Option<Result<PlacementHeader, Status>> {
    Some(Ok(PlacementHeader { cluster_id: 7, member, leader: member, ..Default::default() }))
}

fn refuses(leader: &str) -> Option<Result<PlacementHeader, Status>> {
    Some(Ok(PlacementHeader { cluster_id: 7, refused: true, not_leader: leader.to_owned(), ..Default::default() }))
}

fn within(duration: Duration) -> Instant {
    Instant::now() + duration
}

const LONG: Duration = Duration::from_secs(20);
/// For calls that fail. It is just too short for a fourth pause, so the last attempt has time to get the answer that the error names.
const SHORT: Duration = BACKOFF.pause().saturating_mul(1 + 2 + 4 + 8);

/// An address where nobody listens.
fn nowhere() -> String {
    braid_test_clock::ignore_stalls();
    braid_scripts::ports::closed_address().to_string()
}

#[tokio::test]
async fn every_call_reaches_the_leader() {
    let (leader, address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![address]);
    let until = within(LONG);
    assert_eq!(client.register_store(Default::default(), until).await.unwrap().header.unwrap().cluster_id, 7);
    client.store_heartbeat(Default::default(), until).await.unwrap();
    client.proxy_heartbeat(Default::default(), until).await.unwrap();
    client.get_routes(Default::default(), until).await.unwrap();
    client.compact(Default::default(), until).await.unwrap();
    client.await_dropped(Default::default(), until).await.unwrap();
    client.get_status(Default::default(), until).await.unwrap();
    ask_all(&client, until).await;
    assert_eq!(leader.calls(), 35);
}

#[tokio::test]
async fn a_refusal_names_the_leader_and_it_is_remembered() {
    let (leader, leader_address) = Member::start(leads).await;
    let hint = leader_address.clone();
    let (follower, follower_address) = Member::start(move || refuses(&hint)).await;
    // The leader is not among the endpoints.
    let client = PlacementClient::new(vec![follower_address]);
    for _ in 0..3 {
        client.get_status(Default::default(), within(LONG)).await.unwrap();
    }
    assert_eq!((follower.calls(), leader.calls()), (1, 3));
}

#[tokio::test]
async fn members_that_are_dead_or_know_nothing_are_passed_over() {
    let (_, clueless) = Member::start(|| refuses("")).await;
    let (starting, starting_address) = Member::start(|| Some(Err(Status::unavailable("starting")))).await;
    let (leader, address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![nowhere(), clueless, starting_address, address]);
    client.get_status(Default::default(), within(LONG)).await.unwrap();
    assert_eq!((starting.calls(), leader.calls()), (1, 1));
}

#[tokio::test]
async fn an_election_is_waited_for() {
    let asked = AtomicUsize::new(0);
    let script = move || if asked.fetch_add(1, Ordering::Relaxed) < 5 { refuses("") } else { leads() };
    let (member, address) = Member::start(script).await;
    let client = PlacementClient::new(vec![address]);
    client.get_status(Default::default(), within(LONG)).await.unwrap();
    assert_eq!(member.calls(), 6);
}

#[tokio::test]
async fn a_member_that_hangs_is_left_for_another() {
    let (_, hanging) = Member::start(|| None).await;
    let (_, address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![hanging, address]);
    client.get_status(Default::default(), within(Duration::from_secs(5))).await.unwrap();
}

/// The leader is frozen: its machine still accepts calls, and the other members name it until one of them is elected.
#[tokio::test]
async fn a_frozen_leader_is_left_as_soon_as_another_member_leads() {
    let (_, frozen) = Member::start(|| None).await;
    let (asked, hint) = (AtomicUsize::new(0), frozen.clone());
    let script = move || if asked.fetch_add(1, Ordering::Relaxed) < 3 { refuses(&hint) } else { leads() };
    let (_, successor) = Member::start(script).await;
    let client = PlacementClient::new(vec![frozen, successor.clone()]);
    let call = client.get_status(Default::default(), within(LONG));
    // Without the election, the client would give up on the frozen member only after half of `LONG`.
    tokio::time::timeout(LONG / 4, call).await.expect("the election was noticed").unwrap();
    assert_eq!(client.channel().0, successor);
}

#[tokio::test]
async fn an_address_that_is_none_of_placement_is_named_and_passed_over() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let wrong = listener.local_addr().unwrap().to_string();
    let (other, right) = Member::start(leads).await;
    let serving =
        Server::builder().add_service(AdminServer::new(other)).serve_with_incoming(TcpIncoming::from(listener));
    tokio::spawn(async move { serving.await.unwrap() });
    let client = PlacementClient::new(vec![wrong.clone()]);
    let error = client.get_status(Default::default(), within(SHORT)).await.unwrap_err();
    let named = format!("the process at {wrong} is not a placement member: use");
    assert!(matches!(error, ClientError::Unreachable { .. }) && error.to_string().contains(&named), "{error}");
    let client = PlacementClient::new(vec![wrong, right]);
    client.get_status(Default::default(), within(LONG)).await.unwrap();
}

/// A proxy that is told so serves everyone.
#[tokio::test]
async fn only_the_leader_decides_that_placement_does_not_know_users() {
    let (leader, address) = Member::start(leads).await;
    let hint = address.clone();
    let follower = Member::start_old(move || refuses(&hint)).await;
    let stopping = Member::start_old(|| Some(Err(Status::unavailable("stopping")))).await;
    for old in [follower, stopping] {
        let client = PlacementClient::new(vec![old, address.clone()]);
        client.follow_users(Default::default(), within(LONG)).await.unwrap();
    }
    assert_eq!(leader.calls(), 2);
    let client = PlacementClient::new(vec![Member::start_old(leads).await, address]);
    match client.follow_users(Default::default(), within(LONG)).await {
        Err(ClientError::Refused(status)) => assert_eq!(status.code(), Code::Unimplemented),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn at_the_deadline_the_error_says_who_was_asked_and_what_was_wrong() {
    let address = nowhere();
    let client = PlacementClient::new(vec![address.clone()]);
    let error = client.get_status(Default::default(), within(SHORT)).await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with(&format!("no placement leader among {address} responded in time")), "{text}");
    assert!(text.contains("refused"), "{text}");

    let client = PlacementClient::new(vec!["not an address".into()]);
    let error = client.get_status(Default::default(), within(Duration::from_millis(100))).await.unwrap_err();
    assert!(error.to_string().contains("not an address: "), "{error}");
}

#[tokio::test]
async fn what_the_leader_refuses_itself_is_not_repeated() {
    let (member, address) = Member::start(|| Some(Err(Status::permission_denied("no")))).await;
    let client = PlacementClient::new(vec![address]);
    match client.get_status(Default::default(), within(LONG)).await {
        Err(ClientError::Refused(status)) => assert_eq!(status.code(), Code::PermissionDenied),
        other => panic!("{other:?}"),
    }
    assert_eq!(member.calls(), 1);
}

#[tokio::test]
async fn a_split_that_may_have_been_done_is_not_repeated() {
    let (hanging, address) = Member::start(|| None).await;
    let (other, other_address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![address, other_address]);
    match client.region_split(Default::default(), within(Duration::from_millis(300))).await {
        Err(ClientError::Refused(status)) => assert_eq!(status.code(), Code::DeadlineExceeded),
        other => panic!("{other:?}"),
    }
    assert_eq!((hanging.calls(), other.calls()), (1, 0));
}

/// A first copy that arrives last would undo a later setting.
#[tokio::test]
async fn a_setting_that_may_have_been_made_is_not_repeated() {
    let (hanging, address) = Member::start(|| None).await;
    let (other, other_address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![address, other_address]);
    let store = client.store_set(Default::default(), within(2 * DOUBT)).await.map(drop);
    let scheduler = client.scheduler_set(Default::default(), within(2 * DOUBT)).await.map(drop);
    assert!(matches!((store, scheduler), (Err(ClientError::Refused(_)), Err(ClientError::Refused(_)))));
    assert_eq!((hanging.calls(), other.calls()), (2, 0));
}

/// A member's machine is gone, and another cluster uses its address now.
#[tokio::test]
async fn a_leader_of_another_cluster_is_passed_over() {
    let (_, stranger) = Member::start(|| Some(Ok(PlacementHeader { cluster_id: 8, ..Default::default() }))).await;
    let (_, address) = Member::start(leads).await;
    let client = PlacementClient::new(vec![stranger.clone(), address]);
    assert_eq!(client.clusters().await.len(), 2);
    client.set_cluster_id(ClusterId(7));
    for _ in 0..3 {
        let answer = client.register_store(Default::default(), within(LONG)).await.unwrap();
        assert_eq!(answer.header.unwrap().cluster_id, 7);
        client.on_member_failed(&client.channel().0);
    }
    let client = PlacementClient::new(vec![stranger.clone()]);
    client.set_cluster_id(ClusterId(7));
    let error = client.get_status(Default::default(), within(SHORT)).await.unwrap_err();
    assert!(error.to_string().contains(&format!("{stranger} belongs to another cluster, 0000000000000008")), "{error}");
}

/// This happens to a proxy whose endpoints are spelt differently from the members' own addresses.
#[tokio::test]
async fn a_slow_leader_is_not_left_for_itself_under_another_address() {
    let (_, address) = Member::start_slow(|| leads_as(3), DOUBT * 3).await;
    let client = PlacementClient::new(vec![address.replace("127.0.0.1", "localhost")]);
    client.set_members(&[address]);
    client.health(Default::default(), within(DOUBT * 12)).await.unwrap();
}

#[test]
fn a_call_whose_connection_was_lost_may_have_been_done() {
    let mut lost = Status::unavailable("keep-alive timed out");
    lost.set_source(Arc::new(std::io::Error::from(std::io::ErrorKind::TimedOut)));
    let mut refused = Status::unavailable("refused");
    refused.set_source(Arc::new(ConnectError(std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into())));
    let again = |status: &Status| {
        (may_try_again(CallRetryPolicy::IfNotDone, status), may_try_again(CallRetryPolicy::Freely, status))
    };
    assert_eq!(again(&lost), (false, true));
    assert_eq!(again(&refused), (true, true));
    assert_eq!(again(&Status::unavailable("starting")), (true, true), "the member itself said so");
}
