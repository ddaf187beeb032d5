//! `braid admin rebalance --dry-run [--add STORES]`: the replicas that will be copied, and the room afterwards.

use anyhow::Result;
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{AddStores, DryRunResponse, PlannedCopies};
use serde::Serialize;

use crate::connection::AdminSession;
use crate::dry_run;
use crate::output::CommandOutput;
use crate::store::room::RoomView;
use crate::table::{TextTable, plain, size};

#[derive(Serialize)]
pub struct PlannedCopiesView {
    effect: String,
    copies: Vec<CopiesView>,
    room: Option<RoomView>,
    /// Why `room` is absent.
    room_unknown: Option<String>,
}

#[derive(Serialize)]
struct CopiesView {
    to: String,
    /// Absent for additional replicas.
    from: Option<String>,
    replicas: u64,
    bytes: u64,
}

pub async fn run(connection: &mut AdminSession, count: u32) -> Result<PlannedCopiesView> {
    Ok(dry_run::accepted(connection, Order::AddStores(AddStores { count }), "plan the moves").await?.into())
}

impl From<DryRunResponse> for PlannedCopiesView {
    fn from(verdict: DryRunResponse) -> Self {
        let copies = verdict.copies.into_iter().map(|PlannedCopies { to, from, replicas, bytes }| CopiesView {
            to,
            from: Some(from).filter(|from| !from.is_empty()),
            replicas,
            bytes,
        });
        let room = RoomView::of(verdict.room);
        Self {
            effect: verdict.effect,
            copies: copies.collect(),
            room_unknown: room.as_ref().err().cloned(),
            room: room.ok(),
        }
    }
}

impl CommandOutput for PlannedCopiesView {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["TO", "FROM", "REPLICAS", "SIZE"]);
        for CopiesView { to, from, replicas, bytes } in &self.copies {
            table.row(vec![
                to.clone(),
                from.clone().unwrap_or_else(|| "-".to_owned()),
                replicas.to_string(),
                size(*bytes),
            ]);
        }
        let table = if self.copies.is_empty() { String::new() } else { table.to_string() };
        let unknown =
            || format!("room for new data: unknown, because {}\n", plain(self.room_unknown.as_deref().unwrap_or("")));
        format!("{table}{}\n{}", plain(&self.effect), self.room.as_ref().map_or_else(unknown, RoomView::lines))
    }
}
