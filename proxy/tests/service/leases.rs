//! Tests leases from the client's side: granting, renewing, listing and revoking them, with etcd's errors.

use std::collections::HashSet;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::key::{lease_key, user_key};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{AttachedKeysResponse, DiskFull, LeaseRange, LeaseStateResponse, Unknown, region_response};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::client::{fails_as, revision};
use crate::cluster::{CLUSTER, Cluster, MEMBER};
use crate::world::{StoreBehaviour, World};

async fn client(cluster: &Cluster) -> LeaseClient<Channel> {
    LeaseClient::new(cluster.channel().await)
}

async fn grant(client: &mut LeaseClient<Channel>, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    Ok(client.lease_grant(LeaseGrantRequest { ttl, id }).await?.into_inner())
}

async fn revoke(client: &mut LeaseClient<Channel>, id: i64) -> Result<LeaseRevokeResponse, Status> {
    Ok(client.lease_revoke(LeaseRevokeRequest { id }).await?.into_inner())
}

async fn time_to_live(client: &mut LeaseClient<Channel>, id: i64, keys: bool) -> LeaseTimeToLiveResponse {
    client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys }).await.expect("served").into_inner()
}

fn unknown() -> Reason {
    Reason::Unknown(Unknown { why: "gone".to_owned(), ..Default::default() })
}

#[tokio::test]
async fn a_grant_says_id_and_seconds_as_granted() {
    let cluster = Cluster::local(&["m"]).await;
    let mut client = client(&cluster).await;
    cluster.world.put("k", "v");
    let mut drawn = HashSet::new();
    for (asked, granted) in [(60, 60), (1, 2), (0, 2), (-7, 2), (9_000_000_000, 9_000_000_000)] {
        let answer = grant(&mut client, 0, asked).await.expect("granted");
        assert_eq!((answer.ttl, answer.error.as_str()), (granted, ""));
        assert!(answer.id > 0 && drawn.insert(answer.id));
        let header = answer.header.expect("a header");
        assert_eq!((header.cluster_id, header.member_id, header.revision), (CLUSTER.0, MEMBER, 2));
        assert_ne!(header.raft_term, 0);
    }
    for id in [7, -7, i64::MIN] {
        assert_eq!(grant(&mut client, id, 5).await.expect("granted").id, id);
    }
    assert_eq!(cluster.world.leases().len(), 8);
    fails_as(grant(&mut client, -7, 5).await, error::LEASE_EXISTS);
    // The TTL is validated first, before any region is asked.
    cluster.world.take_calls();
    fails_as(grant(&mut client, -7, 9_000_000_001).await, error::LEASE_TTL_TOO_LARGE);
    assert_eq!(cluster.world.take_calls(), [""; 0]);
    cluster.world.script(1, StoreBehaviour::Refuse(Reason::DiskFull(DiskFull {})));
    fails_as(grant(&mut client, 9, 5).await, error::NO_SPACE);
    assert_eq!(cluster.world.bound().0, 2, "leases take no revision");
}

#[tokio::test]
async fn only_a_drawn_id_is_granted_again_when_nobody_knows() {
    let cluster = Cluster::local(&[]).await;
    let mut client = client(&cluster).await;
    cluster.world.script(1, StoreBehaviour::DoAndRefuse(unknown()));
    fails_as(grant(&mut client, 7, 5).await, error::TIMEOUT_LEADER_FAIL);
    assert_eq!(cluster.world.take_calls(), ["s1 r1 grant"]);
    assert_eq!(cluster.world.leases(), [(7, 5)]);

    cluster.world.script(1, StoreBehaviour::DoAndRefuse(unknown()));
    cluster.world.script(1, StoreBehaviour::Answer(region_response::Result::Error(error::LEASE_EXISTS.into())));
    let answer = grant(&mut client, 0, 6).await.expect("granted");
    assert_eq!(cluster.world.take_calls(), ["s1 r1 grant"; 3]);
    let sixes: Vec<i64> = cluster.world.leases().iter().filter(|(_, ttl)| *ttl == 6).map(|(id, _)| *id).collect();
    assert!(sixes.len() == 2 && sixes.contains(&answer.id), "{sixes:?}: the first one ends by itself");
}

#[tokio::test]
async fn a_revocation_takes_the_keys_with_it_and_is_asked_for_once() {
    let cluster = Cluster::local(&["m"]).await;
    let mut client = client(&cluster).await;
    let mut kv = cluster.client().await;
    grant(&mut client, 7, 60).await.expect("granted");
    for key in ["a", "z"] {
        let put = PutRequest { key: key.into(), lease: 7, ..Default::default() };
        kv.put_as(put).await.expect("put");
    }
    let answer = revoke(&mut client, 7).await.expect("revoked");
    assert_eq!(revision(&answer.header), 4);
    assert_eq!(kv.range(crate::client::range("a", "zz")).await.expect("served").count, 0);
    fails_as(revoke(&mut client, 7).await, error::LEASE_NOT_FOUND);
    fails_as(revoke(&mut client, 0).await, error::LEASE_NOT_FOUND);

    grant(&mut client, 8, 60).await.expect("granted");
    cluster.world.take_calls();
    cluster.world.script(1, StoreBehaviour::DoAndRefuse(unknown()));
    fails_as(revoke(&mut client, 8).await, error::TIMEOUT_LEADER_FAIL);
    assert_eq!(cluster.world.take_calls(), ["s1 r1 revoke"]);
}

#[tokio::test]
async fn a_put_with_a_lease_that_is_not_there_fails() {
    let cluster = Cluster::local(&[]).await;
    let mut kv = cluster.client().await;
    let put = PutRequest { key: "k".into(), lease: 7, ..Default::default() };
    fails_as(kv.put_as(put.clone()).await, error::LEASE_NOT_FOUND);
    cluster.world.grant(7, 60);
    kv.put_as(put).await.expect("put");
    assert_eq!(kv.get("k").await.expect("served").kvs[0].lease, 7);
}

#[tokio::test]
async fn what_is_left_of_a_lease_is_told() {
    let cluster = Cluster::local(&[]).await;
    let mut client = client(&cluster).await;
    let missing = time_to_live(&mut client, 7, true).await;
    assert_eq!((missing.id, missing.ttl, missing.granted_ttl, missing.keys.len()), (7, -1, 0, 0));
    assert_eq!(revision(&missing.header), 1);
    cluster.world.grant(7, 60);
    for (left_ms, left) in [(60_000, 60), (59_999, 59), (1, 0), (-2_500, -2)] {
        cluster.world.set_left(7, left_ms);
        let response = time_to_live(&mut client, 7, false).await;
        assert_eq!((response.ttl, response.granted_ttl), (left, 60));
    }
}

#[tokio::test]
async fn the_keys_of_a_lease_are_gathered_in_order_from_all_its_regions() {
    let cluster = Cluster::local(&["h", "p"]).await;
    let mut client = client(&cluster).await;
    let mut kv = cluster.client().await;
    grant(&mut client, 7, 60).await.expect("granted");
    grant(&mut client, 8, 60).await.expect("granted");
    let mut put = async |key: String, lease| {
        kv.put_as(PutRequest { key: key.into(), lease, ..Default::default() }).await.expect("put");
    };
    for key in ["z", "a", "q"] {
        put(key.to_owned(), 7).await;
    }
    put("b".to_owned(), 8).await;
    put("a2".to_owned(), 0).await;
    cluster.world.take_calls();
    assert_eq!(time_to_live(&mut client, 7, true).await.keys, ["a", "q", "z"]);
    // The second region was never asked to attach it.
    assert_eq!(cluster.world.take_calls(), ["s1 r1 state", "s1 r1 keys", "s3 r3 keys"]);
    assert_eq!(time_to_live(&mut client, 7, false).await.keys.len(), 0);
    // The range in a record remains valid after its region was split.
    cluster.world.split("q");
    assert_eq!(time_to_live(&mut client, 7, true).await.keys, ["a", "q", "z"]);
}

/// Three regions hold leases: those below a third of all ids are led by store 1, the next by store 2, the last by store 3.
async fn spread() -> Cluster {
    let third = i64::MAX / 3;
    let world = World::cut([lease_key(third), lease_key(2 * third), user_key(b"")]);
    Cluster::start(world, &[1, 2, 3], Default::default(), |_| {}).await
}

/// Grants leases without a chosen id. Returns how many are in each third.
async fn drawn(client: &mut LeaseClient<Channel>, count: usize) -> [usize; 3] {
    let mut thirds = [0; 3];
    for _ in 0..count {
        let id = grant(client, 0, 60).await.expect("granted").id;
        thirds[(id / (i64::MAX / 3)).min(2) as usize] += 1;
    }
    thirds
}

#[tokio::test]
async fn new_leases_are_spread_over_the_regions_that_are_well() {
    let cluster = spread().await;
    let mut client = client(&cluster).await;
    let thirds = drawn(&mut client, 300).await;
    assert!(thirds.iter().all(|count| *count > 50), "{thirds:?}");
    for (trouble, region) in [(World::kill as fn(&World, u64), 1), (World::freeze, 2)] {
        // Earlier requests do not count.
        cluster.world.take_calls();
        trouble(&cluster.world, region);
        let to_region = format!("r{region} grant");
        let asked = || cluster.world.take_calls().iter().any(|call| call.ends_with(&to_region));
        // The first request that meets the problem tries another region, and later ones know.
        while !asked() {
            assert_eq!(drawn(&mut client, 1).await[region as usize - 1], 0);
        }
        cluster.world.take_calls();
        let thirds = drawn(&mut client, 200).await;
        let again = cluster.world.take_calls().iter().filter(|call| call.ends_with(&to_region)).count();
        assert_eq!(again, 0, "nobody waits for it again");
        assert!(thirds.iter().filter(|count| **count > 50).count() == 2, "{thirds:?}");
        cluster.world.revive(region);
        // From time to time, a grant checks whether the region has recovered.
        while drawn(&mut client, 10).await[region as usize - 1] == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A request of a client that waits for longer than it takes to find a region lost.
fn within<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    request
}

#[tokio::test]
async fn what_needs_a_lost_region_says_which() {
    let cluster = spread().await;
    let mut client = client(&cluster).await;
    drawn(&mut client, 10).await;
    let (here, there) = (i64::MAX / 2, 7);
    cluster.world.grant(here, 60);
    cluster.world.grant(there, 60);
    cluster.world.kill(1);
    let begun = Instant::now();
    let [mut lists, mut grants, mut asks, mut revokes] = [(); 4].map(|()| client.clone());
    let (listed, granted, asked, revoked) = tokio::join!(
        lists.lease_leases(within(LeaseLeasesRequest {})),
        grants.lease_grant(within(LeaseGrantRequest { id: 9, ttl: 60 })),
        asks.lease_time_to_live(within(LeaseTimeToLiveRequest { id: there, keys: false })),
        revokes.lease_revoke(within(LeaseRevokeRequest { id: there })),
    );
    for failed in [listed.err(), granted.err(), asked.err(), revoked.err()] {
        let status = failed.expect("a region is lost");
        let region = "region r1 (from the first key to lease 2aaaaaaaaaaaaaaa)";
        assert!(status.code() == Code::FailedPrecondition && status.message().contains(region), "{status:?}");
    }
    assert!(begun.elapsed() > Duration::from_secs(1), "an election is waited for");
    assert_eq!(time_to_live(&mut client, here, true).await.granted_ttl, 60);
    revoke(&mut client, here).await.expect("revoked");
}

#[tokio::test]
async fn all_leases_are_listed_by_what_is_left() {
    let cuts = [lease_key(1_000), lease_key(2_000), user_key(b"m")];
    let cluster = Cluster::start(World::cut(cuts), &[1, 2, 3], Default::default(), |_| {}).await;
    let mut client = client(&cluster).await;
    let mut list = async || {
        let answer = client.lease_leases(LeaseLeasesRequest {}).await.expect("served").into_inner();
        (answer.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), revision(&answer.header))
    };
    assert_eq!(list().await, (vec![], 1));
    for (id, left_ms) in [(5, 30_000), (1_500, 10_000), (-3, -1_000), (2_500, 20_000), (6, 10_000)] {
        cluster.world.grant(id, 60);
        cluster.world.set_left(id, left_ms);
    }
    cluster.world.put("k", "v");
    assert_eq!(list().await, (vec![-3, 6, 1_500, 2_500, 5], 2));
    assert_eq!(cluster.world.take_calls().len(), 6, "each region that holds leases, twice");
}

#[tokio::test]
async fn the_keys_of_a_lease_are_gathered_from_all_pages() {
    let cluster = Cluster::local(&[]).await;
    let state = LeaseStateResponse { granted_ttl: 60, ranges: vec![LeaseRange::default()], ..Default::default() };
    cluster.world.script(1, StoreBehaviour::Answer(region_response::Result::LeaseState(state)));
    for (count, key, more) in [(1, b"a", true), (2, b"b", false)] {
        let page = AttachedKeysResponse { keys: vec![user_key(key)], count, more, ..Default::default() };
        cluster.world.script(1, StoreBehaviour::Answer(region_response::Result::AttachedKeys(page)));
    }
    assert_eq!(time_to_live(&mut client(&cluster).await, 7, true).await.keys, ["a", "b"]);
}

#[tokio::test]
async fn a_region_with_several_ranges_of_a_lease_is_asked_once() {
    let cluster = Cluster::local(&[]).await;
    let range = |start: &[u8], end: &[u8]| LeaseRange { start: user_key(start), end: user_key(end) };
    let ranges = vec![range(b"a", b"b"), range(b"c", b"d")];
    let state = LeaseStateResponse { granted_ttl: 60, ranges, ..Default::default() };
    cluster.world.script(1, StoreBehaviour::Answer(region_response::Result::LeaseState(state)));
    let page = AttachedKeysResponse { keys: vec![user_key(b"a"), user_key(b"c")], count: 2, ..Default::default() };
    cluster.world.script(1, StoreBehaviour::Answer(region_response::Result::AttachedKeys(page)));
    assert_eq!(time_to_live(&mut client(&cluster).await, 7, true).await.keys, ["a", "c"]);
    assert_eq!(cluster.world.take_calls().iter().filter(|call| call.ends_with("keys")).count(), 1);
}
