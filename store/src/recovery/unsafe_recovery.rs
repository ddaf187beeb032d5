//! A store's part in a recovery: it says what it holds, and regions continue from its replicas where placement decides so.

use std::time::Duration;

use braid_host::Host;
use braid_proto::id::{PeerId, RegionId};
use braid_proto::pb::{CensusPart, ForcedReplica, StalePeer};

use crate::regions::RegionRegistry;

mod leases;

pub use leases::LeaseCheck;

/// All replicas of this store. They count as unled after `leaderless_after`. Reads the ends of their logs.
pub fn list_replicas(host: &Host, regions: &RegionRegistry, leaderless_after: Duration) -> CensusPart {
    let mut replicas = host.all_replicas(leaderless_after);
    for held in &mut replicas {
        let Some(peer) = held.region.as_ref().and_then(|region| regions.get(region.region_id())) else { continue };
        held.revision = peer.data().ceiling();
        held.is_damaged |= peer.is_damaged();
        if held.is_unled {
            held.bytes = peer.data().approximate_size().0;
        }
    }
    CensusPart { replicas, ..CensusPart::default() }
}

/// Sets aside peers whose keys a recovery has given to other regions.
pub fn retire(host: &Host, superseded: &[StalePeer]) {
    for peer in superseded {
        let (region, id) = (RegionId(peer.region_id), PeerId(peer.peer_id));
        host.keep_if_superseded(region, id, u64::MAX);
        host.destroy_peer(region, id, peer.epoch.unwrap_or_default());
    }
}

/// Carries out what placement has decided about replicas of this store. Can be repeated.
pub fn execute_plan(host: &Host, decided: &[ForcedReplica]) {
    for ForcedReplica { region_id, peer_id, epoch, leads, pieces } in decided {
        let region = RegionId(*region_id);
        let Some(handle) = host.handle(region).filter(|handle| handle.peer().id == *peer_id) else {
            tracing::warn!(%region, peer = %PeerId(*peer_id), "the source replica for forced recovery is not on this store");
            continue;
        };
        match leads {
            true => handle.campaign(),
            false if !pieces.is_empty() => handle.unsafe_recover_ranges(epoch.unwrap_or_default(), pieces.clone()),
            false => handle.unsafe_recover(epoch.unwrap_or_default(), Box::new(|_| {})),
        }
    }
}
