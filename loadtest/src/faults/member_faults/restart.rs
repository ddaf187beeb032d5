//! Terminates a member with SIGTERM and starts it again at once.

use crate::faults::targets::FaultTargets;

/// Causes the fault.
pub fn inject(targets: &mut FaultTargets, member: usize) -> anyhow::Result<String> {
    targets.stop(member)?;
    targets.start(member)?;
    Ok(targets.name(member))
}
