//! Asks placement what an order would do, and has the administrator accept its risks.

use anyhow::{Result, anyhow, bail};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{
    DryRunRequest, DryRunResponse, HealthRequest, HealthResponse, RegionListRequest, SchedulerListRequest,
    StoreListRequest,
};
use braid_planner::risks::stop::REPORT_AGE;
use braid_planner::risks::{ClusterLists, ERROR, RiskKind};
use braid_proto::frozen_text::TOO_EARLY;
use tokio::time::{Instant, sleep};

use crate::confirm::{confirm, confirm_or_warn};
use crate::connection::{AdminSession, CHANGE_TIMEOUT, EARLY, UnsupportedError};

/// `Gate::Since0_7`: the lists of 0.6.0 say nothing about links and disks, so any finding of these kinds forbids a stop.
const FINDINGS_AGAINST_STOP: [&str; 3] = ["link_broken", "store_slow", "store_lags"];

/// Placement's verdict on `order`.
pub async fn ask(connection: &mut AdminSession, order: Order) -> Result<DryRunResponse> {
    match connection.query(DryRunRequest { order: Some(order.clone()) }).await {
        Err(error) if error.is::<UnsupportedError>() => judge_from_lists(connection, &order).await,
        verdict => verdict,
    }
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

/// `Gate::Since0_7`: an endpoint or a placement leader of 0.6.0 has no dry run, so placement's rules run here, on the lists that it serves.
async fn judge_from_lists(connection: &mut AdminSession, order: &Order) -> Result<DryRunResponse> {
    let mut health = HealthResponse::default();
    if matches!(order, Order::Stop(_)) {
        sleep(REPORT_AGE).await;
        health = connection.query(HealthRequest {}).await?;
    }
    let settings = connection.query(SchedulerListRequest {}).await?.settings;
    let regions = connection.query(RegionListRequest::default()).await?.regions;
    let stores = connection.query(StoreListRequest {}).await?.stores;
    let lists = ClusterLists::new(health.members, stores, regions, &settings).map_err(|why| anyhow!(why))?;
    let mut verdict = lists.judge(order);
    let findings = health.findings.into_iter().filter(|finding| FINDINGS_AGAINST_STOP.contains(&finding.kind.as_str()));
    verdict.risks.extend(findings.map(|finding| RiskKind::Quorum.error(finding.text)));
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::Router;
    use axum::routing::{MethodRouter, post};
    use braid_control::pb::{
        HealthFinding, MemberState, Processes, RegionListResponse, SchedulerListResponse, Setting, StopProcesses,
        StoreListResponse,
    };
    use braid_proto::cluster_version::Release;
    use braid_proto::pb::PlacementHeader;
    use tokio::net::TcpListener;
    use tonic::Status;
    use tonic::body::Body;
    use tonic::codec::{Codec as _, EncodeBody};
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::args::types::Url;

    /// A route that always responds with `$message`.
    macro_rules! responds {
        ($kind:ty, $message:expr) => {{
            let message: $kind = $message;
            let route: MethodRouter = post(move || {
                let messages = tokio_stream::once(Ok(message.clone()));
                let encoder = tonic_prost::ProstCodec::<$kind, ()>::default().encoder();
                let body = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
                std::future::ready(axum::http::Response::new(Body::new(body)))
            });
            route
        }};
    }

    /// The risks of stopping the first of three members, at an endpoint that has only the lists.
    async fn risks_without_dry_run(silent: &str, finding: &str) -> Vec<String> {
        let header = || Some(PlacementHeader { release: Release::CURRENT.to_wire(), ..PlacementHeader::default() });
        let member = |member_id| MemberState {
            member_id,
            name: format!("n{member_id}"),
            votes: true,
            leads: member_id == 1,
            silent: if member_id == 3 { silent.to_owned() } else { String::new() },
            ..MemberState::default()
        };
        let findings = vec![HealthFinding { kind: finding.into(), text: finding.into(), ..HealthFinding::default() }];
        let members = (1..=3).map(member).collect();
        let health = HealthResponse { header: header(), members, findings, ..HealthResponse::default() };
        let settings = [("replicas", "3"), ("location-labels", "zone"), ("space-reserve", "0.1")]
            .map(|(name, value)| Setting { name: name.into(), value: value.into(), ..Setting::default() });
        let schedulers = SchedulerListResponse { header: header(), settings: settings.into(), ..Default::default() };
        let regions = RegionListResponse { header: header(), ..Default::default() };
        let stores = StoreListResponse { header: header(), ..Default::default() };
        let routes = Router::new()
            .route("/braid.Admin/Health", responds!(HealthResponse, health))
            .route("/braid.Admin/SchedulerList", responds!(SchedulerListResponse, schedulers))
            .route("/braid.Admin/RegionList", responds!(RegionListResponse, regions))
            .route("/braid.Admin/StoreList", responds!(StoreListResponse, stores))
            .fallback(|| std::future::ready(Status::unimplemented("").into_http::<Body>()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(listener.local_addr().unwrap().to_string());
        tokio::spawn(
            Server::builder().add_routes(Routes::from(routes)).serve_with_incoming(TcpIncoming::from(listener)),
        );
        let stopped = Some(Processes { member_ids: vec![1], ..Processes::default() });
        let mut connection = AdminSession::to(&[url], Duration::from_secs(60));
        let verdict = ask(&mut connection, Order::Stop(StopProcesses { stopped, without: None })).await.unwrap();
        assert_eq!(verdict.failed, "");
        verdict.risks.into_iter().map(|risk| risk.text).collect()
    }

    #[tokio::test]
    async fn a_stop_is_judged_from_the_lists_and_findings_of_the_previous_release() {
        let (healthy, down, partitioned) = tokio::join!(
            risks_without_dry_run("", "backup_late"),
            risks_without_dry_run("no response", "member_down"),
            risks_without_dry_run("", "link_broken"),
        );
        assert_eq!(healthy, [""; 0]);
        assert_eq!(down, ["placement would have no quorum: n3 is unresponsive"]);
        assert_eq!(partitioned, ["link_broken"]);
    }
}
