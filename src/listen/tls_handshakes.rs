//! Connections of a cluster port with TLS. Each is served as soon as its handshake is done, and slow handshakes do not block others.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use braid_control::audit::RemoteCaller;
use braid_tls::{Acceptor, CommonName, MaybeTlsAccepted, ServerTlsStream, Socket};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::task::JoinSet;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::server::Connected;

use super::IncomingConnections;
use super::own_port::OwnConnections;

/// Dropping this frees the port.
pub struct Handshakes {
    incoming: IncomingConnections,
    tls: Acceptor,
    under_way: JoinSet<Option<MaybeTlsAccepted>>,
    /// Set for one listener of the peer port.
    own: Option<OwnConnections>,
}

impl Handshakes {
    pub fn of(incoming: IncomingConnections, tls: Acceptor, own: Option<OwnConnections>) -> Self {
        Self { incoming, tls, under_way: JoinSet::new(), own }
    }
}

impl Stream for Handshakes {
    type Item = io::Result<ClusterStream>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(Poll::Ready(Some(stream))) = self.own.as_mut().map(|own| own.poll_recv(context)) {
            return Poll::Ready(Some(Ok(stream)));
        }
        loop {
            match self.under_way.poll_join_next(context) {
                Poll::Ready(Some(Ok(Some(caller)))) => {
                    return Poll::Ready(Some(Ok(match caller {
                        MaybeTlsAccepted::Secured(accepted) => {
                            ClusterStream::Tls(Box::new(accepted.stream), accepted.common_name)
                        }
                        MaybeTlsAccepted::Plain(stream) => ClusterStream::Plain(stream),
                    })));
                }
                Poll::Ready(Some(_)) => continue,
                Poll::Ready(None) | Poll::Pending => {}
            }
            match ready!(Pin::new(&mut self.incoming).poll_next(context)) {
                Some(Ok(connection)) => {
                    let tls = self.tls.clone();
                    self.under_way.spawn(async move { tls.accept_any(connection).await });
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// The connections of a port without TLS.
pub(super) fn without_tls(incoming: IncomingConnections) -> impl Stream<Item = io::Result<ClusterStream>> {
    incoming.map(|socket| socket.map(ClusterStream::Plain))
}

/// A connection after its handshake, or one that needs none.
pub enum ClusterStream {
    Tls(Box<ServerTlsStream>, Option<CommonName>),
    Plain(Socket),
    /// From this process ([`super::own_port`]). `is_verified`: it counts as having shown a verified certificate.
    Own {
        stream: DuplexStream,
        is_verified: bool,
    },
}

impl Connected for ClusterStream {
    type ConnectInfo = RemoteCaller;

    fn connect_info(&self) -> RemoteCaller {
        let (socket, name) = match self {
            Self::Tls(stream, name) => (stream.get_ref().0, name.clone()),
            Self::Plain(socket) => (socket, None),
            Self::Own { is_verified, .. } => {
                return RemoteCaller { address: "this process".into(), user: None, has_peer_certificate: *is_verified };
            }
        };
        // A port asks for certificates only if it verifies them.
        let has_peer_certificate =
            matches!(self, Self::Tls(stream, _) if stream.get_ref().1.peer_certificates().is_some());
        RemoteCaller { address: socket.peer_name().into(), user: name.map(|name| name.0), has_peer_certificate }
    }
}

/// Does the same with each kind.
macro_rules! either {
    ($caller:expr, $stream:ident => $does:expr) => {
        match $caller {
            ClusterStream::Tls($stream, _) => $does,
            ClusterStream::Plain($stream) => $does,
            ClusterStream::Own { stream: $stream, .. } => $does,
        }
    };
}

impl AsyncRead for ClusterStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for ClusterStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        either!(self, stream => stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(context))
    }
}
