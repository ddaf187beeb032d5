//! Counts the operations of an encoded transaction before it is decoded.
//!
//! An operation can take two bytes in a message, and takes over a hundred once it is decoded. So the size of a message does not bound its
//! memory. A transaction with very many operations is therefore rejected first if it exceeds `--max-txn-ops`, and is otherwise charged to
//! the budget. Ordinary transactions are validated after decoding, where the errors have etcd's order.

use std::convert::Infallible;
use std::sync::Arc;

use braid_common::budget::{MemoryBudget, Overhead, OverheadCharge};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};
use braid_proto::validate::TXN_LEVELS_MAX;
use bytes::Buf as _;
use futures::future::BoxFuture;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use super::KvService;
use super::txn::nested_too_deeply;
use crate::capabilities::GZIP;
use crate::config::MAX_TXN_OPS;

/// The field numbers of `TxnRequest`, and that of the transaction in a `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;
/// The memory of one decoded operation or compare, without its keys and values.
const ELEMENT_BYTES: usize =
    if size_of::<RequestOp>() > size_of::<Compare>() { size_of::<RequestOp>() } else { size_of::<Compare>() };
/// A transaction with at most so many operations and compares is decoded without further checks. That is the most that etcd's default
/// allows without nesting.
const ELEMENTS_UNCHECKED_MAX: usize = 3 * MAX_TXN_OPS;

/// What an encoded transaction contains, at all its levels.
#[derive(Debug, Default, PartialEq, Eq)]
struct TxnShape {
    /// The number of operations and compares.
    elements: usize,
    exceeds_ops_max: bool,
}

/// The Txn method for messages that cannot use the [fast path](super::unary_fast_path).
#[derive(Clone)]
pub struct TxnMethod(pub Arc<KvService>);

#[derive(Clone)]
struct TxnCodec {
    ops_max: usize,
    budget: MemoryBudget,
}

/// A transaction, with the charge for its operations if it has very many.
type DecodedTxn = (TxnRequest, Option<OverheadCharge>);

/// Whether the `encoded` transaction is certain to take little memory once it is decoded.
pub fn has_few_operations(encoded: &[u8]) -> bool {
    // Each element has a tag and a length.
    encoded.len() / 2 <= ELEMENTS_UNCHECKED_MAX
        || TxnShape::of(encoded, usize::MAX).is_ok_and(|shape| shape.elements <= ELEMENTS_UNCHECKED_MAX)
}

impl TxnShape {
    fn of(encoded: &[u8], ops_max: usize) -> Result<Self, Status> {
        let mut shape = Self::default();
        shape.add(encoded, ops_max, 1).map(|()| shape)
    }

    /// Adds a transaction at `level` that may have `ops_max` operations. As in etcd, nested transactions get what it leaves of those.
    fn add(&mut self, txn: &[u8], ops_max: usize, level: usize) -> Result<(), Status> {
        if level > TXN_LEVELS_MAX {
            return Err(nested_too_deeply());
        }
        let mut counts = [0_usize; 3];
        for_each_message(txn, |field, _| {
            if matches!(field, COMPARE | SUCCESS | FAILURE) {
                counts[(field - COMPARE) as usize] += 1;
            }
            Ok(())
        })?;
        let longest = counts.into_iter().max().unwrap_or(0);
        self.elements += counts.iter().sum::<usize>();
        self.exceeds_ops_max |= longest > ops_max;
        for_each_message(txn, |field, op| match field {
            SUCCESS | FAILURE => for_each_message(op, |kind, nested| match kind {
                NESTED_TXN => self.add(nested, ops_max.saturating_sub(longest), level + 1),
                _ => Ok(()),
            }),
            _ => Ok(()),
        })
    }
}

/// Calls `visit` with the number and the content of each length-delimited field of `message`.
fn for_each_message(mut message: &[u8], mut visit: impl FnMut(u32, &[u8]) -> Result<(), Status>) -> Result<(), Status> {
    while !message.is_empty() {
        let (field, wire_type) = decode_key(&mut message).map_err(malformed)?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, field, &mut message, DecodeContext::default()).map_err(malformed)?;
            continue;
        }
        let length = usize::try_from(decode_varint(&mut message).map_err(malformed)?).unwrap_or(usize::MAX);
        let (content, rest) =
            message.split_at_checked(length).ok_or_else(|| malformed("a field is longer than its message"))?;
        visit(field, content)?;
        message = rest;
    }
    Ok(())
}

fn malformed(why: impl std::fmt::Display) -> Status {
    Status::internal(format!("braid: cannot decode a transaction: {why}"))
}

impl TxnCodec {
    /// Decides whether the `encoded` transaction may be decoded. Returns the charge for its operations if it has very many.
    fn admit(&self, encoded: &[u8]) -> Result<Option<OverheadCharge>, Status> {
        let shape = TxnShape::of(encoded, self.ops_max)?;
        if shape.elements <= ELEMENTS_UNCHECKED_MAX {
            return Ok(None);
        }
        if shape.exceeds_ops_max {
            return Err(error::TOO_MANY_OPS.into());
        }
        let charge = self.budget.try_take_overhead(Overhead::Message, shape.elements.saturating_mul(ELEMENT_BYTES));
        charge.map(Some).ok_or_else(|| self.budget.rejection().into())
    }
}

impl Codec for TxnCodec {
    type Encode = TxnResponse;
    type Decode = DecodedTxn;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for TxnCodec {
    type Item = TxnResponse;
    type Error = Status;

    fn encode(&mut self, response: TxnResponse, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        response.encode_raw(to);
        Ok(())
    }
}

impl Decoder for TxnCodec {
    type Item = DecodedTxn;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<DecodedTxn>, Status> {
        let encoded = from.copy_to_bytes(from.remaining());
        let charge = self.admit(&encoded)?;
        Ok(Some((TxnRequest::decode(encoded).map_err(malformed)?, charge)))
    }
}

impl UnaryService<DecodedTxn> for TxnMethod {
    type Response = TxnResponse;
    type Future = BoxFuture<'static, Result<Response<TxnResponse>, Status>>;

    fn call(&mut self, request: Request<DecodedTxn>) -> Self::Future {
        let (kv, (metadata, extensions, (txn, charge))) = (Arc::clone(&self.0), request.into_parts());
        Box::pin(async move {
            let _charge = charge;
            kv.serve_txn(Request::from_parts(metadata, extensions, txn)).await
        })
    }
}

impl tower::Service<http::Request<axum::body::Body>> for TxnMethod {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Infallible>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<axum::body::Body>) -> Self::Future {
        let (method, context) = (self.clone(), &self.0.context);
        let codec = TxnCodec { ops_max: context.config.max_txn_ops, budget: context.budget().clone() };
        let mut grpc =
            Grpc::new(codec).accept_compressed(GZIP).max_decoding_message_size(context.config.receive_bytes_max());
        Box::pin(async move { Ok(Box::pin(grpc.unary(method, request)).await) })
    }
}

#[cfg(test)]
mod tests {
    use braid_common::budget::is_rejection;
    use braid_proto::etcd::etcdserverpb::request_op;
    use braid_proto::validate;

    use super::*;

    fn codec(ops_max: usize) -> TxnCodec {
        TxnCodec { ops_max, budget: MemoryBudget::new(16 << 20) }
    }

    fn with_ops(count: usize, op: RequestOp) -> TxnRequest {
        TxnRequest { success: vec![op; count], ..TxnRequest::default() }
    }

    fn nested(txn: TxnRequest) -> RequestOp {
        RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }
    }

    #[test]
    fn a_million_empty_elements_are_refused_without_a_charge() {
        for field in [COMPARE, SUCCESS, FAILURE] {
            let encoded = [(field << 3) as u8 | 2, 0].repeat(1_000_000);
            assert!(!has_few_operations(&encoded));
            assert_eq!(codec(128).admit(&encoded).expect_err("too many").message(), error::TOO_MANY_OPS.message);
            assert!(is_rejection(&codec(usize::MAX).admit(&encoded).expect_err("too large")));
        }
    }

    #[test]
    fn nested_operations_within_the_limit_are_charged() {
        let encoded = with_ops(20, nested(with_ops(20, RequestOp::default()))).encode_to_vec();
        let charge = codec(128).admit(&encoded).expect("it fits").expect("a charge");
        assert_eq!(charge.bytes(), 21 * 20 * ELEMENT_BYTES);
        assert_eq!(codec(39).admit(&encoded).expect_err("too many").message(), error::TOO_MANY_OPS.message);
    }

    #[test]
    fn the_limit_of_operations_is_that_of_validation() {
        for (outer, inner) in [(0, 0), (4, 0), (5, 0), (2, 2), (2, 3), (3, 2)] {
            let txn = with_ops(outer, nested(with_ops(inner, nested(TxnRequest::default()))));
            let shape = TxnShape::of(&txn.encode_to_vec(), 4).expect("well-formed");
            assert_eq!(
                shape,
                TxnShape { elements: outer + outer * inner, exceeds_ops_max: validate::txn(&txn, 4).is_err() }
            );
        }
    }

    #[test]
    fn a_transaction_with_too_many_levels_is_refused_in_one_sentence() {
        let admit = |levels: usize| {
            let txn = (1..levels).fold(TxnRequest::default(), |inner, _| with_ops(1, nested(inner)));
            codec(128).admit(&txn.encode_to_vec())
        };
        assert!(admit(TXN_LEVELS_MAX).is_ok());
        for levels in [TXN_LEVELS_MAX + 1, 55] {
            assert!(admit(levels).expect_err("too deep").message().contains("nested too deeply"));
        }
    }

    /// The decoder would read all of the inner transaction before it notices the error.
    #[test]
    fn an_operation_that_is_longer_than_its_transaction_is_refused() {
        let mut encoded = with_ops(1, nested(with_ops(10, RequestOp::default()))).encode_to_vec();
        encoded[1] = 2;
        assert!(codec(128).admit(&encoded).expect_err("malformed").message().contains("longer than its message"));
    }
}
