//! The requests of a flood. None depends on the answer to another, so any number of them can be in progress.

use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest, WatchResponse, request_op,
};
use bytes::Bytes;
use clap::ValueEnum;
use prost::Message;
use tonic::Status;

use crate::client::range;
use crate::keys::{KeyPicker, KeySpace};
use crate::runner::light_client;

/// A type of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FloodRequest {
    /// Put one key.
    Put,
    /// Read one key.
    Get,
    /// Read 100 keys.
    Range,
    /// Put two keys half the key space apart, in one transaction.
    Txn,
    /// Grant a lease of an hour.
    Lease,
    /// Open a stream with a watch on one key, and cancel it once the watch is created.
    Watch,
}

const RANGE_KEYS: u64 = 100;
/// No lease expires during a measurement.
const LEASE_TTL_SECONDS: i64 = 3_600;

impl FloodRequest {
    /// Its name in a sentence.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Put => "puts",
            Self::Get => "gets",
            Self::Range => "ranges",
            Self::Txn => "transactions",
            Self::Lease => "lease grants",
            Self::Watch => "new watches",
        }
    }

    /// Whether the keys must exist.
    pub fn reads(self) -> bool {
        matches!(self, Self::Get | Self::Range)
    }

    /// Fails if there are too few keys for it.
    pub fn check_keys(self, keys: &KeySpace) -> anyhow::Result<()> {
        let least = self.keys();
        anyhow::ensure!(keys.count >= least, "{} need at least {least} keys: raise --keys", self.plural());
        keys.check()
    }

    /// The path of its gRPC method.
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Put => light_client::PUT,
            Self::Get | Self::Range => light_client::RANGE,
            Self::Txn => light_client::TXN,
            Self::Lease => "/etcdserverpb.Lease/LeaseGrant",
            Self::Watch => "/etcdserverpb.Watch/Watch",
        }
    }

    /// Appends the next request.
    pub(super) fn write(self, picker: &mut KeyPicker, out: &mut Vec<u8>) {
        let count = picker.space().count;
        match self {
            Self::Put => append(&put(picker.key(), picker), out),
            Self::Get => append(&RangeRequest { key: picker.key(), ..RangeRequest::default() }, out),
            Self::Range => {
                let first = picker.below(count - RANGE_KEYS + 1);
                append(&range(picker.space().key(first), picker.space().key(first + RANGE_KEYS)), out);
            }
            Self::Txn => {
                let first = picker.below(count / 2);
                let puts = [first, first + count / 2].map(|number| put(picker.space().key(number), picker));
                let success = puts.map(|put| RequestOp { request: Some(request_op::Request::RequestPut(put)) });
                append(&TxnRequest { success: success.into(), ..TxnRequest::default() }, out);
            }
            Self::Lease => append(&LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 }, out),
            Self::Watch => {
                let create = WatchCreateRequest { key: picker.key(), ..WatchCreateRequest::default() };
                append(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }, out);
            }
        }
    }

    /// Fails if a response does not have what was asked for, because a server that does nothing is fast.
    pub(super) fn check(self, response: &[u8]) -> Result<(), Status> {
        match self {
            Self::Put | Self::Txn | Self::Lease => Ok(()),
            Self::Get | Self::Range => match decode::<RangeResponse>(response)?.kvs.len() as u64 == self.keys() {
                true => Ok(()),
                false => Err(Status::not_found("a loaded key is missing")),
            },
            Self::Watch => match decode::<WatchResponse>(response)? {
                WatchResponse { created: true, canceled: false, .. } => Ok(()),
                other => Err(Status::aborted(format!("the watch was not created: {}", other.cancel_reason))),
            },
        }
    }

    /// Keys in one request.
    fn keys(self) -> u64 {
        match self {
            Self::Range => RANGE_KEYS,
            Self::Txn => 2,
            _ => 1,
        }
    }
}

fn put(key: Bytes, picker: &mut KeyPicker) -> PutRequest {
    PutRequest { key, value: picker.value(), ..PutRequest::default() }
}

fn append(message: &impl Message, out: &mut Vec<u8>) {
    out.reserve(message.encoded_len());
    message.encode(out).expect("a vector has room");
}

/// Decodes from one shared copy, so that keys and values are not allocated one by one.
fn decode<M: Message + Default>(response: &[u8]) -> Result<M, Status> {
    let decoded = M::decode(Bytes::copy_from_slice(response));
    decoded.map_err(|error| Status::internal(format!("the server sent a malformed response: {error}")))
}
