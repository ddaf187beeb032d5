//! Transfers of a region's leadership that an administrator requests and waits for.

use std::time::Duration;

use braid_planner::schedulers::leader_zones::LeaderExclusion;
use braid_planner::{
    EndedOperator, OperatorOutcome, OperatorPlan, Planner, RegionMap, RegionView, SchedulerKind, StoreView,
    select_store,
};
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::Region;

use super::operation::{AdminOperation, AdminOperationStep, run_to_completion};
use super::{AdminFailure, check_quorum};
use crate::context::{LeaderCache, PlacementContext};
use crate::regions::dispatch::handover_notes;

/// Makes the peer of `region` on store `to` its leader.
///
/// # Errors
/// That is not possible, or was not done in time. The text says what to do.
pub async fn transfer_leader(
    context: &PlacementContext,
    term: Term,
    region: RegionId,
    to: StoreId,
) -> Result<(), AdminFailure> {
    if context.store(to).is_none() {
        return Err(format!("there is no store {to}; `braid admin store list` shows the stores"));
    }
    context.resync(term);
    run_to_completion(context, term, &TransferLeaderOperation { region, to }).await?;
    // It may have led already, and then no operator has noted the choice.
    context.leader_cache(term).dispatch.choose_leader(region, to);
    handover_notes::save(context, term).await.map_err(|error| {
        format!("{to} leads {region}, but the choice was not persisted, so leadership may move again: {error}")
    })
}

struct TransferLeaderOperation {
    region: RegionId,
    to: StoreId,
}

impl AdminOperation for TransferLeaderOperation {
    type Done = ();
    const TIMEOUT: Duration = Duration::from_secs(15);
    const ENDS_WITH_CALLER: bool = true;

    fn next(
        &self,
        leader_cache: &LeaderCache,
        last: Option<&EndedOperator>,
    ) -> Result<AdminOperationStep<()>, AdminFailure> {
        if last.is_some_and(|last| last.outcome == OperatorOutcome::Done) {
            return Ok(AdminOperationStep::Done(()));
        }
        let (map, id) = (leader_cache.map(), self.region);
        let known = map.get(id);
        let known = known.ok_or_else(|| format!("no region {id}; `braid admin region list` shows the regions"))?;
        check_target(&known.reported.region, self.to)?;
        check_quorum(leader_cache, known)?;
        if let Some(next) = led_by(map, known, self.to) {
            return Ok(next);
        }
        if let Some(reason) = eviction_reason(leader_cache.dispatch.planner(), known, self.to) {
            return Err(format!("{} {reason}, so the leader would move back immediately", self.to));
        }
        let unknown = || AdminOperationStep::Wait(format!("no leader of {id} is known"));
        Ok(map
            .region(id)
            .map_or_else(unknown, |known| AdminOperationStep::Begin(OperatorPlan::transfer(known, self.to))))
    }

    fn timeout_error(&self, waits_for: &str) -> AdminFailure {
        format!("leadership was not transferred within {} s ({waits_for}); try again", Self::TIMEOUT.as_secs())
    }
}

/// The next step if `to` has last reported to lead the region; otherwise `None`. If it has been unresponsive since then, the others may
/// have another leader by now, or none.
fn led_by(map: &RegionMap, region: &RegionView, to: StoreId) -> Option<AdminOperationStep<()>> {
    let is_up = map.store(to).is_some_and(StoreView::is_up);
    (region.leader_store() == to).then(|| match is_up {
        true => AdminOperationStep::Done(()),
        false => AdminOperationStep::Wait(format!("{to} does not respond")),
    })
}

/// Why a scheduler would take the region's leader off `to` again. The text follows the store's name.
fn eviction_reason(planner: &Planner, region: &RegionView, to: StoreId) -> Option<&'static str> {
    let (store, leader) = (planner.map().store(to)?, planner.map().store(region.leader_store()));
    let faults = [
        (SchedulerKind::Drain, store.draining, "is being drained"),
        (SchedulerKind::Full, store.full, "is full"),
        (SchedulerKind::Slow, store.slow.is_some(), "is much slower than the other stores"),
    ];
    let fault = faults.into_iter().find(|(kind, applies, _)| *applies && !planner.is_paused(*kind));
    let fault = fault.filter(|_| select_store::next_leader(planner.map(), region, to).is_some());
    let exclusion = store.leader_exclusion.filter(|own| Some(*own) > leader.and_then(|leader| leader.leader_exclusion));
    exclusion.map(LeaderExclusion::text).or(fault.map(|(_, _, text)| text))
}

fn check_target(region: &Region, to: StoreId) -> Result<(), AdminFailure> {
    match region.peer_on(to) {
        Some(peer) if !peer.learner => Ok(()),
        Some(_) => Err(format!("the peer of {} on {to} is a learner and cannot lead", region.region_id())),
        None => {
            let voters = region.peers.iter().filter(|peer| !peer.learner);
            let stores: Vec<String> = voters.map(|peer| StoreId(peer.store_id).to_string()).collect();
            Err(format!("{to} holds no peer of {}: its peers are on {}", region.region_id(), stores.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_planner::{ReportedRegion, StoreAvailability};
    use braid_proto::id::PeerId;
    use braid_proto::pb::Peer;

    use super::*;

    #[test]
    fn a_silent_store_leads_nothing_whatever_it_has_reported() {
        let mut map = RegionMap::new(Vec::new());
        (1..=2).for_each(|store| map.put_store(StoreId(store), BTreeMap::new(), 1.0));
        let region = Region { id: 7, peers: vec![Peer::voter(11, 1), Peer::voter(12, 2)], ..Region::default() };
        map.on_leader_report(ReportedRegion { region, leader: PeerId(11), term: 5, ..ReportedRegion::default() }, 0);
        let next = |map: &RegionMap, to| led_by(map, map.region(RegionId(7)).expect("it was reported"), StoreId(to));
        assert!(matches!(next(&map, 1), Some(AdminOperationStep::Done(()))));
        assert!(next(&map, 2).is_none());
        map.store_mut(StoreId(1)).state = StoreAvailability::Disconnected { since_ms: 0 };
        assert!(matches!(next(&map, 1), Some(AdminOperationStep::Wait(_))));
    }
}
