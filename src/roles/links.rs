//! The connections of a process to the rest of the cluster: placement, the sequencer, the regions.

use std::sync::Arc;

use braid_placement_client::{Numbers, NumbersConfig, PlacementClient};
use braid_proto::id::ClusterId;
use braid_proto::service::NumberService;
use braid_store_client::RegionClient;
use braid_world::world;

use crate::args::groups::ProcessArgs;
use crate::threads;

/// Shared by all parts of a process.
pub struct Links {
    /// Placement.
    pub placement: Arc<PlacementClient>,
    /// The sequencer.
    pub numbers: Arc<Numbers>,
    /// The regions. A store in this process adds itself when it opens.
    pub regions: Arc<RegionClient>,
}

impl Links {
    /// Connects to `cluster_id`. `member` is the sequencer of this process's placement member, if it has one.
    pub fn new(
        cluster_id: ClusterId,
        placement: Arc<PlacementClient>,
        member: Option<Arc<dyn NumberService>>,
        args: &ProcessArgs,
    ) -> Self {
        placement.belong_to(cluster_id);
        let numbers =
            Numbers::start(NumbersConfig::new(world::draw().max(1), cluster_id.0), Arc::clone(&placement), member);
        let streams = threads::store_streams(args, threads::cores());
        let regions = RegionClient::with_streams(cluster_id, Arc::clone(&placement), streams);
        Self { placement, numbers, regions }
    }
}
