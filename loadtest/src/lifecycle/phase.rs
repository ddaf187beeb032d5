//! What happens to the cluster in each phase. Changes are made with braid's own commands, as an operator would make them.

use std::fs;

use anyhow::{Context, ensure};
use braid_control::pb::StoreState;
use clap::ValueEnum;
use tokio::time::Instant;

use super::backup;
use super::servers::{INITIAL_STORES, LifecycleCluster};

/// One step of the life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LifecyclePhase {
    /// Load the keys. Always runs first if any are missing
    Load,
    /// Nothing changes; the baseline for p99
    Steady,
    /// Three stores join, and the cluster rebalances
    Join,
    /// A store is killed and removed, and its replicas are rebuilt
    Lost,
    /// Rolling restart of the stores
    Restart,
    /// `braid backup create` to the same disk; the backup is then deleted, unless it is to be restored
    Backup,
    /// The fullest store is drained
    Drain,
    /// `braid admin region check`
    Check,
    /// One replica of the largest region moves while the schedulers are paused
    Move,
    /// Keys are overwritten under `braid backup follow` and a standby. Then the cluster is killed, the standby is promoted, and its keys
    /// are read back. Runs only if it is named
    Standby,
    /// Read every key back. Runs after the traffic has stopped
    Verify,
    /// The cluster is deleted, `braid restore` fills a new one from the backup, and every key is read back. Runs last
    Restore,
}

impl LifecyclePhase {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn has_traffic(self) -> bool {
        !matches!(self, Self::Load | Self::Verify | Self::Restore)
    }

    /// The phases that follow the load.
    pub(super) fn select(given: Option<&[Self]>, replicas: u8) -> anyhow::Result<Vec<Self>> {
        let mut phases = given.unwrap_or(Self::value_variants()).to_vec();
        phases.retain(|phase| *phase != Self::Load && (*phase != Self::Standby || given.is_some()));
        let mut after_standby = phases.iter().skip_while(|phase| **phase != Self::Standby).skip(1);
        ensure!(
            !after_standby.any(|phase| phase.has_traffic()),
            "--phases: only verify and restore can follow standby"
        );
        if replicas == 1 && given.is_none() {
            eprintln!("with one replica, the phases lost, restart and check are left out");
            phases.retain(|phase| !matches!(phase, Self::Lost | Self::Restart | Self::Check));
        }
        ensure!(replicas > 1 || !phases.contains(&Self::Lost), "--phases: lost needs --replicas 3");
        Ok(phases)
    }

    /// Does what is not measured.
    pub(super) async fn prepare(self, servers: &mut LifecycleCluster<'_>) -> anyhow::Result<()> {
        servers.activity = format!("before {}", self.name());
        servers.restart_exited().await?;
        match self {
            Self::Move => servers.admin.pause_schedulers(true).await?,
            _ => servers.resume_schedulers().await?,
        }
        if matches!(self, Self::Lost | Self::Drain | Self::Move) {
            let has_spare = active_stores(servers).await?.len() > servers.manifest.shape.replicas.into();
            if !has_spare {
                servers.add_stores(1).await?;
            }
        }
        if self == Self::Move {
            // Keeps the start of a spare store, and operators from before the pause, out of the move's cost.
            servers.idle(servers.plan.steady / 3).await?;
        }
        Ok(())
    }

    /// Returns the time at which the phase ended.
    pub(super) async fn perform(self, servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Instant> {
        match self {
            Self::Load | Self::Verify | Self::Restore => unreachable!("{self:?} runs without traffic"),
            Self::Standby => unreachable!("it needs a second cluster"),
            Self::Join => return join(servers).await,
            Self::Lost => return lose_store(servers).await,
            Self::Drain => return drain(servers).await,
            Self::Move => return move_replica(servers).await,
            Self::Restart => {
                for store in active_stores(servers).await? {
                    servers.stop(&store.name).await?;
                    servers.restart_exited().await?;
                }
                return servers.balanced(|_| true).await;
            }
            Self::Backup => backup::create(servers).await?,
            Self::Steady => servers.idle(servers.plan.steady).await?,
            Self::Check => servers.command(&["admin", "region", "check"]).await?,
        }
        Ok(Instant::now())
    }
}

async fn join(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Instant> {
    let new = servers.add_stores(INITIAL_STORES).await?;
    // Balance counts only once the new stores have taken part in it.
    let must_move = active_stores(servers).await?.iter().any(|store| store.replicas > 2);
    servers.balanced(|stores| !must_move || stores.iter().any(|it| it.replicas > 0 && new.contains(&it.name))).await
}

async fn lose_store(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Instant> {
    let name = fullest_store(servers).await?;
    servers.kill(&name).await?;
    fs::remove_dir_all(servers.directory.join(&name))?;
    // The removal is rejected until placement misses the store, and its regions have new leaders.
    servers.retry(async |servers| servers.command(&["admin", "store", "remove", &name, "--yes"]).await).await?;
    servers.balanced(|stores| stores.iter().all(|store| store.name != name || store.replicas == 0)).await
}

/// The store keeps running, so that the chart shows whether its space comes back.
async fn drain(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Instant> {
    let name = fullest_store(servers).await?;
    servers.command(&["admin", "store", "drain", &name, "--yes", "--wait"]).await?;
    servers.balanced(|_| true).await
}

async fn move_replica(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Instant> {
    let began = Instant::now();
    let reports = servers.admin.regions().await?.into_iter().filter_map(|state| state.report);
    let report = reports.max_by_key(|report| report.approximate_bytes).context("placement lists no regions")?;
    let region = report.region.unwrap_or_default();
    let from =
        region.peers.iter().min_by_key(|peer| peer.id == report.leader_peer).context("the region has no peers")?;
    let mut stores = active_stores(servers).await?.into_iter().filter_map(|state| state.store);
    let to = stores.find(|store| region.peers.iter().all(|peer| peer.store_id != store.id));
    let to = to.context("every store has a replica of the largest region")?;
    let [region, from, to] = [format!("r{}", region.id), format!("s{}", from.store_id), format!("s{}", to.id)];
    servers.command(&["admin", "region", "move-peer", &region, "--from", &from, "--to", &to, "--wait"]).await?;
    let ended = Instant::now();
    // The old replica is deleted after the operator has ended, and that is part of the cost.
    servers.idle((ended - began).min(servers.plan.steady) / 2).await?;
    Ok(ended)
}

/// The stores that run and are not drained, from the emptiest to the fullest.
async fn active_stores(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<Vec<StoreState>> {
    let mut stores = servers.retry(async |servers| servers.admin.stores().await).await?;
    stores.retain(|store| store.drain.is_none() && servers.manifest.store_ports.contains_key(&store.name));
    stores.sort_by_key(|store| store.bytes);
    Ok(stores)
}

async fn fullest_store(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<String> {
    Ok(active_stores(servers).await?.pop().context("placement lists no active store")?.name)
}
