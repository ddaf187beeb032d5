//! The steps of a merge, as requested from a leader (see [`crate::merge`]). The worker has already checked what they require of other peers
//! on this host (`absorb`).

use braid_proto::id::RegionId;

use super::Peer;
use super::change::answer_to;
use crate::Outcome;
use crate::change::{ChangeRefused, Changed};
use crate::mail::Reshape;
use crate::merge::{bumped, frozen, merged, thawed};
use crate::meta::{Admin, Bump, Freeze, Merge, Thaw};
use crate::support::MonotonicTime;

impl Peer {
    pub(super) fn propose_reshape(&mut self, term: u64, reshape: &Reshape, done: Changed, now: MonotonicTime) {
        let entry = match self.judge_reshape(term, reshape) {
            Ok(entry) => entry,
            Err(refused) => {
                tracing::info!(region = %RegionId(self.region_id()), %refused, "rejected a merge step");
                return done(Err(refused));
            }
        };
        let answer = answer_to(done);
        if !self.append_admin(&entry) {
            return answer(Outcome::Dropped);
        }
        self.answer_last(answer);
        if matches!(entry, Admin::Freeze(_)) {
            // The lease ends with the freeze.
            self.begin_reshaping(true, |lease_ends| lease_ends.min(now));
        }
    }

    /// The entry for a step, or why it is not proposed.
    fn judge_reshape(&self, term: u64, reshape: &Reshape) -> Result<Admin, ChangeRefused> {
        if !self.leads(term) {
            return Err(ChangeRefused::NotLeader);
        }
        let not_now = |why: String| ChangeRefused::NotNow(why);
        if !self.settled() {
            return Err(not_now("the first entry of the term is not applied yet".to_owned()));
        }
        let (region, state) = (self.handle.region(), self.handle.frozen());
        let epoch = region.region_epoch();
        let changes = self.raw.raft.has_pending_conf() || region.is_joint();
        let busy = self.is_engaged() || self.transfer.is_some() || changes;
        let begins = matches!(reshape, Reshape::Freeze(_) | Reshape::Merge(_));
        if begins && busy {
            return Err(not_now(
                "a split, configuration change or leader transfer is in progress, or proposals are pending".to_owned(),
            ));
        }
        match reshape {
            Reshape::Freeze(target) => {
                let (conf_ver, version) = (epoch.conf_ver, epoch.version);
                let entry = Freeze { conf_ver, version, target: Some(target.clone()) };
                frozen(&region, state, &entry).map_err(ChangeRefused::Invalid)?;
                Ok(Admin::Freeze(entry))
            }
            Reshape::Thaw(proof) => {
                let entry = Thaw { proof: proof.clone() };
                thawed(&region, state, &entry).map_err(not_now)?;
                Ok(Admin::Thaw(entry))
            }
            Reshape::Merge(source) => {
                let entry = Merge { epoch: Some(epoch), source: Some(source.clone()) };
                merged(&region, state, &entry).map_err(ChangeRefused::Invalid)?;
                Ok(Admin::Merge(entry))
            }
            Reshape::Bump(at) if *at != epoch => Err(ChangeRefused::Epoch),
            Reshape::Bump(at) => {
                let entry = Bump { epoch: Some(*at) };
                bumped(&region, state, &entry).map_err(not_now)?;
                Ok(Admin::Bump(entry))
            }
        }
    }
}
