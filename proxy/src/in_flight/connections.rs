//! Charges client connections to the memory budget, and refuses those that do not fit.
//!
//! - Connections stop short of the budget's ceiling, so that those that are open can still add streams and watches.
//! - Connections with many streams and watches stop [shorter still](reserved_bytes), so that new connections are admitted beside them.
//! - The connections of one host leave some memory to other hosts. They may take most of it, because the host may be a load balancer.
//! - A few connections from the server's own machine are admitted beyond both limits, so that an administrator gets in. They
//!   may open no streams, or the watchers of a local fleet would keep them all.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_common::budget::{MemoryBudget, Overhead, OverheadCharge, WaitQueue, wait_in};
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::host_of;

/// The memory of an idle connection without streams, and what TLS adds to that.
pub const CONNECTION_BYTES: usize = 32 << 10;
const TLS_BYTES: usize = 17 << 10;
/// New connections leave the ceiling divided by this to the streams and watches of open ones.
const RESERVE_SHARE: usize = 16;
/// The connections of a host may take this many times the memory that is left for other hosts.
const HOST_SHARE_FACTOR: usize = 16;
/// So many connections from the server's own machine are admitted beyond the limits.
const LOCAL_EXTRA_MAX: usize = 32;
/// The memory of a connection that waits for room, apart from TLS. Waiting connections take at most a quarter of [`reserved_bytes`].
const WAITING_BYTES: usize = 1 << 10;

/// The client connections of a proxy, on all its ports.
#[derive(Debug)]
pub struct ConnectionLimit {
    budget: MemoryBudget,
    open: Mutex<OpenConnections>,
    /// The connections that wait for room, and a permit for each [`WAITING_BYTES`] that they may take.
    queue: WaitQueue,
    waiting: Semaphore,
}

/// A connection that asks to be admitted.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOrigin<'a> {
    /// The client's address.
    pub from: &'a str,
    pub has_tls: bool,
    /// Whether the client runs on the server's machine.
    pub is_local: bool,
}

/// Counts a connection until the permit is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    of: Arc<ConnectionLimit>,
    host: String,
    is_local_extra: bool,
    _charge: OverheadCharge,
}

#[derive(Debug, Default)]
struct OpenConnections {
    /// The number of connections of each host that has any.
    by_host: BTreeMap<String, usize>,
    /// The number of local connections that were admitted beyond the limits.
    local_extra: usize,
}

/// The memory that connections with many streams and watches must leave free. New connections may take half of it. The other half is for
/// each connection's first streams and watches.
pub fn reserved_bytes(budget: &MemoryBudget) -> usize {
    2 * (budget.idle_bytes_max() / RESERVE_SHARE)
}

impl ConnectionLimit {
    pub fn new(budget: MemoryBudget) -> Arc<Self> {
        let waiting = (budget.idle_bytes_max() / RESERVE_SHARE / 2 / WAITING_BYTES).min(Semaphore::MAX_PERMITS);
        Arc::new(Self { budget, open: Mutex::default(), queue: Arc::default(), waiting: Semaphore::new(waiting) })
    }

    /// Admits a connection. If there is no room, calls `make_room`, and waits until the time that it returns. Returns `None` if the caller
    /// must close the connection.
    pub async fn admit(
        self: &Arc<Self>,
        origin: ConnectionOrigin<'_>,
        make_room: impl FnOnce() -> Instant,
    ) -> Option<ConnectionPermit> {
        let mut permit = self.try_admit(origin);
        if permit.is_some() {
            return permit;
        }
        let (deadline, bytes) = (make_room(), WAITING_BYTES + origin.tls_bytes());
        if let Ok(_waiting) = self.waiting.try_acquire_many((bytes / WAITING_BYTES) as u32) {
            let is_admitted = || {
                permit = self.try_admit(origin);
                permit.is_some()
            };
            wait_in(&self.queue, deadline, is_admitted).await;
        }
        if permit.is_none() {
            self.record_rejection();
        }
        permit
    }

    fn try_admit(self: &Arc<Self>, origin: ConnectionOrigin<'_>) -> Option<ConnectionPermit> {
        let (mut open, host) = (self.open.lock(), host_of(origin.from));
        let (own, bytes) = (open.by_host.get(host).copied().unwrap_or(0), CONNECTION_BYTES + origin.tls_bytes());
        let room = self.budget.idle_room().saturating_sub(self.budget.idle_bytes_max() / RESERVE_SHARE);
        let fits = bytes <= room.min(self.budget.room(Overhead::Connection)) && own * bytes / HOST_SHARE_FACTOR <= room;
        let is_local_extra = !fits && origin.is_local && open.local_extra < LOCAL_EXTRA_MAX;
        if !fits && !is_local_extra {
            return None;
        }
        open.local_extra += usize::from(is_local_extra);
        open.by_host.insert(host.to_owned(), own + 1);
        let charge = self.budget.take_overhead_anyway(Overhead::Connection, bytes);
        Some(ConnectionPermit { of: Arc::clone(self), host: host.to_owned(), is_local_extra, _charge: charge })
    }

    fn record_rejection(&self) {
        metrics::counter!("braid_connections_refused_total").increment(1);
        if limits_reached::reached(ClientBound::Connections)
            && let Some((busiest_host, its_connections)) =
                self.open.lock().by_host.iter().max_by_key(|(_, count)| **count)
        {
            tracing::warn!(
                busiest_host,
                its_connections,
                connection_bytes = self.budget.overhead(Overhead::Connection),
                stream_bytes = self.budget.overhead(Overhead::Stream),
                watch_bytes = self.budget.overhead(Overhead::Watch),
                "rejected a connection: the memory allows no more; close unused connections, or add memory or proxies"
            );
        }
    }
}

impl ConnectionOrigin<'_> {
    fn tls_bytes(self) -> usize {
        if self.has_tls { TLS_BYTES } else { 0 }
    }
}

impl ConnectionPermit {
    /// Whether the connection was admitted beyond the limits, because it comes from the server's own machine.
    pub fn is_local_extra(&self) -> bool {
        self.is_local_extra
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.of.open.lock();
        open.local_extra -= usize::from(self.is_local_extra);
        if let Some((host, own @ 2..)) = open.by_host.remove_entry(&self.host) {
            open.by_host.insert(host, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// The budget of a process with 256 MiB has room for 2,880 connections.
    fn limit() -> Arc<ConnectionLimit> {
        ConnectionLimit::new(MemoryBudget::new(64 << 20))
    }

    fn remote(from: &str) -> ConnectionOrigin<'_> {
        ConnectionOrigin { from, has_tls: false, is_local: false }
    }

    fn leak(limit: &Arc<ConnectionLimit>, origin: ConnectionOrigin<'_>) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| limit.try_admit(origin)).collect()
    }

    /// Connects once from each of many hosts, until one is refused.
    fn fleet(limit: &Arc<ConnectionLimit>) -> Vec<ConnectionPermit> {
        (0..u16::MAX).map_while(|host| limit.try_admit(remote(&format!("host{host}:1")))).collect()
    }

    #[test]
    fn each_host_that_leaks_connections_leaves_some_for_the_next() {
        let limit = limit();
        let leaked = ["10.0.0.1:1", "10.0.0.2:1", "[::1]:1"].map(|from| leak(&limit, remote(from)));
        assert_eq!(leaked.each_ref().map(Vec::len), [2_711, 160, 9]);
        drop(leaked);
        assert_eq!(leak(&limit, ConnectionOrigin { has_tls: true, ..remote("10.0.0.1:1") }).len(), 1_771);
        assert!(limit.budget.used() == 0 && limit.open.lock().by_host.is_empty());
    }

    #[test]
    fn a_fleet_at_the_limit_leaves_room_for_streams_and_for_an_administrator() {
        let limit = limit();
        let fleet = fleet(&limit);
        assert_eq!((fleet.len(), limit.budget.room(Overhead::Stream)), (2_880, 6 << 20));
        for _ in 0..2 {
            let local = leak(&limit, ConnectionOrigin { is_local: true, ..remote("127.0.0.1:1") });
            assert_eq!(local.len(), LOCAL_EXTRA_MAX);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_waits_for_room_until_its_deadline() {
        let (limit, wait) = (limit(), Duration::from_secs(8));
        let mut fleet = fleet(&limit);
        let admit = || limit.admit(remote("10.0.0.1:1"), || Instant::now() + wait);
        let free_one = async {
            sleep(wait / 2).await;
            fleet.pop();
        };
        let (first, second, ()) = futures::join!(admit(), admit(), free_one);
        assert!(first.is_some() && second.is_none());
    }
}
