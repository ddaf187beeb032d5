//! Outgoing connections, with or without TLS. If the other side expects the opposite, the error says so.

use std::io::{self, IoSlice};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use braid_world::world::{self, ByteStream, Dial, DialOptions};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Error};
use tower::{Service, ServiceExt as _};

use crate::{Socket, TlsCredentials, error_text};

/// Makes connections.
#[derive(Clone)]
pub struct Dialler {
    /// None: without TLS.
    credentials: Option<Arc<TlsCredentials>>,
    takes_plain: bool,
    /// A Unix socket for all connections, whatever their address is.
    socket: Option<Arc<Path>>,
}

impl Dialler {
    /// Uses TLS with `credentials`, or no TLS.
    pub fn new(credentials: Option<Arc<TlsCredentials>>) -> Self {
        Self { credentials, takes_plain: false, socket: None }
    }

    /// If `too` is set, also connects to processes that do not use TLS.
    pub fn with_plain(self, too: bool) -> Self {
        Self { takes_plain: too, ..self }
    }

    /// The same for a process on this machine that listens on the Unix socket `path`.
    pub fn through(&self, path: &Path) -> Self {
        Self { socket: Some(path.into()), ..self.clone() }
    }

    /// Connects. The future is boxed, so that HTTP/2 is compiled here and not in every crate that awaits it.
    ///
    /// # Errors
    /// If nothing answers there, or the wrong process does.
    pub fn connect(&self, endpoint: Endpoint) -> Pin<Box<dyn Future<Output = Result<Channel, Error>> + Send>> {
        let connector = self.connector(&endpoint);
        Box::pin(async move { endpoint.connect_with_connector(connector).await })
    }

    /// Connects when the connection is first used.
    pub fn connect_lazily(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector(endpoint))
    }

    fn connector(
        &self,
        endpoint: &Endpoint,
    ) -> impl Service<Uri, Response = TokioIo<OutgoingStream>, Error = io::Error, Future: Send> + Send + use<> {
        // Shorter than tonic's own limit, whose error does not say that it was the connection that failed.
        let limit = endpoint.get_connect_timeout().map(|limit| limit * 9 / 10);
        let dialler = self.clone();
        tower::service_fn(move |uri: Uri| {
            let connecting = dialler.clone().look_up_and_dial(uri, limit);
            async move {
                let Some(limit) = limit else { return connecting.await };
                let late = || io::Error::new(io::ErrorKind::TimedOut, format!("connection timed out after {limit:?}"));
                timeout(limit, connecting).await.unwrap_or_else(|_| Err(late()))
            }
        })
    }

    async fn look_up_and_dial(self, uri: Uri, limit: Option<Duration>) -> io::Result<TokioIo<OutgoingStream>> {
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
        let addresses = match self.socket {
            Some(_) => Vec::new(),
            None => world::look_up(&format!("{host}:{port}")).await?,
        };
        self.open(&DialOptions { host: host.to_owned(), addresses, limit, undelivered: None }).await.map(TokioIo::new)
    }

    async fn open(&self, way: &DialOptions) -> io::Result<OutgoingStream> {
        let connect = || async {
            Ok::<_, io::Error>(match &self.socket {
                Some(path) => Socket::Unix(UnixStream::connect(path).await?),
                None => Socket::Tcp(tcp(way.clone()).await?),
            })
        };
        let stream = connect().await?;
        let Some(credentials) = &self.credentials else { return Ok(OutgoingStream::Plain { stream, has_read: false }) };
        match shake_hands(credentials, &way.host, stream).await {
            Ok(stream) => Ok(OutgoingStream::Tls(Box::new(stream))),
            Err(error) if self.takes_plain && error_text::speaks_no_tls(&error) => {
                Ok(OutgoingStream::Plain { stream: connect().await?, has_read: false })
            }
            Err(error) => Err(explained(error)),
        }
    }
}

impl Dial for Dialler {
    fn dial(&self, way: DialOptions) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn ByteStream>>> + Send>> {
        let dialler = self.clone();
        Box::pin(async move { Ok(Box::new(dialler.open(&way).await?) as Box<dyn ByteStream>) })
    }
}

async fn tcp(DialOptions { addresses, limit, undelivered, .. }: DialOptions) -> io::Result<TcpStream> {
    let known = tower::service_fn(move |_| std::future::ready(Ok::<_, io::Error>(addresses.clone().into_iter())));
    let mut tcp = HttpConnector::new_with_resolver(known);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(limit);
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(undelivered);
    let stream = tcp.oneshot(Uri::from_static("http://known")).await.map_err(refused)?.into_inner();
    if undelivered.is_some() {
        stream.set_zero_linger()?;
    }
    Ok(stream)
}

/// The operating system's own error, which is the innermost cause.
fn refused(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    let mut cause = error.source();
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error
                .raw_os_error()
                .map_or_else(|| io::Error::new(error.kind(), error.to_string()), io::Error::from_raw_os_error);
        }
        cause = error.source();
    }
    io::Error::other(error)
}

async fn shake_hands(credentials: &Arc<TlsCredentials>, host: &str, stream: Socket) -> io::Result<TlsStream<Socket>> {
    let bare = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(bare).map_err(|_| io::Error::other(format!("{host:?} is not a host name")))?;
    credentials.refresh().await;
    TlsConnector::from(credentials.client()).connect(name, stream).await
}

/// Why a handshake has failed.
fn explained(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::new(
            error.kind(),
            "the server closed the connection during the TLS handshake: check its log, and that it uses TLS",
        ),
        _ => in_words(error),
    }
}

fn in_words(error: io::Error) -> io::Error {
    match error_text::of_dialled(&error) {
        Some(why) => io::Error::new(error.kind(), why),
        None => error,
    }
}

/// An outgoing connection.
pub enum OutgoingStream {
    Plain {
        stream: Socket,
        /// Whether the other side has sent anything yet.
        has_read: bool,
    },
    Tls(Box<TlsStream<Socket>>),
}

/// Whether the first byte from the other side shows that it does not speak HTTP/2: it starts a TLS alert or an HTTP/1 response. In HTTP/2
/// it would start a frame of more than a megabyte.
fn is_foreign(first: u8) -> bool {
    matches!(first, 0x15 | b'H')
}

impl AsyncRead for OutgoingStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, has_read: true } => Pin::new(stream).poll_read(context, buffer),
            Self::Plain { stream, has_read } => {
                let before = buffer.filled().len();
                ready!(Pin::new(stream).poll_read(context, buffer))?;
                let first = buffer.filled().get(before).copied();
                *has_read = first.is_some();
                Poll::Ready(match first.is_some_and(is_foreign) {
                    true => Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the server uses TLS, but this process does not: configure certificates on both sides \
                         or neither (https:// or http://)",
                    )),
                    false => Ok(()),
                })
            }
            Self::Tls(stream) => match ready!(Pin::new(stream).poll_read(context, buffer)) {
                // A process that was killed does not close its TLS session. HTTP/2 itself knows what is complete.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                // With TLS 1.3, the other side verifies this process's certificate only after the handshake has ended here.
                read => Poll::Ready(read.map_err(in_words)),
            },
        }
    }
}

/// If the other side has disconnected, this pretends that everything was written. The next read then gets the reason, if the other side has
/// sent one.
fn unless_gone<T>(written: Poll<io::Result<T>>, all: T, context: &Context<'_>) -> Poll<io::Result<T>> {
    match written {
        Poll::Ready(Err(error))
            if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) =>
        {
            context.waker().wake_by_ref();
            Poll::Ready(Ok(all))
        }
        written => written,
    }
}

impl AsyncWrite for OutgoingStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(stream) => unless_gone(Pin::new(stream).poll_write(context, bytes), bytes.len(), context),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Tls(stream) => {
                let all = slices.iter().map(|slice| slice.len()).sum();
                unless_gone(Pin::new(stream).poll_write_vectored(context, slices), all, context)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain { stream, .. } => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => unless_gone(Pin::new(stream).poll_flush(context), (), context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Both ends of a connection whose receiver has not read, and whose sender has filled its kernel's queue.
    async fn clogged(undelivered: Duration) -> (Box<dyn ByteStream>, TcpStream, usize) {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = vec![port.local_addr().unwrap()];
        let way = DialOptions { host: String::new(), addresses, limit: None, undelivered: Some(undelivered) };
        let (mut ours, mut written) = (Dialler::new(None).dial(way).await.unwrap(), 0);
        while let Ok(Ok(bytes)) = timeout(Duration::from_millis(50), ours.write(&[0; 1 << 14])).await {
            written += bytes;
        }
        (ours, port.accept().await.unwrap().0, written)
    }

    #[tokio::test]
    async fn undelivered_data_is_dropped_with_connection() {
        let (ours, mut theirs, written) = clogged(Duration::from_secs(600)).await;
        drop(ours);
        let mut read = Vec::new();
        assert_eq!(theirs.read_to_end(&mut read).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(read.len() < written);
    }

    #[tokio::test]
    async fn stalled_connection_times_out() {
        let (mut ours, _theirs, _) = clogged(Duration::from_secs(1)).await;
        let end = timeout(Duration::from_secs(30), ours.read_u8()).await.expect("the kernel gives up");
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
