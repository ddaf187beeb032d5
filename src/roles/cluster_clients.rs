//! The connections of a process to the rest of the cluster: placement, the sequencer, the regions.

use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_placement_client::{PlacementClient, RevisionClient, RevisionClientConfig};
use braid_proto::id::ClusterId;
use braid_proto::service::InProcessSequencer;
use braid_store_client::RegionClient;
use braid_store_client::stores::ConnectionPolicy;
use braid_world::world;

use crate::args::groups::ProcessArgs;
use crate::memory::budgets;
use crate::threads;

/// How often the metrics of the budget are renewed.
const SHOW_EVERY: Duration = Duration::from_secs(1);

/// Shared by all parts of a process.
pub struct ClusterClients {
    pub placement: Arc<PlacementClient>,
    pub numbers: Arc<RevisionClient>,
    /// The regions. A store in this process adds itself when it opens.
    pub regions: Arc<RegionClient>,
}

impl ClusterClients {
    /// Connects a process with a proxy to `cluster_id`. Its stores share the proxy's connections. `member` is the sequencer of this
    /// process's placement member, if it has one.
    pub fn new(
        cluster_id: ClusterId,
        placement: Arc<PlacementClient>,
        member: Option<Arc<dyn InProcessSequencer>>,
        args: &ProcessArgs,
    ) -> Self {
        let policy = ConnectionPolicy::Warm(threads::store_streams(args, threads::cores()));
        Self::with_policy(cluster_id, placement, member, policy, args)
    }

    /// The same for a process that is only a store.
    pub fn for_store(cluster_id: ClusterId, placement: Arc<PlacementClient>, args: &ProcessArgs) -> Self {
        // A store shares regions with about twelve others, so in such a cluster it is connected to nearly all stores anyway.
        Self::with_policy(cluster_id, placement, None, ConnectionPolicy::WarmUpTo { stores: 13 }, args)
    }

    fn with_policy(
        cluster_id: ClusterId,
        placement: Arc<PlacementClient>,
        member: Option<Arc<dyn InProcessSequencer>>,
        policy: ConnectionPolicy,
        args: &ProcessArgs,
    ) -> Self {
        placement.set_cluster_id(cluster_id);
        let numbers = RevisionClient::start(
            RevisionClientConfig::new(world::random_u64().max(1), cluster_id.0),
            Arc::clone(&placement),
            member,
        );
        let budget = budgets::client_budget(args.request_memory_bytes);
        tokio::spawn(show(budget.clone()));
        let regions = RegionClient::with_policy(cluster_id, Arc::clone(&placement), policy, budget);
        Self { placement, numbers, regions }
    }
}

async fn show(budget: MemoryBudget) {
    metrics::gauge!("braid_request_memory_limit_bytes").set(budget.limit() as f64);
    let (held, used) = (metrics::gauge!("braid_request_memory_bytes"), metrics::gauge!("braid_client_memory_bytes"));
    loop {
        held.set(budget.held() as f64);
        metrics::gauge!("braid_client_memory_limit_bytes").set(budget.total() as f64);
        used.set(budget.used() as f64);
        tokio::time::sleep(SHOW_EVERY).await;
    }
}
