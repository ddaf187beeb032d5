//! What measurements of scale need of a [local cluster](crate::cluster): stores that join, and a view of every process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::time::{Instant, sleep};

use crate::admin::AdminEndpoint;
use crate::client::EndpointAddress;
use crate::cluster::{self as local, Binary, MemberProcess, ProcessRole};
use crate::metrics::ScrapedMetrics;
use crate::process::ChildProcess;

/// How long the processes may take to start.
const READY: Duration = Duration::from_secs(120);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The initial setup of a cluster.
#[derive(Debug, Clone)]
pub struct ScaleSetup {
    /// Members of placement's group.
    pub placements: usize,
    pub proxies: usize,
    pub stores: usize,
    /// Replicas of each region.
    pub replicas: usize,
    /// Additional flags of placement: how an empty cluster is split, what is compacted.
    pub placement_flags: Vec<String>,
    /// Additional flags of every store.
    pub store_flags: Vec<String>,
    /// Additional environment variables of every process.
    pub env: Vec<(String, String)>,
    /// The directory for the processes' logs; none: the cluster's.
    pub logs: Option<PathBuf>,
}

/// A running cluster. Its processes are killed when it is dropped; its files stay.
#[derive(Debug)]
pub struct ScaleCluster {
    binary: Binary,
    dir: PathBuf,
    /// All its stores are extra stores.
    local: local::ProcessCluster,
}

/// What is needed to observe a process.
#[derive(Debug)]
pub struct ObservedProcess<'a> {
    /// Its role, a dash and a number.
    pub name: &'a str,
    /// Its process id.
    pub pid: u32,
    /// Serves its metrics.
    pub metrics: &'a EndpointAddress,
}

impl ScaleCluster {
    /// Starts a new cluster in a directory and waits until it serves.
    pub async fn start(binary: &Binary, setup: &ScaleSetup, dir: &Path) -> anyhow::Result<Self> {
        ensure!(setup.placements > 0 && setup.proxies > 0, "a cluster has at least one placement member and one proxy");
        ensure!(
            setup.stores >= setup.replicas,
            "{} stores cannot hold {} replicas of a region",
            setup.stores,
            setup.replicas
        );
        let roles = local::ClusterSetup {
            separate_roles: true,
            role_counts: Some([setup.proxies, setup.placements, 0]),
            replicas: Some(setup.replicas),
            placement_flags: setup.placement_flags.clone(),
            store_flags: setup.store_flags.clone(),
            env: setup.env.clone(),
            store_env: setup.env.clone(),
            logs: setup.logs.clone(),
            ..local::ClusterSetup::default()
        };
        let mut cluster = Self {
            binary: binary.clone(),
            dir: dir.to_owned(),
            local: local::ProcessCluster::start(binary, &roles, dir)?,
        };
        cluster.spawn_stores(setup.stores)?;
        let ready = cluster.local.ready(READY).await;
        // The error of another process may explain this one.
        cluster.check()?;
        ready?;
        cluster.stores_up().await?;
        Ok(cluster)
    }

    /// Starts more stores, up to this number, and waits until placement reports them as up.
    pub async fn grow_to(&mut self, stores: usize) -> anyhow::Result<()> {
        self.spawn_stores(stores.saturating_sub(self.stores()))?;
        self.stores_up().await
    }

    pub fn stores(&self) -> usize {
        self.local.stores.len()
    }

    /// The proxies' addresses for clients.
    pub fn endpoints(&self) -> Vec<EndpointAddress> {
        self.local.endpoints()
    }

    /// The admin service at the first proxy.
    pub async fn admin(&self) -> anyhow::Result<AdminEndpoint> {
        AdminEndpoint::connect(&self.local.members[0].client).await
    }

    /// Returns an error if a process has exited.
    pub fn check(&mut self) -> anyhow::Result<()> {
        for MemberProcess { process, .. } in self.local.members.iter_mut().chain(&mut self.local.stores) {
            if let Some(status) = process.exit_status()? {
                bail!("{} exited ({status})\n{}", process.spec().name, process.log_tail(15));
            }
        }
        Ok(())
    }

    pub fn processes(&self) -> Vec<ObservedProcess<'_>> {
        let all = self.local.members.iter().chain(&self.local.stores).map(|member| ObservedProcess {
            name: &member.name,
            pid: member.process.pid(),
            metrics: &member.client,
        });
        all.collect()
    }

    /// The addresses at which stores reach placement's members.
    pub fn placement_endpoints(&self) -> anyhow::Result<Vec<EndpointAddress>> {
        self.local.peers.iter().map(|url| url.parse().map_err(anyhow::Error::msg)).collect()
    }

    /// The process that leads placement.
    pub async fn placement_leader(&mut self) -> anyhow::Result<&mut ChildProcess> {
        for member in self.local.members.iter_mut().filter(|member| member.role == ProcessRole::Placement) {
            if ScrapedMetrics::read(&member.client).await?.sum("braid_placement_is_leader") > 0 {
                return Ok(&mut member.process);
            }
        }
        bail!("placement has no leader")
    }

    /// Waits until all members of placement serve their metrics.
    pub async fn placements_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        for number in self.local.with_role(ProcessRole::Placement) {
            let MemberProcess { name, client, .. } = &self.local.members[number];
            while let Err(error) = ScrapedMetrics::read(client).await {
                ensure!(Instant::now() < deadline, "{name} is not ready: {error:#}");
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn stores_up(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        let mut admin = self.admin().await?;
        loop {
            self.check()?;
            let up = admin.stores_up().await.map(|stores| stores.len());
            if up.as_ref().is_ok_and(|up| *up >= self.stores()) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "not all of {} stores are up after {READY:?}: {up:?}", self.stores());
            sleep(POLL_INTERVAL).await;
        }
    }

    fn spawn_stores(&mut self, count: usize) -> anyhow::Result<()> {
        (0..count).try_for_each(|_| self.local.add_store(&self.binary, &self.dir).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::System;

    fn setup() -> ScaleSetup {
        ScaleSetup {
            placements: 1,
            proxies: 1,
            stores: 3,
            replicas: 3,
            placement_flags: Vec::new(),
            store_flags: Vec::new(),
            env: Vec::new(),
            logs: None,
        }
    }

    #[tokio::test]
    async fn a_cluster_that_cannot_be_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let binary = Binary { system: System::Braid, path: "/bin/true".into() };
        let start =
            async |setup: ScaleSetup| ScaleCluster::start(&binary, &setup, dir.path()).await.unwrap_err().to_string();
        assert!(start(ScaleSetup { stores: 2, ..setup() }).await.contains("2 stores cannot hold 3 replicas"));
        assert!(start(ScaleSetup { proxies: 0, ..setup() }).await.contains("at least one placement member"));
    }
}
