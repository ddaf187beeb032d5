//! Finds dead clients with TCP keepalive. HTTP/1 has no probes of its own, and its requests may wait for events as long as those of HTTP/2.
//!
//! Normally a dead client is found after `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`. That is too late if a load balancer or a
//! NAT has failed: its connections still take the memory that the same clients need to reconnect. So when a new connection finds no room, a
//! *sweep* checks all open connections:
//!
//! 1. The kernel probes each silent client once a second, and closes its connection after [`PROBES`] probes without a response.
//! 2. The kernel sends no probes while data is unacknowledged. So after [`SWEEP_PROBING`], such data also gets a timeout. If that were set at
//!    once, one lost probe would close a connection that has long been idle.
//! 3. The sweep starts again if another connection has found no room meanwhile. Otherwise it restores the normal settings.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_tls::Socket;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use super::accept::AcceptedStream;
use crate::config::ConnectionConfig;

/// The number of probes within the time that a client has to respond.
const PROBES: u32 = 4;
/// Linux's limits for the interval between probes and for the time before the first one.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(32_767);
/// The first step of a sweep.
const SWEEP_PROBING: Duration = Duration::from_secs(3);
/// The second step of a sweep, and the timeout of unacknowledged data during that step.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);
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
    /// When the first of the consecutive sweeps ends. `None` while no sweep runs.
    first_sweep_end: Option<Instant>,
    /// Whether a connection has found no room since the current sweep began.
    needs_another: bool,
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

    /// Starts a sweep, unless one is running or keepalive is disabled. Returns until when it is worth waiting for room. That time has passed
    /// if a sweep has just ended without making enough.
    pub fn sweep(self: &Arc<Self>) -> Instant {
        let Some(normal) = tcp_keepalive(self.config) else { return Instant::now() };
        let mut state = self.state.lock();
        state.needs_another = state.first_sweep_end.is_some();
        *state.first_sweep_end.get_or_insert_with(|| {
            tokio::spawn(Arc::clone(self).run_sweeps(normal));
            Instant::now() + SWEEP_PROBING + SWEEP_TIMEOUT
        })
    }

    async fn run_sweeps(self: Arc<Self>, normal: TcpKeepalive) {
        let fast = TcpKeepalive::new().with_time(PROBE_PAUSE_MIN).with_interval(PROBE_PAUSE_MIN).with_retries(PROBES);
        loop {
            self.configure_all(|socket| socket.set_tcp_keepalive(&fast)).await;
            sleep(SWEEP_PROBING).await;
            // Connections that were admitted meanwhile also get the timeout, so they need the probes too.
            self.configure_all(|socket| {
                socket.set_tcp_keepalive(&fast).and(set_user_timeout(socket, Some(SWEEP_TIMEOUT)))
            })
            .await;
            sleep(SWEEP_TIMEOUT).await;
            if std::mem::take(&mut self.state.lock().needs_another) {
                continue;
            }
            self.configure_all(|socket| set_user_timeout(socket, None).and(socket.set_tcp_keepalive(&normal))).await;
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.needs_another) {
                state.first_sweep_end = None;
                return;
            }
        }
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
        tracing::debug!(%error, "cannot set TCP keepalive for a client");
    }
}

/// Sets how long sent data may stay unacknowledged. `None` is the system's default.
#[cfg(target_os = "linux")]
fn set_user_timeout(socket: &SockRef<'_>, timeout: Option<Duration>) -> io::Result<()> {
    socket.set_tcp_user_timeout(timeout)
}

#[cfg(not(target_os = "linux"))]
fn set_user_timeout(_: &SockRef<'_>, _: Option<Duration>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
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
    async fn sweeps_last_while_connections_find_no_room_and_then_restore_the_settings() {
        let (listener, keepalive) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), Keepalive::new(ConnectionConfig::default()));
        let probed = keepalive.add(AcceptedStream::Plain(Socket::Tcp(connect(&listener).await)));
        let settings = || {
            let stream = probed.stream.lock();
            let Socket::Tcp(socket) = stream.socket() else { unreachable!("built above") };
            let socket = SockRef::from(socket);
            (socket.tcp_keepalive_time().unwrap().as_secs(), socket.tcp_user_timeout().unwrap())
        };
        tokio::time::pause();
        let end = keepalive.sweep();
        sleep(SWEEP_PROBING / 2).await;
        assert_eq!((settings(), keepalive.sweep()), ((1, None), end));
        sleep(SWEEP_PROBING + SWEEP_TIMEOUT).await;
        assert_eq!(settings(), (1, Some(SWEEP_TIMEOUT)), "a second sweep runs");
        sleep(SWEEP_PROBING + SWEEP_TIMEOUT).await;
        assert_eq!(settings(), (60, None));
        assert!(keepalive.sweep() > Instant::now());
        drop(probed);
        assert!(keepalive.state.lock().streams.is_empty());
    }
}
