//! Checks on the disks that every replica catches up soon after faults end. Clients cannot tell, because a quorum serves them.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use tokio::time::{Instant, sleep, timeout};

use super::fault_scenarios::{KEY, ScenarioResult};
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients, call};
use crate::computers::ComputerExit;
use crate::faults::RequestedFault;
use crate::net::ComputerId;

/// Enough to reconnect and send a raft snapshot.
const AFTER_PARTITION: Duration = Duration::from_secs(6);
/// Also enough for restarts, address changes and elections.
const AFTER_FAULTS: Duration = Duration::from_secs(15);
/// Sequential puts at the start of a partition: more than the 256 appends of raft's in-flight window.
const BURST_PUTS: u32 = 300;
/// The pause between later puts, which keep the leader awake.
const PUT_INTERVAL: Duration = Duration::from_millis(400);

impl SimClients {
    /// Runs beside the clients of a cluster without permanently slow links, disks or threads.
    pub async fn check_catch_up_after_faults(self) -> ComputerExit {
        while !*self.healed.borrow() {
            sleep(PAUSE).await;
        }
        self.check_catch_up(AFTER_FAULTS).await;
        Ok(())
    }

    /// Partitions the `follower` under writes, until its connections have timed out. Does so twice, because raft sometimes learns of
    /// the loss from the transport.
    pub(super) async fn partition_follower(
        &self,
        seed: u64,
        [other, leader, follower]: [ComputerId; 3],
    ) -> ScenarioResult {
        let (mut random, channel) = (Random::new(seed, 34_000), self.connect_at(leader));
        self.lead_placement(leader).await?;
        for _ in 0..2 {
            let length = Duration::from_millis(5_000 + random.below(2_000));
            for server in [other, leader] {
                self.request_fault(RequestedFault::Cut(follower, server, length)).await;
            }
            let (end, mut puts) = (Instant::now() + length, 0);
            while Instant::now() < end {
                let response = timeout(RESPONSE_TIMEOUT, call(channel.clone(), KvOpRequest::put(KEY, "missed"))).await;
                puts += u32::from(response.is_ok_and(|response| response.revision().is_some()));
                if puts >= BURST_PUTS {
                    sleep(PUT_INTERVAL).await;
                }
            }
            if puts < BURST_PUTS {
                return Err(format!("only {puts} puts succeed during a partition of {length:?}"));
            }
            self.check_catch_up(AFTER_PARTITION).await;
        }
        Ok(())
    }

    /// Checks that each replica applies `within` this time what any replica of its region has applied by now, unless it is removed.
    async fn check_catch_up(&self, within: Duration) {
        let (deadline, applied) = (Instant::now() + within, self.cluster_state.applied_indexes());
        let mut lagging = Vec::new();
        for (id, region) in self.cluster_state.truth().regions {
            let target = applied.values().filter_map(|regions| regions.get(&id).copied()).max().unwrap_or(0);
            lagging.extend(region.peers.into_iter().map(|peer| (id, peer, target)));
        }
        while !lagging.is_empty() && Instant::now() < deadline {
            sleep(PAUSE).await;
            let (truth, applied) = (self.cluster_state.truth(), self.cluster_state.applied_indexes());
            lagging.retain(|(id, peer, target)| {
                let exists = truth.regions.get(id).is_some_and(|region| region.peers.iter().any(|it| it.id == peer.id));
                exists && applied.get(&peer.store_id).is_some_and(|regions| regions.get(id) < Some(target))
            });
        }
        for (id, peer, target) in lagging {
            let text =
                format!("{within:?} after the faults, r{id} on s{} has not applied entry {target}", peer.store_id);
            self.violated("lagging replica", text);
        }
    }
}
