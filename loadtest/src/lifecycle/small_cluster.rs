//! A temporary cluster with so few keys that its latency depends only on the machine and on timers.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use indicatif::ProgressBar;
use tempfile::TempDir;

use super::objects::{DataShape, ObjectGenerator};
use super::traffic::LifecycleTraffic;
use crate::cluster::{Binary, ClusterSetup, ProcessCluster, System};
use crate::loader::Loader;

pub const KEYS: u64 = 960;
/// Time limit for a start, a stop, and the last event.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Its processes are killed and its files deleted when it is dropped.
pub(super) struct SmallCluster {
    pub cluster: ProcessCluster,
    objects: ObjectGenerator,
    _directory: TempDir,
}

impl SmallCluster {
    /// Starts it in a new directory under `parent`, and loads its keys. etcd ignores `regions`.
    pub async fn start(binary: &Binary, mut setup: ClusterSetup, regions: u64, parent: &Path) -> anyhow::Result<Self> {
        let objects = ObjectGenerator::new(DataShape { keys: KEYS, value_bytes: 1_000, ..DataShape::default() });
        if binary.system == System::Braid {
            setup.placement_flags.extend(objects.space.split_flags(regions));
        }
        let directory = tempfile::Builder::new().prefix("small-cluster-").tempdir_in(parent);
        let directory = directory.with_context(|| format!("cannot create a directory in {}", parent.display()))?;
        let mut cluster = ProcessCluster::start(binary, &setup, directory.path())?;
        cluster.ready(TIMEOUT).await?;
        let (loader, loaded) = (Loader::spread(&cluster.endpoints(), 16), objects.clone());
        loader.load(KEYS, move |key| loaded.entry(key, 0), &ProgressBar::hidden()).await?;
        Ok(Self { cluster, objects, _directory: directory })
    }

    /// Starts the steady client at a member.
    pub async fn traffic(&self, member: usize, rate: u32) -> anyhow::Result<LifecycleTraffic> {
        LifecycleTraffic::start(&self.cluster.members[member].client, &self.objects, rate, TIMEOUT).await
    }
}
