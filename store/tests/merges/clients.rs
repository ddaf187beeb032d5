//! Clients of two regions that are merged: they put and read keys, raise two counters in one transaction, and read both at one revision.
//! They remember what was acknowledged.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Change, LockRange, LockRead, ReadRequest, TxnShare, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::locks::{AcquireLocksError, DecideError, GrantedLock, LockHints, RegionLockSpec, TxnLocks};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::transactions::cluster::{ClusterHandle, POLL_INTERVAL};

/// A client's pause between two requests. Without it, the simulated clock would stand still.
const THINK_TIME: Duration = Duration::from_millis(20);
/// Time limit for whatever must happen: a few elections.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a client waits for an answer to a write: a leader that is cut off never gives one.
const WRITE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long one attempt to read may take. After a split, nobody knows the route of the second half for a moment, and a read waits for
/// placement, which does not exist here.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// One in each region.
pub const COUNTERS: [&str; 2] = ["a/counter", "n/counter"];

/// What clients have tried, and what was acknowledged.
#[derive(Default)]
pub struct Log {
    /// By revision and key.
    pub acknowledged: BTreeMap<(i64, String), String>,
    /// Every put that was tried.
    tried: HashSet<(String, String)>,
}

pub struct Clients {
    world: Arc<ClusterHandle>,
    stop: Arc<AtomicBool>,
    done: Arc<[AtomicU64; 4]>,
    log: Arc<Mutex<Log>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Two clients that put and read, one that raises both counters, and one that reads them.
    pub async fn start(world: &Arc<ClusterHandle>) -> Self {
        let clients = Self {
            world: Arc::clone(world),
            stop: Arc::default(),
            done: Arc::default(),
            log: Arc::default(),
            tasks: Vec::new(),
        };
        for key in COUNTERS {
            let revision = put(world, key, "0").await.expect("nothing goes wrong yet");
            clients.log.lock().tried.insert((key.to_owned(), "0".to_owned()));
            clients.log.lock().acknowledged.insert((revision, key.to_owned()), "0".to_owned());
        }
        let Self { world, stop, done, log, .. } = &clients;
        let run = |at: usize| (Arc::clone(world), Arc::clone(stop), Arc::clone(done), Arc::clone(log), at);
        let tasks = vec![
            tokio::spawn(puts(run(0), 'a')),
            tokio::spawn(puts(run(1), 'n')),
            tokio::spawn(raises(run(2))),
            tokio::spawn(reads(run(3))),
        ];
        Self { tasks, ..clients }
    }

    /// Waits until each client has completed this much more of its work.
    pub async fn go_on(&self, times: u64) {
        let until: Vec<u64> = self.done.iter().map(|done| done.load(Ordering::SeqCst) + times).collect();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.done.iter().zip(&until).any(|(done, until)| done.load(Ordering::SeqCst) < *until) {
            assert!(self.tasks.iter().all(|task| !task.is_finished()), "a client has failed");
            assert!(Instant::now() < deadline, "the clients make no progress: {:?}, wanted {until:?}", self.done);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the clients, checks that everything acknowledged is there, and returns it.
    pub async fn stop(mut self) -> Log {
        self.stop.store(true, Ordering::SeqCst);
        for task in std::mem::take(&mut self.tasks) {
            task.await.expect("no client fails");
        }
        let log = std::mem::take(&mut *self.log.lock());
        let mut newest: BTreeMap<&String, (i64, &String)> = BTreeMap::new();
        for ((revision, key), value) in &log.acknowledged {
            // They come in the order of revisions, so the newest one stays.
            newest.insert(key, (*revision, value));
        }
        for (key, (revision, value)) in newest {
            let found = get(&self.world, key).await.unwrap_or_else(|| panic!("{key} is lost"));
            let same = found.mod_revision == revision && found.value == text(value);
            let tried = log.tried.contains(&(key.clone(), String::from_utf8_lossy(&found.value).into_owned()));
            assert!(
                same || (found.mod_revision > revision && tried),
                "{key}: {found:?} instead of {value} @{revision}"
            );
        }
        log
    }
}

impl Log {
    /// Only what was acknowledged up to revision `newest`.
    pub fn upto(mut self, newest: i64) -> Self {
        self.acknowledged.retain(|(revision, _), _| *revision <= newest);
        self
    }

    /// Checks `events`, which are all events above revision `after`: they must contain everything that was acknowledged, and nothing that
    /// no client has tried.
    pub fn judge(&self, after: i64, events: &[(i64, String, String)]) {
        let mut seen = BTreeMap::new();
        for (revision, key, value) in events {
            assert_eq!(seen.insert((*revision, key.clone()), value.clone()), None, "{key} @{revision} comes twice");
            assert!(self.tried.contains(&(key.clone(), value.clone())), "nobody has put {value} to {key} @{revision}");
        }
        for (place, value) in self.acknowledged.range((after + 1, String::new())..) {
            assert_eq!(seen.get(place), Some(value), "{place:?} is not among the events");
        }
    }
}

type Run = (Arc<ClusterHandle>, Arc<AtomicBool>, Arc<[AtomicU64; 4]>, Arc<Mutex<Log>>, usize);

async fn puts((world, stop, done, log, at): Run, letter: char) {
    let mut turn = 0_u64;
    while !stop.load(Ordering::SeqCst) {
        sleep(THINK_TIME).await;
        let (key, value) = (format!("{letter}/{:02}", turn % 20), turn.to_string());
        turn += 1;
        log.lock().tried.insert((key.clone(), value.clone()));
        let answered = put(&world, &key, &value).await;
        let seen = get(&world, &key).await;
        if let Some(revision) = answered {
            // A read that starts after the answer sees the write, because nobody else writes the key.
            let seen = seen.unwrap_or_else(|| panic!("{key} is gone"));
            assert_eq!((seen.mod_revision, &seen.value), (revision, &text(&value)), "{key}");
            let twice = log.lock().acknowledged.insert((revision, key.clone()), value);
            assert_eq!(twice, None, "{key} @{revision}");
            done[at].fetch_add(1, Ordering::SeqCst);
        }
    }
}

async fn raises((world, stop, done, log, at): Run) {
    let hints = LockHints::default();
    while !stop.load(Ordering::SeqCst) {
        sleep(THINK_TIME).await;
        if let Some((revision, value)) = raise(&world, &hints, &log).await {
            let mut log = log.lock();
            for key in COUNTERS {
                let twice = log.acknowledged.insert((revision, key.to_owned()), value.clone());
                assert_eq!(twice, None, "{key} @{revision}");
            }
            done[at].fetch_add(1, Ordering::SeqCst);
        }
    }
}

async fn reads((world, stop, done, _, at): Run) {
    let mut before = 0;
    while !stop.load(Ordering::SeqCst) {
        sleep(THINK_TIME).await;
        let bound = world.sequencer.bound().await;
        let mut seen = Vec::new();
        for key in COUNTERS {
            seen.push(get_at(&world, key, bound).await.unwrap_or_else(|| panic!("{key} is gone")));
        }
        let [one, other] = &seen[..] else { unreachable!("two counters") };
        assert_eq!(one.value, other.value, "half of a transaction is seen @{bound}");
        assert!(one.mod_revision == other.mod_revision || one.value == text("0"), "{seen:?} @{bound}");
        let count: u64 = std::str::from_utf8(&one.value).expect("text").parse().expect("a number");
        assert!(count >= before, "the counters went back from {before} to {count} @{bound}");
        before = count;
        done[at].fetch_add(1, Ordering::SeqCst);
    }
}

/// Puts a key; `None`: the outcome is unknown.
pub async fn put(world: &ClusterHandle, key: &str, value: &str) -> Option<i64> {
    put_with(world, key, value, 0).await
}

/// The same with a lease.
pub async fn put_with(world: &ClusterHandle, key: &str, value: &str, lease: i64) -> Option<i64> {
    let put = PutRequest { key: text(key), value: text(value), lease, ..Default::default() };
    let anchor = user_key(key.as_bytes());
    let asked = world.ask_once(&anchor, region_request::Op::Put(put), WAIT_TIMEOUT);
    match timeout(WRITE_TIMEOUT, asked).await {
        Ok(region_response::Result::Put(put)) => Some(world.sequencer.uses(put.header.expect("a header").revision)),
        Ok(region_response::Result::Refusal(_)) | Err(_) => None,
        Ok(other) => panic!("{key}: {other:?}"),
    }
}

/// Reads a key, linearizably.
pub async fn get(world: &ClusterHandle, key: &str) -> Option<KeyValue> {
    get_at(world, key, 0).await
}

async fn get_at(world: &ClusterHandle, key: &str, read_at: i64) -> Option<KeyValue> {
    let range = Some(RangeRequest { key: text(key), ..Default::default() });
    let op = region_request::Op::Read(ReadRequest { range, read_at, ..Default::default() });
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match timeout(READ_TIMEOUT, world.ask(&user_key(key.as_bytes()), op.clone(), WAIT_TIMEOUT)).await {
            Ok(region_response::Result::Range(range)) => return range.kvs.into_iter().next(),
            Ok(other) => panic!("{key}: {other:?}"),
            Err(_) => assert!(Instant::now() < deadline, "{key} cannot be read"),
        }
    }
}

/// Raises both counters in one transaction, wherever they are. `None`: another transaction was in the way, or the outcome is unknown.
async fn raise(world: &ClusterHandle, hints: &LockHints, log: &Mutex<Log>) -> Option<(i64, String)> {
    let call = RequestContext::internal(WRITE_TIMEOUT);
    let mut parts: Vec<RegionLockSpec> = Vec::new();
    for key in COUNTERS.map(|key| user_key(key.as_bytes())) {
        let region: RegionId = world.client.find(&key, call).await.ok()?.region;
        let KeyRange { start, end } = KeyRange::single(key);
        let read = LockRead { start: start.clone(), end: end.clone(), count_only: false, ..LockRead::default() };
        let lock = LockRange { start, end, exclusive: true };
        match parts.last_mut().filter(|part| part.region == region) {
            Some(part) => {
                part.ranges.push(lock);
                part.reads.push(read);
            }
            None => {
                let (attaches, compares) = (Vec::new(), Vec::new());
                parts.push(RegionLockSpec {
                    early: true,
                    deferrable: true,
                    region,
                    ranges: vec![lock],
                    reads: vec![read],
                    puts: true,
                    attaches,
                    compares,
                })
            }
        }
    }
    let (locks, taken) = match TxnLocks::take(&world.client, hints, &parts, call).await {
        Ok(taken) => taken,
        Err(AcquireLocksError::Again(_)) => {
            sleep(POLL_INTERVAL).await;
            return None;
        }
        Err(AcquireLocksError::Failed(_)) => return None,
        Err(other) => panic!("{other:?}"),
    };
    let count = |kv: &KeyValue| std::str::from_utf8(&kv.value).expect("text").parse::<u64>().expect("a number");
    let found: Vec<&KeyValue> = taken.iter().flat_map(|taken| &taken.data).flat_map(|data| &data.kvs).collect();
    assert_eq!(found.len(), COUNTERS.len(), "both counters are there");
    assert_eq!(count(found[0]), count(found[1]), "half of a transaction has happened");
    let value = (count(found[0]) + 1).to_string();
    for key in COUNTERS {
        log.lock().tried.insert((key.to_owned(), value.clone()));
    }
    let shares = shares(&taken, &value);
    match locks.decide(shares, call).await {
        Ok(revision) => Some((world.sequencer.uses(revision), value)),
        Err(DecideError::Over | DecideError::Unknown(_)) => None,
        Err(other) => panic!("{other:?}"),
    }
}

fn shares(taken: &[GrantedLock], value: &str) -> Vec<TxnShare> {
    let mut sub = 0_u32;
    let share = |taken: &GrantedLock| {
        let kvs = taken.data.iter().flat_map(|data| &data.kvs);
        let changes: Vec<Change> = kvs
            .map(|kv| Change {
                key: user_key(&kv.key),
                supersedes: kv.mod_revision,
                create_revision: kv.create_revision,
                version: kv.version + 1,
                value: text(value),
                ..Default::default()
            })
            .collect();
        let subs = (sub..sub + changes.len() as u32).collect();
        sub += changes.len() as u32;
        TxnShare { key: taken.key.clone(), token: Some(taken.token), changes, subs, wipes: Vec::new() }
    };
    taken.iter().map(share).collect()
}

pub fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
