//! What measurements of scale need of a [local cluster](crate::cluster): stores that join with a share of a CPU each, and a view of every
//! process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::time::{Instant, sleep};

use super::cgroup::{Group, Limiter};
use crate::admin::Admin;
use crate::client::Address;
use crate::cluster::{self as local, Binary, Member, Role};
use crate::metrics::Page;
use crate::process::Process;

/// How long the processes may take to start.
const READY: Duration = Duration::from_secs(120);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The initial setup of a cluster.
#[derive(Debug, Clone)]
pub struct Setup {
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
    /// Each store's share of a CPU.
    pub limiter: Option<Limiter>,
    /// The folder for the processes' logs; none: the cluster's.
    pub logs: Option<PathBuf>,
}

/// A running cluster. Its processes are killed when it is dropped; its files stay.
#[derive(Debug)]
pub struct Cluster {
    binary: Binary,
    folder: PathBuf,
    limiter: Option<Limiter>,
    /// All its stores are extra stores, so that each gets its share as soon as it has started.
    local: local::Cluster,
    /// By the name of their store. After `local`, because a group can only be removed after its process has exited.
    groups: BTreeMap<String, Group>,
}

/// What is needed to observe a process.
#[derive(Debug)]
pub struct Observable<'a> {
    /// Its role, a dash and a number.
    pub name: &'a str,
    /// Its process id.
    pub pid: u32,
    /// Serves its metrics.
    pub metrics: &'a Address,
    /// Limits its CPU.
    pub group: Option<&'a Group>,
}

impl Cluster {
    /// Starts a new cluster in a folder and waits until it serves.
    pub async fn start(binary: &Binary, setup: &Setup, folder: &Path) -> anyhow::Result<Self> {
        ensure!(setup.placements > 0 && setup.proxies > 0, "a cluster has at least one placement member and one proxy");
        ensure!(
            setup.stores >= setup.replicas,
            "{} stores cannot hold {} replicas of a region",
            setup.stores,
            setup.replicas
        );
        let roles = local::Setup {
            separate_roles: true,
            role_counts: Some([setup.proxies, setup.placements, 0]),
            replicas: Some(setup.replicas),
            placement_flags: setup.placement_flags.clone(),
            store_flags: setup.store_flags.clone(),
            logs: setup.logs.clone(),
            ..local::Setup::default()
        };
        let mut cluster = Self {
            binary: binary.clone(),
            folder: folder.to_owned(),
            limiter: setup.limiter.clone(),
            local: local::Cluster::start(binary, &roles, folder)?,
            groups: BTreeMap::new(),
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

    /// Changes the share of all stores, present and future. The cluster must have been started with one.
    pub fn limit(&mut self, limiter: Limiter) -> anyhow::Result<()> {
        self.groups.values().try_for_each(|group| limiter.apply(group))?;
        self.limiter = Some(limiter);
        Ok(())
    }

    pub fn stores(&self) -> usize {
        self.local.stores.len()
    }

    /// The proxies' addresses for clients.
    pub fn endpoints(&self) -> Vec<Address> {
        self.local.endpoints()
    }

    /// The admin service at the first proxy.
    pub async fn admin(&self) -> anyhow::Result<Admin> {
        Admin::connect(&self.local.members[0].client).await
    }

    /// Returns an error if a process has exited.
    pub fn check(&mut self) -> anyhow::Result<()> {
        for Member { process, .. } in self.local.members.iter_mut().chain(&mut self.local.stores) {
            if let Some(status) = process.ended()? {
                bail!("{} exited ({status})\n{}", process.spec().name, process.log_tail(15));
            }
        }
        Ok(())
    }

    pub fn processes(&self) -> Vec<Observable<'_>> {
        let all = self.local.members.iter().chain(&self.local.stores).map(|member| Observable {
            name: &member.name,
            pid: member.process.pid(),
            metrics: &member.client,
            group: self.groups.get(&member.name),
        });
        all.collect()
    }

    /// The addresses at which stores reach placement's members.
    pub fn placement_endpoints(&self) -> anyhow::Result<Vec<Address>> {
        self.local.peers.iter().map(|url| url.parse().map_err(anyhow::Error::msg)).collect()
    }

    /// The process that leads placement.
    pub async fn placement_leader(&mut self) -> anyhow::Result<&mut Process> {
        for member in self.local.members.iter_mut().filter(|member| member.role == Role::Placement) {
            if Page::read(&member.client).await?.sum("braid_placement_is_leader") > 0 {
                return Ok(&mut member.process);
            }
        }
        bail!("placement has no leader")
    }

    /// Waits until all members of placement serve their metrics.
    pub async fn placements_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        for number in self.local.with_role(Role::Placement) {
            let Member { name, client, .. } = &self.local.members[number];
            while let Err(error) = Page::read(client).await {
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
        for _ in 0..count {
            let name = self.local.add_store(&self.binary, &self.folder)?;
            if let Some((limiter, store)) = self.limiter.as_ref().zip(self.local.stores.last()) {
                let group = limiter.limit(&name, store.process.pid())?;
                self.groups.insert(name, group);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::System;

    fn setup() -> Setup {
        Setup {
            placements: 1,
            proxies: 1,
            stores: 3,
            replicas: 3,
            placement_flags: Vec::new(),
            store_flags: Vec::new(),
            limiter: None,
            logs: None,
        }
    }

    #[tokio::test]
    async fn a_cluster_that_cannot_be_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let binary = Binary { system: System::Braid, path: "/bin/true".into() };
        let start = async |setup: Setup| Cluster::start(&binary, &setup, folder.path()).await.unwrap_err().to_string();
        assert!(start(Setup { stores: 2, ..setup() }).await.contains("2 stores cannot hold 3 replicas"));
        assert!(start(Setup { proxies: 0, ..setup() }).await.contains("at least one placement member"));
    }
}
