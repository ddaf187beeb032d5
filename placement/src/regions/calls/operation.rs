//! Something that an administrator requests for a region and waits for: operators are started and followed until it is done.
//!
//! 1. The request derives the next step from the current state.
//! 2. A plan becomes an operator as soon as there is no other one on its region.
//! 3. If the operator fails because the region has changed meanwhile, the request derives the next step again. Any other failure is
//!    returned to the administrator.
//! 4. If the time is over, the operator is cancelled.

use std::time::Duration;

use braid_planner::{EndedOperator, OperatorId, OperatorOutcome, OperatorPlan};
use braid_proto::id::Term;
use tokio::time::Instant;

use super::{AdminFailure, not_committed, start};
use crate::context::{LeaderCache, PlacementContext};
use crate::regions::dispatch::id_pool;

/// The state is checked at least this often.
const PAUSE: Duration = Duration::from_millis(250);

pub trait AdminOperation {
    /// The result.
    type Done;
    /// How long the administrator waits.
    const TIMEOUT: Duration;
    /// Whether the operator is also cancelled if the caller stops waiting earlier.
    const ENDS_WITH_CALLER: bool = false;

    /// The next step. `last`: the last operator that was started for this request, and how it ended.
    ///
    /// # Errors
    /// The request cannot be fulfilled. The text says what to do.
    fn next(
        &self,
        leader_cache: &LeaderCache,
        last: Option<&EndedOperator>,
    ) -> Result<AdminOperationStep<Self::Done>, AdminFailure>;

    /// The error if it was not done in time. `waits_for`: what was missing.
    fn timeout_error(&self, waits_for: &str) -> AdminFailure;
}

/// The next step towards a request.
pub enum AdminOperationStep<T> {
    Done(T),
    Begin(OperatorPlan),
    /// Nothing can be started yet, for this reason.
    Wait(String),
}

/// Waits until a request is fulfilled.
///
/// # Errors
/// It was not fulfilled. The text says what to do.
pub async fn run_to_completion<W: AdminOperation>(
    context: &PlacementContext,
    term: Term,
    operation: &W,
) -> Result<W::Done, AdminFailure> {
    let deadline = Instant::now() + W::TIMEOUT;
    let mut begun = BegunOperator { context, term, id: None, is_cancelled: W::ENDS_WITH_CALLER };
    loop {
        let next_report = context.report_arrived.notified();
        let next = check(&context.leader_cache(term), begun.id, operation)?;
        let waits_for = match next {
            AdminOperationStep::Done(done) => return Ok(done),
            AdminOperationStep::Wait(why) => why,
            AdminOperationStep::Begin(plan) => match begin(context, term, plan).await? {
                Ok(operator) => {
                    begun.id = Some(operator);
                    continue;
                }
                Err(why) => why,
            },
        };
        if !context.leads(term) {
            return Err("the placement leader has changed; check the current state, and try again".to_owned());
        }
        if Instant::now() + PAUSE >= deadline {
            begun.is_cancelled = true;
            return Err(operation.timeout_error(&waits_for));
        }
        _ = tokio::time::timeout(PAUSE, next_report).await;
    }
}

fn check<W: AdminOperation>(
    leader_cache: &LeaderCache,
    begun: Option<OperatorId>,
    operation: &W,
) -> Result<AdminOperationStep<W::Done>, AdminFailure> {
    let operators = leader_cache.dispatch.planner().operators();
    let Some(id) = begun else { return operation.next(leader_cache, None) };
    if let Some(operator) = operators.under_way(id) {
        return Ok(AdminOperationStep::Wait(operator.waits_for().to_owned()));
    }
    let Some(ended) = operators.ended(id) else {
        return Err(format!("the outcome of {id} is no longer known; check the current state, and try again"));
    };
    let plan = &ended.operator.plan;
    let is_same =
        leader_cache.map().region(plan.region).is_some_and(|known| known.reported.region.epoch == Some(plan.epoch));
    match &ended.outcome {
        OperatorOutcome::Failed(why) if is_same => Err(why.clone()),
        OperatorOutcome::Cancelled(_) | OperatorOutcome::Replaced(_) => Err(ended.outcome.to_string()),
        OperatorOutcome::Done | OperatorOutcome::Failed(_) => operation.next(leader_cache, Some(ended)),
    }
}

/// Starts an operator for a plan, or returns why that has to wait.
async fn begin(
    context: &PlacementContext,
    term: Term,
    plan: OperatorPlan,
) -> Result<Result<OperatorId, String>, AdminFailure> {
    id_pool::refill(context, term).await.map_err(not_committed)?;
    context.resync(term);
    Ok(start(context, &mut context.leader_cache(term), plan))
}

/// The last operator that was started for a request.
struct BegunOperator<'a> {
    context: &'a PlacementContext,
    term: Term,
    id: Option<OperatorId>,
    /// Whether it is cancelled if it is still in progress when the request ends.
    is_cancelled: bool,
}

impl Drop for BegunOperator<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id.filter(|_| self.is_cancelled && self.context.leads(self.term)) else { return };
        let dispatch = &mut self.context.leader_cache(self.term).dispatch;
        if let Some(region) = dispatch.planner().operators().under_way(id).map(|operator| operator.plan.region) {
            dispatch.cancel(region, "the admin request timed out");
        }
    }
}
