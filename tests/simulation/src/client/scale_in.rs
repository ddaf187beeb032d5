//! The script of a scale-in. Once a member's removal has returned, no quorum may depend on it, and its power may fail at any time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use braid_control::pb::SchedulerSetRequest;
use braid_control::pb::admin_client::AdminClient;
use braid_judges::Random;
use braid_proto::error::MEMBER_NOT_FOUND;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{MemberRemoveRequest, PutRequest, RangeRequest};
use tokio::time::{Instant, sleep, timeout};

use super::fault_scenarios::{ScenarioResult, done, soon};
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::SimSetup;
use crate::faults::RequestedFault;
use crate::net::ComputerId;

/// The size of each region, and the bytes that a store copies per second.
const REGION_BYTES: usize = 16 << 10;
/// Enough to copy every region twice, but not for an operator to time out on a server that is off.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(80);

/// The removed servers, each with the time at which it is powered off.
type RemovedServers = RefCell<BTreeMap<ComputerId, Instant>>;

impl SimClients {
    /// Removes all servers but one or two, in random order. The rest must have every key.
    pub(super) async fn scale_in(&self, seed: u64) -> ScenarioResult {
        let (mut random, removed) = (Random::new(seed, 35_000), RemovedServers::default());
        let mut servers: Vec<ComputerId> = (1..=self.servers).collect();
        servers.sort_by_cached_key(|_| random.below(1 << 32));
        let (survivor, leaving) = (servers[0], &servers[1 + random.below(2) as usize..]);
        let kv = || KvClient::new(self.connect_at(survivor));
        let value: Vec<u8> = (0..REGION_BYTES).map(|_| random.below(256) as u8).collect();
        for key in SimSetup::prefixes() {
            let put = PutRequest { key: key.into(), value: value.clone().into(), ..PutRequest::default() };
            soon("a put", async || kv().put(put.clone()).await).await?;
        }
        self.resume_with_slow_moves(survivor).await?;
        let script = async {
            for server in leaving {
                self.remove_member(*server, survivor).await?;
                let delay_ms_max = [1, 3_000, 20_000][random.below(3) as usize];
                let delay = Duration::from_millis(random.below(delay_ms_max));
                removed.borrow_mut().insert(*server, Instant::now() + delay);
            }
            while leaving.iter().any(|server| self.cluster_state.gone_since(*server).is_none()) {
                sleep(PAUSE).await;
            }
            for key in SimSetup::prefixes() {
                let get = RangeRequest { key: key.into(), ..RangeRequest::default() };
                let found = soon("a get", async || kv().range(get.clone()).await).await?;
                if found.get_ref().kvs.first().is_none_or(|kv| kv.value != value) {
                    self.violated("lost write", format!("{key} is gone after a scale-in"));
                }
            }
            self.put_at(survivor, "last").await
        };
        for server in leaving {
            self.request_fault(RequestedFault::Retire(*server)).await;
        }
        tokio::select! {
            biased;
            text = self.power_off_until_needed(&removed) => self.violated("removed store", text),
            step = script => step?,
        }
        Ok(())
    }

    async fn resume_with_slow_moves(&self, server: ComputerId) -> ScenarioResult {
        let settings = [("move-bytes-per-second", REGION_BYTES), ("snapshots-receiving-max", 2)];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_string())).into();
        let set = SchedulerSetRequest { settings, resume: vec!["all".to_owned()], ..SchedulerSetRequest::default() };
        let admin = || AdminClient::new(self.connect_at(server));
        soon("setting the rate", async || done(admin().scheduler_set(set.clone()).await?.into_inner().failed)).await
    }

    /// Repeats `member remove` at the server `through` until the member of `server` has left.
    async fn remove_member(&self, server: ComputerId, through: ComputerId) -> ScenarioResult {
        let (id, deadline) =
            (self.cluster_state.machine(server).dir.lock().member_id, Instant::now() + REMOVAL_TIMEOUT);
        let mut cluster = ClusterClient::new(self.connect_at(through));
        loop {
            match timeout(2 * RESPONSE_TIMEOUT, cluster.member_remove(MemberRemoveRequest { id })).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.message() == MEMBER_NOT_FOUND.message => return Ok(()),
                failed if Instant::now() > deadline => {
                    return Err(format!("removing n{server} fails for {REMOVAL_TIMEOUT:?}: {failed:?}"));
                }
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Powers off each removed server at its time. Returns only if a region has no quorum without them, and describes that region.
    async fn power_off_until_needed(&self, removed: &RemovedServers) -> String {
        loop {
            let (removed, servers) = (removed.borrow().clone(), self.cluster_state.servers_by_store());
            let is_removed = |store| servers.get(&store).is_some_and(|server| removed.contains_key(server));
            if let Some(region) = self.cluster_state.truth().without_quorum(is_removed).next() {
                let stores: Vec<_> = servers.keys().filter(|store| is_removed(**store)).collect();
                return format!("no quorum without the removed stores {stores:?}: {region:?}");
            }
            match removed
                .iter()
                .find(|(server, at)| **at <= Instant::now() && self.cluster_state.gone_since(**server).is_none())
            {
                Some((server, _)) => self.request_fault(RequestedFault::PowerOff(*server)).await,
                None => sleep(PAUSE).await,
            }
        }
    }
}
