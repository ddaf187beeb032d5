//! Changes of a region's peers: how the leader checks and proposes them, and how every peer adopts them.
//!
//! raft counts votes by a new configuration as soon as `apply_conf_change` is called. So the worker calls it for every change that the
//! apply thread has accepted, in order, before it tells raft how far entries are applied.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Region, RegionEpoch};
use raft::eraftpb::{Entry, EntryType};

use super::{Env, Peer};
use crate::change::{self, ChangeRefused, Changed, PeerChange, votes_new, votes_old};
use crate::error::fatal;
use crate::merge::refuse_frozen;
use crate::meta::Change;
use crate::support::MonotonicTime;
use crate::{Done, Outcome};

/// Reports the outcome of a change's entry to its requester.
pub(super) fn answer_to(done: Changed) -> Done {
    Box::new(move |outcome| {
        done(match outcome {
            Outcome::Applied => Ok(()),
            Outcome::Dropped => {
                Err(ChangeRefused::NotNow("superseded by another leader or configuration change".to_owned()))
            }
            Outcome::Unknown => Err(ChangeRefused::Unknown),
        });
    })
}

impl Peer {
    pub(super) fn propose_change(
        &mut self,
        (term, epoch): (u64, RegionEpoch),
        change: &PeerChange,
        done: Changed,
        now: MonotonicTime,
        env: &Env,
    ) {
        let entry = match self.judge(term, epoch, change, now, env) {
            Ok(entry) => entry,
            Err(refused) => {
                tracing::info!(region = %RegionId(self.region_id()), %refused, "rejected a configuration change");
                return done(Err(refused));
            }
        };
        if !self.append_change(&entry) {
            return done(Err(ChangeRefused::NotNow("raft cannot accept a configuration change now".to_owned())));
        }
        self.answer_last(answer_to(done));
    }

    /// The entry for `change`, or why it is not proposed.
    fn judge(
        &self,
        term: u64,
        epoch: RegionEpoch,
        change: &PeerChange,
        now: MonotonicTime,
        env: &Env,
    ) -> Result<Change, ChangeRefused> {
        let not_now = |why: &str| Err(ChangeRefused::NotNow(why.to_owned()));
        if !self.leads(term) {
            return Err(ChangeRefused::NotLeader);
        }
        let region = self.handle.region();
        if region.region_epoch() != epoch {
            return Err(ChangeRefused::Epoch);
        }
        if !self.settled() || self.raw.raft.has_pending_conf() || region.is_joint() {
            return not_now("another configuration change, or the first entry of the term, is not applied yet");
        }
        if self.is_engaged() || self.transfer.is_some() {
            return not_now("a split or leader transfer is in progress, or proposals are pending");
        }
        refuse_frozen(self.handle.frozen()).map_err(ChangeRefused::NotNow)?;
        let own = StoreId(env.host_id);
        let entry = change::resolve(&region, change).map_err(ChangeRefused::Invalid)?;
        match change {
            PeerChange::AddLearner(_) => {}
            PeerChange::Remove(store) if *store == own => {
                return Err(ChangeRefused::Invalid(
                    "the leader cannot be removed; transfer leadership first".to_owned(),
                ));
            }
            PeerChange::Remove(_) => {}
            PeerChange::Voters { demote, .. } => {
                if demote.contains(&own) {
                    return Err(ChangeRefused::Invalid(
                        "the leader cannot be demoted; transfer leadership first".to_owned(),
                    ));
                }
                self.check_voters(&region, &entry, now, env).map_err(ChangeRefused::NotNow)?;
            }
        }
        Ok(entry)
    }

    /// Checks that the region can continue after a change of voters: a quorum of both sets responds, and the new voters have caught up.
    fn check_voters(&self, region: &Region, entry: &Change, now: MonotonicTime, env: &Env) -> Result<(), String> {
        let next = change::changed(region, entry)?;
        for votes in [votes_new, votes_old] {
            let voters: Vec<u64> = next.peers.iter().filter(|peer| votes(peer)).map(|peer| peer.id).collect();
            let answering = voters.iter().filter(|id| !self.is_silent(**id, now, env)).count();
            if answering <= voters.len() / 2 {
                return Err(format!("only {answering} of {} voters would respond", voters.len()));
            }
        }
        match entry.promote.iter().find(|id| !self.is_caught_up(**id) || self.is_silent(**id, now, env)) {
            Some(id) => Err(format!("peer p{id} has not caught up, or is unresponsive")),
            None => Ok(()),
        }
    }

    /// Appends the entry of a change. Returns false if raft refuses it.
    fn append_change(&mut self, change: &Change) -> bool {
        let (context, data) = change::encode(change);
        let mut entry = Entry { context, data, ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let (last, pending) = (self.raw.raft.raft_log.last_index(), self.raw.raft.pending_conf_index);
        if !self.append(entry) {
            // Raft notes the change before it finds the log full. Without further writes it would wait for that entry for ever.
            self.raw.raft.pending_conf_index = pending;
            return false;
        }
        // If raft refuses a change, it silently replaces it with an empty entry.
        self.raw.raft.pending_conf_index == last + 1
    }

    /// Leaves a joint configuration as soon as nothing prevents it, also if this leader was elected in it. A leader that has no vote, or
    /// will have none, hands over instead.
    pub(super) fn leave_joint(&mut self, env: &Env) {
        if !self.is_leader() || !self.settled() {
            return;
        }
        if !self.raw.raft.promotable() && self.transfer.is_none() {
            let region = self.handle.region();
            return self.hand_over(&region, env);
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
            || self.is_engaged()
        {
            return;
        }
        if !region.peers.iter().any(|peer| peer.id == self.peer_id() && votes_new(peer)) {
            return self.hand_over(&region, env);
        }
        if !self.append_change(&change::leave(&region)) {
            tracing::debug!(region = %region.region_id(), "cannot leave the joint configuration yet");
        }
    }

    /// The apply thread has accepted these changes. raft uses them from now on.
    pub(super) fn take_over(&mut self, changes: &[Change], now: MonotonicTime, env: &Env) {
        for change in changes {
            if let Err(error) = self.raw.apply_conf_change(&change::conf_change(change)) {
                fatal(format_args!("r{}: raft refuses {change:?}, which is applied: {error}", self.region_id()));
            }
        }
        let Some(last) = changes.last() else { return };
        self.members.change(&self.handle.region().peers, last.conf_ver + 1);
        if self.reign().is_none() {
            return;
        }
        self.raw.store().snapshots.borrow_mut().cancel_unless(|to| self.matched(to).is_some());
        let electorate = self.electorate(env);
        if let Some(reign) = &mut self.reign {
            reign.meet(self.members.peers.iter().map(|peer| peer.id), now);
            reign.greets = true;
            if reign.lease.term != 0 {
                (reign.lease.others, reign.lease.own) = electorate;
                self.publish_lease();
            }
        }
        self.report_catching_up(now, env);
    }

    /// Whether a change of peers is under way, which prevents a handover.
    pub(super) fn is_changing(&self) -> bool {
        self.members.is_joint() || self.raw.raft.has_pending_conf()
    }
}
