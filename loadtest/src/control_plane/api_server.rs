//! One API server. When it starts, it fills a cache of every resource (`reflector`). It reads and changes objects for nodes, controllers
//! and users, by transactions on their mod_revisions.
//!
//! It sends requests to its own endpoint, and to the next one while that fails. A failed request is sent again unchanged, as its client
//! would. If a write of unknown outcome has happened, the comparison fails the next time, and the transaction reads the write's own value.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_proto::etcd::etcdserverpb::request_op::Request as Change;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::attempts::{ATTEMPT_TIMEOUT, Attempts, unanswered, within};
use super::cache::Cache;
use super::ledger::Stamp;
use super::locked;
use super::objects::Resource;
use super::records::Request;
use super::reflector::Reflector;
use super::shared::Shared;
use super::values::Age;
use crate::client::{Address, Channel, Failure, Leases, unlimited};
use crate::runner::light::{self, Unanswered};
use crate::workload::kubernetes::compactor::Compactor;
use crate::workload::kubernetes::event_lease::EventLease;
use crate::workload::update::{at_revision, found, revision_after};

/// An etcd lease lasts so much longer than an event's TTL, because later events share it.
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// Interval between two comparisons of a cache with the ledger.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The server.
pub struct ApiServer {
    shared: Arc<Shared>,
    /// The number of its own endpoint.
    home: usize,
    /// Connections to each endpoint: for transactions, for gets, and for rare calls.
    txns: Vec<light::Channel>,
    gets: Vec<light::Channel>,
    channels: Vec<Channel>,
    events: tokio::sync::Mutex<EventLease>,
    caches: Mutex<Caches>,
    /// Its caches are filled, so a load balancer would send it requests.
    ready: AtomicBool,
}

impl ApiServer {
    /// A server that has not been started. `home` is the number of its own endpoint.
    pub fn new(shared: Arc<Shared>, home: usize) -> anyhow::Result<Self> {
        let lines = |path| {
            shared.endpoints.iter().map(|address| light::Channel::new(address, path)).collect::<anyhow::Result<_>>()
        };
        let (txns, gets) = (lines(light::TXN)?, lines(light::RANGE)?);
        let channels = shared.endpoints.iter().map(Address::channel_lazy).collect();
        let (events, caches, ready) = Default::default();
        Ok(Self { shared, home, txns, gets, channels, events, caches, ready })
    }

    /// Starts it, or restarts it: drops its caches and watches, and waits until it has listed all resources, all at once.
    pub async fn start(&self) -> anyhow::Result<()> {
        self.ready.store(false, Ordering::Relaxed);
        let (mut caches, mut lists) = (Caches::default(), Vec::new());
        for resource in Resource::ALL {
            let (cache, (filled, list)) = (Arc::clone(&caches.all[resource as usize]), oneshot::channel());
            caches.reflectors.spawn(Reflector::new(Arc::clone(&self.shared), resource, cache, self.home).run(filled));
            lists.push(list);
        }
        *locked(&self.caches) = caches;
        futures::future::try_join_all(lists).await.context("a list has failed")?;
        self.ready.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether it takes requests.
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    pub fn cache(&self, resource: Resource) -> Arc<Mutex<Cache>> {
        Arc::clone(&locked(&self.caches).all[resource as usize])
    }

    /// Waits until a cache has everything that was written. Fails if it has not, and has stopped moving.
    pub async fn complete(&self, resource: Resource) -> anyhow::Result<()> {
        let (cache, expire) = (self.cache(resource), self.shared.may_expire(resource));
        let (mut revision, mut moved) = (0, Instant::now());
        loop {
            {
                let cache = locked(&cache);
                let Some((number, written)) = self.shared.ledger.difference(resource, &cache.stamps, expire) else {
                    return Ok(());
                };
                if cache.revision != revision {
                    (revision, moved) = (cache.revision, Instant::now());
                }
                if moved.elapsed() > ATTEMPT_TIMEOUT {
                    let (key, cached) = (self.shared.objects.key(resource, number), cache.stamps.get(number));
                    ensure!(revision > 0, "an API server cannot list {} at the end", resource.name());
                    bail!(
                        "LOST: {} has {written}, but a cache at revision {revision} has {cached}",
                        key.escape_ascii()
                    );
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates or updates an object, unless it has been deleted. Latency counts from `due`.
    pub async fn put(&self, request: Request, resource: Resource, number: u64, age: Age, due: Instant) {
        self.write(request, resource, number, Write::Put { age, lease: 0 }, due).await;
    }

    /// Creates an event with an etcd lease.
    pub async fn create_event(&self, number: u64) {
        let due = Instant::now();
        let put = Write::Put { age: Age::Grown, lease: self.event_lease().await };
        self.write(Request::EventCreate, Resource::Event, number, put, due).await;
    }

    /// Deletes a pod.
    pub async fn delete_pod(&self, number: u64) {
        self.write(Request::PodDelete, Resource::Pod, number, Write::Delete, Instant::now()).await;
    }

    /// Reads a pod, which must be as it was last written.
    pub async fn get_pod(&self, number: u64) {
        let (due, known) = (Instant::now(), self.shared.ledger.claim(Resource::Pod, number).await);
        let get = RangeRequest { key: self.shared.objects.key(Resource::Pod, number), ..RangeRequest::default() };
        if let Some(Answered { answer, .. }) = self.send::<RangeResponse>(Request::PodGet, &self.gets, &get).await {
            self.shared.records.add(Request::PodGet, due.elapsed());
            let (read, key) = (stamp_of(answer.kvs.first()), get.key.escape_ascii());
            if read != known && (read.exists() || known.exists()) {
                self.shared.blame(&anyhow::anyhow!("WRONG: {key} has {known}, but a get has found {read}"));
            }
        }
        self.shared.ledger.release(Resource::Pod, number, known);
    }

    /// Compacts at this interval, until it is dropped. As in API servers, a compaction that fails is left to the next time.
    pub async fn compact(&self, interval: Duration) {
        let mut attempts = self.attempts();
        let mut compactor = loop {
            match within(Compactor::start(&mut unlimited(self.channels[attempts.endpoint()].clone()))).await {
                Ok(compactor) => break compactor,
                Err(status) => self.shared.records.add_failure(Request::Compaction, &status),
            }
            attempts.on_failure().await;
        };
        sleep(interval).await;
        loop {
            let (begin, mut kv) = (Instant::now(), unlimited(self.channels[attempts.endpoint()].clone()));
            match within(compactor.compact(&mut kv)).await {
                Ok(true) => self.shared.records.add(Request::Compaction, begin.elapsed()),
                Ok(false) => self.shared.records.add_conflict(Request::Compaction),
                Err(status) if Failure::of(&status) == Failure::NotSent => {
                    attempts.on_failure().await;
                    continue;
                }
                Err(status) => self.shared.records.add_failure(Request::Compaction, &status),
            }
            attempts.on_success();
            sleep(interval).await;
        }
    }

    async fn write(&self, request: Request, resource: Resource, number: u64, write: Write, due: Instant) {
        let Shared { objects, ledger, records, .. } = &*self.shared;
        let before = ledger.claim(resource, number).await;
        let (begin, key) = (Instant::now(), objects.key(resource, number));
        let (value, change) = match write {
            Write::Put { age, lease } if !before.deleted => {
                let value = objects.values.value(resource, number, age, begin - self.shared.begin);
                let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
                (Some(value), Change::RequestPut(put))
            }
            Write::Delete if before.exists() => {
                (None, Change::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() }))
            }
            _ => return ledger.release(resource, number, before),
        };
        let txn = at_revision(&key, before.revision, change);
        let Some(answered) = self.send::<TxnResponse>(request, &self.txns, &txn).await else {
            return ledger.release(resource, number, before);
        };
        records.add_write(request, due.elapsed(), begin.elapsed());
        if !answered.answer.succeeded {
            records.add_conflict(request);
        }
        match outcome(before, value.as_ref(), &answered) {
            Ok(after) => ledger.release(resource, number, after),
            Err(error) => self.shared.blame(&error.context(key.escape_ascii().to_string())),
        }
    }

    /// Sends a request until it is answered; none if it is refused.
    async fn send<A: Message + Default>(
        &self,
        kind: Request,
        lines: &[light::Channel],
        request: &impl Message,
    ) -> Option<Answered<A>> {
        let _in_progress = self.shared.begin_call();
        let (mut attempts, mut repeated) = (self.attempts(), false);
        loop {
            let attempt = timeout(ATTEMPT_TIMEOUT, lines[attempts.endpoint()].call(request)).await;
            match attempt.unwrap_or_else(|_| Err(Unanswered::Failed(unanswered()))) {
                Ok(answer) => return Some(Answered { answer, repeated }),
                Err(Unanswered::NotSent) => {}
                Err(Unanswered::Failed(status)) => {
                    self.shared.records.add_failure(kind, &status);
                    if Failure::of(&status) == Failure::Refused {
                        return None;
                    }
                    repeated = true;
                }
            }
            attempts.on_failure().await;
        }
    }

    /// The etcd lease for the next event.
    async fn event_lease(&self) -> i64 {
        let ttl = (self.shared.event_ttl + LEASE_REUSE).as_secs().cast_signed();
        let (mut current, mut attempts) = (self.events.lock().await, self.attempts());
        loop {
            let mut leases = Leases::new(self.channels[attempts.endpoint()].clone());
            match within(current.next(&mut leases, ttl)).await {
                Ok(lease) => return lease,
                Err(status) => self.shared.records.add_failure(Request::EventCreate, &status),
            }
            attempts.on_failure().await;
        }
    }

    fn attempts(&self) -> Attempts {
        Attempts::new(self.home, self.channels.len())
    }
}

/// The caches of one start. Their reflectors end when this is dropped.
#[derive(Default)]
struct Caches {
    all: [Arc<Mutex<Cache>>; Resource::ALL.len()],
    reflectors: JoinSet<()>,
}

#[derive(Clone, Copy)]
enum Write {
    Put { age: Age, lease: i64 },
    Delete,
}

struct Answered<A> {
    answer: A,
    /// An earlier attempt may have happened.
    repeated: bool,
}

/// The state of an object after a put of this value, or after a delete. Fails if the answer cannot be true.
fn outcome(before: Stamp, value: Option<&Bytes>, answered: &Answered<TxnResponse>) -> anyhow::Result<Stamp> {
    let Answered { answer, repeated } = answered;
    if !answer.succeeded {
        let kv = found(answer).context("WRONG")?;
        let read = stamp_of(kv);
        let own = kv.map(|kv| &kv.value) == value && (kv.is_none() || read.version == before.version + 1);
        ensure!(*repeated && own, "WRONG: it has {before}, but a transaction has failed and found {read}");
    }
    if value.is_none() {
        return Ok(before.into_deleted());
    }
    let revision = revision_after(answer).context("WRONG")?;
    ensure!(revision > before.revision, "WRONG: it has {before}, but the next put has revision {revision}");
    Ok(Stamp::new(revision, before.version + 1))
}

fn stamp_of(kv: Option<&KeyValue>) -> Stamp {
    kv.map_or_else(Stamp::default, |kv| Stamp::new(kv.mod_revision, u32::try_from(kv.version).unwrap_or(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::ResponseOp;
    use braid_proto::etcd::etcdserverpb::response_op::Response;

    use super::*;

    #[test]
    fn a_comparison_fails_only_after_an_attempt_of_the_same_write() {
        let (before, ours) = (Stamp::new(5, 1), Bytes::from_static(b"ours"));
        let after = |value: Option<&Bytes>, read: Option<&'static str>, repeated| {
            let kv = |value: &'static str| KeyValue {
                value: value.into(),
                mod_revision: 9,
                version: 2,
                ..Default::default()
            };
            let range = RangeResponse { kvs: read.map(kv).into_iter().collect(), ..RangeResponse::default() };
            let responses = vec![ResponseOp { response: Some(Response::ResponseRange(range)) }];
            outcome(before, value, &Answered { answer: TxnResponse { responses, ..Default::default() }, repeated }).ok()
        };
        assert_eq!(after(Some(&ours), Some("ours"), true), Some(Stamp::new(9, 2)));
        assert_eq!(after(None, None, true), Some(before.into_deleted()));
        assert_eq!(after(Some(&ours), Some("ours"), false), None);
        assert_eq!(after(Some(&ours), Some("theirs"), true), None);
        assert_eq!(after(Some(&ours), None, true), None);
        assert_eq!(after(None, Some("theirs"), true), None);
    }
}
