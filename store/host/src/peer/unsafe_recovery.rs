//! How a peer appends the entry with which its region continues from this copy alone, see [`crate::recovery::unsafe_recovery`].

use std::sync::atomic::Ordering;

use braid_proto::id::{PeerId, RegionId};
use raft::GetEntriesContext;
use raft::eraftpb::{Entry, Message, MessageType};

use super::conf_change::proposal_callback;
use super::{PeerContext, RaftPeer};
use crate::admin::conf_change::{self, AdminCallback, ChangeRejected};
use crate::liveness::store_liveness::MonotonicTime;
use crate::meta::{AdminEntry, Force};
use crate::recovery::unsafe_recovery::{RECOVERY_CAMPAIGN_DELAY, RECOVERY_JUMP};

impl RaftPeer {
    /// Takes this copy as the region's only one.
    pub(super) fn unsafe_recover(&mut self, force: Force, done: AdminCallback, now: MonotonicTime, env: &PeerContext) {
        if let Err(why) = self.check_unsafe_recovery(&force, now, env).and_then(|()| self.append_as_follower(&force)) {
            tracing::info!(region = %RegionId(self.region_id()), why, "rejected forced recovery from this replica");
            return done(Err(ChangeRejected::NotNow(why)));
        }
        tracing::warn!(region = %RegionId(self.region_id()), peer = %PeerId(self.peer_id()), "forcing recovery of the region from this replica");
        metrics::counter!("braid_raft_forced_total").increment(1);
        self.end_stretch_if_left(env);
        self.guard.on_unsafe_recovery(now.plus(RECOVERY_CAMPAIGN_DELAY).0);
        self.track_last_proposal(proposal_callback(done));
    }

    fn check_unsafe_recovery(&self, force: &Force, now: MonotonicTime, env: &PeerContext) -> Result<(), String> {
        if !self.is_initialised() || self.awaits_data() {
            return Err("this host has no complete replica".to_owned());
        }
        let alone = MonotonicTime(self.handle.0.leaderless_since.load(Ordering::Acquire));
        if self.is_leader() || alone == MonotonicTime(0) || now.since(alone) < env.timing.election() {
            return Err("the region has a leader, or had one recently".to_owned());
        }
        let epoch = self.handle.region().region_epoch();
        match epoch.conf_ver < force.epoch.unwrap_or_default().conf_ver {
            true => Ok(()),
            false => Err(format!("the region has advanced to {epoch}")),
        }
    }

    /// Appends the entry as if a leader of a later term had sent it, and commits everything in the log.
    fn append_as_follower(&mut self, force: &Force) -> Result<(), String> {
        let last = self.last_to_keep()?;
        let raft = &mut self.raw.raft;
        let (term, log_term) =
            (raft.term + RECOVERY_JUMP, raft.raft_log.term(last).map_err(|error| error.to_string())?);
        let (context, data) = AdminEntry::Force(force.clone()).encode();
        let commit = last + 1;
        let entries = vec![Entry { term, index: commit, context, data, ..Entry::default() }].into();
        let mut message = Message { to: raft.id, term, log_term, index: last, commit, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        raft.step(message).map_err(|error| error.to_string())
    }

    /// The last entry of the log. If an uncommitted entry removes this peer, the last one before that, because nothing proves that the
    /// removal was committed.
    fn last_to_keep(&self) -> Result<u64, String> {
        let log = &self.raw.raft.raft_log;
        let open = log.entries(log.committed + 1, None, GetEntriesContext::empty(false));
        let removes = |entry: &Entry| {
            conf_change::decode(&entry.context, &entry.data).is_ok_and(|change| change.remove == self.peer_id())
        };
        let end = open.map_err(|error| error.to_string())?.iter().find(|entry| removes(entry)).map(|entry| entry.index);
        Ok(end.map_or(log.last_index(), |end| end - 1))
    }
}
