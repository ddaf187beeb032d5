//! The services over gRPC.

use braid_control::pb::FollowUsersRequest;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::users_client::UsersClient;
use braid_proto::pb::NumberRequest;
use braid_proto::pb::placement_client::PlacementClient;
use braid_proto::pb::sequencer_client::SequencerClient;
use futures::{StreamExt as _, stream};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_numbering_requests_is_answered_in_order() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("bound");
    let router = tonic::transport::Server::builder().add_routes(leader.add_to(Routes::default()));
    let server = tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));

    let request = |seq| NumberRequest {
        client_id: 1,
        incarnation: 1,
        seq,
        count: 2,
        cluster_id: CLUSTER.0,
        ..Default::default()
    };
    let mut client = SequencerClient::connect(format!("http://{addr}")).await.expect("connected");
    let answers = client.number(stream::iter((1..=100).map(request))).await.expect("a stream").into_inner();
    let answers: Vec<(u64, i64)> =
        answers.map(|answer| answer.map(|a| (a.seq, a.base)).expect("an answer")).collect().await;
    assert_eq!(answers, (1..=100).map(|seq| (seq, 2 * seq as i64 - 1)).collect::<Vec<_>>());

    let mut client = AdminClient::connect(format!("http://{addr}")).await.expect("connected");
    let status = client.status(StatusRequest {}).await.expect("answered").into_inner();
    assert_eq!((status.revision, status.sequencer_epoch, status.leader_member), (201, 1, 1));
    assert_eq!(status.waiting_for, "0 of 3 stores have joined");
    server.abort();
    group.stop_all().await;
}

/// The runtime has a single thread, so nothing would be answered if any task waited for the leader's memory.
#[tokio::test]
async fn numbers_commits_and_permissions_do_not_wait_for_planning() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let term = eventually("a lease", async || leader.context.leader_term()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let router = tonic::transport::Server::builder().add_routes(leader.add_to(Routes::default()));
    let server = tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));

    let (context, (holds, is_held)) = (Arc::clone(&leader.context), oneshot::channel());
    let (release, released) = std::sync::mpsc::channel::<()>();
    let planner = tokio::task::spawn_blocking(move || {
        let _memory = context.leader_cache(term);
        context.replica.read(|_| {
            holds.send(()).expect("the test waits");
            released.recv_timeout(LIMIT)
        })
    });
    is_held.await.expect("both locks are held");
    let mut placement = PlacementClient::connect(url.clone()).await.expect("connected");
    let routes = tokio::spawn(async move { placement.get_routes(RouteRequest::default()).await });

    leader.context.allocate(term, 1).await.expect("committed");
    let mut users = UsersClient::connect(url.clone()).await.expect("connected");
    users.follow_users(FollowUsersRequest::default()).await.expect("answered");
    let mut sequencer = SequencerClient::connect(url).await.expect("connected");
    let request =
        NumberRequest { client_id: 1, incarnation: 1, seq: 1, count: 2, cluster_id: CLUSTER.0, ..Default::default() };
    let mut answers = sequencer.number(stream::iter([request])).await.expect("a stream").into_inner();
    assert_eq!(answers.next().await.expect("an answer").expect("no error").base, 1);
    assert!(!routes.is_finished());

    release.send(()).expect("the locks were held all the time");
    planner.await.expect("no panic").expect("released");
    routes.await.expect("no panic").expect("answered");
    server.abort();
    group.stop_all().await;
}
