//! The placement member of a process: opens, serves, stops. `join` has determined before which member of which cluster it is.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use braid_placement::{AuthStore, AutoCompaction, CheckSchedule, MemberConfig, PlacementConfig, PlacementDriver};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::pb::{Domain, ProxyMember};
use braid_proto::service::InProcessSequencer;
use bytes::Bytes;
use tokio::task::{JoinHandle, JoinSet};
use tonic::service::Routes;
use tracing::info;

use crate::cluster::Membership;
use crate::cluster::known_cluster::KnownCluster;
use crate::data_dir::{DataDir, PLACEMENT, founded_marker, generation, version_file};
use crate::member_addresses::{self, MemberAddresses};
use crate::raft_transport::RaftTransport;

/// The initial configuration of an empty cluster.
pub struct InitialLayout {
    /// Replicas of each region at the start.
    pub replicas: usize,
    /// Replicas of each region once the cluster has grown, unless it started with more.
    pub replicas_max: usize,
    /// Whether the operator has chosen these numbers. Otherwise the replication factor follows the cluster's growth.
    pub has_replicas_flag: bool,
    /// Internal keys at which the data is split.
    pub split_keys: Vec<Bytes>,
    /// The program's own, except in tests of upgrades.
    pub version: ClusterVersion,
}

/// Fails if the only member of a cluster that has existed has nothing left of placement's data. It would create a second cluster under the
/// same id, in which the keys of the first one are missing.
fn reject_second_cluster(data_dir: &DataDir, membership: &Membership) -> Result<()> {
    let dir = data_dir.path().join(PLACEMENT);
    if data_dir.knows_cluster() && !braid_host::is_used(&dir) && membership.others().next().is_none() {
        // Says so if only the file with its owner is missing.
        braid_host::owner(&dir)?;
        bail!(
            "{} is missing or empty, and without it the cluster in the data directory cannot be used: restore it, for example by mounting \
             its disk; if it is lost, restore a backup into an empty data directory",
            dir.display()
        );
    }
    Ok(())
}

/// Whether this start may create placement's group if no member has it. Not if the cluster has existed: then its members have lost
/// their data, or their disks are not mounted. A second group would have the same ids as the first one.
fn may_begin(is_new: bool, data_dir: &DataDir, membership: &Membership) -> bool {
    is_new && !membership.has_changed && !membership.is_founded && !data_dir.knows_cluster()
}

/// An open placement member.
pub struct PlacementMember {
    placement: PlacementDriver,
    id: u64,
    raft_transport: Arc<RaftTransport>,
    member_addresses: MemberAddresses,
    /// Marks the data directory once the member takes part in the group.
    marking: JoinHandle<()>,
    /// Save the generation and the cluster version in the data directory.
    _remembering: [JoinSet<()>; 2],
}

impl PlacementMember {
    /// Opens this process's member of `membership` in the process's data directory.
    pub async fn open(
        membership: &Membership,
        is_new: bool,
        layout: InitialLayout,
        auto_compaction: AutoCompaction,
        replica_check: CheckSchedule,
        data_dir: &DataDir,
        raft_transport: &Arc<RaftTransport>,
    ) -> Result<Self> {
        reject_second_cluster(data_dir, membership)?;
        let id = membership.me().id;
        member_addresses::add_known(membership, &raft_transport.addresses);
        let members = membership.members.iter().map(|member| MemberConfig {
            id: member.id,
            name: member.name.clone(),
            peer_addr: member.url.addr.clone(),
        });
        let config = PlacementConfig {
            dir: data_dir.subdir(PLACEMENT)?,
            cluster_id: membership.cluster_id,
            member_id: id,
            members: members.collect(),
            new: may_begin(is_new, data_dir, membership),
            added: membership.is_first,
            replicas: layout.replicas,
            replicas_max: layout.replicas_max,
            has_replicas_flag: layout.has_replicas_flag,
            has_peer_tls: membership.me().url.has_tls(),
            split_keys: layout.split_keys,
            first_version: layout.version,
            versions: raft_transport.versions.clone(),
            auto_compaction,
            replica_check,
        };
        let remembering = [
            generation::follow(data_dir, &raft_transport.generations)?,
            version_file::follow(data_dir, &raft_transport.versions),
        ];
        let (addresses, generations) = (raft_transport.addresses.clone(), raft_transport.generations.clone());
        let placement = PlacementDriver::open(config, raft_transport.transport(), addresses, generations).await?;
        if membership.is_founded || data_dir.knows_cluster() {
            placement.has_existed();
        }
        raft_transport.registry.register(Domain::Placement, id, placement.inbound());
        let member_addresses = MemberAddresses::follow(
            membership,
            is_new,
            placement.is_founded(),
            &raft_transport.addresses,
            placement.member_list(),
        );
        info!(
            cluster = format!("{:016x}", membership.cluster_id.0),
            member = format!("{id:016x}"),
            "placement member opened"
        );
        let marking = tokio::spawn(founded_marker::mark_after(placement.takes_part(), Arc::from(data_dir.path())));
        Ok(Self {
            placement,
            id,
            raft_transport: Arc::clone(raft_transport),
            member_addresses,
            marking,
            _remembering: remembering,
        })
    }

    /// Carries out `--force-new-cluster`, if it was given. The cluster port must be served meanwhile. Breaks if `stop` has come in
    /// time to cancel it.
    pub async fn maybe_force_new_cluster(&self, stop: impl Future<Output = ()>) -> Result<ControlFlow<()>> {
        Ok(self.placement.maybe_force_new_cluster(stop).await?)
    }

    /// Saves the members and their addresses in the process's data directory. `known` is what the directory has now.
    pub fn persist_addresses_in(&mut self, data_dir: &Path, known: KnownCluster) {
        self.member_addresses.persist_in(data_dir, known);
    }

    /// Resolves when the member has been removed from the cluster.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.placement.removed()
    }

    /// Resolves when the process has to end, because placement's group was recovered without this member.
    pub async fn left_behind(&self) -> anyhow::Error {
        anyhow!(self.placement.left_behind().await)
    }

    /// Adds its services to a cluster port.
    pub fn add_to(&self, routes: Routes) -> Routes {
        self.placement.add_to(routes).add_service(self.member_addresses.service())
    }

    /// The proxies in the clients' member list, as far as this member knows.
    pub fn proxies(&self) -> Vec<ProxyMember> {
        self.placement.proxies()
    }

    /// Users and roles, as far as this member knows.
    pub fn users(&self) -> AuthStore {
        self.placement.users()
    }

    pub fn leads(&self) -> bool {
        self.placement.leads()
    }

    /// The sequencer, for parts of the same process.
    pub fn revision_service(&self) -> Arc<dyn InProcessSequencer> {
        self.placement.revision_service()
    }

    /// See [`PlacementDriver::drain`].
    pub async fn drain(&self) -> Option<String> {
        self.placement.drain().await
    }

    pub async fn shutdown(self) {
        self.placement.shutdown().await;
        self.marking.abort();
        self.raft_transport.registry.unregister(Domain::Placement, self.id);
        info!("placement member stopped");
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::{ClusterId, StoreId};

    use super::*;
    use crate::data_dir::identity::{DataDirRole, IdentityClaim};

    #[test]
    fn a_server_does_not_create_its_cluster_twice() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut data_dir = DataDir::open(dir.path()).expect("it is free");
        let url = "http://127.0.0.1:1".parse().expect("a URL");
        let membership = Membership::alone(ClusterId(5), "n1", url);
        reject_second_cluster(&data_dir, &membership).expect("there was none");
        assert!(may_begin(true, &data_dir, &membership));
        let (name, cluster_id, store_id) = ("n1".to_owned(), Some(ClusterId(5)), Some(StoreId(1)));
        data_dir
            .claim(IdentityClaim {
                role: DataDirRole::Server,
                name,
                cluster_id,
                member_id: Some(7),
                store_id,
                stores: None,
            })
            .expect("it is new");
        let error = reject_second_cluster(&data_dir, &membership).expect_err("its data is gone").to_string();
        assert!(error.contains("placement is missing or empty"), "{error}");
        assert!(!may_begin(true, &data_dir, &membership), "nor together with others");
        braid_host::begin_use(&data_dir.subdir(PLACEMENT).expect("created")).expect("written");
        reject_second_cluster(&data_dir, &membership).expect("it is there");
    }
}
