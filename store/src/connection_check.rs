//! Checks that new connections to and from this store still work (rule V1).
//!
//! Open connections survive a certificate that expires or is replaced by a wrong one, a rotated CA, a new firewall rule, and a stale address.
//! Raft's connections are never idle, so such a store keeps its leaders. But other stores connect on demand, and could not deliver it the
//! shares of transactions, whose keys would stay locked.
//!
//! So the store regularly makes a new connection to a *partner*, a store with which it shares a region, and has the partner call back on
//! another new connection. One success passes the check, so a broken partner fails only its own. The check tests what others experience, and
//! does not need to know the cause. The host's [stall detector](braid_host::liveness::stall_detector) draws the consequences.

use std::sync::Arc;
use std::time::Duration;

use braid_host::Host;
use braid_placement_client::PlacementClient;
use braid_proto::cluster_version::Gate;
use braid_proto::id::StoreId;
use braid_store_client::RegionClient;
use braid_store_client::stores::connection::StoreStreamError;
use braid_world::clocks::MonotonicTime;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause between two checks. Each check that passes costs two handshakes.
const INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a failed check. Two of these exceed [`INTERVAL`]: when all stores fail at once, all are unsure before the first is unfit,
/// and no leader moves.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(2);
const _: () = assert!(2 * INTERVAL_AFTER_FAILURE.as_millis() > INTERVAL.as_millis());

pub struct ConnectionCheck {
    pub store_id: StoreId,
    pub host: Arc<Host>,
    pub cluster: Arc<RegionClient>,
    pub placement: Arc<PlacementClient>,
}

impl ConnectionCheck {
    /// Repeats the check until `stop` is set.
    pub async fn run(self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = self.repeat() => {}
        }
    }

    async fn repeat(&self) {
        let (mut has_passed, mut last_partner) = (true, None);
        loop {
            sleep(if has_passed { INTERVAL } else { INTERVAL_AFTER_FAILURE }).await;
            let result = self.check(last_partner.take()).await;
            let stall_detector = self.host.stall_detector();
            let was_failing = stall_detector.new_connections_fail();
            has_passed = result.is_ok();
            stall_detector.record_connection_check(has_passed);
            match result {
                Ok(partner) => {
                    last_partner = partner;
                    if was_failing {
                        tracing::info!("new connections between this store and others work again");
                    }
                }
                Err((partner, why)) if !was_failing && stall_detector.new_connections_fail() => tracing::warn!(
                    %partner,
                    %why,
                    "new connections between this store and others fail; transferring leadership where possible: check its peer \
                     certificate, its CA file, its address and its firewall"
                ),
                Err(_) => {}
            }
        }
    }

    /// Returns a partner with which new connections work in both directions; `None`: there is no partner to test with. Tries `preferred`
    /// first, and then all others in parallel.
    async fn check(&self, preferred: Option<StoreId>) -> Result<Option<StoreId>, (StoreId, StoreStreamError)> {
        let partners = self.partners();
        // The first check spreads the stores over their partners.
        let spread = (self.store_id.0 as usize).checked_rem(partners.len()).map(|index| partners[index]);
        let Some(first) = preferred.filter(|store| partners.contains(store)).or(spread) else { return Ok(None) };
        let Err(why) = self.cluster.check_connection(first, Some(self.store_id)).await else { return Ok(Some(first)) };
        let mut others = FuturesUnordered::new();
        for partner in partners.into_iter().filter(|partner| *partner != first) {
            others.push(async move { (partner, self.cluster.check_connection(partner, Some(self.store_id)).await) });
        }
        while let Some((partner, result)) = others.next().await {
            if result.is_ok() {
                return Ok(Some(partner));
            }
        }
        Err((first, why))
    }

    /// The stores in other processes that respond on raft's open connections. An outage of the others is not this store's fault.
    fn partners(&self) -> Vec<StoreId> {
        if !self.placement.cluster_version().allows(Gate::Since0_7) {
            return Vec::new();
        }
        let statuses = self.host.support().statuses(MonotonicTime::monotonic());
        let responding = statuses.into_iter().filter(|status| status.held.is_some()).map(|status| StoreId(status.host));
        responding.filter(|store| self.cluster.is_remote(*store)).collect()
    }
}
