//! Reads of one side at one revision. They leave out [`VOID`], which belongs to the migration.

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op, response_op};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use futures::stream::{self, Stream};
use prost::Message as _;
use tonic::{Code, Status};

use super::import::Import;
use super::replay::VOID;

/// The first possible key.
pub const FIRST: &[u8] = &[0];
/// As the end of a range, etcd takes it for "no end".
const END: &[u8] = FIRST;
/// Approximate bytes per page.
pub const PAGE_BYTES: usize = 4 << 20;
/// A page that turns out larger is requested again with fewer keys.
const PAGE_BYTES_MAX: usize = 8 * PAGE_BYTES;
/// Keys in the first page, and the maximum for any page.
const PAGE_KEYS: i64 = 100;
const PAGE_KEYS_MAX: i64 = 10_000;

#[derive(Debug, thiserror::Error)]
#[error("revision {0} was compacted meanwhile")]
pub struct Compacted(i64);

#[derive(Clone, Copy)]
pub struct SideReader<'a> {
    pub client: &'a CommandClient,
    /// The side's name in errors.
    pub side: &'static str,
    pub revision: i64,
    /// Set if the side is still closed, and so can only be read through its import.
    pub import: Option<&'a Import>,
}

/// All keys of a range.
pub struct SidePage {
    pub start: Bytes,
    /// Exclusive; `None` in the last page.
    pub end: Option<Bytes>,
    pub kvs: Vec<KeyValue>,
}

impl SideReader<'_> {
    /// The keys from `start` on. Only for braid: etcd would count all remaining keys for each page.
    pub fn pages(self, start: Bytes) -> impl Stream<Item = Result<SidePage>> {
        stream::try_unfold((Some(start), PAGE_KEYS), move |(start, limit)| async move {
            let Some(start) = start else { return Ok(None) };
            let response = self.page(&start, limit).await?;
            let limit = next_limit(response.kvs.len().max(1) as i64, response.encoded_len());
            let last = response.kvs.last().filter(|_| response.more);
            let end = last.map(|last| Bytes::from([&last.key[..], &[0]].concat()));
            Ok(Some((SidePage { start, end: end.clone(), kvs: without_void(response.kvs) }, (end, limit))))
        })
    }

    /// The keys in the range of the other side's `page`. If there are more than there, only enough to show that.
    pub async fn counterpart(self, page: &SidePage) -> Result<Vec<KeyValue>> {
        let range_end = page.end.clone().unwrap_or(END.into());
        // One key too many, and `VOID`.
        let limit = page.kvs.len() as i64 + 2;
        let request = RangeRequest { range_end, limit, ..self.get(page.start.clone()) };
        Ok(without_void(self.range(request).await?.kvs))
    }

    pub async fn count(self) -> Result<i64> {
        let all = RangeRequest { range_end: END.into(), count_only: true, ..self.get(FIRST.into()) };
        let (all, void) = tokio::try_join!(self.range(all), self.range(self.get(VOID.into())))?;
        Ok(all.count - void.count)
    }

    /// Those of `keys` that exist, in the same order.
    pub async fn get_all(self, keys: &[Bytes]) -> Result<Vec<KeyValue>> {
        let found = self.send_request(async |session| {
            let (mut found, mut rest, mut ops_max) = (Vec::new(), keys, keys.len());
            while !rest.is_empty() {
                let (batch, later) = rest.split_at(ops_max.min(rest.len()));
                let gets = batch.iter().map(|key| self.get(key.clone())).collect();
                match self.read(&session, gets, batch.len() > 1).await {
                    Err(status) if batch.len() > 1 && is_too_large(&status) => ops_max = batch.len() / 2,
                    response => {
                        found.extend(response?.into_iter().flat_map(|range| range.kvs));
                        rest = later;
                    }
                }
            }
            Ok(found)
        });
        found.await.map(without_void)
    }

    async fn page(self, start: &Bytes, mut limit: i64) -> Result<RangeResponse> {
        let page = self.send_request(async |session| {
            loop {
                let request = RangeRequest { range_end: END.into(), limit, ..self.get(start.clone()) };
                match self.read(&session, vec![request], limit > 1).await {
                    Err(status) if limit > 1 && is_too_large(&status) => limit = (limit / 8).max(1),
                    response => return only(response?),
                }
            }
        });
        page.await
    }

    fn get(self, key: Bytes) -> RangeRequest {
        RangeRequest { key, revision: self.revision, ..RangeRequest::default() }
    }

    async fn range(self, request: RangeRequest) -> Result<RangeResponse> {
        self.send_request(async |session| only(self.read(&session, vec![request.clone()], false).await?)).await
    }

    /// `can_shrink`: the caller asks for fewer keys if the response is too large.
    async fn read(
        self,
        session: &EndpointSession,
        mut ranges: Vec<RangeRequest>,
        can_shrink: bool,
    ) -> Result<Vec<RangeResponse>, Status> {
        let bytes_max = if can_shrink { PAGE_BYTES_MAX } else { usize::MAX };
        if let Some(import) = self.import {
            return import.read(session, ranges, bytes_max).await;
        }
        let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(bytes_max);
        if ranges.len() == 1 {
            return Ok(vec![kv.range(session.request(ranges.remove(0))).await?.into_inner()]);
        }
        let op = |range| RequestOp { request: Some(request_op::Request::RequestRange(range)) };
        let txn = TxnRequest { success: ranges.into_iter().map(op).collect(), ..TxnRequest::default() };
        let responses = kv.txn(session.request(txn)).await?.into_inner().responses;
        let ranges = responses.into_iter().filter_map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => Some(range),
            _ => None,
        });
        Ok(ranges.collect())
    }

    async fn send_request<T>(self, mut call: impl AsyncFnMut(EndpointSession) -> Result<T, Status>) -> Result<T> {
        let asked = self.client.call_with_retry(async |session| match call(session).await {
            Err(status) if status.message() == error::COMPACTED.message => Ok(Err(Compacted(self.revision))),
            response => response.map(Ok),
        });
        asked.await.context(self.side)?.context(self.side)
    }
}

fn only(mut responses: Vec<RangeResponse>) -> Result<RangeResponse, Status> {
    responses.pop().ok_or_else(|| Status::internal("the response has no range"))
}

/// Whether the request or its response may have exceeded a limit of the server, or our own.
fn is_too_large(status: &Status) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted | Code::InvalidArgument)
        && status.message() != error::COMPACTED.message
}

fn without_void(mut kvs: Vec<KeyValue>) -> Vec<KeyValue> {
    kvs.retain(|kv| kv.key != VOID);
    kvs
}

/// The number of keys for the next page, if the last `limit` keys had `bytes`.
fn next_limit(limit: i64, bytes: usize) -> i64 {
    let wanted = limit.saturating_mul(PAGE_BYTES as i64) / (bytes.max(1) as i64);
    wanted.clamp(1, (limit * 4).min(PAGE_KEYS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_come_to_the_size_that_is_wanted() {
        let mut limit = PAGE_KEYS;
        for _ in 0..20 {
            limit = next_limit(limit, limit as usize * 1_000);
        }
        assert!((4_000..4_400).contains(&limit), "{limit} keys of a kilobyte");
        assert_eq!(next_limit(limit, 100 * PAGE_BYTES), limit / 100, "at once where they are larger");
        assert_eq!(next_limit(1, 10 * PAGE_BYTES), 1);
        assert_eq!(next_limit(PAGE_KEYS_MAX, 0), PAGE_KEYS_MAX);
    }
}
