//! A local cluster of separate processes: placement members, proxies, stores. Stores can be added while it runs, and each can be limited to
//! a share of a CPU.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, sleep};

use super::cgroup::{Group, Limiter};
use crate::admin::Admin;
use crate::client::Address;
use crate::cluster::{Binary, Member, Role};
use crate::metrics::Page;
use crate::process::{Process, Spec, free_port};

/// How long the processes may take to start.
const READY: Duration = Duration::from_secs(120);
/// Interval between two checks.
const LOOK: Duration = Duration::from_millis(50);

/// The initial setup of a cluster.
#[derive(Debug, Clone)]
pub struct Setup {
    /// Members of placement's group.
    pub placements: usize,
    /// Proxies.
    pub proxies: usize,
    /// Stores.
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
    setup: Setup,
    folder: PathBuf,
    /// Addresses of the placement members' cluster ports.
    placement_urls: Vec<String>,
    placements: Vec<Node>,
    proxies: Vec<Member>,
    stores: Vec<Node>,
}

/// A process that clients do not connect to.
#[derive(Debug)]
struct Node {
    // Dropped in this order: a group can only be removed after its process has exited.
    process: Process,
    group: Option<Group>,
    metrics: Address,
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
        let mut cluster = Self {
            binary: binary.clone(),
            setup: setup.clone(),
            folder: folder.to_owned(),
            placement_urls: (0..setup.placements).map(|_| url()).collect::<anyhow::Result<_>>()?,
            placements: Vec::new(),
            proxies: Vec::new(),
            stores: Vec::new(),
        };
        for number in 0..setup.placements {
            cluster.add_placement(number)?;
        }
        for number in 0..setup.proxies {
            cluster.add_proxy(number)?;
        }
        cluster.spawn_stores(setup.stores)?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Starts more stores, up to this number, and waits until placement reports them as up.
    pub async fn grow_to(&mut self, stores: usize) -> anyhow::Result<()> {
        self.spawn_stores(stores.saturating_sub(self.stores.len()))?;
        self.stores_up().await
    }

    /// Changes the share of all stores, present and future. The cluster must have been started with one.
    pub fn limit(&mut self, limiter: Limiter) -> anyhow::Result<()> {
        self.stores.iter().filter_map(|store| store.group.as_ref()).try_for_each(|group| limiter.apply(group))?;
        self.setup.limiter = Some(limiter);
        Ok(())
    }

    /// How many stores there are.
    pub fn stores(&self) -> usize {
        self.stores.len()
    }

    /// The proxies' addresses for clients.
    pub fn endpoints(&self) -> Vec<Address> {
        self.proxies.iter().map(|proxy| proxy.client.clone()).collect()
    }

    /// The admin service at the first proxy.
    pub async fn admin(&self) -> anyhow::Result<Admin> {
        Admin::connect(&self.proxies[0].client).await
    }

    /// Returns an error if a process has exited.
    pub fn check(&mut self) -> anyhow::Result<()> {
        let nodes = self.placements.iter_mut().chain(&mut self.stores).map(|node| &mut node.process);
        for process in nodes.chain(self.proxies.iter_mut().map(|proxy| &mut proxy.process)) {
            if let Some(status) = process.ended()? {
                bail!("{} exited ({status})\n{}", process.spec().name, process.log_tail(15));
            }
        }
        Ok(())
    }

    /// All processes.
    pub fn processes(&self) -> Vec<Observable<'_>> {
        let nodes = self.placements.iter().chain(&self.stores);
        let nodes = nodes.map(|node| (&node.process, &node.metrics, node.group.as_ref()));
        let all = nodes.chain(self.proxies.iter().map(|proxy| (&proxy.process, &proxy.client, None)));
        all.map(|(process, metrics, group)| Observable {
            name: &process.spec().name,
            pid: process.pid(),
            metrics,
            group,
        })
        .collect()
    }

    /// The addresses at which stores reach placement's members.
    pub fn placement_endpoints(&self) -> anyhow::Result<Vec<Address>> {
        self.placement_urls.iter().map(|url| address(url)).collect()
    }

    /// The process that leads placement.
    pub async fn placement_leader(&mut self) -> anyhow::Result<&mut Process> {
        for node in &mut self.placements {
            if Page::read(&node.metrics).await?.sum("braid_placement_is_leader") > 0 {
                return Ok(&mut node.process);
            }
        }
        bail!("placement has no leader")
    }

    /// Waits until all members of placement serve their metrics.
    pub async fn placements_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        for Node { process, metrics, .. } in &self.placements {
            while let Err(error) = Page::read(metrics).await {
                ensure!(Instant::now() < deadline, "{} is not ready: {error:#}", process.spec().name);
                sleep(LOOK).await;
            }
        }
        Ok(())
    }

    async fn ready(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        for number in 0..self.proxies.len() {
            let ready = self.proxies[number].ready(deadline).await;
            // The error of another process may explain this one.
            self.check()?;
            ready.with_context(|| format!("{} is not ready", self.proxies[number].process.spec().name))?;
        }
        self.stores_up().await
    }

    async fn stores_up(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        let mut admin = self.admin().await?;
        loop {
            self.check()?;
            let up = admin.stores_up().await.map(|stores| stores.len());
            if up.as_ref().is_ok_and(|up| *up >= self.stores.len()) {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "not all of {} stores are up after {READY:?}: {up:?}",
                self.stores.len()
            );
            sleep(LOOK).await;
        }
    }

    fn add_placement(&mut self, number: usize) -> anyhow::Result<()> {
        let name = |number: usize| format!("placement-{}", number + 1);
        let all = self.placement_urls.iter().enumerate().map(|(number, url)| format!("{}={url}", name(number)));
        let metrics = url()?;
        let (own, url) = (name(number), self.placement_urls[number].clone());
        let mut flags = vec![
            ("--listen-peer-urls", url.clone()),
            ("--initial-advertise-peer-urls", url),
            ("--initial-cluster", all.collect::<Vec<_>>().join(",")),
            ("--initial-cluster-token", self.folder.display().to_string()),
            ("--listen-metrics-urls", metrics.clone()),
            ("--replicas", self.setup.replicas.to_string()),
        ];
        let (process, _) = self.spawn("placement", &own, &mut flags, &self.setup.placement_flags, true)?;
        self.placements.push(Node { process, group: None, metrics: address(&metrics)? });
        Ok(())
    }

    fn add_proxy(&mut self, number: usize) -> anyhow::Result<()> {
        let (name, client) = (format!("proxy-{}", number + 1), url()?);
        let mut flags = vec![
            ("--placement-endpoints", self.placement_urls.join(",")),
            ("--listen-client-urls", client.clone()),
            ("--advertise-client-urls", client.clone()),
        ];
        let (process, data_dir) = self.spawn("proxy", &name, &mut flags, &[], false)?;
        let client = address(&client)?;
        self.proxies.push(Member { name, role: Role::Proxy, client, data_dir, process });
        Ok(())
    }

    fn spawn_stores(&mut self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            let name = format!("store-{}", self.stores.len() + 1);
            let metrics = url()?;
            let mut flags = vec![
                ("--placement-endpoints", self.placement_urls.join(",")),
                ("--listen-peer-urls", url()?),
                ("--listen-metrics-urls", metrics.clone()),
            ];
            let (process, _) = self.spawn("store", &name, &mut flags, &self.setup.store_flags, true)?;
            let limit = |limiter: &Limiter| limiter.limit(&name, process.pid());
            let group = self.setup.limiter.as_ref().map(limit).transpose()?;
            self.stores.push(Node { process, group, metrics: address(&metrics)? });
        }
        Ok(())
    }

    /// Starts a process with a role and its own folder.
    fn spawn(
        &self,
        role: &str,
        name: &str,
        flags: &mut Vec<(&str, String)>,
        more: &[String],
        has_data: bool,
    ) -> anyhow::Result<(Process, PathBuf)> {
        let home = self.folder.join(name);
        fs::create_dir(&home).with_context(|| format!("cannot create the folder {}", home.display()))?;
        let data_dir = home.join("data");
        flags.push(("--name", name.to_owned()));
        if has_data {
            flags.push(("--data-dir", data_dir.display().to_string()));
        }
        let flags = flags.iter().flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()]);
        let process = Process::start(Spec {
            name: name.to_owned(),
            program: self.binary.path.clone(),
            args: std::iter::once(role.to_owned()).chain(flags).chain(more.iter().cloned()).collect(),
            env: Vec::new(),
            env_hidden_prefixes: vec!["BRAID_".into()],
            log: self.setup.logs.as_ref().unwrap_or(&self.folder).join(format!("{name}.log")),
        })?;
        Ok((process, data_dir))
    }
}

/// An address on a free port.
fn url() -> anyhow::Result<String> {
    Ok(format!("http://127.0.0.1:{}", free_port()?))
}

fn address(url: &str) -> anyhow::Result<Address> {
    url.parse().map_err(anyhow::Error::msg)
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
