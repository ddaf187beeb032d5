//! Requests of this process to a peer.

use braid_proto::id::RegionId;
use braid_world::sabotage;
use raft::StateRole;

use super::{PeerContext, RaftPeer};
use crate::admin::merge::reject_frozen;
use crate::admin::split::{SplitSpec, split_halves};
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::PeerCommand;
use crate::meta::{AdminEntry, Split};
use crate::{ProposalCallback, ProposalOutcome};

impl RaftPeer {
    pub fn command(&mut self, command: PeerCommand, now: MonotonicTime, env: &PeerContext) {
        if self.members.is_destroying() {
            return command.reject("the peer is being destroyed");
        }
        match command {
            PeerCommand::Split { term, spec, done } => self.propose_split(term, spec, done),
            PeerCommand::Transfer { term, to, cause, done } => self.propose_transfer((term, to), cause, done, now, env),
            PeerCommand::Confirm { term, done } => {
                match self.leader_state_mut().filter(|leader_state| leader_state.term == term) {
                    Some(leader_state) => leader_state.reads.request(done),
                    None => done(false),
                }
            }
            PeerCommand::Change { term, epoch, change, done } => {
                self.propose_change((term, epoch), &change, done, now, env);
            }
            PeerCommand::MergeStep { term, reshape, done } => self.propose_merge_step(term, &reshape, done),
            PeerCommand::UnsafeRecover { force, done } => self.unsafe_recover(*force, done, now, env),
            PeerCommand::Campaign => self.campaign(now, env),
        }
    }

    /// Campaigns, unless this store may have promised support to a leader.
    pub fn campaign(&mut self, now: MonotonicTime, env: &PeerContext) {
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        // A peer that has just become the only voter may still wait for the votes of the former ones.
        let state = self.raw.raft.state;
        if self.awaits_data()
            || env.is_fenced(&self.handle)
            || self.has_unwritten()
            || self.has_apply_backlog
            || !(state == StateRole::Follower || state == StateRole::PreCandidate && self.is_sole_voter())
            || self.guard.is_bound(promised)
            || !(self.guard.may_campaign(now.0) || self.is_sole_voter())
            || !self.raw.raft.promotable()
        {
            return;
        }
        if let Err(error) = self.raw.campaign() {
            tracing::debug!(region = %RegionId(self.region_id()), %error, "failed to campaign");
        }
    }

    fn propose_split(&mut self, term: u64, spec: SplitSpec, done: ProposalCallback) {
        let region = self.handle.region();
        let version = region.region_epoch().version;
        let split = Split { key: spec.key, child_id: spec.child_id.0, child_peer_ids: spec.child_peer_ids, version };
        let refusal = if !self.leads(term) || !self.has_applied_own_term() {
            Some("this peer is not the leader, or has not applied its first entry".to_owned())
        } else if self.has_blocking_proposals() || self.has_pending_conf_change() {
            Some("a split or configuration change is in progress, or proposals are pending".to_owned())
        } else {
            reject_frozen(self.handle.frozen()).and_then(|()| split_halves(&region, &split)).err()
        };
        if let Some(why) = refusal {
            tracing::warn!(region = %region.region_id(), why, "rejected a split");
            return done(ProposalOutcome::Dropped);
        }
        if !self.append_admin(&AdminEntry::Split(split)) {
            return done(ProposalOutcome::Dropped);
        }
        self.track_last_proposal(done);
        self.begin_range_change(false);
    }

    /// A split or a freeze was appended. Before anything about it is sent, rounds stop confirming this leader (rule S2).
    pub(super) fn begin_range_change(&mut self, freezes: bool) {
        let index = self.raw.raft.raft_log.last_index();
        sabotage!(S2, return);
        if let Some(leader_state) = self.leader_state_mut() {
            leader_state.begin_range_change(index, freezes);
            self.publish_quorum();
        }
    }
}
