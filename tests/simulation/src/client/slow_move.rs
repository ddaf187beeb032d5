//! The script of a move that takes minutes, under writes. It must copy once, at its rate, and promote only an installed replica.

use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{MovePeer, RegionPlanRequest, SchedulerSetRequest};
use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::PutRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::id::StoreId;
use braid_proto::key::user_key;
use braid_proto::pb::Region;
use tokio::time::{Instant, sleep};

use super::SimClients;
use super::fault_scenarios::{KEY, ScenarioResult, done, soon};
use crate::counters::SNAPSHOT_BYTES;
use crate::machine::INSTALL_DELAY;
use crate::net::ComputerId;

/// The size of the region, in values that do not compress.
const BYTES: u64 = 1 << 20;
const VALUES: u64 = 32;
/// The pause between two puts, and between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for everything in a move but its copy and its install.
const STEPS_TIMEOUT: Duration = Duration::from_secs(40);

impl SimClients {
    /// Moves a replica. The first of the `servers` leads placement; the others take over during the copy and during the install.
    pub(super) async fn move_slowly(&self, seed: u64, servers: [ComputerId; 3]) -> ScenarioResult {
        let mut random = Random::new(seed, 33_000);
        let [copy, install] = [0; 2].map(|_| Duration::from_secs(70 + random.below(110)));
        self.fill_region(servers[0], &mut random).await?;
        let sent = || SNAPSHOT_BYTES.with(|bytes| bytes.load(Ordering::Relaxed));
        let (sent_before, begun) = (sent(), Instant::now());
        let (from, to) = self.begin_move(servers[0], BYTES / copy.as_secs(), &mut random).await?;
        INSTALL_DELAY.set(Some(install));

        let installs = || INSTALL_DELAY.get().is_none();
        self.put_until(servers[0], copy * (2 + random.below(5) as u32) / 8, installs).await?;
        self.lead_placement(servers[1]).await?;
        let has_arrived = self.put_until(servers[0], copy + STEPS_TIMEOUT, installs).await?;
        if !has_arrived || begun.elapsed() < copy * 3 / 4 {
            self.violated("move", format!("a copy of {copy:?}, after {:?}: arrived: {has_arrived}", begun.elapsed()));
        }

        let installed = Instant::now() + install - 3 * POLL_INTERVAL;
        let votes = || self.moved_region().peer_on(to).is_some_and(|peer| !peer.learner);
        self.lead_placement(servers[2]).await?;
        if self.put_until(servers[0], installed - Instant::now(), votes).await? {
            self.violated("move", format!("the peer on {to} votes before it has installed its copy"));
        }

        let is_done = || votes() && self.moved_region().peer_on(from).is_none();
        if !self.put_until(servers[0], STEPS_TIMEOUT, is_done).await? {
            self.violated("move", format!("the replica has not moved from {from} to {to}: {:?}", self.moved_region()));
        }
        if sent() - sent_before > BYTES * 9 / 8 {
            self.violated("move", format!("{} bytes were sent for a region of {BYTES}", sent() - sent_before));
        }
        Ok(())
    }

    async fn fill_region(&self, server: ComputerId, random: &mut Random) -> ScenarioResult {
        for number in 0..VALUES {
            let value: Vec<u8> = (0..BYTES / VALUES).map(|_| random.below(256) as u8).collect();
            let put = PutRequest { key: format!("{KEY}{number}").into(), value: value.into(), ..PutRequest::default() };
            soon("a large put", async || KvClient::new(self.connect_at(server)).put(put.clone()).await).await?;
        }
        Ok(())
    }

    /// Returns the stores between which the replica moves. Repair runs, so it would remove a learner that has no operator.
    async fn begin_move(
        &self,
        server: ComputerId,
        rate: u64,
        random: &mut Random,
    ) -> ScenarioResult<(StoreId, StoreId)> {
        let admin = || AdminClient::new(self.connect_at(server));
        let settings = [("move-bytes-per-second".to_owned(), rate.to_string())].into();
        let set = SchedulerSetRequest { settings, resume: vec!["repair".to_owned()], ..SchedulerSetRequest::default() };
        soon("setting the rate", async || done(admin().scheduler_set(set.clone()).await?.into_inner().failed)).await?;
        // The stores get the rate with their next heartbeats.
        sleep(2 * POLL_INTERVAL).await;
        let region = self.moved_region();
        let from_store = region.peers[random.below(3) as usize].store_id;
        let free = self.cluster_state.servers_by_store().into_keys().find(|id| region.peer_on(StoreId(*id)).is_none());
        let to_store = free.ok_or("the fourth store has not joined")?;
        let plan = Some(Plan::MovePeer(MovePeer { region_id: region.id, from_store, to_store }));
        let order = async || done(admin().region_plan(RegionPlanRequest { plan }).await?.into_inner().failed);
        soon("ordering a move", order).await?;
        Ok((StoreId(from_store), StoreId(to_store)))
    }

    /// Keeps writing to the region. Returns whether `holds` became true within `timeout`.
    async fn put_until(&self, server: ComputerId, timeout: Duration, holds: impl Fn() -> bool) -> ScenarioResult<bool> {
        let deadline = Instant::now() + timeout;
        while !holds() && Instant::now() < deadline {
            self.put_at(server, "moving").await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(holds())
    }

    /// The region as the disks have it.
    fn moved_region(&self) -> Region {
        let mut regions = self.cluster_state.truth().regions.into_values();
        regions.find(|region| region.range().contains(&user_key(KEY.as_bytes()))).expect("every key has a region")
    }
}
