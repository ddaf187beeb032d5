//! Splits that an administrator waits for: at a key, or where the region's leader finds one. The response contains both halves.
//!
//! If the response to an order is lost, the split may have been done. The id of the right half shows that, because the operator has chosen
//! it.

use std::time::Duration;

use braid_control::pb::AdminSplitRequest;
use braid_planner::{EndedOperator, OperatorOutcome, OperatorPlan, OperatorStep, SplitAt};
use braid_proto::id::{RegionId, Term};
use braid_proto::key::TAG_USER;
use braid_proto::length_limits::check_split_key;
use braid_proto::pb::Region;
use braid_proto::pb::split_region_request::By as SplitBy;
use bytes::Bytes;

use super::operation::{AdminOperation, AdminOperationStep, run_to_completion};
use super::{AdminFailure, check_quorum, region};
use crate::context::{LeaderCache, PlacementContext};
use crate::regions::dispatch::handover_notes;

/// The left and the right region.
type SplitHalves = (Region, Region);

/// Splits the region in `request`, or the region with its key.
///
/// # Errors
/// The region cannot be split there, or was not split in time. The text says what to do.
pub async fn split(
    context: &PlacementContext,
    term: Term,
    request: AdminSplitRequest,
) -> Result<SplitHalves, AdminFailure> {
    if request.key.is_empty() && request.region_id != 0 {
        let at = match request.by() {
            SplitBy::Size => SplitAt::Size,
            SplitBy::Load => SplitAt::Load,
        };
        return run_to_completion(context, term, &SplitInHalf { region: RegionId(request.region_id), at }).await;
    }
    if request.key.first() != Some(&TAG_USER) || request.key.len() < 2 {
        return Err("a region can only be split at a user key; specify one with --key".to_owned());
    }
    check_split_key(&request.key[1..])?;
    let region = Some(RegionId(request.region_id)).filter(|id| id.is_valid());
    let halves = run_to_completion(context, term, &SplitAtKey { key: request.key, region }).await?;
    handover_notes::save(context, term).await.map_err(|error| {
        format!("the region was split, but that was not persisted as a pre-split, so an empty half may be merged again: {error}")
    })?;
    Ok(halves)
}

/// Splits the region that contains this key, so that a new one starts there.
struct SplitAtKey {
    key: Bytes,
    /// The region in which the administrator expects the key.
    region: Option<RegionId>,
}

impl AdminOperation for SplitAtKey {
    type Done = SplitHalves;
    const TIMEOUT: Duration = Duration::from_secs(15);

    fn next(
        &self,
        leader_cache: &LeaderCache,
        last: Option<&EndedOperator>,
    ) -> Result<AdminOperationStep<SplitHalves>, AdminFailure> {
        let (map, key) = (leader_cache.map(), &self.key);
        let unknown = || AdminOperationStep::Wait("no leader of that key's region is known".to_owned());
        let Some(known) = map.at(key) else { return Ok(unknown()) };
        if known.reported.region.start != *key {
            if let Some(expected) = self.region.filter(|expected| *expected != known.id()) {
                return Err(format!("that key is not in {expected}, but in {}", known.id()));
            }
            check_quorum(leader_cache, known)?;
            let plan = |known| AdminOperationStep::Begin(OperatorPlan::split(known, SplitAt::Key(key.clone())));
            return Ok(map.region(known.id()).map_or_else(unknown, plan));
        }
        if last.and_then(child) != Some(known.id()) {
            return Err(format!("{} already starts at that key; there is nothing to split", known.id()));
        }
        let halves = map.previous(known).map(|left| (left.reported.region.clone(), known.reported.region.clone()));
        Ok(halves.map_or_else(unheard, AdminOperationStep::Done))
    }

    fn timeout_error(&self, waits_for: &str) -> AdminFailure {
        format!("the region was not split within {} s ({waits_for}); try again", Self::TIMEOUT.as_secs())
    }
}

/// Splits a region by size or load.
struct SplitInHalf {
    region: RegionId,
    at: SplitAt,
}

impl AdminOperation for SplitInHalf {
    type Done = SplitHalves;
    const TIMEOUT: Duration = Duration::from_secs(30);

    fn next(
        &self,
        leader_cache: &LeaderCache,
        last: Option<&EndedOperator>,
    ) -> Result<AdminOperationStep<SplitHalves>, AdminFailure> {
        let Some(last) = last else {
            let region = region(leader_cache, self.region)?;
            check_quorum(leader_cache, region)?;
            return Ok(AdminOperationStep::Begin(OperatorPlan::split(region, self.at.clone())));
        };
        if let OperatorOutcome::Failed(why) = &last.outcome {
            return Err(why.clone());
        }
        let known = |id: RegionId| leader_cache.map().get(id).map(|known| known.reported.region.clone());
        let halves = known(self.region).zip(child(last).and_then(known));
        Ok(halves.map_or_else(unheard, AdminOperationStep::Done))
    }

    fn timeout_error(&self, waits_for: &str) -> AdminFailure {
        format!("{} was not split within {} s ({waits_for}); try again", self.region, Self::TIMEOUT.as_secs())
    }
}

/// One half may be reported before the other.
fn unheard() -> AdminOperationStep<SplitHalves> {
    AdminOperationStep::Wait("one half has not been reported yet".to_owned())
}

/// The right half that an operator has created, or should have.
fn child(ended: &EndedOperator) -> Option<RegionId> {
    ended.operator.plan.steps.iter().find_map(|step| match step {
        OperatorStep::Split { child, .. } => Some(*child),
        _ => None,
    })
}
