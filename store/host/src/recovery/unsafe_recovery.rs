//! A region that has lost its quorum for good continues from one copy: the peer there becomes the only one.
//!
//! Placement has decided which copy that is, and that the others never come back. The peer appends a last entry ([`Force`]) to its log as
//! if a leader had sent it, and with it the information that everything in the log is committed:
//!
//! ```text
//!   the copy's log    applied │ perhaps committed, perhaps not │ Force ──► the only voter, which leads in a later term
//!                             └───── applied, in its order ────┘
//! ```
//!
//! 1. The entries before it have their usual effect: splits, merges and changes of peers are applied under the configuration that they were
//!    proposed for. Only the removal of this very peer is cut off, with everything after it, and a merge is void if its source has been
//!    thawed, which proves that it was never committed.
//! 2. It is a single write to the log. After a crash, either the entry is there and is applied, or it is not and is requested again.
//! 3. Term and configuration jump ahead of everything that the lost peers may have reached without this one. So nothing that they assigned
//!    in a term is assigned again, and if one of them comes back, it is told that it was removed.
//! 4. The peer waits for a while ([`RECOVERY_CAMPAIGN_DELAY`]) until it is told to campaign, so that all recovered regions can start
//!    serving at the same moment.
//!
//! If the entry names pieces, the peer ends instead, and new regions take those of its keys (`host::recover_ranges`).
//!
//! No other host ever sees the entry. New peers start with a raft snapshot from after it.

use std::time::Duration;

use braid_proto::id::PeerId;
use braid_proto::pb::{Region, RegionEpoch};

use crate::admin::conf_change::changed;
use crate::meta::{Change, Force};

/// How far terms, configurations and the like jump if it is unknown how far the lost peers have come.
pub const RECOVERY_JUMP: u64 = 1 << 20;
/// How long a peer that continues alone waits to be told that it may lead. There has to be a limit, because whatever should tell it may be
/// lost, too.
pub const RECOVERY_CAMPAIGN_DELAY: Duration = Duration::from_secs(30);

/// Whether a recovery lies between two configurations, or two versions.
pub fn spans_recovery(before: u64, after: u64) -> bool {
    after.saturating_sub(before) >= RECOVERY_JUMP / 2
}

/// `region` after `force`, and the changes that lead raft there; or why the region stays as it is.
pub fn recovered_region(region: &Region, force: &Force) -> Result<(Region, Vec<Change>), String> {
    let (own, epoch) = (PeerId(force.peer), force.epoch.unwrap_or_default());
    if region.peer(own).is_none() {
        return Err("there is no such peer".to_owned());
    }
    if region.region_epoch().conf_ver >= epoch.conf_ver || region.peers.len() == 1 {
        return Err(format!("the region has advanced to {}", region.region_epoch()));
    }
    let (mut now, mut changes) = (region.clone(), Vec::new());
    while let Some(change) = next(&now, own) {
        now = changed(&now, &change)?;
        changes.push(change);
    }
    let reached = now.region_epoch();
    let epoch = RegionEpoch {
        conf_ver: epoch.conf_ver.max(reached.conf_ver + 1),
        version: epoch.version.max(reached.version + 1),
    };
    if let Some(last) = changes.last_mut() {
        // The raft worker counts on from it.
        last.conf_ver = epoch.conf_ver - 1;
    }
    now.epoch = Some(epoch);
    Ok((now, changes))
}

/// The next change on the way to a region whose only peer is `own`.
fn next(region: &Region, own: PeerId) -> Option<Change> {
    let RegionEpoch { conf_ver, version } = region.region_epoch();
    let mut change = Change { conf_ver, version, ..Change::default() };
    let others = || region.peers.iter().filter(|peer| peer.id != own.0);
    change.promote = region.peer(own).filter(|peer| peer.learner).map(|peer| peer.id).into_iter().collect();
    change.demote = others().filter(|peer| !peer.learner).map(|peer| peer.id).collect();
    if region.is_joint() {
        return Some(Change { leave: true, promote: Vec::new(), demote: Vec::new(), ..change });
    }
    if change.promote.is_empty() && change.demote.is_empty() {
        change.remove = others().next()?.id;
    }
    Some(change)
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Peer;

    use super::*;

    static FORCE: Force =
        Force { peer: 1, pieces: Vec::new(), epoch: Some(RegionEpoch { conf_ver: 1_000, version: 2 }) };

    fn region(peers: &[Peer]) -> Region {
        let epoch = Some(RegionEpoch { conf_ver: 4, version: 7 });
        Region { id: 9, epoch, peers: peers.to_vec(), ..Region::default() }
    }

    #[test]
    fn whatever_the_peers_were_one_is_left() {
        let changing = |peer: Peer| Peer { changing: true, ..peer };
        let (voter, learner) = (Peer::voter, Peer::learner);
        for peers in [
            vec![voter(1, 1), voter(2, 2), voter(3, 3)],
            vec![voter(1, 1), voter(2, 2)],
            vec![learner(1, 1), voter(2, 2), voter(3, 3)],
            vec![changing(learner(1, 1)), voter(2, 2), changing(voter(3, 3)), learner(4, 4)],
            vec![voter(1, 1), learner(4, 4)],
        ] {
            let (now, changes) = recovered_region(&region(&peers), &FORCE).expect("it is possible");
            assert_eq!(now.peers, [voter(1, 1)], "{peers:?}");
            assert_eq!(now.region_epoch(), RegionEpoch { conf_ver: 1_000, version: 8 });
            assert_eq!(changes.last().map(|last| last.conf_ver), Some(999));
            assert!(recovered_region(&now, &FORCE).is_err(), "once is enough");
        }
        assert!(recovered_region(&region(&[voter(2, 2)]), &FORCE).is_err());
    }
}
