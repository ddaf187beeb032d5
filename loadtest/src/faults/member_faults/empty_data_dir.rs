//! Members run with empty directories for a while, as if disks were not mounted, and then with the right ones again.
//!
//! Sometimes a second member follows while the first is still running without its directory, and both get their directories back together.
//! This happens if an administrator restarts one machine after the other and only notices then. The cluster may be unavailable meanwhile,
//! but must not lose any data.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use tokio::time::sleep;

use crate::cluster::ProcessCluster;
use crate::faults::targets::END;

/// Causes the fault on one member after the other.
pub async fn inject(cluster: &mut ProcessCluster, members: &[usize], down: Duration) -> anyhow::Result<String> {
    for number in members {
        let member = &mut cluster.members[*number];
        member.process.stop(END)?;
        rename(&member.data_dir, &away(&member.data_dir))?;
        member.process.restart()?;
        sleep(down).await;
    }
    let mut names = Vec::new();
    for number in members {
        let member = &mut cluster.members[*number];
        // As in etcd, a member that the others know may not start as a new one.
        let rejected = member.process.exit_status()?.is_some();
        names.push(format!("{}{}", member.name, if rejected { " (which refused it)" } else { "" }));
        member.process.kill()?;
        remove(&member.data_dir)?;
        rename(&away(&member.data_dir), &member.data_dir)?;
    }
    for number in members {
        cluster.members[*number].process.restart()?;
    }
    Ok(format!("{}, for {:.1} s", names.join(", then also "), down.as_secs_f64() * members.len() as f64))
}

/// The temporary location of a member's own directory.
fn away(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("away")
}

fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::rename(from, to).with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
}

fn remove(dir: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}
