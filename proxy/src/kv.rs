//! etcd's KV service. Each RPC has its own file; this one unpacks requests and completes headers.

pub(crate) mod batch_get;
pub mod compact;
pub mod delete_range;
pub mod large_response;
pub mod put;
pub mod range;
pub mod range_stream;
mod read_retry;
pub(crate) mod serializable;
pub mod txn;
mod txn_decoding;
pub mod unary_fast_path;

use std::sync::Arc;

use braid_auth::{Access, RequiredPermissions};
use braid_proto::etcd::etcdserverpb::kv_server::{Kv, KvServer};
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use braid_proto::span::txn_writes;
use braid_proto::validate;
use braid_store_client::RequestContext;
use braid_store_client::deadline::{Timeouts, is_page, reads_pages};
use braid_store_client::trace::{self, RequestPhase};
use braid_world::batch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::admit::{Admitted, CallDemand, CallOrigin};
use crate::audit;
use crate::auth::{AllowedRequest, Caller, RightsAge, UserCredentials};
use crate::capabilities::GZIP;
use crate::change::ClientChange;
use crate::context::ProxyContext;
use crate::lease;
use crate::metrics::operations::{OperationCount, OperationMetrics};
use crate::ready;
use crate::request_recorder::annotate;
use read_retry::{ReadRetry, retry_until_fits};

/// The gRPC service. Messages can have at most `bytes_max`.
pub fn server(kv: Arc<KvService>, bytes_max: usize) -> KvServer<KvService> {
    KvServer::from_arc(kv).max_decoding_message_size(bytes_max).accept_compressed(GZIP)
}

pub struct KvService {
    context: Arc<ProxyContext>,
    operations: OperationMetrics,
}

impl KvService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context, operations: OperationMetrics::default() }
    }

    async fn may_range(&self, request: &Request<RangeRequest>, call: RequestContext) -> Result<AllowedRequest, Status> {
        let range = request.get_ref();
        self.context.may_read(Some(call.timeouts)).await?;
        let caller = self.context.caller(request, rights_for(range), call.timeouts).await?;
        caller.authorize(|| validate::range(range).map(|()| RequiredPermissions::range(range)))
    }

    fn is_filling_error(&self, why: &Status) -> bool {
        let closure = self.context.heartbeater.status().closure;
        closure.is_some_and(|closure| closure.is_filling() && range::is_etcd_error(why, closure.error()))
    }

    /// If a key is attached to a lease, all keys of that lease end with it. So the caller must be allowed to write those, too.
    async fn may_attach(&self, caller: &Caller, asked: &AllowedRequest, call: RequestContext) -> Result<(), Status> {
        lease::permissions::may_all(&self.context, caller, Access::Write, asked.leases(), call).await
    }

    async fn try_range(&self, request: &Request<RangeRequest>, call: RequestContext) -> Result<RangeResponse, Status> {
        let is_probe = ready::is_probe(request.get_ref());
        let asked = match self.may_range(request, call).await {
            Err(why) if is_probe && self.is_filling_error(&why) => None,
            asked => Some(asked?),
        };
        if is_probe {
            // A rejection is the correct response to a probe.
            Box::pin(ready::probe(&self.context)).await.inspect_err(|_| annotate::discard())?;
        }
        let Some(asked) = asked else {
            // A probe must not take the servers out of a restore, and gets none of its data.
            let header = self.context.header(Box::pin(self.context.revision()).await);
            return Ok(RangeResponse { header, ..RangeResponse::default() });
        };
        let answer = range::range(&self.context, request.get_ref().clone(), call.reporting_shortage()).await?;
        self.context.must_still_be_open()?;
        asked.recheck().and(Ok(answer))
    }

    async fn try_range_stream(
        &self,
        request: &Request<RangeRequest>,
        call: RequestContext,
    ) -> Result<(AllowedRequest, BoxStream<'static, Result<RangeStreamResponse, Status>>), Status> {
        let asked = self.may_range(request, call).await?;
        let stream = range_stream::range_stream(Arc::clone(&self.context), request.get_ref().clone(), call).await?;
        self.context.must_still_be_open()?;
        Ok((asked, stream))
    }

    async fn serve_range(&self, mut request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        annotate::read(&request.get_ref().key, &request.get_ref().range_end);
        let mut reread = ReadRetry::default();
        let mut answer = loop {
            let demand = CallDemand::range(request.get_ref());
            let admitted = self.context.admit(&mut request, demand).await?;
            let begun = batch::now();
            let timeouts = range_timeouts(&request, admitted.timeouts, is_page(request.get_ref()));
            let attempt = |call| self.try_range(&request, call);
            let answer = self.context.with_permissions(rights_for(request.get_ref()), timeouts, attempt).await;
            if reread.is_final(&answer) {
                break answer.inspect(|_| admitted.finish())?;
            }
            drop(admitted);
            Box::pin(reread.wait(&self.context, answer.err(), begun, request.metadata_mut())).await?;
        };
        answer.header = self.context.complete_header(answer.header);
        self.operations.add(OperationCount::RANGE);
        annotate::range_response(&answer);
        Ok(large_response::response(answer, Done::ResponseRange, false, self.context.budget()))
    }

    async fn try_put(
        &self,
        put: &put::PreparedPut,
        credentials: &UserCredentials,
        call: RequestContext,
    ) -> Result<PutResponse, Status> {
        let (caller, request) = (self.context.checked_caller(credentials, call.timeouts).await?, put.request());
        let asked = caller.authorize(|| validate::put(request).map(|()| RequiredPermissions::put(request)))?;
        self.may_attach(&caller, &asked, call).await?;
        let _changing = self.context.may_change(ClientChange::Put(request), call.timeouts).await?;
        put.send(&self.context, call).await
    }

    async fn serve_put(&self, mut request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let size = request.get_ref().encoded_len();
        annotate::write(&request.get_ref().key, &Bytes::new(), size);
        let demand = CallDemand::write(&request.get_ref().key, size);
        let mut admitted = self.context.admit(&mut request, demand).await?;
        let timeouts = admitted.timeouts;
        let credentials = UserCredentials::of(&request);
        // Frees the headers before the wait, so that the next call reuses their memory.
        let put = put::PreparedPut::new(request.into_inner(), size);
        let once = |call: RequestContext| self.try_put(&put, &credentials, call.reporting_shortage());
        let attempt = || self.context.with_permissions(RightsAge::Checked, timeouts, once);
        let mut answer = admitted.memory.write(&self.context, timeouts, attempt).await?;
        admitted.finish();
        audit::written(answer.header.as_ref());
        self.operations.add(OperationCount::PUT);
        answer.header = self.context.complete_header(answer.header);
        Ok(large_response::response(answer, Done::ResponsePut, true, self.context.budget()))
    }

    async fn try_delete_range(
        &self,
        request: &Request<DeleteRangeRequest>,
        call: RequestContext,
    ) -> Result<DeleteRangeResponse, Status> {
        let (caller, delete) =
            (self.context.caller(request, RightsAge::Checked, call.timeouts).await?, request.get_ref());
        caller.authorize(|| validate::delete_range(delete).map(|()| RequiredPermissions::delete_range(delete)))?;
        let _changing = self.context.may_change(ClientChange::DeleteRange(delete), call.timeouts).await?;
        delete_range::delete_range(&self.context, delete.clone(), call).await
    }

    async fn serve_delete_range(
        &self,
        mut request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let size = request.get_ref().encoded_len();
        annotate::write(&request.get_ref().key, &request.get_ref().range_end, size);
        let demand = CallDemand::write(&request.get_ref().key, size);
        let mut admitted = self.context.admit(&mut request, demand).await?;
        let timeouts = admitted.timeouts;
        let once = |call: RequestContext| self.try_delete_range(&request, call.reporting_shortage());
        let attempt = || self.context.with_permissions(RightsAge::Checked, timeouts, once);
        let mut answer = admitted.memory.write(&self.context, timeouts, attempt).await?;
        admitted.finish();
        annotate::delete_response(&answer);
        audit::written(answer.header.as_ref());
        self.operations.add(OperationCount::DELETE);
        answer.header = self.context.complete_header(answer.header);
        Ok(large_response::response(answer, Done::ResponseDeleteRange, true, self.context.budget()))
    }

    async fn try_txn(
        &self,
        request: &Request<TxnRequest>,
        is_write: bool,
        call: RequestContext,
    ) -> Result<TxnResponse, Status> {
        let caller = self.context.caller(request, RightsAge::Checked, call.timeouts).await?;
        let (txn, ops_max) = (request.get_ref(), self.context.config.max_txn_ops);
        let asked = caller.authorize(|| validate::txn(txn, ops_max).map(|()| RequiredPermissions::txn(txn)))?;
        self.may_attach(&caller, &asked, call).await?;
        let _changing = match is_write {
            true => Some(self.context.may_change(ClientChange::Txn(txn), call.timeouts).await?),
            false => self.context.may_read(Some(call.timeouts)).await.map(|()| None)?,
        };
        let answer = txn::txn(&self.context, txn.clone(), call).await?;
        if is_write {
            audit::write(|record| audit::describe_txn(record, txn, Some(&answer)));
        } else {
            self.context.must_still_be_open()?;
        }
        asked.recheck()?;
        Ok(answer)
    }

    async fn serve_txn(&self, mut request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (size, is_write) = (request.get_ref().encoded_len(), txn_writes(request.get_ref()));
        annotate::txn(request.get_ref(), size);
        let mut reread = ReadRetry::default();
        let mut answer = loop {
            let demand = CallDemand::txn(request.get_ref(), size);
            let mut admitted = self.context.admit(&mut request, demand).await?;
            let begun = batch::now();
            let timeouts = range_timeouts(&request, admitted.timeouts, reads_pages(request.get_ref()));
            let once = |call: RequestContext| self.try_txn(&request, is_write, call.reporting_shortage());
            let attempt = || self.context.with_permissions(RightsAge::Checked, timeouts, once);
            let answer = match is_write {
                true => admitted.memory.write(&self.context, timeouts, attempt).await,
                false => attempt().await,
            };
            if is_write || reread.is_final(&answer) {
                break answer.inspect(|_| admitted.finish())?;
            }
            drop(admitted);
            Box::pin(reread.wait(&self.context, answer.err(), begun, request.metadata_mut())).await?;
        };
        annotate::txn_response(&answer);
        self.operations.add_txn(&answer);
        answer.header = self.context.complete_header(answer.header);
        Ok(large_response::response(answer, Done::ResponseTxn, is_write, self.context.budget()))
    }
}

fn rights_for(range: &RangeRequest) -> RightsAge {
    if range.serializable { RightsAge::Known } else { RightsAge::Checked }
}

fn range_timeouts<T>(request: &Request<T>, timeouts: Timeouts, in_pages: bool) -> Timeouts {
    if in_pages { timeouts.reading(request.metadata()) } else { timeouts }
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.serve_range(request).await
    }

    async fn range_stream(
        &self,
        mut request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        annotate::read(&request.get_ref().key, &request.get_ref().range_end);
        let demand = CallDemand::range(request.get_ref());
        let admitted = self.context.admit(&mut request, demand).await?;
        let timeouts = range_timeouts(&request, admitted.timeouts, !request.get_ref().serializable);
        let context = Arc::clone(&self.context);
        let (unsent, wait_max) =
            (CallOrigin::with(|origin| Arc::clone(&origin.client.unsent)), timeouts.client_deadline() - batch::now());
        // Boxed: it needs much space, also while it waits.
        let attempt = |call| self.try_range_stream(&request, call);
        let first = Box::pin(self.context.with_permissions(rights_for(request.get_ref()), timeouts, attempt));
        // A client that does not read keeps no slot.
        let admitted = unsent.as_ref().is_none_or(|unsent| unsent.allows_large_read()).then_some(admitted);
        let (asked, stream) =
            retry_until_fits(&context, unsent.as_deref(), timeouts.client_deadline(), first).await??;
        admitted.into_iter().for_each(Admitted::finish);
        let stream =
            futures::stream::try_unfold((stream, context, unsent), move |(mut stream, context, unsent)| async move {
                let chunk = retry_until_fits(&context, unsent.as_deref(), batch::now() + wait_max, stream.next())
                    .await?
                    .transpose()?;
                Ok::<_, Status>(chunk.map(|chunk| (chunk, (stream, context, unsent))))
            });
        self.operations.add(OperationCount::RANGE);
        let count = annotate::chunk_counter();
        let stream = stream.inspect(move |chunk| {
            if let Ok(RangeStreamResponse { range_response: Some(chunk) }) = chunk {
                count(chunk);
            }
        });
        // Checked again before each chunk.
        Ok(Response::new(stream.map(move |chunk| asked.recheck().and(chunk)).boxed()))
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
        let timeouts = self.context.require_root(&request).await?;
        // Nobody has to wait for it, because it changes no key.
        drop(self.context.may_change(ClientChange::Compaction, timeouts).await?);
        let (metadata, _, request) = request.into_parts();
        let _wait = trace::wait(RequestPhase::Network);
        compact::compact(&self.context, request, &metadata).await.map(Response::new)
    }
}
