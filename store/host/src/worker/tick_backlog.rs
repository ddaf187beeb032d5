//! Slows the ticks of peers while the messages that ticks cause pile up. Pure.
//!
//! With thousands of regions that are awake, one tick causes more vote requests and heartbeats than a worker with little CPU can handle
//! before the next tick. Votes would then arrive ever later, and no election would end. Appends do not count, so a high write load does not
//! delay a failover.

use raft::eraftpb::MessageType;

/// From this many messages in one pass on, ticks are skipped.
const MESSAGES_MAX: usize = 768;
/// Peers still get one of this many ticks, so that messages from other stores cannot stop them.
const SLOWDOWN: u64 = 16;

/// How many messages of elections and heartbeats the worker has taken from its mailbox for its next pass.
#[derive(Debug, Default)]
pub(super) struct TickBacklog(usize);

impl TickBacklog {
    pub fn count(&mut self, kind: MessageType) {
        self.0 += usize::from(!matches!(kind, MessageType::MsgAppend | MessageType::MsgAppendResponse));
    }

    /// Whether peers do not get the worker's tick with this number.
    pub fn skips(&self, tick: u64) -> bool {
        self.0 >= MESSAGES_MAX && !tick.is_multiple_of(SLOWDOWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_votes_or_heartbeats_slow_ticks_but_appends_do_not() {
        let ticks = |kind, messages| {
            let mut backlog = TickBacklog::default();
            (0..messages).for_each(|_| backlog.count(kind));
            (0..160).filter(|tick| !backlog.skips(*tick)).count()
        };
        for kind in [MessageType::MsgRequestPreVote, MessageType::MsgRequestVoteResponse, MessageType::MsgHeartbeat] {
            assert_eq!([ticks(kind, 100), ticks(kind, 4_096)], [160, 10]);
        }
        assert_eq!([MessageType::MsgAppend, MessageType::MsgAppendResponse].map(|kind| ticks(kind, 4_096)), [160; 2]);
    }
}
