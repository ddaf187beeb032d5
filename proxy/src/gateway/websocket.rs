//! Websockets on the gateway's paths, as in etcd: the client's messages form the body of the request, and each line of the response is a
//! message.
//!
//! Browsers allow every page to open a websocket. So the page must be one that may read responses, the browser's client certificate is
//! ignored, and the token must be in a place that only the page can set, not in a cookie.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_gateway::GatewayRoute;
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::{Body as HttpBody, Frame, Incoming};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tonic::Status;
use tonic::body::Body;

use super::requests::JsonRequestBody;
use super::responses::{GrpcResponses, JsonChunks};
use super::{call, deadline, failed};
use crate::in_flight::{ClientInFlight, ClientPermit};
use crate::port::dispatch::ClientService;

/// The protocol with which a page sends its token: `Sec-WebSocket-Protocol: Bearer, TOKEN`.
const BEARER: &str = "Bearer";
/// How long to wait for the client's close message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of the library's read buffer, and of the fragments of a response. The library's buffers grow to the largest frame, and never
/// shrink.
const BUFFER_BYTES: usize = 4 << 10;
/// The header and the mask of a client's ping or pong.
const CONTROL_HEAD_BYTES: usize = 6;

/// Whether the client requests a websocket.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Opens a websocket for calls of `route`, which `client_service` handles. It is closed if a message exceeds `text_max` bytes.
pub fn open(
    client_service: ClientService,
    route: &'static GatewayRoute,
    mut request: Request<Incoming>,
    text_max: usize,
    budget: MemoryBudget,
) -> Response<Body> {
    let headers = request.headers();
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|_| request.method() == Method::GET);
    let Some(key) = key.filter(|_| headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version == "13")) else {
        return failed(&Status::invalid_argument("braid: opening a websocket requires GET, a key and version 13"));
    };
    let accepted = HeaderValue::try_from(derive_accept_key(key.as_bytes())).expect("base64");
    let token = token(headers);
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static("websocket"));
    response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, accepted);
    if let Some(token) = token {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    let upgrade = hyper::upgrade::on(&mut request);
    let (sender, receiver) = mpsc::channel(1);
    let requests = JsonRequestBody::new(ClientMessages(receiver), route, text_max, budget.clone()).answered_at_once();
    let call = call(route, request.headers(), axum::body::Body::new(requests));
    client_service
        .continue_after_http(|client_service| run_call(client_service, route, call, sender, upgrade, text_max, budget));
    response
}

/// The token from the page, in the format of the usual header.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let token = protocols.strip_prefix(BEARER)?.trim_start().strip_prefix(',')?.trim();
    HeaderValue::try_from(format!("{BEARER} {token}")).ok()
}

/// Runs the call until it or the client ends.
async fn run_call(
    client_service: ClientService,
    route: &'static GatewayRoute,
    call: Request<axum::body::Body>,
    say: mpsc::Sender<Bytes>,
    upgrade: OnUpgrade,
    text_max: usize,
    budget: MemoryBudget,
) {
    let Ok(stream) = upgrade.await else { return };
    let config = WebSocketConfig::default().max_message_size(Some(text_max)).max_frame_size(Some(text_max));
    let config = config.read_buffer_size(BUFFER_BYTES).write_buffer_size(0);
    let (reader, writer) = tokio::io::split(TokioIo::<Upgraded>::new(stream));
    let reader = ChargedReader::new(reader, client_service.client());
    let buffered = Arc::clone(&reader.buffered);
    let stream = tokio::io::join(reader, writer);
    let (mut to, mut from) = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await.split();
    let hear = async move {
        while let Some(Ok(message)) = from.next().await {
            let part: Bytes = match message {
                Message::Text(text) => text.into(),
                Message::Binary(bytes) => bytes,
                Message::Close(_) => return,
                Message::Ping(data) | Message::Pong(data) => {
                    // A ping may arrive between the fragments of a message, which stay in the buffer.
                    let left = buffered.load(Ordering::Relaxed).saturating_sub(CONTROL_HEAD_BYTES + data.len());
                    buffered.store(left, Ordering::Relaxed);
                    continue;
                }
                Message::Frame(_) => continue,
            };
            buffered.store(0, Ordering::Relaxed);
            // Fails if the call needs no more input.
            _ = say.send(part).await;
        }
    };
    let deadline = deadline(call.headers());
    let mut responses = GrpcResponses::new(client_service.grpc(call), deadline, budget.clone());
    let answer = async {
        while let Some(answer) = std::future::poll_fn(|context| responses.poll_next(context)).await {
            let (mut text, mut kind) = (JsonChunks::new(route, answer, budget.clone()), Data::Text);
            while let Some(mut part) = text.next() {
                loop {
                    let piece = part.split_to(part.len().min(BUFFER_BYTES));
                    let fragment = Fragment::message(piece, OpCode::Data(kind), part.is_empty() && text.is_over());
                    if to.feed(Message::Frame(fragment)).await.is_err() {
                        return;
                    }
                    kind = Data::Continue;
                    if part.is_empty() {
                        break;
                    }
                }
            }
            if to.flush().await.is_err() {
                return;
            }
        }
        _ = to.close().await;
    };
    let mut hear = pin!(hear);
    tokio::select! {
        () = &mut hear => return,
        () = answer => {}
    }
    _ = tokio::time::timeout(CLOSE_TIMEOUT, hear).await;
}

/// Charges the library's read buffer while a message arrives. The buffer keeps its largest size. A read fails if there is no memory for it.
struct ChargedReader<R> {
    reader: R,
    client: Arc<ClientInFlight>,
    /// The bytes that were read since the last complete message. The receiver of the messages resets this.
    buffered: Arc<AtomicUsize>,
    /// The size of the buffer that the connection's own charge and `charges` pay for.
    paid_bytes: usize,
    charges: Vec<ClientPermit>,
}

impl<R> ChargedReader<R> {
    fn new(reader: R, client: Arc<ClientInFlight>) -> Self {
        Self { reader, client, buffered: Arc::default(), paid_bytes: BUFFER_BYTES, charges: Vec::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ChargedReader<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (me, before) = (self.get_mut(), into.filled().len());
        ready!(Pin::new(&mut me.reader).poll_read(context, into))?;
        let read = into.filled().len() - before;
        let buffered = me.buffered.fetch_add(read, Ordering::Relaxed) + read;
        if buffered > me.paid_bytes {
            let grown = buffered.next_power_of_two();
            me.charges.push(me.client.keep_buffer(grown - me.paid_bytes).ok_or(io::ErrorKind::OutOfMemory)?);
            me.paid_bytes = grown;
        }
        Poll::Ready(Ok(()))
    }
}

/// The client's messages, as the body of a request.
struct ClientMessages(mpsc::Receiver<Bytes>);

impl HttpBody for ClientMessages {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|part| part.map(|part| Ok(Frame::data(part))))
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;
    use tokio::io::{AsyncReadExt as _, repeat};

    use super::*;
    use crate::config::ProxyConfig;

    #[tokio::test]
    async fn an_unfinished_message_is_charged_and_ends_its_connection_without_memory() {
        let budget = MemoryBudget::new(1 << 20);
        let client = ClientInFlight::new(
            &ProxyConfig::new(ClusterId(1), 1, "p1"),
            &crate::in_flight::InFlight::new(budget.clone()),
            String::new(),
        );
        let (mut reader, mut half) = (ChargedReader::new(repeat(0), client), vec![0; 512 << 10]);
        for _ in 0..3 {
            reader.buffered.store(0, Ordering::Relaxed);
            reader.read_exact(&mut half).await.expect("it fits");
            assert_eq!(budget.used(), half.len() - BUFFER_BYTES);
        }
        let error = reader.read_exact(&mut vec![0; 1 << 20]).await.expect_err("it exceeds the share");
        assert_eq!(error.kind(), io::ErrorKind::OutOfMemory);
    }

    #[test]
    fn a_page_names_its_token_as_a_protocol() {
        let of = |protocols: &'static str| {
            let headers = HeaderMap::from_iter([(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols))]);
            token(&headers).map(|token| token.to_str().expect("text").to_owned())
        };
        for protocols in ["Bearer, a.b", "Bearer,a.b", "Bearer , a.b "] {
            assert_eq!(of(protocols).as_deref(), Some("Bearer a.b"), "{protocols:?}");
        }
        assert_eq!(of("Bearer"), None);
        assert_eq!(of("chat, Bearer"), None);
        assert_eq!(token(&HeaderMap::new()), None);
    }
}
