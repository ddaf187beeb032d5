//! Clients that record a history of a running cluster, whatever happens to its servers meanwhile.
//!
//! 1. Every client has one request in flight, and moves to another endpoint every few requests and after each failure.
//! 2. A request that was certainly not sent is discarded. If it may have changed something and was not answered, it is kept as unknown, and
//!    never retried.
//! 3. At the end the whole key space is read at the newest revision, at old ones, and wherever `missing` requires it.
//!
//! The history grows with every request (about a kilobyte each), so its size depends on the length of the run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use braid_judges::serializability::{KvHistory, Op, OpOutcome, RequestGenerator, WorkloadKeys, missing};
use braid_judges::{HistoryTime, KvOpRequest, KvOpResponse, Random};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::client::{EndpointAddress, KvConnection, WriteFailure, header_revision, range, send};
use crate::session::{RetrySession, SessionPool, SessionRetryPolicy};
use crate::wait_times::{self, WaitRecorder};

/// Pause after a failure, because endpoints that are down refuse connections at once.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of requests after which a client moves to another endpoint.
const MOVE_EVERY: u32 = 8;
/// How many old revisions are read at the end, in addition to the missing ones.
const OLD_READS: u32 = 40;
/// How many tasks read old revisions at the end.
const READERS: usize = 8;

/// The clients, their keys and their endpoints.
#[derive(Debug, Clone)]
pub struct SerializabilityPlan {
    pub endpoints: Vec<EndpointAddress>,
    pub clients: u32,
    pub keys: WorkloadKeys,
    /// How long to wait for an answer. After that, the request has an unknown outcome.
    pub attempt: Duration,
    /// Seed of the requests.
    pub seed: u64,
    /// Records how long requests take.
    pub waits: WaitRecorder,
}

impl SerializabilityPlan {
    /// 16 clients.
    pub fn new(endpoints: Vec<EndpointAddress>, keys: WorkloadKeys) -> Self {
        Self { endpoints, clients: 16, keys, attempt: Duration::from_secs(4), seed: 1, waits: WaitRecorder::default() }
    }
}

/// Running clients. If this is dropped, they stop without a history.
#[derive(Debug)]
pub struct SerializabilityRun {
    plan: SerializabilityPlan,
    pool: SessionPool,
    begin: Instant,
    /// The request that was sent before the clients started.
    opened: Op,
    base: i64,
    stop: watch::Sender<bool>,
    answered: watch::Receiver<u64>,
    clients: JoinSet<Vec<Op>>,
}

impl SerializabilityRun {
    /// Starts the clients. The cluster must not have any keys.
    pub async fn start(plan: SerializabilityPlan) -> anyhow::Result<Self> {
        ensure!(plan.clients > 0, "there must be at least one client");
        ensure!(!plan.endpoints.is_empty(), "no endpoints");
        let pool = SessionPool::new(&plan.endpoints, plan.endpoints.len() * 4, SessionRetryPolicy::default());
        let mut session = pool.session(0);
        let all = session.call(RangeRequest { count_only: true, ..everything(0) }).await?;
        ensure!(
            all.count == 0,
            "{} keys exist already: the cluster must be empty, because this test deletes keys",
            all.count
        );
        let base = header_revision(&all);
        let begin = Instant::now();
        let opened = open_accounts(&mut session, &plan, begin).await?;
        let (stop, stopped) = watch::channel(false);
        let (counter, answered) = watch::channel(0);
        let counter = Arc::new(counter);
        let mut clients = JoinSet::new();
        for number in 0..plan.clients {
            let client = RecordingClient {
                number,
                generator: RequestGenerator::new(plan.keys.clone(), plan.seed, number, base),
                session: pool.session(number as usize),
                attempt: plan.attempt,
                begin,
                stopped: stopped.clone(),
                answered: Arc::clone(&counter),
                waits: plan.waits.client(),
                ops: Vec::new(),
            };
            clients.spawn(client.run());
        }
        Ok(Self { plan, pool, begin, opened, base, stop, answered, clients })
    }

    /// Requests answered so far.
    pub fn answered(&self) -> u64 {
        *self.answered.borrow()
    }

    /// Waits until this many more requests have been answered.
    pub async fn answered_more(&mut self, requests: u64, within: Duration) -> anyhow::Result<()> {
        let before = self.answered();
        let enough = self.answered.wait_for(|&answered| answered >= before + requests);
        let waited = timeout(within, enough).await.map(|result| result.map(drop));
        let more = self.answered() - before;
        let result =
            waited.with_context(|| format!("only {more} of {requests} requests were answered within {within:?}"))?;
        result.context("every client has ended")
    }

    /// Lets every client finish its request, reads what the history is missing, and returns it.
    pub async fn stop(mut self) -> anyhow::Result<KvHistory> {
        self.stop.send_replace(true);
        let accounts = Some(self.plan.keys.accounts());
        let mut history =
            KvHistory { base: self.base, accounts, ops: vec![self.opened.clone()], ..KvHistory::default() };
        while let Some(part) = self.clients.join_next().await {
            history.ops.extend(part.context("a client panicked")?);
        }
        self.read_old(&mut history).await?;
        self.read_missing(&mut history).await?;
        Ok(history)
    }

    /// Reads the newest state and some old ones, as an additional client.
    async fn read_old(&self, history: &mut KvHistory) -> anyhow::Result<()> {
        let mut session = self.pool.session(0);
        let mut random = Random::new(self.plan.seed, u64::MAX);
        let mut newest = 0;
        for number in 0..=OLD_READS {
            let back = random.below((newest - self.base).unsigned_abs() + 1).cast_signed();
            let request = everything(if number == 0 { 0 } else { newest - back });
            // A call is retried until it succeeds. The answer is that of the last attempt, which started after this.
            let sent = HistoryTime::from(self.begin.elapsed());
            let mut response = KvOpResponse::Range(session.call(request.clone()).await?);
            let ended = HistoryTime::from(self.begin.elapsed());
            let revision = response.take_revision();
            newest = newest.max(revision);
            let outcome = OpOutcome::Answered { revision, answer: response };
            history.ops.push(Op {
                client: self.plan.clients,
                number,
                sent,
                ended,
                request: KvOpRequest::Range(request),
                outcome,
            });
            session.advance();
        }
        Ok(())
    }

    /// Reads revisions that no answer claims, until it is certain what happened at each.
    async fn read_missing(&self, history: &mut KvHistory) -> anyhow::Result<()> {
        loop {
            let missing = missing(history)?;
            if missing.is_empty() {
                return Ok(());
            }
            let mut readers = JoinSet::new();
            for (number, part) in missing.revisions.chunks(missing.revisions.len().div_ceil(READERS)).enumerate() {
                readers.spawn(read_revisions(self.pool.session(number), part.to_vec()));
            }
            while let Some(part) = readers.join_next().await {
                for (revision, response) in part.context("a reader panicked")?? {
                    history.snapshots.insert(revision, response.kvs);
                }
            }
        }
    }
}

/// The whole key space at a revision; 0 is now.
fn everything(revision: i64) -> RangeRequest {
    RangeRequest { revision, ..range(&b"\0"[..], &b"\0"[..]) }
}

async fn read_revisions(mut session: RetrySession, revisions: Vec<i64>) -> anyhow::Result<Vec<(i64, RangeResponse)>> {
    let mut read = Vec::new();
    for revision in revisions {
        read.push((revision, session.call(everything(revision)).await?));
    }
    Ok(read)
}

/// This is done exactly once: without accounts, the run would check less than it reports.
async fn open_accounts(session: &mut RetrySession, plan: &SerializabilityPlan, begin: Instant) -> anyhow::Result<Op> {
    let request = plan.keys.open_accounts();
    let sent = HistoryTime::from(begin.elapsed());
    let result = send_request(session.kv(), request.clone(), plan.attempt).await;
    let ended = HistoryTime::from(begin.elapsed());
    let (revision, response) = result.map_err(|status| {
        anyhow::anyhow!("the accounts cannot be opened: {} ({:?})", status.message(), status.code())
    })?;
    let outcome = OpOutcome::Answered { revision, answer: response };
    Ok(Op { client: plan.clients + 1, number: 0, sent, ended, request, outcome })
}

/// Sends a request. Returns the revision in the answer's header, and the rest of the answer.
async fn send_request(
    kv: &mut KvConnection,
    request: KvOpRequest,
    within: Duration,
) -> Result<(i64, KvOpResponse), Status> {
    let response = timeout(within, send(kv, request)).await;
    let mut response = response.map_err(|_| Status::deadline_exceeded(format!("no answer within {within:?}")))??;
    let revision = response.take_revision();
    Ok((revision, response))
}

/// One client.
struct RecordingClient {
    number: u32,
    generator: RequestGenerator,
    session: RetrySession,
    attempt: Duration,
    begin: Instant,
    stopped: watch::Receiver<bool>,
    answered: Arc<watch::Sender<u64>>,
    waits: wait_times::WaitClient,
    ops: Vec<Op>,
}

impl RecordingClient {
    async fn run(mut self) -> Vec<Op> {
        while !*self.stopped.borrow() {
            let (number, request) = self.generator.draw();
            if number.is_multiple_of(MOVE_EVERY) {
                self.session.advance();
            }
            let sent = HistoryTime::from(self.begin.elapsed());
            let server = self.session.address();
            let result =
                self.waits.answer(server, send_request(self.session.kv(), request.clone(), self.attempt)).await;
            let ended = HistoryTime::from(self.begin.elapsed());
            let outcome = match result {
                Ok((revision, response)) => {
                    self.generator.on_response(&request, &response, revision);
                    self.answered.send_modify(|answered| *answered += 1);
                    Some(OpOutcome::Answered { revision, answer: response })
                }
                Err(status) => {
                    self.session.advance();
                    sleep(PAUSE).await;
                    outcome_of(&request, &status)
                }
            };
            if let Some(outcome) = outcome {
                self.ops.push(Op { client: self.number, number, sent, ended, request, outcome });
            }
        }
        self.ops
    }
}

/// What to record after a failure; none if the request cannot have had a visible effect.
fn outcome_of(request: &KvOpRequest, status: &Status) -> Option<OpOutcome> {
    match WriteFailure::of(status) {
        WriteFailure::NotSent => None,
        WriteFailure::Refused => Some(OpOutcome::Refused(status.message().to_owned())),
        WriteFailure::Unknown => request.may_mutate().then_some(OpOutcome::Unknown),
    }
}
