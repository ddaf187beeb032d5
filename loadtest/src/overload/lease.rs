//! A short lease that is renewed as etcd's clients do it, on a connection of its own.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Context;
use braid_proto::etcd::etcdserverpb::LeaseGrantRequest;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use crate::client::{EndpointAddress, LeaseConnection};
use crate::compare::READY;
use crate::keep_alive::KeepAliveClient;

const TTL_SECONDS: i64 = 3;
/// From one renewal to the next: a third of the TTL.
const INTERVAL: Duration = Duration::from_secs(1);

/// The lease.
#[derive(Debug)]
pub struct RenewedLease {
    leases: LeaseConnection,
    id: i64,
    /// None at first, and after an error.
    stream: Option<KeepAliveClient>,
}

impl RenewedLease {
    /// Grants it.
    pub async fn grant(endpoint: &EndpointAddress) -> anyhow::Result<Self> {
        let mut leases = LeaseConnection::new(endpoint.channel_lazy());
        let granted = timeout(READY, leases.lease_grant(LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 })).await;
        let granted = granted.context("the grant of a lease got no answer")?.context("cannot grant a lease")?;
        Ok(Self { leases, id: granted.get_ref().id, stream: None })
    }

    /// Renews it while `work` runs. Also returns whether it was alive afterwards, or an error if the server does not say.
    pub async fn during<T>(mut self, work: impl Future<Output = T>) -> (T, anyhow::Result<bool>) {
        let is_over = Cell::new(false);
        let (mut work, mut renewing) = (std::pin::pin!(work), std::pin::pin!(self.keep(&is_over)));
        let done = tokio::select! {
            done = &mut work => done,
            lived = &mut renewing => return (work.await, Ok(lived)),
        };
        is_over.set(true);
        (done, timeout(READY, renewing).await.with_context(|| format!("no renewal succeeded within {READY:?}")))
    }

    /// False once the lease is gone; true after a renewal that began when the work was over.
    async fn keep(&mut self, is_over: &Cell<bool>) -> bool {
        loop {
            let (is_last, next) = (is_over.get(), Instant::now() + INTERVAL);
            match self.renew().await {
                Ok(ttl) if ttl <= 0 => return false,
                Ok(_) if is_last => return true,
                _ => sleep_until(next).await,
            }
        }
    }

    /// Returns the new TTL.
    async fn renew(&mut self) -> Result<i64, Status> {
        let (stream, response) = match self.stream.take() {
            Some(mut stream) => {
                let response = stream.renew(self.id).await?;
                (stream, response)
            }
            None => KeepAliveClient::open(&mut self.leases, self.id).await?,
        };
        self.stream = Some(stream);
        Ok(response.ttl)
    }
}
