//! After a recovery, every key with a lease is in a range that the lease's record lists again (rule L1).
//!
//! A region that has continued from an older copy may have keys of a lease that has ended. If the region of the records has gone back, or
//! is empty now, keys in any region may have lost their lease, or their range in its record. So every store goes through the leases of all
//! its replicas, and through those that its leaders would accept without asking:
//!
//! 1. The range is registered, as before a put.
//! 2. If there is no such lease, it is granted with that range and no time to live. Clients cannot renew it, and it ends like any other
//!    one: so locks, watches and a new lease with the same id are taken care of, whatever happens to this store.
//!
//! Both steps are harmless if the keys are gone already, so a replica may lag, and all replicas may ask.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_host::Host;
use braid_proto::election_timing;
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::region_request::Op;
use braid_proto::pb::{GrantLeaseRequest, LeaseRange, RegisterLeaseRequest, region_response};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::regions::RegionCall;
use braid_store_core::view::Damaged;
use braid_world::backoff::Backoff;
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::engine;
use crate::regions::RegionRegistry;

/// The number of leases that are read from the index at once.
const PAGE: usize = 1_024;
/// The number of leases that are checked at the same time.
const CONCURRENCY: usize = 32;
/// How long one request to the region of a lease may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed attempt. It grows long, because the lease's region may be waiting for an administrator.
const BACKOFF: Backoff = Backoff::from_millis(200, 10_000);

/// The checks of one process. Placement asks until it has heard that a check is done, so nothing is stored.
#[derive(Default)]
pub struct LeaseCheck {
    /// The last recovery that placement has named, and its check.
    begun: Option<(u64, JoinHandle<()>)>,
    done: Arc<AtomicU64>,
}

impl LeaseCheck {
    /// Begins the check after `recovery`, unless that check has begun already, or `recovery` is 0.
    pub fn begin(&mut self, recovery: u64, host: &Arc<Host>, regions: &Arc<RegionRegistry>) {
        if recovery == 0 || self.begun.as_ref().is_some_and(|(begun, _)| *begun == recovery) {
            return;
        }
        self.stop();
        let (host, regions, done) = (Arc::clone(host), Arc::clone(regions), Arc::clone(&self.done));
        let check = async move {
            if let Err(Damaged(why)) = check_all(&host, &regions).await {
                tracing::error!(why, "cannot read the leases of local keys; only other replicas will verify them");
            }
            done.store(recovery, Ordering::Release);
        };
        self.begun = Some((recovery, tokio::spawn(check)));
    }

    /// The last recovery whose check is done; 0: none.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Acquire)
    }

    fn stop(&mut self) {
        if let Some((_, check)) = self.begun.take() {
            check.abort();
        }
    }
}

impl Drop for LeaseCheck {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn check_all(host: &Arc<Host>, regions: &RegionRegistry) -> Result<(), Damaged> {
    let cluster = &*regions.context().cluster;
    // First, because these include the leases of puts that are not in the index yet.
    for region in regions.all() {
        let (leases, range) = (region.pipeline().attached_leases(), region.handle().region().range());
        stream::iter(leases).for_each_concurrent(CONCURRENCY, |id| check(cluster, id, range.clone())).await;
    }
    let mut from = Some(Vec::new());
    while from.is_some() {
        let host = Arc::clone(host);
        let read = world::off_thread(move || page(&host, from)).await;
        let (found, next) = read.map_err(|error| Damaged(error.to_string()))??;
        from = next;
        stream::iter(found).for_each_concurrent(CONCURRENCY, |(id, range)| check(cluster, id, range)).await;
    }
    Ok(())
}

/// Leases, each with the range of a region that has keys of it, and where the index continues.
type LeasePage = (Vec<(i64, KeyRange)>, Option<Vec<u8>>);

fn page(host: &Host, mut from: Option<Vec<u8>>) -> Result<LeasePage, Damaged> {
    let around = |key: &[u8]| {
        // Its replica may just have been split or destroyed.
        let range = host.handle_at(key).map(|handle| handle.region().range()).filter(|range| range.contains(key));
        range.unwrap_or_else(|| KeyRange::single(Bytes::copy_from_slice(key)))
    };
    let (db, mut found) = (host.db(), Vec::new());
    while from.is_some() && found.len() < PAGE {
        found.extend(engine::next_attached(&db, &mut from, around)?);
    }
    Ok((found, from))
}

/// Returns once the record of the lease `id` has `range`. A missing lease is granted with that range, so that its expiry deletes the keys.
async fn check(cluster: &RegionClient, id: i64, range: KeyRange) {
    let (anchor, range) = (lease_key(id), LeaseRange { start: range.start, end: range.end });
    let register = Op::RegisterLease(RegisterLeaseRequest { id, range: Some(range.clone()) });
    let grant = Op::GrantLease(GrantLeaseRequest { id, ttl: 0, ranges: vec![range], has_ended: false });
    for attempt in 0.. {
        let mut response = send_request(cluster, &anchor, &register).await;
        if matches!(&response, Some(region_response::Result::RegisterLease(response)) if !response.found) {
            response = send_request(cluster, &anchor, &grant).await;
        }
        match response {
            Some(region_response::Result::RegisterLease(_) | region_response::Result::GrantLease(_)) => return,
            other => tracing::debug!(?other, lease = id, "lease verification is pending"),
        }
        sleep(BACKOFF.after(attempt)).await;
    }
}

async fn send_request(cluster: &RegionClient, anchor: &[u8], op: &Op) -> Option<region_response::Result> {
    let region_call = RegionCall { anchor, within: |_: &_| true, op };
    Box::pin(cluster.call(region_call, RequestContext::internal(election_timing::plus_elections(REQUEST_TIMEOUT))))
        .await
        .ok()
}
