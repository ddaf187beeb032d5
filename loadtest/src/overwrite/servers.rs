//! The servers of a run, each under its memory limit, and what they have used.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use bytes::Bytes;
use tokio::time::{Instant, timeout};

use super::OverwritePlan;
use super::records::PREFIX;
use super::traffic::STUCK;
use crate::client::{prefix_end, range};
use crate::cluster::{Binary, ClusterSetup, MemoryCgroup, ProcessCluster, System};
use crate::metrics::ScrapedMetrics;
use crate::resources::{self, BlockWrites, CpuTimes};

/// How long the metrics pages may take.
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server that has closed its connections may take to exit.
const EXIT: Duration = Duration::from_secs(1);

pub(super) struct OverwriteCluster {
    pub cluster: ProcessCluster,
    /// The latest that could be read.
    history: HistoryMetrics,
}

/// The state of the servers at one moment. Counters and disks are sums; memory is that of the server with the most.
#[derive(Debug, Clone)]
pub(super) struct ResourceSample {
    pub at: Instant,
    pub cpu: CpuTimes,
    pub dirtied_bytes: u64,
    pub block_writes: BlockWrites,
    pub read_bytes: u64,
    pub resident_bytes: u64,
    pub memory_bytes: Option<u64>,
    pub kv_bytes: u64,
    pub disk_bytes: u64,
    pub history: HistoryMetrics,
}

/// From braid's metrics pages: the sums, and the highest compacted revision.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct HistoryMetrics {
    pub rows_dropped: u64,
    pub passes: u64,
    pub compacted: u64,
}

impl OverwriteCluster {
    pub async fn start(
        binary: &Binary,
        plan: &OverwritePlan,
        dir: &Path,
        peer_ports: Vec<u16>,
    ) -> anyhow::Result<Self> {
        // Pages that an earlier run has left in the cache would not count against the limit.
        resources::evict(dir)?;
        let mut setup = ClusterSetup {
            members: plan.servers,
            flags: vec!["--auto-compaction-retention".to_owned(), plan.retention.clone()],
            peer_ports: Some(peer_ports),
            memory_bytes: plan.memory_bytes,
            ..ClusterSetup::default()
        };
        if binary.system == System::Braid {
            // As much as the disk has.
            setup.quota_bytes = 0;
            setup.flags.extend(plan.flags.iter().cloned());
        }
        let cluster = ProcessCluster::start(binary, &setup, dir)?;
        let mut servers = Self { cluster, history: HistoryMetrics::default() };
        servers.cluster.ready(STUCK).await?;
        Ok(servers)
    }

    /// The largest heap of a server.
    pub fn heap_bytes(&self) -> anyhow::Result<u64> {
        Ok(most(self.cluster.pids().into_iter().map(resources::heap_bytes))?.unwrap_or(0))
    }

    pub async fn sample(&mut self) -> anyhow::Result<ResourceSample> {
        let pids = self.cluster.pids();
        let each = |read: fn(u32) -> anyhow::Result<u64>| pids.iter().copied().map(read);
        let kv = match self.cluster.system {
            System::Braid => "store/kv",
            System::Etcd => "member/snap",
        };
        let kv = self.cluster.members.iter().map(|member| resources::disk_bytes(&member.data_dir.join(kv)));
        let limits = self.cluster.members.iter().filter_map(|member| member.limit.as_ref());
        Ok(ResourceSample {
            at: Instant::now(),
            cpu: CpuTimes::read(&pids)?,
            dirtied_bytes: each(resources::dirtied_bytes).sum::<anyhow::Result<u64>>()?,
            block_writes: BlockWrites::read(),
            read_bytes: each(resources::bytes_from_disk).sum::<anyhow::Result<u64>>()?,
            resident_bytes: most(each(resources::resident_bytes))?.unwrap_or(0),
            memory_bytes: most(limits.map(MemoryCgroup::used_bytes))?,
            kv_bytes: kv.sum::<anyhow::Result<u64>>()?,
            disk_bytes: self.cluster.disk_bytes()?,
            history: self.update_history().await?,
        })
    }

    /// Fails if the servers have fewer keys.
    pub async fn check_count(&self, keys: u64) -> anyhow::Result<()> {
        let request = RangeRequest { count_only: true, ..range(Bytes::from_static(PREFIX), prefix_end(PREFIX)) };
        let mut kv = self.cluster.members[0].client.connect().await?;
        let response = timeout(STUCK, kv.range(request)).await.context("cannot count the keys")?;
        let count = response.context("cannot count the keys")?.into_inner().count;
        ensure!(count >= keys.cast_signed(), "{keys} keys were loaded, but the servers count {count}");
        Ok(())
    }

    /// Adds to an error that a server has exited, if one has.
    pub fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        for member in &mut self.cluster.members {
            if let Ok(status) = member.process.wait(EXIT) {
                let log = member.process.log_tail(5);
                return anyhow::anyhow!("{error:#}\n{} has exited ({status}); {log}", member.name);
            }
        }
        error
    }

    /// A stall must not hold up the windows that show it. So if a page is late, what it counts goes to a later window.
    async fn update_history(&mut self) -> anyhow::Result<HistoryMetrics> {
        if self.cluster.system == System::Braid
            && let Ok(history) = timeout(METRICS_TIMEOUT, self.read_history()).await
        {
            self.history = history?;
        }
        Ok(self.history)
    }

    async fn read_history(&self) -> anyhow::Result<HistoryMetrics> {
        let mut all = HistoryMetrics::default();
        for endpoint in self.cluster.endpoints() {
            let page =
                ScrapedMetrics::read(&endpoint).await.with_context(|| format!("{endpoint} has no metrics page"))?;
            all.rows_dropped += page.sum("braid_history_rows_dropped_total");
            all.passes += page.sum("braid_history_passes_total");
            all.compacted = all.compacted.max(page.sum("braid_store_compaction_boundary"));
        }
        Ok(all)
    }
}

fn most(mut values: impl Iterator<Item = anyhow::Result<u64>>) -> anyhow::Result<Option<u64>> {
    values.try_fold(None, |most: Option<u64>, value| Ok(most.max(Some(value?))))
}
