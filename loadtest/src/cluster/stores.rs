//! The extra stores of a local cluster: starting them, and waiting until placement has them.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::{Binary, ClusterSetup, MemberCommandLine, ProcessCluster, ProcessRole, System, url};
use crate::process::free_port;

/// How long the processes may take to start.
const READY: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl ProcessCluster {
    /// Starts a new cluster of braid, and waits until it serves and its extra stores are up.
    pub async fn start_with_stores(binary: &Binary, setup: &ClusterSetup, dir: &Path) -> anyhow::Result<Self> {
        let mut cluster = Self::start(binary, setup, dir)?;
        let ready = cluster.ready(READY).await;
        // The exit of another process may explain the error.
        cluster.check()?;
        ready?;
        cluster.grow_to(setup.stores).await?;
        Ok(cluster)
    }

    /// Starts extra stores until there are this many, and waits until placement reports that many as up.
    pub async fn grow_to(&mut self, stores: usize) -> anyhow::Result<()> {
        while self.stores.len() < stores {
            self.add_store()?;
        }
        let (deadline, mut admin) = (Instant::now() + READY, self.admin().await?);
        loop {
            self.check()?;
            let up = admin.stores_up().await.map(|up| up.len());
            if up.as_ref().is_ok_and(|up| *up >= stores) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "not all of {stores} stores are up after {READY:?}: {up:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts one more extra store, and returns its name.
    pub fn add_store(&mut self) -> anyhow::Result<String> {
        let role = ProcessRole::Store;
        let name = role.name(self.processes().filter(|member| member.role == role).count() + 1);
        self.start_store(&name, free_port()?)?;
        Ok(name)
    }

    /// Starts an extra store at this port. With `ClusterSetup::peer_ports`, it may be a store of an earlier run.
    pub fn start_store(&mut self, name: &str, port: u16) -> anyhow::Result<()> {
        ensure!(self.system == System::Braid, "only braid has extra stores");
        let (data_dir, listen) = (self.launcher.create_home(name)?.join("data"), url(port));
        let line = MemberCommandLine {
            role: ProcessRole::Store,
            name,
            data_dir: &data_dir,
            client: &listen,
            listen: &listen,
            advertised: None,
            placement: &self.peers,
            quota_bytes: None,
        };
        let client = listen.parse().map_err(anyhow::Error::msg)?;
        let store = self.launcher.start_member(line, self.launcher.setup.store_flags.clone(), client)?;
        self.stores.push(store);
        Ok(())
    }
}
