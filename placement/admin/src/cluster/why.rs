//! `braid admin why`: why nothing is moving.

use anyhow::Result;
use braid_proto::pb::{BalanceRequest, BalanceResponse, StoreListRequest};
use serde::Serialize;

use crate::answer::Answer;
use crate::connection::Connection;
use crate::operator::list::{self, OperatorList};
use crate::scheduler::{self, list::SchedulerList};
use crate::store::view::{DrainView, StoreView};
use crate::table::{Table, count};

/// Everything that explains why nothing is moving.
#[derive(Serialize)]
pub struct Why {
    /// Nothing is in progress, and no scheduler wants to do anything.
    balanced: bool,
    /// What the remaining work is waiting for, including running operators.
    waits_for: Vec<String>,
    /// What is not as it should be, but cannot be fixed at the moment.
    stays: Vec<String>,
    drains: Vec<Drain>,
    #[serde(flatten)]
    schedulers: SchedulerList,
    #[serde(flatten)]
    operators: OperatorList,
}

/// A store that is being drained.
#[derive(Serialize)]
struct Drain {
    store: u64,
    #[serde(skip)]
    title: String,
    #[serde(flatten)]
    drain: DrainView,
}

pub async fn run(connection: &mut Connection) -> Result<Why> {
    let balance = connection.ask(BalanceRequest {}).await?;
    let stores = connection.ask(StoreListRequest {}).await?.stores.into_iter().map(StoreView::from);
    let drains =
        stores.filter_map(|store| Some(Drain { store: store.id, title: store.title(), drain: store.drain? })).collect();
    let (schedulers, _) = scheduler::shown(connection).await?;
    let operators = list::run(connection, false, None).await?;
    let BalanceResponse { balanced, waits_for, stays, .. } = balance;
    Ok(Why { balanced, waits_for, stays, drains, schedulers, operators })
}

impl Answer for Why {
    fn text(&self) -> String {
        let mut table = Table::sheet();
        let under_way = self.operators.operators.len();
        table.say(
            "state",
            match (self.balanced, under_way) {
                (true, _) => "balanced: nothing to move".to_owned(),
                (false, 0) => "not balanced, and nothing is in progress".to_owned(),
                (false, _) => format!("not balanced, {} in progress", count(under_way as u64, "operator")),
            },
        );
        table.say_lines("waiting for", self.waits_for.iter().cloned(), "nothing");
        if !self.stays.is_empty() {
            table.say_lines("left as it is", self.stays.iter().cloned(), "nothing");
        }
        for Drain { title, drain, .. } in &self.drains {
            table.say(&format!("drain of {title}"), drain.shown());
        }
        let operators = if under_way == 0 { String::new() } else { format!("\n{}", self.operators.text()) };
        format!("{table}\n{}{operators}", self.schedulers.text())
    }
}
