//! Requests from administrators: lists, orders, settings, and the cluster's health. If something was not done, `failed` in the response
//! says why, and what to do.

use std::sync::Arc;
use std::time::Duration;

use braid_common::pool::precheck::CLUSTER_KEY;
use braid_common::pool::{Callee, PoolPeer as Process};
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::admin_server::Admin;
use braid_control::pb::*;
use braid_proto::election_timing;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::*;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::diagnostics::health;
use crate::diagnostics::insight::{self, InsightService};
use crate::membership::{members, tolerance};
use crate::regions::{calls as regions, schedulers};
use crate::{quotas, unsafe_recovery, upgrade};

pub mod audit;
mod balance;
mod dry_run;
mod planned_copies;
mod stores;

/// How long another member waits for the leader's findings. The leader itself waits a few seconds for unresponsive processes.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(8);

pub struct AdminService {
    pub context: Arc<PlacementContext>,
    pub insight: Arc<InsightService>,
}

/// Asks `leader` for the cluster's health. `None`: no answer. The call names the cluster, so it is not passed on again.
async fn health_at(context: &PlacementContext, leader: &MemberState) -> Option<HealthResponse> {
    let mut request = Request::new(HealthRequest {});
    request.metadata_mut().insert(CLUSTER_KEY, context.cluster_id.to_string().parse().expect("an id is ASCII"));
    let link = Process::at(&leader.peer_addr).link().to(Callee::Member(context.cluster_id, leader.member_id));
    let mut client = AdminClient::new(link);
    let answer = timeout(election_timing::plus_round_trips(HEALTH_TIMEOUT), Box::pin(client.health(request))).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// Responds with the leader's result. Another member only returns the leader's address.
macro_rules! answer {
    ($self:ident, $response:ident, |$context:ident, $term:ident, $answer:ident| $do:expr) => {{
        let (header, term) = $self.context.confirmed_header().await;
        let mut $answer = $response { header: Some(header), ..Default::default() };
        if let Some($term) = term {
            let $context = &*$self.context;
            $do;
        }
        Ok(Response::new($answer))
    }};
}

/// Responds with the leader's answer to a question about the last hour.
macro_rules! recent {
    ($self:ident, $response:ident, $question:expr) => {{
        let (header, term) = $self.context.header();
        let found = match term {
            Some(term) => insight::query_view(&$self.insight, term, $question).await?,
            None => $response::default(),
        };
        Ok(Response::new($response { header: Some(header), ..found }))
    }};
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn store_list(&self, _: Request<StoreListRequest>) -> Result<Response<StoreListResponse>, Status> {
        answer!(self, StoreListResponse, |context, term, answer| {
            answer.stores = stores::list(context, term);
            answer.gathering = context.leader_cache(term).dispatch.planner().gathering().unwrap_or_default();
            answer.room = Some(context.leader_cache(term).room());
            let members = members::last_known(context, term).await;
            answer.tolerance = tolerance::evaluate(context, &context.leader_cache(term), &members);
        })
    }

    async fn store_set(&self, request: Request<StoreSetRequest>) -> Result<Response<StoreSetResponse>, Status> {
        answer!(self, StoreSetResponse, |context, term, answer| {
            answer.failed = stores::set(context, term, request.into_inner()).await.err().unwrap_or_default();
        })
    }

    async fn store_remove(
        &self,
        request: Request<StoreRemoveRequest>,
    ) -> Result<Response<StoreRemoveResponse>, Status> {
        answer!(self, StoreRemoveResponse, |context, term, answer| {
            answer.failed = stores::remove(context, term, request.into_inner()).await.err().unwrap_or_default();
        })
    }

    async fn region_list(&self, request: Request<RegionListRequest>) -> Result<Response<RegionListResponse>, Status> {
        answer!(self, RegionListResponse, |context, term, answer| {
            answer.regions = regions::list(context, term, &request.into_inner());
        })
    }

    async fn region_split(&self, request: Request<AdminSplitRequest>) -> Result<Response<AdminSplitResponse>, Status> {
        answer!(self, AdminSplitResponse, |context, term, answer| {
            match regions::split(context, term, request.into_inner()).await {
                Ok((left, right)) => (answer.left, answer.right) = (Some(left), Some(right)),
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn region_transfer_leader(
        &self,
        request: Request<AdminTransferLeaderRequest>,
    ) -> Result<Response<AdminTransferLeaderResponse>, Status> {
        answer!(self, AdminTransferLeaderResponse, |context, term, answer| {
            let AdminTransferLeaderRequest { region_id, to_store } = request.into_inner();
            let moved = regions::transfer_leader(context, term, RegionId(region_id), StoreId(to_store)).await;
            answer.failed = moved.err().unwrap_or_default();
        })
    }

    async fn region_plan(&self, request: Request<RegionPlanRequest>) -> Result<Response<RegionPlanResponse>, Status> {
        answer!(self, RegionPlanResponse, |context, term, answer| {
            match regions::plan(context, term, request.into_inner()).await {
                Ok(operator) => answer.operator = Some(operator),
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn dry_run(&self, request: Request<DryRunRequest>) -> Result<Response<DryRunResponse>, Status> {
        answer!(self, DryRunResponse, |context, term, answer| {
            match dry_run::run(context, term, request.into_inner()).await {
                Ok(verdict) => answer = DryRunResponse { header: answer.header, ..verdict },
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn scatter(&self, request: Request<ScatterRequest>) -> Result<Response<ScatterResponse>, Status> {
        answer!(self, ScatterResponse, |context, term, answer| {
            match regions::scatter(context, term, &request.into_inner()) {
                Ok(scattered) => (answer.regions, answer.said) = (scattered.moving as u32, scattered.message),
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn scheduler_list(
        &self,
        _: Request<SchedulerListRequest>,
    ) -> Result<Response<SchedulerListResponse>, Status> {
        answer!(self, SchedulerListResponse, |context, term, answer| {
            (answer.schedulers, answer.settings) = schedulers::list(context, term);
        })
    }

    async fn scheduler_set(
        &self,
        request: Request<SchedulerSetRequest>,
    ) -> Result<Response<SchedulerSetResponse>, Status> {
        answer!(self, SchedulerSetResponse, |context, term, answer| {
            answer.failed = schedulers::set(context, term, request.into_inner()).await.err().unwrap_or_default();
        })
    }

    async fn quota_list(&self, _: Request<QuotaListRequest>) -> Result<Response<QuotaListResponse>, Status> {
        answer!(self, QuotaListResponse, |context, term, answer| {
            answer = QuotaListResponse { header: answer.header, ..quotas::calls::list(context, term) };
        })
    }

    async fn operator_list(
        &self,
        request: Request<OperatorListRequest>,
    ) -> Result<Response<OperatorListResponse>, Status> {
        answer!(self, OperatorListResponse, |context, term, answer| {
            answer.operators = schedulers::operators(context, term, &request.into_inner());
        })
    }

    async fn operator_cancel(
        &self,
        request: Request<OperatorCancelRequest>,
    ) -> Result<Response<OperatorCancelResponse>, Status> {
        answer!(self, OperatorCancelResponse, |context, term, answer| {
            match schedulers::cancel(context, term, RegionId(request.into_inner().region_id)) {
                Ok(cancelled) => answer.cancelled = cancelled as u32,
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn balance(&self, _: Request<BalanceRequest>) -> Result<Response<BalanceResponse>, Status> {
        answer!(self, BalanceResponse, |context, term, answer| {
            let found = balance::run(context, term).await.map_err(Status::unavailable)?;
            answer = BalanceResponse { header: answer.header, ..found };
        })
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverResponse>, Status> {
        answer!(self, RecoverResponse, |context, term, answer| {
            match unsafe_recovery::calls::recover(context, term, &request.into_inner()).await {
                Ok(found) => answer = RecoverResponse { header: answer.header, ..found },
                Err(failed) => answer.failed = failed,
            }
        })
    }

    async fn health(&self, request: Request<HealthRequest>) -> Result<Response<HealthResponse>, Status> {
        let (context, asked) = (&*self.context, Instant::now());
        let members = members::list_when_led(context).await;
        let guards = health::access_lists::fetch(context, &members).await;
        let recent = health::fetch_recent(&self.insight).await?;
        let (header, term) = context.header();
        let Some(term) = term else {
            let Some(leader) = members.iter().find(|member| member.leads) else {
                return Ok(Response::new(members::without_leader(context, members)));
            };
            // Processes of the cluster go to the leader themselves. A command may be able to reach only this port.
            let is_command = !request.metadata().contains_key(CLUSTER_KEY);
            let answer = if is_command { health_at(context, leader).await } else { None };
            return Ok(Response::new(
                answer.unwrap_or_else(|| HealthResponse { header: Some(header), ..Default::default() }),
            ));
        };
        let check = || {
            context.resync(term);
            health::findings(context, term, &members, &guards, &recent)
        };
        let found = health::settled(asked, check).await;
        // Another member may lead by now.
        let header = context.header().0;
        let replica_check = Some(crate::regions::replica_check::summary(context));
        Ok(Response::new(HealthResponse { header: Some(header), members, replica_check, ..found }))
    }

    async fn heat(&self, _: Request<HeatRequest>) -> Result<Response<HeatResponse>, Status> {
        answer!(self, HeatResponse, |context, term, answer| {
            let leader_cache = context.leader_cache(term);
            answer.looks = leader_cache.heat.samples(leader_cache.map(), leader_cache.dispatch.now_ms());
        })
    }

    async fn calls(&self, request: Request<CallsRequest>) -> Result<Response<CallsResponse>, Status> {
        recent!(self, CallsResponse, move |answers| answers.calls(request.get_ref()))
    }

    async fn slow_requests(
        &self,
        request: Request<SlowRequestsRequest>,
    ) -> Result<Response<SlowRequestsResponse>, Status> {
        recent!(self, SlowRequestsResponse, move |answers| answers.slow_requests(request.get_ref()))
    }

    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        recent!(self, LoadResponse, move |answers| answers.load(request.get_ref()))
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<EventsResponse>, Status> {
        let events = self.context.event_log.events(0);
        recent!(self, EventsResponse, move |answers| answers.events(request.get_ref(), events))
    }

    async fn vitals(&self, request: Request<VitalsRequest>) -> Result<Response<VitalsResponse>, Status> {
        recent!(self, VitalsResponse, move |answers| answers.vitals(request.get_ref()))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(super::placement::status(&self.context)))
    }

    async fn upgrade_status(
        &self,
        _: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusResponse>, Status> {
        answer!(self, UpgradeStatusResponse, |context, term, answer| {
            answer.status = Some(upgrade::status(context, term).await);
        })
    }

    async fn peer_credential(
        &self,
        _: Request<PeerCredentialRequest>,
    ) -> Result<Response<PeerCredentialResponse>, Status> {
        let (header, term) = self.context.header();
        let credential = self.context.replica.read(|state| {
            if term.is_some() && state.users().is_enabled() { state.peer_credential() } else { String::new() }
        });
        Ok(Response::new(PeerCredentialResponse { header: Some(header), credential }))
    }

    async fn upgrade_hold(&self, _: Request<UpgradeHoldRequest>) -> Result<Response<UpgradeHoldResponse>, Status> {
        answer!(self, UpgradeHoldResponse, |context, term, answer| {
            answer.failed = upgrade::hold(context, term).await.err().unwrap_or_default();
            answer.status = Some(upgrade::status(context, term).await);
        })
    }

    async fn upgrade_finalize(
        &self,
        _: Request<UpgradeFinalizeRequest>,
    ) -> Result<Response<UpgradeFinalizeResponse>, Status> {
        answer!(self, UpgradeFinalizeResponse, |context, term, answer| {
            answer.failed = upgrade::finalize(context, term).await.err().unwrap_or_default();
            answer.status = Some(upgrade::status(context, term).await);
        })
    }
}
