//! Long-running communication of `braid backup`, `braid restore` and `braid migrate` with a cluster, through whichever endpoint answers.
//!
//! A call that breaks is repeated at the next endpoint. The caller decides what to repeat. A call fails if no endpoint has answered for a
//! minute (for a few seconds at first), or at once if every endpoint would return the same error.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use braid_admin::args::SecurityArgs;
use braid_admin::args::types::{Target, Url};
use braid_admin::login::{self, Token};
use braid_admin::security::Dial;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::HashKvRequest;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::args::backup::ReachArgs;

#[cfg(test)]
pub mod local;

/// Time limit for connecting to an endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a silent connection is probed, and how long to wait for the response.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// How long calls are retried without any response.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same before the first response, because the address may be wrong.
const FIRST_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Receive windows of HTTP/2. With the default of 64 KiB, each page would take dozens of round trips.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Pause between retries.
const PAUSE: Duration = Duration::from_millis(300);
/// Errors that end with a new login, or by themselves.
const PASSING: [EtcdStatus; 3] = [error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION, error::TOO_MANY_REQUESTS];
/// The error of a member of etcd that is still a learner.
const AT_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// How long a token is used. Servers forget the tokens of users who are silent for five minutes.
const TOKEN_LASTS: Duration = Duration::from_secs(60);

/// No endpoint has answered for a while. A later call may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unanswered(String);

/// A cluster, and the user that makes the requests.
pub struct Reach {
    doors: Vec<(Url, Channel)>,
    dial: Dial,
    /// The endpoint that answered last.
    at: AtomicUsize,
    /// Whether any endpoint has answered.
    answered: AtomicBool,
    login: Option<(String, String)>,
    token: Mutex<Option<(Instant, Token)>>,
}

/// One endpoint, for one call.
pub struct Door {
    /// Its channel.
    pub channel: Channel,
    token: Option<Token>,
}

impl Door {
    /// A request with the user's token.
    pub fn request<T>(&self, message: T) -> Request<T> {
        login::signed(message, self.token.as_ref())
    }
}

impl Reach {
    /// Dials nothing yet.
    pub fn open(args: &ReachArgs) -> Result<Self> {
        let (doors, dial) = dialled(&args.endpoints, &args.security, |endpoint| {
            let endpoint = endpoint
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEPALIVE)
                .keep_alive_timeout(KEEPALIVE);
            let endpoint = endpoint.initial_stream_window_size(STREAM_WINDOW);
            endpoint.initial_connection_window_size(CONNECTION_WINDOW).keep_alive_while_idle(true)
        })?;
        let login = args.user.as_ref().map(|user| match &args.password {
            Some(password) => (user.clone(), password.clone()),
            None => {
                user.split_once(':').map_or((user.clone(), String::new()), |(user, pass)| (user.into(), pass.into()))
            }
        });
        let (at, answered) = (AtomicUsize::new(0), AtomicBool::new(false));
        Ok(Self { doors, dial, at, answered, login, token: Mutex::new(None) })
    }

    /// A cluster behind a single channel.
    #[cfg(test)]
    pub fn through(channel: Channel) -> Self {
        let url = "http://127.0.0.1:1".parse().expect("an address");
        Self {
            doors: vec![(url, channel)],
            dial: Dial::plain(),
            at: AtomicUsize::new(0),
            answered: AtomicBool::new(false),
            login: None,
            token: Mutex::new(None),
        }
    }

    /// Repeats a call until it succeeds at one of the endpoints.
    pub async fn ask<T>(&self, call: impl AsyncFnMut(Door) -> Result<T, Status>) -> Result<T> {
        self.ask_in_turn(0, call).await
    }

    /// The same, at another endpoint for each `turn`. This spreads long calls that run in parallel over all endpoints.
    pub async fn ask_in_turn<T>(
        &self,
        mut turn: usize,
        mut call: impl AsyncFnMut(Door) -> Result<T, Status>,
    ) -> Result<T> {
        let (mut heard, mut tries) = (Instant::now(), 0);
        loop {
            tries += 1;
            let begun = Instant::now();
            let (url, asked) = match self.door_behind(turn).await {
                Ok((url, door)) => (url, call(door).await),
                Err((url, status)) => (url, Err(status)),
            };
            let status = match asked {
                Ok(answer) => {
                    self.answered.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(status) => status,
            };
            // A call that lasted this long was being answered in the meantime.
            if begun.elapsed() > KEEPALIVE * 3 {
                heard = Instant::now();
            }
            let time_limit = if self.answered.load(Ordering::Relaxed) { RETRY_TIMEOUT } else { FIRST_RETRY_TIMEOUT };
            // An endpoint that hangs must not use up the time of the others.
            if !self.may_help(&status) || heard.elapsed() > time_limit && tries >= self.doors.len() {
                return Err(explain(url, &status));
            }
            tracing::debug!(%url, %status, "asked again");
            *self.token.lock().await = None;
            match turn {
                0 => self.pass_over(),
                _ => turn += 1,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The hash of the cluster's keys at `revision`; `None` if it is compacted.
    pub async fn hash(&self, revision: i64) -> Result<Option<u32>> {
        let asked = self.ask(async |door| {
            let mut client = MaintenanceClient::new(door.channel.clone());
            match client.hash_kv(door.request(HashKvRequest { revision })).await {
                Ok(answer) => Ok(Some(answer.into_inner().hash)),
                Err(status) if status.message() == error::COMPACTED.message => Ok(None),
                Err(status) => Err(status),
            }
        });
        asked.await
    }

    /// The endpoint that answered last.
    pub async fn door(&self) -> Result<(&Url, Door), (&Url, Status)> {
        self.door_behind(0).await
    }

    async fn door_behind(&self, turn: usize) -> Result<(&Url, Door), (&Url, Status)> {
        let (url, channel) = &self.doors[(self.at.load(Ordering::Relaxed) + turn) % self.doors.len()];
        match self.token(channel).await {
            Ok(token) => Ok((url, Door { channel: channel.clone(), token })),
            Err(status) => Err((url, status)),
        }
    }

    /// Switches to the next endpoint. The last one may have refused a certificate that has been renewed since, or a token that it no longer
    /// knows.
    pub fn pass_over(&self) {
        self.dial.reload_changed();
        // If it is locked, a new one is on its way.
        if let Ok(mut token) = self.token.try_lock() {
            *token = None;
        }
        self.at.fetch_add(1, Ordering::Relaxed);
    }

    /// What to do after a call through [`Self::door`] has failed: the error to return, or `None` to retry elsewhere.
    pub fn must_end(&self, status: &Status) -> Option<anyhow::Error> {
        let url = &self.doors[self.at.load(Ordering::Relaxed) % self.doors.len()].0;
        (!self.may_help(status)).then(|| explain(url, status))
    }

    /// Whether another endpoint, or a later retry, might succeed. A user who did not have to log in has to do so once authentication is on.
    fn may_help(&self, status: &Status) -> bool {
        may_help(status) || self.login.is_some() && status.message() == error::USER_EMPTY.message
    }

    async fn token(&self, channel: &Channel) -> Result<Option<Token>, Status> {
        let Some((name, password)) = &self.login else { return Ok(None) };
        let mut kept = self.token.lock().await;
        if let Some((_, token)) = kept.as_ref().filter(|(since, _)| since.elapsed() < TOKEN_LASTS) {
            return Ok(Some(token.clone()));
        }
        let token = login::token(channel, name, password).await?;
        *kept = token.clone().map(|token| (Instant::now(), token));
        Ok(token)
    }
}

/// A lazily connected channel to each of `endpoints`, configured by `set`.
pub fn ways(
    endpoints: &[Target],
    security: &SecurityArgs,
    set: impl Fn(Endpoint) -> Endpoint,
) -> Result<Vec<(Url, Channel)>> {
    Ok(dialled(endpoints, security, set)?.0)
}

fn dialled(
    endpoints: &[Target],
    security: &SecurityArgs,
    set: impl Fn(Endpoint) -> Endpoint,
) -> Result<(Vec<(Url, Channel)>, Dial)> {
    let (urls, dial) = Dial::of(endpoints, security)?;
    let way = |url: Url| {
        // tonic needs a host name, even for a connection through a Unix socket.
        let address = if url.socket().is_some() { "http://localhost".to_owned() } else { url.to_string() };
        let endpoint = Endpoint::from_shared(address).with_context(|| format!("{url} is no endpoint"))?;
        let channel = dial.to(&url).connect_lazily(&set(endpoint));
        Ok((url, channel))
    };
    let ways = urls.into_iter().map(way).collect::<Result<_>>()?;
    Ok((ways, dial))
}

/// Whether another endpoint, or a later retry, might succeed.
fn may_help(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown | Code::Internal => true,
        _ => status.message() == AT_LEARNER || PASSING.iter().any(|error| status.message() == error.message),
    }
}

/// The error of a watch that the server has ended for this reason. Reasons have the text of an error as Go prints it.
pub fn cancelled(reason: &str) -> Status {
    Status::permission_denied(reason.split_once(" desc = ").map_or(reason, |(_, message)| message))
}

/// Adds what the user can do about the error.
fn explain(url: &Url, status: &Status) -> anyhow::Error {
    match status.code() {
        _ if status.message() == error::USER_EMPTY.message => {
            anyhow!("{url} requires a user; give --user and --password of one with the role root")
        }
        _ if status.message() == error::AUTH_FAILED.message => anyhow!("--user: wrong name or password"),
        Code::PermissionDenied => anyhow!("{url}: this requires a user with the role root"),
        Code::Unimplemented => {
            anyhow!("{url} is not a client address of a braid that supports this; check --endpoints")
        }
        _ if may_help(status) => Unanswered(format!("{url}: {}", reason(status))).into(),
        _ => anyhow!("{url}: {}", reason(status)),
    }
}

/// Why a call has failed, by what lies deepest.
pub fn reason(status: &Status) -> String {
    let mut cause = std::error::Error::source(status);
    while let Some(next) = cause.and_then(std::error::Error::source) {
        cause = Some(next);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use braid_tls::Authority;

    use super::*;
    use braid_admin::security::renewed;

    #[tokio::test]
    async fn a_watch_that_was_ended_for_its_token_begins_again_with_a_new_one() {
        let channel = || Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let login = Some(("root".to_owned(), "secret".to_owned()));
        let (user, nobody) = (Reach { login, ..Reach::through(channel()) }, Reach::through(channel()));
        let ends = |reach: &Reach, reason| reach.must_end(&cancelled(reason)).is_some();
        let (old, none) = (
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        );
        assert!(!ends(&user, old) && !ends(&user, none) && ends(&nobody, none));
        assert!(ends(&user, "rpc error: code = PermissionDenied desc = etcdserver: permission denied"));
        *user.token.lock().await = Some((Instant::now(), Token::from_static("old")));
        user.pass_over();
        assert!(user.token.lock().await.is_none());
    }

    #[test]
    fn a_learner_of_etcd_is_passed_over() {
        assert!(may_help(&Status::failed_precondition("etcdserver: rpc not supported for learner")));
        assert!(!may_help(&Status::failed_precondition("etcdserver: authentication is not enabled")));
    }

    #[tokio::test]
    async fn renewed_certificates_are_used_once_an_endpoint_has_failed() {
        let (dir, authority) = (tempfile::tempdir().expect("a folder"), Authority::new("it").expect("an authority"));
        let security = renewed(dir.path(), &authority, 10);
        // Nothing is dialled.
        let endpoints = vec!["https://127.0.0.1:1".parse().expect("an address")];
        let reach = Reach::open(&ReachArgs { endpoints, security, user: None, password: None }).expect("certificates");
        let before = reach.dial.ends();
        renewed(dir.path(), &authority, 20);
        reach.pass_over();
        assert!(before.is_some() && reach.dial.ends() > before, "{before:?}");
    }
}
