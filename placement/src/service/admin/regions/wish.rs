//! Something that an administrator requests for a region and waits for: operators are started and followed until it is done.
//!
//! 1. The request derives the next step from the current state.
//! 2. A plan becomes an operator as soon as there is no other one on its region.
//! 3. If the operator fails because the region has changed meanwhile, the request derives the next step again. Any other failure is
//!    returned to the administrator.
//! 4. If the time is over, the operator is cancelled.

use std::time::Duration;

use braid_planner::{Ended, OperatorId, OperatorOutcome, Plan};
use braid_proto::id::Term;
use tokio::time::Instant;

use super::{Failed, not_committed, start};
use crate::dispatch::spare_ids;
use crate::leader::{Memory, Shared};

/// The state is checked at least this often.
const PAUSE: Duration = Duration::from_millis(250);

pub trait Wish {
    /// The result.
    type Done;
    /// How long the administrator waits.
    const TIMEOUT: Duration;

    /// The next step. `last`: the last operator that was started for this request, and how it ended.
    ///
    /// # Errors
    /// The request cannot be fulfilled. The text says what to do.
    fn next(&self, memory: &Memory, last: Option<&Ended>) -> Result<Next<Self::Done>, Failed>;

    /// The error if it was not done in time. `waits_for`: what was missing.
    fn late(&self, waits_for: &str) -> Failed;
}

/// The next step towards a request.
pub enum Next<T> {
    Done(T),
    Begin(Plan),
    /// Nothing can be started yet, for this reason.
    Wait(String),
}

/// Waits until a request is fulfilled.
///
/// # Errors
/// It was not fulfilled. The text says what to do.
pub async fn fulfil<W: Wish>(shared: &Shared, term: Term, wish: &W) -> Result<W::Done, Failed> {
    let deadline = Instant::now() + W::TIMEOUT;
    let mut begun = None;
    loop {
        let news = shared.news.notified();
        let next = check(&shared.memory(term), begun, wish)?;
        let waits_for = match next {
            Next::Done(done) => return Ok(done),
            Next::Wait(why) => why,
            Next::Begin(plan) => match begin(shared, term, plan).await? {
                Ok(operator) => {
                    begun = Some(operator);
                    continue;
                }
                Err(why) => why,
            },
        };
        if !shared.leads(term) {
            return Err("the placement leader has changed; check the current state, and try again".to_owned());
        }
        if Instant::now() + PAUSE >= deadline {
            give_up(&mut shared.memory(term), begun);
            return Err(wish.late(&waits_for));
        }
        _ = tokio::time::timeout(PAUSE, news).await;
    }
}

fn check<W: Wish>(memory: &Memory, begun: Option<OperatorId>, wish: &W) -> Result<Next<W::Done>, Failed> {
    let operators = memory.dispatch.planner().operators();
    let Some(id) = begun else { return wish.next(memory, None) };
    if let Some(operator) = operators.under_way(id) {
        return Ok(Next::Wait(operator.waits_for().to_owned()));
    }
    let Some(ended) = operators.ended(id) else {
        return Err(format!("the outcome of {id} is no longer known; check the current state, and try again"));
    };
    let plan = &ended.operator.plan;
    let is_same = memory.map().region(plan.region).is_some_and(|known| known.news.region.epoch == Some(plan.epoch));
    match &ended.outcome {
        OperatorOutcome::Failed(why) if is_same => Err(why.clone()),
        OperatorOutcome::Cancelled(_) | OperatorOutcome::Replaced(_) => Err(ended.outcome.to_string()),
        OperatorOutcome::Done | OperatorOutcome::Failed(_) => wish.next(memory, Some(ended)),
    }
}

/// Starts an operator for a plan, or returns why that has to wait.
async fn begin(shared: &Shared, term: Term, plan: Plan) -> Result<Result<OperatorId, String>, Failed> {
    spare_ids::refill(shared, term).await.map_err(not_committed)?;
    shared.resync(term);
    Ok(start(shared, &mut shared.memory(term), plan))
}

fn give_up(memory: &mut Memory, begun: Option<OperatorId>) {
    let under_way = begun.and_then(|id| memory.dispatch.planner().operators().under_way(id));
    if let Some(region) = under_way.map(|operator| operator.plan.region) {
        memory.dispatch.cancel(region, "the admin request timed out");
    }
}
