//! Watches of all types that are opened and closed all the time, beside some long-lived ones, and a judge that knows every write.
//!
//! ```text
//!  writers ────────── each write, before and after ──►┐
//!  clients ────────── each watch: its request, its ───┤  run_checker: one `watch_checker` for each watch, judged by the `write_log`
//!  (checked_stream)   responses, how it ended         ┘
//! ```
//!
//! 1. Writers change keys of their own with transactions whose outcome can always be found out (`writer_keys`). So the truth knows every
//!    revision exactly, whatever happens to the servers.
//! 2. Some clients stay for the whole run, a crowd comes and goes, and each server has one short-term visitor (`clients`). Their requests
//!    use everything that etcd offers. Half of the crowd reconnects at each fault.
//! 3. Every few seconds the crowd moves to other servers, and the writes to other areas (`context`).
//! 4. Every watch is judged during the run, and what is judged is forgotten: memory usage depends on the load, not on the run's length.
//!    History is compacted from time to time, sometimes right up to the newest revision.
//!
//! No other client may compact meanwhile; other keys may change.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use braid_judges::watches::{WatchRunChecker, WatchRunCounts};
use braid_judges::{Random, Violation};
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{CompactionRequest, StatusRequest, WatchCreateRequest};
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::tracker::FaultTracker;
use crate::client::{EndpointAddress, header_revision, prefix_end, range};
use crate::session::{SessionPool, SessionRetryPolicy};

mod checked_stream;
mod clients;
mod context;
mod writer_keys;
mod writers;

use context::{ChurnContext, ChurnPhase, ChurnStage};
use writer_keys::{KEYS, WriterKeys, name};

/// The part after the prefix in the names of the written keys.
const AREA: &str = "watched/";
/// Interval between two runs of the judge.
const SITTING: Duration = Duration::from_millis(100);
/// Duration of a phase, minimum and maximum.
const PHASE: [f64; 2] = [2.0, 8.0];
/// Interval between two compactions, minimum and maximum.
const COMPACTION: [f64; 2] = [1.0, 15.0];
/// How long to wait for the answer to a compaction. It may still happen later, which does no harm.
const COMPACTION_ANSWER: Duration = Duration::from_secs(5);

/// The clients, and where they write and watch.
#[derive(Debug, Clone)]
pub struct ChurnPlan {
    pub endpoints: Vec<EndpointAddress>,
    /// Prefixes of the keys. It is best to have one in each region.
    pub prefixes: Vec<String>,
    /// Writers, each with one write in flight.
    pub writers: u32,
    /// Clients that come and go, each with one stream of several watches.
    pub visitors: u32,
    /// Seed of the requests.
    pub seed: u64,
}

/// The results.
#[derive(Debug, Clone)]
pub struct ChurnVerdict {
    /// The numbers of the judge.
    pub counts: WatchRunCounts,
    /// The violations, up to a limit.
    pub violations: Vec<Violation>,
}

/// A running load. If it is dropped, it stops without a verdict.
#[derive(Debug)]
pub struct WatchChurn {
    churn_context: Arc<ChurnContext>,
    stage: watch::Sender<ChurnStage>,
    writers: JoinSet<anyhow::Result<()>>,
    watchers: JoinSet<()>,
    /// The tasks that judge, compact and draw phases.
    others: JoinSet<()>,
}

impl WatchChurn {
    /// Starts it. `fault_tracker` must be told of every fault.
    pub async fn start(plan: ChurnPlan, fault_tracker: FaultTracker) -> anyhow::Result<Self> {
        ensure!(!plan.endpoints.is_empty(), "no endpoints");
        ensure!(!plan.prefixes.is_empty() && plan.writers > 0, "there must be at least one prefix and one writer");
        let areas = plan.prefixes.iter().map(|prefix| Bytes::from(format!("{prefix}{AREA}")));
        let areas: Vec<Bytes> = areas.collect();
        let pool = SessionPool::new(&plan.endpoints, plan.endpoints.len() * 4, SessionRetryPolicy::default());
        let mut session = pool.session(0);
        // Keys from an earlier run.
        let mut there = Vec::new();
        let mut newest = 0;
        for area in &areas {
            let response = session.call(range(area.clone(), prefix_end(area))).await?;
            newest = newest.max(header_revision(&response));
            there.extend(response.kvs);
        }
        let mut random = Random::new(plan.seed, 11);
        let home = random.below(plan.endpoints.len() as u64) as usize;
        let mut draw = {
            let (servers, areas) = (plan.endpoints.len(), areas.len());
            move || ChurnPhase::draw(&mut random, servers, home, areas)
        };
        let (phases, phase) = watch::channel(draw());
        let (stage, running) = watch::channel(ChurnStage::Running);
        let checker = WatchRunChecker::new(newest, areas.clone().into());
        let churn_context = Arc::new(ChurnContext {
            modern: is_modern(&plan.endpoints).await?,
            endpoints: plan.endpoints,
            areas,
            writers: plan.writers,
            seed: plan.seed,
            fault_tracker,
            phase,
            stage: running,
            checker: Mutex::new(checker),
            begin: Instant::now(),
        });
        let mut churn =
            Self { churn_context, stage, writers: JoinSet::new(), watchers: JoinSet::new(), others: JoinSet::new() };
        churn.others.spawn(judge(Arc::clone(&churn.churn_context)));
        churn.others.spawn(compact(Arc::clone(&churn.churn_context), pool.clone()));
        let mut pace = Random::new(plan.seed, 12);
        churn.others.spawn(async move {
            loop {
                sleep(between(PHASE, &mut pace)).await;
                phases.send_replace(draw());
            }
        });
        churn.watch(plan.visitors);
        for number in 0..plan.writers {
            let own = there.iter().filter(|record| churn.churn_context.is_of(number, &record.key)).cloned();
            let writer_keys = WriterKeys::new(number, &churn.churn_context.areas, own, plan.seed);
            churn.writers.spawn(writers::write(
                Arc::clone(&churn.churn_context),
                number,
                pool.session(number as usize),
                writer_keys,
            ));
        }
        Ok(churn)
    }

    fn watch(&mut self, visitors: u32) {
        let churn_context = &self.churn_context;
        let everything = Bytes::from_static(b"\0");
        let mut standing = vec![(everything.clone(), everything)];
        for (number, area) in churn_context.areas.iter().enumerate() {
            standing.push((area.clone(), prefix_end(area)));
            standing
                .push((name(area, number as u32 % churn_context.writers, number as u64 % (KEYS + 1)), Bytes::new()));
        }
        for (number, (key, range_end)) in (0..).zip(standing) {
            let (prev_kv, progress_notify) = (number % 3 == 0, number % 5 == 0);
            let target = WatchCreateRequest { key, range_end, prev_kv, progress_notify, ..Default::default() };
            self.watchers.spawn(clients::run_long_lived(Arc::clone(churn_context), number, target));
        }
        (0..visitors.into())
            .for_each(|number| _ = self.watchers.spawn(clients::run_reconnecting(Arc::clone(churn_context), number)));
        (0..churn_context.endpoints.len())
            .for_each(|server| _ = self.watchers.spawn(clients::run_short_lived(Arc::clone(churn_context), server)));
    }

    /// The judge's numbers so far.
    pub fn counts(&self) -> WatchRunCounts {
        self.churn_context.checker().counts()
    }

    /// The violations so far, up to a limit.
    pub fn violations(&self) -> Vec<Violation> {
        self.churn_context.checker().violations().to_vec()
    }

    /// Waits until `writes` more writes have taken effect.
    pub async fn wrote_more(&mut self, writes: u64, within: Duration) -> anyhow::Result<()> {
        let before = self.counts().writes;
        let enough = async {
            loop {
                let more = self.counts().writes - before;
                if more >= writes {
                    return Ok(());
                }
                tokio::select! {
                    () = sleep(SITTING) => {}
                    Some(ended) = self.writers.join_next() => ended.context("a writer panicked")??,
                }
            }
        };
        let waited = timeout(within, enough).await;
        waited.unwrap_or_else(|_| {
            let more = self.counts().writes - before;
            anyhow::bail!("only {more} of {writes} writes took effect within {within:?}")
        })
    }

    /// Lets the writers finish, waits until every open watch has received everything or has been stuck for too long, and returns the
    /// verdict. All servers must run.
    pub async fn stop(mut self) -> anyhow::Result<ChurnVerdict> {
        self.stage.send_replace(ChurnStage::Settling);
        while let Some(ended) = self.writers.join_next().await {
            ended.context("a writer panicked")??;
        }
        while self.churn_context.checker().incomplete_watches() > 0 {
            tokio::select! {
                () = sleep(SITTING) => {}
                Some(ended) = self.others.join_next() => ended.context("the judge panicked")?,
            }
        }
        self.stage.send_replace(ChurnStage::Over);
        while let Some(ended) = self.watchers.join_next().await {
            ended.context("a client panicked")?;
        }
        let mut checker = self.churn_context.checker();
        checker.check_pending(self.churn_context.now(), Duration::ZERO);
        Ok(ChurnVerdict { counts: checker.counts(), violations: checker.violations().to_vec() })
    }
}

impl ChurnContext {
    fn is_of(&self, writer: u32, key: &Bytes) -> bool {
        self.areas.iter().any(|area| (0..KEYS).any(|number| name(area, writer, number) == *key))
    }
}

/// Judges until the run ends. Only time in which every server ran counts against a watch, and at most as much as the judge itself was
/// running: time in which the machine was suspended does not count.
async fn judge(churn_context: Arc<ChurnContext>) {
    loop {
        sleep(SITTING).await;
        let fine = if churn_context.fault_tracker.is_fine() { SITTING } else { Duration::ZERO };
        let now = churn_context.now();
        churn_context.checker().check_pending(now, fine);
    }
}

/// Compacts from time to time, half of the time right up to the newest revision.
async fn compact(churn_context: Arc<ChurnContext>, pool: SessionPool) {
    let mut random = Random::new(churn_context.seed, 13);
    let mut session = pool.session(1);
    loop {
        sleep(between(COMPACTION, &mut random)).await;
        let revision = {
            let mut checker = churn_context.checker();
            let truth = checker.truth();
            let (newest, before) = (truth.newest(), checker.compacted().max(truth.begin()));
            let back = if random.below(2) == 0 { 0 } else { random.below((newest - before).max(0).unsigned_abs() + 1) };
            let Some(revision) = truth.fit_to_compact(newest - back.cast_signed(), churn_context.modern) else {
                continue;
            };
            checker.compacts(revision);
            revision
        };
        let request = CompactionRequest { revision, physical: false };
        // If it is rejected or not answered, the next one has a higher revision.
        let response = timeout(COMPACTION_ANSWER, session.kv().compact(request)).await;
        if !matches!(response, Ok(Ok(_))) {
            session.advance();
        }
    }
}

fn between([from, to]: [f64; 2], random: &mut Random) -> Duration {
    Duration::from_secs_f64(from + (to - from) * random.unit())
}

/// Whether the servers are at least etcd 3.5.18. Older ones are known to lose deletes at the revision of a compaction, and to answer
/// progress requests out of order. So neither is requested from them.
async fn is_modern(endpoints: &[EndpointAddress]) -> anyhow::Result<bool> {
    for endpoint in endpoints {
        let Ok(channel) = endpoint.channel().await else { continue };
        let status = MaintenanceClient::new(channel).status(StatusRequest {}).await;
        if let Ok(status) = status {
            let version = &status.get_ref().version;
            let parts: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
            return Ok(parts >= vec![3, 5, 18]);
        }
    }
    anyhow::bail!("no server reports its version")
}
