//! `--force-new-cluster`: makes this member the only one of a cluster that has lost its majority for good.
//!
//! The placement group does the rest; this module only records the request. If the flag stays on the command line, it is ignored until the
//! process has been started once without it.

use anyhow::{Context as _, Result, bail};
use braid_placement::force_new_cluster;
use tracing::warn;

use crate::MemberSettings;
use crate::data_dir::{DataDir, PLACEMENT};

/// Checks for the flag, before anything in the directory is opened.
pub fn record_flag(settings: &MemberSettings, data_dir: &DataDir) -> Result<()> {
    let dir = data_dir.path().join(PLACEMENT);
    if !settings.force_new_cluster {
        return force_new_cluster::clear_request(&dir)
            .with_context(|| format!("--force-new-cluster: {}", dir.display()));
    }
    if data_dir.identity().is_none() || !dir.is_dir() {
        bail!(
            "--force-new-cluster: {} has never been part of a cluster, so there is nothing to recover from; start a member that has its \
             data directory",
            data_dir.path().display()
        );
    }
    if !force_new_cluster::record_request(&dir).with_context(|| format!("--force-new-cluster: {}", dir.display()))? {
        warn!(
            "--force-new-cluster has already been applied and is ignored: remove it from the command line; to apply it again, start once \
             without it"
        );
    }
    Ok(())
}
