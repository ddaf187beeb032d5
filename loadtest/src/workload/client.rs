//! The clients of a worker, and how an operation can fail.

use std::sync::Arc;
use std::time::Instant;

use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use tonic::{Code, Status};

use crate::client::{AuthChannel, EndpointAddress, KvConnection, LeaseConnection, unlimited};
use crate::runner::light_client;

/// One worker's clients for all services. Workers on the same connection share it.
#[derive(Clone)]
pub struct WorkerClient {
    /// Keys.
    pub kv: KvConnection,
    pub leases: LeaseConnection,
    /// The connection, for other requests.
    pub channel: AuthChannel,
    /// Number of the worker.
    pub number: usize,
    /// The state that all workers of the run share.
    pub common: Arc<WorkloadContext>,
    /// The cheap client's channels for ranges, puts and transactions. Each connects at its first call.
    pub(crate) light: Option<[light_client::LightChannel; 3]>,
}

/// The state that all workers of a run share.
#[derive(Debug)]
pub struct WorkloadContext {
    /// Times in values are relative to this.
    pub begin: Instant,
    /// TTL in seconds of leases without keep-alives: longer than the run.
    pub lease_ttl: i64,
}

impl WorkloadContext {
    /// For a run whose leases have this TTL in seconds.
    pub fn new(lease_ttl: i64) -> Self {
        Self { begin: Instant::now(), lease_ttl }
    }
}

impl WorkerClient {
    /// Opens a connection, as worker 0. With `is_light`, the methods `range`, `put` and `txn` use the cheap client.
    pub async fn connect(
        address: &EndpointAddress,
        is_light: bool,
        common: Arc<WorkloadContext>,
    ) -> anyhow::Result<Self> {
        let channel = address.channel().await?;
        let open = |path| light_client::LightChannel::new(address, path);
        Ok(Self {
            kv: unlimited(channel.clone()),
            leases: LeaseClient::new(channel.clone()),
            channel,
            number: 0,
            common,
            light: if is_light {
                Some([open(light_client::RANGE)?, open(light_client::PUT)?, open(light_client::TXN)?])
            } else {
                None
            },
        })
    }

    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        match &self.light {
            Some([range, _, _]) => Ok(range.call(&request).await?),
            None => Ok(self.kv.range(request).await?.into_inner()),
        }
    }

    pub async fn put(&mut self, request: PutRequest) -> Result<PutResponse, Status> {
        match &self.light {
            Some([_, put, _]) => Ok(put.call(&request).await?),
            None => Ok(self.kv.put(request).await?.into_inner()),
        }
    }

    pub async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Status> {
        match &self.light {
            Some([_, _, txn]) => Ok(txn.call(&request).await?),
            None => Ok(self.kv.txn(request).await?.into_inner()),
        }
    }

    /// Grants a lease that lasts longer than the run.
    pub async fn grant(&mut self) -> Result<i64, WorkloadError> {
        let ttl = self.common.lease_ttl;
        let reply = self.leases.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner();
        match reply.id != 0 && reply.ttl == ttl && reply.error.is_empty() {
            true => Ok(reply.id),
            false => Err(wrong(format_args!("asked for {ttl} s, but was granted {reply:?}"))),
        }
    }

    /// Revokes a lease that must exist.
    pub async fn revoke(&mut self, lease: i64) -> Result<(), WorkloadError> {
        match self.leases.lease_revoke(LeaseRevokeRequest { id: lease }).await {
            Ok(_) => Ok(()),
            Err(status) => Err(lost(lease, "when it was to be revoked", status)),
        }
    }
}

/// Why an operation, or a check of its results, failed.
#[derive(Debug)]
pub enum WorkloadError {
    /// The server returned an error: it is counted, and the run continues.
    Failed(Status),
    /// The server broke a guarantee: the run has no result.
    Wrong(String),
}

impl From<Status> for WorkloadError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// A broken guarantee.
pub(super) fn wrong(what: impl ToString) -> WorkloadError {
    WorkloadError::Wrong(what.to_string())
}

/// An error about a lease that should be alive: if it is not found, that is a broken guarantee.
pub(super) fn lost(lease: i64, when: &str, status: Status) -> WorkloadError {
    match status.code() {
        Code::NotFound => wrong(format_args!("LOST LEASE: {lease:x} was not found {when}")),
        _ => WorkloadError::Failed(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lease_that_is_not_found_is_lost() {
        assert!(
            matches!(lost(10, "now", Status::not_found("")), WorkloadError::Wrong(text) if text.contains("a was not"))
        );
        assert!(matches!(lost(10, "now", Status::unavailable("")), WorkloadError::Failed(_)));
    }
}
