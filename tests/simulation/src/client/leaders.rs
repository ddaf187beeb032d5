//! A client that logs where the servers' use of CPU takes the leaders, so that tests can tell that it happened.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{OperatorListRequest, OperatorState, RegionListRequest, SchedulerSetRequest};
use braid_judges::Random;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;
use crate::machine::CpuProfile;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl SimClients {
    /// Runs until the main clients have finished.
    pub async fn follow_leaders(self, seed: u64, cpu: CpuProfile) -> ComputerExit {
        let mut random = Random::new(seed, 24_001);
        self.wait_first_response().await;
        if cpu.saturated_from.is_some() {
            let mut admin = AdminClient::new(self.connect(&mut random));
            let set = timeout(RESPONSE_TIMEOUT, admin.scheduler_set(low_thresholds())).await;
            tracing::debug!(?set, "a few requests count as load");
        }
        while *self.busy.borrow() > 0 {
            sleep(POLL_INTERVAL).await;
            let logged = timeout(RESPONSE_TIMEOUT, log_moves(AdminClient::new(self.connect(&mut random)))).await;
            tracing::debug!(?logged, "leaders were listed");
        }
        Ok(())
    }
}

/// The settings with which the requests of a short simulation are load enough to gather leaders and to strain a store.
fn low_thresholds() -> SchedulerSetRequest {
    let settings = [("gather-ops", "1"), ("hot-ops-min", "1"), ("load-settle-seconds", "4")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    SchedulerSetRequest { settings, ..SchedulerSetRequest::default() }
}

async fn log_moves(mut admin: AdminClient<SimChannel>) -> Result<(), Status> {
    let mut done = admin.operator_list(OperatorListRequest { ended: true, region_id: 0 }).await?.into_inner().operators;
    done.retain(|operator| operator.state == "done");
    let regions = admin.region_list(RegionListRequest::default()).await?.into_inner().regions;
    let leading: BTreeSet<u64> = regions.iter().map(|region| region.leader_store).collect();
    let gathering = done.iter().filter(|operator| operator.why.starts_with("leaders gather on"));
    if let Some(last) = gathering.map(|operator| operator.id).max() {
        let undoes =
            |operator: &OperatorState| operator.id > last && ["balance-leaders", "hot"].contains(&&*operator.by);
        if leading.len() == 1 {
            tracing::info!(?leading, "all leaders have gathered on one store");
        } else if done.iter().any(undoes) {
            tracing::info!(?leading, "leaders that had gathered are balanced again");
        }
    }
    // The hot scheduler gives these reasons only while a store is near its limit.
    let spreads = |why: &str| why.contains("has more load than") || why.contains("is near its limit");
    if done.iter().any(|operator| spreads(&operator.why)) {
        tracing::info!(?leading, "the load of a strained store is spread");
    }
    Ok(())
}
