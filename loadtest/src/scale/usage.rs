//! What the processes of a cluster do between two moments: CPU time by role and thread, raft entries, syncs and messages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::try_join_all;
use serde::Serialize;

use super::sockets::Sockets;
use crate::cluster::{MemberProcess, ProcessCluster};
use crate::metrics::ScrapedMetrics;
use crate::resources;

/// What is counted: its name here, the role that counts it, and the metric.
pub const COUNTERS: [(&str, &str, &str); 5] = [
    ("entries", "store", "braid_raft_proposals_total"),
    (APPLIED, "store", "braid_raft_applied_entries_total"),
    ("syncs", "store", "etcd_disk_wal_fsync_duration_seconds_count"),
    ("messages", "store", "braid_raft_messages_sent_total"),
    (SEQUENCER, "placement", "braid_sequencer_requests_total"),
];
const APPLIED: &str = "applied";
/// The count of requests to the sequencer.
pub const SEQUENCER: &str = "sequencer";
/// The count of TCP segments inside the cluster. It is missing without `ss`.
pub const SEGMENTS: &str = "segments";

/// What a cluster has done. A process that was restarted meanwhile counts from its new start.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ClusterActivity {
    /// The time between both moments.
    pub seconds: f64,
    /// CPU usage of each process, in percent of one CPU.
    pub cpu_percent: BTreeMap<String, f64>,
    /// Always empty. Kept for readers of the JSON.
    pub throttled_percent: BTreeMap<String, f64>,
    /// Raft entries that each store has applied.
    pub applied_entries: BTreeMap<String, u64>,
    /// For each role, the name of its busiest thread and its percentage of one CPU.
    pub busiest_threads: BTreeMap<String, (String, f64)>,
    /// [`COUNTERS`] and [`SEGMENTS`]. Under time dilation: socket writes and syncs by role.
    pub counts: BTreeMap<&'static str, u64>,
}

impl ClusterActivity {
    /// Cores used by the processes whose names begin with `role`.
    pub fn cores(&self, role: &str) -> f64 {
        self.cpu_percent.iter().filter(|(name, _)| name.starts_with(role)).map(|(_, percent)| percent / 100.0).sum()
    }

    /// Cores used by the busiest of these processes.
    pub fn busiest_cores(&self, role: &str) -> f64 {
        let processes = self.cpu_percent.iter().filter(|(name, _)| name.starts_with(role));
        processes.map(|(_, percent)| percent / 100.0).fold(0.0, f64::max)
    }

    fn add_cpu(&mut self, process: &str, before: &ProcessCpuTime, now: &ProcessCpuTime) {
        let seconds = self.seconds;
        let percent = |now: Duration, before: Duration| 100.0 * now.saturating_sub(before).as_secs_f64() / seconds;
        self.cpu_percent.insert(process.to_owned(), percent(now.total, before.total));
        let role = process.split('-').next().unwrap_or(process);
        let busiest = self.busiest_threads.entry(role.to_owned()).or_default();
        for (id, (name, time)) in &now.threads {
            let busy = percent(*time, before.threads.get(id).map_or(Duration::ZERO, |thread| thread.1));
            if busy > busiest.1 {
                *busiest = (name.clone(), busy);
            }
        }
    }
}

/// The first of the two moments. Serving metrics takes CPU, so they are read before it and after the second one.
#[derive(Debug)]
pub struct ActivityBaseline {
    counters: ProcessCounters,
    sockets: Option<Sockets>,
    cpu: BTreeMap<u32, ProcessCpuTime>,
    began: Instant,
}

impl ActivityBaseline {
    /// Begins to count.
    pub async fn start(cluster: &ProcessCluster) -> anyhow::Result<Self> {
        Ok(Self {
            counters: counters(cluster).await?,
            sockets: sockets(cluster).await?,
            cpu: cpu(cluster)?,
            began: Instant::now(),
        })
    }

    /// What has happened since the start.
    pub async fn stop(self, cluster: &mut ProcessCluster) -> anyhow::Result<ClusterActivity> {
        cluster.check()?;
        let now = cpu(cluster)?;
        let mut usage = ClusterActivity { seconds: self.began.elapsed().as_secs_f64(), ..ClusterActivity::default() };
        for MemberProcess { name, process, .. } in cluster.processes() {
            let pid = process.pid();
            usage.add_cpu(name, self.cpu.get(&pid).unwrap_or(&ProcessCpuTime::default()), &now[&pid]);
        }
        if let Some((now, before)) = sockets(cluster).await?.zip(self.sockets) {
            usage.counts.insert(SEGMENTS, now.segments_since(&before));
        }
        for ((pid, name), now) in counters(cluster).await? {
            let before = self.counters.get(&(pid, name)).copied().unwrap_or(0);
            *usage.counts.entry(name).or_default() += now.saturating_sub(before);
            if name == APPLIED
                && let Some(store) = cluster.stores.iter().find(|store| store.process.pid() == pid)
            {
                usage.applied_entries.insert(store.name.clone(), now.saturating_sub(before));
            }
        }
        Ok(usage)
    }
}

/// By process id and name.
type ProcessCounters = BTreeMap<(u32, &'static str), u64>;

/// The CPU time of one process since its start.
#[derive(Debug, Default)]
struct ProcessCpuTime {
    total: Duration,
    threads: BTreeMap<u32, (String, Duration)>,
}

fn cpu(cluster: &ProcessCluster) -> anyhow::Result<BTreeMap<u32, ProcessCpuTime>> {
    let mut read = BTreeMap::new();
    for pid in cluster.processes().map(|member| member.process.pid()) {
        let threads = resources::thread_times(pid)?.into_iter().map(|(id, name, time)| (id, (name, time))).collect();
        read.insert(pid, ProcessCpuTime { total: resources::cpu_time(pid)?, threads });
    }
    Ok(read)
}

async fn sockets(cluster: &ProcessCluster) -> anyhow::Result<Option<Sockets>> {
    Sockets::among(&cluster.processes().map(|member| member.process.pid()).collect()).await
}

async fn counters(cluster: &ProcessCluster) -> anyhow::Result<ProcessCounters> {
    let pages = try_join_all(cluster.processes().map(|member| ScrapedMetrics::read(&member.client))).await;
    let mut read = ProcessCounters::new();
    for (member, page) in cluster.processes().zip(pages.context("cannot read metrics")?) {
        let own = COUNTERS.into_iter().filter(|(_, role, _)| member.name.starts_with(*role));
        read.extend(own.map(|(name, _, metric)| ((member.process.pid(), name), page.sum(metric))));
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_thread_of_a_role_is_the_one_that_did_most_in_between() {
        let read = |raft: u64, apply: u64| ProcessCpuTime {
            total: Duration::from_secs(raft + apply),
            threads: BTreeMap::from([
                (1, ("raft".to_owned(), Duration::from_secs(raft))),
                (2, ("apply".to_owned(), Duration::from_secs(apply))),
            ]),
        };
        let mut usage = ClusterActivity { seconds: 8.0, ..ClusterActivity::default() };
        usage.add_cpu("store-1", &read(90, 0), &read(92, 4));
        usage.add_cpu("store-2", &read(0, 0), &read(1, 1));
        assert_eq!(usage.busiest_threads["store"], ("apply".to_owned(), 50.0));
        assert_eq!((usage.cores("store"), usage.cores("proxy")), (1.0, 0.0));
    }
}
