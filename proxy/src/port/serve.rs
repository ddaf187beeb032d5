//! Serves the client port: gRPC and HTTP, HTTP/1 and HTTP/2, on one listener.
//!
//! - To stop, it accepts no new connections, tells every connection to finish its requests (GOAWAY), waits for them up to a limit, and
//!   closes the rest.
//! - Connections come from [`accept`], after the handshake if they use TLS. The user name in the client's certificate is an extension of
//!   all its requests ([`braid_tls::CommonName`]).
//! - Connections are files, which the stores of the process need too, so some are reserved for them ([`descriptor_limit`]).
//!   They also take memory, and are charged to the budget ([`crate::in_flight::connections`]). One that finds no room waits while the
//!   open ones are probed for dead clients (`keepalive`).
//! - A connection reads a limited amount per poll (`poll_budget`). Otherwise, a client that was kept waiting and has cancelled requests
//!   could lose its connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use braid_world::cpu_saturation;
use futures::future::abortable;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::config::ConnectionConfig;
use crate::in_flight::connections::ConnectionOrigin;
use crate::port::authority::AuthorityRewriteStream;
use crate::port::connection_executor::ConnectionExecutor;
use crate::port::dispatch::{ClientService, UpgradeSlot};
use crate::port::load_shed::SheddingStream;
use crate::port::poll_budget::{PollBudget, ReadLimited};
use crate::port::read_buffer::ReadBufferLimit;
use crate::port::write_buffer::WriteBuffer;
use accept::{AcceptedStream, ClientAcceptor, NewConnection};

pub mod accept;
pub mod descriptor_limit;
pub(super) mod keepalive;
mod unanswered;

pub use crate::port::poll_budget::CANCELLED_MAX;

/// Bytes of one request that a client may send before they are read.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Bytes of all requests of a connection that a client may send before they are read.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Bytes of one response that the connection takes before the socket has. They cannot be taken back from a client that does not read.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// Maximum size of a request's headers. Tokens and tracing headers may be long.
const HEADERS_BYTES_MAX: u32 = 1 << 20;
/// Number of frames for requests that have ended or never existed, after which a connection is closed. Each needs a response, which takes
/// memory if the client does not read. They are counted over the whole life of a connection, which may be months.
pub const STRAY_FRAMES_MAX: usize = 1 << 16;
/// Pause after failing to accept a connection, because files or memory have run out.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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
    let keepalive = Arc::clone(client_service.keepalive());
    arrivals.when_out_of_files(move || _ = keepalive.sweep());
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            // Removes ended connections. If there are none, this branch is skipped.
            Some(_) = connections.join_next() => {}
            arrived = arrivals.next() => {
                connections.spawn(admit_and_serve(arrived, client_service.clone(), config, graceful.watcher()));
            }
        }
    }
    drop(arrivals);
    if tokio::time::timeout(grace, graceful.shutdown()).await.is_err() {
        tracing::warn!(connections = connections.len(), "closed connections that did not drain in time");
    }
    connections.shutdown().await;
}

/// Serves a connection once the budget has room for it, or closes it.
async fn admit_and_serve(arrived: NewConnection, shared: ClientService, config: ConnectionConfig, watcher: Watcher) {
    let NewConnection { from, connection } = arrived;
    let has_tls = matches!(connection, AcceptedStream::Secured(_));
    let origin = ConnectionOrigin { from: &from, has_tls, is_local: connection.is_local() };
    // Boxed, because an open connection should not keep the space of this wait.
    let Some(permit) = Box::pin(shared.connections().admit(origin, || shared.keepalive().sweep())).await else {
        return;
    };
    let client_service = match &connection {
        AcceptedStream::Plain(_) => shared.for_client(from),
        AcceptedStream::Secured(accepted) => shared.for_client(from).with_tls_caller(accepted.common_name.clone()),
    };
    let client_service = client_service.only_for_short_calls(permit.is_local_extra());
    // Boxed, because a waiting connection should not have the space of an open one.
    Box::pin(serve_client(shared.keepalive().add(connection), client_service, config, watcher)).await;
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
    // Otherwise hyper copies each response into a buffer that never shrinks.
    builder.http1().writev(true);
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
    let stream = ReadBufferLimit::new(stream, client_service.memory().clone());
    let stream = AuthorityRewriteStream::new(ReadLimited::new(stream, budget.clone()));
    let stream = WriteBuffer::new(SheddingStream::new(
        stream,
        client_service.clone().for_connection(&budget, UpgradeSlot::default()),
    ));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), client_service);
    let connection = budget.clone().run(watcher.watch(connection), || executor.take_caught_up());
    let connection = async {
        let ended = cpu_saturation::metered(std::pin::pin!(executor.clone().run(&turns, connection))).await;
        if let Err(error) = ended {
            tracing::debug!(%error, "connection failed");
        }
        budget.run(next.run(), || true).await;
    };
    let (connection, close) = abortable(connection);
    client.unsent.set_close(close);
    // The code that closes a connection logs why.
    _ = connection.await;
}
