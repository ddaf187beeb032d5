//! Ports, bound before anything else happens, and served with gRPC and HTTP together. Requests that nobody may send are rejected
//! ([`braid_proxy::port::request_filter`]).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use braid_common::pool::FRAME_BYTES_MAX;
use braid_proto::election_timing::plus_round_trips;
use braid_proxy::paths;
use braid_proxy::port::request_filter;
use braid_proxy::port::serve::accept::ClientAcceptor;
use braid_proxy::port::serve::descriptor_limit::DescriptorLimit;
use braid_proxy::port::serve::{ACCEPT_PAUSE, CANCELLED_MAX, STRAY_FRAMES_MAX};
use braid_tls::{Acceptor, Socket, SocketListener};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Sleep;
use tokio_stream::Stream;
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::{debug, info, warn};

use crate::args::types::Url;
use crate::open_files::PEERS;
use crate::stop::StopSignal;

mod bind;
mod own_port;
mod tls_handshakes;

pub use bind::share_ports;
use own_port::OwnConnections;
pub use own_port::PeerDialler;
use tls_handshakes::Handshakes;

/// How often to probe an idle connection, and how long to wait for the response.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);
const KEEPALIVE_WAIT: Duration = Duration::from_secs(10);
/// Receive windows of HTTP/2. With the default of 64 KiB, a request of 1.5 MiB would stop and wait two dozen times.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

#[derive(Debug, Error)]
pub enum ListenError {
    #[error("{flag}: {url} is in use by another process; stop that one or choose another port")]
    InUse { flag: &'static str, url: Url },
    #[error("{flag}: {url} is not an address of this machine")]
    NotHere { flag: &'static str, url: Url },
    #[error("{flag}: no permission to listen on {url}; choose a port above 1023")]
    Denied { flag: &'static str, url: Url },
    #[error("{flag}: {url} exists and is not a socket; move it away or choose another name")]
    NoSocket { flag: &'static str, url: Url },
    #[error("{flag}: cannot listen on {url}: {source}")]
    Other { flag: &'static str, url: Url, source: io::Error },
    #[error(
        "{flag}: {url} uses TLS, which needs a certificate: specify --cert-file and --key-file, or \
         --peer-cert-file and --peer-key-file"
    )]
    NoCertificate { flag: &'static str, url: Url },
    #[error("stopped serving {url}: {source}")]
    Ended { url: Url, source: tonic::transport::Error },
}

/// The ports of one flag.
pub struct BoundPorts {
    kind: paths::PortKind,
    bound: Vec<BoundPort>,
    /// See [`Self::with_own_connections`].
    own: Option<OwnConnections>,
}

/// Ports whose proxy is not ready yet.
pub struct WaitingPorts {
    ports: Vec<JoinHandle<ClientAcceptor>>,
    begun: watch::Sender<bool>,
}

impl WaitingPorts {
    /// The proxy is ready: passes on the connections that are waiting and all later ones.
    pub fn begin(self) -> impl Iterator<Item = impl Future<Output = ClientAcceptor> + Send> {
        self.begun.send_replace(true);
        self.ports.into_iter().map(|port| async move {
            match port.await {
                Ok(arrivals) => arrivals,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        })
    }
}

struct BoundPort {
    url: Url,
    /// One for each address of its host that no other port is using.
    listeners: Vec<SocketListener>,
    /// Does the TLS handshakes if a URL is `https://` or `unixs://`.
    tls: Option<Acceptor>,
}

impl BoundPorts {
    /// Binds every address of `flag`, each only once. `tls` does the handshakes for URLs with TLS.
    pub async fn bind(flag: &'static str, urls: &[Url], tls: Option<Acceptor>) -> Result<Self, ListenError> {
        let mut bound: Vec<BoundPort> = Vec::with_capacity(urls.len());
        // 0.0.0.0 takes its port in IPv6 too, unless that is in use.
        let is_beside_wildcard = |url: &Url| {
            let wildcard = format!("0.0.0.0{}", &url.addr[url.addr.rfind(':').unwrap_or(0)..]);
            url.addr.starts_with('[') && urls.iter().any(|other| other.addr == wildcard && other.scheme != url.scheme)
        };
        let (first, others): (Vec<_>, Vec<_>) = urls.iter().partition(|url| is_beside_wildcard(url));
        for url in first.into_iter().chain(others) {
            let tls = match (url.has_tls(), &tls) {
                (false, _) => None,
                (true, Some(tls)) => Some(tls.clone()),
                (true, None) => return Err(ListenError::NoCertificate { flag, url: url.clone() }),
            };
            if let Some(port) = bound.iter_mut().find(|port| port.can_serve(url)) {
                port.add_url(url, tls);
                continue;
            }
            let held = bound.iter().filter(|port| port.url.scheme == url.scheme).flat_map(BoundPort::addresses);
            let listeners = bind::bind(flag, url, &held.collect::<Vec<_>>()).await?;
            bound.push(BoundPort { url: url.clone(), listeners, tls });
        }
        bound.sort_by_key(|port| urls.iter().position(|url| *url == port.url));
        Ok(Self { kind: paths::PortKind::of(flag), bound, own: None })
    }

    pub async fn bind_any() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = Url::of_address(listener.local_addr()?.to_string());
        Ok(Self {
            kind: paths::PortKind::Cluster,
            bound: vec![BoundPort { url, listeners: vec![listener.into()], tls: None }],
            own: None,
        })
    }

    pub fn urls(&self) -> Vec<Url> {
        self.bound.iter().map(|port| port.url.clone()).collect()
    }

    /// Where this process itself reaches the ports.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let local = |address: SocketAddr| match (address.ip().is_unspecified(), address.is_ipv4()) {
            (false, _) => vec![address],
            (true, true) => vec![(Ipv4Addr::LOCALHOST, address.port()).into()],
            (true, false) => {
                vec![(Ipv6Addr::LOCALHOST, address.port()).into(), (Ipv4Addr::LOCALHOST, address.port()).into()]
            }
        };
        self.bound.iter().flat_map(BoundPort::addresses).flat_map(local).collect()
    }

    /// For the peer port: if it uses TLS, the connections of this process to [`Self::addresses`] bypass TLS from now on.
    pub fn with_own_connections(self) -> Self {
        Self { own: self.tls().map(|_| own_port::listen(self.addresses())), ..self }
    }

    /// The TLS acceptor, for binding the ports again.
    pub fn tls(&self) -> Option<Acceptor> {
        self.bound.iter().find_map(|port| port.tls.clone())
    }

    /// Answers requests for `pages`, and holds all other connections until the proxy is ready.
    pub fn wait(self, pages: &Router) -> WaitingPorts {
        let begun = watch::Sender::new(false);
        let listeners = self.bound.into_iter().flat_map(|BoundPort { listeners, tls, .. }| {
            listeners.into_iter().map(move |listener| ClientAcceptor::at(listener, tls.clone()))
        });
        let ports = listeners.map(|arrivals| {
            let mut begins = begun.subscribe();
            // Also ends when the sender is dropped.
            tokio::spawn(arrivals.wait(pages.clone(), async move { _ = begins.wait_for(|begun| *begun).await }))
        });
        WaitingPorts { ports: ports.collect(), begun }
    }

    /// Serves `routes` on all ports until `stop`, then gives running requests `grace` to finish. Returns early only with an error.
    pub async fn serve(self, routes: Routes, stop: StopSignal, grace: Duration) -> Result<(), ListenError> {
        let kind = self.kind;
        let guard = from_fn(move |request: Request, next: Next| guarded(kind, request, next));
        let routes = Routes::from(routes.into_axum_router().layer(guard));
        let (mut servers, mut own) = (JoinSet::new(), self.own);
        for BoundPort { url, listeners, tls } in self.bound {
            info!(%url, "serving");
            for listener in listeners {
                let tls = tls.clone().map(|tls| (tls, own.take()));
                servers.spawn(serve(url.clone(), listener, tls, routes.clone(), stop.clone(), grace));
            }
        }
        while let Some(ended) = servers.join_next().await {
            match ended {
                Ok(result) => result?,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        Ok(())
    }
}

impl BoundPort {
    /// Whether it can serve `url` as well: that has the same address. A socket takes connections either with TLS or without it, and its
    /// file may have the name of a port.
    fn can_serve(&self, url: &Url) -> bool {
        let are_ports = self.url.socket().is_none() && url.socket().is_none();
        self.url == *url && (are_ports || self.url.scheme == url.scheme)
    }

    /// Serves `url` as well, which has the same address. With TLS in only one of them, the port accepts connections of both kinds.
    fn add_url(&mut self, url: &Url, tls: Option<Acceptor>) {
        if url.has_tls() != self.url.has_tls() {
            self.tls = self.tls.take().or(tls).map(|tls| tls.with_plain(true));
        }
    }

    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.listeners.iter().filter_map(|listener| match listener {
            SocketListener::Tcp(listener) => listener.local_addr().ok(),
            SocketListener::Unix(_) => None,
        })
    }
}

async fn guarded(port: paths::PortKind, request: Request, next: Next) -> Response {
    match request_filter::rejection(port, &request) {
        Some(refusal) => refusal.map(axum::body::Body::new),
        None => next.run(request).await,
    }
}

async fn serve(
    url: Url,
    listener: SocketListener,
    tls: Option<(Acceptor, Option<OwnConnections>)>,
    routes: Routes,
    stop: StopSignal,
    grace: Duration,
) -> Result<(), ListenError> {
    let incoming = IncomingConnections { listener, limit: &PEERS, pause: None };
    let server = Server::builder()
        .accept_http1(true)
        .http2_keepalive_interval(Some(KEEPALIVE_EVERY))
        .http2_keepalive_timeout(Some(plus_round_trips(KEEPALIVE_WAIT)))
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // After this process has been frozen for a moment, it reads all the requests that callers have cancelled in the meantime. Their
        // raft messages are on the same connections.
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_MAX))
        .http2_max_local_error_reset_streams(Some(STRAY_FRAMES_MAX))
        .add_routes(routes);
    let served = async {
        match tls {
            None => server.serve_with_incoming_shutdown(tls_handshakes::without_tls(incoming), stop.requested()).await,
            Some((tls, own)) => {
                server.serve_with_incoming_shutdown(Handshakes::of(incoming, tls, own), stop.requested()).await
            }
        }
    };
    let overdue = async {
        stop.requested().await;
        tokio::time::sleep(grace).await;
    };
    tokio::select! {
        result = served => result.map_err(|source| ListenError::Ended { url, source }),
        () = overdue => {
            debug!(%url, "aborting requests that did not finish before the shutdown timeout");
            Ok(())
        }
    }
}

/// Incoming connections. Failing to accept one does not end the server, and is followed by a pause.
struct IncomingConnections {
    listener: SocketListener,
    limit: &'static DescriptorLimit,
    /// Set after a failure.
    pause: Option<Pin<Box<Sleep>>>,
}

impl Stream for IncomingConnections {
    type Item = io::Result<Socket>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            match ready!(self.listener.poll_accept(context)) {
                Ok(connection) if self.limit.has_one_for(&connection) => {
                    // This fails only if the other side has disconnected, which the next read reports.
                    _ = connection.enable_nodelay();
                    return Poll::Ready(Some(Ok(connection)));
                }
                Ok(_) => {}
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    self.pause = Some(Box::pin(tokio::time::sleep(ACCEPT_PAUSE)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::address::Scheme;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;
    use tokio_stream::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_connection_without_a_place_is_closed_and_the_next_one_is_taken() {
        static LIMIT: DescriptorLimit = DescriptorLimit::all();
        let BoundPort { url, mut listeners, .. } = BoundPorts::bind_any().await.unwrap().bound.remove(0);
        let listener = listeners.remove(0);
        let mut incoming = IncomingConnections { listener, limit: &LIMIT, pause: None };
        LIMIT.end_at(0);
        let mut rejected = TcpStream::connect(&url.addr).await.unwrap();
        tokio::select! {
            _ = incoming.next() => panic!("it has no place"),
            closed = rejected.read_u8() => assert!(closed.is_err()),
        }
        LIMIT.end_at(u64::MAX);
        let taken = TcpStream::connect(&url.addr).await.unwrap();
        let Socket::Tcp(accepted) = incoming.next().await.expect("a connection").unwrap() else { panic!("a port") };
        assert_eq!(accepted.peer_addr().unwrap(), taken.local_addr().unwrap());
    }

    #[tokio::test]
    async fn a_port_in_use_is_named_with_its_flag() {
        let held = BoundPorts::bind_any().await.unwrap();
        let url = held.urls().remove(0);
        let error = BoundPorts::bind("--listen-client-urls", std::slice::from_ref(&url), None).await.err().unwrap();
        assert_eq!(
            error.to_string(),
            format!("--listen-client-urls: {url} is in use by another process; stop that one or choose another port")
        );
    }

    #[test]
    fn only_ports_take_connections_with_and_without_tls() {
        let url = |text: &str| Url::or_socket(text).unwrap();
        let takes = |one: &str, other: &str| {
            BoundPort { url: url(one), listeners: Vec::new(), tls: None }.can_serve(&url(other))
        };
        assert!(takes("http://localhost:2379", "https://localhost:2379"));
        assert!(takes("unix://localhost:2379", "unix://localhost:2379"));
        assert!(!takes("http://localhost:2379", "http://localhost:2380"));
        assert!(!takes("http://localhost:2379", "unix://localhost:2379"), "the file has the name of the port");
        assert!(!takes("unix://run/braid", "unixs://run/braid"));
    }

    #[tokio::test]
    async fn an_address_of_another_machine_is_refused() {
        let url: Url = "http://192.0.2.1:2379".parse().unwrap();
        let error = BoundPorts::bind("--listen-peer-urls", &[url], None).await.err().unwrap();
        assert!(matches!(error, ListenError::NotHere { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_socket_named_like_a_port_is_served_beside_it() {
        let url = |scheme| Url { addr: "127.0.0.1:0".to_owned(), scheme };
        let ports =
            BoundPorts::bind("--listen-client-urls", &[Scheme::Unix, Scheme::Http].map(url), None).await.unwrap();
        let is_socket = |port: &BoundPort| matches!(port.listeners[..], [SocketListener::Unix(_)]);
        assert_eq!(ports.bound.iter().map(is_socket).collect::<Vec<_>>(), [true, false]);
    }

    #[tokio::test]
    async fn serving_ends_when_asked() {
        let (sender, stop) = StopSignal::manual();
        let ports = BoundPorts::bind_any().await.unwrap();
        let serving = tokio::spawn(ports.serve(Routes::default(), stop, Duration::from_secs(5)));
        sender.send_replace(true);
        serving.await.unwrap().unwrap();
    }
}
