//! Kills a member with kill -9 and starts it again after a while.

use std::time::Duration;

use tokio::time::sleep;

use crate::faults::targets::FaultTargets;

/// Causes the fault.
pub async fn inject(targets: &mut FaultTargets, member: usize, down: Duration) -> anyhow::Result<String> {
    targets.kill(member)?;
    sleep(down).await;
    targets.start(member)?;
    Ok(targets.name(member))
}
