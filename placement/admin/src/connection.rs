//! Connects to a cluster through its endpoints, and explains refusals.
//!
//! 1. A query goes to the endpoint that answered last, and also to the next ones if that stays silent for a moment. So an endpoint that
//!    hangs or is cut off from placement does not use up the command's time.
//! 2. An order without a response is not repeated, because it may have been carried out. It goes to an endpoint that has just
//!    answered a query. If the response is lost, the error says that the outcome is unknown.

use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use braid_proto::admin::TOO_EARLY;
use braid_proto::error;
use braid_proto::pb::admin_client::AdminClient;
use braid_proto::pb::inspect_client::InspectClient;
use braid_proto::pb::{CancelRemovalRequest, PlacementHeader, RegionCheckRequest, RegionCheckResponse, StatusRequest};
use braid_tls::error_text;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, ConnectError, Request, Response, Status};

use super::ask::{Ask, Order};
use super::security::Dial;
use super::turns;
use crate::args::types::Url;
use crate::login::{self, Token};

/// Time limit for connecting to one endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Placement itself waits for splits at a key and for transfers of leadership, for up to 15 s, and cancels them after that. A command that
/// gave up earlier would not know how they end.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// After this time without a response, the next endpoint is asked too.
const GO_ON: Duration = Duration::from_millis(1_500);
/// The first pause before an order that came too early is repeated.
const EARLY_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest one.
const EARLY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The cluster's admin service.
pub struct Connection {
    endpoints: Vec<EndpointChannel>,
    /// The endpoint to ask first.
    at: usize,
    /// Whether it has answered before.
    answered: bool,
    timeout: Duration,
    dial: Dial,
    /// Name and password; `None`: no user was given.
    login: Option<(String, String)>,
    /// `None`: nobody has logged in, or authentication was off.
    token: Option<Token>,
    /// The last order that was carried out. If a query fails after that, the error must not look as if nothing had been done.
    done: Option<String>,
}

/// One endpoint.
struct EndpointChannel {
    url: Url,
    /// Connects on first use.
    channel: Channel,
}

/// Why an endpoint has not answered a query.
enum QueryError<A> {
    /// It returned an error or timed out.
    Status(Status),
    /// The answer comes from a placement member that is not the leader.
    Refused(PlacementHeader),
    /// An answer from an endpoint that may know less than others.
    Weak(A),
}

impl Connection {
    /// Creates a connection to `endpoints`. Dials none of them yet.
    pub fn open(endpoints: &[Url], dial: Dial, timeout: Duration) -> Result<Self> {
        let endpoints = endpoints.iter().map(|url| EndpointChannel::new(url, &dial, timeout)).collect::<Result<_>>()?;
        Ok(Self { endpoints, at: 0, answered: false, timeout, dial, login: None, token: None, done: None })
    }

    /// Logs in; all later requests are made as this user. Unnecessary while authentication is off.
    pub async fn log_in(&mut self, name: &str, password: &str) -> Result<()> {
        self.login = Some((name.to_owned(), password.to_owned()));
        self.renew_token().await
    }

    async fn renew_token(&mut self) -> Result<()> {
        let Some((name, password)) = &self.login else { return Ok(()) };
        let mut why = Vec::new();
        for (at, endpoint) in self.endpoints.iter().enumerate() {
            let time_limit = self.timeout / self.endpoints.len() as u32;
            let answer = timeout(time_limit, login::diagnosis_token(&endpoint.channel, name, password)).await;
            match answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(""))) {
                Ok(token) => {
                    self.token = token;
                    return Ok(());
                }
                Err(status) if status.message() == error::AUTH_FAILED.message => {
                    let all = if name.contains(':') {
                        "; all of it is taken as the name, because --password or BRAID_PASSWORD is set as well"
                    } else {
                        ""
                    };
                    bail!("--user {name}: wrong name or password{all}")
                }
                Err(status) => why.push(format!("{:#}", self.explain(at, &status))),
            }
        }
        bail!("--user {name}: {}", why.join("; "))
    }

    /// Opens new connections, in case a connection itself is broken, with certificates that may have been renewed. Logs in again: tokens
    /// expire, and servers that restart forget who has used one.
    pub async fn reopen(&mut self) -> Result<()> {
        self.dial.reload_changed();
        for endpoint in &mut self.endpoints {
            *endpoint = EndpointChannel::new(&endpoint.url, &self.dial, self.timeout)?;
        }
        self.renew_token().await
    }

    /// Raises the timeout to at least `time_limit`, but only once an endpoint has answered. So a cluster that hangs takes no more time than
    /// the user allows.
    pub async fn extend_timeout(&mut self, time_limit: Duration) -> Result<()> {
        self.answering().await?;
        self.timeout = self.timeout.max(time_limit);
        Ok(())
    }

    /// This connection, as if an endpoint had answered before.
    #[cfg(test)]
    pub fn answered(self) -> Self {
        Self { answered: true, ..self }
    }

    /// Returns the answer of placement's leader.
    pub async fn ask<Q: Ask>(&mut self, question: Q) -> Result<Q::Answer> {
        let (endpoints, begin, deadline) = (&self.endpoints, self.at, Instant::now() + self.timeout);
        let order = (0..endpoints.len()).map(|turn| (begin + turn) % endpoints.len());
        let pause = GO_ON.min(self.timeout / (endpoints.len() as u32 + 1));
        let token = self.token.as_ref();
        let asked = turns::first(order, pause, |at| endpoints[at].ask(question.clone(), deadline, token)).await;
        match asked {
            Ok((at, answer)) => {
                (self.at, self.answered) = (at, true);
                Ok(answer)
            }
            Err(failures) => match (self.best(failures), &self.done) {
                (Err(error), Some(done)) => {
                    Err(error.context(format!("the request to {done} was carried out, but its result cannot be shown")))
                }
                (answer, _) => answer,
            },
        }
    }

    /// Has placement's leader carry out `order`; if it refuses, fails with "cannot `what`" and the reason. An order that comes too early,
    /// for example for a new leader, is repeated.
    pub async fn order<Q: Order>(&mut self, order: Q, what: impl fmt::Display) -> Result<Q::Answer> {
        let (deadline, mut pause) = (Instant::now() + self.timeout.max(CHANGE_TIMEOUT), EARLY_PAUSE_MIN);
        loop {
            let answer = self.order_once(order.clone(), &what).await?;
            match Q::failed(&answer) {
                "" => {
                    self.done = Some(what.to_string());
                    return Ok(answer);
                }
                why if why.contains(TOO_EARLY) && Instant::now() < deadline => sleep(pause).await,
                why => bail!("cannot {what}: {why}"),
            }
            pause = (pause * 2).min(EARLY_PAUSE_MAX);
        }
    }

    async fn order_once<Q: Order>(&mut self, order: Q, what: &impl fmt::Display) -> Result<Q::Answer> {
        let deadline = Instant::now() + self.timeout;
        let token = self.token.clone();
        let answer = self.answering().await?.ask(order, deadline, token.as_ref()).await;
        match answer {
            Ok(answer) => Ok(answer),
            Err(failed) => {
                let is_open = matches!(&failed, QueryError::Status(status) if may_be_done(status));
                let failed = self.best(vec![(self.at, failed)]);
                if is_open { failed.with_context(|| unconfirmed(what)) } else { failed }
            }
        }
    }

    /// Runs a check in which placement's leader compares the data of stores. The check reads all data, so only one proxy is asked.
    pub async fn region_check(&mut self, message: RegionCheckRequest) -> Result<RegionCheckResponse> {
        let deadline = Instant::now() + self.timeout;
        let token = self.token.clone();
        let endpoint = self.answering().await?;
        let mut client = InspectClient::new(endpoint.channel.clone()).max_decoding_message_size(usize::MAX);
        let answer = client.region_check(request(message, deadline, token.as_ref())).await;
        answer.map(Response::into_inner).map_err(|status| self.explain(self.at, &status))
    }

    /// Cancels the removal of a member.
    pub async fn cancel_removal(&mut self, message: CancelRemovalRequest) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        let token = self.token.clone();
        let mut client = InspectClient::new(self.answering().await?.channel.clone());
        let answer = client.cancel_removal(request(message, deadline, token.as_ref())).await;
        answer.map(|_| ()).map_err(|status| self.explain(self.at, &status))
    }

    /// Returns an endpoint that answers.
    async fn answering(&mut self) -> Result<&EndpointChannel> {
        if !self.answered {
            self.ask(StatusRequest {}).await?;
        }
        Ok(&self.endpoints[self.at])
    }

    /// Returns the weak answer if there is one, otherwise an error with all the reasons.
    fn best<A>(&self, failures: Vec<(usize, QueryError<A>)>) -> Result<A> {
        let (mut why, mut denied) = (Vec::new(), None);
        for (at, failed) in failures {
            match failed {
                QueryError::Weak(answer) => return Ok(answer),
                QueryError::Status(status) if is_denied(&status) => denied = Some(self.explain(at, &status)),
                QueryError::Status(status) => why.push(self.explain(at, &status)),
                QueryError::Refused(header) => why.push(refused(&self.endpoints[at].url, &header)),
            }
        }
        // All endpoints know the same users, so one of them speaks for all.
        if let Some(denied) = denied {
            return Err(denied);
        }
        match why.len() {
            1 => Err(why.remove(0)),
            _ => {
                let why: Vec<String> = why.iter().map(|error| format!("{error:#}")).collect();
                bail!("no endpoint answers: {}", why.join("; "))
            }
        }
    }

    fn explain(&self, at: usize, status: &Status) -> anyhow::Error {
        let url = &self.endpoints[at].url;
        match status.code() {
            _ if status.message() == error::USER_EMPTY.message => {
                anyhow!("{url} requires a user; give --user and --password of one with the role braid-admin or root")
            }
            Code::PermissionDenied => anyhow!("{url}: this requires a user with the role braid-admin or root"),
            Code::Unimplemented if self.answered => {
                anyhow!("{url} or placement's leader runs a version without this command; upgrade it")
            }
            Code::Unimplemented => anyhow!("{url} is not a braid client address; check --endpoints"),
            Code::DeadlineExceeded | Code::Cancelled => {
                anyhow!("{url} did not answer within {} s; see --command-timeout", self.timeout.as_secs())
            }
            _ => match root(status) {
                Some(cause) if error_text::of_call(status).is_some() => anyhow!("{url}: {cause}"),
                Some(cause) => anyhow!("{url}: {cause}; give --endpoints the client address of a running cluster"),
                None => anyhow!("{url}: {}", status.message()),
            },
        }
    }
}

impl EndpointChannel {
    fn new(url: &Url, dial: &Dial, timeout: Duration) -> Result<Self> {
        Ok(Self { url: url.clone(), channel: channel(url, dial, timeout)? })
    }

    async fn ask<Q: Ask>(
        &self,
        question: Q,
        deadline: Instant,
        token: Option<&Token>,
    ) -> Result<Q::Answer, QueryError<Q::Answer>> {
        let mut client = AdminClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        // gRPC's own timeout starts only once there is a connection.
        let answer = timeout_at(deadline, Q::send(&mut client, request(question, deadline, token))).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("")));
        let answer = answer.map_err(QueryError::Status)?.into_inner();
        match Q::header(&answer) {
            Some(header) if header.refused => Err(QueryError::Refused(header.clone())),
            _ if Q::is_weak(&answer) => Err(QueryError::Weak(answer)),
            _ => Ok(answer),
        }
    }
}

/// A channel to `url` that connects on first use.
pub fn channel(url: &Url, dial: &Dial, timeout: Duration) -> Result<Channel> {
    // tonic needs a host name, even for a connection through a Unix socket.
    let address = if url.socket().is_some() { "http://localhost".to_owned() } else { url.to_string() };
    let endpoint = Endpoint::from_shared(address).with_context(|| format!("--endpoints: {url}"))?;
    Ok(dial.to(url).connect_lazily(&endpoint.connect_timeout(CONNECT_TIMEOUT.min(timeout))))
}

/// `message` with the remaining time as its timeout, and with the user's token.
fn request<T>(message: T, deadline: Instant, token: Option<&Token>) -> Request<T> {
    let mut request = login::signed(message, token);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

fn refused(asked: &Url, header: &PlacementHeader) -> anyhow::Error {
    match header.not_leader.as_str() {
        "" => anyhow!("placement has no leader at the moment; try again, or start a majority of its members"),
        leader => anyhow!(
            "{asked} does not lead placement, {leader} does: try again; if {asked} is one of --listen-peer-urls, give \
             --endpoints one of --listen-client-urls instead"
        ),
    }
}

/// Whether an order that failed like this may have been carried out: it was sent, and nobody has refused it.
fn may_be_done(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return false;
        }
        cause = error.source();
    }
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled | Code::Unavailable | Code::Unknown)
}

fn unconfirmed(what: impl fmt::Display) -> String {
    format!("it is unknown whether the request to {what} was carried out, so check before you repeat it")
}

/// Whether the user is unknown, or has too few rights.
pub fn is_denied(status: &Status) -> bool {
    status.code() == Code::PermissionDenied || status.message() == error::USER_EMPTY.message
}

/// The innermost cause of a broken connection; tonic's own text is only "transport error". `None` if the error came from the other side.
pub fn root(status: &Status) -> Option<String> {
    let mut cause = status.source()?;
    while let Some(next) = cause.source() {
        cause = next;
    }
    Some(cause.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use braid_proto::pb::{StoreRemoveRequest, StoreRemoveResponse};
    use braid_tls::Authority;
    use tokio::net::TcpListener;
    use tonic::body::Body;
    use tonic::codec::{Codec as _, EncodeBody};
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::security::renewed;

    #[tokio::test]
    async fn who_hangs_and_who_is_not_there_are_named_within_the_time() {
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let urls = [hangs.local_addr().unwrap(), gone].map(|addr| Url::of_address(addr.to_string()));
        let (begun, timeout) = (Instant::now(), Duration::from_secs(1));
        let mut connection = Connection::open(&urls, Dial::plain(), timeout).unwrap();
        let error = connection.ask(StatusRequest {}).await.unwrap_err().to_string();
        assert!(begun.elapsed() >= timeout, "{:?}", begun.elapsed());
        let [hung, refused] = urls.map(|url| url.to_string());
        assert!(error.contains(&format!("{hung} did not answer within 1 s")), "{error}");
        assert!(error.contains(&format!("{refused}: Connection refused")), "{error}");
    }

    #[tokio::test]
    async fn a_user_is_logged_in_again_after_a_failure() {
        let logins = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&logins);
        let answer = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Status::from(error::AUTH_NOT_ENABLED).into_http::<Body>())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(listener.local_addr().unwrap().to_string());
        let server = Server::builder().add_routes(Routes::from(Router::new().fallback(answer)));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let mut connection = Connection::open(&[url], Dial::plain(), Duration::from_secs(20)).unwrap();
        connection.log_in("ann", "pass").await.unwrap();
        connection.reopen().await.unwrap();
        assert_eq!(logins.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn an_order_is_repeated_only_while_it_comes_too_early() {
        let orders = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&orders);
        let answer = move || {
            let failed =
                [TOO_EARLY, TOO_EARLY, "", "no such store"][counted.fetch_add(1, Ordering::Relaxed)].to_owned();
            let messages = tokio_stream::once(Ok(StoreRemoveResponse { failed, header: None }));
            let encoder = tonic_prost::ProstCodec::<StoreRemoveResponse, ()>::default().encoder();
            let body = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
            std::future::ready(axum::http::Response::new(Body::new(body)))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(listener.local_addr().unwrap().to_string());
        let server = Server::builder().add_routes(Routes::from(Router::new().fallback(answer)));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let mut connection = Connection::open(&[url], Dial::plain(), Duration::from_secs(60)).unwrap().answered();
        connection.order(StoreRemoveRequest::default(), "remove").await.unwrap();
        let refused = connection.order(StoreRemoveRequest::default(), "remove").await.unwrap_err();
        assert_eq!((refused.to_string().as_str(), orders.load(Ordering::Relaxed)), ("cannot remove: no such store", 4));
    }

    #[tokio::test]
    async fn renewed_certificates_are_used_after_a_failure() {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("it").unwrap());
        let security = renewed(dir.path(), &authority, 10);
        // Nothing is dialled.
        let (urls, dial) = Dial::of(&["https://127.0.0.1:1".parse().unwrap()], &security).unwrap();
        let mut connection = Connection::open(&urls, dial, Duration::from_secs(1)).unwrap();
        let before = connection.dial.ends();
        renewed(dir.path(), &authority, 20);
        connection.reopen().await.unwrap();
        assert!(before.is_some() && connection.dial.ends() > before, "{before:?}");
    }

    #[tokio::test]
    async fn an_order_without_an_answer_may_have_been_carried_out() {
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        for (at, is_open) in [(hangs.local_addr().unwrap(), true), (gone, false)] {
            let urls = [Url::of_address(at.to_string())];
            let mut connection = Connection::open(&urls, Dial::plain(), Duration::from_secs(1)).unwrap();
            connection.answered = true;
            let order = StoreRemoveRequest { store_id: 3, force: false };
            let error = format!("{:#}", connection.order(order, "remove s3").await.unwrap_err());
            assert_eq!(error.starts_with(&unconfirmed("remove s3")), is_open, "{error}");
            assert!(error.contains(&at.to_string()), "{error}");
        }
    }

    #[tokio::test]
    async fn a_query_that_fails_after_an_order_does_not_hide_that_it_was_carried_out() {
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [Url::of_address(hangs.local_addr().unwrap().to_string())];
        let connection = Connection::open(&urls, Dial::plain(), Duration::from_secs(1)).unwrap();
        let mut connection = Connection { done: Some("remove s3".to_owned()), ..connection };
        let error = format!("{:#}", connection.ask(StatusRequest {}).await.unwrap_err());
        assert!(
            error.starts_with("the request to remove s3 was carried out, but its result cannot be shown: "),
            "{error}"
        );
        assert!(error.contains("did not answer within 1 s"), "{error}");
    }

    #[tokio::test]
    async fn missing_rights_are_said_once() {
        let urls = ["10.0.0.1:2379", "10.0.0.2:2379"].map(|addr| Url::of_address(addr.to_owned()));
        let connection = Connection::open(&urls, Dial::plain(), Duration::from_secs(1)).unwrap();
        let denied = |at| (at, QueryError::<()>::Status(Status::permission_denied("permission denied")));
        let error = connection.best(vec![denied(0), denied(1)]).unwrap_err().to_string();
        assert_eq!(error, "http://10.0.0.2:2379: this requires a user with the role braid-admin or root");
        assert!(connection.best(vec![denied(0), (1, QueryError::Weak(()))]).is_ok());
    }
}
