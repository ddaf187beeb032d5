//! What a put costs under one watch over all regions. Each put waits for the event of the one before, so that they share no messages.

use std::time::Duration;

use anyhow::{Context, ensure};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use braid_proto::etcd::mvccpb::Event;
use bytes::Bytes;
use futures::stream;
use tokio::time::{Instant, timeout};
use tonic::Streaming;

use super::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow, LoadResult};
use crate::admin::REQUEST_TIMEOUT;
use crate::client::{EndpointAddress, KvConnection, prefix_end};
use crate::histogram::Latencies;
use crate::keys::{Distribution, KeyPicker, KeySpace};
use crate::report::RunReport;
use crate::scale::usage::{ActivityBaseline, SEQUENCER};

pub(super) async fn run(bench: GrowthBench<'_>, stores: usize) -> anyhow::Result<GrowthRow> {
    let (_folder, mut cluster, mut row) = bench.start_balanced(GrowthPart::Watch, stores).await?;
    let endpoint = cluster.endpoints().remove(0);
    let mut client = timeout(REQUEST_TIMEOUT, WatchedPutClient::open(&endpoint, bench.plan))
        .await
        .context("the watch was not created")??;
    client.put_for(bench.plan.warmup).await?;
    let meter = ActivityBaseline::start(&cluster).await?;
    let latency = client.put_for(bench.plan.duration / 3).await?.summary();
    let usage = meter.stop(&mut cluster).await?;
    let (operations, seconds) = (latency.count, usage.seconds);
    let report = RunReport {
        operations,
        seconds,
        operations_per_second: operations as f64 / seconds,
        latency,
        ..RunReport::default()
    };
    let measured = LoadResult::new(report, usage).named("watched put");
    row.add_absolute("requests to the sequencer for a put", measured.each(SEQUENCER).context("they were not counted")?);
    row.measured.push(measured);
    Ok(row)
}

/// Creates a watch of all keys.
pub(super) async fn watch_all(
    endpoint: &EndpointAddress,
    keys: &KeySpace,
    prev_kv: bool,
) -> anyhow::Result<Streaming<WatchResponse>> {
    let key = Bytes::from(keys.prefix.clone());
    let create = WatchCreateRequest { range_end: prefix_end(&key), key, prev_kv, ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(endpoint.channel().await?).max_decoding_message_size(usize::MAX);
    // With requests that never end, the watch would outlive its responses, and load the next measurement.
    let mut events = client.watch(stream::iter([create])).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|first| first.created && !first.canceled), "the watch was refused");
    Ok(events)
}

/// Waits for a response that has events.
pub(super) async fn next_events(watch: &mut Streaming<WatchResponse>) -> anyhow::Result<Vec<Event>> {
    loop {
        let response = watch.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch was cancelled: {}", response.cancel_reason);
        if !response.events.is_empty() {
            return Ok(response.events);
        }
    }
}

struct WatchedPutClient {
    kv: KvConnection,
    events: Streaming<WatchResponse>,
    picker: KeyPicker,
}

impl WatchedPutClient {
    async fn open(endpoint: &EndpointAddress, plan: &GrowthPlan) -> anyhow::Result<Self> {
        let events = watch_all(endpoint, &plan.keys, false).await?;
        let picker = KeyPicker::new(&plan.keys, Distribution::Uniform, plan.seed, 0, 1);
        Ok(Self { kv: endpoint.connect().await?, events, picker })
    }

    /// Returns the times from each put to its event.
    async fn put_for(&mut self, time: Duration) -> anyhow::Result<Latencies> {
        let (began, mut latencies) = (Instant::now(), Latencies::new());
        while latencies.count() == 0 || began.elapsed() < time {
            let sent = Instant::now();
            timeout(REQUEST_TIMEOUT, self.put()).await.context("the event of a put has not arrived")??;
            latencies.record(sent.elapsed());
        }
        Ok(latencies)
    }

    async fn put(&mut self) -> anyhow::Result<()> {
        self.kv.put(PutRequest { key: self.picker.key(), value: self.picker.value(), ..PutRequest::default() }).await?;
        next_events(&mut self.events).await.map(drop)
    }
}
