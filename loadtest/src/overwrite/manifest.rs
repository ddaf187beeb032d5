//! A note in a cluster's directory that says what it holds, so that a later run can continue with it.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use super::OverwritePlan;
use super::records::RecordShape;
use crate::process::free_port;

const FILE: &str = "contents.json";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OverwriteManifest {
    /// The members know each other by these.
    pub peer_ports: Vec<u16>,
    records: RecordShape,
    /// All keys below this number have been acknowledged. After an interrupted load, there may be some more.
    pub keys: u64,
}

impl OverwriteManifest {
    /// Those of a directory, which must fit the plan. A directory that is missing or empty gets a note without keys.
    pub fn open(dir: &Path, plan: &OverwritePlan) -> anyhow::Result<Self> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Self::create(dir, plan),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let found: Self = serde_json::from_str(&text).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(
            found.peer_ports.len() == plan.servers && found.records == plan.records && found.keys <= plan.keys,
            "{} holds other data: give another directory, or --servers {} --value-bytes {} --compressible-percent {} and \
             at least --keys {}",
            dir.display(),
            found.peer_ports.len(),
            found.records.value_bytes,
            found.records.compressible_percent,
            found.keys
        );
        Ok(found)
    }

    /// Replaces the note in one step, because the run may be killed.
    pub fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let (path, new) = (dir.join(FILE), dir.join("contents.new"));
        let saved = fs::write(&new, serde_json::to_string(self)?).and_then(|()| fs::rename(&new, &path));
        saved.with_context(|| format!("cannot write {}", path.display()))
    }

    fn create(dir: &Path, plan: &OverwritePlan) -> anyhow::Result<Self> {
        let files = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir));
        let mut files = files.with_context(|| format!("cannot create the directory {}", dir.display()))?;
        ensure!(files.next().is_none(), "{} contains unrelated files: give another directory", dir.display());
        let peer_ports = (0..plan.servers).map(|_| free_port()).collect::<anyhow::Result<_>>()?;
        let contents = Self { peer_ports, records: plan.records, keys: 0 };
        contents.save(dir)?;
        Ok(contents)
    }
}
