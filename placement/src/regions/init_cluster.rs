//! What the leader does for a new cluster: it creates its identity, its first regions, and their peers. Each step depends only on
//! replicated state, so the next leader continues where this one stopped.
//!
//! 1. The cluster is founded: its id is committed.
//! 2. As many stores have joined as a region has replicas. If that is more than the default, the number becomes a setting of the cluster,
//!    so that it does not depend on later flags. Then the cluster does not wait for all these stores for ever: after a while, the default
//!    is enough, and the schedulers add the other replicas when their stores join. Ids are allocated, and the first regions are committed.
//!    Their stores are chosen by labels and weights from those that have joined; the schedulers move regions to stores that join later.
//!    A store has joined when it sends heartbeats. If its process ends before that, it may not have saved the store's id. Then it comes
//!    back as another store, and regions would wait for the first one for ever.
//! 3. Every store is told to create its peers of the regions without a leader. The store that should lead a region is told last, because it
//!    campaigns at once. Stores that are down are not waited for: a quorum elects leaders without them.
//! 4. Every first region has had a leader, and this is committed. From then on they are never created again, because a region that has
//!    moved away from a store must not reappear there.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use braid_control::pb::placement_command::Op;
use braid_control::pb::{FirstRegions, FoundCluster, RegionsStarted, SetScheduling};
use braid_planner::{PlannerConfig, RegionMap};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::{CreateRegionsRequest, Region, Store};
use futures::future::join_all;
use tokio::time::Instant;

use crate::context::{CommitError, PlacementContext};
use crate::regions::bootstrap::{self, BootstrapPlan};
use crate::state::StoreRecord;

/// How long a store may take to create its first peers.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a step is repeated if no report says that it is done.
const RETRY: Duration = Duration::from_secs(1);
/// The schedulers' setting for the number of replicas.
const REPLICAS: &str = "replicas";

/// Does what a new cluster needs, and returns when there is nothing left to do.
pub async fn run(context: &PlacementContext, term: Term) {
    let begun = Instant::now();
    loop {
        // Created before the step, so that no report that arrives during the step is missed.
        let next_report = context.report_arrived.notified();
        match step(context, term, begun.elapsed()).await {
            Ok(InitStep::Complete) => return,
            Ok(InitStep::Next) => continue,
            Ok(InitStep::Waits) => {}
            Err(error) => tracing::debug!(%error, %term, "the cluster has not started yet"),
        }
        _ = tokio::time::timeout(RETRY, next_report).await;
    }
}

enum InitStep {
    /// There is nothing left to do.
    Complete,
    Next,
    /// A report is needed first.
    Waits,
}

/// One step of the leader, which has `waited` this long since its term began.
async fn step(context: &PlacementContext, term: Term, waited: Duration) -> Result<InitStep, CommitError> {
    let (founded, begun, started) = context
        .replica
        .read(|state| (state.cluster_id().is_valid(), state.first_regions().len() > 0, state.regions_started()));
    match (founded, begun, started) {
        (false, _, _) => {
            let is_known = |id| id == context.member || context.member_reports.get(id).is_some();
            if !context.config.founders.iter().all(|founder| is_known(founder.id)) {
                // The version depends on the founders' releases. All founders have answered before, unless this member has restarted since.
                context.fetch_all_statuses().await;
            }
            let paused = context.setup.paused.clone();
            let found = FoundCluster {
                cluster_id: context.cluster_id.0,
                paused,
                version: context.founding_version().to_wire(),
                old_proxy: None,
            };
            context.commit(term, Op::FoundCluster(found)).await.map(|_| InitStep::Next)
        }
        (true, false, _) => begin_regions(context, term, waited).await,
        (true, true, false) => start_regions(context, term).await,
        (true, true, true) => Ok(InitStep::Complete),
    }
}

/// What the cluster is waiting for before all its regions can be used; empty if they can.
pub fn waiting_for(context: &PlacementContext, term: Term) -> String {
    let (begun, started) = context.replica.read(|state| (state.first_regions().len(), state.regions_started()));
    match (begun, started) {
        (0, _) => format!("{} of {} stores have joined", stores_up(context, term).len(), context.config.plan.replicas),
        (_, true) => String::new(),
        (regions, false) => match leaderless(context, term).len() {
            0 => String::new(),
            leaderless => format!("{leaderless} of {regions} initial regions have no leader yet"),
        },
    }
}

async fn begin_regions(context: &PlacementContext, term: Term, waited: Duration) -> Result<InitStep, CommitError> {
    let stores = stores_up(context, term);
    let plan = plan_after(context, stores.len(), waited);
    if bootstrap::stores_missing(&plan, stores.len()) > 0 {
        return Ok(InitStep::Waits);
    }
    keep_replicas(context, term).await?;
    let first_id = context.allocate(term, bootstrap::ids_needed(&plan)).await?;
    let own =
        stores.iter().find(|store| store.peer_addr == context.config.plan.own_addr).map(|store| StoreId(store.id));
    let (view, config) = scheduler_view(context, term, &stores);
    let regions = bootstrap::first_regions(&plan, view, &config, own, first_id);
    tracing::info!(
        regions = regions.len(),
        stores = stores.len(),
        replicas = plan.replicas,
        "bootstrapping the cluster"
    );
    context.commit(term, Op::FirstRegions(FirstRegions { regions: regions.clone() })).await?;
    let mut leader_cache = context.leader_cache(term);
    for region in regions {
        leader_cache.dispatch.learn(region);
    }
    Ok(InitStep::Next)
}

/// The plan after the leader has `waited` this long, with `stores` up. At first it is the whole one. Later, the default number of replicas
/// is enough, or more if there are stores for them.
fn plan_after(context: &PlacementContext, stores: usize, waited: Duration) -> BootstrapPlan {
    let (plan, setup) = (&context.config.plan, &context.setup);
    let replicas = match waited < setup.stores_wait_max {
        true => plan.replicas,
        false => plan.replicas.min(stores.max(setup.defaults.config.replicas)),
    };
    BootstrapPlan { replicas, ..plan.clone() }
}

/// Makes the plan's number of replicas a setting of the cluster if it is more than the default. A setting that is there already stays.
async fn keep_replicas(context: &PlacementContext, term: Term) -> Result<(), CommitError> {
    // The leader's own default may already be this number, because it has the flag.
    if context.config.plan.replicas <= PlannerConfig::default().replicas {
        return Ok(());
    }
    let turn = context.lock_changes().await.map_err(CommitError::Refused)?;
    if context.replica.read(|state| state.scheduling().settings.contains_key(REPLICAS)) {
        return Ok(());
    }
    let settings = HashMap::from([(REPLICAS.to_owned(), context.config.plan.replicas.to_string())]);
    let set = SetScheduling { settings, ..SetScheduling::default() };
    context.commit_locked(turn, term, Op::SetScheduling(set)).await.map(drop)
}

/// The stores as schedulers see them, and the schedulers' configuration.
fn scheduler_view(context: &PlacementContext, term: Term, stores: &[Store]) -> (RegionMap, PlannerConfig) {
    context.resync(term);
    let records: Vec<StoreRecord> = stores.iter().filter_map(|store| context.record(StoreId(store.id))).collect();
    let leader_cache = context.leader_cache(term);
    let settings = leader_cache.dispatch.settings();
    let mut view = RegionMap::new(settings.location_labels.clone());
    view.set_replicas(context.config.plan.replicas);
    for record in records {
        let id = StoreId(record.store.id);
        view.put_store(id, leader_cache.dispatch.location_of(&record), record.weight);
        view.store_mut(id).draining = record.drain.is_some();
        if let Some(stats) = leader_cache.liveness.stats(id) {
            view.set_space(id, stats.capacity_bytes, stats.available_bytes);
        }
    }
    (view, settings.config.clone())
}

async fn start_regions(context: &PlacementContext, term: Term) -> Result<InitStep, CommitError> {
    let leaderless = leaderless(context, term);
    if leaderless.is_empty() {
        tracing::info!("all initial regions have a leader");
        return context.commit(term, Op::RegionsStarted(RegionsStarted {})).await.map(|_| InitStep::Next);
    }
    for leads in [false, true] {
        join_all(by_store(&leaderless, leads).into_iter().map(|(store, regions)| create(context, store, regions)))
            .await;
    }
    Ok(InitStep::Waits)
}

/// The stores that send heartbeats. No other store gets a region before the cluster has started.
fn stores_up(context: &PlacementContext, term: Term) -> Vec<Store> {
    let (stores, now) = (context.stores(), Instant::now());
    let leader_cache = context.leader_cache(term);
    stores.into_iter().filter(|store| leader_cache.liveness.is_heartbeating(StoreId(store.id), now)).collect()
}

/// The first regions that have no leader, as far as this leader knows.
fn leaderless(context: &PlacementContext, term: Term) -> Vec<Region> {
    let regions: Vec<Region> = context.replica.read(|state| state.first_regions().cloned().collect());
    let leader_cache = context.leader_cache(term);
    let is_led = |region: &Region| {
        leader_cache.map().get(region.region_id()).is_some_and(|known| known.reported.leader.is_valid())
    };
    regions.into_iter().filter(|region| !is_led(region)).collect()
}

fn by_store(regions: &[Region], leads: bool) -> BTreeMap<StoreId, Vec<Region>> {
    let mut by_store = BTreeMap::<StoreId, Vec<Region>>::new();
    for region in regions {
        let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        for store in stores.filter(|store| bootstrap::leads_first(region, *store) == leads) {
            by_store.entry(store).or_default().push(region.clone());
        }
    }
    by_store
}

/// Sends the order to one store. If that fails, it is repeated in the next round, until the region has a leader.
async fn create(context: &PlacementContext, id: StoreId, regions: Vec<Region>) {
    let Some(store) = context.store(id) else { return };
    let request = CreateRegionsRequest { cluster_id: context.cluster_id.0, regions };
    match context.orders.create_regions(&store, request, CREATE_TIMEOUT).await {
        Ok(answer) if answer.failed.is_empty() => {}
        Ok(answer) => tracing::warn!(store = %id, why = answer.failed, "store failed to create its initial regions"),
        // Usually the store is still starting.
        Err(error) => tracing::debug!(store = %id, %error, "store failed to create its initial regions"),
    }
}
