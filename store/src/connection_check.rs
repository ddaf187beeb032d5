//! Checks that new connections to and from this store still work (rule V1).
//!
//! Open connections survive a certificate that expires or is replaced by a wrong one, a rotated CA, a new firewall rule, and a stale address.
//! Raft's connections are never idle, so such a store keeps its leaders. But other stores connect on demand, and could not deliver it the
//! shares of transactions, whose keys would stay locked.
//!
//! 1. The store regularly makes a new connection to a *partner*, a store with which it shares a region, and has the partner call back on
//!    another new connection. One success passes the check. So the check tests what others experience, whatever the cause.
//! 2. If that fails with all partners, they may be the broken ones. The store asks two *witnesses*, partners to which it keeps a connection
//!    open, to connect to its other partners. The store is at fault only if a witness reaches most of them.
//! 3. The host's [stall detector](braid_host::liveness::stall_detector) draws the consequences. A store that is not at fault stays fit, so
//!    when all certificates expire together, no leader moves, and a store with a stalled disk still finds successors.

use std::sync::Arc;
use std::time::Duration;

use braid_common::pool::PoolPeer;
use braid_host::Host;
use braid_proto::id::StoreId;
use braid_store_client::RegionClient;
use braid_store_client::stores::CheckedOver;
use braid_store_client::stores::connection::StoreStreamError;
use braid_world::backoff::Backoff;
use braid_world::clocks::MonotonicTime;
use futures::future::join_all;
use tokio::time::sleep;

/// The pause after a check that has passed. Each such check costs two handshakes.
const INTERVAL: Duration = Duration::from_secs(3);
/// The pauses after checks that have failed in a row.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 8_000);
/// How many partners serve as witnesses. One of them may be broken too.
const WITNESSES: usize = 2;
/// With waits for a CPU of this many milliseconds, the steps of a handshake together can exceed its time limit.
const CPU_WAIT_MS_MAX: u32 = 100;

pub struct ConnectionCheck {
    pub store_id: StoreId,
    pub host: Arc<Host>,
    pub cluster: Arc<RegionClient>,
}

impl ConnectionCheck {
    /// Repeats the check for ever.
    pub async fn run(self) {
        let (mut pause, mut backoff) = (INTERVAL, BACKOFF);
        let mut witness_connections: Vec<PoolPeer> = Vec::new();
        loop {
            sleep(pause).await;
            let partners = self.partners();
            // A store that is already broken could no longer make these connections.
            let addresses = partners.iter().take(WITNESSES).filter_map(|witness| self.cluster.remote_address(*witness));
            let held: Vec<PoolPeer> = addresses.map(|address| PoolPeer::at(&address)).collect();
            held.iter().skip(witness_connections.len()).for_each(PoolPeer::probe_now);
            witness_connections = held;
            let fault = match self.check(&partners).await {
                Ok(()) => {
                    (pause, backoff) = (INTERVAL, BACKOFF);
                    None
                }
                Err(why) => {
                    pause = backoff.advance();
                    self.is_at_fault(&partners).await.then_some(why)
                }
            };
            self.record(fault);
        }
    }

    /// Passes if new connections work in both directions with one of `partners`, or if there are none. Returns the error with the first.
    async fn check(&self, partners: &[StoreId]) -> Result<(), StoreStreamError> {
        let check = |partner| self.cluster.check_connection(partner, CheckedOver::NewConnection, Some(self.store_id));
        let Some((first, others)) = partners.split_first() else { return Ok(()) };
        let Err(why) = check(*first).await else { return Ok(()) };
        if join_all(others.iter().copied().map(check)).await.iter().any(Result::is_ok) { Ok(()) } else { Err(why) }
    }

    /// Whether a witness can make new connections to most of the other `partners`, with none of which this store could.
    async fn is_at_fault(&self, partners: &[StoreId]) -> bool {
        // A store that lacks CPU misses the time limits. Its leaders would only overload the next one.
        if self.host.pace().cpu_wait_ms() >= CPU_WAIT_MS_MAX {
            return false;
        }
        for &witness in partners.iter().take(WITNESSES) {
            let mut calls = Vec::new();
            for &other in partners.iter().filter(|other| **other != witness) {
                calls.push(self.cluster.check_connection(witness, CheckedOver::SharedConnection, Some(other)));
            }
            let results = join_all(calls).await;
            if 2 * results.iter().filter(|result| result.is_ok()).count() > results.len() {
                return true;
            }
        }
        false
    }

    /// Tells the stall detector whether this store is at fault, and logs when that changes its fitness.
    fn record(&self, fault: Option<StoreStreamError>) {
        let stall_detector = self.host.stall_detector();
        let was_failing = stall_detector.new_connections_fail();
        stall_detector.record_connection_check(fault.is_none());
        match fault {
            Some(why) if !was_failing && stall_detector.new_connections_fail() => tracing::warn!(
                %why,
                "new connections between this store and others fail; transferring leadership where possible: check its peer \
                 certificate, its CA file, its address and its firewall"
            ),
            None if was_failing => tracing::info!("this store's new connections no longer keep it from leading"),
            _ => {}
        }
    }

    /// The stores in other processes that respond on raft's open connections. Those with the next higher ids come first, so that the stores
    /// of a cluster have different first partners.
    fn partners(&self) -> Vec<StoreId> {
        let statuses = self.host.support().statuses(MonotonicTime::monotonic());
        let responding = statuses.into_iter().filter(|status| status.held.is_some()).map(|status| StoreId(status.host));
        let mut partners: Vec<StoreId> =
            responding.filter(|store| self.cluster.remote_address(*store).is_some()).collect();
        partners.sort_by_key(|partner| partner.0.wrapping_sub(self.store_id.0));
        partners
    }
}
