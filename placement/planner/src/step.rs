//! One step of an operator: what its region's leader has to do, and how the region's peers change.

use std::fmt;

use braid_proto::frozen_text::{STEP_ADD_LEARNER, STEP_REMOVE_PEER, STEP_TRANSFER_LEADER};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Peer;
use bytes::Bytes;

use super::map::RegionView;

/// Where to split a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitAt {
    /// At this internal key.
    Key(Bytes),
    /// Into halves of about the same size. The leader finds the key.
    Size,
    /// Into halves of about the same load. The leader finds the key.
    Load,
}

/// A step. Its ids are invalid until the operator starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorStep {
    /// Adds a peer without a vote. Done when the peer has caught up.
    AddLearner {
        /// The store of the new peer.
        store: StoreId,
        peer: PeerId,
    },
    /// Promotes learners to voters and demotes voters to learners, all at once, by joint consensus.
    ChangePeers {
        /// Stores whose learners become voters.
        promote: Vec<StoreId>,
        /// Stores whose voters become learners.
        demote: Vec<StoreId>,
    },
    /// Removes a peer without a vote.
    RemovePeer { store: StoreId },
    /// Makes a voter the leader.
    TransferLeader { store: StoreId },
    /// Splits the region in two. The left half keeps its id.
    Split {
        at: SplitAt,
        /// The id of the right half.
        child: RegionId,
        /// The ids of the right half's peers, in the order of the region's peers.
        child_peers: Vec<PeerId>,
    },
    /// Gives the region's keys to a neighbour, and ends the region.
    Merge {
        /// The neighbour.
        target: RegionId,
    },
}

impl OperatorStep {
    /// A step that adds a peer. Its id is assigned when the operator starts.
    pub fn add(store: StoreId) -> Self {
        Self::AddLearner { store, peer: PeerId::INVALID }
    }

    /// A step that splits the region. Its ids are assigned when the operator starts.
    pub fn split(at: SplitAt) -> Self {
        Self::Split { at, child: RegionId::INVALID, child_peers: Vec::new() }
    }

    /// How many ids it needs if the region has this many peers.
    pub fn ids_needed(&self, peers: usize) -> u64 {
        match self {
            Self::AddLearner { .. } => 1,
            Self::Split { .. } => 1 + peers as u64,
            _ => 0,
        }
    }

    /// Assigns its ids.
    pub fn assign_ids(&mut self, peers: usize, next: &mut impl FnMut() -> u64) {
        match self {
            Self::AddLearner { peer, .. } => *peer = PeerId(next()),
            Self::Split { child, child_peers, .. } => {
                *child = RegionId(next());
                *child_peers = (0..peers).map(|_| PeerId(next())).collect();
            }
            _ => {}
        }
    }

    /// Whether it copies a region's data.
    pub fn copies(&self) -> bool {
        matches!(self, Self::AddLearner { .. })
    }

    /// Whether it promotes or demotes peers.
    pub fn changes_voters(&self) -> bool {
        matches!(self, Self::ChangePeers { .. })
    }

    /// Whether it adds a peer on `store`, or gives a vote to one there.
    pub fn brings(&self, store: StoreId) -> bool {
        match self {
            Self::AddLearner { store: to, .. } => *to == store,
            Self::ChangePeers { promote, .. } => promote.contains(&store),
            _ => false,
        }
    }

    /// Whether it takes the vote of the peer on `store`.
    pub fn demotes(&self, store: StoreId) -> bool {
        matches!(self, Self::ChangePeers { demote, .. } if demote.contains(&store))
    }
}

/// A region's peers, in an order that does not depend on the source of the list.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerSet(pub Vec<Peer>);

impl PeerSet {
    /// The peers of a region as it was reported.
    pub fn of(region: &RegionView) -> Self {
        let mut peers = region.peers().to_vec();
        peers.sort_unstable_by_key(|peer| peer.id);
        Self(peers)
    }

    pub fn after(&self, step: &OperatorStep) -> Self {
        let mut peers = self.0.clone();
        match step {
            OperatorStep::AddLearner { store, peer } => {
                peers.push(Peer::learner(peer.0, store.0));
                peers.sort_unstable_by_key(|peer| peer.id);
            }
            OperatorStep::ChangePeers { promote, demote } => {
                for peer in &mut peers {
                    let store = StoreId(peer.store_id);
                    peer.learner = (peer.learner && !promote.contains(&store)) || demote.contains(&store);
                }
            }
            OperatorStep::RemovePeer { store } => peers.retain(|peer| peer.store_id != store.0),
            OperatorStep::TransferLeader { .. } | OperatorStep::Split { .. } | OperatorStep::Merge { .. } => {}
        }
        Self(peers)
    }
}

impl fmt::Display for OperatorStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner { store, peer } if peer.is_valid() => write!(f, "{STEP_ADD_LEARNER} {peer} on {store}"),
            Self::AddLearner { store, .. } => write!(f, "{STEP_ADD_LEARNER} on {store}"),
            Self::ChangePeers { promote, demote } => {
                let (promote, demote) = (listed(promote), listed(demote));
                match (promote.is_empty(), demote.is_empty()) {
                    (false, false) => write!(f, "promote {promote}, demote {demote}"),
                    (false, true) => write!(f, "promote {promote}"),
                    _ => write!(f, "demote {demote}"),
                }
            }
            Self::RemovePeer { store } => write!(f, "{STEP_REMOVE_PEER} {store}"),
            Self::TransferLeader { store } => write!(f, "{STEP_TRANSFER_LEADER} {store}"),
            Self::Split { at: SplitAt::Key(_), .. } => f.write_str("split at a key"),
            Self::Split { at: SplitAt::Size, .. } => f.write_str("split by size"),
            Self::Split { at: SplitAt::Load, .. } => f.write_str("split by load"),
            Self::Merge { target } => write!(f, "merge into {target}"),
        }
    }
}

/// A list of stores: `s1, s2`.
pub fn listed(stores: &[StoreId]) -> String {
    stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join(", ")
}
