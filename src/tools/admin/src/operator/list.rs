//! `braid admin operator list`.

use anyhow::Result;
use braid_control::pb::OperatorListRequest;
use serde::Serialize;

use super::view::OperatorView;
use crate::connection::AdminSession;
use crate::output::CommandOutput;

/// Running operators, then ended ones, newest first.
#[derive(Serialize)]
pub struct OperatorList {
    pub operators: Vec<OperatorView>,
}

pub async fn run(connection: &mut AdminSession, ended: bool, region: Option<u64>) -> Result<OperatorList> {
    let answer = connection.query(OperatorListRequest { ended, region_id: region.unwrap_or(0) }).await?;
    Ok(OperatorList { operators: answer.operators.into_iter().map(OperatorView::from).collect() })
}

impl CommandOutput for OperatorList {
    fn text(&self) -> String {
        let mut table = OperatorView::table();
        self.operators.iter().for_each(|operator| operator.row(&mut table));
        table.to_string()
    }
}
