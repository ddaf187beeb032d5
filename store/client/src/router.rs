//! Keeps the route table up to date: from placement if a key is unknown, otherwise from what stores say when they reject.
//!
//! Only one question to placement is in progress at a time. Requests that arrive meanwhile wait for it, and ask again only if the answer
//! does not cover their key. So an empty or outdated cache costs placement one question, not one for each request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Region, RouteRequest};
use bytes::Bytes;
use parking_lot::RwLock;
use thiserror::Error;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout_at};

use crate::route_table::{RangeRoutes, Route, RouteTable};
use crate::stores::StoreClients;
use crate::trace::{self, RequestPhase};

/// How many regions to ask for at once. A page of them costs placement little more than a single one.
const ROUTES_PAGE: u32 = 256;

#[derive(Debug, Error)]
pub enum RouteError {
    /// Placement did not answer in time.
    #[error(transparent)]
    Placement(#[from] ClientError),
    /// The cluster is not bootstrapped.
    #[error("the cluster is not ready: {0}")]
    NotReady(String),
    /// Placement knows no region for the key, because the outcome of a split has not been reported yet.
    #[error("the placement driver has no region for the key")]
    Gap,
    /// Other requests were served first, until the deadline.
    #[error("too many requests are waiting for the placement driver")]
    Queue,
}

/// The route table, and the way to fill it.
pub struct Router {
    placement: Arc<PlacementClient>,
    stores: Arc<StoreClients>,
    table: RwLock<RouteTable>,
    /// Notified when stores have sent regions.
    learned: Notify,
    /// How many questions placement has answered.
    completed_queries: AtomicU64,
    /// Identifies the stores' addresses that placement has sent so far. Used only while `query_lock` is held.
    stores_version: AtomicU64,
    /// Locked while placement is asked. Contains the range that the last answer covered.
    query_lock: Mutex<KeyRange>,
}

impl Router {
    pub fn new(placement: Arc<PlacementClient>, stores: Arc<StoreClients>) -> Self {
        Self {
            placement,
            stores,
            table: RwLock::default(),
            learned: Notify::new(),
            stores_version: AtomicU64::new(0),
            completed_queries: AtomicU64::new(0),
            query_lock: Mutex::default(),
        }
    }

    /// The region that holds `key`, an internal key.
    ///
    /// # Errors
    /// If it is unknown, and placement does not answer before the deadline.
    pub async fn find(&self, key: &[u8], deadline: Instant) -> Result<Arc<Route>, RouteError> {
        let seen = self.completed_queries();
        if let Some(route) = self.find_cached(key) {
            return Ok(route);
        }
        // Boxed, here and below, because hardly any request needs it.
        Box::pin(self.await_route(key, seen, deadline)).await
    }

    /// Asks placement, but does not wait for its answer if a store sends the region first.
    async fn await_route(&self, key: &[u8], seen: u64, deadline: Instant) -> Result<Arc<Route>, RouteError> {
        let mut asking = std::pin::pin!(self.query_placement(key, seen, deadline));
        loop {
            // Before the check, so that nothing in between is missed.
            let learned = self.learned.notified();
            if let Some(route) = self.find_cached(key) {
                return Ok(route);
            }
            tokio::select! {
                biased;
                asked = &mut asking => return asked.and_then(|()| self.find_cached(key).ok_or(RouteError::Gap)),
                () = learned => {}
            }
        }
    }

    /// The regions of `range` with their parts of it.
    ///
    /// # Errors
    /// If some are unknown, and placement does not answer before the deadline.
    pub async fn split_by_region(
        &self,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Vec<(Arc<Route>, KeyRange)>, RouteError> {
        let mut asked: Option<Bytes> = None;
        loop {
            let seen = self.completed_queries();
            let missing = match self.table.read().split_by_region(range) {
                RangeRoutes::Known(pieces) => return Ok(pieces),
                RangeRoutes::Unknown(missing) => missing,
            };
            // Each answer must take us further along the range.
            if asked.is_some_and(|asked| missing <= asked) {
                return Err(RouteError::Gap);
            }
            Box::pin(self.query_placement(&missing, seen, deadline)).await?;
            asked = Some(missing);
        }
    }

    /// Whether `route` is still the newest one for `key`.
    pub fn is_current(&self, route: &Arc<Route>, key: &[u8]) -> bool {
        self.table.read().find(key).is_some_and(|known| Arc::ptr_eq(known, route))
    }

    /// Adds regions that a store has sent.
    pub fn learn(&self, regions: Vec<Region>) {
        self.table.write().learn_all(regions);
        self.learned.notify_waiters();
    }

    /// Asks placement for the region of `key` and those after it, unless another request has just done so.
    ///
    /// # Errors
    /// If placement does not answer before the deadline, or has no region for the key.
    pub async fn refresh(&self, key: &[u8], deadline: Instant) -> Result<(), RouteError> {
        self.query_placement(key, self.completed_queries(), deadline).await
    }

    /// Asks placement which keys `region` has now. `None`: it knows no such region.
    ///
    /// # Errors
    /// If placement does not answer before the deadline.
    pub async fn locate(&self, region: RegionId, deadline: Instant) -> Result<Option<KeyRange>, ClientError> {
        let stores_version = self.stores_version.load(Ordering::Relaxed);
        let request = RouteRequest { key: Bytes::new(), limit: ROUTES_PAGE, region_id: region.0, stores_version };
        let routes = self.placement.get_routes(request, deadline).await?.routes;
        let found = routes.into_iter().filter_map(|route| route.region).find(|found| found.id == region.0);
        let range = found.as_ref().map(Region::range);
        self.learn(found.into_iter().collect());
        Ok(range)
    }

    fn completed_queries(&self) -> u64 {
        self.completed_queries.load(Ordering::Acquire)
    }

    /// The same for a request that did not find its route after `seen` answers. A later answer may contain it.
    async fn query_placement(&self, key: &[u8], seen: u64, deadline: Instant) -> Result<(), RouteError> {
        let _wait = trace::wait(RequestPhase::Retry);
        let mut covered = timeout_at(deadline, self.query_lock.lock()).await.map_err(|_| RouteError::Queue)?;
        if self.completed_queries() != seen && covered.contains(key) {
            return Ok(());
        }
        let stores_version = self.stores_version.load(Ordering::Relaxed);
        let request =
            RouteRequest { key: Bytes::copy_from_slice(key), limit: ROUTES_PAGE, region_id: 0, stores_version };
        let answer = self.placement.get_routes(request, deadline).await?;
        metrics::counter!("braid_proxy_route_refreshes_total").increment(1);
        if !answer.not_ready.is_empty() {
            return Err(RouteError::NotReady(answer.not_ready));
        }
        self.stores.learn(&answer.stores);
        let peers = answer.routes.iter().flat_map(|route| &route.region).flat_map(|region| &region.peers);
        self.stores.prepare(peers.map(|peer| StoreId(peer.store_id)));
        self.stores_version.store(answer.stores_version, Ordering::Relaxed);
        let mut regions = answer.routes.iter().filter_map(|route| route.region.as_ref());
        let first = regions.next().ok_or(RouteError::Gap)?;
        let last = regions.next_back().unwrap_or(first);
        // Covers the whole first region, so that requests that wait for its lower keys need not ask again.
        *covered = KeyRange { start: first.start.clone(), end: last.end.clone() };
        let mut table = self.table.write();
        for route in answer.routes {
            table.learn(route.region.unwrap_or_default(), StoreId(route.leader_store));
        }
        drop(table);
        self.completed_queries.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// The regions that `store` is believed to lead.
    pub fn led_by(&self, store: StoreId) -> Vec<Arc<Route>> {
        self.table.read().iter().filter(|route| route.leader() == Some(store)).cloned().collect()
    }

    /// The region that holds `key`, if it is known.
    pub fn find_cached(&self, key: &[u8]) -> Option<Arc<Route>> {
        self.table.read().find(key).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use braid_proto::id::ClusterId;
    use braid_proto::pb::RegionEpoch;
    use futures::FutureExt as _;

    use super::*;
    use crate::stores::ConnectionPolicy;

    #[tokio::test]
    async fn a_region_that_a_store_sends_ends_the_wait_for_placement() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let placement = Arc::new(PlacementClient::new(vec![silent.local_addr().unwrap().to_string()]));
        let stores = StoreClients::new(ClusterId(1), Arc::default(), ConnectionPolicy::OnDemand, Default::default());
        let router = Router::new(placement, Arc::new(stores));
        let mut finding = Box::pin(router.find(b"key", Instant::now() + Duration::from_secs(60)));
        assert!(finding.as_mut().now_or_never().is_none());
        router.learn(vec![Region { id: 7, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), ..Region::default() }]);
        assert_eq!(finding.await.unwrap().region, RegionId(7));
    }
}
