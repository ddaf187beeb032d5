//! etcd's KV service. Each RPC has its own file; this one unpacks requests and completes headers.

pub mod compact;
pub mod delete_range;
mod gets;
pub mod large;
pub mod put;
pub mod range;
pub mod range_stream;
pub(crate) mod replicas;
pub mod single;
pub mod txn;

use std::sync::Arc;

use braid_auth::{Access, Needs};
use braid_proto::check;
use braid_proto::etcd::etcdserverpb::kv_server::{Kv, KvServer};
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use braid_proto::range::{asks_for_keys, forget_leases, forget_leases_in};
use braid_proto::span::txn_writes;
use braid_store_client::deadline::{Timeouts, is_page, reads_pages};
use braid_store_client::trace::{self, Phase};
use braid_store_core::eval;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::auth::{AllowedRequest, Caller, RightsAge};
use crate::capabilities::GZIP;
use crate::lease;
use crate::metrics::operations::{Count, Operations};
use crate::ready;
use crate::requests::note;
use crate::shared::Shared;

/// The gRPC service. Messages can have at most `bytes_max`.
pub fn server(kv: Arc<KvService>, bytes_max: usize) -> KvServer<KvService> {
    KvServer::from_arc(kv).max_decoding_message_size(bytes_max).accept_compressed(GZIP)
}

/// The KV service of one proxy.
pub struct KvService {
    shared: Arc<Shared>,
    operations: Operations,
}

impl KvService {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, operations: Operations::default() }
    }

    /// It is the whole request that must be `in_pages`: the parts of a huge range, one for each region, would all be small enough.
    fn range_timeouts<T>(&self, request: &Request<T>, in_pages: bool) -> Timeouts {
        let timeouts = self.shared.timeouts(request.metadata());
        if in_pages { timeouts.reading(request.metadata()) } else { timeouts }
    }

    async fn may_range(&self, request: &Request<RangeRequest>, timeouts: Timeouts) -> Result<AllowedRequest, Status> {
        let range = request.get_ref();
        note::read(&range.key, &range.range_end);
        let rights = if range.serializable { RightsAge::Known } else { RightsAge::Newest };
        let caller = self.shared.caller(request, rights, timeouts).await?;
        caller.asks(|| check::range(range).map(|()| Needs::range(range)))
    }

    /// If a key is attached to a lease, all keys of that lease end with it. So the caller must be allowed to write those, too.
    async fn may_attach(&self, caller: &Caller, asked: &AllowedRequest, timeouts: Timeouts) -> Result<(), Status> {
        lease::rights::may_all(&self.shared, caller, Access::Write, asked.leases(), timeouts).await
    }

    async fn serve_range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let _charge = self.shared.budget().take(request.get_ref().key.len() + request.get_ref().range_end.len())?;
        let timeouts = self.range_timeouts(&request, is_page(request.get_ref()));
        let asked = self.may_range(&request, timeouts).await?;
        let request = request.into_inner();
        if ready::is_probe(&request) {
            Box::pin(ready::probe(&self.shared)).await?;
        }
        let keys = request.keys_only.then(|| request.clone());
        let mut answer = range::range(&self.shared, request, timeouts).await?;
        asked.still_may()?;
        if let Some(request) = keys {
            forget_leases(&request, &mut answer.kvs);
        }
        answer.header = self.shared.complete(answer.header);
        self.operations.add(Count::RANGE);
        note::range_response(&answer);
        Ok(large::response(answer, Done::ResponseRange, self.shared.budget()))
    }

    async fn serve_put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let size = request.get_ref().encoded_len();
        note::write(&request.get_ref().key, &Bytes::new(), size);
        let _charge = self.shared.budget().take_for_write(size)?;
        let timeouts = self.shared.timeouts(request.metadata());
        let caller = self.shared.caller(&request, RightsAge::Newest, timeouts).await?;
        let put = request.get_ref();
        let asked = caller.asks(|| check::put(put).map(|()| Needs::put(put)))?;
        self.may_attach(&caller, &asked, timeouts).await?;
        let _changing = self.shared.may_change(|| true, timeouts).await?;
        self.shared.watch_starts.wait_for_bounds().await;
        let mut answer = put::put(&self.shared, request.into_inner(), timeouts).await?;
        self.operations.add(Count::PUT);
        answer.header = self.shared.complete(answer.header);
        Ok(large::response(answer, Done::ResponsePut, self.shared.budget()))
    }

    async fn serve_delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let timeouts = self.shared.timeouts(request.metadata());
        let caller = self.shared.caller(&request, RightsAge::Newest, timeouts).await?;
        let delete = request.get_ref();
        note::write(&delete.key, &delete.range_end, delete.encoded_len());
        let _charge = self.shared.budget().take_for_write(delete.encoded_len())?;
        let _asked = caller.asks(|| check::delete_range(delete).map(|()| Needs::delete_range(delete)))?;
        let _changing = self.shared.may_change(|| false, timeouts).await?;
        self.shared.watch_starts.wait_for_bounds().await;
        let mut answer = delete_range::delete_range(&self.shared, request.into_inner(), timeouts).await?;
        note::delete_response(&answer);
        self.operations.add(Count::DELETE);
        answer.header = self.shared.complete(answer.header);
        Ok(large::response(answer, Done::ResponseDeleteRange, self.shared.budget()))
    }

    async fn serve_txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let size = request.get_ref().encoded_len();
        note::txn(request.get_ref(), size);
        let _charge = self.shared.budget().take_for_write(size)?;
        let timeouts = self.range_timeouts(&request, reads_pages(request.get_ref()));
        let caller = self.shared.caller(&request, RightsAge::Newest, timeouts).await?;
        let (txn, ops_max) = (request.get_ref(), self.shared.config.max_txn_ops);
        let asked = caller.asks(|| check::txn(txn, ops_max).map(|()| Needs::txn(txn)))?;
        self.may_attach(&caller, &asked, timeouts).await?;
        let request = request.into_inner();
        let _changing = match txn_writes(&request) {
            true => Some(self.shared.may_change(|| eval::Request::Txn(request.clone()).puts(), timeouts).await?),
            false => None,
        };
        self.shared.watch_starts.wait_for_bounds().await;
        let keys = asks_for_keys(&request).then(|| request.clone());
        let mut answer = txn::txn(&self.shared, request, timeouts).await?;
        note::txn_response(&answer);
        self.operations.add_txn(&answer);
        asked.still_may()?;
        if let Some(request) = keys {
            forget_leases_in(&request, &mut answer);
        }
        answer.header = self.shared.complete(answer.header);
        Ok(large::response(answer, Done::ResponseTxn, self.shared.budget()))
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.serve_range(request).await
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let timeouts = self.range_timeouts(&request, !request.get_ref().serializable);
        let asked = self.may_range(&request, timeouts).await?;
        let shared = Arc::clone(&self.shared);
        // Boxed: it needs much space, also while it waits.
        let stream = Box::pin(range_stream::range_stream(shared, request.into_inner(), timeouts)).await?;
        self.operations.add(Count::RANGE);
        let count = note::chunk_counter();
        let stream = stream.inspect(move |chunk| {
            if let Ok(RangeStreamResponse { range_response: Some(chunk) }) = chunk {
                count(chunk);
            }
        });
        // Checked again before each chunk.
        Ok(Response::new(stream.map(move |chunk| asked.still_may().and(chunk)).boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.serve_put(request).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.serve_delete_range(request).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.serve_txn(request).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let timeouts = self.shared.timeouts(request.metadata());
        self.shared.caller(&request, RightsAge::Newest, timeouts).await?.root()?;
        // Nobody has to wait for it, because it changes no key.
        drop(self.shared.may_change(|| false, timeouts).await?);
        let (metadata, _, request) = request.into_parts();
        let _wait = trace::wait(Phase::Network);
        compact::compact(&self.shared, request, &metadata).await.map(Response::new)
    }
}
