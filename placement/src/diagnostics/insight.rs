//! Takes in reports of the last hour, and answers questions about it.

use std::sync::Arc;

use braid_insight::view::InsightQueries;
use braid_insight::vitals::SlowStore;
use braid_planner::RegionMap;
use braid_planner::schedulers::slow_stores::{self, LatencyKind, Slowness};
use braid_proto::id::{ClusterId, StoreId, Term};
use braid_proto::pb::insight_server::Insight;
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{InsightReportRequest, InsightReportResponse, Reporter};
use tonic::{Request, Response, Status};

use super::last_hour::LastHour;
use crate::context::PlacementContext;
use crate::state::PlacementState;

pub struct InsightService {
    pub context: Arc<PlacementContext>,
    /// What proxies and stores have reported about the last hour.
    pub last_hour: LastHour,
}

#[tonic::async_trait]
impl Insight for InsightService {
    async fn report(&self, request: Request<InsightReportRequest>) -> Result<Response<InsightReportResponse>, Status> {
        let (context, report) = (&self.context, request.into_inner());
        let (theirs, ours) = (ClusterId(report.cluster_id), context.cluster_id);
        if theirs != ours {
            return Err(Status::failed_precondition(format!("the report is from cluster {theirs}, this is {ours}")));
        }
        let (header, term) = context.header();
        let response = term.map(|term| self.last_hour.with(term, |view, now_ms| view.add(&report, now_ms)));
        Ok(Response::new(InsightReportResponse { header: Some(header), ..response.unwrap_or_default() }))
    }
}

/// Answers a question on the view's thread.
///
/// # Errors
/// The process is stopping.
pub async fn query_view<T: Send + 'static>(
    insight: &Arc<InsightService>,
    term: Term,
    question: impl FnOnce(InsightQueries<'_>) -> T + Send + 'static,
) -> Result<T, Status> {
    let (leader, expected) = (Arc::clone(insight), insight.context.replica.read(reporters));
    let job = async move {
        let slow = slow_stores(leader.context.leader_cache(term).map());
        leader.last_hour.with(term, |view, now_ms| {
            view.set_slow_stores(slow);
            question(InsightQueries { view, expected: &expected, now_ms })
        })
    };
    let answer = insight.last_hour.thread().run::<T>(Box::pin(job)).await;
    answer.ok_or_else(|| Status::unavailable("this placement member is stopping"))
}

fn slow_stores(map: &RegionMap) -> Vec<SlowStore> {
    let shown = |(store, slowness): (StoreId, Slowness)| {
        let kind = match (slowness.cause, slowness.measure) {
            // The other ends may be the ones that lack CPU. Their own vitals name them.
            (LatencyKind::Processor, LatencyKind::Network) => return None,
            (LatencyKind::Processor, _) => Kind::ShortOfCpu,
            (LatencyKind::Disk, _) => Kind::SlowDisk,
            (LatencyKind::Network, _) => Kind::SlowNetwork,
        };
        let (evidence, stands_out) = (slowness.figure(), slowness.stands_out());
        Some(SlowStore {
            store_id: store.0,
            kind,
            may_be_cpu: slowness.may_be_cpu,
            evidence,
            ms: slowness.ms,
            stands_out,
        })
    };
    slow_stores::suspects(map).into_iter().filter_map(shown).collect()
}

fn reporters(state: &PlacementState) -> Vec<Reporter> {
    let proxies =
        state.proxies().map(|proxy| Reporter { store_id: 0, member_id: proxy.member_id, name: proxy.name.clone() });
    let stores = state.present_stores().map(|record| Reporter {
        store_id: record.store.id,
        member_id: 0,
        name: record.name.clone(),
    });
    proxies.chain(stores).collect()
}
