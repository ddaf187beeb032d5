//! Accepts connections before the proxy is ready.
//!
//! A process opens its port before it has a proxy, and it may have to wait long for other processes. During that time, probes need to know
//! whether it is alive. So HTTP/1 requests that read a page are answered with the pages that exist from the start. All other connections
//! are held without sending anything, because gRPC clients treat a server that has sent a single byte as ready.

use std::pin::pin;

use axum::Router;
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_tls::{Accepted, Acceptor, MaybeTlsAccepted, Socket, SocketListener};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::ServiceExt as _;

use super::descriptor_limit::CLIENTS;
use super::refused;

/// The first bytes of requests that read: GET, HEAD.
const READS: [u8; 2] = [b'G', b'H'];

/// A port and its connections.
pub struct ClientAcceptor {
    port: ListeningPort,
    /// Connections of which it is not yet known whether they only read a page.
    greeted: JoinSet<Option<NewConnection>>,
    kept: Vec<NewConnection>,
}

struct ListeningPort {
    listener: SocketListener,
    tls: Option<Acceptor>,
    /// Handshakes that are still running when the port closes are dropped.
    handshakes: JoinSet<Option<NewConnection>>,
    /// Called when a connection is closed for lack of file descriptors.
    when_out_of_files: Box<dyn Fn() + Send + Sync>,
}

pub struct NewConnection {
    /// The client's address, for people.
    pub from: String,
    pub connection: AcceptedStream,
}

/// A connection that is ready for HTTP.
pub enum AcceptedStream {
    /// Without TLS.
    Plain(Socket),
    /// After its handshake.
    Secured(Box<Accepted>),
}

impl ClientAcceptor {
    /// Accepts connections at `listener`, with TLS if `tls` is given.
    pub fn at(listener: impl Into<SocketListener>, tls: Option<Acceptor>) -> Self {
        let port = ListeningPort {
            listener: listener.into(),
            tls,
            handshakes: JoinSet::new(),
            when_out_of_files: Box::new(|| ()),
        };
        Self { port, greeted: JoinSet::new(), kept: Vec::new() }
    }

    /// Answers requests for `pages`, and holds all other connections, until `begun` completes.
    pub async fn wait(mut self, pages: Router, begun: impl Future<Output = ()>) -> Self {
        let (is_here, proxy) = watch::channel(false);
        let mut begun = pin!(begun);
        loop {
            tokio::select! {
                biased;
                () = &mut begun => break,
                Some(ended) = self.greeted.join_next() => self.kept.extend(ended.ok().flatten()),
                arrived = self.port.next() => {
                    self.greeted.spawn(serve_early_page(arrived, pages.clone(), proxy.clone()));
                }
            }
        }
        is_here.send_replace(true);
        self
    }

    /// Calls `react` whenever a connection is closed for lack of file descriptors.
    pub(super) fn when_out_of_files(&mut self, react: impl Fn() + Send + Sync + 'static) {
        self.port.when_out_of_files = Box::new(react);
    }

    /// The next connection. Cancel-safe: no connection is lost.
    pub(super) async fn next(&mut self) -> NewConnection {
        loop {
            let arrived = self.next_unchecked().await;
            // Its handshake may have begun before the process inherited its cluster's guards.
            match (&self.port.tls, &arrived.connection) {
                (Some(tls), AcceptedStream::Secured(accepted)) if !tls.still_accepts(&arrived.from, accepted) => {}
                _ => return arrived,
            }
        }
    }

    async fn next_unchecked(&mut self) -> NewConnection {
        loop {
            if let Some(arrived) = self.kept.pop() {
                return arrived;
            }
            tokio::select! {
                biased;
                Some(ended) = self.greeted.join_next() => self.kept.extend(ended.ok().flatten()),
                arrived = self.port.next() => return arrived,
            }
        }
    }
}

impl ListeningPort {
    async fn next(&mut self) -> NewConnection {
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some(arrived)) = ended {
                        return arrived;
                    }
                }
                accepted = self.listener.accept() => match accepted {
                    Ok(stream) if CLIENTS.has_one_for(&stream) => {
                        // Disables Nagle's algorithm. This fails only if the client has disconnected, which the next read reports.
                        _ = stream.enable_nodelay();
                        let from = stream.peer_name();
                        let Some(tls) = self.tls.clone() else {
                            return NewConnection { from, connection: AcceptedStream::Plain(stream) };
                        };
                        self.handshakes.spawn(async move {
                            let connection = match tls.accept_any(stream).await? {
                                MaybeTlsAccepted::Secured(accepted) => AcceptedStream::Secured(accepted),
                                MaybeTlsAccepted::Plain(stream) => AcceptedStream::Plain(stream),
                            };
                            Some(NewConnection { from, connection })
                        });
                    }
                    Ok(_) => {
                        limits_reached::reached(ClientBound::Connections);
                        (self.when_out_of_files)();
                    }
                    Err(error) => refused(&error).await,
                },
            }
        }
    }
}

/// Answers a client that only reads a page. Returns all other connections, at the latest when there is a `proxy`.
async fn serve_early_page(
    mut arrived: NewConnection,
    pages: Router,
    mut proxy: watch::Receiver<bool>,
) -> Option<NewConnection> {
    let first = tokio::select! {
        biased;
        _ = proxy.wait_for(|is_here| *is_here) => return Some(arrived),
        first = arrived.connection.first_byte() => first?,
    };
    if !READS.contains(&first) {
        return Some(arrived);
    }
    match arrived.connection {
        AcceptedStream::Plain(stream) => respond_once(stream, pages).await,
        AcceptedStream::Secured(accepted) => respond_once(accepted.stream, pages).await,
    }
    None
}

impl AcceptedStream {
    /// The socket, below TLS if the connection has that.
    pub(super) fn socket(&self) -> &Socket {
        match self {
            Self::Plain(socket) => socket,
            Self::Secured(accepted) => accepted.stream.get_ref().0,
        }
    }

    /// Whether the client runs on this machine: it uses a Unix socket, or connects from the address that it connects to.
    pub(super) fn is_local(&self) -> bool {
        let Socket::Tcp(stream) = self.socket() else { return true };
        matches!((stream.peer_addr(), stream.local_addr()), (Ok(client), Ok(server)) if client.ip() == server.ip())
    }

    /// Peeks at the first byte from the client; `None` if it has disconnected.
    async fn first_byte(&mut self) -> Option<u8> {
        match self {
            Self::Plain(stream) => stream.first_byte().await,
            Self::Secured(accepted) => accepted.stream.fill_buf().await.ok()?.first().copied(),
        }
    }
}

/// Answers one request and closes the connection. When the client connects again, the proxy may be ready.
async fn respond_once(stream: impl AsyncRead + AsyncWrite + Unpin, pages: Router) {
    let service = service_fn(|request: http::Request<Incoming>| {
        let pages = pages.clone();
        async move { pages.oneshot(request.map(axum::body::Body::new)).await }
    });
    let mut builder = http1::Builder::new();
    let connection = builder.timer(TokioTimer::new()).keep_alive(false).serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection failed");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn probes_are_answered_before_there_is_a_proxy_and_others_are_kept_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (begin, begun) = oneshot::channel::<()>();
        let pages = Router::new().route("/livez", get(|| async { "ok\n" }));
        let waiting = tokio::spawn(ClientAcceptor::at(listener, None).wait(pages, async { _ = begun.await }));

        let [mut grpc, silent] =
            [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
        grpc.write_all(b"PRI * HTTP/2.0\r\n\r\n").await.unwrap();
        let mut probe = TcpStream::connect(address).await.unwrap();
        probe.write_all(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let mut response = String::new();
        timeout(Duration::from_secs(30), probe.read_to_string(&mut response)).await.expect("in time").unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("ok\n"), "{response}");

        begin.send(()).unwrap();
        let mut arrivals = waiting.await.unwrap();
        let mut clients = [grpc, silent].map(|stream| stream.local_addr().unwrap().port());
        let mut kept = [0; 2];
        for port in &mut kept {
            let next = timeout(Duration::from_secs(30), arrivals.next()).await.expect("in time");
            let AcceptedStream::Plain(Socket::Tcp(stream)) = next.connection else { panic!("it has no TLS") };
            *port = stream.peer_addr().unwrap().port();
        }
        clients.sort_unstable();
        kept.sort_unstable();
        assert_eq!(kept, clients);
    }
}
