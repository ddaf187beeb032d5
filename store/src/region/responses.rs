//! The responses of a region peer, including its refusals.

use braid_proto::error::EtcdStatus;
use braid_proto::id::Term;
use braid_proto::pb::{NotLeader, Refusal, RegionEpoch, RegionResponse, refusal as refused, region_response};
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::epoch;
use braid_store_core::pipeline::{busy, not_found, timed_out};
use braid_world::sabotage;
use tokio::sync::oneshot;

use super::{RegionPeer, ResponseSender};

pub fn refusal(refusal: Refusal) -> RegionResponse {
    RegionResponse { result: Some(region_response::Result::Refusal(refusal)), phases: None }
}

pub fn etcd_error(error: EtcdStatus) -> RegionResponse {
    RegionResponse { result: Some(region_response::Result::Error(error.into())), phases: None }
}

impl RegionPeer {
    /// Gets the upper bound for a read that has arrived.
    ///
    /// # Errors
    /// The response to the read, if there is no bound.
    pub async fn bound(&self) -> Result<ReadBound, RegionResponse> {
        let _wait = trace::wait(RequestPhase::Number);
        let bound = read_revision::request(&self.context().sequencer).await;
        bound.map_err(|error| refusal(timed_out(&error.to_string())))
    }

    /// The response to a request that was routed by `epoch`, if this peer still leads `term`. What the response is based on was read before
    /// (rule Q2: confirm the term last).
    pub async fn response_if_leader(
        &self,
        term: Term,
        epoch: RegionEpoch,
        answer: region_response::Result,
    ) -> RegionResponse {
        self.response_once_confirmed(term, epoch, Some(0), answer).await
    }

    /// The same for a response that depends only on the writes up to `revision`, which the sequencer has assigned. An earlier confirmation
    /// may do. `was_applied`: all these writes were applied here before the data was read, so that none is needed.
    pub async fn response_at(
        &self,
        term: Term,
        epoch: RegionEpoch,
        (revision, was_applied): (i64, bool),
        answer: region_response::Result,
    ) -> RegionResponse {
        let is_known = was_applied || self.confirmed_revision(term) >= revision;
        self.response_once_confirmed(term, epoch, (!is_known).then_some(revision), answer).await
    }

    /// `unconfirmed`: the revision to confirm, if a confirmation is needed.
    async fn response_once_confirmed(
        &self,
        term: Term,
        epoch: RegionEpoch,
        unconfirmed: Option<i64>,
        answer: region_response::Result,
    ) -> RegionResponse {
        sabotage!(Q2, let unconfirmed = None);
        let mut response = RegionResponse { result: Some(answer), phases: None };
        if let Some(revision) = unconfirmed.filter(|_| !self.handle.leads_alone(term)) {
            let _wait = trace::wait(RequestPhase::Replicas);
            let (sender, confirmed) = oneshot::channel();
            self.confirm_up_to(term, revision, move |leads| _ = sender.send(leads));
            match confirmed.await {
                Ok(true) => {}
                Ok(false) => response = self.reject_not_leader(),
                Err(_) => response = refusal(timed_out("leadership could not be confirmed")),
            }
        }
        // A leader that applies a split late still leads. It has applied the split by now, and what it read before may be older than what
        // others have written since (rule S2).
        let is_whole = epoch::serves(&self.handle.region(), epoch);
        sabotage!(Q6, return response);
        sabotage!(S2, return response);
        if is_whole { response } else { refusal(self.epoch_mismatch()) }
    }

    /// Sends the response once this peer is confirmed in `term`.
    pub(super) fn reply_if_leader(&self, to: ResponseSender, term: Term, response: RegionResponse) {
        if self.handle.leads_alone(term) {
            _ = to.send(response);
            return;
        }
        let me = self.weak();
        self.confirm_up_to(term, 0, move |leads| {
            let response = match (leads, me.upgrade()) {
                (true, _) => response,
                (false, Some(region)) => region.reject_not_leader(),
                (false, None) => refusal(timed_out("the region's peer was removed")),
            };
            _ = to.send(response);
        });
    }

    /// The refusal of a request that was routed by `epoch`, if this peer serves nothing at all.
    pub fn unserved(&self, epoch: RegionEpoch) -> Option<Refusal> {
        match self.is_destroyed() {
            true => Some(self.destroyed_refusal()),
            false => self.is_frozen().then(|| self.not_served(epoch)),
        }
    }

    /// The refusal of a peer that is destroyed. It says where the keys are if the region was merged into another one.
    pub fn destroyed_refusal(&self) -> Refusal {
        match self.peers.upgrade() {
            // A raft snapshot has replaced this peer with another one.
            Some(peers) if peers.contains_key(&self.id()) => busy("this replica's data has just been replaced"),
            Some(peers) => self.context.merged_regions.refusal(&peers, self.id()),
            None => not_found(),
        }
    }

    pub fn reject_not_leader(&self) -> RegionResponse {
        if self.is_destroyed() {
            return refusal(self.destroyed_refusal());
        }
        if self.is_frozen() {
            return refusal(self.not_leader());
        }
        // After a transfer, the pipeline knows the successor before raft does.
        let leader = self.handle.leader().or_else(|| self.pipeline.lock().leader().copied());
        refusal(Refusal { reason: Some(refused::Reason::NotLeader(NotLeader { leader })) })
    }

    /// See [`braid_store_core::pipeline::Pipeline::not_leader`].
    pub fn not_leader(&self) -> Refusal {
        self.pipeline.lock().not_leader()
    }

    /// See [`braid_store_core::pipeline::Pipeline::not_served`].
    pub fn not_served(&self, epoch: RegionEpoch) -> Refusal {
        self.pipeline.lock().not_served(epoch)
    }

    /// See [`braid_store_core::pipeline::Pipeline::epoch_mismatch`].
    pub fn epoch_mismatch(&self) -> Refusal {
        self.pipeline.lock().epoch_mismatch()
    }
}
