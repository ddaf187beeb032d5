//! Merging two regions, as stores do it (`docs/decisions/regions.md`). The source's leader carries out the merge. The target's leader
//! absorbs the source, or cancels the merge. Every store remembers for a while where the keys of an ended region are
//! ([`crate::region::MergeRedirects`]).
//!
//! ```text
//!  source's leader          target's leader                      stores of the source
//!    order ─── ready? ────►   nothing that lasts is in the way
//!    freeze
//!    drive ─── absorb ────►   epoch still E? ── frozen? ────────►  every replica
//!                               all are: drain, Merge   ◄────────
//!          ◄── absorbed ──      not all, in time: Bump
//!    thaw  ◄── not ───────
//! ```
//!
//! In the target's answer only the state of its region counts, no matter which peer sends it and how late: `absorbed` means that the keys
//! are there. The source may be thawed once the target has left the epoch without them. The source's host checks that: it looks at the
//! target's peer on the same store, or at what is left of that.

use std::time::Duration;

use braid_proto::id::RegionId;
use braid_proto::pb::{FrozenResponse, Region, RegionEpoch, RegionResponse, region_response};

use crate::region::RegionPeer;
use crate::regions::RegionRegistry;

mod source;
mod target;

pub use source::{MergeDriverLock, is_ready, spawn_driver};
pub use target::absorb;

/// How long a proposal may take to be applied.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this replica is frozen, durably. If it is not, and leads, the answer says what would keep its region from absorbing another one.
pub fn frozen(region: &RegionPeer) -> RegionResponse {
    let response = match region.handle().frozen_durably() {
        Some(frozen) => FrozenResponse {
            frozen: true,
            target_id: frozen.target.0,
            epoch: Some(frozen.epoch),
            ..FrozenResponse::default()
        },
        None => {
            let (held, lasts) = region.merge_blocker().unwrap_or_default();
            FrozenResponse { held, lasts, ..FrozenResponse::default() }
        }
    };
    RegionResponse::from(region_response::Result::Frozen(response))
}

/// Whether a region with a peer here is frozen to be merged into `region`.
pub fn is_awaited(regions: &RegionRegistry, region: RegionId) -> bool {
    regions.all().iter().any(|peer| peer.handle().frozen().is_some_and(|frozen| frozen.target == region))
}

/// Checks that two regions are neighbours on the same voters, and that none of their peers is being changed, so that one can be merged into
/// the other. Otherwise returns the reason.
pub fn check(source: &Region, target: &Region) -> Result<(), String> {
    let (id, into) = (source.region_id(), target.region_id());
    if id == into {
        return Err(format!("{id} cannot be merged with itself"));
    }
    let after = |left: &Region, right: &Region| !left.end.is_empty() && left.end == right.start;
    if !after(source, target) && !after(target, source) {
        return Err(format!("{id} and {into} are not adjacent"));
    }
    for region in [source, target] {
        if region.is_joint() || region.peers.iter().any(|peer| peer.learner) {
            return Err(format!("{} has a learner, or a voter change is in progress", region.region_id()));
        }
    }
    let stores = |region: &Region| {
        let mut stores: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        stores.sort_unstable();
        stores
    };
    match stores(source) == stores(target) {
        true => Ok(()),
        false => Err(format!("{id} and {into} have their peers on different stores")),
    }
}

/// Whether `region` has absorbed `source`, which was frozen: it is newer, and has its keys.
fn has_absorbed(region: &Region, source: &Region) -> bool {
    let newer = region.region_epoch().version > source.region_epoch().version;
    newer && region.id != source.id && region.range().contains_range(&source.range())
}

/// Whether a region has left `epoch` for a later one.
fn is_past(region: &Region, epoch: RegionEpoch) -> bool {
    let now = region.region_epoch();
    now.version > epoch.version || now.conf_ver > epoch.conf_ver
}

#[cfg(test)]
mod tests;
