//! The file that says what a run's directory holds, so that a later run can continue with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use super::ledger::LedgerSnapshot;
use super::objects::DataShape;
use crate::process::free_port;

const FILE: &str = "lifecycle.json";

/// What a later run needs to know about the directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ClusterManifest {
    pub shape: DataShape,
    /// Positions in key order, not ids.
    pub loaded_regions: BTreeSet<u64>,
    pub placement_port: u16,
    /// By name, without lost stores.
    pub store_ports: BTreeMap<String, u16>,
    /// Includes lost stores, whose names are not used again.
    pub stores_created: usize,
    /// What the backup in the directory has.
    pub backed_up: Option<LedgerSnapshot>,
    /// The cluster was deleted, and only that backup has all keys.
    pub needs_restore: bool,
}

impl ClusterManifest {
    /// The directory's manifest, or that of a new cluster with `shape`.
    pub fn open(directory: &Path, shape: DataShape) -> anyhow::Result<Self> {
        let path = directory.join(FILE);
        let json = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                shape.check()?;
                fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
                let is_empty = fs::read_dir(directory)?.next().is_none();
                ensure!(is_empty, "{} has other files: give an empty directory", directory.display());
                return Ok(Self { shape, placement_port: free_port()?, ..Self::default() });
            }
            json => json.with_context(|| format!("cannot read {}", path.display()))?,
        };
        // Its servers have other directories, so they would start empty beside their data.
        ensure!(
            !directory.join("placement").exists(),
            "{} was loaded by loadtest 0.7.0 or earlier: use that loadtest, or give an empty directory",
            directory.display()
        );
        let manifest: Self =
            serde_json::from_slice(&json).with_context(|| format!("cannot parse {}", path.display()))?;
        for &port in manifest.store_ports.values().chain([&manifest.placement_port]) {
            TcpListener::bind(("127.0.0.1", port))
                .with_context(|| format!("the cluster needs port {port}: stop any run on a copy of its directory"))?;
        }
        let DataShape { keys, value_bytes, .. } = manifest.shape;
        eprintln!("reusing the cluster in {}, with {keys} values of {value_bytes} bytes", directory.display());
        Ok(manifest)
    }

    pub fn save(&self, directory: &Path) -> anyhow::Result<()> {
        braid_world::durable::replace(directory, FILE, "lifecycle.tmp", &serde_json::to_vec(self)?)
            .with_context(|| format!("cannot write {FILE} in {}", directory.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_the_earlier_layout_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        ClusterManifest::default().save(directory.path()).unwrap();
        ClusterManifest::open(directory.path(), DataShape::default()).unwrap();
        fs::create_dir(directory.path().join("placement")).unwrap();
        let error = ClusterManifest::open(directory.path(), DataShape::default()).unwrap_err().to_string();
        assert!(error.contains("loadtest 0.7.0 or earlier"), "{error}");
    }
}
