//! Asks placement what an order would do, and has the administrator accept its risks.

use anyhow::{Result, bail};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DryRunRequest, DryRunResponse};
use braid_planner::risks::ERROR;
use braid_proto::frozen_text::TOO_EARLY;
use tokio::time::{Instant, sleep};

use crate::confirm::{confirm, confirm_or_warn};
use crate::connection::{AdminSession, CHANGE_TIMEOUT, EARLY};

/// Placement's verdict on `order`.
pub async fn ask(connection: &mut AdminSession, order: Order) -> Result<DryRunResponse> {
    connection.query(DryRunRequest { order: Some(order) }).await
}

/// The verdict on an order that placement would accept. Otherwise fails as the order would, with "cannot `what`" and the reason.
pub async fn accepted(connection: &mut AdminSession, order: Order, what: &str) -> Result<DryRunResponse> {
    let (deadline, mut backoff) = (Instant::now() + CHANGE_TIMEOUT, EARLY);
    loop {
        let verdict = ask(connection, order.clone()).await?;
        match verdict.failed.as_str() {
            "" => return Ok(verdict),
            why if why.contains(TOO_EARLY) && Instant::now() < deadline => sleep(backoff.advance()).await,
            why => bail!("cannot {what}: {why}"),
        }
    }
}

/// Returns if there is no risk, or if the administrator accepts the risks. Without a terminal, warnings are only printed.
pub fn confirm_risks(what: &str, verdict: &DryRunResponse) -> Result<()> {
    if verdict.risks.is_empty() {
        return Ok(());
    }
    let sentences = verdict.risks.iter().map(|risk| risk.text.as_str());
    let text = Vec::from_iter(std::iter::once(verdict.effect.as_str()).chain(sentences)).join(" ");
    let confirmed = if verdict.risks.iter().any(|risk| risk.severity == ERROR) { confirm } else { confirm_or_warn };
    confirmed(false, what, text.trim_start())
}
