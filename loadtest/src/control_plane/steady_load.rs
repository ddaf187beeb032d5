//! The steady life of a cluster: everything happens at a fixed rate that depends on the number of nodes.
//!
//! | For each node | |
//! |---|---|
//! | every 10 s | it renews its lease |
//! | every 5 min | it reports its status |
//! | every 200 s | a pod comes, with its gets, updates, events and endpoint slice, and the oldest one goes |
//!
//! As in an open loop of `runner`, latency counts from the scheduled time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::api_server::ApiServer;
use super::objects::{KubernetesObjects, POD_EVENTS, Resource};
use super::stats::ApiRequestKind;
use super::values::ObjectStage;

/// Nodes for each lease renewal in a second.
const RENEWAL: f64 = 10.0;
/// Nodes for each status report in a second.
const STATUS: f64 = 300.0;
/// Nodes for each pod that comes, and each that goes, in a second.
const PODS: f64 = 200.0;

/// How many seconds of work may be in progress at once. A pod takes a dozen times as long as one request, because its requests follow each
/// other.
const IN_PROGRESS: f64 = 5.0;
/// The fewest and the most workers for one kind of work.
const WORKERS: (usize, usize) = (4, 2_000);

/// How long the work that is in progress at the end may take.
const DRAIN: Duration = Duration::from_secs(60);

/// The work that goes on. It stops when this is dropped.
pub struct SteadyLoad {
    servers: Arc<[ApiServer]>,
    begin: Instant,
    /// Nothing starts from this time on.
    end: watch::Sender<Option<Instant>>,
    /// Each returns how many turns it has missed.
    workers: JoinSet<u64>,
    compactor: JoinSet<()>,
}

/// The work that was not done at the end.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnfinishedWork {
    /// It was due, but had not started.
    pub missed: u64,
    /// It had started, but has not ended within `DRAIN`.
    pub unfinished: u64,
}

impl SteadyLoad {
    /// Begins now. The first API server compacts at the interval `compaction`.
    pub fn start(servers: Arc<[ApiServer]>, objects: &KubernetesObjects, compaction: Duration) -> Self {
        let [nodes, pods, slices] =
            [Resource::Node, Resource::Pod, Resource::EndpointSlice].map(|of| objects.count(of));
        let (end, workers, compactor) = (watch::Sender::new(None), JoinSet::new(), JoinSet::new());
        let mut life = Self { servers: Arc::clone(&servers), begin: Instant::now(), end, workers, compactor };
        life.compactor.spawn(async move { servers[0].compact(compaction).await });
        let rate = |nodes_each: f64| nodes as f64 / nodes_each;
        life.steadily(rate(RENEWAL), move |servers, turn, due| async move {
            choose(&servers, turn)
                .put(ApiRequestKind::LeaseRenewal, Resource::Lease, turn % nodes, ObjectStage::Grown, due)
                .await;
        });
        life.steadily(rate(STATUS), move |servers, turn, due| async move {
            choose(&servers, turn)
                .put(ApiRequestKind::NodeStatus, Resource::Node, turn % nodes, ObjectStage::Grown, due)
                .await;
        });
        life.steadily(rate(PODS), move |servers, turn, due| async move {
            let server = choose(&servers, turn);
            start_pod(server, pods + turn, turn * POD_EVENTS, slices, due).await;
            // The pod that goes is the oldest one.
            stop_pod(server, turn, slices).await;
        });
        life
    }

    /// Starts nothing more, and waits for the work in progress.
    pub async fn end(mut self) -> anyhow::Result<UnfinishedWork> {
        let now = Instant::now();
        self.end.send_replace(Some(now));
        let mut missed = 0;
        while let Ok(Some(ended)) = timeout_at(now + DRAIN, self.workers.join_next()).await {
            missed += ended.context("a worker panicked")?;
        }
        let unfinished = self.workers.len() as u64;
        self.workers.shutdown().await;
        self.compactor.shutdown().await;
        Ok(UnfinishedWork { missed, unfinished })
    }

    /// Does the same `rate` times a second, with the number of the turn and its scheduled time.
    fn steadily<F>(
        &mut self,
        rate: f64,
        act: impl Fn(Arc<[ApiServer]>, u64, Instant) -> F + Copy + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let (turns, begin) = (Arc::new(AtomicU64::new(0)), self.begin);
        for _ in 0..workers(rate) {
            let (servers, turns, mut end) = (Arc::clone(&self.servers), Arc::clone(&turns), self.end.subscribe());
            self.workers.spawn(async move {
                let mut missed = 0;
                loop {
                    let turn = turns.fetch_add(1, Ordering::Relaxed);
                    let due = begin + Duration::from_secs_f64(turn as f64 / rate);
                    let ended = *end.borrow();
                    match ended {
                        Some(end) if due < end => missed += 1,
                        Some(_) => return missed,
                        None => tokio::select! {
                            biased;
                            () = sleep_until(due) => act(Arc::clone(&servers), turn, due).await,
                            _ = end.changed() => return missed,
                        },
                    }
                }
            });
        }
    }
}

/// The API server for a turn. Like a load balancer, this skips one that is starting, unless there is no other.
fn choose(servers: &[ApiServer], turn: u64) -> &ApiServer {
    let (before, from) = servers.split_at(turn as usize % servers.len());
    from.iter().chain(before).find(|server| server.is_ready()).unwrap_or(&from[0])
}

/// A pod is created and bound to a node. Its kubelet reports twice: the containers are being created, and they are ready.
async fn start_pod(server: &ApiServer, pod: u64, first_event: u64, slices: u64, due: Instant) {
    server.put(ApiRequestKind::PodCreate, Resource::Pod, pod, ObjectStage::Young, due).await;
    server.create_event(first_event).await;
    for (age, event) in [ObjectStage::Young, ObjectStage::Grown, ObjectStage::Grown].into_iter().zip(first_event + 1..)
    {
        // A kubelet reads a pod before it reports its status.
        if age == ObjectStage::Grown {
            server.get_pod(pod).await;
        }
        server.put(ApiRequestKind::PodUpdate, Resource::Pod, pod, age, Instant::now()).await;
        server.create_event(event).await;
    }
    server
        .put(ApiRequestKind::EndpointSlice, Resource::EndpointSlice, pod % slices, ObjectStage::Grown, Instant::now())
        .await;
}

/// A pod is asked to stop, leaves its service, and is deleted.
async fn stop_pod(server: &ApiServer, pod: u64, slices: u64) {
    server.put(ApiRequestKind::PodUpdate, Resource::Pod, pod, ObjectStage::Grown, Instant::now()).await;
    server
        .put(ApiRequestKind::EndpointSlice, Resource::EndpointSlice, pod % slices, ObjectStage::Grown, Instant::now())
        .await;
    server.get_pod(pod).await;
    server.delete_pod(pod).await;
}

/// How many workers do work that comes at this rate.
fn workers(rate: f64) -> usize {
    ((rate * IN_PROGRESS).ceil() as usize).clamp(WORKERS.0, WORKERS.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_answers_do_not_delay_the_next_pods() {
        // With 10,000 nodes, 50 pods come in a second. If each of their 12 requests takes 200 ms, 120 pods are in progress.
        assert!(workers(10_000.0 / PODS) >= 120);
        assert_eq!([0.1, 1e6].map(workers), [WORKERS.0, WORKERS.1]);
    }
}
