//! RangeStream: the response of Range in chunks, all from one snapshot.
//!
//! 1. Take a bound, validate the revision, and count the range at that revision.
//! 2. Read the regions in key order, some keys at a time, from as many regions as needed. The number of keys adapts to their size.
//! 3. The last message has the header, `more` and `count`. All messages merged are the response of Range.
//!
//! The client sets the pace: the next chunk is read when the last one has been sent. Each chunk has the timeout of a separate request; a
//! client that gives up closes the stream.
//!
//! If a compaction overtakes a request without an explicit revision before its first chunk is complete, it starts again with a new bound
//! (rule Q5). After that, the stream ends with "compacted", as in etcd.
//!
//! If keys are not sorted by key, all of them have to be read before the first can be sent: then the stream is Range's response
//! in pieces. The same applies to serializable reads, because a replica may not know a newer bound.

use std::sync::Arc;

use braid_common::chunked_response::RangeResponseParts;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use braid_proto::key::KeyRange;
use braid_proto::pb::RefusalCause;
use braid_proto::range::has_filters;
use braid_proto::validate;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use prost::Message;
use tonic::Status;

use super::range::{back_off, next_keys, overtaken, range, snapshot};
use crate::admit::memory_wait::MemoryWait;
use crate::context::ProxyContext;
use braid_store_client::RequestContext;
use braid_store_client::read_revision::{self, ReadBound};

/// Number of keys in the first chunk.
const FIRST_CHUNK: i64 = 10;
/// Maximum number of keys in a chunk.
const CHUNK_MAX: i64 = 100_000;
/// A chunk for which there is no memory is read again with this many times fewer keys.
const SHRINK: i64 = 64;

type Messages = BoxStream<'static, Result<RangeStreamResponse, Status>>;

/// Handles a RangeStream.
///
/// # Errors
/// The same as etcd's before the first chunk.
pub async fn range_stream(
    context: Arc<ProxyContext>,
    request: RangeRequest,
    call: RequestContext,
) -> Result<Messages, Status> {
    validate::range(&request)?;
    let by_key = request.sort_target() == SortTarget::Key;
    match request.sort_order() {
        SortOrder::None => {}
        SortOrder::Ascend if by_key => {}
        SortOrder::Ascend | SortOrder::Descend => {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
    }
    if has_filters(&request) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    if !by_key || request.serializable {
        let mut wait = MemoryWait::default();
        let response = loop {
            match range(&context, request.clone(), call.reporting_shortage()).await {
                Ok(response) => break response,
                Err(status) => wait.after(status, call.deadline()).await?,
            }
        };
        return Ok(cut(RangeResponse { header: context.complete_header(response.header), ..response }));
    }
    let mut attempt = 0;
    let (first, walk) = loop {
        match Box::pin(RangeStreamCursor::begin(&context, &request, call.renewed())).await {
            Err(status) if overtaken(&status, request.revision) => back_off(&mut attempt, call.renewed()).await?,
            begun => break begun?,
        }
    };
    let rest =
        stream::try_unfold(walk, |mut walk| async move { Ok(walk.next().await?.map(|message| (message, walk))) });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

/// Divides a complete response into chunks.
fn cut(whole: RangeResponse) -> Messages {
    let RangeResponse { header, kvs, more, count } = whole;
    let parts = RangeResponseParts::from(RangeResponse { kvs, ..RangeResponse::default() });
    let messages = stream::unfold(parts, move |mut parts| async move {
        let part = parts.next()?;
        let chunk = if parts.is_over() { RangeResponse { header, more, count, ..part } } else { part };
        Some((Ok(RangeStreamResponse { range_response: Some(chunk) }), parts))
    });
    messages.boxed()
}

/// A stream in progress.
struct RangeStreamCursor {
    context: Arc<ProxyContext>,
    /// Has an explicit revision.
    request: RangeRequest,
    /// The part that has not been sent yet.
    span: KeyRange,
    bound: ReadBound,
    /// Number of keys in the whole range.
    count: i64,
    /// Number of keys left to send.
    left: i64,
    /// Number of keys in the next chunk.
    chunk: i64,
    ended: bool,
}

impl RangeStreamCursor {
    /// Starts at a bound taken now. Returns the stream with its first message.
    async fn begin(
        context: &Arc<ProxyContext>,
        request: &RangeRequest,
        call: RequestContext,
    ) -> Result<(RangeStreamResponse, Self), Status> {
        let span = KeyRange::user(&request.key, &request.range_end);
        let bound = read_revision::take(&context.sequencer, call).await?;
        let request = RangeRequest { revision: bound.read_at(request.revision)?, ..request.clone() };
        let count = RangeRequest { count_only: true, ..request.clone() };
        let count = snapshot(context, &count, &span, bound, call.after_auth_check()).await?.count;
        let left = match request.limit {
            _ if request.count_only => 0,
            ..=0 => count,
            limit => limit.min(count),
        };
        let context = Arc::clone(context);
        let mut walk = Self { context, request, span, bound, count, left, chunk: FIRST_CHUNK, ended: false };
        let first = walk.next().await?.unwrap_or_default();
        Ok((first, walk))
    }

    /// The next message; `None` after the last one.
    async fn next(&mut self) -> Result<Option<RangeStreamResponse>, Status> {
        if self.ended {
            return Ok(None);
        }
        let mut response = if self.left > 0 { self.fetch().await? } else { RangeResponse::default() };
        if self.left <= 0 {
            self.ended = true;
            response.header = self.context.header(self.bound.revision);
            response.more = !self.request.count_only && self.request.limit > 0 && self.count > self.request.limit;
            response.count = self.count;
        }
        Ok(Some(RangeStreamResponse { range_response: Some(response) }))
    }

    /// The next keys, without header, `more` and `count`.
    async fn fetch(&mut self) -> Result<RangeResponse, Status> {
        let mut wanted = self.chunk.min(self.left);
        let (mut kvs, mut wait, mut wait_until) = (Vec::new(), MemoryWait::default(), None);
        // A chunk can span several regions. It is complete before it is sent, so it can still be read again if a compaction overtakes it.
        while (kvs.len() as i64) < wanted && !self.span.is_empty() {
            let request = RangeRequest { limit: wanted - kvs.len() as i64, ..self.request.clone() };
            let call = RequestContext::internal(self.context.config.request_timeout).reporting_shortage();
            match next_keys(&self.context, request, &mut self.span, call).await {
                Ok(mut next) => kvs.append(&mut next),
                // These keys may be much larger than those before.
                Err(status) if RefusalCause::of(&status).is_memory() && wanted > 1 => {
                    wanted = (wanted / SHRINK).max(1);
                    self.chunk = wanted;
                }
                // It waits only for a single key, so it holds no others meanwhile.
                Err(status) => wait.after(status, *wait_until.get_or_insert(call.deadline())).await?,
            }
        }
        if kvs.is_empty() {
            tracing::error!(
                left = self.left,
                revision = self.request.revision,
                "a snapshot has fewer keys than counted"
            );
            return Err(error::CORRUPT.into());
        }
        let response = RangeResponse { kvs, ..Default::default() };
        self.left -= response.kvs.len() as i64;
        self.adapt(response.encoded_len());
        Ok(response)
    }

    /// Adjusts the number of keys so that chunks approach the maximum size of a request.
    fn adapt(&mut self, bytes: usize) {
        let target = self.context.config.max_request_bytes;
        if bytes > target {
            self.chunk = (self.chunk / bytes.div_ceil(target.max(1)) as i64).max(1);
        } else if bytes < target / 2 {
            self.chunk = (self.chunk * 2).min(CHUNK_MAX);
        }
    }
}
