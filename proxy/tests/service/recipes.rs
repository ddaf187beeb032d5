//! Tests the lock and election services: the order of owners, what is left behind, and etcd's errors.

use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, AlarmType, WatchCreateRequest, WatchRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::etcd::v3electionpb::election_client::ElectionClient;
use braid_proto::etcd::v3electionpb::*;
use braid_proto::etcd::v3lockpb::lock_client::LockClient;
use braid_proto::etcd::v3lockpb::*;
use braid_proto::pb::RaisedAlarm;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::client::{fails, fails_as, keys, range, revision};
use crate::cluster::Cluster;
use crate::world::StoreBehaviour;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Asks for a lock, on a connection of its own.
async fn locking(cluster: &Cluster, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let mut client = LockClient::new(cluster.channel().await);
    tokio::spawn(async move { Ok(client.lock(LockRequest { name: "l".into(), lease }).await?.into_inner()) })
}

async fn campaigning(
    cluster: &Cluster,
    lease: i64,
    value: &'static str,
) -> JoinHandle<Result<CampaignResponse, Status>> {
    let mut client = ElectionClient::new(cluster.channel().await);
    let request = CampaignRequest { name: "e".into(), lease, value: value.into() };
    tokio::spawn(async move { Ok(client.campaign(request).await?.into_inner()) })
}

async fn done<T>(work: JoinHandle<T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, work).await.expect("in time").expect("no panic")
}

/// Waits until the keys of a prefix are these.
async fn settled(cluster: &Cluster, prefix: &str, end: &str, expected: &str) {
    let mut client = cluster.client().await;
    let mut happened = cluster.world.happened();
    let all = async {
        loop {
            happened.borrow_and_update();
            if keys(&client.range(range(prefix, end)).await.expect("served")) == expected {
                return;
            }
            happened.changed().await.expect("the world stands");
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, all).await.unwrap_or_else(|_| panic!("never {expected:?}"));
}

async fn leased(leases: &[i64]) -> Cluster {
    let cluster = Cluster::watched(&["m"]).await;
    leases.iter().for_each(|id| cluster.world.grant(*id, 60));
    cluster
}

/// Requests a watch, and runs `write` while the watch's bound is under way. The watch must start before the write.
async fn while_a_watch_starts<T>(cluster: &Cluster, write: impl Future<Output = Result<T, Status>>) -> T {
    let create = WatchCreateRequest { key: "a".into(), range_end: "z".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watches = WatchClient::new(cluster.channel().await);
    let (before, mut asked) = (cluster.world.bound().0, cluster.placement.bounds_asked.subscribe());
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut responses = watches.watch(requests).await.expect("a stream").into_inner();
    asked.changed().await.expect("the sequencer runs");
    let written = write.await.expect("written");
    let created = responses.message().await.expect("no error").expect("a response");
    assert!(cluster.world.bound().0 > before, "nothing was written");
    assert!(created.created && revision(&created.header) <= before, "{created:?} after @{before}");
    written
}

#[tokio::test]
async fn a_watch_starts_before_the_lock_or_election_call_that_follows_its_request() {
    let cluster = leased(&[0x1a]).await;
    let (mut locks, mut elections) =
        (LockClient::new(cluster.channel().await), ElectionClient::new(cluster.channel().await));
    *cluster.placement.bound_delay.lock() = Duration::from_millis(80);
    let owned = while_a_watch_starts(&cluster, locks.lock(LockRequest { name: "l".into(), lease: 0x1a })).await;
    while_a_watch_starts(&cluster, locks.unlock(UnlockRequest { key: owned.into_inner().key })).await;
    let campaign = CampaignRequest { name: "e".into(), lease: 0x1a, value: "first".into() };
    let leader = while_a_watch_starts(&cluster, elections.campaign(campaign)).await.into_inner().leader;
    let proclaim = ProclaimRequest { leader: leader.clone(), value: "second".into() };
    while_a_watch_starts(&cluster, elections.proclaim(proclaim)).await;
    while_a_watch_starts(&cluster, elections.resign(ResignRequest { leader })).await;
}

#[tokio::test]
async fn alarms_forbid_what_they_forbid_elsewhere() {
    let cluster = leased(&[0x1a]).await;
    let owned = done(locking(&cluster, 0x1a).await).await.expect("free");
    cluster.placement.word.lock().alarms = vec![RaisedAlarm { member_id: 7, kind: AlarmType::Corrupt.into() }];
    // The proxy hears of it before it answers.
    MaintenanceClient::new(cluster.channel().await).alarm(AlarmRequest::default()).await.expect("served");
    for lease in [0, 0x1a] {
        fails_as(done(locking(&cluster, lease).await).await, error::CORRUPT);
        fails_as(done(campaigning(&cluster, lease, "v").await).await, error::CORRUPT);
    }
    let mut client = LockClient::new(cluster.channel().await);
    fails_as(client.unlock(UnlockRequest { key: owned.key }).await, error::CORRUPT);
}

#[tokio::test]
async fn a_lock_goes_from_one_to_the_next() {
    let cluster = leased(&[0x1a, -255, 0x3c]).await;
    let first = done(locking(&cluster, 0x1a).await).await.expect("free");
    assert_eq!((&first.key[..], revision(&first.header)), (&b"l/1a"[..], 2));
    // The owner can lock again.
    assert_eq!(done(locking(&cluster, 0x1a).await).await.expect("its own").key, "l/1a");
    let second = locking(&cluster, -255).await;
    settled(&cluster, "l/", "l0", "l/-ff l/1a").await;
    let third = locking(&cluster, 0x3c).await;
    settled(&cluster, "l/", "l0", "l/-ff l/1a l/3c").await;
    assert!(!second.is_finished() && !third.is_finished());
    let mut client = LockClient::new(cluster.channel().await);
    let unlocked = client.unlock(UnlockRequest { key: first.key.clone() }).await.expect("unlocked").into_inner();
    assert_eq!(revision(&unlocked.header), 6);
    let second = done(second).await.expect("its turn");
    assert_eq!((&second.key[..], revision(&second.header)), (&b"l/-ff"[..], 6));
    assert!(!third.is_finished());
    // The lease of the owner ends.
    cluster.world.expire(-255);
    assert_eq!(done(third).await.expect("its turn").key, "l/3c");
    // Unlocking a missing lock is no error; a request without a key is.
    client.unlock(UnlockRequest { key: first.key }).await.expect("nothing to do");
    fails_as(client.unlock(UnlockRequest { key: "".into() }).await, error::EMPTY_KEY);
}

#[tokio::test]
async fn a_lock_without_a_lease_gets_one_of_a_minute() {
    let cluster = leased(&[]).await;
    let lock = done(locking(&cluster, 0).await).await.expect("free");
    let [(id, ttl)] = cluster.world.leases()[..] else { panic!("one lease") };
    assert_eq!((lock.key, ttl), (format!("l/{id:x}").into(), 60));
    fails_as(done(locking(&cluster, 77).await).await, error::LEASE_NOT_FOUND);
}

#[tokio::test]
async fn who_gives_up_waiting_leaves_no_key_behind() {
    let cluster = leased(&[1, 2, 3]).await;
    let first = done(locking(&cluster, 1).await).await.expect("free");
    let second = locking(&cluster, 2).await;
    settled(&cluster, "l/", "l0", "l/1 l/2").await;
    let third = locking(&cluster, 3).await;
    settled(&cluster, "l/", "l0", "l/1 l/2 l/3").await;
    second.abort();
    settled(&cluster, "l/", "l0", "l/1 l/3").await;
    assert!(!third.is_finished(), "it waits for the first now");
    let mut client = LockClient::new(cluster.channel().await);
    client.unlock(UnlockRequest { key: first.key }).await.expect("unlocked");
    assert_eq!(done(third).await.expect("its turn").key, "l/3");
}

#[tokio::test]
async fn who_gives_up_while_its_key_is_being_put_does_not_keep_the_lock() {
    let cluster = leased(&[1, 2, 3]).await;
    let mut client = LockClient::new(cluster.channel().await);
    let first = done(locking(&cluster, 1).await).await.expect("free");
    client.unlock(UnlockRequest { key: first.key }).await.expect("unlocked");
    let (release, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let before = cluster.world.reached_so_far();
    let given_up = locking(&cluster, 2).await;
    cluster.world.reached(before, 1).await;
    given_up.abort();
    while cluster.proxy.in_flight() > 1 {
        tokio::task::yield_now().await;
    }
    assert_eq!(cluster.proxy.in_flight(), 1, "the put goes on");
    let before = cluster.world.reached_so_far();
    release.send(()).expect("somebody has to hear that the key was put");
    cluster.world.reached(before, 1).await;
    settled(&cluster, "l/", "l0", "").await;
    assert_eq!(done(locking(&cluster, 3).await).await.expect("free").key, "l/3");
}

#[tokio::test]
async fn who_loses_its_lease_while_it_waits_is_told() {
    let cluster = leased(&[1, 2]).await;
    done(locking(&cluster, 1).await).await.expect("free");
    done(campaigning(&cluster, 1, "one").await).await.expect("alone");
    let (lock, campaign) = (locking(&cluster, 2).await, campaigning(&cluster, 2, "two").await);
    settled(&cluster, "l/", "l0", "l/1 l/2").await;
    settled(&cluster, "e/", "e0", "e/1 e/2").await;
    cluster.world.expire(2);
    cluster.world.expire(1);
    fails(done(lock).await, Code::Unknown, "mutex: session is expired");
    fails(done(campaign).await, Code::Unknown, "election: session is expired");
}

/// Waits until `key` has been put this many times since it was created.
async fn put_times(cluster: &Cluster, key: &str, times: i64) {
    let mut client = cluster.client().await;
    let mut happened = cluster.world.happened();
    let all = async {
        loop {
            happened.borrow_and_update();
            let answer = client.get(key).await.expect("served");
            if answer.kvs.first().is_some_and(|kv| kv.version == times) {
                return;
            }
            happened.changed().await.expect("the world stands");
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, all).await.unwrap_or_else(|_| panic!("{key} is not put {times} times"));
}

/// The client has stopped waiting at one server, and has got the lock through another one before the first one noticed.
#[tokio::test]
async fn a_call_that_was_given_up_takes_nothing_from_the_one_after_it() {
    let cluster = leased(&[1, 2, 3]).await;
    let lock = done(locking(&cluster, 1).await).await.expect("free").key;
    let leader = done(campaigning(&cluster, 1, "one").await).await.expect("alone").leader;
    let given_up = (locking(&cluster, 2).await, campaigning(&cluster, 2, "two").await);
    settled(&cluster, "l/", "l0", "l/1 l/2").await;
    settled(&cluster, "e/", "e0", "e/1 e/2").await;
    let again = (locking(&cluster, 2).await, campaigning(&cluster, 2, "two").await);
    put_times(&cluster, "l/2", 2).await;
    put_times(&cluster, "e/2", 2).await;
    given_up.0.abort();
    given_up.1.abort();
    let others = (locking(&cluster, 3).await, campaigning(&cluster, 3, "three").await);
    settled(&cluster, "l/", "l0", "l/1 l/2 l/3").await;
    settled(&cluster, "e/", "e0", "e/1 e/2 e/3").await;
    LockClient::new(cluster.channel().await).unlock(UnlockRequest { key: lock }).await.expect("unlocked");
    ElectionClient::new(cluster.channel().await).resign(ResignRequest { leader }).await.expect("resigned");
    assert_eq!(done(again.0).await.expect("its turn").key, "l/2");
    assert_eq!(done(again.1).await.expect("its turn").leader.expect("a leader").key, "e/2");
    assert!(!others.0.is_finished() && !others.1.is_finished());
}

/// Two calls with the same lease wait. The first one gets the lock, while the second one could still be cancelled.
#[tokio::test]
async fn a_call_that_has_the_lock_makes_the_key_its_own() {
    let cluster = leased(&[1, 2]).await;
    let first = done(locking(&cluster, 1).await).await.expect("free");
    let (one, other) = (locking(&cluster, 2).await, locking(&cluster, 2).await);
    put_times(&cluster, "l/2", 2).await;
    LockClient::new(cluster.channel().await).unlock(UnlockRequest { key: first.key }).await.expect("unlocked");
    done(one).await.expect("its turn");
    done(other).await.expect("its turn");
    let answer = cluster.client().await.get("l/2").await.expect("served");
    assert!(answer.kvs[0].version > 2, "{answer:?}");
}

#[tokio::test]
async fn stopping_the_proxy_ends_waiting() {
    let cluster = leased(&[1, 2]).await;
    done(locking(&cluster, 1).await).await.expect("free");
    let second = locking(&cluster, 2).await;
    settled(&cluster, "l/", "l0", "l/1 l/2").await;
    cluster.proxy.stop();
    fails_as(done(second).await, error::STOPPED);
}

#[tokio::test]
async fn an_election_has_one_leader_and_then_the_next() {
    let cluster = leased(&[0xa, 0xb]).await;
    let mut client = ElectionClient::new(cluster.channel().await);
    let name = || LeaderRequest { name: "e".into() };
    fails(client.leader(name()).await, Code::Unknown, "election: no leader");
    let first = done(campaigning(&cluster, 0xa, "one").await).await.expect("alone");
    let key = first.leader.clone().expect("a leader");
    assert_eq!(key, LeaderKey { name: "e".into(), key: "e/a".into(), rev: 2, lease: 0xa });
    assert_eq!(revision(&first.header), 2);
    let second = campaigning(&cluster, 0xb, "two").await;
    settled(&cluster, "e/", "e0", "e/a e/b").await;
    let leader = client.leader(name()).await.expect("served").into_inner();
    assert_eq!((leader.kv.expect("a key").value, revision(&leader.header)), ("one".into(), 3));

    let proclaim = |leader: Option<LeaderKey>| ProclaimRequest { leader, value: "uno".into() };
    let answer = client.proclaim(proclaim(Some(key.clone()))).await.expect("it leads").into_inner();
    assert_eq!(revision(&answer.header), 4);
    let leader = client.leader(name()).await.expect("served").into_inner().kv.expect("a key");
    assert_eq!((&leader.value[..], leader.create_revision, leader.lease), (&b"uno"[..], 2, 0xa));
    let missing = "\"leader\" field must be provided";
    fails(client.proclaim(proclaim(None)).await, Code::Unknown, missing);
    fails(client.resign(ResignRequest { leader: None }).await, Code::Unknown, missing);
    let stale = LeaderKey { rev: 1, ..key.clone() };
    fails(client.proclaim(proclaim(Some(stale.clone()))).await, Code::Unknown, "election: not leader");
    client.resign(ResignRequest { leader: Some(stale) }).await.expect("nothing to do");
    assert!(!second.is_finished());

    // A candidate that campaigns again keeps its place and says its new value.
    let again = done(campaigning(&cluster, 0xa, "eins").await).await.expect("it leads");
    assert_eq!(again.leader.expect("a leader").rev, 2);
    assert_eq!(client.leader(name()).await.expect("served").into_inner().kv.expect("a key").value, "eins");

    let resigned = client.resign(ResignRequest { leader: Some(key) }).await.expect("resigned").into_inner();
    assert_eq!(revision(&resigned.header), 6);
    let second = done(second).await.expect("its turn").leader.expect("a leader");
    assert_eq!((&second.key[..], second.rev), (&b"e/b"[..], 3));
}

#[tokio::test]
async fn a_candidate_that_goes_away_resigns() {
    let cluster = leased(&[0xa, 0xb]).await;
    done(campaigning(&cluster, 0xa, "one").await).await.expect("alone");
    let second = campaigning(&cluster, 0xb, "two").await;
    settled(&cluster, "e/", "e0", "e/a e/b").await;
    second.abort();
    settled(&cluster, "e/", "e0", "e/a").await;
}

async fn observed(leaders: &mut Streaming<LeaderResponse>) -> (String, String) {
    let next = tokio::time::timeout(WAIT_TIMEOUT, leaders.message()).await.expect("in time");
    let response = next.expect("no error").expect("a leader");
    let KeyValue { key, value, mod_revision, .. } = response.kv.expect("a key");
    assert!(revision(&response.header) >= mod_revision);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&key), text(&value))
}

#[tokio::test]
async fn observers_hear_every_leader_and_value() {
    let cluster = leased(&[0xa, 0xb, 0xc]).await;
    let mut client = ElectionClient::<Channel>::new(cluster.channel().await);
    let request = LeaderRequest { name: "e".into() };
    let mut leaders = client.observe(request.clone()).await.expect("a stream").into_inner();
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let first = done(campaigning(&cluster, 0xa, "one").await).await.expect("alone").leader;
    assert_eq!(observed(&mut leaders).await, pair("e/a", "one"));
    for value in ["two", "three"] {
        let proclaim = ProclaimRequest { leader: first.clone(), value: value.into() };
        client.proclaim(proclaim).await.expect("it leads");
        assert_eq!(observed(&mut leaders).await, pair("e/a", value));
    }
    let next = campaigning(&cluster, 0xb, "four").await;
    settled(&cluster, "e/", "e0", "e/a e/b").await;
    client.resign(ResignRequest { leader: first }).await.expect("resigned");
    let second = done(next).await.expect("its turn").leader;
    assert_eq!(observed(&mut leaders).await, pair("e/b", "four"));
    // There is no leader for a while.
    client.resign(ResignRequest { leader: second }).await.expect("resigned");
    let mut late = client.observe(request).await.expect("a stream").into_inner();
    done(campaigning(&cluster, 0xc, "five").await).await.expect("alone");
    assert_eq!(observed(&mut leaders).await, pair("e/c", "five"));
    assert_eq!(observed(&mut late).await, pair("e/c", "five"));
    drop((leaders, late));
    cluster.proxy.stop();
}
