//! Polls the cluster: first for its health, which any placement member can answer, then for the figures of the current screen, which only
//! the leader has.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use braid_control::pb::{
    BalanceRequest, HealthRequest, OperatorListRequest, RegionListRequest, RegionState, StoreListRequest,
};
use braid_proto::pb::{CallsRequest, Period, StatusRequest};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::cluster::health::HealthView;
use crate::connection::AdminSession;
use crate::member::MemberListView;
use crate::operator::view::OperatorView;
use crate::recent::calls::CallsReport;
use crate::store::list::StoreList;
use crate::store::view::StoreStateView;

/// Pause between two queries.
const PAUSE: Duration = Duration::from_secs(2);
/// Minimum pause if other figures are requested, so that holding a key down does not cause more queries.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// The period over which requests are summed up.
pub const CALLS_SECONDS: u32 = 30;

/// The requested figures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopQuery {
    /// About the whole cluster.
    Overview,
    /// Stores, operators, and this many regions from this internal key on.
    Regions { from: Bytes, limit: u32 },
}

pub enum TopQueryResult {
    /// No endpoint answers, for this reason.
    Unanswered(String),
    /// An endpoint answers.
    Health(HealthView, MemberListView),
    /// The figures, or why there are none.
    Figures(Result<ScreenStats, String>),
}

pub enum ScreenStats {
    Overview(OverviewStats),
    Regions(RegionsScreenStats),
}

/// Figures about the whole cluster.
pub struct OverviewStats {
    pub stores: Vec<StoreStateView>,
    pub revision: i64,
    /// Operators in progress.
    pub operators: u32,
    /// What the remaining work is waiting for.
    pub waits_for: Vec<String>,
    /// Recent requests, or why they are unknown.
    pub calls: Result<Box<CallsReport>, String>,
}

/// Stores, regions and operators.
pub struct RegionsScreenStats {
    pub stores: Vec<StoreStateView>,
    pub operators: Vec<OperatorView>,
    /// Some of the regions, in key order.
    pub regions: Vec<RegionState>,
}

/// Queries the cluster for ever, and sends the results. Reconnects after a failure.
pub async fn run(
    mut connection: AdminSession,
    mut queries: watch::Receiver<TopQuery>,
    tells: mpsc::Sender<TopQueryResult>,
) -> Infallible {
    loop {
        let mut seen = health(&mut connection).await;
        if matches!(seen, TopQueryResult::Unanswered(_)) {
            seen = match connection.reopen() {
                Ok(()) => health(&mut connection).await,
                Err(error) => TopQueryResult::Unanswered(format!("{error:#}")),
            };
        }
        let answers = !matches!(seen, TopQueryResult::Unanswered(_));
        // Without a quorum the figures fail only after a timeout, and the health must not wait for that.
        // The receiver also polls this function, so it still exists.
        _ = tells.send(seen).await;
        let query = queries.borrow_and_update().clone();
        if answers {
            _ = tells.send(figures(&mut connection, &query).await).await;
        }
        sleep(PAUSE_MIN).await;
        tokio::select! {
            () = sleep(PAUSE - PAUSE_MIN) => {}
            Ok(()) = queries.changed() => {}
        }
    }
}

pub async fn health(connection: &mut AdminSession) -> TopQueryResult {
    match connection.query(HealthRequest {}).await {
        Err(error) => TopQueryResult::Unanswered(format!("{error:#}")),
        Ok(mut answer) => {
            let members = MemberListView::from(std::mem::take(&mut answer.members));
            TopQueryResult::Health(HealthView::from(answer), members)
        }
    }
}

pub async fn figures(connection: &mut AdminSession, query: &TopQuery) -> TopQueryResult {
    TopQueryResult::Figures(fetch_figures(connection, query).await.map_err(|error| format!("{error:#}")))
}

async fn fetch_figures(connection: &mut AdminSession, query: &TopQuery) -> Result<ScreenStats> {
    let stores = connection.query(StoreListRequest {}).await?.stores.into_iter().map(StoreStateView::from);
    let stores = stores.filter(|store| !store.is_removed()).collect();
    Ok(match query {
        TopQuery::Overview => {
            let revision = connection.query(StatusRequest {}).await?.revision;
            let balance = connection.query(BalanceRequest {}).await?;
            let (operators, waits_for) = (balance.operators, balance.waits_for);
            let list = StoreList { stores, ..StoreList::default() };
            let calls =
                connection.query(CallsRequest { period: Some(Period { seconds: CALLS_SECONDS, until_ms: 0 }) }).await;
            let calls =
                calls.map(|calls| Box::new(CallsReport::new(calls, &list))).map_err(|error| format!("{error:#}"));
            ScreenStats::Overview(OverviewStats { stores: list.stores, revision, operators, waits_for, calls })
        }
        TopQuery::Regions { from, limit } => {
            let operators = connection.query(OperatorListRequest::default()).await?.operators;
            let operators = operators.into_iter().map(OperatorView::from).collect();
            let page = RegionListRequest { start: from.clone(), limit: *limit, ..Default::default() };
            let regions = connection.query(page).await?.regions;
            ScreenStats::Regions(RegionsScreenStats { stores, operators, regions })
        }
    })
}
