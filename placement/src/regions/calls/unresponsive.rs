//! Corrects the last reports on a region by what follows from the silence of stores: an unresponsive store leads nothing, and without a
//! quorum of voters that respond there is no leader, whichever peer was the last one.

use braid_control::pb::RegionState;
use braid_proto::id::StoreId;

/// Corrects a leader's last report before it is shown. `is_up`: whether a store responds.
pub fn correct(state: &mut RegionState, is_up: impl Fn(StoreId) -> bool) {
    let Some(report) = &mut state.report else { return };
    let Some(region) = &report.region else { return };
    let silent = region.peers.iter().filter(|peer| !is_up(StoreId(peer.store_id))).map(|peer| peer.id);
    let unsaid: Vec<u64> = silent.filter(|id| !report.down_peers.contains(id)).collect();
    report.down_peers.extend(unsaid);
    report.catching_up.retain(|id| !report.down_peers.contains(id));
    let voters = || region.peers.iter().filter(|peer| !peer.learner);
    let answering = voters().filter(|peer| !report.down_peers.contains(&peer.id)).count();
    if report.down_peers.contains(&report.leader_peer) || answering <= voters().count() / 2 {
        (report.leader_peer, state.leader_store) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, Region, RegionReport};

    use super::*;

    /// A region with voters 11, 12, 13 on stores 1, 2, 3 and a learner on store 4, led from store 1. Some of the stores are `silent`.
    /// Returns the store that leads it, and the peers that are down.
    fn shown(silent: &[u64], said_down: &[u64]) -> (u64, Vec<u64>) {
        let voters = (1..=3).map(|store| Peer::voter(10 + store, store));
        let region = Region { id: 7, peers: voters.chain([Peer::learner(14, 4)]).collect(), ..Region::default() };
        let report = RegionReport {
            region: Some(region),
            leader_peer: 11,
            down_peers: said_down.to_vec(),
            catching_up: vec![12],
            ..RegionReport::default()
        };
        let mut state = RegionState { report: Some(report), leader_store: 1, operator: None };
        correct(&mut state, |store| !silent.contains(&store.0));
        let report = state.report.expect("the report is still there");
        assert_eq!(report.leader_peer == 0, state.leader_store == 0);
        assert_eq!(report.catching_up.is_empty(), report.down_peers.contains(&12), "down or lagging, not both");
        (state.leader_store, report.down_peers)
    }

    #[test]
    fn a_region_without_a_quorum_or_whose_leader_is_silent_has_no_leader() {
        assert_eq!(shown(&[], &[]), (1, vec![]));
        assert_eq!(shown(&[2], &[]), (1, vec![12]));
        assert_eq!(shown(&[1], &[]), (0, vec![11]), "the others elect a new leader, which will report");
        assert_eq!(shown(&[2, 3], &[]), (0, vec![12, 13]), "it was the last leader, but can no longer lead");
        assert_eq!(
            shown(&[3], &[12]),
            (0, vec![12, 13]),
            "the leader does not reach one of them, although its store is up"
        );
        assert_eq!(shown(&[4], &[]), (1, vec![14]), "learners do not count");
    }
}
