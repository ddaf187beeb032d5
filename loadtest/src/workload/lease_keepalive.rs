//! Keep-alives; each client has its own lease and stream.
//!
//! Each lease has a key. At the end lease and key must still exist, and no stream may have more answers than requests. Then the lease is
//! revoked, and the key must be gone.

use braid_proto::etcd::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveRequest, PutRequest, RangeRequest};
use bytes::Bytes;
use tonic::Status;

use super::client::wrong;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keep_alive::KeepAliveClient;
use crate::keys::KeyPicker;

/// Keeps the worker's lease alive.
pub struct LeaseKeepAlive {
    picker: KeyPicker,
    lease: i64,
    key: Bytes,
    stream: Option<KeepAliveClient>,
}

impl LeaseKeepAlive {
    /// One worker's keep-alives.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker, lease: 0, key: Bytes::new(), stream: None }
    }

    /// Sends one request and waits for its answer. After an error, the next request opens a new stream.
    async fn renew(&mut self, client: &mut WorkerClient) -> Result<LeaseKeepAliveResponse, Status> {
        let (stream, response) = match self.stream.take() {
            Some(mut stream) => {
                let response = stream.renew(self.lease).await?;
                (stream, response)
            }
            None => KeepAliveClient::open(&mut client.leases, self.lease).await?,
        };
        self.stream = Some(stream);
        Ok(response)
    }
}

impl WorkloadDriver for LeaseKeepAlive {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        self.lease = client.grant().await?;
        self.key = self.picker.beside(client.number, 0, 1);
        let put = PutRequest { key: self.key.clone(), lease: self.lease, ..PutRequest::default() };
        client.kv.put(put).await?;
        self.operation(client).await.map(drop)
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let response = self.renew(client).await?;
        match (response.id, response.ttl) {
            (id, _) if id != self.lease => {
                Err(wrong(format_args!("an answer for lease {id:x} to a keep-alive of {:x}", self.lease)))
            }
            (id, ttl) if ttl <= 0 => Err(wrong(format_args!("LOST LEASE: {id:x} was reported as gone (TTL {ttl})"))),
            (id, ttl) if ttl != client.common.lease_ttl => {
                Err(wrong(format_args!("lease {id:x} was kept alive for {ttl} s instead of its full TTL")))
            }
            _ => Ok(OpKind::KeepAlive),
        }
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        if let Some(stream) = self.stream.take()
            && let Some(response) = stream.end().await?
        {
            return Err(wrong(format_args!("more answers than keep-alives: {response:?}")));
        }
        let (id, ttl) = (self.lease, client.common.lease_ttl);
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let left = client.leases.lease_time_to_live(request).await?.into_inner();
        if left.granted_ttl != ttl || left.ttl <= 0 || left.keys != [self.key.clone()] {
            return Err(wrong(format_args!("LOST LEASE: {id:x}, kept alive, of {ttl} s, with a key, is now {left:?}")));
        }
        client.revoke(id).await?;
        let get = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        match client.kv.range(get).await?.get_ref().kvs.is_empty() {
            true => Ok(()),
            false => Err(wrong(format_args!("OUTLIVED: the key of lease {id:x} still exists after it was revoked"))),
        }
    }
}
