//! One of three servers is lost for good, with the only replicas of its regions: whatever needs none of them goes on as
//! before, and what needs all says which one is missing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::request_op;
use braid_proto::etcd::etcdserverpb::{
    AuthenticateRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use braid_proto::key::{lease_key, user_key};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Status};

use crate::api::etcdctl::Etcdctl;
use crate::api::leases::client::{LeaseTestClient, text};
use crate::faults::kill::is_fully_replicated;
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_for};

/// The server that is lost.
const LOST: &str = "n3";
/// Leases that one client keeps alive.
const LEASES: usize = 300;
/// Long enough to outlive a machine that is busy with something else.
const TTL: i64 = 60;
/// How often Go's client repeats what is not answered.
const REPEAT: Duration = Duration::from_millis(500);
/// Answers that each lease must get after the loss: they take longer than a request may wait for a region.
const ANSWERS: usize = 20;

/// Where regions lie: their ids, their first and last keys in hexadecimal, and the store of their only replica.
struct RegionLocations(Vec<(u64, String, String, u64)>);

impl RegionLocations {
    fn of(cluster: &TestCluster) -> Self {
        let stores = ["n1", "n2", LOST].map(|name| cluster.store_id(name));
        // Balancing counts regions, so it may leave a store without leases or without keys. Round-robin gives each store both.
        cluster.admin(&["scheduler", "pause", "all"]);
        let listed = wait_for("every region to be on its store", || {
            let regions = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
            let mut placed = 0;
            for (region, store) in regions.iter().zip(stores.into_iter().cycle()) {
                let leader = region["leader_store"].as_u64()?;
                if leader != store {
                    let (id, from, to) = (region["id"].to_string(), leader.to_string(), store.to_string());
                    let args = ["region", "move-peer", &id, "--from", &from, "--to", &to, "--wait"];
                    eprint!("{}", String::from_utf8_lossy(&cluster.admin_output(&args).stderr));
                } else if is_fully_replicated(region) && region["peers"].as_array()?.len() == 1 {
                    placed += 1;
                }
            }
            (placed == 11).then_some(regions)
        });
        let bound =
            |region: &serde_json::Value, end: &str| region[end]["internal_hex"].as_str().expect("a bound").to_owned();
        let number = |value: &serde_json::Value| value.as_u64().expect("a number");
        let regions = listed.iter().map(|region| {
            (number(&region["id"]), bound(region, "start"), bound(region, "end"), number(&region["leader_store"]))
        });
        Self(regions.collect())
    }

    /// The region that holds an internal key, and its store.
    fn find(&self, key: &[u8]) -> (u64, u64) {
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        let holds = |start: &String, end: &String| *start <= hex && (end.is_empty() || hex < *end);
        let found = self.0.iter().find(|(_, start, end, _)| holds(start, end)).expect("every key has a region");
        (found.0, found.3)
    }
}

/// One stream that renews many leases, over and over.
struct Renewals {
    answered: Arc<Mutex<HashMap<i64, usize>>>,
    reading: JoinHandle<Status>,
    asking: JoinHandle<()>,
}

impl Renewals {
    /// `token` says who asks; empty: nobody is asked for one.
    async fn start(client: &LeaseTestClient, leases: Vec<i64>, token: &str) -> Self {
        let (requests, outgoing) = mpsc::unbounded_channel();
        leases.iter().for_each(|id| requests.send(LeaseKeepAliveRequest { id: *id }).expect("there is a reader"));
        let mut outgoing = Request::new(UnboundedReceiverStream::new(outgoing));
        if !token.is_empty() {
            outgoing.metadata_mut().insert("token", token.parse().expect("plain text"));
        }
        let mut responses = client.lease.clone().lease_keep_alive(outgoing).await.expect("a stream").into_inner();
        let answered = Arc::new(Mutex::new(HashMap::new()));
        let noting = Arc::clone(&answered);
        let reading = tokio::spawn(async move {
            loop {
                match responses.message().await {
                    Ok(Some(answer)) if answer.ttl > 0 => *noting.lock().entry(answer.id).or_default() += 1,
                    Ok(Some(answer)) => return Status::not_found(format!("lease {:x} has ended", answer.id)),
                    Ok(None) => return Status::aborted("the stream has ended"),
                    Err(status) => return status,
                }
            }
        });
        let asking = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(REPEAT);
            loop {
                ticks.tick().await;
                if leases.iter().any(|id| requests.send(LeaseKeepAliveRequest { id: *id }).is_err()) {
                    return;
                }
            }
        });
        Self { answered, reading, asking }
    }

    /// Waits until each of `leases` is answered `count` more times.
    async fn answered_more(&mut self, leases: &[i64], count: usize) {
        let (started, before) = (Instant::now(), self.answered.lock().clone());
        let of = |answered: &HashMap<i64, usize>, id: &i64| answered.get(id).copied().unwrap_or(0);
        loop {
            let missing = {
                let now = self.answered.lock();
                leases.iter().filter(|id| of(&now, id) < of(&before, id) + count).count()
            };
            if missing == 0 {
                return;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "{missing} of {} leases are not answered", leases.len());
            if let Ok(ended) = tokio::time::timeout(REPEAT, &mut self.reading).await {
                panic!("the stream is over: {:?}", ended.expect("no panic"));
            }
        }
    }
}

impl Drop for Renewals {
    fn drop(&mut self) {
        self.asking.abort();
        self.reading.abort();
    }
}

async fn grant(client: &LeaseTestClient) -> i64 {
    let granted = client.lease.clone().lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await;
    granted.expect("a lease").into_inner().id
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: text(key), value: text("v"), ..PutRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_needs_no_lost_region_goes_on() {
    let mut cluster =
        TestCluster::servers(&["--replicas", "1", "--initial-regions", "6", "--initial-lease-regions", "6"]);
    let map = RegionLocations::of(&cluster);
    let lost = cluster.store_id(LOST);
    let client = LeaseTestClient::at(&cluster.endpoints[0]);
    let mut leases = Vec::new();
    for _ in 0..LEASES {
        leases.push(grant(&client).await);
    }
    let (gone, well): (Vec<i64>, Vec<i64>) = leases.iter().partition(|id| map.find(&lease_key(**id)).1 == lost);
    assert!(!gone.is_empty() && !well.is_empty(), "leases lie on all stores");
    // One key in each region that is well.
    let mut keys: Vec<(u64, String)> = (b'!'..=b'~')
        .map(|first| format!("{}key", char::from(first)))
        .map(|key| {
            let (region, store) = map.find(&user_key(key.as_bytes()));
            (if store == lost { 0 } else { region }, key)
        })
        .collect();
    keys.retain(|(region, _)| *region != 0);
    keys.dedup_by_key(|(region, _)| *region);
    assert!(keys.len() >= 2, "{keys:?}");

    let mut renewals = Renewals::start(&client, leases, "").await;
    renewals.answered_more(&well, 1).await;
    cluster.process(LOST).kill().expect("it can be killed");
    renewals.answered_more(&well, ANSWERS).await;

    for _ in 0..30 {
        let id = grant(&client).await;
        assert_ne!(map.find(&lease_key(id)).1, lost);
    }
    let mut kv = client.kv.clone();
    for (region, key) in &keys {
        kv.put(put(key)).await.unwrap_or_else(|status| panic!("put {key} in region {region}: {status}"));
        let get = RangeRequest { key: text(key), ..RangeRequest::default() };
        let got = kv.range(get).await.unwrap_or_else(|status| panic!("get {key} in region {region}: {status}"));
        assert_eq!(got.into_inner().count, 1);
    }
    let puts = keys.iter().map(|(_, key)| RequestOp { request: Some(request_op::Request::RequestPut(put(key))) });
    kv.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await.expect("a transaction over regions");
    let one = well[0];
    assert_eq!(client.state(one).await.granted_ttl, TTL);

    let missing = |status: Status| {
        let named = map
            .0
            .iter()
            .any(|(id, _, _, store)| *store == lost && status.message().contains(&format!("needs region r{id} ")));
        assert!(status.code() == Code::FailedPrecondition && named, "{status}");
    };
    missing(client.lease.clone().lease_leases(LeaseLeasesRequest {}).await.expect_err("a region is lost"));
    let all = RangeRequest { key: text("\0"), range_end: text("\0"), ..RangeRequest::default() };
    missing(kv.range(all).await.expect_err("a region is lost"));
    renewals.answered_more(&well, 1).await;
}

/// For others than root somebody has to say whether the keys of a lease are theirs, and one of these lies in the lost region.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_keeps_leases_of_which_a_key_is_lost() {
    let regions = ["--replicas", "1", "--initial-regions", "6", "--initial-lease-regions", "6"];
    let mut cluster = TestCluster::servers(&[&regions[..], &["--bcrypt-cost", "4"]].concat());
    let map = RegionLocations::of(&cluster);
    let lost = cluster.store_id(LOST);
    let key_at = |is_lost: bool| {
        let mut keys = (b'!'..=b'~').map(|first| format!("{}key", char::from(first)));
        keys.find(|key| (map.find(&user_key(key.as_bytes())).1 == lost) == is_lost).expect("regions lie on all stores")
    };
    let client = LeaseTestClient::at(&cluster.endpoints[0]);
    let mut leases = Vec::new();
    while leases.len() < 2 {
        leases.push(grant(&client).await);
        leases.retain(|id| map.find(&lease_key(*id)).1 != lost);
    }
    for (lease, is_lost) in leases.iter().zip([true, false]) {
        let put = PutRequest { lease: *lease, ..put(&key_at(is_lost)) };
        client.kv.clone().put(put).await.expect("all regions are there");
    }
    let ctl = Etcdctl::at(&cluster.endpoints[0]);
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add ann:a",
        "role add app",
        "role grant-permission app readwrite --from-key !",
        "user grant-role ann app",
        "user add bob:b",
        "role add one",
        &format!("role grant-permission one readwrite -- {}", key_at(true)),
        "user grant-role bob one",
        "auth enable",
    ] {
        ctl.lines(&line.split(' ').collect::<Vec<_>>());
    }
    let who = AuthenticateRequest { name: "ann".to_owned(), password: "a".to_owned() };
    let mut auth = AuthClient::connect(cluster.endpoints[0].clone()).await.expect("it listens");
    let token = auth.authenticate(who).await.expect("the password is right").into_inner().token;
    let mut renewals = Renewals::start(&client, leases.clone(), &token).await;
    renewals.answered_more(&leases, 1).await;
    let who = AuthenticateRequest { name: "bob".to_owned(), password: "b".to_owned() };
    let token = auth.authenticate(who).await.expect("the password is right").into_inner().token;
    cluster.process(LOST).kill().expect("it can be killed");
    renewals.answered_more(&leases, ANSWERS).await;

    // On a new stream, the rights of a user with a single key cannot be checked. The lease must last all the same.
    drop(renewals);
    let left = || ctl.json(&["--user=root:r", "lease", "timetolive", &format!("{:x}", leases[0])])["ttl"].as_i64();
    wait_for("the lease to age", || left().filter(|left| *left < TTL - 3));
    let _unanswered = Renewals::start(&client, vec![leases[0]], &token).await;
    wait_for("the lease to be held", || left().filter(|left| *left >= TTL - 3));
}
