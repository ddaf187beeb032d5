//! How a worker gets its peers: from the table (at start, at creation, after a split), or because of a message for a peer that this host
//! does not know yet.
//!
//! A region's peers are always created by the worker that owns its id, so two causes cannot race:
//!
//! - A message creates an uninitialised peer only if it requests a vote, brings a raft snapshot, or is a heartbeat of a leader that does
//!   not know how much of the log the peer has. The sender's range must not overlap any region here, except those that are frozen for it.
//!   Such a peer can vote and install a snapshot. Its votes are durable.
//! - If the range overlaps the parent, which has not applied the split yet, the vote request is kept for the child.
//! - If it overlaps an older region that hears no leader, that peer is reported as lonely. It may have missed its removal, and if its
//!   region was merged into another one, only placement can tell it so.
//! - A destroyed peer never comes back. A later peer of the same region is created only after its data has been deleted.
//! - When the region is split off or created here, its new peer replaces the uninitialised one and keeps its votes and promises.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

use raft::eraftpb::MessageType;

use crate::merge_source::overlaps_another;

use super::{
    InboundMessage, MonotonicTime, NewPeer, PeerHandle, PeerOrigin, RaftPeer, RaftState, RaftWorker, VoteGuard,
};

/// Number of regions for which a vote request is kept.
const EARLY_VOTES_MAX: usize = 1024;

/// The last vote request for each region that has no peer here yet. Some regions never get one, so if there are too many, the oldest
/// request is dropped. Its candidate asks again.
#[derive(Default)]
pub(super) struct EarlyVotes {
    /// By region: the request, and the incarnation of its sender.
    requests: BTreeMap<u64, (InboundMessage, u64)>,
    /// The regions, oldest first.
    order: VecDeque<u64>,
}

impl EarlyVotes {
    fn keep(&mut self, inbound_message: InboundMessage, incarnation: u64) {
        let region = inbound_message.region;
        if self.requests.insert(region, (inbound_message, incarnation)).is_some() {
            return;
        }
        self.order.push_back(region);
        if self.order.len() > EARLY_VOTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.requests.remove(&oldest);
        }
    }

    fn take(&mut self, region: u64) -> Option<(InboundMessage, u64)> {
        let kept = self.requests.remove(&region)?;
        self.order.retain(|other| *other != region);
        Some(kept)
    }
}

impl RaftWorker {
    pub(super) fn create(&mut self, new_peer: NewPeer) {
        let NewPeer { handle, machine, apply, origin } = new_peer;
        let (region, core) = (handle.id(), &self.core);
        let raft_state = stored_raft_state(core.log.raft_state(region), region);
        let now = MonotonicTime::monotonic();
        let mut guard = VoteGuard::default();
        core.uninitialised_peers.lock().remove(&region);
        let own = handle.peer().id;
        if let Some(mut old) = self.peers.remove(&region) {
            assert!(!old.is_initialised(), "r{region} is created twice");
            if old.peer_id() == own {
                guard.inherit(old.guard());
            }
            old.abandon();
        }
        // The previous process may have ended after an entry had truncated this log, but before it was removed from disk.
        if core.log.span(region).is_some_and(|(first, _)| first <= apply.truncated_index) {
            core.truncated(region, own, apply.truncated_index);
        }
        let log = std::sync::Arc::clone(&core.log);
        let mut peer = RaftPeer::new(&core.env, handle, machine, log, raft_state, apply, guard);
        if peer.is_sole_voter()
            || origin == PeerOrigin::SplitLeader
            || (origin == PeerOrigin::Created && peer.campaigns_first())
        {
            peer.campaign(now, &core.env);
        }
        self.peers.insert(region, Box::new(peer));
        self.mark_dirty(region);
        if let Some((inbound_message, incarnation)) = self.early_votes.take(region) {
            self.on_raft_message(inbound_message, incarnation, now);
        }
    }

    /// Creates an uninitialised peer for a message of an unknown region, if that is allowed.
    pub(super) fn maybe_create_uninitialised(&mut self, inbound_message: &InboundMessage) -> bool {
        let kind = inbound_message.message.get_msg_type();
        let asks = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let greets = kind == MessageType::MsgHeartbeat && inbound_message.message.commit == 0;
        let brings = kind == MessageType::MsgSnapshot;
        let Some(shape) = inbound_message.shape.as_ref().filter(|_| asks || greets || brings) else { return false };
        let core = &self.core;
        if self.destroying.contains(&inbound_message.region)
            || core.tombstone(inbound_message.region).is_some_and(|id| id >= inbound_message.to.id)
        {
            return false;
        }
        {
            let table = core.table.lock();
            // The region is in the table, but not on this worker: it is about to be created.
            if table.get(inbound_message.region).is_some() {
                return false;
            }
            if overlaps_another(&table, shape) {
                let is_older =
                    |other: &&PeerHandle| other.region().region_epoch().version < shape.region_epoch().version;
                for other in table.handles_in(&shape.range()).filter(is_older) {
                    other.0.blocks_newer_region.store(true, Ordering::Release);
                }
                return false;
            }
        }
        let stored = stored_raft_state(core.log.raft_state(inbound_message.region), inbound_message.region);
        if stored.is_some_and(|stored| stored.peer_id > inbound_message.to.id) {
            return false;
        }
        let stored = stored.filter(|stored| stored.peer_id == inbound_message.to.id);
        let region = braid_proto::pb::Region { id: inbound_message.region, ..Default::default() };
        let handle = PeerHandle::new(region, inbound_message.to, None, core.senders_of(inbound_message.region).clone());
        let log = std::sync::Arc::clone(&core.log);
        core.uninitialised_peers.lock().insert(inbound_message.region, handle.clone());
        let guard = VoteGuard::default();
        let peer = RaftPeer::uninitialised(&core.env, handle, log, stored, guard, MonotonicTime::monotonic());
        self.peers.insert(inbound_message.region, Box::new(peer));
        true
    }

    /// Keeps a vote request for a region whose peer may be created soon.
    pub(super) fn keep_early_vote(&mut self, inbound_message: InboundMessage, incarnation: u64) {
        if matches!(
            inbound_message.message.get_msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        ) {
            self.early_votes.keep(inbound_message, incarnation);
        }
    }
}

fn stored_raft_state(read: Result<Option<RaftState>, crate::log::LogError>, region: u64) -> Option<RaftState> {
    match read {
        Ok(state) => state,
        Err(error) => crate::error::fatal(format_args!("raft state of r{region} cannot be read: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Peer as PeerOf;
    use raft::eraftpb::Message;

    use super::*;

    #[test]
    fn requests_for_regions_that_never_come_make_room_for_new_ones() {
        let mut votes = EarlyVotes::default();
        let mut ask = |region: u64, incarnation: u64| {
            let (to, from) = (PeerOf::voter(region, 1), PeerOf::voter(region + 1, 2));
            let inbound_message =
                InboundMessage { region, to, from, shape: None, gone: false, message: Message::default() };
            votes.keep(inbound_message, incarnation);
        };
        let new = EARLY_VOTES_MAX as u64;
        (0..=new).for_each(|region| ask(region, 1));
        ask(new, 2);
        assert!(votes.take(0).is_none(), "the oldest one");
        assert_eq!(
            votes.take(new).map(|(inbound_message, incarnation)| (inbound_message.region, incarnation)),
            Some((new, 2))
        );
        assert!(votes.take(new).is_none());
        assert_eq!((votes.requests.len(), votes.order.len()), (EARLY_VOTES_MAX - 1, EARLY_VOTES_MAX - 1));
    }
}
