//! The etcd leases that delete events after their TTL. As in API servers, the events of a minute share one.

use std::time::{Duration, Instant};

use braid_proto::etcd::etcdserverpb::LeaseGrantRequest;
use tonic::Status;

use crate::client::LeaseConnection;

/// How long a lease is used for new events.
const REUSE: Duration = Duration::from_secs(60);
/// How many events a lease is used for.
const EVENTS: u64 = 1_000;

/// The current lease of one API server.
#[derive(Default)]
pub struct EventLease {
    id: i64,
    granted: Option<Instant>,
    events: u64,
}

impl EventLease {
    /// The lease for one more event. If a new one is needed, it is granted with this TTL in seconds.
    pub async fn next(&mut self, leases: &mut LeaseConnection, ttl: i64) -> Result<i64, Status> {
        let fresh = self.granted.is_some_and(|granted| granted.elapsed() < REUSE);
        if !fresh || self.events >= EVENTS {
            let granted = leases.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner();
            *self = Self { id: granted.id, granted: Some(Instant::now()), events: 0 };
        }
        self.events += 1;
        Ok(self.id)
    }
}
