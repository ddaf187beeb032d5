//! Requests of this process to a peer.

use braid_proto::id::RegionId;
use braid_world::sabotage;
use raft::StateRole;

use super::{Env, Peer};
use crate::mail::Command;
use crate::merge::refuse_frozen;
use crate::meta::{Admin, Split};
use crate::split::{SplitSpec, halves};
use crate::support::MonotonicTime;
use crate::{Done, Outcome};

impl Peer {
    pub fn command(&mut self, command: Command, now: MonotonicTime, env: &Env) {
        if self.members.is_condemned() {
            return command.refuse("the peer is being destroyed");
        }
        match command {
            Command::Split { term, spec, done } => self.propose_split(term, spec, done, now),
            Command::Transfer { term, to, cause, done } => self.propose_transfer((term, to), cause, done, now, env),
            Command::Confirm { term, done } => match self.reign_mut().filter(|reign| reign.term == term) {
                Some(reign) => reign.reads.ask(done),
                None => done(false),
            },
            Command::Change { term, epoch, change, done } => {
                self.propose_change((term, epoch), &change, done, now, env);
            }
            Command::Reshape { term, reshape, done } => self.propose_reshape(term, &reshape, done, now),
            Command::Force { force, done } => self.force(*force, done, now, env),
            Command::Campaign => self.campaign(now, env),
        }
    }

    /// Campaigns, unless this store may have promised support to a leader.
    pub fn campaign(&mut self, now: MonotonicTime, env: &Env) {
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        // A peer that has just become the only voter may still wait for the votes of the former ones.
        let state = self.raw.raft.state;
        if self.awaits_data()
            || env.is_fenced(&self.handle)
            || self.has_unwritten()
            || !(state == StateRole::Follower || state == StateRole::PreCandidate && self.is_sole_voter())
            || self.guard.bound(promised)
            || !(self.guard.may_campaign(now.0) || self.is_sole_voter())
            || !self.raw.raft.promotable()
        {
            return;
        }
        if let Err(error) = self.raw.campaign() {
            tracing::debug!(region = %RegionId(self.region_id()), %error, "failed to campaign");
        }
    }

    fn propose_split(&mut self, term: u64, spec: SplitSpec, done: Done, now: MonotonicTime) {
        let region = self.handle.region();
        let version = region.region_epoch().version;
        let split = Split { key: spec.key, child_id: spec.child_id.0, child_peer_ids: spec.child_peer_ids, version };
        let refusal = if !self.leads(term) || !self.settled() {
            Some("this peer is not the leader, or has not applied its first entry".to_owned())
        } else if self.is_engaged() || self.is_changing() {
            Some("a split or configuration change is in progress, or proposals are pending".to_owned())
        } else {
            refuse_frozen(self.handle.frozen()).and_then(|()| halves(&region, &split)).err()
        };
        if let Some(why) = refusal {
            tracing::warn!(region = %region.region_id(), why, "rejected a split");
            return done(Outcome::Dropped);
        }
        if !self.append_admin(&Admin::Split(split)) {
            return done(Outcome::Dropped);
        }
        self.answer_last(done);
        // The lease must not last longer than the child's other peers will wait.
        self.begin_reshaping(false, |lease_ends| lease_ends.max(now));
    }

    /// A split or a freeze was appended. Limits the lease before anything about it is sent. `cut` returns the new end, given the current
    /// one (rule S2).
    pub(super) fn begin_reshaping(&mut self, freezes: bool, cut: impl FnOnce(MonotonicTime) -> MonotonicTime) {
        let index = self.raw.raft.raft_log.last_index();
        sabotage!(S2, return);
        if let Some(reign) = self.reign_mut() {
            let lease_ends = cut(reign.lease.until());
            reign.reshape(index, freezes, lease_ends);
            self.publish_lease();
        }
    }
}
