//! The clients and watches of a dilated cluster. They run at full speed, and divide their times by the dilation.
//!
//! Unlike the [runner](crate::runner), this keeps one load running through several windows, and stretches its own waits too: a request
//! can take many real seconds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use braid_proto::etcd::mvccpb::Event;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::{self, FuturesUnordered};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::meter::Meter;
use super::{ModelConditions, ScalingLoad};
use crate::client::{EndpointAddress, prefix_end};
use crate::histogram::Latencies;
use crate::keys::{Distribution, KeyPicker, KeySpace};
use crate::runner::closed_loop::{ClosedLoop, RateSchedule};
use crate::runner::{DRAIN, PAUSE_AFTER_ERROR, named};
use crate::scale::usage::ClusterActivity;
use crate::workload::create::Create;
use crate::workload::get::Get;
use crate::workload::{OpKind, WorkerClient, WorkloadContext, WorkloadDriver, WorkloadError};

/// The value of a put begins with the time of its start.
pub(super) const STAMP_BYTES: usize = 8;
const CONNECTIONS_PER_PROXY: usize = 16;
/// Creates of each client in [`ClientPlan::create_some`].
const FIRST_CREATES: usize = 16;
/// On the servers' clocks. Clients start one by one within this time, so that they do not move in step.
const RAMP: Duration = Duration::from_millis(10);
/// On the servers' clocks. How long the preparation, and the last operations, may take.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// One load.
pub(super) struct ClientPlan {
    pub load: ScalingLoad,
    /// The proxies that get the operations.
    pub endpoints: Vec<EndpointAddress>,
    /// The proxies that have a watch of all keys.
    pub watching: Vec<EndpointAddress>,
    pub clients: usize,
    /// Operations per second on the servers' clocks; none for a closed loop.
    pub rate: Option<f64>,
    pub dilation: u32,
    pub keys: KeySpace,
    pub seed: u64,
}

/// Real times.
#[derive(Clone, Copy)]
pub(super) struct RoundTimes {
    pub warmup: Duration,
    pub window: Duration,
    pub rounds: usize,
}

/// What happened in one window.
pub(super) struct Round {
    pub tally: Tally,
    pub usage: ClusterActivity,
    pub model: ModelConditions,
}

/// What the clients saw. Failures before the first window count in it, and those after the last one in that.
#[derive(Default)]
pub(super) struct Tally {
    pub operations: Latencies,
    /// Of all watches, from the start of the put.
    pub events: Latencies,
    pub errors: BTreeMap<String, u64>,
    /// Clients that never got their last answer.
    pub unfinished: u64,
}

impl ClientPlan {
    pub fn connections(&self) -> usize {
        (CONNECTIONS_PER_PROXY * self.endpoints.len()).min(self.clients)
    }

    /// Lets each client create a few files, without measuring them.
    pub async fn create_some(&self) -> anyhow::Result<()> {
        let workers = self.connect(&Arc::new(WorkloadContext::new(0)), Create::new).await?;
        let creates = workers.into_iter().map(|(mut driver, mut client)| async move {
            for _ in 0..FIRST_CREATES {
                driver.operation(&mut client).await.map_err(explain)?;
            }
            anyhow::Ok(())
        });
        try_join_all(creates).await.map(drop).context("a create has failed before the measurement")
    }

    pub async fn run(&self, times: RoundTimes, meter: &Meter<'_>) -> anyhow::Result<Vec<Round>> {
        match self.load {
            ScalingLoad::Get => self.run_with(|picker| Get::new(picker, false), times, meter).await,
            ScalingLoad::Create => self.run_with(Create::new, times, meter).await,
            _ => self.run_with(StampedPut, times, meter).await,
        }
    }

    /// In real time.
    fn answer_timeout(&self) -> Duration {
        DRAIN + ANSWER_TIMEOUT * self.dilation
    }

    async fn run_with<D: WorkloadDriver>(
        &self,
        driver: impl Fn(KeyPicker) -> D,
        times: RoundTimes,
        meter: &Meter<'_>,
    ) -> anyhow::Result<Vec<Round>> {
        let (context, limit) = (Arc::new(WorkloadContext::new(0)), self.answer_timeout());
        let prepare = async { anyhow::Ok((self.open_watches().await?, self.connect(&context, driver).await?)) };
        let (watches, workers) = timeout(limit, prepare).await.context("the clients did not get ready")??;
        let schedule = self.rate.map(|rate| RateSchedule::new(Instant::now(), rate / f64::from(self.dilation)));
        let running = RunningLoad {
            plan: self,
            turns: ClosedLoop::new(schedule, None),
            tally: RefCell::default(),
            is_stopped: Cell::new(false),
        };
        let mut watches: FuturesUnordered<_> =
            watches.into_iter().map(|events| running.watch(events, context.begin)).collect();
        let mut clients: FuturesUnordered<_> =
            workers.into_iter().map(|(driver, client)| running.work(driver, client)).collect();
        let mut rounds = tokio::select! {
            rounds = running.observe(times, meter) => rounds?,
            Some(Err(error)) = clients.next() => return Err(error),
            Some(error) = watches.next() => return Err(error),
        };
        drop(watches);
        running.is_stopped.set(true);
        let deadline = tokio::time::Instant::now() + limit;
        while let Ok(Some(ended)) = tokio::time::timeout_at(deadline, clients.next()).await {
            ended?;
        }
        if let Some(last) = rounds.last_mut() {
            last.tally.unfinished = clients.len() as u64;
            for (text, count) in running.tally.take().errors {
                *last.tally.errors.entry(text).or_default() += count;
            }
        }
        Ok(rounds)
    }

    async fn connect<D: WorkloadDriver>(
        &self,
        context: &Arc<WorkloadContext>,
        driver: impl Fn(KeyPicker) -> D,
    ) -> anyhow::Result<Vec<(D, WorkerClient)>> {
        let mut connections = Vec::new();
        for endpoint in self.endpoints.iter().cycle().take(self.connections()) {
            connections.push(WorkerClient::connect(endpoint, true, Arc::clone(context)).await?);
        }
        let workers = connections.iter().cycle().take(self.clients).enumerate().map(|(number, connection)| {
            let mut driver = driver(KeyPicker::new(&self.keys, Distribution::Uniform, self.seed, number, self.clients));
            let mut client = WorkerClient { number, ..connection.clone() };
            async move {
                driver.prepare(&mut client).await.map_err(explain)?;
                anyhow::Ok((driver, client))
            }
        });
        try_join_all(workers).await
    }

    /// Returns when each watch has delivered an event, and so follows all regions.
    async fn open_watches(&self) -> anyhow::Result<Vec<Streaming<WatchResponse>>> {
        let Some(first) = self.watching.first() else { return Ok(Vec::new()) };
        let mut watches = try_join_all(self.watching.iter().map(|proxy| watch_all(proxy, &self.keys))).await?;
        let value = vec![0; self.keys.value_bytes].into();
        first.connect().await?.put(PutRequest { key: self.keys.key(0), value, ..PutRequest::default() }).await?;
        try_join_all(watches.iter_mut().map(next_events)).await?;
        Ok(watches)
    }
}

/// What the clients of a load share. They all run in one task.
struct RunningLoad<'a> {
    plan: &'a ClientPlan,
    turns: ClosedLoop,
    tally: RefCell<Tally>,
    is_stopped: Cell<bool>,
}

impl RunningLoad<'_> {
    async fn observe(&self, times: RoundTimes, meter: &Meter<'_>) -> anyhow::Result<Vec<Round>> {
        sleep(times.warmup).await;
        let errors = self.tally.take().errors;
        self.tally.borrow_mut().errors = errors;
        let (mut rounds, mut before) = (Vec::new(), meter.sample()?);
        for _ in 0..times.rounds {
            sleep(times.window).await;
            // Without an operation there is nothing to divide the costs by.
            let deadline = Instant::now() + self.plan.answer_timeout();
            while self.tally.borrow().operations.count() == 0 && Instant::now() < deadline {
                sleep(times.window).await;
            }
            let after = meter.sample()?;
            let (usage, model) = meter.between(&before, &after);
            rounds.push(Round { tally: self.tally.take(), usage, model });
            before = after;
        }
        Ok(rounds)
    }

    /// Ends when the load is stopped, or with an incorrect response.
    async fn work(&self, mut driver: impl WorkloadDriver, mut client: WorkerClient) -> anyhow::Result<()> {
        let dilation = self.plan.dilation;
        if self.plan.rate.is_none() {
            sleep((RAMP * dilation).mul_f64(client.number as f64 / self.plan.clients as f64)).await;
        }
        while let Some(turn) = self.turns.next().await.filter(|_| !self.is_stopped.get()) {
            match driver.operation(&mut client).await {
                Ok(_) => self.tally.borrow_mut().operations.record(turn.start().elapsed() / dilation),
                Err(WorkloadError::Wrong(what)) => bail!(what),
                Err(WorkloadError::Failed(status)) => {
                    *self.tally.borrow_mut().errors.entry(named(&status)).or_default() += 1;
                    sleep(PAUSE_AFTER_ERROR * dilation).await;
                }
            }
        }
        Ok(())
    }

    /// Ends only if the watch does. Stamps count from `begin`.
    async fn watch(&self, mut watch: Streaming<WatchResponse>, begin: Instant) -> anyhow::Error {
        loop {
            let events = match next_events(&mut watch).await {
                Ok(events) => events,
                Err(error) => return error,
            };
            let (now, mut tally) = (begin.elapsed(), self.tally.borrow_mut());
            for stamp in events.iter().filter_map(|event| event.kv.as_ref()?.value.first_chunk::<STAMP_BYTES>()) {
                let started = Duration::from_nanos(u64::from_le_bytes(*stamp));
                tally.events.record(now.saturating_sub(started) / self.plan.dilation);
            }
        }
    }
}

/// Puts whose events tell how long they took.
struct StampedPut(KeyPicker);

impl WorkloadDriver for StampedPut {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let stamp = (client.common.begin.elapsed().as_nanos() as u64).to_le_bytes();
        let value = [&stamp[..], &self.0.value()[STAMP_BYTES..]].concat().into();
        client.put(PutRequest { key: self.0.key(), value, ..PutRequest::default() }).await?;
        Ok(OpKind::Put)
    }
}

fn explain(error: WorkloadError) -> anyhow::Error {
    match error {
        WorkloadError::Failed(status) => anyhow!(named(&status)),
        WorkloadError::Wrong(what) => anyhow!(what),
    }
}

/// Creates a watch of all keys, with previous values.
async fn watch_all(endpoint: &EndpointAddress, keys: &KeySpace) -> anyhow::Result<Streaming<WatchResponse>> {
    let key = Bytes::from(keys.prefix.clone());
    let create =
        WatchCreateRequest { range_end: prefix_end(&key), key, prev_kv: true, ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(endpoint.channel().await?).max_decoding_message_size(usize::MAX);
    // With requests that never end, the watch would outlive its responses, and load the next measurement.
    let mut events = client.watch(stream::iter([create])).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|first| first.created && !first.canceled), "the watch was refused");
    Ok(events)
}

/// Waits for a response that has events.
async fn next_events(watch: &mut Streaming<WatchResponse>) -> anyhow::Result<Vec<Event>> {
    loop {
        let response = watch.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch was cancelled: {}", response.cancel_reason);
        if !response.events.is_empty() {
            return Ok(response.events);
        }
    }
}
