//! Leases that really expire, and possible bugs of a server with them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use braid_judges::KvOpRequest as KvRequest;
use braid_proto::etcd::etcdserverpb::lease_server::Lease as LeaseService;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RequestOp, TxnRequest,
};
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::MemoryServerState;

/// A bug with leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseFault {
    None,
    /// Keep-alives are answered as if the lease were gone.
    KeepAliveLost,
    /// A keep-alive has two answers.
    AnsweredTwice,
    /// Leases are forgotten as soon as they are granted.
    Forgotten,
    /// The keys of an ended lease remain.
    KeysStay,
}

/// A lease.
pub struct MemoryLease {
    ttl: i64,
    expires: Instant,
}

impl MemoryServerState {
    fn keys_of(&mut self, lease: i64) -> Vec<Bytes> {
        self.keys().into_iter().filter(|kv| kv.lease == lease).map(|kv| kv.key).collect()
    }

    fn end_lease(&mut self, id: i64) -> bool {
        if self.leases.remove(&id).is_none() {
            return false;
        }
        self.model.revoke(id);
        if self.lease_fault != LeaseFault::KeysStay {
            let delete = |key| Op::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
            let success = self.keys_of(id).into_iter().map(|key| RequestOp { request: Some(delete(key)) }).collect();
            let txn = KvRequest::Txn(TxnRequest { success, ..TxnRequest::default() });
            self.model.execute(&txn).expect("deletes are never refused");
            self.changed.send_replace(());
        }
        true
    }
}

/// The lease service.
pub struct MemoryLeaseService {
    pub state: Arc<Mutex<MemoryServerState>>,
}

type KeepAlive = Result<LeaseKeepAliveResponse, Status>;

#[tonic::async_trait]
impl LeaseService for MemoryLeaseService {
    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = KeepAlive> + Send>>;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let (mut state, ttl) = (self.state.lock().await, request.get_ref().ttl);
        state.granted += 1;
        let id = state.granted;
        let expires = Instant::now() + Duration::from_secs(ttl.cast_unsigned());
        if state.lease_fault != LeaseFault::Forgotten {
            state.leases.insert(id, MemoryLease { ttl, expires });
            state.model.grant(id);
        }
        tokio::spawn(expire(Arc::clone(&self.state), id, expires));
        Ok(Response::new(LeaseGrantResponse { header: state.header(), id, ttl, error: String::new() }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let mut state = self.state.lock().await;
        match state.end_lease(request.get_ref().id) {
            true => Ok(Response::new(LeaseRevokeResponse { header: state.header() })),
            false => Err(Status::not_found("etcdserver: requested lease not found")),
        }
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (mut requests, state) = (request.into_inner(), Arc::clone(&self.state));
        let (out, answers) = mpsc::channel(64);
        tokio::spawn(async move {
            while let Some(Ok(LeaseKeepAliveRequest { id })) = requests.next().await {
                let mut state = state.lock().await;
                let fault = state.lease_fault;
                let lease = state.leases.get_mut(&id).filter(|_| fault != LeaseFault::KeepAliveLost);
                let ttl = lease.map_or(0, |lease| {
                    lease.expires = Instant::now() + Duration::from_secs(lease.ttl.cast_unsigned());
                    lease.ttl
                });
                let response = LeaseKeepAliveResponse { header: state.header(), id, ttl };
                drop(state);
                for _ in 0..if fault == LeaseFault::AnsweredTwice { 2 } else { 1 } {
                    if out.send(Ok(response)).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (mut state, id) = (self.state.lock().await, request.get_ref().id);
        let (header, keys) = (state.header(), state.keys_of(id));
        let Some(lease) = state.leases.get(&id) else {
            return Ok(Response::new(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() }));
        };
        let ttl = lease.expires.saturating_duration_since(Instant::now()).as_secs().cast_signed();
        Ok(Response::new(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.ttl, keys }))
    }

    async fn lease_leases(&self, _: Request<LeaseLeasesRequest>) -> Result<Response<LeaseLeasesResponse>, Status> {
        let state = self.state.lock().await;
        let leases = state.leases.keys().map(|&id| LeaseStatus { id }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: state.header(), leases }))
    }
}

/// Ends a lease when it expires.
async fn expire(state: Arc<Mutex<MemoryServerState>>, id: i64, mut expires: Instant) {
    loop {
        tokio::time::sleep_until(expires.into()).await;
        let mut state = state.lock().await;
        match state.leases.get(&id) {
            Some(lease) if lease.expires > Instant::now() => expires = lease.expires,
            Some(_) => {
                state.end_lease(id);
                return;
            }
            None => return,
        }
    }
}
