//! The steps of a merge, as requested from a leader (see [`crate::admin::merge`]). The worker has already checked what they require of
//! other peers on this host (`merge_source`).

use braid_proto::id::RegionId;

use super::RaftPeer;
use super::conf_change::proposal_callback;
use super::proposals::WaitingProposal;
use crate::ProposalOutcome;
use crate::admin::conf_change::{AdminCallback, ChangeRejected};
use crate::admin::merge::{bumped, frozen, merged, thawed};
use crate::mailbox::MergeCommand;
use crate::meta::{AdminEntry, Bump, Freeze, Merge, Thaw};

impl RaftPeer {
    pub(super) fn propose_merge_step(&mut self, term: u64, reshape: &MergeCommand, done: AdminCallback) {
        let entry = match self.check_merge_step(term, reshape) {
            Ok(entry) => entry,
            Err(refused) => {
                tracing::info!(region = %RegionId(self.region_id()), %refused, "rejected a merge step");
                return done(Err(refused));
            }
        };
        let answer = proposal_callback(done);
        if matches!(entry, AdminEntry::Bump(_)) {
            // Nobody serves the source's keys until the merge is cancelled, and the target has not drained. Its writes may take all room in
            // the log for as long as they last, so the entry waits for its turn among them.
            let (context, data) = entry.encode();
            if let Err(proposal) = self.append_in_order(WaitingProposal { context, data, done: answer }) {
                (proposal.done)(ProposalOutcome::Dropped);
            }
            return;
        }
        if !self.append_admin(&entry) {
            return answer(ProposalOutcome::Dropped);
        }
        self.track_last_proposal(answer);
        if matches!(entry, AdminEntry::Freeze(_)) {
            self.begin_range_change(true);
        }
    }

    /// The entry for a step, or why it is not proposed.
    fn check_merge_step(&self, term: u64, reshape: &MergeCommand) -> Result<AdminEntry, ChangeRejected> {
        if !self.leads(term) {
            return Err(ChangeRejected::NotLeader);
        }
        let not_now = |why: String| ChangeRejected::NotNow(why);
        if !self.has_applied_own_term() {
            return Err(not_now("the first entry of the term is not applied yet".to_owned()));
        }
        let (region, state) = (self.handle.region(), self.handle.frozen());
        let epoch = region.region_epoch();
        let changes = self.raw.raft.has_pending_conf() || region.is_joint();
        let busy = self.has_blocking_proposals() || self.transfer.is_some() || changes;
        let begins = matches!(reshape, MergeCommand::Freeze(_) | MergeCommand::Merge(_));
        if begins && busy {
            return Err(not_now(
                "a split, configuration change or leader transfer is in progress, or proposals are pending".to_owned(),
            ));
        }
        match reshape {
            MergeCommand::Freeze(target) => {
                let (conf_ver, version) = (epoch.conf_ver, epoch.version);
                let entry = Freeze { conf_ver, version, target: Some(target.clone()) };
                frozen(&region, state, &entry).map_err(ChangeRejected::Invalid)?;
                Ok(AdminEntry::Freeze(entry))
            }
            MergeCommand::Thaw(proof) => {
                let entry = Thaw { proof: proof.clone() };
                thawed(&region, state, &entry).map_err(not_now)?;
                Ok(AdminEntry::Thaw(entry))
            }
            MergeCommand::Merge(source) => {
                let entry = Merge { epoch: Some(epoch), source: Some(source.clone()) };
                merged(&region, state, &entry).map_err(ChangeRejected::Invalid)?;
                Ok(AdminEntry::Merge(entry))
            }
            MergeCommand::Bump(at) if *at != epoch => Err(ChangeRejected::Epoch),
            MergeCommand::Bump(at) => {
                let entry = Bump { epoch: Some(*at) };
                bumped(&region, state, &entry).map_err(not_now)?;
                Ok(AdminEntry::Bump(entry))
            }
        }
    }
}
