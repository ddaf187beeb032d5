//! A member's disk is full for a while.
//!
//! With a little space left, the member can still write its logs: it may reject puts, but must keep running. Without a single free byte it
//! may exit, and is started again when there is space.

use std::time::Duration;

use anyhow::Context;
use tokio::time::{Instant, sleep};

use crate::cluster::{ProcessCluster, System};
use crate::faults::targets::READY;

/// A little space: less than braid wants to have free (256 MiB), but more than it writes meanwhile.
const LITTLE: u64 = 192 << 20;

/// Causes the fault. `wholly`: no free byte is left. This is always used for etcd, which does not check the free space.
pub async fn inject(
    cluster: &mut ProcessCluster,
    number: usize,
    wholly: bool,
    down: Duration,
) -> anyhow::Result<String> {
    let wholly = wholly || cluster.system == System::Etcd;
    let disk = cluster.disks.get(&number).context("the members have no disks of their own")?;
    let member = &mut cluster.members[number];
    disk.fill(if wholly { 0 } else { LITTLE })?;
    sleep(down).await;
    disk.clear()?;
    let mut how = match wholly {
        true => format!("{} had not a byte left", member.name),
        false => format!("{} had {} MiB left", member.name, LITTLE >> 20),
    };
    // It may also be about to exit, so wait until it responds or has exited.
    if wholly && member.ready(Instant::now() + READY).await.is_err() && member.process.exit_status()?.is_some() {
        member.process.restart()?;
        how += " and ended";
    }
    Ok(how)
}
