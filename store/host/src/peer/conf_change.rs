//! Changes of a region's peers: how the leader checks and proposes them, and how every peer adopts them.
//!
//! raft counts votes by a new configuration as soon as `apply_conf_change` is called. So the worker calls it for every change that the
//! apply thread has accepted, in order, before it tells raft how far entries are applied.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Region, RegionEpoch};
use raft::eraftpb::{Entry, EntryType};

use super::{PeerContext, RaftPeer};
use crate::admin::conf_change::{self, AdminCallback, ChangeRejected, PeerChange, votes_new, votes_old};
use crate::admin::merge::reject_frozen;
use crate::error::fatal;
use crate::liveness::store_liveness::MonotonicTime;
use crate::meta::Change;
use crate::{ProposalCallback, ProposalOutcome};

/// Reports the outcome of a change's entry to its requester.
pub(super) fn proposal_callback(done: AdminCallback) -> ProposalCallback {
    Box::new(move |outcome| {
        done(match outcome {
            ProposalOutcome::Applied => Ok(()),
            ProposalOutcome::Dropped => {
                Err(ChangeRejected::NotNow("superseded by another leader or configuration change".to_owned()))
            }
            ProposalOutcome::Unknown => Err(ChangeRejected::Unknown),
        });
    })
}

impl RaftPeer {
    pub(super) fn propose_change(
        &mut self,
        (term, epoch): (u64, RegionEpoch),
        change: &PeerChange,
        done: AdminCallback,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        let entry = match self.check_conf_change(term, epoch, change, now, env) {
            Ok(entry) => entry,
            Err(refused) => {
                tracing::info!(region = %RegionId(self.region_id()), %refused, "rejected a configuration change");
                return done(Err(refused));
            }
        };
        if !self.append_change(&entry) {
            return done(Err(ChangeRejected::NotNow("raft cannot accept a configuration change now".to_owned())));
        }
        self.track_last_proposal(proposal_callback(done));
    }

    /// The entry for `change`, or why it is not proposed.
    fn check_conf_change(
        &self,
        term: u64,
        epoch: RegionEpoch,
        change: &PeerChange,
        now: MonotonicTime,
        env: &PeerContext,
    ) -> Result<Change, ChangeRejected> {
        let not_now = |why: &str| Err(ChangeRejected::NotNow(why.to_owned()));
        if !self.leads(term) {
            return Err(ChangeRejected::NotLeader);
        }
        let region = self.handle.region();
        if region.region_epoch() != epoch {
            return Err(ChangeRejected::Epoch);
        }
        if !self.has_applied_own_term() || self.raw.raft.has_pending_conf() || region.is_joint() {
            return not_now("another configuration change, or the first entry of the term, is not applied yet");
        }
        if self.has_blocking_proposals() || self.transfer.is_some() {
            return not_now("a split or leader transfer is in progress, or proposals are pending");
        }
        reject_frozen(self.handle.frozen()).map_err(ChangeRejected::NotNow)?;
        let own = StoreId(env.host_id);
        let entry = conf_change::resolve(&region, change).map_err(ChangeRejected::Invalid)?;
        match change {
            PeerChange::AddLearner(_) => {}
            PeerChange::Remove(store) if *store == own => {
                return Err(ChangeRejected::Invalid(
                    "the leader cannot be removed; transfer leadership first".to_owned(),
                ));
            }
            PeerChange::Remove(_) => {}
            PeerChange::Voters { demote, .. } => {
                if demote.contains(&own) {
                    return Err(ChangeRejected::Invalid(
                        "the leader cannot be demoted; transfer leadership first".to_owned(),
                    ));
                }
                self.check_voters(&region, &entry, now, env).map_err(ChangeRejected::NotNow)?;
            }
        }
        Ok(entry)
    }

    /// Checks that the region can continue after a change of voters: a quorum of both sets responds, and the new voters have caught up.
    fn check_voters(
        &self,
        region: &Region,
        entry: &Change,
        now: MonotonicTime,
        env: &PeerContext,
    ) -> Result<(), String> {
        let next = conf_change::changed(region, entry)?;
        for votes in [votes_new, votes_old] {
            let voters: Vec<u64> = next.peers.iter().filter(|peer| votes(peer)).map(|peer| peer.id).collect();
            let answering = voters.iter().filter(|id| !self.is_unresponsive(**id, now, env)).count();
            if answering <= voters.len() / 2 {
                return Err(format!("only {answering} of {} voters would respond", voters.len()));
            }
        }
        match entry.promote.iter().find(|id| !self.is_caught_up(**id) || self.is_unresponsive(**id, now, env)) {
            Some(id) => Err(format!("peer p{id} has not caught up, or is unresponsive")),
            None => Ok(()),
        }
    }

    /// Appends the entry of a change. Returns false if raft rejects it.
    fn append_change(&mut self, change: &Change) -> bool {
        let (context, data) = conf_change::encode(change);
        let mut entry = Entry { context, data, ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let (last, pending) = (self.raw.raft.raft_log.last_index(), self.raw.raft.pending_conf_index);
        if !self.append(entry) {
            // Raft notes the change before it finds the log full. Without further writes it would wait for that entry for ever.
            self.raw.raft.pending_conf_index = pending;
            return false;
        }
        // If raft rejects a change, it silently replaces it with an empty entry.
        self.raw.raft.pending_conf_index == last + 1
    }

    /// Leaves a joint configuration as soon as nothing prevents it, also if this leader was elected in it. A leader that has no vote, or
    /// will have none, hands over instead.
    pub(super) fn leave_joint(&mut self, env: &PeerContext) {
        if !self.is_leader() || !self.has_applied_own_term() {
            return;
        }
        if !self.raw.raft.promotable() && self.transfer.is_none() {
            let region = self.handle.region();
            return self.transfer_if_demoted(&region, env);
        }
        if !self.members.is_joint() {
            return;
        }
        let region = self.handle.region();
        let raft = &self.raw.raft;
        if raft.has_pending_conf()
            || raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
            || !region.is_joint()
            || self.transfer.is_some()
            || self.has_blocking_proposals()
        {
            return;
        }
        if !region.peers.iter().any(|peer| peer.id == self.peer_id() && votes_new(peer)) {
            return self.transfer_if_demoted(&region, env);
        }
        if !self.append_change(&conf_change::leave_joint_entry(&region)) {
            tracing::debug!(region = %region.region_id(), "cannot leave the joint configuration yet");
        }
    }

    /// The apply thread has accepted these changes. raft uses them from now on.
    pub(super) fn apply_conf_changes(&mut self, changes: &[Change], now: MonotonicTime, env: &PeerContext) {
        for change in changes {
            if let Err(error) = self.raw.apply_conf_change(&conf_change::conf_change(change)) {
                fatal(format_args!("r{}: raft refuses {change:?}, which is applied: {error}", self.region_id()));
            }
        }
        let Some(last) = changes.last() else { return };
        self.members.change(&self.handle.region().peers, last.conf_ver + 1);
        if self.leader_state().is_none() {
            return;
        }
        self.raw.store().snapshots.borrow_mut().cancel_unless(|to| self.matched(to).is_some());
        let electorate = self.quorum_voters(env);
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.set_peers(self.members.peers.iter().map(|peer| peer.id), now);
            leader_state.heartbeat_due = true;
            if leader_state.quorum.term != 0 {
                (leader_state.quorum.others, leader_state.quorum.own) = electorate;
                self.publish_quorum();
            }
        }
        self.report_catching_up(now, env);
    }

    /// Whether a change of peers is under way, which prevents a handover.
    pub(super) fn has_pending_conf_change(&self) -> bool {
        self.members.is_joint() || self.raw.raft.has_pending_conf()
    }
}
