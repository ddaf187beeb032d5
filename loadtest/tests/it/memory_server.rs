//! The judges' model of etcd as a server, with only those faults that a test requests; with watches (`watches`) and leases (`leases`).

mod leases;
mod status;
mod watches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_judges::model::{Dialect, EtcdModel};
use braid_judges::{KvOpRequest as KvRequest, KvOpResponse};
use braid_loadtest::client::EndpointAddress;
use braid_proto::etcd::etcdserverpb::kv_server::{Kv, KvServer};
use braid_proto::etcd::etcdserverpb::lease_server::LeaseServer;
use braid_proto::etcd::etcdserverpb::maintenance_server::MaintenanceServer;
use braid_proto::etcd::etcdserverpb::watch_server::WatchServer;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// What happens to a put.
pub enum PutFault {
    /// Done and answered.
    None,
    /// Done, but the answer is an error.
    AnswerLost,
    /// Answered, but not done.
    Forgotten,
    /// Done twice.
    Repeated,
    /// Done, with one bit of its value changed.
    Corrupted,
    /// Not done: the server asks the client to retry later.
    Busy,
    /// Not done: the server has too many requests.
    Refused,
    /// Never answered.
    Hangs,
    /// Done, but not sent to watches.
    Untold,
    /// Done, but sent to watches twice.
    ToldTwice,
}

pub use leases::LeaseFault;
pub use watches::WatchFault;

/// Chooses the fault of the n-th put (from 0).
pub type PutFaults = fn(u64) -> PutFault;

/// A running server; it stops when this is dropped.
pub struct MemoryServer {
    pub address: EndpointAddress,
    pub state: Arc<Mutex<MemoryServerState>>,
    _stop: watch::Sender<()>,
}

/// All keys.
pub struct MemoryServerState {
    pub model: EtcdModel,
    /// Wakes the watches.
    changed: watch::Sender<()>,
    /// The revisions that watches do not receive once, and how often they do.
    times_told: BTreeMap<i64, usize>,
    /// Leases by id.
    leases: BTreeMap<i64, leases::MemoryLease>,
    /// The id of the newest lease.
    granted: i64,
    lease_fault: LeaseFault,
    /// Chooses the fault of a put in a transaction, by the revision before it. Only `AnswerLost`, `Untold` and `ToldTwice` are possible.
    pub txn_faults: PutFaults,
}

impl MemoryServer {
    /// Starts a server.
    pub async fn start(faults: PutFaults) -> Self {
        Self::start_with(faults, LeaseFault::None).await
    }

    /// Starts a server that also has a bug with leases.
    pub async fn start_with(faults: PutFaults, lease_fault: LeaseFault) -> Self {
        Self::serve(faults, lease_fault, WatchFault::None).await
    }

    /// Starts a server whose only bug is with watches.
    pub async fn with_watch_fault(watch_fault: WatchFault) -> Self {
        Self::serve(|_| PutFault::None, LeaseFault::None, watch_fault).await
    }

    /// Starts a server with faults of every kind.
    pub async fn serve(faults: PutFaults, lease_fault: LeaseFault, watch_fault: WatchFault) -> Self {
        let state = Arc::new(Mutex::new(MemoryServerState {
            model: EtcdModel::new(Dialect::Etcd),
            changed: watch::Sender::new(()),
            times_told: BTreeMap::new(),
            leases: BTreeMap::new(),
            granted: 0,
            lease_fault,
            txn_faults: |_| PutFault::None,
        }));
        let service = MemoryKvService { state: Arc::clone(&state), puts: AtomicU64::new(0), faults };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (stop, mut stopped) = watch::channel(());
        let watches = WatchServer::new(watches::MemoryWatchService::new(Arc::clone(&state), watch_fault));
        let leases = LeaseServer::new(leases::MemoryLeaseService { state: Arc::clone(&state) });
        let server = tonic::transport::Server::builder().add_service(KvServer::new(service));
        let server = server.add_service(watches).add_service(leases);
        let server = server.add_service(MaintenanceServer::new(status::VersionService));
        // A put that hangs must not delay the server's end, so this is not awaited.
        tokio::spawn(async move {
            tokio::select! {
                served = server.serve_with_incoming(TcpListenerStream::new(listener)) => served.unwrap(),
                _ = stopped.changed() => {}
            }
        });
        Self { address, state, _stop: stop }
    }
}

struct MemoryKvService {
    state: Arc<Mutex<MemoryServerState>>,
    puts: AtomicU64,
    faults: PutFaults,
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: 1, member_id: 1, revision, raft_term: 1 })
}

impl MemoryServerState {
    /// All keys, in order.
    pub fn keys(&mut self) -> Vec<KeyValue> {
        let Ok(KvOpResponse::Range(all)) = self.answer(KvRequest::everything(0)) else { unreachable!() };
        all.kvs
    }

    /// Answers as etcd does.
    pub fn answer(&mut self, request: impl Into<KvRequest>) -> Result<KvOpResponse, Status> {
        let before = self.model.revision();
        let answer = KvOpResponse::of(self.model.respond(&request.into()));
        if self.model.revision() > before {
            self.changed.send_replace(());
        }
        match answer {
            KvOpResponse::Refused { code, message } => Err(Status::new(code, message)),
            answer => Ok(answer),
        }
    }

    fn header(&self) -> Option<ResponseHeader> {
        header(self.model.revision())
    }

    /// Lets a fault spoil the events or the answer of the newest revision.
    fn spoil(&mut self, fault: &PutFault) -> Result<(), Status> {
        match fault {
            PutFault::Untold => _ = self.times_told.insert(self.model.revision(), 0),
            PutFault::ToldTwice => _ = self.times_told.insert(self.model.revision(), 2),
            PutFault::AnswerLost => return Err(Status::unavailable("etcdserver: request timed out")),
            _ => {}
        }
        Ok(())
    }

    /// Each revision from `first` on with its events, as often as watches receive it.
    fn told_from(&self, first: i64) -> Vec<(i64, Vec<Event>)> {
        let told = (first..=self.model.revision()).flat_map(|revision| {
            let times = self.times_told.get(&revision).copied().unwrap_or(1);
            std::iter::repeat_n((revision, self.model.events(revision)), times)
        });
        told.collect()
    }
}

#[tonic::async_trait]
impl Kv for MemoryKvService {
    type RangeStreamStream = tokio_stream::Empty<Result<RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let mut state = self.state.lock().await;
        let KvOpResponse::Range(response) = state.answer(request.into_inner())? else { unreachable!() };
        Ok(Response::new(RangeResponse { header: state.header(), ..response }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let fault = (self.faults)(self.puts.fetch_add(1, Ordering::Relaxed));
        if let PutFault::Hangs = fault {
            std::future::pending::<()>().await;
        }
        let (mut state, mut request) = (self.state.lock().await, request.into_inner());
        let prev_kv = state.model.get(&request.key).filter(|_| request.prev_kv);
        match fault {
            PutFault::Busy => return Err(Status::unavailable("etcdserver: no leader")),
            PutFault::Refused => return Err(Status::resource_exhausted("etcdserver: too many requests")),
            // The revision is used up, as if the write had been lost after it was acknowledged.
            PutFault::Forgotten => {
                let next = state.model.revision() + 1;
                state.model.advance_to(next);
            }
            PutFault::Repeated => {
                state.answer(request.clone())?;
                state.answer(request)?;
            }
            PutFault::Corrupted => {
                let mut value = request.value.to_vec();
                *value.last_mut().expect("a value") ^= 1;
                request.value = value.into();
                state.answer(request)?;
            }
            PutFault::None | PutFault::AnswerLost | PutFault::Hangs | PutFault::Untold | PutFault::ToldTwice => {
                state.answer(request)?;
            }
        }
        state.spoil(&fault)?;
        Ok(Response::new(PutResponse { header: state.header(), prev_kv }))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let mut state = self.state.lock().await;
        let before = state.model.revision();
        let KvOpResponse::Txn(response) = state.answer(request.into_inner())? else { unreachable!() };
        if state.model.events(before + 1).iter().any(|event| event.r#type() == EventType::Put) {
            let fault = (state.txn_faults)(before.cast_unsigned());
            state.spoil(&fault)?;
        }
        Ok(Response::new(TxnResponse { header: state.header(), ..response }))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let mut state = self.state.lock().await;
        let KvOpResponse::DeleteRange(response) = state.answer(request.into_inner())? else { unreachable!() };
        Ok(Response::new(DeleteRangeResponse { header: state.header(), ..response }))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let mut state = self.state.lock().await;
        state.answer(request.into_inner())?;
        Ok(Response::new(CompactionResponse { header: state.header() }))
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("range stream"))
    }
}
