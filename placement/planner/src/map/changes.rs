//! What has happened to regions between two reports, for the cluster's events. A region's first report is no change.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{LeaderCause, Region};
use bytes::Bytes;

use super::{RegionMap, RegionView, ReportSource, ReportedRegion};

/// Changes that wait to be taken. Further ones are dropped.
const CHANGES_MAX: usize = 1 << 17;

/// What has happened to a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionMapChange {
    /// It has a leader of a new term.
    Elected {
        /// The leader's store.
        store: StoreId,
        /// That of the previous leader, if it is known and another one.
        after: Option<StoreId>,
        cause: LeaderCause,
    },
    /// It has given keys to a new region.
    Split {
        /// The first of these keys.
        at: Bytes,
    },
    /// It has absorbed a neighbour.
    Merged,
    /// Its voters have changed.
    Moved {
        /// A store that has lost its vote.
        from: Option<StoreId>,
        /// A store that has got one.
        to: Option<StoreId>,
    },
}

impl RegionMap {
    /// The changes since the last call.
    pub fn take_changes(&mut self) -> Vec<(RegionId, RegionMapChange)> {
        std::mem::take(&mut self.changes)
    }

    pub(super) fn note_changes(&mut self, known: &RegionView, reported: &ReportedRegion) {
        if known.source == ReportSource::Beginning
            || known.reported.age() == reported.age()
            || self.changes.len() >= CHANGES_MAX
        {
            return;
        }
        let changes = [of_range(known, reported), of_voters(known, &reported.region), of_leader(known, reported)];
        self.changes.extend(changes.into_iter().flatten().map(|change| (known.id(), change)));
    }
}

fn of_range(known: &RegionView, reported: &ReportedRegion) -> Option<RegionMapChange> {
    let (before, after) = (known.reported.region.range(), reported.region.range());
    // If the other half of a split was reported first, the known range is cut already.
    let has_changed = known.reported.version() < reported.version() && (known.cut || before != after);
    has_changed.then(|| {
        if known.cut || before.contains_range(&after) {
            RegionMapChange::Split { at: after.end.clone() }
        } else {
            RegionMapChange::Merged
        }
    })
}

fn of_voters(known: &RegionView, after: &Region) -> Option<RegionMapChange> {
    let before = &known.reported.region;
    let only_in = |one: &Region, other: &Region| {
        let mut voters = one.peers.iter().filter(|peer| !peer.learner).map(|peer| StoreId(peer.store_id));
        voters.find(|store| other.peer_on(*store).is_none_or(|peer| peer.learner))
    };
    let (from, to) = (only_in(before, after), only_in(after, before));
    // A replica that takes its leader along gets its vote before the old one loses its own. That is one move, noted at its end.
    match (from, to, known.goal.as_ref().and_then(|goal| goal.leader)) {
        (None, None, _) | (None, Some(_), Some(_)) => None,
        (Some(_), None, leader) => Some(RegionMapChange::Moved { from, to: leader }),
        _ => Some(RegionMapChange::Moved { from, to }),
    }
}

fn of_leader(known: &RegionView, reported: &ReportedRegion) -> Option<RegionMapChange> {
    let store = StoreId(reported.region.peer(reported.leader)?.store_id);
    let after = Some(known.leader_store()).filter(|before| before.is_valid() && *before != store);
    // Without a term, the region is either new, or was reported by a replica that knew no leader.
    let is_old = known.reported.term > 0 || known.source == ReportSource::Replica;
    (is_old && known.reported.term < reported.term).then_some(RegionMapChange::Elected {
        store,
        after,
        cause: reported.cause,
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::id::PeerId;
    use braid_proto::pb::{Peer, RegionEpoch};

    use super::*;

    /// A region that the first of `stores` leads.
    fn reported(
        id: u64,
        keys: [&'static str; 2],
        (version, conf_ver, term): (u64, u64, u64),
        stores: &[u64],
    ) -> ReportedRegion {
        let peers = stores.iter().map(|store| Peer::voter(id * 10 + store, *store)).collect();
        let epoch = Some(RegionEpoch { conf_ver, version });
        let region = Region { id, start: keys[0].into(), end: keys[1].into(), epoch, peers };
        ReportedRegion { region, leader: PeerId(id * 10 + stores[0]), term, ..ReportedRegion::default() }
    }

    #[test]
    fn each_change_is_noted_once() {
        let mut map = RegionMap::default();
        let mut report = |reported: ReportedRegion| {
            map.on_leader_report(reported.clone(), 0);
            map.on_leader_report(reported, 0);
            map.take_changes().into_iter().map(|(_, change)| change).collect::<Vec<_>>()
        };
        assert_eq!(report(reported(1, ["a", "z"], (1, 1, 1), &[1, 2])), []);
        let elected =
            RegionMapChange::Elected { store: StoreId(2), after: Some(StoreId(1)), cause: LeaderCause::Unknown };
        assert_eq!(report(reported(1, ["a", "z"], (1, 1, 2), &[2, 1])), [elected]);
        let moved = RegionMapChange::Moved { from: Some(StoreId(1)), to: Some(StoreId(3)) };
        assert_eq!(report(reported(1, ["a", "z"], (1, 4, 2), &[2, 3])), [moved]);
        assert_eq!(report(reported(2, ["m", "z"], (2, 4, 1), &[2, 3])), []);
        assert_eq!(report(reported(1, ["a", "m"], (2, 4, 2), &[2, 3])), [RegionMapChange::Split { at: "m".into() }]);
        assert_eq!(report(reported(1, ["a", "z"], (4, 4, 2), &[2, 3])), [RegionMapChange::Merged]);
        assert_eq!(report(reported(1, ["a", "g"], (5, 4, 2), &[2, 3])), [RegionMapChange::Split { at: "g".into() }]);
    }
}
