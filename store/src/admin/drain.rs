//! Transfers all leaders away before a shutdown, so that no region needs an election.
//!
//! The set of leaders still changes meanwhile: a split adds one, and so does a transfer that began before the drain was announced. So
//! passes repeat until no peer leads or campaigns. Each pass starts a small batch, because a region serves nothing during its transfer, and
//! transfers that run together wait for each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::RegionId;
use braid_proto::pb::{LeaderCause, Region, TransferLeaderRequest};
use braid_world::backoff::Backoff;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::AdminExecutor;
use crate::region::RegionPeer;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long each successor may take to apply its log.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(300);
/// How long transfers to this store may still arrive after the drain was announced.
const INCOMING_WAIT: Duration = Duration::from_millis(50);
/// Transfers in a batch, unless that makes more than [`BATCHES_MAX`].
const BATCH_REGIONS: usize = 16;
const BATCHES_MAX: usize = 20;
/// After this time the next batch starts anyway, so that slow disks or stuck regions do not use up the timeout.
const BATCH_WAIT: Duration = Duration::from_millis(50);
const RETRY: Backoff = Backoff::from_millis(2, 100);
/// Up to so many stores, all leaders follow the sequencer. With more, they are spread.
const COLOCATED_STORES_MAX: usize = 3;

const _: () = assert!(BATCH_WAIT.as_millis() * BATCHES_MAX as u128 <= DRAIN_TIMEOUT.as_millis() / 3);

impl AdminExecutor {
    /// Call after `Host::begin_drain`. `colocated`: the stores at the sequencer's address.
    pub async fn drain(&self, colocated: &[u64]) {
        let mut stores = BTreeSet::new();
        for region in self.regions.all() {
            stores.extend(region.handle().region().peers.iter().map(|peer| peer.store_id));
        }
        if stores.len() <= 1 {
            return;
        }
        let preferred: &[u64] = if stores.len() <= COLOCATED_STORES_MAX { colocated } else { &[] };
        if timeout(plus_round_trips(DRAIN_TIMEOUT), self.drain_in_batches(preferred)).await.is_err() {
            tracing::warn!("some leaders were not transferred before shutdown; their regions will hold elections");
        }
    }

    async fn drain_in_batches(&self, preferred: &[u64]) {
        let settled = Instant::now() + plus_round_trips(INCOMING_WAIT).min(plus_round_trips(DRAIN_TIMEOUT) / 3);
        let (mut transfers, mut running) = (FuturesUnordered::new(), BTreeSet::<RegionId>::new());
        let mut batch = BATCH_REGIONS;
        loop {
            let mut due = self.regions.all();
            due.retain(|region| !running.contains(&region.id()) && self.needs_transfer(region));
            if due.is_empty() && running.is_empty() {
                if Instant::now() >= settled {
                    return;
                }
                sleep_until(settled).await;
            }
            due.sort_unstable_by_key(|region| region.id());
            batch = batch.max(due.len().div_ceil(BATCHES_MAX));
            for region in due.into_iter().take(batch) {
                running.insert(region.id());
                transfers.push(self.drain_region(region, preferred));
            }
            let finished = async {
                while let Some(id) = transfers.next().await {
                    running.remove(&id);
                }
            };
            _ = timeout(BATCH_WAIT, finished).await;
        }
    }

    /// False also if no other store could take over, as when the whole cluster stops.
    fn needs_transfer(&self, region: &RegionPeer) -> bool {
        may_lead(region) && !self.successors(&region.handle().region(), &[]).is_empty()
    }

    /// Retries, because a region rejects transfers during an election, a split or a configuration change.
    async fn drain_region(&self, region: Arc<RegionPeer>, preferred: &[u64]) -> RegionId {
        let mut backoff = RETRY;
        while self.needs_transfer(&region) && !self.try_successors(&region, preferred).await {
            sleep(backoff.advance()).await;
        }
        region.id()
    }

    /// Returns whether one has taken over. Prefers one that applies its log in time, but any other is still better than an election.
    async fn try_successors(&self, region: &Arc<RegionPeer>, preferred: &[u64]) -> bool {
        let current = region.handle().region();
        for successor_wait in [Some(plus_round_trips(SUCCESSOR_WAIT)), None] {
            for to_store in self.successors(&current, preferred) {
                let request = TransferLeaderRequest { region_id: current.id, epoch: current.epoch, to_store };
                let response = self.transfer(Arc::clone(region), request, LeaderCause::Stopping, successor_wait).await;
                if response.failed.is_empty() {
                    // A refusal concerns the region, so another successor would not help.
                    return response.refusal.is_none();
                }
            }
        }
        false
    }

    /// The stores that could lead `region`, best first.
    fn successors(&self, region: &Region, preferred: &[u64]) -> Vec<u64> {
        let voters = region.peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id);
        rank(voters.filter(|store| self.host.can_transfer_to(*store)).collect(), region.id, preferred)
    }
}

/// Whether the peer leads, or soon may: the child of a split campaigns only once the split is durable.
fn may_lead(region: &RegionPeer) -> bool {
    region.handle().is_leader_or_candidate() || region.awaits_leader()
}

fn rank(mut stores: Vec<u64>, region_id: u64, preferred: &[u64]) -> Vec<u64> {
    // Hashed, because region ids are often a fixed distance apart.
    let hash = (region_id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize;
    let first = (hash * stores.len()) >> 16;
    stores.rotate_left(first);
    stores.sort_by_key(|store| !preferred.contains(store));
    stores
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, RegionEpoch};

    use super::*;
    use crate::tests::TestStore;

    #[tokio::test]
    async fn drain_waits_for_the_child_of_a_split_before_it_campaigns() {
        let store = TestStore::open(0);
        let (epoch, peers) = (RegionEpoch { conf_ver: 1, version: 2 }, vec![Peer::voter(1, 1), Peer::voter(2, 2)]);
        let child = Region { id: 2, epoch: Some(epoch), peers, ..Region::default() };
        store.regions.before_split(RegionId(1), &child);
        store.host.create_regions(vec![child]).expect("created");
        assert!(may_lead(&store.regions.get(RegionId(2)).expect("just created")));
        store.close().await;
    }

    #[test]
    fn leaders_go_to_the_preferred_store_or_are_spread() {
        let on_third = |preferred: &[u64]| (1..=100).filter(|id| rank(vec![2, 3], 4 * id, preferred)[0] == 3).count();
        assert_eq!(on_third(&[3]), 100);
        assert!((40..=60).contains(&on_third(&[])));
    }
}
