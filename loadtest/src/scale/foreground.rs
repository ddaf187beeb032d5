//! A steady load of puts and linearizable gets at a fixed rate, which can be measured over any time span.
//!
//! Half of the operations are puts. Each one is recorded, so memory grows with rate x time, and one load can be measured before, during and
//! after a change. An operation belongs to the time span in which it was scheduled, however late it ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::fill::DataSet;
use crate::client::{EndpointAddress, KvConnection};
use crate::histogram::{Latencies, LatencySummary};
use crate::runner::closed_loop::{ClosedLoop, RateSchedule};

/// How long to wait for the answer to an operation.
const ATTEMPT: Duration = Duration::from_secs(20);

/// The parameters of the load.
#[derive(Debug, Clone)]
pub struct ForegroundPlan {
    /// The endpoints, used in turn.
    pub endpoints: Vec<EndpointAddress>,
    /// Maximum number of operations in flight.
    pub clients: usize,
    /// Operations per second of all clients together.
    pub rate: f64,
    /// The keys, all of which exist.
    pub data: DataSet,
    /// Makes keys and values repeatable.
    pub seed: u64,
}

/// A running load. It ends when this is dropped.
#[derive(Debug)]
pub struct ForegroundLoad {
    schedule: RateSchedule,
    /// Operations that have ended, on their way to `log`.
    ended: mpsc::UnboundedReceiver<CompletedOp>,
    log: Vec<CompletedOp>,
    clients: JoinSet<()>,
}

/// One operation.
#[derive(Debug)]
struct CompletedOp {
    due: Instant,
    put: bool,
    /// Its latency, or its error.
    outcome: Result<Duration, String>,
}

/// The results of a time span.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ForegroundWindow {
    /// Its length.
    pub seconds: f64,
    /// Puts that were scheduled in it.
    pub puts: LatencySummary,
    /// Linearizable gets that were scheduled in it.
    pub gets: LatencySummary,
    /// Operations that failed, were not answered, or did not find their key.
    pub failed: u64,
}

impl ForegroundLoad {
    /// Starts it. Must be called inside a runtime.
    pub async fn start(plan: ForegroundPlan) -> anyhow::Result<Self> {
        ensure!(plan.rate.is_finite() && plan.rate > 0.0, "the rate must be above 0");
        ensure!(plan.clients > 0 && !plan.endpoints.is_empty(), "there must be a client and an endpoint");
        let mut connections = Vec::new();
        for endpoint in plan.endpoints.iter().cycle().take(plan.endpoints.len().max(4)) {
            connections.push(endpoint.connect().await?);
        }
        let schedule = RateSchedule::new(Instant::now().into(), plan.rate);
        let closed = Arc::new(ClosedLoop::new(Some(schedule), None));
        let ((sender, ended), mut clients) = (mpsc::unbounded_channel(), JoinSet::new());
        for (mut kv, number) in connections.into_iter().cycle().zip(0..plan.clients as u64) {
            let (closed, sender, data) = (Arc::clone(&closed), sender.clone(), plan.data.clone());
            let mut random = Random::new(plan.seed, number);
            clients.spawn(async move {
                while let Some(turn) = closed.next().await {
                    let put = random.below(2) == 0;
                    let outcome = operation(&mut kv, &data, put, &mut random).await.map(|()| turn.due.elapsed());
                    _ = sender.send(CompletedOp { due: turn.due.into(), put, outcome });
                }
            });
        }
        Ok(Self { schedule, ended, log: Vec::new(), clients })
    }

    /// The results of the operations that were scheduled from one moment (inclusive) to another (exclusive). Waits until the last of them
    /// has ended.
    pub async fn window(&mut self, from: Instant, to: Instant) -> anyhow::Result<ForegroundWindow> {
        sleep_until(to).await;
        let mut missing =
            self.schedule.count_before(to.into()) - self.log.iter().filter(|done| done.due < to).count() as u64;
        // Every operation ends, at the latest at its timeout.
        while missing > 0 {
            let done = self.ended.recv().await.context("the load has ended")?;
            missing -= u64::from(done.due < to);
            self.log.push(done);
        }
        let (mut puts, mut gets, mut failed) = (Latencies::new(), Latencies::new(), 0);
        for done in self.log.iter().filter(|done| (from..to).contains(&done.due)) {
            match done.outcome {
                Ok(latency) if done.put => puts.record(latency),
                Ok(latency) => gets.record(latency),
                Err(_) => failed += 1,
            }
        }
        Ok(ForegroundWindow { seconds: (to - from).as_secs_f64(), puts: puts.summary(), gets: gets.summary(), failed })
    }

    /// The results of a time span that starts now.
    pub async fn window_of(&mut self, length: Duration) -> anyhow::Result<ForegroundWindow> {
        let from = Instant::now();
        self.window(from, from + length).await
    }

    /// Ends the load. Returns the number of errors by text.
    pub async fn stop(mut self) -> BTreeMap<String, u64> {
        self.clients.shutdown().await;
        self.ended.recv_many(&mut self.log, usize::MAX).await;
        let mut errors = BTreeMap::new();
        for error in self.log.into_iter().filter_map(|done| done.outcome.err()) {
            *errors.entry(error).or_default() += 1;
        }
        errors
    }
}

async fn operation(kv: &mut KvConnection, data: &DataSet, put: bool, random: &mut Random) -> Result<(), String> {
    let key = data.key(random.below(data.space.count));
    let failed = |status: Status| format!("{} ({:?})", status.message(), status.code());
    let late = |_| format!("no answer within {ATTEMPT:?}");
    if put {
        let request = PutRequest { key, value: data.value(random), ..PutRequest::default() };
        return timeout(ATTEMPT, kv.put(request)).await.map_err(late)?.map(drop).map_err(failed);
    }
    let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let reply = timeout(ATTEMPT, kv.range(request)).await.map_err(late)?.map_err(failed)?;
    match reply.get_ref().kvs.first() {
        Some(found) if found.key == key => Ok(()),
        _ => Err("a key that had been put was not found".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_window_has_all_operations_that_were_due_in_it_whenever_they_end() {
        let (start, ms, (sender, ended)) = (Instant::now(), Duration::from_millis, mpsc::unbounded_channel());
        for (due, put, latency) in [
            (1, true, Some(1)),
            (4, true, Some(9)),
            (0, true, Some(500)),
            (3, false, None),
            (2, false, Some(3)),
            (5, true, None),
        ] {
            sender
                .send(CompletedOp { due: start + ms(due), put, outcome: latency.map(ms).ok_or("no".into()) })
                .unwrap();
        }
        let schedule = RateSchedule::new(start.into(), 1_000.0);
        let mut load = ForegroundLoad { schedule, ended, log: Vec::new(), clients: JoinSet::new() };
        let window = load.window(start + ms(1), start + ms(4)).await.unwrap();
        assert_eq!((window.puts.count, window.gets.count, window.failed), (1, 1, 1));
        assert!((window.puts.max_us - 1_000.0).abs() < 2.0, "{window:?}");
        assert_eq!(load.stop().await["no"], 2);
    }
}
