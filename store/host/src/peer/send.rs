//! Outgoing messages of a peer.

use braid_proto::id::PeerId;
use braid_proto::pb::{Peer as PeerMeta, RaftMessage, RegionEpoch};
use braid_world::invariant::{self, Invariant};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{PeerEffects, RaftPeer};
use crate::log::peer_storage::entry_bytes;

/// Bytes of entries in one message. raft's own batching may put more into one; it is then split here.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

impl RaftPeer {
    pub(super) fn send(&mut self, messages: Vec<Message>, effects: &mut PeerEffects) {
        if messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow) {
            self.give_up_quorum();
        }
        for mut message in messages {
            match message.get_msg_type() {
                MessageType::MsgSnapshot => self.send_snapshot(message, effects),
                // The usual case among many busy regions.
                MessageType::MsgAppend if message.entries.len() <= 1 && is_in_order(&message) => {
                    self.queue_message(message, effects);
                }
                MessageType::MsgAppend => {
                    for part in split_append(message) {
                        self.queue_message(part, effects);
                    }
                }
                // raft does not use the fields that these two set.
                MessageType::MsgHeartbeatResponse => {
                    message.index = self.handle.applied_index();
                    self.queue_message(message, effects);
                }
                MessageType::MsgTimeoutNow => {
                    message.context = self.transfer.iter().filter_map(|it| it.cause).map(|cause| cause as u8).collect();
                    self.queue_message(message, effects);
                }
                _ => self.queue_message(message, effects),
            }
        }
    }

    fn queue_message(&self, message: Message, effects: &mut PeerEffects) {
        if !is_in_order(&message) {
            let (region, index) = (self.region_id(), message.index);
            let entries: Vec<u64> = message.entries.iter().map(|entry| entry.index).collect();
            let facts = format_args!("r{region} is about to send entries {entries:?} as those after {index}");
            return invariant::broken(Invariant::AppendOrder, facts);
        }
        effects.messages.extend(self.envelope(message));
    }

    /// The message with its address, and the host to send it to. `None` if the address is unknown.
    pub(super) fn envelope(&self, message: Message) -> Option<(u64, RaftMessage)> {
        let to = self.members.address(message.to)?;
        // Only messages that may create a peer contain the region's range.
        let creates = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgSnapshot
        ) || (message.get_msg_type() == MessageType::MsgHeartbeat && message.commit == 0);
        let region = self.handle.0.region.load();
        // The configuration that raft uses, because it contains the receiver.
        let epoch = Some(RegionEpoch { conf_ver: self.members.conf_ver, ..region.region_epoch() });
        let (start, end) = if creates { (region.start.clone(), region.end.clone()) } else { Default::default() };
        let message = message.write_to_bytes().expect("a raft message has no required fields").into();
        Some((to.store_id, RaftMessage { epoch, message, start, end, ..self.addressed(to) }))
    }

    /// Tells removed peers that they do not belong to the region.
    pub(super) fn send_removal_notices(&mut self, effects: &mut PeerEffects) {
        for to in self.members.take_removal_notices() {
            let epoch = self.handle.region().epoch;
            effects.messages.push((to.store_id, RaftMessage { epoch, gone: true, ..self.addressed(to) }));
        }
    }

    /// A message without contents.
    fn addressed(&self, to: PeerMeta) -> RaftMessage {
        let from = Some(self.handle.peer());
        RaftMessage { region_id: self.region_id(), from, to: Some(to), ..RaftMessage::default() }
    }
}

/// False for an append whose entries do not follow its index one by one.
fn is_in_order(message: &Message) -> bool {
    let follows = |(entry, distance): (&Entry, u64)| entry.index.checked_sub(distance) == Some(message.index);
    message.get_msg_type() != MessageType::MsgAppend || message.entries.iter().zip(1..).all(follows)
}

/// Empties an append whose entries do not follow its index.
///
/// With `batch_append`, raft adds entries to an empty append that is still waiting, even if it has gone back in the log since. A follower
/// acknowledges the index plus the number of entries, so it would acknowledge entries that it never got. The empty append is correct, and
/// raft sends the entries again like any that were lost.
fn without_stray_entries(mut message: Message) -> Message {
    if !is_in_order(&message) {
        tracing::debug!(from = %PeerId(message.from), to = %PeerId(message.to), index = message.index, "stray entries were dropped");
        message.entries.clear();
    }
    message
}

/// Turns a MsgAppend of raft into correct ones of limited size. Each is a complete message.
fn split_append(message: Message) -> Vec<Message> {
    let mut message = without_stray_entries(message);
    let bytes: usize = message.entries.iter().map(entry_bytes).sum();
    if bytes <= MESSAGE_BYTES_MAX {
        return vec![message];
    }
    let entries = std::mem::take(&mut message.entries).into_vec();
    let mut parts = Vec::new();
    let mut part = message.clone();
    let mut filled = 0;
    for entry in entries {
        let bytes = entry_bytes(&entry);
        if filled > 0 && filled + bytes > MESSAGE_BYTES_MAX {
            let last = part.entries.last().expect("filled");
            let (index, log_term) = (last.index, last.term);
            parts.push(std::mem::replace(&mut part, message.clone()));
            (part.index, part.log_term) = (index, log_term);
            filled = 0;
        }
        filled += bytes;
        part.entries.push(entry);
    }
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use raft::storage::MemStorage;
    use raft::{Config, RawNode};

    use super::*;

    #[test]
    fn long_appends_are_cut_into_complete_ones() {
        let entry = |index| Entry { index, term: index / 4, data: vec![0; 700 << 10].into(), ..Default::default() };
        let mut message = Message { index: 9, log_term: 2, commit: 12, term: 5, ..Default::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries = (10..20).map(entry).collect::<Vec<_>>().into();
        let parts = split_append(message.clone());
        assert!(parts.len() > 3);
        let mut before = (9, 2);
        let mut joined = Vec::new();
        for part in parts {
            assert_eq!((part.index, part.log_term, part.commit, part.term), (before.0, before.1, 12, 5));
            let last = part.entries.last().unwrap();
            before = (last.index, last.term);
            joined.extend(part.entries.iter().cloned());
        }
        assert_eq!(joined, message.entries.to_vec());
    }

    /// Voter `id` of three, with entries 1 to 4 of term 1.
    fn voter(id: u64) -> RawNode<MemStorage> {
        let log = MemStorage::new_with_conf_state(([1, 2, 3], []));
        log.wl().append(&[1, 2, 3, 4].map(|index| Entry { index, term: 1, ..Entry::default() })).unwrap();
        let config = Config { batch_append: true, max_size_per_msg: u64::MAX, ..Config::new(id) };
        RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
    }

    #[test]
    fn no_follower_acknowledges_more_than_it_has_after_raft_went_back_in_a_batch() {
        let mut leader = voter(1).raft;
        leader.become_candidate();
        leader.become_leader();
        leader.mut_prs().get_mut(2).unwrap().become_replicate();
        leader.send_append(2);
        let whole = leader.msgs.pop().unwrap();
        // In one pass: an empty append, then a step back, as after a late rejection.
        leader.send_append(2);
        leader.mut_prs().get_mut(2).unwrap().become_probe();
        leader.send_append(2);
        let batched = leader.msgs.pop().unwrap();

        let acknowledged_and_stored = |appends: Vec<Message>| {
            let mut follower = voter(2).raft;
            split_append(whole.clone()).into_iter().chain(appends).for_each(|append| follower.step(append).unwrap());
            (follower.msgs.last().unwrap().index, follower.raft_log.last_index())
        };
        assert_eq!(acknowledged_and_stored(vec![batched.clone()]), (10, 5), "raft still needs the guard");
        assert_eq!(acknowledged_and_stored(split_append(batched)), (5, 5));
    }
}
