//! etcd's KV service. This file lists the steps of each call, in order:
//!
//! | Step | Where |
//! |---|---|
//! | 1. Wait for a turn and for memory | `ProxyContext::admit` |
//! | 2. Identify the caller, and check the caller's permissions | [`ProxyContext::caller`], `KvService::authorize` |
//! | 3. Check alarms, quotas and the closed state. A range does this before step 2 | `change`, `context::closed` |
//! | 4. Execute the request at its regions | The call's own module |
//! | 5. Record the call, and complete the header | The `serve_` methods |
//!
//! Steps 2 to 4 are an *attempt*, and are in the `try_` methods. `ProxyContext::retry` begins a refused attempt again.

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
use braid_proto::error::EtcdStatus;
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
use crate::context::retry::NoMemoryRetry;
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
        let needs = || validate::range(range).map(|()| RequiredPermissions::range(range));
        self.authorize(&caller, needs, call).await
    }

    fn is_filling_error(&self, why: &Status) -> bool {
        let closure = self.context.heartbeater.status().closure;
        closure.is_some_and(|closure| closure.is_filling() && range::is_etcd_error(why, closure.error()))
    }

    /// Fails unless `caller` has the permissions that a request `needs`. If a request attaches a key to a lease, all keys of that lease end
    /// with the key. So the caller must be allowed to write those keys, too.
    async fn authorize(
        &self,
        caller: &Caller,
        needs: impl FnOnce() -> Result<RequiredPermissions, EtcdStatus>,
        call: RequestContext,
    ) -> Result<AllowedRequest, Status> {
        let asked = caller.authorize(needs)?;
        lease::permissions::may_all(&self.context, caller, Access::Write, asked.leases(), call).await?;
        Ok(asked)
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
        let answer = range::range(&self.context, request.get_ref().clone(), call).await?;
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
        let demand = CallDemand::range(request.get_ref());
        let admitted = self.context.admit(&mut request, demand).await?;
        let timeouts = range_timeouts(&request, admitted.timeouts, is_page(request.get_ref()));
        let mut reread = ReadRetry::new(&request, CallDemand::range, admitted);
        let attempt = |call| self.try_range(&request, call);
        let mut answer = self.context.retry(rights_for(request.get_ref()), timeouts, &mut reread, attempt).await?;
        reread.finish();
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
        let needs = || validate::put(request).map(|()| RequiredPermissions::put(request));
        self.authorize(&caller, needs, call).await?;
        let _changing = self.context.may_change(ClientChange::Put(request), call.timeouts).await?;
        put.send(&self.context, call).await
    }

    async fn serve_put(&self, mut request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let size = request.get_ref().encoded_len();
        annotate::write(&request.get_ref().key, &Bytes::new(), size);
        let demand = CallDemand::write(&request.get_ref().key, size);
        let mut admitted = self.context.admit(&mut request, demand).await?;
        let credentials = UserCredentials::of(&request);
        // Frees the headers before the wait, so that the next call reuses their memory.
        let put = put::PreparedPut::new(request.into_inner(), size);
        let attempt = |call| self.try_put(&put, &credentials, call);
        let mut answer =
            self.context.retry(RightsAge::Checked, admitted.timeouts, &mut admitted.memory, attempt).await?;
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
        let caller = self.context.caller(request, RightsAge::Checked, call.timeouts).await?;
        let delete = request.get_ref();
        let needs = || validate::delete_range(delete).map(|()| RequiredPermissions::delete_range(delete));
        self.authorize(&caller, needs, call).await?;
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
        let attempt = |call| self.try_delete_range(&request, call);
        let mut answer =
            self.context.retry(RightsAge::Checked, admitted.timeouts, &mut admitted.memory, attempt).await?;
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
        let needs = || validate::txn(txn, ops_max).map(|()| RequiredPermissions::txn(txn));
        let asked = self.authorize(&caller, needs, call).await?;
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
        let demand = CallDemand::txn(request.get_ref(), size);
        let mut admitted = self.context.admit(&mut request, demand).await?;
        let timeouts = range_timeouts(&request, admitted.timeouts, reads_pages(request.get_ref()));
        let attempt = |call| self.try_txn(&request, is_write, call);
        let (mut answer, mut reread);
        if is_write {
            answer = self.context.retry(RightsAge::Checked, timeouts, &mut admitted.memory, attempt).await?;
            admitted.finish();
        } else {
            reread = ReadRetry::new(&request, |txn| CallDemand::txn(txn, txn.encoded_len()), admitted);
            answer = self.context.retry(RightsAge::Checked, timeouts, &mut reread, attempt).await?;
            reread.finish();
        }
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
        let (attempt, no_retry) = (|call| self.try_range_stream(&request, call), &mut NoMemoryRetry);
        // Boxed: the first attempt needs much space, also while it waits.
        let first = Box::pin(self.context.retry(rights_for(request.get_ref()), timeouts, no_retry, attempt));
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
        // No alarm has to wait for a compaction, because a compaction changes no key.
        drop(self.context.may_change(ClientChange::Compaction, timeouts).await?);
        let (metadata, _, request) = request.into_parts();
        let _wait = trace::wait(RequestPhase::Network);
        compact::compact(&self.context, request, &metadata).await.map(Response::new)
    }
}
