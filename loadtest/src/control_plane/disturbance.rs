//! What happens to a control plane while it lives. Each disturbance lasts until the cluster is as healthy as before.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_control::pb::MergeInto;
use braid_control::pb::region_plan_request::Plan;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, SnapshotRequest, StatusRequest,
};
use braid_proto::key::user_key;
use bytes::Bytes;
use clap::ValueEnum;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout_at};

use super::objects::{KubernetesObjects, Resource};
use super::run_braid;
use crate::admin::{AdminEndpoint, OperatorEnding};
use crate::client::EndpointAddress;
use crate::cluster::{Binary, ProcessCluster, System};
use crate::faults::recovery;
use crate::resources::written_bytes;

/// Interval between two attempts of a step.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A cluster is balanced if placement has reported so for this long, because schedulers only check from time to time.
const STEADY: Duration = Duration::from_secs(3);

/// A disturbance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Disturbance {
    /// An API server restarts and lists everything
    Relist,
    /// The regions of leases, pods and events are split, and merged again (braid only)
    SplitMerge,
    /// A backup is taken
    Backup,
    /// The leader is killed and restarted
    Kill,
    /// The leader is killed and removed, and a member with an empty directory is added
    Replace,
    /// A store joins and gets its share (braid only)
    Join,
}

impl Disturbance {
    /// All that a system can do. A store joins last, so that a lost server has had a replica of every region.
    pub fn all(system: System) -> Vec<Self> {
        Self::value_variants().iter().copied().filter(|disturbance| disturbance.fits(system)).collect()
    }

    /// Whether a system can do it.
    pub fn fits(self, system: System) -> bool {
        system == System::Braid || !matches!(self, Self::SplitMerge | Self::Join)
    }
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// The cluster that is disturbed. Each method returns what it has done.
pub struct DisturbedCluster<'a> {
    /// Its processes.
    pub cluster: &'a mut ProcessCluster,
    /// Their program.
    pub binary: &'a Binary,
    pub dir: &'a Path,
}

impl DisturbedCluster<'_> {
    /// Kills the leader, and starts it again after a while.
    pub async fn kill(&mut self, down: Duration, deadline: Instant) -> anyhow::Result<String> {
        let number = self.kill_leader(deadline).await?;
        sleep(down).await;
        self.cluster.members[number].process.restart()?;
        self.recover(number, deadline).await
    }

    /// Kills the leader, and replaces it by a new member at the same address.
    pub async fn replace(&mut self, deadline: Instant) -> anyhow::Result<String> {
        let number = self.kill_leader(deadline).await?;
        let members = &self.cluster.members;
        let (other, peer) = (&members[(number + 1) % members.len()].client, &self.cluster.peers[number]);
        until(deadline, async || remove_member(other, peer).await).await.context("member remove")?;
        until(deadline, async || add_member(other, peer).await).await.context("member add")?;
        self.cluster.members[number].start_anew()?;
        self.recover(number, deadline).await
    }

    /// Starts a store, and waits until the cluster is balanced with it.
    pub async fn join(&mut self, deadline: Instant) -> anyhow::Result<String> {
        let name = self.cluster.add_store()?;
        let (mut admin, mut balanced_since) = (self.admin().await?, None::<Instant>);
        until(deadline, async || {
            let since = balanced_since.take();
            let store = admin.stores().await?.into_iter().find(|store| store.name == name);
            let replicas = store.with_context(|| format!("{name} has not joined"))?.replicas;
            let balance = admin.balance().await?;
            ensure!(balance.balanced, "not balanced, {name} has {replicas} replicas: {}", balance.waits_for.join("; "));
            let since = *balanced_since.insert(since.unwrap_or_else(Instant::now));
            ensure!(since.elapsed() >= STEADY, "balanced only for a moment, {name} has {replicas} replicas");
            Ok(format!("{name} has {replicas} replicas, and the cluster is balanced"))
        })
        .await
    }

    /// Splits regions among the keys that are written most, and merges them again.
    pub async fn split_and_merge(&mut self, objects: &KubernetesObjects, deadline: Instant) -> anyhow::Result<String> {
        let busy = [Resource::Lease, Resource::Pod, Resource::Event];
        let keys = busy.map(|resource| user_key(&objects.key(resource, objects.count(resource) / 2 + 1)));
        let (mut admin, begin) = (self.admin().await?, Instant::now());
        for key in &keys {
            until(deadline, async || split(&mut admin, key).await).await.context("a split")?;
        }
        let seconds = begin.elapsed().as_secs_f64();
        for key in &keys {
            until(deadline, async || merge(&mut admin, key, deadline).await).await.context("a merge")?;
        }
        Ok(format!("{0} splits in {seconds:.1} s, then {0} merges", keys.len()))
    }

    /// Takes a full backup, and deletes it.
    pub async fn back_up(&mut self, deadline: Instant) -> anyhow::Result<String> {
        let (folder, endpoints) = (tempfile::tempdir_in(self.dir)?, self.cluster.endpoints());
        let backup = async {
            match self.cluster.system {
                System::Braid => run_braid(self.binary, &["backup", "create"], folder.path(), &endpoints).await,
                System::Etcd => save_snapshot(&endpoints[0], &folder.path().join("snapshot.db")).await,
            }
        };
        timeout_at(deadline, backup).await.context("it has not ended in time")??;
        Ok(format!("{:.1} MiB", written_bytes(folder.path())? as f64 / f64::from(1 << 20)))
    }

    /// Kills the member that leads, and returns its number. In braid, that is the leader of placement.
    async fn kill_leader(&mut self, deadline: Instant) -> anyhow::Result<usize> {
        // An earlier disturbance may have failed halfway.
        self.cluster.ready(deadline - Instant::now()).await?;
        let endpoints = self.cluster.endpoints();
        let number = until(deadline, async || leader(&endpoints).await).await?;
        self.cluster.members[number].process.kill()?;
        Ok(number)
    }

    /// Waits until a member that was just started answers, and has all its data.
    async fn recover(&mut self, number: usize, deadline: Instant) -> anyhow::Result<String> {
        let (member, begin) = (&mut self.cluster.members[number], Instant::now());
        member.ready(deadline).await.with_context(|| format!("{} does not come back", member.name))?;
        let done = format!("{} answers {:.1} s after its start", member.name, begin.elapsed().as_secs_f64());
        until(deadline, async || recovery::wait_fully_replicated(self.cluster).await).await.context(done.clone())?;
        Ok(done)
    }

    async fn admin(&self) -> anyhow::Result<AdminEndpoint> {
        AdminEndpoint::connect(&self.cluster.members[0].client).await
    }
}

/// Repeats a step until it succeeds. At the deadline, returns its last error.
async fn until<T>(deadline: Instant, mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut last = anyhow::anyhow!("no answer");
    while Instant::now() < deadline {
        match timeout_at(deadline, step()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => last = error,
            Err(_) => break,
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(last.context("it has not ended in time"))
}

async fn leader(endpoints: &[EndpointAddress]) -> anyhow::Result<usize> {
    for (number, endpoint) in endpoints.iter().enumerate() {
        let status = MaintenanceClient::new(endpoint.channel().await?).status(StatusRequest {}).await?.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(number);
        }
    }
    bail!("no member leads")
}

/// The member with this peer URL.
async fn member(endpoint: &EndpointAddress, peer: &str) -> anyhow::Result<Option<Member>> {
    let list =
        ClusterClient::new(endpoint.channel().await?).member_list(MemberListRequest { linearizable: true }).await?;
    Ok(list.into_inner().members.into_iter().find(|member| member.peer_ur_ls.iter().any(|url| url == peer)))
}

async fn remove_member(endpoint: &EndpointAddress, peer: &str) -> anyhow::Result<()> {
    if let Some(Member { id, .. }) = member(endpoint, peer).await? {
        ClusterClient::new(endpoint.channel().await?).member_remove(MemberRemoveRequest { id }).await?;
    }
    Ok(())
}

async fn add_member(endpoint: &EndpointAddress, peer: &str) -> anyhow::Result<()> {
    if member(endpoint, peer).await?.is_none() {
        let request = MemberAddRequest { peer_ur_ls: vec![peer.to_owned()], is_learner: false };
        ClusterClient::new(endpoint.channel().await?).member_add(request).await?;
    }
    Ok(())
}

/// The ids of the regions that end and that begin at an internal key, as far as placement knows.
async fn regions_at(admin: &mut AdminEndpoint, key: &Bytes) -> anyhow::Result<[Option<u64>; 2]> {
    let regions: Vec<_> = admin.regions().await?.into_iter().filter_map(|state| state.report?.region).collect();
    let left = regions.iter().find(|region| region.end == key);
    let right = regions.iter().find(|region| region.start == key);
    Ok([left, right].map(|region| region.map(|region| region.id)))
}

/// Succeeds when placement knows of both halves.
async fn split(admin: &mut AdminEndpoint, key: &Bytes) -> anyhow::Result<()> {
    if regions_at(admin, key).await? == [None, None] {
        admin.split(key.clone()).await?;
    }
    ensure!(regions_at(admin, key).await?.iter().all(Option::is_some), "placement does not know of both halves");
    Ok(())
}

async fn merge(admin: &mut AdminEndpoint, key: &Bytes, deadline: Instant) -> anyhow::Result<()> {
    let (target_id, region_id) = match regions_at(admin, key).await? {
        [Some(left), Some(right)] => (left, right),
        [None, None] => return Ok(()),
        _ => bail!("placement knows of only one half"),
    };
    let operator = admin.plan(Plan::Merge(MergeInto { region_id, target_id })).await?;
    match admin.follow(&operator, deadline - Instant::now()).await? {
        OperatorEnding::Done => Ok(()),
        OperatorEnding::Otherwise(how) | OperatorEnding::Open(how) => bail!("r{region_id} into r{target_id}: {how}"),
    }
}

/// Does what `etcdctl snapshot save` does.
async fn save_snapshot(endpoint: &EndpointAddress, path: &Path) -> anyhow::Result<()> {
    let mut pieces = MaintenanceClient::new(endpoint.channel().await?).snapshot(SnapshotRequest {}).await?.into_inner();
    let mut file = tokio::fs::File::create(path).await?;
    while let Some(piece) = pieces.message().await? {
        file.write_all(&piece.blob).await?;
    }
    Ok(file.sync_all().await?)
}
