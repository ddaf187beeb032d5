//! Tests keep-alive streams from the client's side: what is answered, what an unresponsive region delays, and what ends a stream.

use std::collections::HashMap;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::key::lease_key;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{EtcdError, NotLeader, Unknown, region_response};
use braid_proxy::lease::keep_alive::queues::{ALONE_MAX, TOGETHER_MAX};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::client::fails_as;
use crate::cluster::{CLUSTER, Cluster, MEMBER};
use crate::world::{StoreBehaviour, World};

/// Each thousand of leases has its own region: those below 1,000 are led by store 1, the next by store 2, all others by store 3.
async fn spread(configure: impl FnOnce(&mut braid_proxy::ProxyConfig)) -> Cluster {
    let world = World::cut([lease_key(1_000), lease_key(2_000)]);
    Cluster::start(world, &[1, 2, 3], HashMap::new(), configure).await
}

/// Holds the next requests of store 1 until the returned senders are used.
fn hold(cluster: &Cluster, count: usize) -> Vec<oneshot::Sender<()>> {
    let held = (0..count).map(|_| {
        let (release, held) = oneshot::channel();
        cluster.world.script(1, StoreBehaviour::Hold(held));
        release
    });
    held.collect()
}

fn release(held: Vec<oneshot::Sender<()>>) {
    held.into_iter().for_each(|held| held.send(()).expect("still waited for"));
}

/// A stream of keep-alives.
struct KeepAlive {
    requests: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    async fn open(cluster: &Cluster) -> Self {
        Self::open_as(cluster, false).await
    }

    async fn open_as(cluster: &Cluster, require_leader: bool) -> Self {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
        if require_leader {
            request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
        }
        let mut client = LeaseClient::new(cluster.channel().await);
        let responses = client.lease_keep_alive(request).await.expect("a stream").into_inner();
        Self { requests, answers: responses }
    }

    fn ask(&self, id: i64) {
        self.requests.send(LeaseKeepAliveRequest { id }).expect("the stream stands");
    }

    async fn answer(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        tokio::time::timeout(Duration::from_secs(20), self.answers.message()).await.expect("in time")
    }

    async fn kept(&mut self) -> (i64, i64) {
        let response = self.answer().await.expect("no error").expect("an answer");
        (response.id, response.ttl)
    }

    /// The next `count` answers, sorted.
    async fn all_kept(&mut self, count: usize) -> Vec<(i64, i64)> {
        let mut kept = Vec::with_capacity(count);
        while kept.len() < count {
            kept.push(self.kept().await);
        }
        kept.sort_unstable();
        kept
    }
}

#[tokio::test]
async fn leases_are_renewed_and_one_that_is_not_there_is_no_error() {
    let cluster = Cluster::local(&[]).await;
    cluster.world.grant(1, 10);
    cluster.world.grant(3, 30);
    let mut stream = KeepAlive::open(&cluster).await;
    assert_eq!(cluster.proxy.in_flight(), 1, "the stream itself");
    [1, 2, 3].iter().for_each(|id| stream.ask(*id));
    assert_eq!(stream.all_kept(3).await, [(1, 10), (2, 0), (3, 30)]);
    stream.ask(0);
    assert_eq!(stream.kept().await, (0, 0));
    cluster.world.put("k", "v");
    stream.ask(1);
    let response = stream.answer().await.expect("no error").expect("an answer");
    let header = response.header.expect("a header");
    assert_eq!((header.cluster_id, header.member_id, header.revision), (CLUSTER.0, MEMBER, 2));
    // The client ends its requests: those that it has sent are answered, and then the stream ends.
    stream.ask(3);
    drop(stream.requests);
    assert_eq!(stream.answers.message().await.expect("no error").expect("an answer").ttl, 30);
    assert!(stream.answers.message().await.expect("a good end").is_none());
}

#[tokio::test]
async fn a_region_holds_up_only_its_own_leases() {
    let cluster = spread(|_| {}).await;
    [1, 1_001, 2_001].iter().for_each(|id| cluster.world.grant(*id, 10));
    let mut stream = KeepAlive::open(&cluster).await;
    stream.ask(1);
    assert_eq!(stream.kept().await, (1, 10));
    let held = hold(&cluster, 1);
    let before = cluster.world.reached_so_far();
    stream.ask(1);
    cluster.world.reached(before, 1).await;
    for _ in 0..100 {
        stream.ask(1_001);
        stream.ask(2_001);
        assert_eq!(stream.all_kept(2).await, [(1_001, 10), (2_001, 10)]);
    }
    release(held);
    assert_eq!(stream.kept().await, (1, 10));
}

#[tokio::test]
async fn what_a_client_repeats_builds_no_queue_and_is_answered() {
    let cluster = spread(|_| {}).await;
    cluster.world.grant(1, 10);
    let mut stream = KeepAlive::open(&cluster).await;
    stream.ask(1);
    assert_eq!(stream.kept().await, (1, 10));
    cluster.world.take_calls();
    let held = hold(&cluster, 1);
    let before = cluster.world.reached_so_far();
    stream.ask(1);
    cluster.world.reached(before, 1).await;
    (0..20).for_each(|_| stream.ask(1));
    // A later request is answered, so all of these have been read.
    stream.ask(1_001);
    assert_eq!(stream.kept().await, (1_001, 0));
    release(held);
    assert_eq!(stream.all_kept(21).await, [(1, 10); 21]);
    assert_eq!(
        cluster.world.take_calls(),
        ["s1 r1 keep", "s2 r2 keep", "s1 r1 keep"],
        "one more question for all the rest"
    );
}

#[tokio::test]
async fn a_lost_region_ends_no_lease_of_others() {
    let cluster = spread(|config| config.request_timeout = Duration::from_millis(300)).await;
    let leases = || (1..=500).chain(1_001..=1_500).chain(2_001..=2_500);
    leases().for_each(|id| cluster.world.grant(id, 10));
    let mut stream = KeepAlive::open_as(&cluster, true).await;
    leases().for_each(|id| stream.ask(id));
    assert_eq!(stream.all_kept(1_500).await, leases().map(|id| (id, 10)).collect::<Vec<_>>());
    cluster.world.kill(1);
    cluster.world.take_calls();
    let begun = Instant::now();
    let well: Vec<_> = leases().filter(|id| *id > 1_000).map(|id| (id, 10)).collect();
    for _ in 0..5 {
        // Takes longer in total than a request may. Go's client repeats unanswered requests in this way.
        leases().for_each(|id| stream.ask(id));
        assert_eq!(stream.all_kept(1_000).await, well);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.proxy.in_flight(), 1, "a lost region takes no places");
    let lost = cluster.world.take_calls().iter().filter(|call| call.ends_with("r1 keep")).count();
    let most = 20 + begun.elapsed().as_millis() as usize / 20;
    assert!(lost < most, "{lost} questions: one at a time, with growing pauses");
    cluster.world.revive(1);
    stream.ask(1);
    let mut kept = stream.kept().await;
    while kept.0 != 1 {
        // Responses to earlier repetitions.
        kept = stream.kept().await;
    }
    assert_eq!(kept, (1, 10));
}

#[tokio::test]
async fn thousands_of_requests_at_once_are_read_at_once() {
    let cluster = spread(|_| {}).await;
    let mut stream = KeepAlive::open(&cluster).await;
    let held = hold(&cluster, 1);
    let before = cluster.world.reached_so_far();
    stream.ask(1);
    cluster.world.reached(before, 1).await;
    let ids = || (1_001..2_000).chain(2_001..52_001);
    ids().for_each(|id| stream.ask(id));
    let all: Vec<_> = ids().map(|id| (id, 0)).collect();
    assert_eq!(stream.all_kept(all.len()).await, all);
    release(held);
    assert_eq!(stream.kept().await, (1, 0));
}

#[tokio::test]
async fn what_a_store_leaves_open_is_asked_for_alone() {
    let cluster = spread(|_| {}).await;
    let count = TOGETHER_MAX as i64 / 2;
    (1..=count).for_each(|id| cluster.world.grant(id, 10));
    cluster.world.keep_alone(2..=count);
    let mut stream = KeepAlive::open(&cluster).await;
    (1..=count).for_each(|id| stream.ask(id));
    assert_eq!(stream.all_kept(count as usize).await, (1..=count).map(|id| (id, 10)).collect::<Vec<_>>());
    // Leases that are about to end do not delay others.
    let before = cluster.world.reached_so_far();
    let first = hold(&cluster, 1);
    stream.ask(1);
    cluster.world.reached(before, 1).await;
    let ending = ALONE_MAX / 2;
    (2..2 + ending as i64).for_each(|id| stream.ask(id));
    stream.ask(1_001);
    assert_eq!(stream.kept().await, (1_001, 0), "all is read");
    let (together, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let alone = hold(&cluster, ending);
    release(first);
    assert_eq!(stream.kept().await, (1, 10));
    together.send(()).expect("still waited for");
    cluster.world.reached(before, 3 + ending).await;
    stream.ask(1);
    stream.ask(count);
    assert_eq!(stream.all_kept(2).await, [(1, 10), (count, 10)]);
    release(alone);
    assert_eq!(stream.all_kept(ending).await.len(), ending);
}

#[tokio::test]
async fn a_busy_proxy_goes_on_renewing() {
    let cluster = Cluster::with_room_for(1, World::cut([lease_key(1_000), lease_key(2_000)])).await;
    // A write waits for the first heartbeat. Before that, the proxy rejects calls with "no leader".
    cluster.client().await.put("k", "0").await.expect("served");
    let leases = [1, 1_001, 2_001];
    leases.iter().for_each(|id| cluster.world.grant(*id, 10));
    let mut stream = KeepAlive::open(&cluster).await;
    cluster.world.script(3, StoreBehaviour::Hang);
    let before = cluster.world.reached_so_far();
    let mut client = cluster.client().await;
    let _hanging = tokio::spawn(async move { client.get("k").await });
    cluster.world.reached(before, 1).await;
    fails_as(cluster.client().await.get("k").await, error::TOO_MANY_REQUESTS);
    leases.iter().for_each(|id| stream.ask(*id));
    assert_eq!(stream.all_kept(3).await, [(1, 10), (1_001, 10), (2_001, 10)]);
}

#[tokio::test]
async fn keep_alives_follow_their_region() {
    let cluster = Cluster::local(&[]).await;
    cluster.world.grant(1, 10);
    cluster.world.grant(i64::MAX, 20);
    let mut stream = KeepAlive::open(&cluster).await;
    cluster.world.lead(1, 3);
    stream.ask(1);
    assert_eq!(stream.kept().await, (1, 10));
    // Renewing twice does no harm, so an unknown outcome is not the end.
    let unknown = Reason::Unknown(Unknown { why: "gone".to_owned(), ..Default::default() });
    cluster.world.script(3, StoreBehaviour::DoAndRefuse(unknown));
    cluster.world.script(1, StoreBehaviour::Refuse(Reason::NotLeader(NotLeader { leader: None })));
    stream.ask(1);
    assert_eq!(stream.kept().await, (1, 10));
    assert!(cluster.world.take_calls().len() > 2);
    // Two leases that were queried together are in different regions by now.
    cluster.world.split_at(&lease_key(1_000));
    stream.ask(1);
    stream.ask(i64::MAX);
    assert_eq!(stream.all_kept(2).await, [(1, 10), (i64::MAX, 20)]);
}

#[tokio::test]
async fn a_stream_without_a_living_lease_ends_with_the_error() {
    let cluster = spread(|config| config.request_timeout = Duration::from_millis(200)).await;
    cluster.world.grant(1, 10);
    let mut stream = KeepAlive::open(&cluster).await;
    cluster.world.script(1, StoreBehaviour::Hang);
    stream.ask(1);
    fails_as(stream.answer().await, error::TIMEOUT);

    let failure = || {
        let message = error::LEADER_CHANGED.message.to_owned();
        StoreBehaviour::Answer(region_response::Result::Error(EtcdError {
            code: Code::Unavailable as i32,
            message,
            ..Default::default()
        }))
    };
    let mut stream = KeepAlive::open(&cluster).await;
    cluster.world.script(1, failure());
    stream.ask(1);
    fails_as(stream.answer().await, error::LEADER_CHANGED);

    // While another lease is alive, the error waits until the client ends its requests.
    cluster.world.grant(1_001, 10);
    let mut stream = KeepAlive::open(&cluster).await;
    cluster.world.script(1, failure());
    stream.ask(1_001);
    assert_eq!(stream.kept().await, (1_001, 10));
    stream.ask(1);
    drop(stream.requests);
    fails_as(stream.answers.message().await, error::LEADER_CHANGED);
}

#[tokio::test]
async fn stopping_the_proxy_answers_keep_alives_in_flight_and_ends_their_stream() {
    let mut cluster = Cluster::local(&[]).await;
    let mut stream = KeepAlive::open(&cluster).await;
    stream.ask(1);
    assert_eq!(stream.kept().await, (1, 0));
    stream.ask(2);
    cluster.proxy.stop();
    assert_eq!(stream.kept().await, (2, 0));
    fails_as(stream.answer().await, error::STOPPED);
    (&mut cluster.serving).await.expect("serving ends");
}
