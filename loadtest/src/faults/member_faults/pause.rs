//! Stops a member for a while with SIGSTOP, with its connections open.

use std::time::Duration;

use tokio::time::sleep;

use crate::faults::targets::FaultTargets;

/// Causes the fault.
pub async fn inject(targets: &mut FaultTargets, member: usize, down: Duration) -> anyhow::Result<String> {
    targets.pause(member)?;
    sleep(down).await;
    targets.resume(member)?;
    Ok(targets.name(member))
}
