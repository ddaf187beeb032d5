//! Limits the client connections of a proxy, because each takes memory.
//!
//! Like the limit of idle streams, it has a reserve. A host may use that while it has fewer connections than the reserve has left. So one
//! that leaks connections does not lock out probes, administrators and other clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use parking_lot::Mutex;

use super::{RESERVE_SHARE, host_of};

/// TLS takes half as much memory again.
const PLAIN_WEIGHT: usize = 2;
const TLS_WEIGHT: usize = 3;

#[derive(Debug)]
pub struct ConnectionLimit {
    /// The number of connections without TLS.
    max: usize,
    open: Mutex<OpenConnections>,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    of: Arc<ConnectionLimit>,
    host: String,
    weight: usize,
}

#[derive(Debug, Default)]
struct OpenConnections {
    /// The sum of their weights.
    total: usize,
    /// No count is 0.
    by_host: BTreeMap<String, usize>,
}

impl ConnectionLimit {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, open: Mutex::default() })
    }

    /// Counts a connection from the address `from`. `None`: there are too many, and the caller must close it.
    pub fn begin(self: &Arc<Self>, from: &str, has_tls: bool) -> Option<ConnectionPermit> {
        let (mut open, host) = (self.open.lock(), host_of(from).to_owned());
        let own = open.by_host.get(&host).copied().unwrap_or(0);
        let (used, weight) = (open.total / PLAIN_WEIGHT, if has_tls { TLS_WEIGHT } else { PLAIN_WEIGHT });
        if used >= self.max && used - self.max + own >= self.max / RESERVE_SHARE {
            self.record_rejection(&open);
            return None;
        }
        open.total += weight;
        open.by_host.insert(host.clone(), own + 1);
        Some(ConnectionPermit { of: Arc::clone(self), host, weight })
    }

    fn record_rejection(&self, open: &OpenConnections) {
        metrics::counter!("braid_connections_refused_total").increment(1);
        if limits_reached::reached(ClientBound::Connections)
            && let Some((busiest_host, its_connections)) = open.by_host.iter().max_by_key(|(_, count)| **count)
        {
            tracing::warn!(
                max = self.max,
                busiest_host,
                its_connections,
                "rejected a connection: the memory allows no more; close unused connections, or add memory or proxies"
            );
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.of.open.lock();
        open.total -= self.weight;
        if let Some((host, own @ 2..)) = open.by_host.remove_entry(&self.host) {
            open.by_host.insert(host, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_that_leaks_connections_leaves_some_for_the_next() {
        let limit = ConnectionLimit::new(800);
        let leak =
            |host: &str| (0..).map_while(|port: u16| limit.begin(&format!("{host}:{port}"), false)).collect::<Vec<_>>();
        let leaked = ["10.0.0.1", "10.0.0.2", "[::1]"].map(leak);
        assert_eq!(leaked.each_ref().map(Vec::len), [800, 50, 25]);
        drop(leaked);
        let with_tls: Vec<_> = std::iter::from_fn(|| limit.begin("10.0.0.1:1", true)).collect();
        assert_eq!(with_tls.len(), 534);
        drop(with_tls);
        let open = limit.open.lock();
        assert!(open.total == 0 && open.by_host.is_empty());
    }
}
