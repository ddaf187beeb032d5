//! Handshakes on a port. Each has time limits, and none delays the others.
//!
//! 1. Wait for the first byte. This costs nothing but an open file, so there can be as many silent callers as connections.
//! 2. Wait for a place ([`HandshakeLimit`]).
//! 3. Do the handshake itself.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::Certificate;
use crate::handshake_limit::HandshakeLimit;
use crate::{CallerCertificate, Callers, CommonName, Socket, TlsCredentials, error_text};

/// Time limit for each step.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// How many handshakes a port does at once. Each holds some ten kilobytes.
const HANDSHAKES_MAX: usize = 4_096;
/// The same for one address, which may have many clients behind it.
const HANDSHAKES_OF_ADDRESS_MAX: usize = 1_024;
/// How long a caller may continue to send after it was told that the port expects TLS.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// First byte of a TLS connection.
pub const HANDSHAKE_RECORD: u8 = 0x16;
/// The answer to a caller that speaks HTTP without TLS. HTTP/2 clients do not understand it, except for braid's own.
const NO_TLS: &[u8] = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This port speaks TLS: use https://\n";

/// An incoming connection with TLS.
pub type ServerTlsStream = TlsStream<Socket>;

/// A connection after its handshake.
pub struct Accepted {
    /// The connection, decrypted.
    pub stream: ServerTlsStream,
    /// The name in the caller's certificate.
    pub common_name: Option<CommonName>,
    /// Keeps the caller's certificate in the reports of [`Callers`].
    _certificate: Option<Arc<CallerCertificate>>,
}

/// A caller at a port that accepts connections with and without TLS, while a cluster changes to TLS.
pub enum MaybeTlsAccepted {
    Secured(Box<Accepted>),
    Plain(Socket),
}

#[derive(Debug, Error)]
enum AcceptError {
    /// It has sent no handshake, or only half of one.
    #[error("the TLS handshake timed out after {} s", HANDSHAKE_TIME.as_secs())]
    TimedOut,
    /// There are too many other handshakes.
    #[error(
        "for {} s there were {HANDSHAKES_OF_ADDRESS_MAX} other TLS handshakes from its address, or {HANDSHAKES_MAX} in total",
        HANDSHAKE_TIME.as_secs()
    )]
    TooManyHandshakes,
    /// It speaks plain HTTP, or anything else.
    #[error("the client sent plaintext to a TLS port: use https://")]
    Plain,
    /// One side does not accept the other's certificate, or they have no cipher in common.
    #[error("{0}")]
    Rejected(String),
    /// It has disconnected. Programs that only check whether the port is open do this.
    #[error("the client disconnected during the TLS handshake")]
    Gone,
}

/// Does the handshakes of a port. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    credentials: Arc<TlsCredentials>,
    limit: Arc<HandshakeLimit>,
    takes_plain: bool,
    /// Called when a caller has found no place.
    when_full: fn(),
    callers: Option<Arc<Callers>>,
}

impl Acceptor {
    /// Shows the certificate that `credentials` has at the time of each handshake.
    pub fn new(credentials: Arc<TlsCredentials>) -> Self {
        let limit = Arc::new(HandshakeLimit::new(HANDSHAKES_MAX, HANDSHAKES_OF_ADDRESS_MAX));
        Self { credentials, limit, takes_plain: false, when_full: || {}, callers: None }
    }

    /// Calls `tell` each time that a caller is rejected because there are too many handshakes.
    pub fn when_full(self, tell: fn()) -> Self {
        Self { when_full: tell, ..self }
    }

    /// Records the handshakes and the callers' certificates in `callers`.
    pub fn reporting_to(self, callers: Arc<Callers>) -> Self {
        Self { callers: Some(callers), ..self }
    }

    /// If `too` is set, [`Self::accept_any`] also accepts callers without TLS.
    pub fn with_plain(self, too: bool) -> Self {
        Self { takes_plain: too, ..self }
    }

    /// The same as [`Self::accept`], but also accepts callers without TLS if [`Self::with_plain`] has allowed it.
    pub async fn accept_any(&self, stream: Socket) -> Option<MaybeTlsAccepted> {
        if self.takes_plain {
            let heard = timeout(HANDSHAKE_TIME, stream.first_byte()).await;
            if matches!(heard, Ok(Some(first)) if first != HANDSHAKE_RECORD) {
                return Some(MaybeTlsAccepted::Plain(stream));
            }
        }
        self.accept(stream).await.map(|accepted| MaybeTlsAccepted::Secured(Box::new(accepted)))
    }

    /// Does the handshake. `None`: the connection is closed, and the log says why.
    pub async fn accept(&self, stream: Socket) -> Option<Accepted> {
        let from = stream.from();
        match self.shake_hands(stream).await {
            Ok(accepted) => Some(accepted),
            Err(AcceptError::Gone) => {
                tracing::debug!(from, "connection closed during the TLS handshake");
                None
            }
            Err(why) => {
                match &why {
                    AcceptError::TooManyHandshakes => (self.when_full)(),
                    AcceptError::Rejected(why) => self.credentials.record_rejection(&from, why),
                    _ => {}
                }
                tracing::warn!(from, %why, "rejected a connection");
                None
            }
        }
    }

    /// Whether the lists in force now accept a caller whose handshake was some time ago. If not, the log says why.
    pub fn still_accepts(&self, from: &str, accepted: &Accepted) -> bool {
        let Some([own, others @ ..]) = accepted.stream.get_ref().1.peer_certificates() else { return true };
        let Err(error) = self.credentials.check(own, others) else { return true };
        let why = error_text::of_caller(&std::io::Error::other(error)).unwrap_or_default();
        tracing::warn!(from, %why, "rejected a connection");
        false
    }

    async fn shake_hands(&self, stream: Socket) -> Result<Accepted, AcceptError> {
        let first = timeout(HANDSHAKE_TIME, stream.first_byte()).await.map_err(|_| AcceptError::TimedOut)?;
        let place = timeout(HANDSHAKE_TIME, self.limit.take(stream.address()));
        let _place = place.await.map_err(|_| AcceptError::TooManyHandshakes)?;
        timeout(HANDSHAKE_TIME, self.handshake(stream, first)).await.unwrap_or(Err(AcceptError::TimedOut))
    }

    async fn handshake(&self, mut stream: Socket, first: Option<u8>) -> Result<Accepted, AcceptError> {
        match first {
            Some(HANDSHAKE_RECORD) => {}
            Some(_) => {
                _ = stream.write_all(NO_TLS).await;
                _ = stream.shutdown().await;
                // If the caller is still sending when the connection closes, it does not get the answer.
                let mut heard = [0; 4_096];
                let rest = async { while stream.read(&mut heard).await.is_ok_and(|bytes| bytes > 0) {} };
                _ = timeout(LAST_WORDS, rest).await;
                return Err(AcceptError::Plain);
            }
            None => return Err(AcceptError::Gone),
        }
        self.credentials.refresh().await;
        let config = self.credentials.server().ok_or_else(|| AcceptError::Rejected("no certificate".to_owned()))?;
        let accepted = TlsAcceptor::from(config).accept(stream).await;
        if let Some(callers) = &self.callers
            && accepted.as_ref().err().is_none_or(error_text::is_about_certificate)
        {
            callers.count(accepted.is_err());
        }
        let stream = accepted.map_err(|error| match error_text::of_caller(&error) {
            Some(why) => AcceptError::Rejected(why),
            None => AcceptError::Gone,
        })?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| Certificate::read(chain.first()?));
        let common_name = shown.as_ref().and_then(|it| it.common_name.as_deref()).map(|name| CommonName(name.into()));
        let tracked = self.callers.as_ref().zip(shown).map(|(callers, shown)| callers.track(shown));
        Ok(Accepted { stream, common_name, _certificate: tracked })
    }
}
