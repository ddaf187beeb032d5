//! The requests of a Kubernetes cluster's API servers to etcd. Each type of request is reported separately.
//!
//! Of a hundred operations of a worker, in random order:
//!
//! | | Operation |
//! |--:|---|
//! | 40 | `heartbeat`: update the lease object of one of the worker's own nodes, with a transaction on its mod_revision |
//! | 25 | `update`: the same with any pod, which other workers update too; after a `conflict` it is retried with the current revision |
//! | 20 | `event-create`: create an event object with an etcd lease, which the events of a minute share |
//! | 10 | `page`: the next 500 pods of a list; all pages are read at the revision of the first |
//! | 5 | `get`: read one pod |
//!
//! 1. If the worker has not seen a pod yet, it is first read (`get`), and updated by the next operation. An API server knows the
//!    mod_revision from its cache.
//! 2. The first three workers watch all pods, leases and events, like three API servers. The latency of the events is `watch-event`, and
//!    none of the workers' own updates may be missing.
//! 3. The first worker compacts every few minutes at the revision that it saw the previous time, as API servers do. A transaction on
//!    `compact_rev_key` decides which one may compact.
//! 4. At the end the leases of the events are revoked, which deletes the events.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{LeaseRevokeRequest, PutRequest, RangeRequest};
use bytes::{BufMut, Bytes, BytesMut};
use tonic::{Code, Status};

use super::client::{lost, wrong};
use super::update::{at_revision, revision_after};
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::client::{header_revision, prefix_end, range};
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::keys::KeyPicker;

pub mod compactor;
pub mod event_lease;
pub mod objects;
mod watcher;

use compactor::ApiServerCompactor;
use event_lease::EventLease;
use watcher::ApiServerWatcher;

/// The workload's name.
pub const NAME: &str = "kubernetes";

/// The settings of the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KubernetesSettings {
    /// Seconds from one compaction to the next.
    pub compaction_seconds: u32,
    /// TTL of the events' etcd leases.
    pub event_ttl_seconds: u32,
}

impl Default for KubernetesSettings {
    /// The defaults of API servers: five minutes, one hour.
    fn default() -> Self {
        Self { compaction_seconds: 300, event_ttl_seconds: 3_600 }
    }
}

/// Number of workers that watch.
const API_SERVERS: usize = 3;
/// Nodes of each worker.
const NODES: u64 = 16;
/// Keys of a page of a list.
const PAGE: i64 = 500;
/// How many pods' mod_revisions a worker remembers.
const CACHED_PODS: usize = 10_000;
/// Bytes at the start of a value that contain the start time of its update.
pub(super) const STAMP_BYTES: usize = 8;

/// One worker.
pub struct Kubernetes {
    picker: KeyPicker,
    settings: KubernetesSettings,
    /// Last known mod_revision of pods and of the worker's own nodes; 0: missing.
    pods: HashMap<u64, i64>,
    nodes: [i64; NODES as usize],
    /// The pod to update next.
    next_pod: Option<u64>,
    /// Where the list continues, and at which revision.
    list: Option<(Bytes, i64)>,
    events: EventLease,
    /// Events created by this worker so far.
    events_created: u64,
    /// Leases to revoke at the end.
    leases: Vec<i64>,
    /// With the time of the next compaction.
    compactor: Option<(ApiServerCompactor, Instant)>,
    watcher: Option<Rc<RefCell<ApiServerWatcher>>>,
}

impl Kubernetes {
    /// The operations of one worker.
    pub fn new(picker: KeyPicker, settings: KubernetesSettings) -> Self {
        Self {
            picker,
            settings,
            pods: HashMap::new(),
            nodes: [0; NODES as usize],
            next_pod: None,
            list: None,
            events: EventLease::default(),
            events_created: 0,
            leases: Vec::new(),
            compactor: None,
            watcher: None,
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(self.settings.compaction_seconds.into())
    }

    /// A value that contains its creation time.
    fn value(&mut self, client: &WorkerClient) -> Bytes {
        let value = self.picker.value();
        let mut stamped = BytesMut::with_capacity(value.len().max(STAMP_BYTES));
        stamped.put_u64_le(u64::try_from(client.common.begin.elapsed().as_nanos()).unwrap_or(u64::MAX));
        stamped.put_slice(value.get(STAMP_BYTES..).unwrap_or_default());
        stamped.freeze()
    }

    /// Puts a key if its mod_revision is `expected`. Returns whether it was, and the current mod_revision.
    async fn update(
        &mut self,
        client: &mut WorkerClient,
        put: PutRequest,
        expected: i64,
    ) -> Result<(bool, i64), WorkloadError> {
        let key = put.key.clone();
        let reply = client.kv.txn(at_revision(&key, expected, Request::RequestPut(put))).await?.into_inner();
        let revision = revision_after(&reply)?;
        if let (true, Some(watcher)) = (reply.succeeded, &self.watcher) {
            watcher.borrow_mut().acknowledged(revision);
        }
        Ok((reply.succeeded, revision))
    }

    async fn heartbeat(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let node = self.picker.below(NODES);
        let key = objects::node_key(client.number, node);
        let put = PutRequest { key, value: self.value(client), ..PutRequest::default() };
        let expected = self.nodes[node as usize];
        let (updated, revision) = self.update(client, put, expected).await?;
        self.nodes[node as usize] = revision;
        Ok(if updated { OpKind::Heartbeat } else { OpKind::UpdateConflict })
    }

    async fn update_pod(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let pod = self.next_pod.take().unwrap_or_else(|| self.picker.number());
        let Some(&expected) = self.pods.get(&pod) else {
            self.next_pod = Some(pod);
            return self.get_pod(client, pod).await;
        };
        let put = PutRequest { key: objects::pod_key(pod), value: self.value(client), ..PutRequest::default() };
        self.pods.remove(&pod);
        let (updated, revision) = self.update(client, put, expected).await?;
        self.pods.insert(pod, revision);
        if !updated {
            self.next_pod = Some(pod);
            return Ok(OpKind::UpdateConflict);
        }
        Ok(OpKind::Update)
    }

    async fn get_pod(&mut self, client: &mut WorkerClient, pod: u64) -> Result<OpKind, WorkloadError> {
        let get = RangeRequest { key: objects::pod_key(pod), ..RangeRequest::default() };
        let reply = client.kv.range(get).await?.into_inner();
        let Some(kv) = reply.kvs.first() else {
            return Err(Status::not_found("a loaded pod is missing").into());
        };
        if self.pods.len() == CACHED_PODS {
            self.pods.clear();
        }
        self.pods.insert(pod, kv.mod_revision);
        Ok(OpKind::Get)
    }

    async fn create_event(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let lease = self.events.next(&mut client.leases, self.settings.event_ttl_seconds.into()).await?;
        if self.leases.last() != Some(&lease) {
            self.leases.push(lease);
        }
        let key = objects::event_key(lease, client.number, self.events_created);
        self.events_created += 1;
        let put = PutRequest { key, value: self.value(client), lease, ..PutRequest::default() };
        let created = self.update(client, put, 0).await;
        match created {
            Ok((true, _)) => Ok(OpKind::EventCreate),
            Ok((false, revision)) => {
                Err(wrong(format_args!("an event with a unique name existed already @{revision}")))
            }
            Err(WorkloadError::Failed(status)) => Err(lost(lease, "when an event was created with it", status)),
            Err(trouble) => Err(trouble),
        }
    }

    async fn list_page(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let prefix = Bytes::from_static(objects::PODS.as_bytes());
        let (key, revision) = self.list.take().unwrap_or_else(|| (prefix.clone(), 0));
        let page = RangeRequest { limit: PAGE, revision, ..range(key, prefix_end(&prefix)) };
        let reply = match client.kv.range(page).await {
            Ok(reply) => reply.into_inner(),
            Err(status) if revision > 0 && status.code() == Code::OutOfRange => return Ok(OpKind::PageExpired),
            Err(status) => return Err(status.into()),
        };
        if let (true, Some(last)) = (reply.more, reply.kvs.last()) {
            let revision = if revision > 0 { revision } else { header_revision(&reply) };
            self.list = Some(([&last.key[..], b"\0"].concat().into(), revision));
        }
        match reply.kvs.is_empty() {
            true => Err(Status::not_found("a page of the pods that were loaded is empty").into()),
            false => Ok(OpKind::Page),
        }
    }
}

impl WorkloadDriver for Kubernetes {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        for node in 0..NODES {
            let get = RangeRequest { key: objects::node_key(client.number, node), ..RangeRequest::default() };
            let reply = client.kv.range(get).await?;
            self.nodes[node as usize] = reply.get_ref().kvs.first().map_or(0, |kv| kv.mod_revision);
        }
        if client.number < API_SERVERS {
            self.watcher = Some(ApiServerWatcher::start(client).await?);
        }
        if client.number == 0 {
            self.compactor = Some((ApiServerCompactor::start(&mut client.kv).await?, Instant::now() + self.interval()));
        }
        Ok(())
    }

    fn begin(&mut self, clock: RunClock) {
        if let Some(watcher) = &self.watcher {
            watcher.borrow_mut().begin(clock);
        }
        let first = clock.start + self.interval();
        if let Some((_, due)) = &mut self.compactor {
            *due = first;
        }
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let interval = self.interval();
        if let Some((compactor, due)) = &mut self.compactor
            && *due <= Instant::now()
        {
            *due = Instant::now() + interval;
            let compacted = compactor.compact(&mut client.kv).await?;
            return Ok(if compacted { OpKind::Compaction } else { OpKind::UpdateConflict });
        }
        if self.next_pod.is_some() {
            return self.update_pod(client).await;
        }
        match self.picker.below(100) {
            0..40 => self.heartbeat(client).await,
            40..65 => self.update_pod(client).await,
            65..85 => self.create_event(client).await,
            85..95 => self.list_page(client).await,
            _ => {
                let pod = self.picker.number();
                self.get_pod(client, pod).await
            }
        }
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        if let Some(watcher) = &self.watcher {
            watcher::complete(watcher).await?;
        }
        for id in std::mem::take(&mut self.leases) {
            match client.leases.lease_revoke(LeaseRevokeRequest { id }).await {
                // It may have expired during the run.
                Err(status) if status.code() != Code::NotFound => return Err(status.into()),
                _ => {}
            }
        }
        Ok(())
    }

    fn aside(&mut self) -> Option<(OpKind, Latencies)> {
        let watcher = self.watcher.take()?;
        let latencies = watcher.borrow_mut().take_latencies();
        Some((OpKind::WatchEvent, latencies))
    }
}
