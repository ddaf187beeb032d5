//! `braid admin region merge`, `add-peer`, `remove-peer`, `move-peer`: start an operator and optionally follow it.

use anyhow::{Context as _, Result};
use braid_control::pb::RegionPlanRequest;
use braid_control::pb::region_plan_request::Plan;

use crate::args::WaitArgs;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::operator::follow;
use crate::operator::view::{OperatorOutcomeView, OperatorView};
use crate::output::print;

/// Starts `plan`. `what` describes it.
pub async fn run(
    connection: &mut AdminSession,
    output: OutputFormat,
    plan: Plan,
    what: &str,
    wait: WaitArgs,
) -> Result<()> {
    let answer = connection.execute(RegionPlanRequest { plan: Some(plan) }, what).await?;
    let operator = OperatorView::from(answer.operator.context("the response has no operator")?);
    if !wait.wait {
        return print(output, &OperatorOutcomeView { operator });
    }
    let ended = follow::run(connection, output, operator, &plan, wait.timeout).await?;
    print(output, &OperatorOutcomeView { operator: ended.clone() })?;
    ended.verdict()
}
