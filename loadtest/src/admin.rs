//! Requests to braid's admin service, and its answers about stores, regions, operators and balance.

use std::time::Duration;

use anyhow::{Context, bail};
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{
    AdminSplitRequest, AdminTransferLeaderRequest, BalanceRequest, BalanceResponse, OperatorListRequest, OperatorState,
    RegionListRequest, RegionPlanRequest, RegionState, SchedulerListRequest, SchedulerSetRequest, StoreListRequest,
    StoreState,
};
use braid_proto::pb::Region;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use crate::client::{AuthChannel, EndpointAddress};

/// How long one request may take.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between two checks of an operator.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The admin service at one endpoint.
#[derive(Debug, Clone)]
pub struct AdminEndpoint(AdminClient<AuthChannel>);

/// The outcome of an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorEnding {
    /// All its steps are done.
    Done,
    /// It ended in another way: how and why.
    Otherwise(String),
    /// It has not ended in time: its progress.
    Open(String),
}

impl AdminEndpoint {
    /// Connects.
    pub async fn connect(endpoint: &EndpointAddress) -> anyhow::Result<Self> {
        Ok(Self(AdminClient::new(endpoint.channel().await?).max_decoding_message_size(usize::MAX)))
    }

    /// Connects at the first call.
    pub fn connect_lazy(endpoint: &EndpointAddress) -> Self {
        Self(AdminClient::new(endpoint.channel_lazy()).max_decoding_message_size(usize::MAX))
    }

    pub async fn stores(&mut self) -> anyhow::Result<Vec<StoreState>> {
        Ok(answer(self.0.store_list(StoreListRequest {})).await?.stores)
    }

    /// The ids of stores that are up.
    pub async fn stores_up(&mut self) -> anyhow::Result<Vec<u64>> {
        let stores = self.stores().await?;
        let up = stores.iter().filter(|state| state.state == "up").filter_map(|state| state.store.as_ref());
        Ok(up.map(|store| store.id).collect())
    }

    /// All regions that have reported to placement.
    pub async fn regions(&mut self) -> anyhow::Result<Vec<RegionState>> {
        Ok(answer(self.0.region_list(RegionListRequest::default())).await?.regions)
    }

    pub async fn region(&mut self, region_id: u64) -> anyhow::Result<RegionState> {
        let request = RegionListRequest { region_id, ..RegionListRequest::default() };
        let regions = answer(self.0.region_list(request)).await?.regions;
        regions.into_iter().next().with_context(|| format!("there is no region r{region_id}"))
    }

    /// Splits the region that contains an internal key at this key. Returns both halves.
    pub async fn split(&mut self, key: Bytes) -> anyhow::Result<(Region, Region)> {
        let request = AdminSplitRequest { key, ..AdminSplitRequest::default() };
        let response = answer(self.0.region_split(request)).await?;
        rejected(&response.failed)?;
        Ok((response.left.unwrap_or_default(), response.right.unwrap_or_default()))
    }

    /// Makes the peer on a store the leader.
    pub async fn transfer_leader(&mut self, region_id: u64, to_store: u64) -> anyhow::Result<()> {
        let request = AdminTransferLeaderRequest { region_id, to_store };
        rejected(&answer(self.0.region_transfer_leader(request)).await?.failed)
    }

    /// Starts an operator.
    pub async fn plan(&mut self, plan: Plan) -> anyhow::Result<OperatorState> {
        let response = answer(self.0.region_plan(RegionPlanRequest { plan: Some(plan) })).await?;
        rejected(&response.failed)?;
        response.operator.context("the request was accepted, but no operator was named")
    }

    /// Waits until an operator has ended.
    pub async fn follow(&mut self, operator: &OperatorState, within: Duration) -> anyhow::Result<OperatorEnding> {
        let deadline = Instant::now() + within;
        let request = OperatorListRequest { ended: true, region_id: operator.region_id };
        loop {
            let listed = answer(self.0.operator_list(request)).await?.operators;
            let Some(found) = listed.into_iter().find(|listed| listed.id == operator.id) else {
                return Ok(OperatorEnding::Otherwise("placement no longer knows of it".to_owned()));
            };
            if let Some(ending) = ending(&found) {
                return Ok(ending);
            }
            if Instant::now() >= deadline {
                return Ok(OperatorEnding::Open(progress(&found)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The operators that are running, and their progress, one line each.
    pub async fn under_way(&mut self) -> anyhow::Result<Vec<String>> {
        let operators = answer(self.0.operator_list(OperatorListRequest::default())).await?.operators;
        let line = |operator: &OperatorState| {
            let OperatorState { region_id, why, seconds, .. } = operator;
            format!("r{region_id}, for {seconds} s ({why}): {}", progress(operator))
        };
        Ok(operators.iter().map(line).collect())
    }

    /// How far the cluster is from being balanced.
    pub async fn balance(&mut self) -> anyhow::Result<BalanceResponse> {
        answer(self.0.balance(BalanceRequest {})).await
    }

    /// Changes settings of the schedulers.
    pub async fn set(&mut self, settings: &[(&str, &str)]) -> anyhow::Result<()> {
        let settings = settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let request = SchedulerSetRequest { settings, ..SchedulerSetRequest::default() };
        rejected(&answer(self.0.scheduler_set(request)).await?.failed)
    }

    /// Resumes the schedulers that run in a new cluster.
    pub async fn resume_default_schedulers(&mut self) -> anyhow::Result<()> {
        let schedulers = answer(self.0.scheduler_list(SchedulerListRequest {})).await?.schedulers;
        let resume = schedulers.into_iter().map(|scheduler| scheduler.name).filter(|name| name != "merge").collect();
        let request = SchedulerSetRequest { resume, ..SchedulerSetRequest::default() };
        rejected(&answer(self.0.scheduler_set(request)).await?.failed)
    }

    /// Pauses or resumes all schedulers.
    pub async fn pause_schedulers(&mut self, paused: bool) -> anyhow::Result<()> {
        let all = vec!["all".to_owned()];
        let request = match paused {
            true => SchedulerSetRequest { pause: all, ..SchedulerSetRequest::default() },
            false => SchedulerSetRequest { resume: all, ..SchedulerSetRequest::default() },
        };
        rejected(&answer(self.0.scheduler_set(request)).await?.failed)
    }
}

/// How an operator ended; none while it runs.
fn ending(operator: &OperatorState) -> Option<OperatorEnding> {
    match operator.state.as_str() {
        "running" => None,
        "done" => Some(OperatorEnding::Done),
        other => Some(OperatorEnding::Otherwise(format!("{other}: {}", operator.said))),
    }
}

fn progress(operator: &OperatorState) -> String {
    let step = operator.steps.get(operator.at as usize).map_or("no step left", String::as_str);
    let said = if operator.said.is_empty() { String::new() } else { format!(", {}", operator.said) };
    format!("step {} of {} ({step}){said}", operator.at + 1, operator.steps.len())
}

/// Waits for an answer, up to `REQUEST_TIMEOUT`.
async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> anyhow::Result<T> {
    let response =
        timeout(REQUEST_TIMEOUT, call).await.with_context(|| format!("no answer within {REQUEST_TIMEOUT:?}"))?;
    response.map(Response::into_inner).map_err(call_error)
}

/// An answer that contains the reason for a refusal.
fn rejected(failed: &str) -> anyhow::Result<()> {
    if failed.is_empty() {
        return Ok(());
    }
    bail!("{failed}")
}

/// Converts an error of the call. A server without the service is not braid, or is an older version.
fn call_error(status: Status) -> anyhow::Error {
    match status.code() {
        Code::Unimplemented => anyhow::anyhow!("this server does not support it"),
        code => anyhow::anyhow!("{} ({code:?})", status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_became_of_an_operator_is_said() {
        let operator = |state: &str, at| OperatorState {
            state: state.into(),
            said: "snapshot sent".into(),
            steps: vec!["add learner p4 on s4".into(), "remove p1 from s1".into()],
            at,
            ..OperatorState::default()
        };
        assert_eq!(ending(&operator("running", 0)), None);
        assert_eq!(ending(&operator("done", 2)), Some(OperatorEnding::Done));
        assert_eq!(ending(&operator("failed", 1)), Some(OperatorEnding::Otherwise("failed: snapshot sent".into())));
        assert_eq!(progress(&operator("running", 1)), "step 2 of 2 (remove p1 from s1), snapshot sent");
        assert!(progress(&operator("running", 2)).contains("no step left"));
    }

    #[test]
    fn an_order_that_is_refused_is_an_error() {
        assert!(rejected("").is_ok());
        assert_eq!(rejected("no such region").unwrap_err().to_string(), "no such region");
        assert!(call_error(Status::unimplemented("")).to_string().contains("does not support"));
    }
}
