//! Runs `braid backup create` and `braid restore`, and interrupts them if the plan says so.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use braid_archive::manifest::MANIFEST;
use braid_archive::name::BackupName;

use super::servers::LifecycleCluster;
use crate::resources::written_bytes;

/// Replaces the backup in the cluster's directory with a new full one.
pub(super) async fn create(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<()> {
    delete(servers)?;
    let (path, half) = (path(servers), servers.manifest.shape.compressed_bytes_min() / 2);
    run(servers, &["backup", "create"], &|_| Ok(written_bytes(&path)? >= half)).await
}

pub(super) async fn restore(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<()> {
    let replicas = u64::from(servers.manifest.shape.replicas);
    let half = servers.database_bytes()? + written_bytes(&path(servers))? * replicas / 2;
    run(servers, &["restore"], &|servers| Ok(servers.database_bytes()? >= half)).await
}

pub(super) fn delete(servers: &mut LifecycleCluster<'_>) -> anyhow::Result<()> {
    servers.manifest.backed_up = None;
    servers.save()?;
    remove_directory(&path(servers))
}

/// The revision that a restore yields.
pub(super) fn revision(path: &Path) -> anyhow::Result<i64> {
    let newest = complete(path)?.into_iter().map(|name| name.revision).max();
    newest.with_context(|| format!("{} has no complete backup", path.display()))
}

pub(super) fn complete(path: &Path) -> anyhow::Result<Vec<BackupName>> {
    let mut names = Vec::new();
    for cluster in fs::read_dir(path)?.flatten().filter(|entry| entry.path().is_dir()) {
        for backup in fs::read_dir(cluster.path())?.flatten().filter(|entry| entry.path().join(MANIFEST).exists()) {
            let name = BackupName::parse(&cluster.file_name().to_string_lossy(), &backup.file_name().to_string_lossy());
            names.extend(name);
        }
    }
    Ok(names)
}

/// Deletes a directory, if it exists.
pub(super) fn remove_directory(path: &Path) -> anyhow::Result<()> {
    if path.exists() {
        fs::remove_dir_all(path).with_context(|| format!("cannot delete {}", path.display()))?;
    }
    Ok(())
}

pub(super) fn path(servers: &LifecycleCluster<'_>) -> PathBuf {
    servers.directory.join("backup")
}

async fn run(
    servers: &mut LifecycleCluster<'_>,
    command: &[&str],
    is_midway: &dyn Fn(&LifecycleCluster<'_>) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let (path, mut must_interrupt) = (path(servers), servers.plan.interrupt);
    let shown = path.to_string_lossy();
    let args = [command, &[&shown]].concat();
    loop {
        let mut run = servers.command_until(&args, &|servers| Ok(must_interrupt && is_midway(servers)?)).await?;
        run.backup_bytes = written_bytes(&path)?;
        servers.command_runs.push(run);
        if !run.killed {
            if must_interrupt {
                eprintln!("`braid {}` ended before it could be interrupted: use more data", command.join(" "));
            }
            return Ok(());
        }
        must_interrupt = false;
    }
}
