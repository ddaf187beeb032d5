//! Sends large responses of KV: they are encoded piece by piece as the client receives them, and memory is freed as they are sent.
//! Encoding such a response as a whole would need twice the memory.
//!
//! tonic encodes the response of a service at once. So the service returns an empty message with the real response as an extension, and the
//! client port sends that instead ([`written`]).

use std::pin::Pin;
use std::task::{Context, Poll};

use braid_common::budget::MemoryBudget;
use braid_common::chunked_response::{ChunkedMessage, PIECE_BYTES};
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use bytes::Bytes;
use hyper::body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

use super::unary_fast_path::success;
use crate::admit::CallOrigin;

/// A response that is encoded piece by piece.
#[derive(Clone)]
struct LargeResponse {
    done: Done,
    /// Encoded.
    length: usize,
    /// Whether the request may have changed keys.
    is_write: bool,
    budget: MemoryBudget,
}

/// The service's response for `answer`, which is of this `kind`.
pub fn response<T: Message + Default>(
    answer: T,
    kind: fn(T) -> Done,
    is_write: bool,
    budget: &MemoryBudget,
) -> Response<T> {
    let length = answer.encoded_len();
    CallOrigin::with(|origin| origin.response = Some(origin.client.unsent.add(length, is_write)));
    if length <= PIECE_BYTES {
        return Response::new(answer);
    }
    let mut response = Response::new(T::default());
    response.extensions_mut().insert(LargeResponse { done: kind(answer), length, is_write, budget: budget.clone() });
    response
}

/// The response that is sent to the client.
pub fn written(mut response: http::Response<Body>) -> http::Response<Body> {
    let Some(LargeResponse { done, length, is_write, budget }) = response.extensions_mut().remove() else {
        return response;
    };
    let Ok(length) = u32::try_from(length) else {
        return too_large(is_write).into_http();
    };
    let pieces = ChunkedMessage::with_prefix([&[0], &length.to_be_bytes()[..]].concat(), done);
    response.map(|_| Body::new(LargeResponseBody { pieces, budget, ended: false }))
}

/// The error for a response that no gRPC message can hold. Clients take RESOURCE_EXHAUSTED to mean that a write was not applied.
fn too_large(is_write: bool) -> Status {
    match is_write {
        true => Status::unknown(
            "braid: the request was executed, but its response exceeds 4 GiB; read the keys in pages, and delete without prev_kv",
        ),
        false => Status::resource_exhausted("braid: the response exceeds 4 GiB; use a limit"),
    }
}

struct LargeResponseBody {
    pieces: ChunkedMessage,
    budget: MemoryBudget,
    ended: bool,
}

impl hyper::body::Body for LargeResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(piece) = self.pieces.next() {
            return Poll::Ready(Some(Ok(Frame::data(self.budget.count(piece.bytes)))));
        }
        if std::mem::replace(&mut self.ended, true) {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::trailers(success()))))
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::DeleteRangeResponse;
    use braid_proto::etcd::mvccpb::KeyValue;
    use tonic::Code;

    use super::*;

    #[test]
    fn a_write_whose_response_is_too_large_is_not_reported_as_rejected() {
        // All keys share one value's memory.
        let kv = KeyValue { value: vec![0_u8; 1 << 20].into(), ..KeyValue::default() };
        let answer = DeleteRangeResponse { prev_kvs: vec![kv; 4_096], ..DeleteRangeResponse::default() };
        for (is_write, code) in [(true, Code::Unknown), (false, Code::ResourceExhausted)] {
            let served = response(answer.clone(), Done::ResponseDeleteRange, is_write, &MemoryBudget::default());
            let large = served.extensions().get::<LargeResponse>().expect("it is sent in pieces").clone();
            let mut sent = http::Response::new(Body::empty());
            sent.extensions_mut().insert(large);
            let status = Status::from_header_map(written(sent).headers()).expect("an error");
            assert_eq!(status.code(), code, "{status}");
        }
    }
}
