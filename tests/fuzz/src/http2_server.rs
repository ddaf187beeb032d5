//! The server's HTTP/2 library without a network, as the reference for the targets that parse a client's frames before it does.

use std::collections::BTreeMap;
use std::io;
use std::pin::{Pin, pin};
use std::slice::Chunks;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, ReadBuf};

/// The preface, and empty settings.
pub const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A request's method, URI and headers.
pub type RequestHead = (http::Method, http::Uri, http::HeaderMap);

pub fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// The requests that the library accepts, by stream.
pub fn requests(sent: &[u8]) -> BTreeMap<u32, RequestHead> {
    let client = tokio::io::join(Client { pieces: sent.chunks(4_096), piece: &[], closes: false }, tokio::io::sink());
    let mut server = poll_once(h2::server::handshake(client)).and_then(Result::ok).expect("a preface");
    let accepted: Vec<_> = std::iter::from_fn(|| poll_once(server.accept())??.ok()).collect();
    let heads = accepted.into_iter().map(|(request, answer)| (answer.stream_id().as_u32(), request.into_parts().0));
    heads.map(|(stream, head)| (stream, (head.method, head.uri, head.headers))).collect()
}

pub fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

/// Sends at most one piece for each read, and then closes or stays silent.
pub struct Client<'a> {
    pub pieces: Chunks<'a, u8>,
    pub piece: &'a [u8],
    pub closes: bool,
}

impl AsyncRead for Client<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.piece.is_empty() {
            self.piece = self.pieces.next().unwrap_or_default();
        }
        if self.piece.is_empty() && !self.closes { Poll::Pending } else { Pin::new(&mut self.piece).poll_read(cx, buf) }
    }
}
