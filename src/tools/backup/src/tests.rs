//! Servers within a test's own process, because tests simulate the clock.

use std::convert::Infallible;
use std::io;

use braid_command::client::CommandClient;
use braid_proto::etcd::etcdserverpb::kv_server::{Kv, KvServer};
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use futures::stream::{BoxStream, StreamExt as _};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server, Uri};
use tonic::{Request, Response, Status};
use tower::service_fn;

/// Buffer size of a connection.
const PIPE: usize = 1 << 16;

/// A put of a value of this size.
pub fn put(key: &str, bytes: usize) -> RestoredChange {
    let kv = KeyValue { key: key.to_owned().into(), value: vec![0; bytes].into(), ..KeyValue::default() };
    RestoredChange { kv: Some(kv), ..RestoredChange::default() }
}

/// A cluster whose only server has these services. It ends with the runtime.
pub fn serve(services: Routes) -> CommandClient {
    let (pipes, accepted) = mpsc::channel(1);
    let accepted = ReceiverStream::new(accepted).map(Ok::<_, Infallible>);
    tokio::spawn(Server::builder().add_routes(services).serve_with_incoming(accepted));
    let connect = service_fn(move |_: Uri| {
        let pipes = pipes.clone();
        async move {
            let (near, far) = tokio::io::duplex(PIPE);
            pipes.send(far).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok::<_, io::Error>(TokioIo::new(near))
        }
    });
    CommandClient::through(Endpoint::from_static("http://cluster").connect_with_connector_lazy(connect))
}

/// The part of the KV service that tests fake.
pub trait FakeKv: Send + Sync + 'static {
    fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status>;

    fn range(&self, _: RangeRequest) -> Result<RangeResponse, Status> {
        Err(Status::unimplemented("range"))
    }

    fn put(&self, _: PutRequest) -> Result<PutResponse, Status> {
        Err(Status::unimplemented("put"))
    }
}

pub fn serve_kv(fake: impl FakeKv) -> CommandClient {
    serve(Routes::new(KvServer::new(Service(fake))))
}

struct Service<T>(T);

#[tonic::async_trait]
impl<T: FakeKv> Kv for Service<T> {
    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.0.txn(request.into_inner()).map(Response::new)
    }

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.0.range(request.into_inner()).map(Response::new)
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("range_stream"))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.0.put(request.into_inner()).map(Response::new)
    }

    async fn delete_range(&self, _: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("delete_range"))
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        Err(Status::unimplemented("compact"))
    }
}
