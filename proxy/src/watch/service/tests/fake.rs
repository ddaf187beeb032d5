//! A source and a cluster that are controlled by the test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use braid_proto::etcd::etcdserverpb::ResponseHeader;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use braid_proto::key::user_key;
use braid_store_client::read_revision::ReadBound;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::watch::batch::{EventBatch, RevisionEvents};
use crate::watch::service::WatchCluster;
use crate::watch::{EventReceiver, EventSource, SubscriptionId, SubscriptionSpec};

/// A log of events, and its subscribers.
pub struct FakeSource {
    state: Arc<Mutex<State>>,
    /// Changes whenever a subscriber makes progress, starts or ends.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    log: Vec<(i64, Arc<Vec<Event>>)>,
    /// The revision up to which the source knows everything.
    closed: i64,
    hearing: BTreeMap<SubscriptionId, FakeSubscription>,
    /// Keys without a leader.
    leaderless: Vec<Bytes>,
}

struct FakeSubscription {
    wanted: SubscriptionSpec,
    receiver: Arc<dyn EventReceiver>,
    /// The next revision to offer.
    next: i64,
    /// Whether its receiver had no room.
    waits: bool,
}

impl FakeSource {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { state: Arc::default(), changed: watch::Sender::new(()) })
    }

    /// Puts `key` with `value_bytes` at `revision`, and closes that revision.
    pub fn put(&self, key: &str, revision: i64, value_bytes: usize) {
        self.put_all(&[key], revision, value_bytes);
    }

    /// These keys have no leader from now on.
    pub fn without_leader(&self, keys: &[&str]) {
        self.state.lock().leaderless = keys.iter().map(|key| user_key(key.as_bytes())).collect();
    }

    /// Puts several keys at one revision.
    pub fn put_all(&self, keys: &[&str], revision: i64, value_bytes: usize) {
        let put = |key: &&str| {
            let value = vec![b'v'; value_bytes].into();
            let key = (*key).to_owned().into();
            let kv = KeyValue { key, mod_revision: revision, value, ..Default::default() };
            Event { kv: Some(kv), ..Default::default() }
        };
        let mut state = self.state.lock();
        state.log.push((revision, Arc::new(keys.iter().map(put).collect())));
        state.closed = revision;
        state.offer_all();
        drop(state);
        self.changed.send_replace(());
    }

    /// Nothing more will follow at or below `revision`.
    pub fn close(&self, revision: i64) {
        self.state.lock().closed = revision;
        self.changed.send_replace(());
    }

    /// Waits until `is_so` returns true for the number of subscriptions and the number of those waiting for room.
    pub async fn until(&self, is_so: impl Fn(usize, usize) -> bool) {
        let counts = |state: &State| (state.hearing.len(), state.hearing.values().filter(|one| one.waits).count());
        let mut changed = self.changed.subscribe();
        let so = changed.wait_for(|()| {
            let (all, waiting) = counts(&self.state.lock());
            is_so(all, waiting)
        });
        so.await.expect("the source stands");
    }
}

impl State {
    fn frontier(&self, id: SubscriptionId) -> Option<i64> {
        let hearing = self.hearing.get(&id)?;
        Some(if hearing.waits { hearing.next - 1 } else { self.closed.max(hearing.next - 1) })
    }

    fn offer_all(&mut self) {
        let Self { log, hearing, .. } = self;
        hearing.iter_mut().for_each(|(id, hearing)| hearing.offer(*id, log));
    }
}

impl FakeSubscription {
    fn offer(&mut self, id: SubscriptionId, log: &[(i64, Arc<Vec<Event>>)]) {
        for (revision, events) in log {
            if self.waits || *revision < self.next {
                continue;
            }
            let in_range = |event: &Event| {
                let kv = event.kv.as_ref().expect("a key");
                self.wanted.range.contains(&user_key(&kv.key))
            };
            if events.iter().all(in_range) {
                let batch = EventBatch::new(vec![RevisionEvents { revision: *revision, events: events.to_vec() }]);
                self.waits = self.receiver.take(id, &batch, 0) == 0;
            }
            if !self.waits {
                self.next = revision + 1;
            }
        }
    }
}

impl EventSource for FakeSource {
    fn subscribe(&self, id: SubscriptionId, wanted: SubscriptionSpec, receiver: Arc<dyn EventReceiver>) {
        let mut state = self.state.lock();
        let next = wanted.start;
        let mut hearing = FakeSubscription { wanted, receiver, next, waits: false };
        hearing.offer(id, &state.log);
        state.hearing.insert(id, hearing);
        drop(state);
        self.changed.send_replace(());
    }

    fn unsubscribe(&self, id: SubscriptionId) {
        self.state.lock().hearing.remove(&id);
        self.changed.send_replace(());
    }

    fn resume(&self, id: SubscriptionId) {
        let mut state = self.state.lock();
        let State { log, hearing, .. } = &mut *state;
        if let Some(hearing) = hearing.get_mut(&id) {
            hearing.waits = false;
            hearing.offer(id, log);
        }
        drop(state);
        self.changed.send_replace(());
    }

    fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>> {
        let state = self.state.lock();
        ids.iter().map(|id| state.frontier(*id)).collect()
    }

    fn wait_for(&self, id: SubscriptionId, revision: i64) -> BoxFuture<'static, ()> {
        let (state, mut changed) = (Arc::clone(&self.state), self.changed.subscribe());
        Box::pin(async move {
            let there = changed.wait_for(|()| state.lock().frontier(id).is_none_or(|frontier| frontier >= revision));
            _ = there.await;
        })
    }

    fn leaderless(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        let state = self.state.lock();
        let wants = |id: &SubscriptionId, key: &Bytes| {
            state.hearing.get(id).is_some_and(|hearing| hearing.wanted.range.contains(key))
        };
        ids.iter().filter(|id| state.leaderless.iter().any(|key| wants(id, key))).copied().collect()
    }
}

/// A cluster at a revision.
pub struct FakeCluster {
    pub revision: AtomicI64,
    pub leader: AtomicBool,
}

impl FakeCluster {
    pub fn at(revision: i64) -> Arc<Self> {
        Arc::new(Self { revision: AtomicI64::new(revision), leader: AtomicBool::new(true) })
    }
}

impl WatchCluster for FakeCluster {
    fn bound(&self, _: bool) -> BoxFuture<'static, ReadBound> {
        let bound = ReadBound { revision: self.revision.load(Ordering::SeqCst), compacted: 0 };
        Box::pin(std::future::ready(bound))
    }

    fn max_seen_revision(&self) -> i64 {
        self.revision.load(Ordering::SeqCst)
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 77, member_id: 5, revision, raft_term: 3 })
    }

    fn has_leader(&self) -> bool {
        self.leader.load(Ordering::SeqCst)
    }

    fn find_leader(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(self.has_leader()))
    }
}
