//! The two kinds of connections that a port can have: TCP and Unix sockets.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tonic::transport::server::Connected;

use crate::accept::HANDSHAKE_RECORD;

/// A connection, without TLS or below it.
#[derive(Debug)]
pub enum Socket {
    /// From anywhere.
    Tcp(TcpStream),
    /// From this machine.
    Unix(UnixStream),
}

/// Accepts connections.
#[derive(Debug)]
pub enum SocketListener {
    Tcp(TcpListener),
    Unix(SocketFile),
}

/// A Unix socket that listens. Its file is removed when this is dropped.
#[derive(Debug)]
pub struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
}

impl SocketFile {
    pub fn new(listener: UnixListener, path: PathBuf) -> Self {
        Self { listener, path }
    }
}

impl Drop for SocketFile {
    /// Removes the file before the socket closes. Otherwise another process could put its own socket there first, and lose it.
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the socket's file");
        }
    }
}

impl From<TcpListener> for SocketListener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl SocketListener {
    /// The next connection.
    ///
    /// # Errors
    /// If there are no open files or no memory left, or the connection has already ended.
    pub async fn accept(&self) -> io::Result<Socket> {
        std::future::poll_fn(|context| self.poll_accept(context)).await
    }

    /// The same as a function to poll.
    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Socket>> {
        Poll::Ready(match self {
            Self::Tcp(listener) => ready!(listener.poll_accept(context)).map(|(stream, _)| Socket::Tcp(stream)),
            Self::Unix(file) => ready!(file.listener.poll_accept(context)).map(|(stream, _)| Socket::Unix(stream)),
        })
    }
}

impl Socket {
    /// Sends everything that is written at once, even small amounts.
    ///
    /// # Errors
    /// If the other side has disconnected.
    pub fn enable_nodelay(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nodelay(true),
            Self::Unix(_) => Ok(()),
        }
    }

    /// The address that it comes from; `None`: it is a Unix socket, or has disconnected.
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr().ok().map(|address| address.ip().to_canonical()),
            Self::Unix(_) => None,
        }
    }

    /// The first byte from the other side, which remains to be read; `None`: it has disconnected.
    pub async fn first_byte(&self) -> Option<u8> {
        let mut first = [0];
        match self {
            Self::Tcp(stream) => matches!(stream.peek(&mut first).await, Ok(1)).then_some(first[0]),
            // A Unix socket cannot be peeked. Its callers know it as `unixs://`, or else the handshake fails.
            Self::Unix(_) => Some(HANDSHAKE_RECORD),
        }
    }

    /// Like [`Self::from`], but with the port, which tells the clients of one machine apart.
    pub fn peer_name(&self) -> String {
        let Self::Tcp(stream) = self else { return self.from() };
        match stream.peer_addr() {
            Ok(peer) => std::net::SocketAddr::new(peer.ip().to_canonical(), peer.port()).to_string(),
            Err(_) => self.from(),
        }
    }

    /// Where it comes from, for people.
    pub fn from(&self) -> String {
        match (self, self.address()) {
            (_, Some(address)) => address.to_string(),
            (Self::Tcp(_), None) => "unknown".to_owned(),
            (Self::Unix(_), None) => "this machine".to_owned(),
        }
    }
}

impl Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            Self::Unix(stream) => stream.as_fd(),
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(stream) => stream.is_write_vectored(),
            Self::Unix(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Self::Unix(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
