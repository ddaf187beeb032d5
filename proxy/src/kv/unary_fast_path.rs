//! A fast path for unary calls of the KV service whose message arrives in one piece and uncompressed, as nearly all do.
//!
//! The message is decoded directly, and the response gets a buffer of exactly its size, where tonic's server sets up a stream with buffers
//! in both directions. All other calls, including those with invalid messages, are passed on to tonic's server with everything that was
//! read.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_common::budget::MemoryBudget;
use braid_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use bytes::{Buf as _, BufMut as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use tower::BoxError;

use super::KvService;
use super::txn_decoding::{self, TxnMethod};
use crate::port::memory_charge;

/// The prefix of a gRPC message: a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;
const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
/// The header that says that the message may be compressed.
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// A request message of the service.
pub trait UnaryRequest: Message + Default + 'static {
    type Answer: Message + 'static;

    /// Whether the fast path may decode the `encoded` message, because that takes little memory.
    fn is_cheap_to_decode(_encoded: &[u8]) -> bool {
        true
    }

    /// Has `kv` handle the request.
    fn dispatch(
        asked: Request<Self>,
        kv: &KvService,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;
}

impl UnaryRequest for RangeRequest {
    type Answer = RangeResponse;

    fn dispatch(
        asked: Request<Self>,
        kv: &KvService,
    ) -> impl Future<Output = Result<Response<RangeResponse>, Status>> + Send {
        kv.serve_range(asked)
    }
}

impl UnaryRequest for PutRequest {
    type Answer = PutResponse;

    fn dispatch(
        asked: Request<Self>,
        kv: &KvService,
    ) -> impl Future<Output = Result<Response<PutResponse>, Status>> + Send {
        kv.serve_put(asked)
    }
}

impl UnaryRequest for DeleteRangeRequest {
    type Answer = DeleteRangeResponse;

    fn dispatch(
        asked: Request<Self>,
        kv: &KvService,
    ) -> impl Future<Output = Result<Response<DeleteRangeResponse>, Status>> + Send {
        kv.serve_delete_range(asked)
    }
}

impl UnaryRequest for TxnRequest {
    type Answer = TxnResponse;

    fn is_cheap_to_decode(encoded: &[u8]) -> bool {
        txn_decoding::has_few_operations(encoded)
    }

    fn dispatch(
        asked: Request<Self>,
        kv: &KvService,
    ) -> impl Future<Output = Result<Response<TxnResponse>, Status>> + Send {
        kv.serve_txn(asked)
    }
}

/// Handles `request`, whose message is a `Q` of at most `bytes_max`.
///
/// # Errors
/// None: errors are responses.
pub async fn handle<Q: UnaryRequest, B>(
    kv: Arc<KvService>,
    mut request: http::Request<B>,
    bytes_max: usize,
) -> Result<http::Response<Body>, Infallible>
where
    B: hyper::body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + 'static,
{
    let read = match request.headers().contains_key(&ENCODING) {
        true => Err(PartialMessage::default()),
        false => read::<Q, B>(request.body_mut(), bytes_max).await,
    };
    let message = match read {
        Ok(message) => message,
        // Boxed, because hardly any call needs it.
        Err(frames) => return Box::pin(fall_back_to_tonic(kv, request, frames, bytes_max)).await,
    };
    let (head, _) = request.into_parts();
    let asked = Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, message);
    Ok(match Q::dispatch(asked, &kv).await {
        Ok(answer) => http_response(answer, kv.context.budget()),
        Err(status) => status.into_http(),
    })
}

/// What was read from a body; `None` if it has ended, or nothing was read.
type ReadFrame = Option<Result<Frame<Bytes>, BoxError>>;
/// What was read of a message that cannot use the fast path.
type PartialMessage = Box<[ReadFrame; 2]>;

/// Reads the message of a call. If it is not a whole message in one piece, fails with what was read.
async fn read<Q: UnaryRequest, B>(body: &mut B, bytes_max: usize) -> Result<Q, PartialMessage>
where
    B: hyper::body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let first = next(body).await;
    let message = first.as_ref().and_then(|frame| message(frame.as_ref().ok()?.data_ref()?, bytes_max));
    let Some(message) = message else { return Err(Box::new([first, None])) };
    if !body.is_end_stream()
        && let Some(more) = next(body).await
        // Many clients end with an empty frame.
        && (!more.as_ref().is_ok_and(|more| more.data_ref().is_some_and(Bytes::is_empty)) || !body.is_end_stream())
    {
        return Err(Box::new([first, Some(more)]));
    }
    Ok(message)
}

async fn next<B>(body: &mut B) -> ReadFrame
where
    B: hyper::body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await.map(|frame| frame.map_err(Into::into))
}

/// Decodes `data`, if it is a whole, uncompressed message that is not too large.
fn message<Q: UnaryRequest>(data: &[u8], bytes_max: usize) -> Option<Q> {
    let encoded = whole(data, bytes_max).filter(|encoded| Q::is_cheap_to_decode(encoded))?;
    // A copy, because its keys and values may be kept for long, and would otherwise keep everything received with them.
    Q::decode(Bytes::copy_from_slice(encoded)).ok()
}

/// The encoded message in `data`, if it is whole, uncompressed, and not too large.
fn whole(data: &[u8], bytes_max: usize) -> Option<&[u8]> {
    let (mut prefix, message) = data.split_at_checked(PREFIX_BYTES)?;
    let (compressed, length) = (prefix.get_u8(), prefix.get_u32() as usize);
    (compressed == 0 && length == message.len() && length <= bytes_max).then_some(message)
}

/// Passes a call on to tonic's server, with what was already `read`.
async fn fall_back_to_tonic<B>(
    kv: Arc<KvService>,
    request: http::Request<B>,
    read: PartialMessage,
    bytes_max: usize,
) -> Result<http::Response<Body>, Infallible>
where
    B: hyper::body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + 'static,
{
    let (context, request) = (Arc::clone(&kv.context), request.map(|rest| ReplayedBody { read, rest }));
    match request.uri().path() {
        TXN_PATH => memory_charge::call(TxnMethod(kv), request, &context),
        _ => memory_charge::call(super::server(kv, bytes_max), request, &context),
    }
    .await
}

/// A body that starts with what was already read.
struct ReplayedBody<B> {
    read: PartialMessage,
    rest: B,
}

impl<B> hyper::body::Body for ReplayedBody<B>
where
    B: hyper::body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ReadFrame> {
        let me = self.get_mut();
        match me.read.iter_mut().find_map(Option::take) {
            Some(frame) => Poll::Ready(Some(frame)),
            None => {
                Pin::new(&mut me.rest).poll_frame(context).map(|frame| frame.map(|frame| frame.map_err(Into::into)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.read.iter().all(Option::is_none) && self.rest.is_end_stream()
    }
}

fn http_response<A: Message>(answer: Response<A>, budget: &MemoryBudget) -> http::Response<Body> {
    let (metadata, message, extensions) = answer.into_parts();
    let length = message.encoded_len();
    // A `BytesMut` would take a call for each byte of a number.
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    // Large responses are not in the message.
    bytes.put_u32(length as u32);
    message.encode_raw(&mut bytes);
    let mut response = http::Response::new(Body::new(ResponseBody(ResponseStage::Message(budget.count(bytes.into())))));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    *response.extensions_mut() = extensions;
    response
}

struct ResponseBody(ResponseStage);

/// What to send next.
enum ResponseStage {
    Message(Bytes),
    Trailers,
    Nothing,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match std::mem::replace(&mut self.0, ResponseStage::Nothing) {
            ResponseStage::Message(message) => {
                self.0 = ResponseStage::Trailers;
                Some(Ok(Frame::data(message)))
            }
            ResponseStage::Trailers => Some(Ok(Frame::trailers(success()))),
            ResponseStage::Nothing => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.0, ResponseStage::Nothing)
    }
}

/// The trailers of a successful response.
pub(super) fn success() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use braid_scripts::rng::TestRng;
    use futures::FutureExt as _;

    use super::*;

    const BYTES_MAX: usize = 300;

    /// A body in pieces.
    struct Pieces {
        pieces: VecDeque<Bytes>,
        /// Whether it reports the end together with the last piece.
        knows_end: bool,
    }

    impl hyper::body::Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.pieces.pop_front().map(|piece| Ok(Frame::data(piece))))
        }

        fn is_end_stream(&self) -> bool {
            self.knows_end && self.pieces.is_empty()
        }
    }

    fn message_of(value_bytes: usize) -> (PutRequest, Vec<u8>) {
        let put = PutRequest { key: "key".into(), value: vec![7; value_bytes].into(), ..PutRequest::default() };
        let mut bytes = vec![0];
        bytes.put_u32(put.encoded_len() as u32);
        put.encode(&mut bytes).expect("a buffer that grows");
        (put, bytes)
    }

    fn read_of(body: &mut Pieces) -> Result<PutRequest, PartialMessage> {
        read(body, BYTES_MAX).now_or_never().expect("all is there")
    }

    #[test]
    fn a_message_in_one_piece_is_read_however_its_end_is_told() {
        let (put, bytes) = message_of(100);
        for (knows_end, ends) in [(true, 0), (true, 1), (false, 0)] {
            let ends = std::iter::repeat_n(Bytes::new(), ends);
            let mut body = Pieces { pieces: [bytes.clone().into()].into_iter().chain(ends).collect(), knows_end };
            assert_eq!(read_of(&mut body).expect("read"), put, "{knows_end}");
        }
    }

    #[test]
    fn a_transaction_with_very_many_operations_is_passed_on_undecoded() {
        let is_read = |operations: usize| {
            let mut bytes = vec![0];
            bytes.put_u32(2 * operations as u32);
            bytes.extend([0x12, 0].repeat(operations));
            let mut body = Pieces { pieces: VecDeque::from([Bytes::from(bytes)]), knows_end: true };
            read::<TxnRequest, _>(&mut body, usize::MAX).now_or_never().expect("all is there").is_ok()
        };
        assert_eq!([128, 1_000_000].map(is_read), [true, false]);
    }

    /// Every body is either decoded correctly or passed on without losing a byte.
    #[test]
    fn nothing_is_lost_of_what_comes_otherwise() {
        let mut passed_on = 0;
        for seed in 1..2_000_u64 {
            let mut random = TestRng::new(seed);
            let mut roll = |sides: usize| random.below(sides as u64) as usize;
            let (_, mut bytes) = message_of(roll(400));
            match roll(5) {
                0 => bytes.truncate(roll(bytes.len() + 1)),
                1 => bytes.extend(message_of(3).1),
                2 => bytes[roll(8)] ^= 1 << roll(8),
                _ => {}
            }
            let mut rest = Bytes::from(bytes.clone());
            let mut pieces = VecDeque::new();
            while !rest.is_empty() {
                let length = if roll(3) == 0 { roll(rest.len() + 1) } else { rest.len() };
                pieces.push_back(rest.split_to(length));
            }
            let mut body = Pieces { pieces, knows_end: roll(2) == 0 };
            match read_of(&mut body) {
                Ok(read) => {
                    let whole = PutRequest::decode(&bytes[PREFIX_BYTES..]).expect("it was read");
                    assert!(read == whole && bytes.len() <= PREFIX_BYTES + BYTES_MAX, "seed {seed}");
                }
                Err(read) => {
                    let mut again = ReplayedBody { read, rest: body };
                    let mut all = Vec::new();
                    while let Some(frame) = next(&mut again).now_or_never().expect("all is there") {
                        all.extend_from_slice(frame.expect("no error").data_ref().expect("data"));
                    }
                    assert_eq!(all, bytes, "seed {seed}");
                    passed_on += 1;
                }
            }
        }
        assert!(passed_on > 500, "{passed_on}");
    }
}
