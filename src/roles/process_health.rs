//! The health of a process without a proxy: whether its parts can do their work. A proxy reads a key instead, which needs all parts.
//!
//! | Part | Healthy if |
//! |---|---|
//! | placement member | its group has a leader that responds, which requires a majority |
//! | store | none of its regions is damaged, each has a leader, and it can finish requests |
//!
//! To be ready, they also need their data: the member a peer in its group, the store the replicas that regions depend on.
//!
//! Both are asked through the services of the process's own cluster port, within the process. A member that does not lead asks the leader.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use braid_common::pool::PoolPeer;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::StoreId;
use braid_proto::pb::members_client::MembersClient;
use braid_proto::pb::number_response::Refusal;
use braid_proto::pb::placement_client::PlacementClient;
use braid_proto::pb::sequencer_client::SequencerClient;
use braid_proto::pb::{MemberRequest, NumberRequest, NumberResponse, StatusRequest};
use braid_proto::text::counted;
use braid_store::{Store, StoreCondition};
use braid_world::world;
use tokio_stream::Stream;
use tonic::codegen::Service as _;
use tonic::{Code, Response, Status, Streaming};

/// Time limit for the leading member's response.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The page for a store's health on its own port.
const STORE_PAGE: &str = "/health/store";
/// The page for a store's readiness, which also requires its data.
const READY_PAGE: &str = "/ready/store";

/// Checks whether the parts behind `services` can work, and returns the reason if not. With `ready`, they must also have their data.
pub async fn of_parts(services: Router, ready: bool) -> Result<(), String> {
    member(services.clone(), ready).await?;
    store(services, if ready { READY_PAGE } else { STORE_PAGE }).await
}

/// Checks that the placement member behind `services` takes part in its group. Succeeds if there is no member.
pub async fn check_participation(services: Router, cluster_id: u64) -> Result<(), String> {
    match MembersClient::new(services).get_member(MemberRequest { cluster_id }).await {
        Ok(says) if says.get_ref().takes_part => Ok(()),
        Ok(_) => {
            Err("this member has not joined the placement group yet; its log says what it is waiting for".to_owned())
        }
        Err(status) if status.code() == Code::Unimplemented => Ok(()),
        Err(status) => Err(format!("placement: {}", status.message())),
    }
}

async fn member(services: Router, ready: bool) -> Result<(), String> {
    let cluster_id = match PlacementClient::new(services.clone()).get_status(StatusRequest {}).await {
        Ok(answer) => answer.into_inner().header.unwrap_or_default().cluster_id,
        // This process has no placement member.
        Err(status) if status.code() == Code::Unimplemented => return Ok(()),
        Err(status) => return Err(format!("placement: {}", status.message())),
    };
    if ready {
        check_participation(services.clone(), cluster_id).await?;
    }
    let leader = match rejection(SequencerClient::new(services).number(query_sequencer(cluster_id))).await? {
        None | Some(Refusal::OutdatedAuth(_)) => return Ok(()),
        Some(Refusal::NotLeader(leader)) if !leader.is_empty() => leader,
        Some(Refusal::NotLeader(_)) => return Err("no placement leader is known to this member".to_owned()),
        Some(Refusal::Busy(why) | Refusal::Behind(why) | Refusal::Stale(why)) => {
            return Err(format!("placement: {why}"));
        }
    };
    // An idle group does not notice that its leader has gone.
    let mut sequencer = SequencerClient::new(PoolPeer::at(&leader).link());
    let asked = rejection(sequencer.number(query_sequencer(cluster_id)));
    match tokio::time::timeout(plus_round_trips(LEADER_TIMEOUT), asked).await {
        Ok(Ok(None)) => Ok(()),
        _ => Err(format!("the placement leader at {leader} is unreachable")),
    }
}

/// Asks the sequencer for the newest revision, which it may only return while a majority of the placement group supports it. The request is
/// always the same, so the sequencer has to remember only one for each process.
fn query_sequencer(cluster_id: u64) -> impl Stream<Item = NumberRequest> + Send + 'static {
    static CLIENT: LazyLock<u64> = LazyLock::new(|| world::random_u64().max(1));
    let question = NumberRequest { client_id: *CLIENT, incarnation: 1, seq: 1, cluster_id, ..Default::default() };
    tokio_stream::once(question)
}

/// Why the sequencer refuses to answer; `None` if it answers.
async fn rejection(
    call: impl Future<Output = Result<Response<Streaming<NumberResponse>>, Status>>,
) -> Result<Option<Refusal>, String> {
    let answer = async { call.await?.into_inner().message().await };
    let said = |status: Status| format!("placement: {}", status.message());
    let answer = answer.await.map_err(said)?.ok_or("the sequencer is not responding")?;
    Ok(answer.refusal)
}

async fn store(mut services: Router, page: &str) -> Result<(), String> {
    let question = Request::get(page).body(Body::empty()).expect("a fixed request is well-formed");
    let Ok(answer) = services.call(question).await;
    match answer.status() {
        // Not found means that this process has no store.
        StatusCode::OK | StatusCode::NOT_FOUND => Ok(()),
        _ => {
            let why = axum::body::to_bytes(answer.into_body(), 1 << 10).await.unwrap_or_default();
            Err(String::from_utf8_lossy(&why).trim_end().to_owned())
        }
    }
}

/// A store, and a function that returns its condition.
type ConditionSource = (StoreId, Box<dyn Fn() -> StoreCondition + Send + Sync>);

/// The pages of a store that may open later.
#[derive(Clone, Default)]
pub struct StorePage(Arc<OnceLock<ConditionSource>>);

impl StorePage {
    pub fn set(&self, store: &Store) {
        let first = self.0.set((store.store_id(), Box::new(store.condition()))).is_ok();
        assert!(first, "the store is set once");
    }

    pub fn add_to(&self, routes: Router) -> Router {
        let health = self.answers(|_| Ok(()));
        routes.route(STORE_PAGE, health).route(READY_PAGE, self.answers(braid_store::readiness::of))
    }

    /// The handler of a page. `and` is an additional check beyond the store's health.
    fn answers(&self, and: fn(StoreId) -> Result<(), String>) -> MethodRouter {
        let store = Arc::clone(&self.0);
        get(move || {
            let found = match store.get() {
                Some((id, read_condition)) => judge(&read_condition()).and_then(|()| and(*id)),
                None => Err("starting".to_owned()),
            };
            let answer = match found {
                Ok(()) => "ok\n".into_response(),
                Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
            };
            std::future::ready(answer)
        })
    }
}

fn judge(store: &StoreCondition) -> Result<(), String> {
    match (store.damaged_regions, store.leaderless_regions) {
        (0, 0) => store.unfit.map_or(Ok(()), |why| Err(why.to_owned())),
        (0, leaderless) => Err(format!(
            "{} no known leader",
            counted(leaderless, "region of this store has", "regions of this store have")
        )),
        (damaged, _) => Err(format!(
            "{} damaged; see its log",
            counted(damaged, "region of this store is", "regions of this store are")
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_store_is_well_once_it_is_there_and_ready_once_it_has_its_data() {
        let page = StorePage::default();
        let services = page.add_to(Router::new());
        assert_eq!(of_parts(services.clone(), false).await, Err("starting".to_owned()));
        let damaged_regions = Arc::new(AtomicUsize::new(0));
        let damaged = Arc::clone(&damaged_regions);
        let condition =
            move || StoreCondition { damaged_regions: damaged.load(Ordering::Relaxed), ..StoreCondition::default() };
        assert!(page.0.set((StoreId(77), Box::new(condition))).is_ok());
        assert_eq!(of_parts(services.clone(), false).await, Ok(()));
        let why = of_parts(services.clone(), true).await.expect_err("placement has not said that it has its data");
        assert!(why.contains("has not responded yet"), "{why}");
        damaged_regions.store(2, Ordering::Relaxed);
        let why = of_parts(services, false).await.expect_err("damaged");
        assert!(why.starts_with("2 regions of this store are damaged"), "{why}");
        assert_eq!(of_parts(Router::new(), true).await, Ok(()), "nothing is there that could be unwell");
    }
}
