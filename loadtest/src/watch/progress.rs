//! Measures the time from a progress request to its answer, under puts at a fixed rate.
//!
//! Each endpoint has one watch on all keys. Its client does what an API server does for a consistent read from its cache: it gets the
//! current revision, and then requests progress. Only an answer that reaches this revision counts, because an older one is of no use.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use futures::future::try_join_all;
use indicatif::ProgressBar;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::DELIVERY_TIMEOUT;
use crate::client::{EndpointAddress, header_revision, prefix_end, range, unlimited};
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::report::RunReport;
use crate::runner::{self, RunPlan};

/// The name in a report of the get and the progress request together.
pub const WITH_GET: &str = "get-and-progress";

/// Pause between an answer and the next get.
const PAUSE: Duration = Duration::from_millis(10);
/// A server may leave a request unanswered. An API server repeats it after this time.
const REPEAT: Duration = Duration::from_millis(100);
/// The watch id of an answer.
const ALL_WATCHES: i64 = -1;

/// Reports the puts of `plan`, with the latency of progress requests. Blocks the calling thread, which must not belong to a runtime.
pub fn run(plan: &RunPlan, name: &str, bar: &ProgressBar) -> anyhow::Result<RunReport> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let (prefix, clock) = (Bytes::from(plan.keys.prefix.clone()), RunClock::from_now(plan.warmup, plan.duration));
    let clients = plan.endpoints.iter().map(|endpoint| client(endpoint.clone(), prefix.clone(), clock));
    let clients = runtime.spawn(try_join_all(clients));
    let mut report = runner::run(plan, bar)?;
    let clients = runtime.block_on(async { timeout(DELIVERY_TIMEOUT, clients).await });
    let (mut alone, mut with_get) = (Latencies::new(), Latencies::new());
    for latencies in clients.context("a get or a progress request was never answered")??? {
        alone.merge(&latencies.0);
        with_get.merge(&latencies.1);
    }
    report.kinds.extend([("progress", alone.summary()), (WITH_GET, with_get.summary())]);
    Ok(RunReport { workload: name.to_owned(), latency: alone.summary(), ..report })
}

/// Returns the latencies of progress requests: alone, and with their gets.
async fn client(endpoint: EndpointAddress, prefix: Bytes, clock: RunClock) -> anyhow::Result<(Latencies, Latencies)> {
    let channel = endpoint.channel().await?;
    let mut kv = unlimited(channel.clone());
    let (requests, outgoing) = mpsc::channel(1);
    let create = WatchCreateRequest { key: prefix.clone(), range_end: prefix_end(&prefix), ..Default::default() };
    requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    let mut watches = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = watches.watch(ReceiverStream::new(outgoing)).await?.into_inner();
    ensure!(next(&mut responses).await?.created, "the watch was not created");
    let (answer, mut answers) = watch::channel(0);
    let ask = async {
        let (mut alone, mut with_get) = (Latencies::new(), Latencies::new());
        while Instant::now() < clock.end || alone.count() == 0 {
            sleep(PAUSE).await;
            let start = Instant::now();
            let revision = header_revision(kv.range(range(prefix.clone(), "")).await?.get_ref());
            let asked = Instant::now();
            answer.send_replace(0);
            while *answers.borrow() < revision {
                let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                requests.send(WatchRequest { request_union: Some(request) }).await?;
                _ = timeout(REPEAT, answers.wait_for(|reached| *reached >= revision)).await;
            }
            if Instant::now() >= clock.window_start {
                alone.record(asked.elapsed());
                with_get.record(start.elapsed());
            }
        }
        anyhow::Ok((alone, with_get))
    };
    let listen = async {
        let mut reached = 0;
        loop {
            let response = next(&mut responses).await?;
            if let Some(first) = response.events.first().and_then(|event| event.kv.as_ref()) {
                ensure!(
                    first.mod_revision > reached,
                    "an event of @{} came after progress to @{reached}",
                    first.mod_revision
                );
            } else if response.watch_id == ALL_WATCHES {
                reached = response.header.map_or(0, |header| header.revision);
                answer.send_replace(reached);
            }
        }
    };
    tokio::select! {
        latencies = ask => latencies,
        failure = listen => failure,
    }
}

async fn next(responses: &mut Streaming<WatchResponse>) -> anyhow::Result<WatchResponse> {
    let response = responses.message().await?.context("the server ended the watch stream")?;
    ensure!(!response.canceled, "the server cancelled the watch: {}", response.cancel_reason);
    Ok(response)
}
