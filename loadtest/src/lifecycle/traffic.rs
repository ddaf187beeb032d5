//! An open loop of gets, puts and two-key transactions on uniform keys, and a watch of all keys.
//!
//! No request is retried. A request counts at the time when it starts, and a failed one counts in the latencies too. An event's
//! latency lasts from the start of a successful write until both its response and its event have arrived.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, interval, sleep, timeout};
use tonic::Status;

use super::ledger::WriteLedger;
use super::objects::{ObjectGenerator, PREFIX};
use crate::client::{EndpointAddress, KvConnection, header_revision, prefix_end};
use crate::histogram::Latencies;
use crate::session::{Idempotent, Puts, SessionPool, SessionRetryPolicy};

/// Longer than the servers' own timeout, so that their error is reported.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Requests and events that take longer are counted.
const SLOW: Duration = Duration::from_millis(100);
const BACKOFF: Backoff = Backoff::from_millis(100, 5_000);
/// The timeline has at most this many points, each over at least `POINT_LENGTH_MIN`.
const POINTS_MAX: u32 = 300;
const POINT_LENGTH_MIN: Duration = Duration::from_secs(3);

/// The running load. It stops when this is dropped.
pub(super) struct LifecycleTraffic {
    client: Arc<TrafficClient>,
    /// Requests on their way to `samples`. Both are in the order of their starts.
    started: mpsc::UnboundedReceiver<JoinHandle<RequestSample>>,
    samples: Vec<RequestSample>,
    generator: JoinSet<()>,
    watcher: JoinSet<()>,
    stall_timeout: Duration,
}

/// The requests of a time span.
#[derive(Default)]
pub(super) struct TrafficWindow {
    pub latencies: Latencies,
    pub errors: BTreeMap<String, u64>,
    pub longest_event: Option<Duration>,
    pub slow_requests: u64,
    pub slow_events: u64,
}

impl TrafficWindow {
    pub fn millis(&self, quantile: f64) -> Option<f64> {
        (self.latencies.count() > 0).then(|| 1e3 * self.latencies.quantile(quantile).as_secs_f64())
    }

    pub fn longest_event_millis(&self) -> Option<f64> {
        self.longest_event.map(|latency| 1e3 * latency.as_secs_f64())
    }

    fn record(&mut self, sample: &RequestSample) {
        self.latencies.record(sample.latency);
        self.longest_event = self.longest_event.max(sample.event_latency);
        self.slow_requests += u64::from(sample.latency > SLOW);
        self.slow_events += u64::from(sample.event_latency > Some(SLOW));
        if let Some(error) = &sample.error {
            *self.errors.entry(error.clone()).or_default() += 1;
        }
    }
}

impl LifecycleTraffic {
    pub async fn start(
        endpoint: &EndpointAddress,
        objects: &ObjectGenerator,
        rate: u32,
        stall_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let policy = SessionRetryPolicy { total: stall_timeout, ..SessionRetryPolicy::default() };
        let mut session = SessionPool::new(std::slice::from_ref(endpoint), 1, policy).session(0);
        let first = session.call(RangeRequest { key: objects.space.key(0), ..RangeRequest::default() }).await?;
        let revision = header_revision(&first);
        let client = Arc::new(TrafficClient {
            kv: session.kv().clone(),
            objects: objects.clone(),
            ledger: Mutex::new(WriteLedger::new(revision)),
            watched_revision: watch::Sender::new(revision),
        });
        let ((sender, started), mut generator, mut watcher) =
            (mpsc::unbounded_channel(), JoinSet::new(), JoinSet::new());
        watcher.spawn(Arc::clone(&client).keep_watching(endpoint.clone()));
        generator.spawn(Arc::clone(&client).generate(rate, Random::new(revision.cast_unsigned(), 1), sender));
        Ok(Self { client, started, samples: Vec::new(), generator, watcher, stall_timeout })
    }

    /// How many keys were written so far, and the newest revision.
    pub fn acknowledged(&self) -> (u64, i64) {
        self.client.ledger().acknowledged_total
    }

    /// The requests that started in a past span. Waits until they have ended.
    pub async fn window(&mut self, span: Range<Instant>) -> TrafficWindow {
        let mut window = TrafficWindow::default();
        self.add_to(&mut window, span).await;
        window
    }

    /// Adds those requests to an existing window.
    pub async fn add_to(&mut self, window: &mut TrafficWindow, span: Range<Instant>) {
        while self.samples.last().is_none_or(|last| last.start < span.end)
            && let Some(request) = self.started.recv().await
        {
            self.samples.push(request.await.expect("requests do not panic"));
        }
        let position = |time| self.samples.partition_point(|sample| sample.start < time);
        self.samples[position(span.start)..position(span.end)].iter().for_each(|sample| window.record(sample));
    }

    /// Seconds since `origin`, and the p99 in milliseconds around each.
    pub async fn timeline(&mut self, origin: Instant) -> Vec<(f64, f64)> {
        let (now, mut points) = (Instant::now(), Vec::new());
        let mut start = self.samples.first().map_or(now, |first| first.start);
        let length = ((now - start) / POINTS_MAX).max(POINT_LENGTH_MIN);
        while start < now {
            let end = now.min(start + length);
            let middle = (start + (end - start) / 2 - origin).as_secs_f64();
            points.extend(self.window(start..end).await.millis(0.99).map(|p99| (middle, p99)));
            start = end;
        }
        points
    }

    /// Stops the load, and waits until the watch has delivered a final put, and so all earlier events.
    pub async fn finish(mut self) -> anyhow::Result<WriteLedger> {
        self.generator.shutdown().await;
        self.window(Instant::now()..Instant::now()).await;
        let (began, mut backoff) = (Instant::now(), BACKOFF);
        let revision = loop {
            match with_timeout(self.client.write(&[0])).await {
                Ok(revision) => break revision,
                Err(error) => ensure!(began.elapsed() < self.stall_timeout, "the final put failed: {error}"),
            }
            sleep(backoff.advance()).await;
        };
        let mut watched = self.client.watched_revision.subscribe();
        while *watched.borrow_and_update() < revision {
            let changed = timeout(self.stall_timeout, watched.changed()).await;
            changed.with_context(|| format!("the watch has stalled before revision {revision}"))??;
        }
        self.watcher.shutdown().await;
        Ok(std::mem::take(&mut *self.client.ledger()))
    }
}

struct RequestSample {
    start: Instant,
    latency: Duration,
    /// None for a get, and for a failed write.
    event_latency: Option<Duration>,
    error: Option<String>,
}

struct TrafficClient {
    kv: KvConnection,
    objects: ObjectGenerator,
    ledger: Mutex<WriteLedger>,
    /// The ledger has the events up to here, inclusive.
    watched_revision: watch::Sender<i64>,
}

impl TrafficClient {
    async fn generate(
        self: Arc<Self>,
        rate: u32,
        mut random: Random,
        started: mpsc::UnboundedSender<JoinHandle<RequestSample>>,
    ) {
        let (mut ticks, count) = (interval(Duration::from_secs(1) / rate), self.objects.space.count);
        for keys_written in (0..=2).cycle() {
            ticks.tick().await;
            let (client, start, key) = (Arc::clone(&self), Instant::now(), random.below(count));
            let keys = [key, (key + 1 + random.below(count - 1)) % count];
            _ = started.send(tokio::spawn(async move {
                let written = match keys_written {
                    0 => with_timeout(client.get(key)).await.map(|()| None),
                    _ => with_timeout(client.write(&keys[..keys_written])).await.map(Some),
                };
                let (latency, mut event_latency) = (start.elapsed(), None);
                if let Ok(Some(revision)) = written {
                    let mut watched = client.watched_revision.subscribe();
                    // The ledger reports an event that never arrives.
                    _ = timeout(REQUEST_TIMEOUT, watched.wait_for(|watched| *watched >= revision)).await;
                    event_latency = Some(start.elapsed());
                }
                RequestSample { start, latency, event_latency, error: written.err() }
            }));
        }
    }

    async fn get(&self, key: u64) -> Result<(), Status> {
        let revision_min = self.ledger().revision_min(key);
        let request = RangeRequest { key: self.objects.space.key(key), ..RangeRequest::default() };
        let found = self.kv.clone().range(request).await?.into_inner().kvs;
        self.ledger().check_get(key, revision_min, found.first().and_then(|found| self.objects.parse(found)));
        Ok(())
    }

    /// Returns the revision.
    async fn write(&self, keys: &[u64]) -> Result<i64, Status> {
        let id = self.ledger().begin_write(keys);
        let put = |key: &u64| {
            let (key, value) = self.objects.entry(*key, id);
            PutRequest { key, value, ..PutRequest::default() }
        };
        let mut kv = self.kv.clone();
        let header = match keys {
            [key] => kv.put(put(key)).await?.into_inner().header,
            _ => Puts(keys.iter().map(put).collect()).send(&mut kv).await?.into_inner().header,
        };
        let revision = header.map_or(0, |header| header.revision);
        self.ledger().acknowledge(id, revision);
        Ok(revision)
    }

    async fn keep_watching(self: Arc<Self>, endpoint: EndpointAddress) {
        let mut backoff = BACKOFF;
        while let Err(error) = self.watch(&endpoint).await {
            eprintln!("resuming the watch: {error:#}");
            sleep(backoff.advance()).await;
        }
    }

    async fn watch(&self, endpoint: &EndpointAddress) -> anyhow::Result<()> {
        let (key, start_revision) = (Bytes::from(PREFIX), self.ledger().last_revision + 1);
        let create = WatchCreateRequest { range_end: prefix_end(&key), key, start_revision, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(endpoint.channel().await?).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(stream::iter([create]).chain(stream::pending())).await?.into_inner();
        loop {
            let response = responses.message().await?.context("the stream has ended")?;
            ensure!(!response.canceled, "it was cancelled: {}", response.cancel_reason);
            let mut ledger = self.ledger();
            for event in &response.events {
                ledger.on_event(event.kv.as_ref().and_then(|found| self.objects.parse(found)));
            }
            if !response.events.is_empty() {
                self.watched_revision.send_replace(ledger.last_revision);
            }
        }
    }

    fn ledger(&self) -> MutexGuard<'_, WriteLedger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, Status>>) -> Result<T, String> {
    let response =
        timeout(REQUEST_TIMEOUT, request).await.map_err(|_| format!("no response in {REQUEST_TIMEOUT:?}"))?;
    response.map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_and_slow_events_are_counted_separately() {
        let mut window = TrafficWindow::default();
        for (latency, event_latency) in [(SLOW, Some(5 * SLOW)), (SLOW, Some(2 * SLOW)), (9 * SLOW, None)] {
            window.record(&RequestSample { start: Instant::now(), latency, event_latency, error: None });
        }
        assert_eq!((window.slow_requests, window.slow_events, window.longest_event), (1, 2, Some(5 * SLOW)));
    }
}
