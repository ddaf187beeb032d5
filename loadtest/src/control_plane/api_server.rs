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

use super::cache::Cache;
use super::context::ControlPlaneContext;
use super::ledger::ObjectState;
use super::locked;
use super::objects::Resource;
use super::reflector::Reflector;
use super::retry::{ATTEMPT_TIMEOUT, ApiCallAttempts, unanswered, within};
use super::stats::ApiRequestKind;
use super::values::ObjectStage;
use crate::client::{AuthChannel, EndpointAddress, LeaseConnection, WriteFailure, unlimited};
use crate::runner::light_client::{self, LightCallError};
use crate::workload::kubernetes::compactor::ApiServerCompactor;
use crate::workload::kubernetes::event_lease::EventLease;
use crate::workload::update::{at_revision, found, revision_after};

/// An etcd lease lasts so much longer than an event's TTL, because later events share it.
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// Interval between two comparisons of a cache with the ledger.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The server.
pub struct ApiServer {
    context: Arc<ControlPlaneContext>,
    /// The number of its own endpoint.
    home: usize,
    /// Connections to each endpoint: for transactions, for gets, and for rare calls.
    txns: Vec<light_client::LightChannel>,
    gets: Vec<light_client::LightChannel>,
    channels: Vec<AuthChannel>,
    events: tokio::sync::Mutex<EventLease>,
    caches: Mutex<Caches>,
    /// Its caches are filled, so a load balancer would send it requests.
    ready: AtomicBool,
}

impl ApiServer {
    /// A server that has not been started. `home` is the number of its own endpoint.
    pub fn new(context: Arc<ControlPlaneContext>, home: usize) -> anyhow::Result<Self> {
        let lines = |path| {
            context
                .endpoints
                .iter()
                .map(|address| light_client::LightChannel::new(address, path))
                .collect::<anyhow::Result<_>>()
        };
        let (txns, gets) = (lines(light_client::TXN)?, lines(light_client::RANGE)?);
        let channels = context.endpoints.iter().map(EndpointAddress::channel_lazy).collect();
        let (events, caches, ready) = Default::default();
        Ok(Self { context, home, txns, gets, channels, events, caches, ready })
    }

    /// Starts it, or restarts it: drops its caches and watches, and waits until it has listed all resources, all at once.
    pub async fn start(&self) -> anyhow::Result<()> {
        self.ready.store(false, Ordering::Relaxed);
        let (mut caches, mut lists) = (Caches::default(), Vec::new());
        for resource in Resource::ALL {
            let (cache, (filled, list)) = (Arc::clone(&caches.all[resource as usize]), oneshot::channel());
            caches.reflectors.spawn(Reflector::new(Arc::clone(&self.context), resource, cache, self.home).run(filled));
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
        let (cache, expire) = (self.cache(resource), self.context.may_expire(resource));
        let (mut revision, mut moved) = (0, Instant::now());
        loop {
            {
                let cache = locked(&cache);
                let Some((number, written)) = self.context.ledger.difference(resource, &cache.stamps, expire) else {
                    return Ok(());
                };
                if cache.revision != revision {
                    (revision, moved) = (cache.revision, Instant::now());
                }
                if moved.elapsed() > ATTEMPT_TIMEOUT {
                    let (key, cached) = (self.context.objects.key(resource, number), cache.stamps.get(number));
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
    pub async fn put(&self, request: ApiRequestKind, resource: Resource, number: u64, age: ObjectStage, due: Instant) {
        self.write(request, resource, number, ObjectWrite::Put { age, lease: 0 }, due).await;
    }

    /// Creates an event with an etcd lease.
    pub async fn create_event(&self, number: u64) {
        let due = Instant::now();
        let put = ObjectWrite::Put { age: ObjectStage::Grown, lease: self.event_lease().await };
        self.write(ApiRequestKind::EventCreate, Resource::Event, number, put, due).await;
    }

    /// Deletes a pod.
    pub async fn delete_pod(&self, number: u64) {
        self.write(ApiRequestKind::PodDelete, Resource::Pod, number, ObjectWrite::Delete, Instant::now()).await;
    }

    /// Reads a pod, which must be as it was last written.
    pub async fn get_pod(&self, number: u64) {
        let (due, known) = (Instant::now(), self.context.ledger.claim(Resource::Pod, number).await);
        let get = RangeRequest { key: self.context.objects.key(Resource::Pod, number), ..RangeRequest::default() };
        if let Some(AttemptResponse { answer, .. }) =
            self.send::<RangeResponse>(ApiRequestKind::PodGet, &self.gets, &get).await
        {
            self.context.records.add(ApiRequestKind::PodGet, due.elapsed());
            let (read, key) = (stamp_of(answer.kvs.first()), get.key.escape_ascii());
            if read != known && (read.exists() || known.exists()) {
                self.context.report_violation(&anyhow::anyhow!("WRONG: {key} has {known}, but a get has found {read}"));
            }
        }
        self.context.ledger.release(Resource::Pod, number, known);
    }

    /// Compacts at this interval, until it is dropped. As in API servers, a compaction that fails is left to the next time.
    pub async fn compact(&self, interval: Duration) {
        let mut attempts = self.attempts();
        let mut compactor = loop {
            match within(ApiServerCompactor::start(&mut unlimited(self.channels[attempts.endpoint()].clone()))).await {
                Ok(compactor) => break compactor,
                Err(status) => self.context.records.add_failure(ApiRequestKind::Compaction, &status),
            }
            attempts.on_failure().await;
        };
        sleep(interval).await;
        loop {
            let (begin, mut kv) = (Instant::now(), unlimited(self.channels[attempts.endpoint()].clone()));
            match within(compactor.compact(&mut kv)).await {
                Ok(true) => self.context.records.add(ApiRequestKind::Compaction, begin.elapsed()),
                Ok(false) => self.context.records.add_conflict(ApiRequestKind::Compaction),
                Err(status) if WriteFailure::of(&status) == WriteFailure::NotSent => {
                    attempts.on_failure().await;
                    continue;
                }
                Err(status) => self.context.records.add_failure(ApiRequestKind::Compaction, &status),
            }
            attempts.on_success();
            sleep(interval).await;
        }
    }

    async fn write(&self, request: ApiRequestKind, resource: Resource, number: u64, write: ObjectWrite, due: Instant) {
        let ControlPlaneContext { objects, ledger, records, .. } = &*self.context;
        let before = ledger.claim(resource, number).await;
        let (begin, key) = (Instant::now(), objects.key(resource, number));
        let (value, change) = match write {
            ObjectWrite::Put { age, lease } if !before.deleted => {
                let value = objects.values.value(resource, number, age, begin - self.context.begin);
                let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
                (Some(value), Change::RequestPut(put))
            }
            ObjectWrite::Delete if before.exists() => {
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
            Err(error) => self.context.report_violation(&error.context(key.escape_ascii().to_string())),
        }
    }

    /// Sends a request until it is answered; none if it is rejected.
    async fn send<A: Message + Default>(
        &self,
        kind: ApiRequestKind,
        lines: &[light_client::LightChannel],
        request: &impl Message,
    ) -> Option<AttemptResponse<A>> {
        let _in_progress = self.context.begin_call();
        let (mut attempts, mut repeated) = (self.attempts(), false);
        loop {
            let attempt = timeout(ATTEMPT_TIMEOUT, lines[attempts.endpoint()].call(request)).await;
            match attempt.unwrap_or_else(|_| Err(LightCallError::Failed(unanswered()))) {
                Ok(answer) => return Some(AttemptResponse { answer, repeated }),
                Err(LightCallError::NotSent) => {}
                Err(LightCallError::Failed(status)) => {
                    self.context.records.add_failure(kind, &status);
                    if WriteFailure::of(&status) == WriteFailure::Refused {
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
        let ttl = (self.context.event_ttl + LEASE_REUSE).as_secs().cast_signed();
        let (mut current, mut attempts) = (self.events.lock().await, self.attempts());
        loop {
            let mut leases = LeaseConnection::new(self.channels[attempts.endpoint()].clone());
            match within(current.next(&mut leases, ttl)).await {
                Ok(lease) => return lease,
                Err(status) => self.context.records.add_failure(ApiRequestKind::EventCreate, &status),
            }
            attempts.on_failure().await;
        }
    }

    fn attempts(&self) -> ApiCallAttempts {
        ApiCallAttempts::new(self.home, self.channels.len())
    }
}

/// The caches of one start. Their reflectors end when this is dropped.
#[derive(Default)]
struct Caches {
    all: [Arc<Mutex<Cache>>; Resource::ALL.len()],
    reflectors: JoinSet<()>,
}

#[derive(Clone, Copy)]
enum ObjectWrite {
    Put { age: ObjectStage, lease: i64 },
    Delete,
}

struct AttemptResponse<A> {
    answer: A,
    /// An earlier attempt may have happened.
    repeated: bool,
}

/// The state of an object after a put of this value, or after a delete. Fails if the answer cannot be true.
fn outcome(
    before: ObjectState,
    value: Option<&Bytes>,
    answered: &AttemptResponse<TxnResponse>,
) -> anyhow::Result<ObjectState> {
    let AttemptResponse { answer, repeated } = answered;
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
    Ok(ObjectState::new(revision, before.version + 1))
}

fn stamp_of(kv: Option<&KeyValue>) -> ObjectState {
    kv.map_or_else(ObjectState::default, |kv| {
        ObjectState::new(kv.mod_revision, u32::try_from(kv.version).unwrap_or(u32::MAX))
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::ResponseOp;
    use braid_proto::etcd::etcdserverpb::response_op::Response;

    use super::*;

    #[test]
    fn a_comparison_fails_only_after_an_attempt_of_the_same_write() {
        let (before, ours) = (ObjectState::new(5, 1), Bytes::from_static(b"ours"));
        let after = |value: Option<&Bytes>, read: Option<&'static str>, repeated| {
            let kv = |value: &'static str| KeyValue {
                value: value.into(),
                mod_revision: 9,
                version: 2,
                ..Default::default()
            };
            let range = RangeResponse { kvs: read.map(kv).into_iter().collect(), ..RangeResponse::default() };
            let responses = vec![ResponseOp { response: Some(Response::ResponseRange(range)) }];
            outcome(
                before,
                value,
                &AttemptResponse { answer: TxnResponse { responses, ..Default::default() }, repeated },
            )
            .ok()
        };
        assert_eq!(after(Some(&ours), Some("ours"), true), Some(ObjectState::new(9, 2)));
        assert_eq!(after(None, None, true), Some(before.into_deleted()));
        assert_eq!(after(Some(&ours), Some("ours"), false), None);
        assert_eq!(after(Some(&ours), Some("theirs"), true), None);
        assert_eq!(after(Some(&ours), None, true), None);
        assert_eq!(after(None, Some("theirs"), true), None);
    }
}
