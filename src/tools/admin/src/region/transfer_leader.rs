//! `braid admin region transfer-leader ID --to STORE`.

use anyhow::Result;
use braid_control::pb::AdminTransferLeaderRequest;
use braid_proto::id::{RegionId, StoreId};
use serde::Serialize;

use crate::connection::{AdminSession, CHANGE_TIMEOUT};
use crate::output::CommandOutput;
use crate::table::TextTable;

#[derive(Serialize)]
pub struct TransferLeaderView {
    region: u64,
    leader_store: u64,
}

pub async fn run(connection: &mut AdminSession, region: u64, store: u64) -> Result<TransferLeaderView> {
    connection.extend_timeout(CHANGE_TIMEOUT).await?;
    let request = AdminTransferLeaderRequest { region_id: region, to_store: store };
    connection.execute(request, format_args!("make {} lead {}", StoreId(store), RegionId(region))).await?;
    Ok(TransferLeaderView { region, leader_store: store })
}

impl CommandOutput for TransferLeaderView {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["REGION", "LEADER"]);
        table.row(vec![RegionId(self.region).to_string(), StoreId(self.leader_store).to_string()]);
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::args::region::SplitArgs;
    use crate::args::types::{KeyArg, Url};
    use crate::region::split;

    #[tokio::test]
    async fn changes_that_placement_waits_for_are_not_given_up_before() {
        braid_test_clock::ignore_stalls();
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [Url::of_address(hangs.local_addr().unwrap().to_string())];
        let connection = || AdminSession::to(&urls, Duration::from_millis(300));
        let args = SplitArgs { at: vec![KeyArg("k".into())], key: Vec::new(), keys_from: None, region: None, by: None };
        let (mut one, mut other) = (connection().answered(), connection().answered());
        let first = async {
            tokio::select! {
                _ = run(&mut one, 7, 3) => {}
                _ = split::run(&mut other, args) => {}
            }
        };
        assert!(timeout(Duration::from_secs(1), first).await.is_err(), "one of them has given up");
        let unheard = timeout(Duration::from_secs(5), run(&mut connection(), 7, 3)).await;
        assert!(unheard.is_ok_and(|ended| ended.is_err()), "nobody answers, so there is nothing to wait for");
    }
}
