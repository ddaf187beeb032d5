//! Reads at every replica. Serializable ones cover what their clients know of, in busy and in quiet regions. Others cover everything that
//! was acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::pb::{ReadRequest, Refusal, RegionEpoch, region_request, region_response};
use tokio::time::Instant;

use crate::peers::cluster::{Cluster, DEADLINE, EPOCH, POLL_INTERVAL, text};

/// The epoch of both regions after the split.
const HALVES: RegionEpoch = RegionEpoch { version: 2, ..EPOCH };

/// Two regions on stores 1 to 3: 1 holds the keys below "m", 2 the others.
async fn two_regions() -> Arc<Cluster> {
    let cluster = Cluster::start().await;
    cluster.tell(&cluster.split_at(cluster.leader().await, user_key(b"m")).await);
    // The leader has answered. A follower applies the split when it learns that it is committed.
    let deadline = Instant::now() + DEADLINE;
    for (store, region, key) in (1..=3).flat_map(|store| [(store, 1, "a"), (store, 2, "z")]) {
        while let region_response::Result::Refusal(refusal) = read(&cluster, store, region, key, 0).await {
            assert!(Instant::now() < deadline, "store {store}, region {region}: {refusal:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Arc::new(cluster)
}

/// Puts a key in `region`; returns the revision.
async fn put(cluster: &Cluster, region: u64, key: &str, value: &str) -> i64 {
    let deadline = Instant::now() + DEADLINE;
    let put = PutRequest { key: text(key), value: text(value), ..Default::default() };
    loop {
        for store in 1..=3 {
            let answer = cluster.ask_region(store, region, HALVES, region_request::Op::Put(put.clone())).await;
            if let region_response::Result::Put(put) = answer {
                return put.header.expect("a header").revision;
            }
        }
        assert!(Instant::now() < deadline, "no store accepts the put");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads a key at the replica of `region` on `store`, for a client that knows of revision `floor`.
async fn read(cluster: &Cluster, store: u64, region: u64, key: &str, floor: i64) -> region_response::Result {
    let range = RangeRequest { key: text(key), serializable: true, ..Default::default() };
    let read = region_request::Op::Read(ReadRequest { range: Some(range), floor, ..Default::default() });
    cluster.ask_region(store, region, HALVES, read).await
}

/// The same for a read that must succeed.
async fn get(cluster: &Cluster, store: u64, region: u64, key: &str, floor: i64) -> RangeResponse {
    match read(cluster, store, region, key, floor).await {
        region_response::Result::Range(answer) => answer,
        other => panic!("store {store}, region {region}: {other:?}"),
    }
}

fn revision(answer: &RangeResponse) -> i64 {
    answer.header.as_ref().expect("a header").revision
}

#[tokio::test(start_paused = true)]
async fn every_replica_serves_acknowledged_writes() {
    let cluster = two_regions().await;
    for number in 0..100 {
        let value = number.to_string();
        let put = put(&cluster, 1, "a", &value).await;
        for store in 1..=3 {
            let answer = get(&cluster, store, 1, "a", put).await;
            assert_eq!((answer.kvs[0].mod_revision, &answer.kvs[0].value), (put, &text(&value)), "store {store}");
            assert!(revision(&answer) >= put);
        }
    }
}

/// One of the regions gets no writes. Its answers are still valid at the newest revision.
#[tokio::test(start_paused = true)]
async fn a_quiet_region_keeps_up_with_the_others() {
    let cluster = two_regions().await;
    let old = put(&cluster, 1, "a", "old").await;
    for number in 0..50 {
        let newest = put(&cluster, 2, "z", &number.to_string()).await;
        for store in 1..=3 {
            let answer = get(&cluster, store, 1, "a", newest).await;
            assert_eq!((answer.kvs[0].mod_revision, revision(&answer)), (old, newest), "store {store}");
        }
    }
    // Without a floor, a read gets what the replica knows.
    assert!(revision(&get(&cluster, 1, 1, "a", 0).await) > old);
}

/// Writers and readers at the same time: no reader misses what was acknowledged before it started.
#[tokio::test(start_paused = true)]
async fn concurrent_readers_miss_no_writes() {
    let cluster = two_regions().await;
    let newest = Arc::new([const { AtomicI64::new(0) }; 2]);
    let known = Arc::new(AtomicI64::new(0));
    let writers = (0..2_usize).map(|half| {
        let (cluster, newest, known) = (Arc::clone(&cluster), Arc::clone(&newest), Arc::clone(&known));
        tokio::spawn(async move {
            for number in 0..200 {
                let put = put(&cluster, half as u64 + 1, ["a", "z"][half], &number.to_string()).await;
                // In this order, so that a reader that counts the put as acknowledged also knows its revision.
                known.fetch_max(put, Ordering::SeqCst);
                newest[half].fetch_max(put, Ordering::SeqCst);
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    let readers = (0..6_usize).map(|reader| {
        let (cluster, newest, known) = (Arc::clone(&cluster), Arc::clone(&newest), Arc::clone(&known));
        let (half, store) = (reader % 2, reader as u64 / 2 + 1);
        tokio::spawn(async move {
            let mut reads = 0;
            let mut before = 0;
            while known.load(Ordering::SeqCst) < 400 {
                let acknowledged = newest[half].load(Ordering::SeqCst);
                // A proxy remembers the newest revision that it has returned.
                let floor = known.load(Ordering::SeqCst).max(before);
                let answer = get(&cluster, store, half as u64 + 1, ["a", "z"][half], floor).await;
                let seen = answer.kvs.first().map_or(0, |kv| kv.mod_revision);
                assert!(seen >= acknowledged, "store {store}: {seen} after {acknowledged}");
                assert!(revision(&answer) >= floor, "store {store}");
                before = revision(&answer);
                reads += 1;
                // A read that waits for nothing does not yield, and readers alone would stop the clock.
                tokio::time::sleep(POLL_INTERVAL / 20).await;
            }
            reads
        })
    });
    let readers: Vec<_> = readers.collect();
    for writer in writers {
        writer.await.expect("no panic");
    }
    for reader in readers {
        assert!(reader.await.expect("no panic") > 0);
    }
}

/// Once nobody writes, all replicas that do not lead answer as their leader would, and none misses what was acknowledged before it was
/// asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reads_miss_nothing() {
    const PUTS: i64 = 10;
    let cluster = two_regions().await;
    let acknowledged = Arc::new(AtomicI64::new(put(&cluster, 1, "a", "first").await));
    // The newest revision that each store has returned.
    let shown = Arc::new([const { AtomicI64::new(0) }; 3]);
    let readers = (0..6_usize).map(|reader| {
        let (cluster, acknowledged, shown) = (Arc::clone(&cluster), Arc::clone(&acknowledged), Arc::clone(&shown));
        tokio::spawn(async move {
            let store = reader as u64 / 2 + 1;
            let range = RangeRequest { key: text("a"), ..RangeRequest::default() };
            loop {
                let before = acknowledged.load(Ordering::SeqCst);
                if before == i64::MAX {
                    return;
                }
                let answer = cluster.store(store).local().follower_read(RegionId(1), HALVES, &range, DEADLINE, None);
                let answer = match answer {
                    Some(answer) => answer.await.result.expect("a result"),
                    None => region_response::Result::Refusal(Refusal::default()),
                };
                if let region_response::Result::Range(answer) = answer {
                    let seen = answer.kvs[0].mod_revision;
                    assert!(seen >= before && revision(&answer) >= seen, "store {store}: {seen} after {before}");
                    shown[store as usize - 1].fetch_max(seen, Ordering::SeqCst);
                }
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
        })
    });
    let readers: Vec<_> = readers.collect();
    for number in 0..PUTS {
        let newest = put(&cluster, 1, "a", &number.to_string()).await;
        acknowledged.store(newest, Ordering::SeqCst);
        let deadline = Instant::now() + DEADLINE;
        while shown.iter().filter(|shown| shown.load(Ordering::SeqCst) >= newest).count() < 2 {
            assert!(Instant::now() < deadline, "the replicas leave all reads to their leader: {shown:?}, {newest}");
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
    }
    acknowledged.store(i64::MAX, Ordering::SeqCst);
    for reader in readers {
        reader.await.expect("no panic");
    }
}

/// The write goes to another region, so only the read's bound shows that the confirmation is outdated.
#[tokio::test(start_paused = true)]
async fn confirmation_serves_until_the_next_revision() {
    let cluster = two_regions().await;
    let range = RangeRequest { key: text("a"), ..RangeRequest::default() };
    let served_revision = async |store: u64| {
        let response = cluster.store(store).local().follower_read(RegionId(1), HALVES, &range, DEADLINE, None)?;
        match response.await.result {
            Some(region_response::Result::Range(answer)) => Some(revision(&answer)),
            _ => None,
        }
    };
    let leader = cluster.leader().await;
    for store in (1..=3).filter(|store| *store != leader) {
        let (written, deadline) = (put(&cluster, 2, "z", "first").await, Instant::now() + DEADLINE);
        while served_revision(store).await.is_none() {
            assert!(Instant::now() < deadline, "store {store} leaves all reads to its leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for _ in 0..10 {
            assert_eq!(served_revision(store).await, Some(written), "store {store}");
        }
        let newest = put(&cluster, 2, "z", "second").await;
        let served = served_revision(store).await;
        assert!(served.is_none_or(|served| served >= newest), "store {store}: {served:?} after {newest}");
    }
}

/// The bound of a follower's read shows the change, whether the follower takes that bound or its leader does (rule A2).
#[tokio::test(start_paused = true)]
async fn follower_read_on_outdated_permissions_is_not_served() {
    let cluster = two_regions().await;
    put(&cluster, 1, "a", "secret").await;
    let range = RangeRequest { key: text("a"), ..RangeRequest::default() };
    // Whether the replica on `store` serves the read itself. It first pauses for a while after a write, or after a failed confirmation.
    let is_served = async |store: u64, auth_version: u64| {
        let (local, deadline) = (cluster.store(store).local(), Instant::now() + DEADLINE);
        loop {
            if let Some(response) = local.follower_read(RegionId(1), HALVES, &range, DEADLINE, Some(auth_version)) {
                return matches!(response.await.result, Some(region_response::Result::Range(_)));
            }
            assert!(Instant::now() < deadline, "store {store} leaves all reads to its leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let wait_until_served = async |auth_version: u64| {
        let (mut followers, deadline) = (Vec::new(), Instant::now() + DEADLINE);
        for store in (1..=3).cycle() {
            if !followers.contains(&store) && is_served(store, auth_version).await {
                followers.push(store);
            }
            if followers.len() == 2 {
                break;
            }
            assert!(Instant::now() < deadline, "only {followers:?} serve version {auth_version}");
        }
        followers
    };
    let followers = wait_until_served(0).await;
    cluster.site.set_auth_version(1);
    for store in followers {
        assert!(!is_served(store, 0).await, "store {store} has served a read on outdated permissions");
    }
    wait_until_served(1).await;
}
