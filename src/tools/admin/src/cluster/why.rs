//! `braid admin why`: why nothing is moving.

use anyhow::Result;
use braid_control::pb::{BalanceRequest, BalanceResponse, StoreListRequest};
use serde::Serialize;

use crate::connection::AdminSession;
use crate::operator::list::{self, OperatorList};
use crate::output::CommandOutput;
use crate::scheduler::{self, list::SchedulerList};
use crate::store::view::{DrainView, StoreStateView};
use crate::table::{TextTable, count};

/// Everything that explains why nothing is moving.
#[derive(Serialize)]
pub struct WhyReport {
    /// Nothing is in progress, and no scheduler wants to do anything.
    balanced: bool,
    /// What the remaining work is waiting for, including running operators.
    waits_for: Vec<String>,
    /// What is not as it should be, but cannot be fixed at the moment.
    stays: Vec<String>,
    drains: Vec<DrainingStoreView>,
    #[serde(flatten)]
    schedulers: SchedulerList,
    #[serde(flatten)]
    operators: OperatorList,
}

/// A store that is being drained.
#[derive(Serialize)]
struct DrainingStoreView {
    store: u64,
    #[serde(skip)]
    title: String,
    #[serde(flatten)]
    drain: DrainView,
}

pub async fn run(connection: &mut AdminSession) -> Result<WhyReport> {
    let balance = connection.query(BalanceRequest {}).await?;
    let stores = connection.query(StoreListRequest {}).await?.stores.into_iter().map(StoreStateView::from);
    let drains = stores
        .filter_map(|store| Some(DrainingStoreView { store: store.id, title: store.title(), drain: store.drain? }))
        .collect();
    let (schedulers, _) = scheduler::shown(connection).await?;
    let operators = list::run(connection, false, None).await?;
    let BalanceResponse { balanced, waits_for, stays, .. } = balance;
    Ok(WhyReport { balanced, waits_for, stays, drains, schedulers, operators })
}

impl CommandOutput for WhyReport {
    fn text(&self) -> String {
        let mut table = TextTable::details();
        let under_way = self.operators.operators.len();
        table.add_field(
            "state",
            match (self.balanced, under_way) {
                (true, _) => "balanced: nothing to move".to_owned(),
                (false, 0) => "not balanced, and nothing is in progress".to_owned(),
                (false, _) => format!("not balanced, {} in progress", count(under_way as u64, "operator")),
            },
        );
        table.add_field_lines("waiting for", self.waits_for.iter().cloned(), "nothing");
        if !self.stays.is_empty() {
            table.add_field_lines("left as it is", self.stays.iter().cloned(), "nothing");
        }
        for DrainingStoreView { title, drain, .. } in &self.drains {
            table.add_field(&format!("drain of {title}"), drain.shown());
        }
        let operators = if under_way == 0 { String::new() } else { format!("\n{}", self.operators.text()) };
        format!("{table}\n{}{operators}", self.schedulers.text())
    }
}
