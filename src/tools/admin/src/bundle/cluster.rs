//! The part of a bundle about the whole cluster: the answers of other admin commands.

use anyhow::{Result, anyhow};
use braid_control::pb::{HealthRequest, HealthResponse, RegionListRequest};
use braid_proto::pb::{CallsRequest, EventsRequest, LoadRequest, Period, SlowRequestsRequest, VitalsRequest};
use bytes::Bytes;
use serde_json::json;

use super::Bundle;
use super::processes::ReachedEndpoint;
use crate::args::AdminConnectArgs;
use crate::args::recent::LIMIT_MAX;
use crate::args::types::EndpointArg;
use crate::cluster::{health::HealthView, status, why};
use crate::connection::AdminSession;
use crate::member::MemberListView;
use crate::recent::{calls::CallsReport, events::EventList, load::LoadView, slow::SlowList, vitals::VitalsList};
use crate::region::view::RegionStateView;
use crate::store::{self, list::StoreList};
use crate::{operator, scheduler, upgrade};

/// Regions in one answer, and in one file.
const PAGE_REGIONS: u32 = 2_000;

/// Adds what placement knows.
pub(super) async fn add(bundle: &mut Bundle, given: &AdminConnectArgs, endpoints: &[ReachedEndpoint]) -> Result<()> {
    let connect_args = AdminConnectArgs {
        endpoints: endpoints.iter().map(|endpoint| EndpointArg::Url(endpoint.url.clone())).collect(),
        // Cluster ports have no users.
        user: given.user.clone().filter(|_| endpoints.iter().any(ReachedEndpoint::is_proxy)),
        ..given.clone()
    };
    let health = match endpoints.iter().filter_map(|endpoint| endpoint.health.clone()).max_by_key(has_leader) {
        Some(health) => Ok(health),
        None => fetch_health(&connect_args).await,
    };
    // Without a leader, every further question would wait for its timeout.
    let leader = match health.as_ref().is_ok_and(has_leader) {
        true => reach_leader(&connect_args).await,
        false => Err(anyhow!("no placement leader is reachable")),
    };
    if let Ok(health) = &health {
        bundle.add("members", Ok(MemberListView::from(health.members.clone())))?;
    }
    bundle.add("health", health.map(HealthView::from))?;
    match leader {
        Ok((mut connection, stores)) => {
            add_recent(bundle, &mut connection, &stores).await?;
            bundle.add("stores", Ok(stores))?;
            add_scheduling(bundle, &mut connection).await?;
            add_regions(bundle, &mut connection).await?;
        }
        Err(error) => bundle.note_missing("stores, regions, events and the last hour", &error),
    }
    Ok(())
}

fn has_leader(health: &HealthResponse) -> bool {
    health.members.iter().any(|member| member.leads)
}

async fn fetch_health(connect_args: &AdminConnectArgs) -> Result<HealthResponse> {
    AdminSession::open(connect_args)?.query(HealthRequest {}).await
}

async fn reach_leader(connect_args: &AdminConnectArgs) -> Result<(AdminSession, StoreList)> {
    let mut connection = AdminSession::open(connect_args)?;
    let stores = store::list::run(&mut connection).await?;
    Ok((connection, stores))
}

async fn add_recent(bundle: &mut Bundle, connection: &mut AdminSession, stores: &StoreList) -> Result<()> {
    let slow = SlowRequestsRequest { limit: LIMIT_MAX, ..Default::default() };
    let events =
        EventsRequest { limit: LIMIT_MAX, period: Some(Period { seconds: u32::MAX, until_ms: 0 }), store_id: 0 };
    bundle
        .add("calls", connection.query(CallsRequest::default()).await.map(|calls| CallsReport::new(calls, stores)))?;
    bundle.add("slow", connection.query(slow).await.map(SlowList::from))?;
    for (name, seconds) in [("load", 30), ("load-hour", 3_600)] {
        let load = connection.query(LoadRequest { period: Some(Period { seconds, until_ms: 0 }) }).await;
        bundle.add(name, load.map(|load| LoadView::new(load, usize::MAX)))?;
    }
    bundle.add("events", connection.query(events).await.map(EventList::from))?;
    bundle.add("vitals", connection.query(VitalsRequest::default()).await.map(|all| VitalsList::new(all, stores)))
}

async fn add_scheduling(bundle: &mut Bundle, connection: &mut AdminSession) -> Result<()> {
    bundle.add("status", status::run(connection).await)?;
    bundle.add("upgrade", upgrade::status(connection).await)?;
    bundle.add("why", why::run(connection).await)?;
    bundle.add("settings", scheduler::shown(connection).await.map(|(_, settings)| settings))?;
    bundle.add("operators", operator::list::run(connection, true, None).await)
}

async fn add_regions(bundle: &mut Bundle, connection: &mut AdminSession) -> Result<()> {
    let mut start = Bytes::new();
    for number in 1..u32::MAX {
        let page = RegionListRequest { start: start.clone(), limit: PAGE_REGIONS, ..Default::default() };
        let page = connection.query(page).await.map(|page| page.regions);
        let last = page.as_ref().ok().and_then(|regions| regions.last()?.report.as_ref()?.region.clone());
        let views = page.map(|regions| regions.iter().map(RegionStateView::from).collect::<Vec<_>>());
        bundle.add(&format!("regions-{number:03}"), views.map(|views| json!({ "regions": views })))?;
        // The last region has an empty end.
        let Some(last) = last.filter(|last| last.end > start) else { break };
        start = last.end;
    }
    Ok(())
}
