//! Serves the client port: gRPC and HTTP, HTTP/1 and HTTP/2, on one listener.
//!
//! - To stop, it accepts no new connections, tells every connection to finish its requests (GOAWAY), waits for them up to a limit, and
//!   closes the rest.
//! - Connections come from [`accept`], after the handshake if they use TLS. The user name in the client's certificate is an extension of
//!   all its requests ([`braid_tls::CommonName`]).
//! - Connections are files, which the stores of the process need too, so some are reserved for them ([`descriptor_limit`]).
//!   They also take memory, so their number is limited ([`crate::config::ProxyConfig::max_connections`]).
//! - A connection reads a limited amount per poll (`poll_budget`). Otherwise, a client that was kept waiting and has cancelled requests
//!   could lose its connection.

use std::io;
use std::time::Duration;

use braid_tls::{Accepted, Socket};
use braid_world::cpu_saturation;
use futures::FutureExt as _;
use futures::future::{Aborted, abortable};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::config::ConnectionConfig;
use crate::port::authority::AuthorityRewriteStream;
use crate::port::connection_executor::ConnectionExecutor;
use crate::port::dispatch::{ClientService, UpgradeSlot};
use crate::port::load_shed::SheddingStream;
use crate::port::poll_budget::{PollBudget, ReadLimited};
use crate::port::write_buffer::WriteBuffer;
use accept::{AcceptedStream, ClientAcceptor, NewConnection};

pub mod accept;
pub mod descriptor_limit;

pub use crate::port::poll_budget::CANCELLED_MAX;

/// Bytes of one request that a client may send before they are read.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Bytes of all requests of a connection that a client may send before they are read.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Bytes of one response that the connection takes before the socket has. They cannot be taken back from a client that does not read.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// Maximum size of a request's headers. Tokens and tracing headers may be long.
const HEADERS_BYTES_MAX: u32 = 1 << 20;
/// Number of keepalive probes within the time that a client has to respond.
const PROBES: u32 = 4;
/// Linux's limits for the interval between probes and for the time before the first one.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(32_767);
/// Number of frames for requests that have ended or never existed, after which a connection is closed. Each needs a response, which takes
/// memory if the client does not read. They are counted over the whole life of a connection, which may be months.
pub const STRAY_FRAMES_MAX: usize = 1 << 16;
/// Pause after failing to accept a connection, because files or memory have run out.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

impl ConnectionConfig {
    /// The settings for TCP keepalive. The kernel counts in seconds, within limits.
    fn tcp_keepalive(self) -> Option<TcpKeepalive> {
        let pause = (self.keepalive_timeout / PROBES).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
        let every = self.keepalive_interval?.clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
        Some(TcpKeepalive::new().with_time(every).with_interval(pause).with_retries(PROBES))
    }
}

/// Serves `client_service` to all `arrivals` until `stop` completes. Running requests then have `grace` to finish.
pub async fn serve(
    client_service: ClientService,
    config: ConnectionConfig,
    mut arrivals: ClientAcceptor,
    stop: impl Future<Output = ()>,
    grace: Duration,
) {
    let graceful = GracefulShutdown::new();
    let mut connections = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            // Removes ended connections. If there are none, this branch is skipped.
            Some(_) = connections.join_next() => {}
            NewConnection { from, connection } = arrivals.next() => {
                let has_tls = matches!(connection, AcceptedStream::Secured(_));
                let Some(permit) = client_service.begin_connection(&from, has_tls) else { continue };
                let release = move |()| drop(permit);
                let (client_service, watcher) = (client_service.for_client(from), graceful.watcher());
                match connection {
                    AcceptedStream::Plain(stream) => {
                        enable_keepalive(&stream, config);
                        connections.spawn(serve_client(stream, client_service, config, watcher).map(release));
                    }
                    AcceptedStream::Secured(accepted) => {
                        let Accepted { stream, common_name } = *accepted;
                        enable_keepalive(stream.get_ref().0, config);
                        let client_service = client_service.with_tls_caller(common_name);
                        connections.spawn(serve_client(stream, client_service, config, watcher).map(release));
                    }
                }
            }
        }
    }
    drop(arrivals);
    if tokio::time::timeout(grace, graceful.shutdown()).await.is_err() {
        tracing::warn!(connections = connections.len(), "closed connections that did not drain in time");
    }
    connections.shutdown().await;
}

/// Enables TCP keepalive for a client. HTTP/1 has no probes of its own, and its requests may wait for events as long as those of HTTP/2. If
/// this fails, the client is served anyway; a dead one is detected at the next write.
fn enable_keepalive(stream: &Socket, config: ConnectionConfig) {
    let (Socket::Tcp(stream), Some(probes)) = (stream, config.tcp_keepalive()) else { return };
    if let Err(error) = SockRef::from(stream).set_tcp_keepalive(&probes) {
        tracing::debug!(%error, "cannot enable TCP keepalive for a client");
    }
}

async fn refused(error: &io::Error) {
    tracing::warn!(%error, "cannot accept a connection");
    if !matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) {
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

fn builder(executor: ConnectionExecutor, config: ConnectionConfig) -> Builder<ConnectionExecutor> {
    let mut builder = Builder::new(executor);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_concurrent_streams(config.streams_max)
        .max_header_list_size(HEADERS_BYTES_MAX)
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        .max_local_error_reset_streams(STRAY_FRAMES_MAX)
        .keep_alive_interval(config.keepalive_interval)
        .keep_alive_timeout(config.keepalive_timeout);
    // Clients keep a connection for later requests, so it must not be closed while it is idle.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(None);
    builder
}

/// Serves one connection of any kind, until it ends or `watcher` asks it to.
pub async fn serve_client(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    client_service: ClientService,
    config: ConnectionConfig,
    watcher: Watcher,
) {
    let (executor, budget) = (ConnectionExecutor::default(), PollBudget::default());
    let builder = builder(executor.clone(), config);
    let (next, turns, client) = (UpgradeSlot::default(), client_service.turns(), client_service.client());
    let client_service = client_service.for_connection(&budget, next.clone());
    let stream = AuthorityRewriteStream::new(ReadLimited::new(stream, budget.clone()));
    let stream = WriteBuffer::new(SheddingStream::new(
        stream,
        client_service.clone().for_connection(&budget, UpgradeSlot::default()),
    ));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), client_service);
    let connection = budget.clone().run(watcher.watch(connection), || executor.take_caught_up());
    let (connection, close) = abortable(connection);
    client.expiry.set_connection(close);
    let ended = cpu_saturation::metered(std::pin::pin!(executor.clone().run(&turns, connection))).await;
    match ended {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "connection failed"),
        Err(Aborted) => tracing::warn!(from = client.from, "closed a connection with overdue, unread responses"),
    }
    budget.run(next.run(), || true).await;
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn the_machine_takes_probes_of_any_length() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        for seconds in [0.5, 60.0, 12.0 * 3600.0, 1e9] {
            let long = Duration::from_secs_f64(seconds);
            let probes = ConnectionConfig {
                keepalive_interval: Some(long),
                keepalive_timeout: long,
                ..ConnectionConfig::default()
            }
            .tcp_keepalive()
            .unwrap();
            SockRef::from(&stream).set_tcp_keepalive(&probes).unwrap_or_else(|error| panic!("{seconds} s: {error}"));
        }
    }
}
