//! `braid admin region merge`, `add-peer`, `remove-peer`, `move-peer`: start an operator and optionally follow it.

use anyhow::{Context as _, Result};
use braid_proto::pb::RegionPlanRequest;
use braid_proto::pb::region_plan_request::Plan;

use crate::answer::print;
use crate::args::Wait;
use crate::args::types::Output;
use crate::connection::Connection;
use crate::operator::follow;
use crate::operator::view::{OperatorOutcome, OperatorView};

/// Starts `plan`. `what` describes it.
pub async fn run(connection: &mut Connection, output: Output, plan: Plan, what: &str, wait: Wait) -> Result<()> {
    let answer = connection.order(RegionPlanRequest { plan: Some(plan) }, what).await?;
    let operator = OperatorView::from(answer.operator.context("the response has no operator")?);
    if !wait.wait {
        return print(output, &OperatorOutcome { operator });
    }
    let ended = follow::run(connection, output, operator, &plan, wait.timeout).await?;
    print(output, &OperatorOutcome { operator: ended.clone() })?;
    ended.verdict()
}
