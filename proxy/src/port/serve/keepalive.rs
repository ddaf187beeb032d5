//! Finds dead clients with TCP keepalive. HTTP/1 has no probes of its own, and its requests may wait for events as long as those of HTTP/2.
//!
//! Normally a dead client is found after `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`. That is too late if a load balancer or a
//! NAT has failed: its connections still take the memory that the same clients need to reconnect. So when a new connection finds no room, a
//! *sweep* checks all open connections:
//!
//! 1. The kernel probes each silent client once a second, and closes its connection after [`PROBES`] probes without a response.
//! 2. The kernel sends no such probes while data is unacknowledged. So the sweep itself closes connections with as many unanswered
//!    retransmissions.
//! 3. The sweep restores the normal settings, and the next sweep waits for [`SWEEP_REST`]. Otherwise a server that stays at its limit would
//!    lose all clients whenever the network pauses for a few seconds.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_tls::Socket;
use braid_world::world;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, sleep_until};

use super::accept::AcceptedStream;
use super::unanswered::UnansweredSockets;
use crate::config::ConnectionConfig;

/// The number of probes within the time that a client has to respond.
const PROBES: u32 = 4;
/// Linux's limits for the interval between probes and for the time before the first one.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(32_767);
/// How long a sweep lasts. The probes of a dead client take five seconds.
const SWEEP_TIME: Duration = Duration::from_secs(8);
/// The time between two searches of a sweep for unanswered retransmissions.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two sweeps.
const SWEEP_REST: Duration = Duration::from_secs(22);
/// A sweep lets other tasks run after so many connections.
const SWEEP_BATCH: usize = 128;

/// Sets the keepalive of all client connections of a proxy.
pub struct Keepalive {
    config: ConnectionConfig,
    state: Mutex<KeepaliveState>,
}

/// A connection whose socket a sweep can reach while it is served.
pub struct ProbedStream {
    keepalive: Arc<Keepalive>,
    number: u64,
    stream: Arc<Mutex<AcceptedStream>>,
}

#[derive(Default)]
struct KeepaliveState {
    streams: BTreeMap<u64, Weak<Mutex<AcceptedStream>>>,
    last_number: u64,
    /// When the running sweep ends, or when the last sweep ended. `None` if a new sweep may start.
    sweep_end: Option<Instant>,
}

trait Transport: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

impl Keepalive {
    pub fn new(config: ConnectionConfig) -> Arc<Self> {
        Arc::new(Self { config, state: Mutex::default() })
    }

    /// Enables keepalive for `stream`, and includes it in sweeps until the result is dropped.
    pub fn add(self: &Arc<Self>, stream: AcceptedStream) -> ProbedStream {
        if let Some(probes) = tcp_keepalive(self.config) {
            configure(&stream, |socket| socket.set_tcp_keepalive(&probes));
        }
        let (stream, mut state) = (Arc::new(Mutex::new(stream)), self.state.lock());
        state.last_number += 1;
        let number = state.last_number;
        state.streams.insert(number, Arc::downgrade(&stream));
        ProbedStream { keepalive: Arc::clone(self), number, stream }
    }

    /// Starts a sweep, unless one is running or has just run, or keepalive is disabled. Returns until when it is worth waiting for room.
    pub fn sweep(self: &Arc<Self>) -> Instant {
        let Some(normal) = tcp_keepalive(self.config) else { return Instant::now() };
        *self.state.lock().sweep_end.get_or_insert_with(|| {
            let end = Instant::now() + SWEEP_TIME;
            tokio::spawn(Arc::clone(self).run_sweep(normal, end));
            end
        })
    }

    async fn run_sweep(self: Arc<Self>, normal: TcpKeepalive, end: Instant) {
        let fast = TcpKeepalive::new().with_time(PROBE_PAUSE_MIN).with_interval(PROBE_PAUSE_MIN).with_retries(PROBES);
        self.configure_all(|socket| socket.set_tcp_keepalive(&fast)).await;
        while Instant::now() < end {
            if let Err(error) = self.close_unanswered().await {
                tracing::warn!(%error, "cannot read the kernel's TCP tables; dead clients with unsent responses stay connected");
                break;
            }
            sleep_until(end.min(Instant::now() + SEARCH_INTERVAL)).await;
        }
        sleep_until(end).await;
        self.configure_all(|socket| socket.set_tcp_keepalive(&normal)).await;
        sleep(SWEEP_REST).await;
        self.state.lock().sweep_end = None;
    }

    /// Shuts down the connections with [`PROBES`] unanswered packets in a row. Their tasks then read the end of the stream.
    async fn close_unanswered(&self) -> io::Result<()> {
        let dead = world::off_thread(|| UnansweredSockets::read(PROBES)).await??;
        if !dead.is_empty() {
            self.configure_all(
                |socket| if dead.contains(&**socket)? { socket.shutdown(Shutdown::Both) } else { Ok(()) },
            )
            .await;
        }
        Ok(())
    }

    async fn configure_all(&self, set: impl Fn(&SockRef<'_>) -> io::Result<()>) {
        let streams: Vec<_> = self.state.lock().streams.values().cloned().collect();
        for batch in streams.chunks(SWEEP_BATCH) {
            batch.iter().filter_map(Weak::upgrade).for_each(|stream| configure(&stream.lock(), &set));
            tokio::task::yield_now().await;
        }
    }
}

impl ProbedStream {
    fn with<T>(&self, call: impl FnOnce(Pin<&mut dyn Transport>) -> T) -> T {
        let mut stream = self.stream.lock();
        let transport: &mut dyn Transport = match &mut *stream {
            AcceptedStream::Plain(socket) => socket,
            AcceptedStream::Secured(accepted) => &mut accepted.stream,
        };
        call(Pin::new(transport))
    }
}

impl AsyncRead for ProbedStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_read(context, into))
    }
}

impl AsyncWrite for ProbedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.with(|stream| stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(context))
    }
}

impl Drop for ProbedStream {
    fn drop(&mut self) {
        self.keepalive.state.lock().streams.remove(&self.number);
    }
}

/// The normal settings; `None` if keepalive is disabled. The kernel counts in seconds, within limits.
fn tcp_keepalive(config: ConnectionConfig) -> Option<TcpKeepalive> {
    let pause = (config.keepalive_timeout / PROBES).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
    let every = config.keepalive_interval?.clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
    Some(TcpKeepalive::new().with_time(every).with_interval(pause).with_retries(PROBES))
}

/// Applies `set` to a TCP connection. If that fails, the client is served anyway, and a dead one is detected at the next write.
fn configure(stream: &AcceptedStream, set: impl Fn(&SockRef<'_>) -> io::Result<()>) {
    if let Socket::Tcp(socket) = stream.socket()
        && let Err(error) = set(&SockRef::from(socket))
    {
        tracing::debug!(%error, "cannot probe a client");
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn connect(listener: &TcpListener) -> TcpStream {
        TcpStream::connect(listener.local_addr().unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn the_machine_takes_probes_of_any_length() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = connect(&listener).await;
        for seconds in [0.5, 60.0, 12.0 * 3600.0, 1e9] {
            let long = Duration::from_secs_f64(seconds);
            let config = ConnectionConfig {
                keepalive_interval: Some(long),
                keepalive_timeout: long,
                ..ConnectionConfig::default()
            };
            let probes = tcp_keepalive(config).unwrap();
            SockRef::from(&stream).set_tcp_keepalive(&probes).unwrap_or_else(|error| panic!("{seconds} s: {error}"));
        }
    }

    #[tokio::test]
    async fn a_sweep_restores_the_settings_and_is_followed_by_a_rest() {
        let (listener, keepalive) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), Keepalive::new(ConnectionConfig::default()));
        let probed = keepalive.add(AcceptedStream::Plain(Socket::Tcp(connect(&listener).await)));
        let settings = || {
            let stream = probed.stream.lock();
            let Socket::Tcp(socket) = stream.socket() else { unreachable!("built above") };
            SockRef::from(socket).tcp_keepalive_time().unwrap().as_secs()
        };
        tokio::time::pause();
        let end = keepalive.sweep();
        sleep(SWEEP_TIME / 2).await;
        assert_eq!((settings(), keepalive.sweep()), (1, end));
        sleep(SWEEP_TIME).await;
        assert_eq!((settings(), keepalive.sweep()), (60, end));
        sleep(SWEEP_REST).await;
        assert!(keepalive.sweep() > Instant::now());
        drop(probed);
        assert!(keepalive.state.lock().streams.is_empty());
    }
}
