//! Calls placement's admin service through a [`CommandClient`], and explains refusals.
//!
//! 1. A query goes to any endpoint that answers. So one that hangs or is cut off from placement does not use up the command's time.
//! 2. An order without a response is not repeated, because it may have been carried out. It goes to an endpoint that has just
//!    answered a query. If the response is lost, the error says that the outcome is unknown.

use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use braid_command::client::{AuthDeniedError, ClientUser, CommandClient, EndpointSession, reason};
use braid_control::command_version;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::inspect_client::InspectClient;
use braid_control::pb::{CancelRemovalRequest, RegionCheckRequest, RegionCheckResponse};
use braid_proto::error::USER_EMPTY;
use braid_proto::frozen_text::TOO_EARLY;
use braid_proto::pb::{PlacementHeader, StatusRequest};
use braid_tls::error_text;
use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep};
use tonic::{Code, ConnectError, Response, Status};

use super::rpc::{AdminMutation, AdminRpc};
use crate::args::AdminConnectArgs;
use crate::args::types::Url;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Placement itself waits for splits at a key and for transfers of leadership, for up to 15 s, and cancels them after that. A command that
/// gave up earlier would not know how they end.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The most that servers allow for one call that compares replicas. They end it sooner if it stalls.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Interval of the pings that notice a dead endpoint during a long call.
const KEEPALIVE: Duration = Duration::from_secs(45);
/// The pauses before an order that came too early is repeated.
pub const EARLY: Backoff = Backoff::from_millis(50, 1_000);

/// The cluster's admin service.
pub struct AdminSession {
    connect_args: AdminConnectArgs,
    client: CommandClient,
    /// Whether the client's current endpoint has answered before.
    answered: bool,
    timeout: Duration,
    /// The last order that was carried out. If a query fails after that, the error must not look as if nothing had been done.
    done: Option<String>,
}

/// Why an endpoint has not answered a query.
enum QueryError<A> {
    /// It returned an error or timed out.
    Status(Status),
    /// The answer comes from a placement member that is not the leader.
    Rejected(PlacementHeader),
    /// An answer from an endpoint that may know less than others.
    Weak(A),
}

impl<A> QueryError<A> {
    fn needs_login(&self) -> bool {
        matches!(self, Self::Status(status) if status.message() == USER_EMPTY.message)
    }
}

impl<A> From<Status> for QueryError<A> {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl AdminSession {
    /// Dials nothing yet.
    pub fn open(connect_args: &AdminConnectArgs) -> Result<Self> {
        let client = open_client(connect_args, connect_args.user()?)?;
        Ok(Self {
            connect_args: connect_args.clone(),
            client,
            answered: false,
            timeout: connect_args.timeout(),
            done: None,
        })
    }

    /// Opens new connections, in case a connection itself is broken, with certificates that may have been renewed. Forgets the tokens:
    /// servers that restart forget who has used one.
    pub fn reopen(&mut self) -> Result<()> {
        (self.client, self.answered) = (Self::open(&self.connect_args)?.client, false);
        Ok(())
    }

    /// Raises the timeout to at least `time_limit`, but only once an endpoint has answered. So a cluster that hangs takes no more time than
    /// the user allows.
    pub async fn extend_timeout(&mut self, time_limit: Duration) -> Result<()> {
        self.find_endpoint().await?;
        self.timeout = self.timeout.max(time_limit);
        Ok(())
    }

    /// Returns the answer of placement's leader.
    pub async fn query<Q: AdminRpc>(&mut self, question: Q) -> Result<Q::Answer> {
        let call = |session| ask(session, question.clone());
        let mut asked = self.client.call_hedged(self.timeout, Q::IS_DIAGNOSIS, call).await;
        // A server may learn that authentication is on between the login and the call.
        let needs_login = asked.as_ref().is_err_and(|failures| failures.iter().any(|(_, failed)| failed.needs_login()));
        if needs_login && self.connect_args.user.is_some() {
            self.reopen()?;
            asked = self.client.call_hedged(self.timeout, Q::IS_DIAGNOSIS, call).await;
        }
        self.answered |= asked.is_ok();
        match (asked.or_else(|failures| self.best(failures)), &self.done) {
            (Err(error), Some(done)) => {
                Err(error.context(format!("the request to {done} succeeded, but its result cannot be shown")))
            }
            (answer, _) => answer,
        }
    }

    /// Has placement's leader carry out `order`; if it refuses, fails with "cannot `what`" and the reason. An order that comes too early,
    /// for example for a new leader, is repeated.
    pub async fn execute<Q: AdminMutation>(&mut self, order: Q, what: impl fmt::Display) -> Result<Q::Answer> {
        let (deadline, mut backoff) = (Instant::now() + self.timeout.max(CHANGE_TIMEOUT), EARLY);
        loop {
            let answer = self.execute_once(order.clone(), &what).await?;
            match Q::failed(&answer) {
                "" => {
                    self.done = Some(what.to_string());
                    return Ok(answer);
                }
                why if why.contains(TOO_EARLY) && Instant::now() < deadline => sleep(backoff.advance()).await,
                why => bail!("cannot {what}: {why}"),
            }
        }
    }

    async fn execute_once<Q: AdminMutation>(&mut self, order: Q, what: &impl fmt::Display) -> Result<Q::Answer> {
        self.find_endpoint().await?;
        // The login before it may fail too.
        let mut is_sent = false;
        let sending = self.client.call_once(self.timeout, |session| {
            is_sent = true;
            async move { send(&session, order).await }
        });
        let answer = sending.await;
        answer.or_else(|failed| {
            let is_open = is_sent && matches!(&failed, QueryError::Status(status) if may_be_done(status));
            let failed = self.best(vec![(self.client.url().clone(), failed)]);
            if is_open { failed.with_context(|| unconfirmed(what)) } else { failed }
        })
    }

    /// Whether the user has given `--command-timeout`.
    pub fn has_timeout(&self) -> bool {
        self.connect_args.command_timeout.is_some()
    }

    /// Compares the replicas of a region, or with 0 of all. That is expensive, so only the current endpoint is asked.
    pub async fn region_check(&self, region_id: u64) -> Result<RegionCheckResponse> {
        let timeout = if self.has_timeout() { self.timeout } else { CHECK_TIMEOUT };
        let call = self.client.call_once(timeout, |session| async move {
            let mut client = InspectClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
            client.region_check(session.request(RegionCheckRequest { region_id })).await.map(Response::into_inner)
        });
        call.await.map_err(|status| match self.has_timeout() {
            true => self.explain(self.client.url(), &status),
            false => self.client.explain(self.client.url(), &status),
        })
    }

    pub async fn cancel_removal(&mut self, message: CancelRemovalRequest) -> Result<()> {
        self.find_endpoint().await?;
        let call = self.client.call_once(self.timeout, |session| async move {
            InspectClient::new(session.channel.clone()).cancel_removal(session.request(message)).await.map(drop)
        });
        call.await.map_err(|status| self.explain(self.client.url(), &status))
    }

    /// Makes sure that the client's current endpoint has answered.
    pub async fn find_endpoint(&mut self) -> Result<()> {
        if !self.answered {
            self.query(StatusRequest {}).await?;
        }
        Ok(())
    }

    /// Returns the weak answer if there is one, otherwise an error with all the reasons.
    fn best<A>(&self, failures: Vec<(Url, QueryError<A>)>) -> Result<A> {
        let mut why = Vec::new();
        for (url, failed) in failures {
            match failed {
                QueryError::Weak(answer) => return Ok(answer),
                QueryError::Status(status) => why.push(self.explain(&url, &status)),
                QueryError::Rejected(header) => why.push(rejected(&url, &header)),
            }
        }
        // All endpoints know the same users, so one of them speaks for all.
        if let Some(only) = why.iter().rposition(|error| why.len() == 1 || error.is::<AuthDeniedError>()) {
            return Err(why.remove(only));
        }
        let why: Vec<String> = why.iter().map(|error| format!("{error:#}")).collect();
        bail!("all endpoints failed: {}", why.join("; "))
    }

    fn explain(&self, url: &Url, status: &Status) -> anyhow::Error {
        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => {
                anyhow!("{url} did not respond within {} s; see --command-timeout", self.timeout.as_secs())
            }
            _ if status.source().is_some() && error_text::of_call(status).is_none() => {
                anyhow!("{url}: {}; set --endpoints to the client address of a running cluster", reason(status))
            }
            _ => self.client.explain(url, status),
        }
    }
}

/// A client with the time limits of admin commands. Dials nothing yet.
pub fn open_client(connect_args: &AdminConnectArgs, user: ClientUser) -> Result<CommandClient> {
    CommandClient::open(&connect_args.endpoints, &connect_args.security, user, |endpoint| {
        let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(connect_args.timeout());
        endpoint.connect_timeout(CONNECT_TIMEOUT.min(connect_args.timeout()))
    })
}

/// Sends a query. A server that states no release may be too old to refuse this command, so its version is checked.
async fn ask<Q: AdminRpc>(session: EndpointSession, question: Q) -> Result<Q::Answer, QueryError<Q::Answer>> {
    let answer = send(&session, question).await?;
    if Q::header(&answer).is_some_and(|header| header.release == 0) {
        command_version::check(session.channel.clone()).await?;
    }
    Ok(answer)
}

async fn send<Q: AdminRpc>(session: &EndpointSession, question: Q) -> Result<Q::Answer, QueryError<Q::Answer>> {
    let mut client = AdminClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    let answer = Q::send(&mut client, session.request(question)).await?.into_inner();
    match Q::header(&answer) {
        Some(header) if header.refused => Err(QueryError::Rejected(header.clone())),
        _ if Q::is_weak(&answer) => Err(QueryError::Weak(answer)),
        _ => Ok(answer),
    }
}

fn rejected(asked: &Url, header: &PlacementHeader) -> anyhow::Error {
    match header.not_leader.as_str() {
        "" => anyhow!("placement has no leader at the moment; try again, or start a majority of its members"),
        leader => anyhow!(
            "{asked} is not the placement leader, {leader} is: try again; if {asked} is one of --listen-peer-urls, set --endpoints to one \
             of --listen-client-urls instead"
        ),
    }
}

/// Whether an order that failed like this may have been carried out: it was sent, and nobody has rejected it.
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
    format!("it is unknown whether the request to {what} took effect; check before retrying")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use braid_control::pb::{HealthRequest, StoreRemoveRequest, StoreRemoveResponse};
    use braid_proto::error;
    use braid_proto::etcd::etcdserverpb::AuthenticateResponse;
    use tokio::net::TcpListener;
    use tonic::body::Body;
    use tonic::codec::{Codec as _, EncodeBody};
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::args::types::EndpointArg;

    impl AdminSession {
        /// Without TLS and without a user.
        pub fn to(urls: &[Url], timeout: Duration) -> Self {
            let endpoints = urls.iter().cloned().map(EndpointArg::Url).collect();
            let connect_args = AdminConnectArgs {
                endpoints,
                security: Default::default(),
                command_timeout: Some(20),
                user: None,
                password: None,
                peer_credential_file: None,
            };
            Self { timeout, ..Self::open(&connect_args).unwrap() }
        }

        /// This connection, as if an endpoint had answered before.
        pub fn answered(self) -> Self {
            Self { answered: true, ..self }
        }
    }

    #[tokio::test]
    async fn who_hangs_and_who_is_not_there_are_named_within_the_time() {
        braid_test_clock::ignore_stalls();
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = braid_scripts::ports::closed_address();
        let urls = [hangs.local_addr().unwrap(), gone].map(|addr| Url::of_address(addr.to_string()));
        let (begun, timeout) = (Instant::now(), Duration::from_secs(1));
        let mut connection = AdminSession::to(&urls, timeout);
        let error = connection.query(StatusRequest {}).await.unwrap_err().to_string();
        assert!(begun.elapsed() >= timeout, "{:?}", begun.elapsed());
        let [hung, refused] = urls.map(|url| url.to_string());
        assert!(error.contains(&format!("{hung} did not respond within 1 s")), "{error}");
        assert!(error.contains(&format!("{refused}: Connection refused")), "{error}");
    }

    #[tokio::test]
    async fn a_user_is_logged_in_again_after_a_diagnosis_and_after_a_failure() {
        let logins = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&logins);
        let log_in = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            let messages = tokio_stream::once(Ok(AuthenticateResponse { header: None, token: "t".to_owned() }));
            let encoder = tonic_prost::ProstCodec::<AuthenticateResponse, ()>::default().encoder();
            let body = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
            std::future::ready(axum::http::Response::new(Body::new(body)))
        };
        let refuse = || std::future::ready(Status::from(error::NO_LEADER).into_http::<Body>());
        let routes =
            Router::new().route("/etcdserverpb.Auth/Authenticate", axum::routing::post(log_in)).fallback(refuse);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(listener.local_addr().unwrap().to_string());
        tokio::spawn(
            Server::builder().add_routes(Routes::from(routes)).serve_with_incoming(TcpIncoming::from(listener)),
        );
        let connect_args = AdminConnectArgs {
            user: Some("ann:pass".to_owned()),
            ..AdminSession::to(&[url], Duration::ZERO).connect_args
        };
        let mut connection = AdminSession::open(&connect_args).unwrap();
        connection.query(HealthRequest {}).await.unwrap_err();
        for _ in 0..2 {
            connection.query(StatusRequest {}).await.unwrap_err();
            assert_eq!(logins.load(Ordering::Relaxed), 2, "only the token of a diagnosis is not kept");
        }
        connection.reopen().unwrap();
        connection.query(StatusRequest {}).await.unwrap_err();
        assert_eq!(logins.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn a_user_logs_in_again_if_the_server_has_learned_of_users_since_the_login() {
        for first in [Status::unavailable(braid_proto::frozen_text::USERS_UNKNOWN), error::AUTH_NOT_ENABLED.into()] {
            let logins = Arc::new(AtomicUsize::new(0));
            let log_in = move || {
                let is_first = logins.fetch_add(1, Ordering::Relaxed) == 0;
                let status = if is_first { first.clone() } else { error::AUTH_FAILED.into() };
                std::future::ready(status.into_http::<Body>())
            };
            let refuse = || std::future::ready(Status::from(USER_EMPTY).into_http::<Body>());
            let routes =
                Router::new().route("/etcdserverpb.Auth/Authenticate", axum::routing::post(log_in)).fallback(refuse);
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = Url::of_address(listener.local_addr().unwrap().to_string());
            let server = Server::builder().add_routes(Routes::from(routes));
            tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
            let connect_args = AdminConnectArgs {
                user: Some("ann:pass".to_owned()),
                ..AdminSession::to(&[url], Duration::ZERO).connect_args
            };
            let error = AdminSession::open(&connect_args).unwrap().query(HealthRequest {}).await.unwrap_err();
            assert_eq!(error.to_string(), "--user: wrong name or password");
        }
    }

    #[tokio::test]
    async fn there_is_one_login_while_authentication_is_off() {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&calls);
        let answer = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Status::from(error::AUTH_NOT_ENABLED).into_http::<Body>())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(listener.local_addr().unwrap().to_string());
        let server = Server::builder().add_routes(Routes::from(Router::new().fallback(answer)));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let connect_args = AdminConnectArgs {
            user: Some("ann:pass".to_owned()),
            ..AdminSession::to(&[url], Duration::ZERO).connect_args
        };
        let mut connection = AdminSession::open(&connect_args).unwrap();
        for _ in 0..3 {
            connection.query(StatusRequest {}).await.unwrap_err();
        }
        assert_eq!(calls.load(Ordering::Relaxed), 1 + 3);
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
        let mut connection = AdminSession::to(&[url], Duration::from_secs(60)).answered();
        connection.execute(StoreRemoveRequest::default(), "remove").await.unwrap();
        let refused = connection.execute(StoreRemoveRequest::default(), "remove").await.unwrap_err();
        assert_eq!((refused.to_string().as_str(), orders.load(Ordering::Relaxed)), ("cannot remove: no such store", 4));
    }

    #[tokio::test]
    async fn an_order_without_an_answer_may_have_been_carried_out() {
        braid_test_clock::ignore_stalls();
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = braid_scripts::ports::closed_address();
        for (at, is_open) in [(hangs.local_addr().unwrap(), true), (gone, false)] {
            let urls = [Url::of_address(at.to_string())];
            let mut connection = AdminSession::to(&urls, Duration::from_secs(1));
            connection.answered = true;
            let order = StoreRemoveRequest { store_id: 3, force: false };
            let error = format!("{:#}", connection.execute(order, "remove s3").await.unwrap_err());
            assert_eq!(error.starts_with(&unconfirmed("remove s3")), is_open, "{error}");
            assert!(error.contains(&at.to_string()), "{error}");
        }
    }

    #[tokio::test]
    async fn a_query_that_fails_after_an_order_does_not_hide_that_it_was_carried_out() {
        braid_test_clock::ignore_stalls();
        let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [Url::of_address(hangs.local_addr().unwrap().to_string())];
        let connection = AdminSession::to(&urls, Duration::from_secs(1));
        let mut connection = AdminSession { done: Some("remove s3".to_owned()), ..connection };
        let error = format!("{:#}", connection.query(StatusRequest {}).await.unwrap_err());
        assert!(error.starts_with("the request to remove s3 succeeded, but its result cannot be shown: "), "{error}");
        assert!(error.contains("did not respond within 1 s"), "{error}");
    }

    #[tokio::test]
    async fn missing_rights_are_said_once() {
        braid_test_clock::ignore_stalls();
        let urls = ["10.0.0.1:2379", "10.0.0.2:2379"].map(|addr| Url::of_address(addr.to_owned()));
        let connection = AdminSession::to(&urls, Duration::from_secs(1));
        let denied =
            |at: usize| (urls[at].clone(), QueryError::<()>::Status(Status::permission_denied("permission denied")));
        let error = connection.best(vec![denied(0), denied(1)]).unwrap_err().to_string();
        assert_eq!(error, "http://10.0.0.2:2379: this requires a user with the role braid-admin or root");
        assert!(connection.best(vec![denied(0), (urls[1].clone(), QueryError::Weak(()))]).is_ok());
    }
}
