//! A steady write load that survives all faults of the servers, and records their answers.
//!
//! 1. Every client has its own keys and one operation in flight. Its puts have increasing numbers.
//! 2. A put that was certainly not sent is retried at the next endpoint. If its outcome is unknown, it is recorded as unknown and never
//!    retried: the next put has the next number.
//! 3. From time to time a client reads the key that it has just written, at another endpoint.
//!
//! The history grows with every put (about 40 bytes each), so its size depends on the length of the run.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use braid_judges::HistoryTime;
use braid_judges::durability::{FinalState, KeyLayout, PutOutcome, RecordedGet, RecordedPut, WriterHistory, found};
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::client::{EndpointAddress, WriteFailure, header_revision, prefix_end, range};
use crate::final_state;
use crate::session::{RetrySession, SessionPool, SessionRetryPolicy};
use crate::wait_times::{self, WaitRecorder};

/// Pause after a failure, because endpoints that are down refuse connections at once.
const PAUSE: Duration = Duration::from_millis(20);

/// What to write, and where.
#[derive(Debug, Clone)]
pub struct WriterPlan {
    /// Endpoints. A client moves to the next one when its current one fails.
    pub endpoints: Vec<EndpointAddress>,
    /// Clients; each has at least one key.
    pub clients: u32,
    /// Keys: client c writes those whose number modulo the clients is c.
    pub layout: KeyLayout,
    /// How long to wait for an answer. After that, the operation has an unknown outcome.
    pub attempt: Duration,
    /// A client reads once for this many puts; 0: never.
    pub read_every: u32,
    /// Records how long puts take.
    pub waits: WaitRecorder,
}

impl WriterPlan {
    /// 16 clients, 400 keys of 128 bytes under `faults/`, a read for every fourth put.
    pub fn new(endpoints: Vec<EndpointAddress>) -> Self {
        let layout = KeyLayout { prefixes: vec!["faults/".to_owned()], keys: 400, value_bytes: 128 };
        let waits = WaitRecorder::default();
        Self { endpoints, clients: 16, layout, attempt: Duration::from_secs(5), read_every: 4, waits }
    }

    fn check(&self) -> anyhow::Result<()> {
        self.layout.check()?;
        ensure!(!self.endpoints.is_empty(), "no endpoints");
        ensure!(self.clients > 0, "there must be at least one client");
        ensure!(self.layout.keys >= self.clients, "there must be a key for each client");
        Ok(())
    }

    fn pool(&self) -> SessionPool {
        // One connection for each endpoint and four clients, so that a paused server delays few other clients.
        let connections = self.endpoints.len() * (self.clients as usize).div_ceil(4);
        SessionPool::new(&self.endpoints, connections, SessionRetryPolicy::default())
    }
}

/// A running load. If it is dropped, it stops without a history.
#[derive(Debug)]
pub struct SteadyWriter {
    plan: WriterPlan,
    pool: SessionPool,
    stop: watch::Sender<bool>,
    acked: watch::Receiver<u64>,
    clients: JoinSet<WriterHistory>,
}

impl SteadyWriter {
    /// Starts it. The layout's keys must not exist yet: the checkers count their versions.
    pub async fn start(plan: WriterPlan) -> anyhow::Result<Self> {
        plan.check()?;
        let pool = plan.pool();
        let mut session = pool.session(0);
        for prefix in &plan.layout.prefixes {
            let all = range(prefix.clone(), prefix_end(prefix.as_bytes()));
            let reply = session.call(RangeRequest { count_only: true, ..all }).await?;
            ensure!(reply.count == 0, "{} keys are already under {prefix}: choose another prefix", reply.count);
        }
        let (stop, stopped) = watch::channel(false);
        let (acks, acked) = watch::channel(0);
        let begin = Instant::now();
        let mut clients = JoinSet::new();
        for number in 0..plan.clients {
            let client = WriterClient {
                layout: plan.layout.clone(),
                key: number,
                step: plan.clients,
                first_key: number,
                number: 0,
                attempt: plan.attempt,
                read_every: plan.read_every,
                writes: pool.session(number as usize),
                reads: pool.session(number as usize + 1),
                begin,
                stopped: stopped.clone(),
                acks: acks.clone(),
                waits: plan.waits.client(),
                history: WriterHistory::default(),
            };
            clients.spawn(client.run());
        }
        Ok(Self { plan, pool, stop, acked, clients })
    }

    /// Puts acknowledged so far.
    pub fn acked(&self) -> u64 {
        *self.acked.borrow()
    }

    /// Waits until this many more puts have been acknowledged: the load continues, whatever was just broken.
    pub async fn acked_more(&mut self, puts: u64, within: Duration) -> anyhow::Result<()> {
        let before = self.acked();
        let enough = self.acked.wait_for(|&acked| acked >= before + puts);
        let waited = timeout(within, enough).await.map(|result| result.map(drop));
        let more = self.acked() - before;
        let result =
            waited.with_context(|| format!("only {more} of {puts} puts were acknowledged within {within:?}"))?;
        result.context("every client has ended")
    }

    /// Lets every client finish its operation. Returns the history and the cluster's current state.
    pub async fn stop(mut self) -> anyhow::Result<(WriterHistory, FinalState)> {
        self.stop.send_replace(true);
        let mut history = WriterHistory::default();
        while let Some(part) = self.clients.join_next().await {
            history.add(part.context("a client panicked")?);
        }
        let state = final_state::read(&mut self.pool.session(0), &self.plan.layout).await?;
        Ok((history, state))
    }
}

/// One client.
struct WriterClient {
    layout: KeyLayout,
    /// The key of the next put.
    key: u32,
    /// Distance between two of its keys.
    step: u32,
    first_key: u32,
    /// Number of the last put.
    number: u32,
    attempt: Duration,
    read_every: u32,
    writes: RetrySession,
    reads: RetrySession,
    begin: Instant,
    stopped: watch::Receiver<bool>,
    acks: watch::Sender<u64>,
    waits: wait_times::WaitClient,
    history: WriterHistory,
}

impl WriterClient {
    async fn run(mut self) -> WriterHistory {
        while !*self.stopped.borrow() {
            let key = self.next_key();
            self.number += 1;
            let Some(write) = self.write(key).await else { continue };
            self.history.writes.push(write);
            match write.outcome {
                PutOutcome::Acked(_) => self.acks.send_modify(|acked| *acked += 1),
                PutOutcome::Unknown | PutOutcome::Refused => {
                    self.writes.advance();
                    sleep(PAUSE).await;
                }
            }
            if self.read_every > 0 && self.number.is_multiple_of(self.read_every) {
                let read = self.read(key).await;
                self.history.reads.extend(read);
            }
        }
        self.history
    }

    fn next_key(&mut self) -> u32 {
        let key = self.key;
        self.key = key.checked_add(self.step).filter(|&next| next < self.layout.keys).unwrap_or(self.first_key);
        key
    }

    /// One put; none if it was not sent before the load was stopped.
    async fn write(&mut self, key: u32) -> Option<RecordedPut> {
        let request = PutRequest {
            key: self.layout.key(key),
            value: self.layout.value(key, self.number),
            ..PutRequest::default()
        };
        loop {
            let sent = HistoryTime::from(self.begin.elapsed());
            let server = self.writes.address();
            let put = timeout(self.attempt, self.writes.kv().put(request.clone()));
            let put = async { put.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) };
            let response = self.waits.answer(server, put).await;
            let ended = HistoryTime::from(self.begin.elapsed());
            let outcome = match response {
                Ok(reply) => {
                    // A reply without a revision still counts as acknowledged, but the checkers will not accept its 0.
                    PutOutcome::Acked(reply.get_ref().header.as_ref().map_or(0, |header| header.revision))
                }
                Err(status) => match WriteFailure::of(&status) {
                    WriteFailure::NotSent => {
                        if *self.stopped.borrow() {
                            return None;
                        }
                        self.writes.advance();
                        sleep(PAUSE).await;
                        continue;
                    }
                    WriteFailure::Refused => PutOutcome::Refused,
                    WriteFailure::Unknown => PutOutcome::Unknown,
                },
            };
            return Some(RecordedPut { key, number: self.number, sent, ended, outcome });
        }
    }

    /// One get, at another endpoint each time; none if it failed.
    async fn read(&mut self, key: u32) -> Option<RecordedGet> {
        self.reads.advance();
        let sent = HistoryTime::from(self.begin.elapsed());
        let request = RangeRequest { key: self.layout.key(key), ..RangeRequest::default() };
        let response = timeout(self.attempt, self.reads.kv().range(request)).await;
        let ended = HistoryTime::from(self.begin.elapsed());
        let reply = response.map_err(|_| Status::deadline_exceeded("no answer")).flatten().ok()?.into_inner();
        let found = reply.kvs.first().map(|kv| found(&self.layout, key, kv));
        Some(RecordedGet { key, sent, ended, revision: header_revision(&reply), found })
    }
}
