//! Many clients want the same keys in several regions. Each gets them once, in turn, with hardly more requests than a single client needs.
//! Clients that die while they wait delay nobody.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Change, LockRange, LockRead, TxnShare};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::locks::{AcquireLocksError, DecideError, GrantedLock, LockHints, RegionLockSpec, TxnLocks};
use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ClusterHandle, LETTERS, POLL_INTERVAL};
use super::coordinator::{Coordinator, DecisionResult, LIMIT, Part as Own, existing, text};

/// How long a client waits. This is enough unless something hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Clients that want the same keys.
const CLIENTS: u64 = 16;
/// How often each client gets them.
const TURNS: u64 = 4;
/// Another process, which asks for locks and dies.
const DOOMED: u64 = 9;

/// A process with clients.
struct Process {
    world: Arc<ClusterHandle>,
    way: Arc<RegionClient>,
    hints: LockHints,
}

impl Process {
    fn new(world: &Arc<ClusterHandle>, way: Arc<RegionClient>) -> Arc<Self> {
        Arc::new(Self { world: Arc::clone(world), way, hints: LockHints::default() })
    }

    /// Locks the key that exists in every region of `name`.
    async fn lock(&self, name: &str) -> Result<(TxnLocks, Vec<GrantedLock>), AcquireLocksError> {
        let part = |(letter, region): (char, u64)| {
            let KeyRange { start, end } = KeyRange::single(user_key(existing(letter, name).as_bytes()));
            let read = LockRead { start: start.clone(), end: end.clone(), count_only: false, ..LockRead::default() };
            let ranges = vec![LockRange { start, end, exclusive: true }];
            let (attaches, compares) = (Vec::new(), Vec::new());
            RegionLockSpec {
                early: true,
                deferrable: false,
                region: RegionId(region),
                ranges,
                reads: vec![read],
                puts: true,
                attaches,
                compares,
            }
        };
        let parts: Vec<RegionLockSpec> = LETTERS.into_iter().zip(1..).map(part).collect();
        TxnLocks::take(&self.way, &self.hints, &parts, RequestContext::internal(WAIT_TIMEOUT)).await
    }

    /// Raises the value of every key. `None`: that certainly did not happen, or the outcome is unknown.
    async fn raise(&self, name: &str) -> Option<i64> {
        let (locks, taken) = match self.lock(name).await {
            Ok(taken) => taken,
            // A leader is gone, or there is another one.
            Err(AcquireLocksError::Again(_) | AcquireLocksError::Failed(_)) => return None,
            Err(other) => panic!("{other:?}"),
        };
        let found: Vec<&KeyValue> = taken.iter().map(|lock| &lock.data[0].kvs[0]).collect();
        assert!(found.iter().all(|kv| kv.value == found[0].value), "half of a transaction has happened: {found:?}");
        let share = |(sub, (lock, kv)): (u32, (&GrantedLock, &&KeyValue))| TxnShare {
            key: lock.key.clone(),
            token: Some(lock.token),
            changes: vec![Change {
                key: lock.key.clone(),
                supersedes: kv.mod_revision,
                create_revision: kv.create_revision,
                version: kv.version + 1,
                value: text(&(count(kv) + 1).to_string()),
                ..Default::default()
            }],
            subs: vec![sub],
            wipes: Vec::new(),
        };
        let shares = (0..).zip(taken.iter().zip(&found)).map(share).collect();
        match locks.decide(shares, RequestContext::internal(WAIT_TIMEOUT)).await {
            Ok(revision) => Some(self.world.sequencer.uses(revision)),
            Err(DecideError::Over | DecideError::Unknown(_)) => None,
            Err(other) => panic!("{other:?}"),
        }
    }

    /// Raises the keys this many times; returns how often that was acknowledged.
    fn keep_raising(self: &Arc<Self>, name: &'static str, turns: u64) -> JoinHandle<u64> {
        let process = Arc::clone(self);
        tokio::spawn(async move {
            let mut acknowledged = 0;
            for _ in 0..turns {
                acknowledged += u64::from(process.raise(name).await.is_some());
            }
            acknowledged
        })
    }

    /// The value of the keys.
    async fn value(&self, name: &str) -> u64 {
        let (locks, taken) = self.lock(name).await.expect("nothing goes wrong any more");
        locks.release(RequestContext::internal(WAIT_TIMEOUT)).await;
        count(&taken[0].data[0].kvs[0])
    }
}

/// The text of a seeded key is not a number, and counts as 0.
fn count(kv: &KeyValue) -> u64 {
    std::str::from_utf8(&kv.value).expect("text").parse().unwrap_or(0)
}

async fn seeded(world: &Arc<ClusterHandle>, name: &str) -> Coordinator {
    Coordinator::seed(world, name, 1, &LETTERS.map(Own::of)).await
}

/// Two processes with many clients each. A transaction takes one lock in each region, and few requests for locks are in vain.
#[tokio::test(start_paused = true)]
async fn many_who_want_the_same_keys_take_turns() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    seeded(&world, "turns").await;
    let processes = [Process::new(&world, Arc::clone(&world.client)), Process::new(&world, world.way(DOOMED))];
    let before = world.faults.locks();
    let clients = processes.iter().cycle().take(CLIENTS as usize).map(|process| process.keep_raising("turns", TURNS));
    let acknowledged: u64 =
        join_all(clients).await.into_iter().map(|acknowledged| acknowledged.expect("no client fails")).sum();
    let asked = world.faults.locks() - before;
    assert_eq!(acknowledged, CLIENTS * TURNS, "nobody was refused");
    assert_eq!(processes[0].value("turns").await, acknowledged);
    let alone = acknowledged * LETTERS.len() as u64;
    println!("{acknowledged} transactions have asked for {asked} locks, where {alone} are needed");
    assert!(asked <= 2 * alone, "{asked} locks were asked for where {alone} are needed");
    cluster.forgets_all_locks(LIMIT).await;
}

/// Many clients of one process queue for a lock, and the process dies. If they were not passed over, each of them would get the keys, and
/// keep them locked until it is given up.
#[tokio::test(start_paused = true)]
async fn waiters_that_have_died_are_passed_over() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let mut holder = seeded(&world, "dead").await;
    holder.lock().await;
    holder.keep_holding();
    holder.lock_all().await;
    let before = world.faults.locks();
    let doomed = Process::new(&world, world.way(DOOMED));
    let waiting: Vec<_> = (0..CLIENTS).map(|_| doomed.keep_raising("dead", 1)).collect();
    while world.faults.locks() < before + CLIENTS {
        sleep(POLL_INTERVAL).await;
    }
    let living = Process::new(&world, Arc::clone(&world.client));
    let next = living.keep_raising("dead", 1);
    while world.faults.locks() < before + CLIENTS + 1 {
        sleep(POLL_INTERVAL).await;
    }
    world.faults.kill(DOOMED);
    for dead in waiting {
        assert_eq!(dead.await.expect("no client fails"), 0);
    }
    let decided = holder.decide().await;
    assert!(matches!(decided, DecisionResult::Revision(_)), "{decided:?}");
    // One of the dead clients may have been the next in the queue.
    let next = timeout(LIMIT, next).await.expect("the dead are not waited for");
    assert_eq!(next.expect("no client fails"), 1);
    cluster.forgets_all_locks(LIMIT).await;
}

/// A leader dies that has a queue. Requests that wait there continue at the next leader, and nothing happens twice or only in part.
#[tokio::test(start_paused = true)]
async fn a_queue_survives_its_leader() {
    let mut cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    seeded(&world, "leader").await;
    let process = Process::new(&world, Arc::clone(&world.client));
    for victim in [1, 2] {
        let value = process.value("leader").await;
        let clients: Vec<_> = (0..CLIENTS).map(|_| process.keep_raising("leader", TURNS)).collect();
        let begun = world.faults.arrived();
        timeout(LIMIT, world.faults.arrived_since(begun + 2 * CLIENTS)).await.expect("they make progress");
        cluster.kill(victim).await;
        let acknowledged: u64 =
            join_all(clients).await.into_iter().map(|acknowledged| acknowledged.expect("no client fails")).sum();
        cluster.heal().await;
        cluster.forgets_all_locks(LIMIT).await;
        let raised = process.value("leader").await - value;
        assert!(
            acknowledged <= raised && raised <= CLIENTS * TURNS,
            "{acknowledged} were acknowledged, {raised} have happened"
        );
        cluster.arrange().await;
    }
}
