//! Runs crash points. Those of one kind run on one cluster, each with a lease of its own, while another lease is kept alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use braid_proto::key::{lease_key, user_key};
use braid_proto::pb::{
    GrantLeaseRequest, KeepLeaseRequest, LeaseStateRequest, ReadRequest, RevokeLeaseRequest, region_request,
    region_response,
};
use braid_store_client::RequestContext;
use braid_store_client::regions::RegionCall;
use bytes::Bytes;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::POINTS;
use crate::transactions::cluster::{Cluster, ClusterHandle, POLL_INTERVAL};
use crate::transactions::faults::CallBreakpoint;

/// Time limit for everything: elections, requests that time out, an expiry.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The lease that is kept alive all the time, its time to live in seconds, and the time between two keep-alives.
const KEPT: i64 = 1;
const KEPT_TTL: i64 = 6;
const KEEP: Duration = Duration::from_millis(300);
/// Time to live of a lease that expires, and of one that does not, in seconds.
const SHORT: i64 = 3;
const LONG: i64 = 3_600;
/// Id of the region that a split creates.
const CHILD: u64 = 40;

/// What happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseScenarioFault {
    /// The message is delayed. If it is a request, it also comes twice.
    Nothing,
    /// The store that leads the record's region dies.
    KillsRecord,
    /// The store that leads region 2 dies.
    KillsAttached,
    /// The record's leader is cut off from its followers until a new one leads.
    IsolatesRecord,
    /// Store 3 takes over the record's region.
    MovesRecord,
    /// Store 3 takes over region 2.
    MovesAttached,
    /// The sequencer dies and the next one takes over.
    Sequencer,
    /// Region 2 is split between two keys.
    Splits,
}

/// The message that is held back until that has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayedLeaseMsg {
    /// A region asks whether the lease exists.
    Register,
    /// The regions are asked to close the lease and to list its keys. This is the request to the second region.
    Close,
    /// The regions are asked for locks. This is the request to the second region.
    Lock,
    /// The decision.
    Decide,
    /// The primary delivers the decision to the other regions.
    Commit,
}

/// How the lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A client revokes it.
    Revoked,
    /// Nobody keeps it alive.
    Expires,
}

/// A crash point.
#[derive(Clone, Copy, Debug)]
pub struct LeaseCrashPoint {
    /// What happens.
    pub blow: LeaseScenarioFault,
    /// While this message is held back.
    pub at: DelayedLeaseMsg,
    /// Its answer is held back instead, so the request itself is done.
    pub answer: bool,
    /// How the lease ends.
    pub ending: Ending,
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

impl LeaseCrashPoint {
    fn stop(&self) -> CallBreakpoint {
        use region_request::Op;
        let (which, after): (fn(&Op) -> bool, u32) = match self.at {
            DelayedLeaseMsg::Register => (|op| matches!(op, Op::RegisterLease(_)), 0),
            DelayedLeaseMsg::Close => (|op| matches!(op, Op::AttachedKeys(keys) if keys.close), 1),
            DelayedLeaseMsg::Lock => (|op| matches!(op, Op::Lock(_)), 1),
            DelayedLeaseMsg::Decide => (|op| matches!(op, Op::Decide(_)), 0),
            DelayedLeaseMsg::Commit => (|op| matches!(op, Op::Commit(_)), 0),
        };
        CallBreakpoint { which, after, answer: self.answer, twice: self.blow == LeaseScenarioFault::Nothing }
    }
}

/// The keys of a lease. Two are in region 2, so that it can be split between them.
fn keys(lease: i64) -> [String; 4] {
    ["a/0", "n/1", "n/9", "u/0"].map(|key| format!("{key}/{lease}"))
}

async fn grant(world: &ClusterHandle, id: i64, ttl: i64) {
    let op = region_request::Op::GrantLease(GrantLeaseRequest { id, ttl, ..Default::default() });
    let answer = world.ask_once(&lease_key(id), op, WAIT_TIMEOUT).await;
    assert!(matches!(answer, region_response::Result::GrantLease(_)), "{answer:?}");
}

/// Puts a key with a lease; returns whether that was done. `None`: the outcome is unknown.
async fn put(world: &ClusterHandle, key: &str, lease: i64) -> Option<bool> {
    let put = PutRequest { key: text(key), value: text("there"), lease, ..PutRequest::default() };
    match world.ask_once(&user_key(key.as_bytes()), region_request::Op::Put(put), WAIT_TIMEOUT).await {
        region_response::Result::Put(_) => Some(true),
        region_response::Result::Error(error) => {
            assert_eq!(error.message, "etcdserver: requested lease not found");
            Some(false)
        }
        region_response::Result::Refusal(_) => None,
        other => panic!("{key}: {other:?}"),
    }
}

async fn read(world: &ClusterHandle, from: &str, to: &str, at: i64) -> RangeResponse {
    let range = RangeRequest { key: text(from), range_end: text(to), ..RangeRequest::default() };
    let op = region_request::Op::Read(ReadRequest { range: Some(range), read_at: at, ..Default::default() });
    match world.ask(&user_key(from.as_bytes()), op, WAIT_TIMEOUT).await {
        region_response::Result::Range(range) => range,
        other => panic!("{from} at {at}: {other:?}"),
    }
}

/// How many keys a lease has at the newest revision: all or none.
async fn count(world: &ClusterHandle, lease: i64) -> usize {
    let at = world.sequencer.bound().await;
    let first = keys_at(world, lease, at).await;
    if !first.is_empty() && first.len() != keys(lease).len() {
        let again = keys_at(world, lease, at).await;
        panic!("lease {lease}, half of the keys at {at}: first {first:?}, then {again:?}");
    }
    first.len()
}

/// Which keys a lease has at a revision.
async fn keys_at(world: &ClusterHandle, lease: i64, at: i64) -> Vec<String> {
    let mut found = Vec::new();
    for key in keys(lease) {
        let kvs = read(world, &key, "", at).await.kvs;
        assert!(kvs.iter().all(|kv| kv.lease == lease), "{kvs:?}");
        found.extend(kvs.iter().map(|_| key.clone()));
    }
    found
}

/// Whether the lease exists. If it is being revoked, this waits until it is gone.
async fn is_there(world: &ClusterHandle, id: i64) -> bool {
    let op = region_request::Op::LeaseState(LeaseStateRequest { id, at_once: false });
    match world.ask(&lease_key(id), op, WAIT_TIMEOUT).await {
        region_response::Result::LeaseState(state) => state.granted_ttl > 0,
        other => panic!("{other:?}"),
    }
}

/// Repeats the revocation until the lease is gone.
async fn revoke(world: Arc<ClusterHandle>, id: i64) {
    let (anchor, call) = (lease_key(id), RequestContext::internal(WAIT_TIMEOUT));
    let op = region_request::Op::RevokeLease(RevokeLeaseRequest { id });
    loop {
        match world.client.call(RegionCall { anchor: &anchor, within: |_: &_| true, op: &op }, call).await {
            Ok(region_response::Result::RevokeLease(_)) => return,
            // An earlier attempt was successful, but its answer was lost.
            Ok(region_response::Result::Error(error)) => {
                return assert_eq!(error.message, "etcdserver: requested lease not found");
            }
            // The outcome is unknown.
            Err(_) if !call.timeouts.is_over() => {}
            other => panic!("{other:?}"),
        }
    }
}

/// Keeps [`KEPT`] alive until `stop` is set, and checks that it always gets its full time.
fn keep(world: &Arc<ClusterHandle>, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    let (world, stop) = (Arc::clone(world), Arc::clone(stop));
    tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let op = region_request::Op::KeepLease(KeepLeaseRequest { id: KEPT, ids: Vec::new() });
            match world.ask(&lease_key(KEPT), op, WAIT_TIMEOUT).await {
                region_response::Result::KeepLease(kept) => assert_eq!(kept.ttl, KEPT_TTL, "it is kept alive"),
                other => panic!("{other:?}"),
            }
            sleep(KEEP).await;
        }
    })
}

/// Reads a lease's keys until they are gone. All or none of them must be there, and they must not come back.
fn watch(world: &Arc<ClusterHandle>, lease: i64, name: String) -> JoinHandle<()> {
    let world = Arc::clone(world);
    tokio::spawn(async move {
        while count(&world, lease).await > 0 {
            sleep(POLL_INTERVAL / 10).await;
        }
        assert_eq!(count(&world, lease).await, 0, "{name}: the keys have come back");
    })
}

/// Runs all rows with this kind of blow.
pub async fn run(blow: LeaseScenarioFault) {
    let mut cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    grant(&world, KEPT, KEPT_TTL).await;
    let stop = Arc::new(AtomicBool::new(false));
    let keeping = keep(&world, &stop);
    for key in keys(KEPT) {
        assert_eq!(put(&world, &key, KEPT).await, Some(true));
    }
    let points: Vec<&LeaseCrashPoint> = POINTS.iter().filter(|point| point.blow == blow).collect();
    assert!(!points.is_empty());
    for (number, point) in points.into_iter().enumerate() {
        let lease = 100 + number as i64;
        match point.at {
            DelayedLeaseMsg::Register => attach_at(&mut cluster, point, lease).await,
            _ => end_at(&mut cluster, point, lease).await,
        }
        // No key has the lease any more, whatever came late.
        for gone in 100..=lease {
            assert_eq!(count(&world, gone).await, 0, "{point:?}: keys of lease {gone} are there");
        }
        cluster.forgets_all_locks(WAIT_TIMEOUT).await;
        assert_eq!(count(&world, KEPT).await, keys(KEPT).len(), "{point:?}: what is kept alive has its keys");
        if blow != LeaseScenarioFault::Splits {
            cluster.arrange().await;
        }
    }
    stop.store(true, Ordering::Relaxed);
    keeping.await.expect("the lease is kept alive");
}

/// Does what happens while the message is held back.
async fn strike(cluster: &mut Cluster, point: &LeaseCrashPoint, lease: i64) {
    let world = Arc::clone(&cluster.world);
    match point.blow {
        LeaseScenarioFault::Nothing => {}
        LeaseScenarioFault::KillsRecord => cluster.kill(1).await,
        LeaseScenarioFault::KillsAttached => cluster.kill(2).await,
        LeaseScenarioFault::IsolatesRecord => {
            world.faults.isolate(1);
            let others = async {
                while world.leader(&lease_key(lease)).await.1 == 1 {
                    sleep(POLL_INTERVAL).await;
                }
            };
            timeout(WAIT_TIMEOUT, others).await.expect("another one leads");
        }
        LeaseScenarioFault::MovesRecord => cluster.lead('a', 3).await,
        LeaseScenarioFault::MovesAttached => cluster.lead('n', 3).await,
        LeaseScenarioFault::Sequencer => {
            world.sequencer.stop();
            world.sequencer.restart();
        }
        LeaseScenarioFault::Splits => {
            let child = CHILD + lease.unsigned_abs();
            let split = cluster.split(&format!("n/5/{lease}"), child).await;
            assert!(split.right.is_some(), "{split:?}");
        }
    }
}

/// A lease with keys in three regions ends, and one of the messages for that is held back.
async fn end_at(cluster: &mut Cluster, point: &LeaseCrashPoint, lease: i64) {
    let world = Arc::clone(&cluster.world);
    let ttl = if point.ending == Ending::Expires { SHORT } else { LONG };
    grant(&world, lease, ttl).await;
    for key in keys(lease) {
        assert_eq!(put(&world, &key, lease).await, Some(true), "{point:?}");
    }
    let watching = watch(&world, lease, format!("{point:?}"));
    world.faults.stop(point.stop());
    let revoking = (point.ending == Ending::Revoked).then(|| tokio::spawn(revoke(Arc::clone(&world), lease)));
    let stopped = timeout(WAIT_TIMEOUT, world.faults.stopped()).await;
    stopped.unwrap_or_else(|_| panic!("{point:?}: the message never came"));
    strike(cluster, point, lease).await;
    world.faults.go_on();
    cluster.heal().await;
    if let Some(revoking) = revoking {
        revoking.await.unwrap_or_else(|why| panic!("{point:?}: {why}"));
    }
    let gone = async {
        while is_there(&world, lease).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(WAIT_TIMEOUT, gone).await.unwrap_or_else(|_| panic!("{point:?}: the lease does not end"));
    timeout(WAIT_TIMEOUT, watching).await.unwrap_or_else(|_| panic!("{point:?}: keys are left")).expect("all or none");
}

/// The first put with a lease in region 2 waits for an answer from the record's region, and a message of that exchange is held back. If
/// nothing else happens, the lease is revoked before it arrives (L2).
async fn attach_at(cluster: &mut Cluster, point: &LeaseCrashPoint, lease: i64) {
    let world = Arc::clone(&cluster.world);
    grant(&world, lease, LONG).await;
    let [first, second, third, last] = keys(lease);
    for key in [&first, &last] {
        assert_eq!(put(&world, key, lease).await, Some(true), "{point:?}");
    }
    world.faults.stop(point.stop());
    let putting = tokio::spawn({
        let world = Arc::clone(&world);
        async move { put(&world, &second, lease).await }
    });
    let stopped = timeout(WAIT_TIMEOUT, world.faults.stopped()).await;
    stopped.unwrap_or_else(|_| panic!("{point:?}: the message never came"));
    if point.blow == LeaseScenarioFault::Nothing {
        revoke(Arc::clone(&world), lease).await;
        world.faults.go_on();
        let put = putting.await.expect("an answer");
        assert_eq!(put, Some(false), "{point:?}: the lease was gone before the answer came");
        return;
    }
    strike(cluster, point, lease).await;
    world.faults.go_on();
    cluster.heal().await;
    let done = putting.await.expect("an answer");
    assert_ne!(done, Some(false), "{point:?}: the lease exists");
    assert_eq!(put(&world, &third, lease).await, Some(true), "{point:?}");
    assert_eq!(put(&world, &keys(lease)[1], lease).await, Some(true), "{point:?}");
    let watching = watch(&world, lease, format!("{point:?}"));
    revoke(Arc::clone(&world), lease).await;
    timeout(WAIT_TIMEOUT, watching).await.unwrap_or_else(|_| panic!("{point:?}: keys are left")).expect("all or none");
    assert!(!is_there(&world, lease).await);
    // A request that was repeated must not bring it back.
    assert_eq!(put(&world, &third, lease).await, Some(false), "{point:?}");
}
