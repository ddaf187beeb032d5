//! Connections to etcd v3 endpoints, and what a failed call means for the caller.
//!
//! After a failed write, a checker must know whether the write certainly did not happen (`NotSent`, `Refused`) or whether its outcome is
//! unknown (`Unknown`). When in doubt, the answer is `Unknown`.

use std::error::Error;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

pub use braid_judges::ranges::{prefix_end, range};
use braid_judges::{KvOpRequest, KvOpResponse, rules_out};
use braid_proto::etcd::etcdserverpb::RangeResponse;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_tls::{Dialler, TlsCredentials};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Code, ConnectError, Status};

/// One connection, with the token of its user.
pub type AuthChannel = InterceptedService<transport::Channel, BearerInterceptor>;

/// A client of the KV service over one connection.
pub type KvConnection = KvClient<AuthChannel>;

/// A client of the lease service over one connection.
pub type LeaseConnection = LeaseClient<AuthChannel>;

/// How long it may take to establish a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// HTTP/2 windows: large enough that a reply of a thousand keys does not wait for a window update on loopback.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Adds a user's token to each request; none without users.
#[derive(Debug, Clone, Default)]
pub struct BearerInterceptor(Option<AsciiMetadataValue>);

impl Interceptor for BearerInterceptor {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// URL of one endpoint, with certificates and a token if needed. As in etcdctl, a bare `host:port` means plain HTTP.
#[derive(Clone)]
pub struct EndpointAddress {
    url: String,
    tls: Option<Arc<TlsCredentials>>,
    bearer: BearerInterceptor,
}

impl fmt::Debug for EndpointAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl PartialEq for EndpointAddress {
    fn eq(&self, other: &Self) -> bool {
        self.url == other.url
    }
}

impl Eq for EndpointAddress {}

impl EndpointAddress {
    /// `https://host:port`, with these certificates.
    pub fn secure(url: String, tls: Arc<TlsCredentials>) -> Self {
        Self { url, tls: Some(tls), bearer: BearerInterceptor::default() }
    }

    /// The same endpoint, with the token of a user.
    pub fn with_token(self, token: &str) -> anyhow::Result<Self> {
        Ok(Self { bearer: BearerInterceptor(Some(token.parse()?)), ..self })
    }

    /// The URL, with its scheme.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// `host:port`, if neither TLS nor a user is needed.
    pub fn open_host(&self) -> Option<&str> {
        let open = self.tls.is_none() && self.bearer.0.is_none();
        self.url.strip_prefix("http://").filter(|_| open)
    }

    /// Connects at once.
    pub async fn connect(&self) -> anyhow::Result<KvConnection> {
        Ok(unlimited(self.channel().await?))
    }

    /// Connects at once, for any service.
    pub async fn channel(&self) -> anyhow::Result<AuthChannel> {
        let connected = match &self.tls {
            None => self.endpoint().connect().await,
            Some(_) => self.dialler().connect(self.endpoint()).await,
        };
        let channel = connected.map(|channel| InterceptedService::new(channel, self.bearer.clone()));
        channel.map_err(|error| anyhow::anyhow!("cannot connect to {self}: {}", root_cause(&error)))
    }

    /// Connects at the first call, and again after every lost connection. Must be called inside a runtime.
    pub fn connect_lazy(&self) -> KvConnection {
        unlimited(self.channel_lazy())
    }

    /// The same, for any service.
    pub fn channel_lazy(&self) -> AuthChannel {
        let channel = match &self.tls {
            None => self.endpoint().connect_lazy(),
            Some(_) => self.dialler().connect_lazily(&self.endpoint()),
        };
        InterceptedService::new(channel, self.bearer.clone())
    }

    fn dialler(&self) -> Dialler {
        Dialler::new(self.tls.clone())
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::from_shared(self.url.clone())
            .expect("checked by from_str")
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
    }
}

impl FromStr for EndpointAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_end_matches('/');
        if text.starts_with("https://") {
            return Err(format!("{text}: this tool speaks TLS only in `compare --secure`; give an http:// endpoint"));
        }
        let url = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        let endpoint = Endpoint::from_shared(url.clone()).map_err(|error| format!("{text}: {error}"))?;
        let uri = endpoint.uri();
        if uri.scheme_str() != Some("http") || uri.host().is_none_or(str::is_empty) || uri.port_u16().is_none() {
            return Err(format!("{text}: an endpoint looks like http://127.0.0.1:2379"));
        }
        Ok(Self { url, tls: None, bearer: BearerInterceptor::default() })
    }
}

impl fmt::Display for EndpointAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// What is known about a write whose call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFailure {
    /// It was never sent: try another endpoint.
    NotSent,
    /// The server refused to execute it.
    Refused,
    /// It may have happened, or may still happen.
    Unknown,
}

impl WriteFailure {
    /// What an error says about the write.
    pub fn of(status: &Status) -> Self {
        if never_connected(status) {
            return Self::NotSent;
        }
        if rules_out(status.code()) { Self::Refused } else { Self::Unknown }
    }
}

/// Whether it can help to try again later. For writes, the caller must know that repeating them is harmless.
pub fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted | Code::Internal | Code::Unknown
    )
}

/// Sends a request of any type.
pub async fn send(kv: &mut KvConnection, request: KvOpRequest) -> Result<KvOpResponse, Status> {
    Ok(match request {
        KvOpRequest::Range(request) => KvOpResponse::Range(kv.range(request).await?.into_inner()),
        KvOpRequest::Put(request) => KvOpResponse::Put(kv.put(request).await?.into_inner()),
        KvOpRequest::DeleteRange(request) => KvOpResponse::DeleteRange(kv.delete_range(request).await?.into_inner()),
        KvOpRequest::Txn(request) => KvOpResponse::Txn(kv.txn(request).await?.into_inner()),
        KvOpRequest::Compact(request) => KvOpResponse::Compact(kv.compact(request).await?.into_inner()),
    })
}

/// The revision in a reply's header; 0 if the server sent none.
pub fn header_revision(reply: &RangeResponse) -> i64 {
    reply.header.as_ref().map_or(0, |header| header.revision)
}

/// The innermost text of an error: tonic's outer one only says "transport error".
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    chain(error).last().map(ToString::to_string).unwrap_or_default()
}

/// A client of the KV service on a connection, without a limit for message sizes.
pub fn unlimited(channel: AuthChannel) -> KvConnection {
    KvClient::new(channel).max_decoding_message_size(usize::MAX).max_encoding_message_size(usize::MAX)
}

fn never_connected(status: &Status) -> bool {
    chain(status).any(|error| error.is::<ConnectError>())
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error: &&'a (dyn Error + 'static)| error.source())
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn addresses_are_read_as_etcdctl_reads_them() {
        let url = |text: &str| text.parse::<EndpointAddress>().map(|address| address.url);
        assert_eq!(url("127.0.0.1:2379"), Ok("http://127.0.0.1:2379".into()));
        assert_eq!(url(" http://localhost:1/ "), Ok("http://localhost:1".into()));
        for bad in ["", "http://", "127.0.0.1", "ftp://a:1", "https://a:1", "http://a:b"] {
            assert!(url(bad).is_err(), "{bad:?} was taken");
        }
    }

    #[test]
    fn an_address_with_a_user_is_not_open() {
        let address: EndpointAddress = "localhost:1".parse().unwrap();
        assert_eq!(address.open_host(), Some("localhost:1"));
        assert_eq!(address.with_token("abc").unwrap().open_host(), None);
    }

    #[tokio::test]
    async fn a_refused_connection_is_known_not_to_have_sent_anything() {
        let closed = braid_scripts::ports::closed_address();
        let address: EndpointAddress = closed.to_string().parse().unwrap();
        let status = address.connect_lazy().put(PutRequest::default()).await.unwrap_err();
        assert_eq!(WriteFailure::of(&status), WriteFailure::NotSent, "{status:?}");
        assert!(is_transient(&status));
        assert!(address.connect().await.unwrap_err().to_string().contains("refused"));
    }

    #[test]
    fn only_errors_that_rule_the_write_out_count_as_refused() {
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown, Code::ResourceExhausted, Code::Cancelled]
        {
            assert_eq!(WriteFailure::of(&Status::new(code, "")), WriteFailure::Unknown, "{code:?}");
        }
        assert_eq!(
            WriteFailure::of(&Status::invalid_argument("etcdserver: key is not provided")),
            WriteFailure::Refused
        );
    }
}
