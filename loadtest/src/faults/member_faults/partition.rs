//! Everything that one member sends to another is lost for a while, as if a firewall dropped it. The other direction works.

use std::time::Duration;

use anyhow::Context;
use tokio::time::sleep;

use crate::cluster::ProcessCluster;
use crate::relay::RelayDirection;

/// Causes the fault.
pub async fn inject(cluster: &ProcessCluster, way: RelayDirection, down: Duration) -> anyhow::Result<String> {
    let relays = cluster.relays.as_ref().context("there are no relays between the members")?;
    relays.close(way);
    sleep(down).await;
    relays.open();
    Ok(format!("from {} to {}", cluster.members[way.from].name, cluster.members[way.to].name))
}
