//! How commands reach a cluster: through whichever endpoint answers, as the user that they were given.
//!
//! The caller knows whether a call may be repeated, and chooses:
//!
//! - [`CommandClient::call_with_retry`] repeats a call at the next endpoint. It fails if none has answered for a minute (for a few seconds
//!   at first), or at once if every endpoint would return the same error.
//! - [`CommandClient::call_hedged`] is for a person who waits. It asks each endpoint at most once, and does not wait for one that hangs.
//! - [`CommandClient::call_once`] never repeats a call.
//! - [`CommandClient::session`] leaves the retries to the caller.
//!
//! The user logs in at each endpoint that is used, so a login that hangs does not hold up the others.

use std::error::Error;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use braid_common::peer_credential::CREDENTIAL_HEADER;
use braid_control::admin::{DIAGNOSIS_LOGIN, RESTORE_SECRET};
use braid_control::command_version::{self, is_refusal};
use braid_proto::cluster_version::Release;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::AuthenticateRequest;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::frozen_text::{ONLY_ROOT, REGION_UNRESPONSIVE, USERS_UNKNOWN};
use braid_proto::url::{EndpointArg, Url};
use braid_world::backoff::Backoff;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::security::{EndpointDialler, SecurityArgs};

mod hedge;

/// How long calls are retried without any response.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same before the first response, because the address may be wrong.
const FIRST_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// A call that lasted this long was being answered. Otherwise its connection would have ended for a missing ping.
const LONG_CALL: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::from_millis(150, 1_000);
/// After this time without a response, [`CommandClient::call_hedged`] asks the next endpoint too.
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(1_500);
/// Errors that end with a new login, or by themselves.
const PASSING: [EtcdStatus; 3] = [error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION, error::TOO_MANY_REQUESTS];
/// The error of a member of etcd that is still a learner.
const AT_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// How long a token is used. Servers forget the tokens of users who are idle for five minutes.
const TOKEN_LASTS: Duration = Duration::from_secs(60);

type Token = AsciiMetadataValue;

/// No endpoint has answered for a while. A later call may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoResponseError(String);

/// The user is missing or unknown, or has too few rights. Every endpoint would say the same.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AuthDeniedError(String);

/// The command and the server are more than one release apart. Only another program helps.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct VersionError(String);

/// The user that makes the calls.
#[derive(Default)]
pub struct ClientUser {
    /// Name and password, if given.
    pub login: Option<(String, String)>,
    /// What the user needs, for errors: "the role root".
    pub rights: String,
    /// What precedes `user` and `password` in the names of their flags.
    pub flag_prefix: &'static str,
    /// For endpoints that are peer ports, which know no users.
    pub peer_credential: Option<AsciiMetadataValue>,
}

impl ClientUser {
    /// From `--user` and `--password`. As in etcdctl, the first may contain both.
    pub fn new(user: Option<&str>, password: Option<&str>, rights: &str) -> Self {
        let login = user.map(|user| match password {
            Some(password) => (user, password),
            None => user.split_once(':').unwrap_or((user, "")),
        });
        Self {
            login: login.map(|(name, password)| (name.into(), password.into())),
            rights: rights.into(),
            flag_prefix: "",
            peer_credential: None,
        }
    }
}

/// A cluster, and the user that makes the calls.
pub struct CommandClient {
    servers: Vec<EndpointState>,
    dial: EndpointDialler,
    user: ClientUser,
    /// The endpoint to ask first, modulo their number.
    at: AtomicUsize,
    /// Whether [`Self::call_with_retry`] has had an answer.
    answered: AtomicBool,
}

struct EndpointState {
    url: Url,
    channel: Channel,
    /// With the time of its login.
    token: Mutex<Option<(Instant, Token)>>,
    /// Whether a login has shown that. Each one counts as a rejected call, so no further one is made until a call is denied. Only
    /// [`CommandClient::session`] always logs in, because its caller sees the errors.
    is_auth_off: AtomicBool,
    /// Whether its version has to be checked before the next call.
    needs_check: AtomicBool,
    /// See [`CommandClient::use_restore_secret`].
    restore_secret: OnceLock<AsciiMetadataValue>,
}

/// One endpoint, for one call.
pub struct EndpointSession {
    pub channel: Channel,
    token: Option<Token>,
    peer_credential: Option<AsciiMetadataValue>,
    restore_secret: Option<AsciiMetadataValue>,
    deadline: Option<Instant>,
}

impl EndpointSession {
    /// A request with the user's token, and with the time that is left, if there is a limit.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        if let Some(credential) = &self.peer_credential {
            request.metadata_mut().insert(CREDENTIAL_HEADER, credential.clone());
        }
        if let Some(secret) = &self.restore_secret {
            request.metadata_mut().insert(RESTORE_SECRET, secret.clone());
        }
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        request
    }
}

impl CommandClient {
    /// Reads the certificates, and dials nothing yet. `configure` sets the time limits of connections.
    pub fn open(
        endpoints: &[EndpointArg],
        security: &SecurityArgs,
        user: ClientUser,
        configure: impl Fn(Endpoint) -> Endpoint,
    ) -> Result<Self> {
        let (urls, dial) = EndpointDialler::of(endpoints, security)?;
        let server = |url: Url| {
            anyhow::Ok(EndpointState {
                channel: dial.channel(&url, &configure)?,
                url,
                token: Mutex::default(),
                is_auth_off: false.into(),
                needs_check: false.into(),
                restore_secret: OnceLock::new(),
            })
        };
        let servers = urls.into_iter().map(server).collect::<Result<_>>()?;
        Ok(Self { servers, dial, user, at: AtomicUsize::new(0), answered: AtomicBool::new(false) })
    }

    /// Checks the version of each endpoint before its first call. Then the endpoints have to be braid.
    #[must_use]
    pub fn checking_versions(mut self) -> Self {
        self.servers.iter_mut().for_each(|server| server.needs_check = true.into());
        self
    }

    /// Logs in only once a call is denied. A cluster that is being filled knows only the administrators in its last backup, and the
    /// command that fills it needs no login.
    pub fn postpone_login(&self) {
        self.servers.iter().for_each(|server| server.is_auth_off.store(true, Ordering::Relaxed));
    }

    /// Sends the secret of a migration with every call. It replaces the login for as long as the migration fills the cluster.
    pub fn use_restore_secret(&self, secret: &AsciiMetadataValue) {
        self.servers.iter().for_each(|server| _ = server.restore_secret.set(secret.clone()));
    }

    /// For tests: a cluster without users behind a single channel.
    pub fn through(channel: Channel) -> Self {
        let servers = vec![EndpointState {
            url: Url::of_address("127.0.0.1:1".to_owned()),
            channel,
            token: Mutex::default(),
            is_auth_off: false.into(),
            needs_check: false.into(),
            restore_secret: OnceLock::new(),
        }];
        Self {
            servers,
            dial: EndpointDialler::plain(),
            user: ClientUser::default(),
            at: 0.into(),
            answered: false.into(),
        }
    }

    /// Repeats a call until it succeeds at one of the endpoints.
    pub async fn call_with_retry<T>(&self, call: impl AsyncFnMut(EndpointSession) -> Result<T, Status>) -> Result<T> {
        self.call_round_robin(0, call).await
    }

    /// The same, at another endpoint for each `turn`. This spreads long calls that run in parallel over all endpoints.
    pub async fn call_round_robin<T>(
        &self,
        mut turn: usize,
        mut call: impl AsyncFnMut(EndpointSession) -> Result<T, Status>,
    ) -> Result<T> {
        let (mut heard, mut tries, mut backoff) = (Instant::now(), 0, RETRY);
        loop {
            tries += 1;
            let (server, begun) = (self.server(turn), Instant::now());
            let (skips_login, nobody) = (server.is_auth_off.load(Ordering::Relaxed), ClientUser::default());
            let asked = match server.session(if skips_login { &nobody } else { &self.user }, false).await {
                Ok(session) => call(session).await,
                Err(status) => Err(status),
            };
            let status = match asked {
                Ok(response) => {
                    self.answered.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(status) => status,
            };
            let has_no_user = [error::USER_EMPTY.message, error::USER_NOT_FOUND.message].contains(&status.message());
            if skips_login && (has_no_user || status.code() == Code::PermissionDenied) {
                server.is_auth_off.store(false, Ordering::Relaxed);
                continue;
            }
            if begun.elapsed() > LONG_CALL {
                (heard, backoff) = (Instant::now(), RETRY);
            }
            let time_limit = if self.answered.load(Ordering::Relaxed) { RETRY_TIMEOUT } else { FIRST_RETRY_TIMEOUT };
            // An endpoint that hangs must not use up the time of the others.
            if !self.may_help(&status) || heard.elapsed() > time_limit && tries >= self.servers.len() {
                return Err(self.explain(&server.url, &status));
            }
            tracing::debug!(url = %server.url, %status, "retrying the request");
            *server.token.lock().await = None;
            match turn {
                0 => self.skip_endpoint(),
                _ => turn += 1,
            }
            sleep(backoff.advance()).await;
        }
    }

    /// Asks the endpoint that answered last, and also the next ones if it fails or is unresponsive for a moment. Returns the first answer,
    /// or the errors of all. `is_diagnosis`: the call is about the cluster's state, so the user can log in for it without a leader.
    pub async fn call_hedged<T, E: From<Status>, F: Future<Output = Result<T, E>>>(
        &self,
        timeout: Duration,
        is_diagnosis: bool,
        call: impl Fn(EndpointSession) -> F,
    ) -> Result<T, Vec<(Url, E)>> {
        let (count, deadline) = (self.servers.len(), Instant::now() + timeout);
        let ask = |turn: usize| self.server(turn).call(&self.user, is_diagnosis, deadline, &call);
        let asked = hedge::first(0..count, NEXT_ENDPOINT_AFTER.min(timeout / (count as u32 + 1)), ask).await;
        let named = |(turn, error): (usize, E)| (self.server(turn).url.clone(), error);
        let (turn, response) = asked.map_err(|failures| failures.into_iter().map(named).collect::<Vec<_>>())?;
        self.at.fetch_add(turn, Ordering::Relaxed);
        Ok(response)
    }

    /// Makes a call at the endpoint that answered last, and never repeats it.
    pub async fn call_once<T, E: From<Status>, F: Future<Output = Result<T, E>>>(
        &self,
        timeout: Duration,
        call: impl FnOnce(EndpointSession) -> F,
    ) -> Result<T, E> {
        self.server(0).call(&self.user, false, Instant::now() + timeout, call).await
    }

    /// Logs in at the endpoint that answered last.
    pub async fn session(&self) -> Result<EndpointSession, Status> {
        self.server(0).session(&self.user, false).await
    }

    /// How many endpoints [`Self::call_round_robin`] spreads calls over.
    pub fn endpoint_count(&self) -> usize {
        self.servers.len()
    }

    /// The endpoint that answered last.
    pub fn url(&self) -> &Url {
        &self.server(0).url
    }

    /// Switches to the next endpoint. The last one may have rejected a certificate that has been renewed since, or a token that is void.
    pub fn skip_endpoint(&self) {
        self.dial.reload_changed();
        // If one is locked, a new token is on its way.
        for mut token in self.servers.iter().filter_map(|server| server.token.try_lock().ok()) {
            *token = None;
        }
        self.at.fetch_add(1, Ordering::Relaxed);
    }

    /// What to do after a call through [`Self::session`] has failed: the error to return, or `None` to retry elsewhere.
    pub fn must_end(&self, status: &Status) -> Option<anyhow::Error> {
        (!self.may_help(status)).then(|| self.explain(self.url(), status))
    }

    /// The error of a call at `url`, with what the user can do about it.
    pub fn explain(&self, url: &Url, status: &Status) -> anyhow::Error {
        let ClientUser { login, rights, flag_prefix, .. } = &self.user;
        let (user, password) = (format!("--{flag_prefix}user"), format!("--{flag_prefix}password"));
        match status.code() {
            _ if is_refusal(status) => VersionError(format!("{url}: {}", status.message())).into(),
            _ if status.message() == error::USER_EMPTY.message && login.is_none() => AuthDeniedError(format!(
                "{url} requires authentication; specify {user} and {password} for a user with {rights}"
            ))
            .into(),
            _ if status.message() == error::USER_NOT_FOUND.message && login.is_none() => AuthDeniedError(format!(
                "{url} does not know the user in the client certificate; specify the certificate, or {user} and {password}, \
                 of a user with {rights}"
            ))
            .into(),
            _ if status.message() == error::AUTH_FAILED.message => {
                let has_both = login.as_ref().is_some_and(|(name, _)| name.contains(':'));
                let all = if has_both {
                    "; the entire value is used as the name, because a password is also set"
                } else {
                    ""
                };
                AuthDeniedError(format!("{user}: wrong name or password{all}")).into()
            }
            Code::PermissionDenied => AuthDeniedError(format!("{url}: this requires a user with {rights}")).into(),
            _ if is_body_too_large(status) => anyhow!(
                "{url}: an HTTP proxy rejects large requests with the status 413: lift its limit, in nginx with \
                 client_max_body_size 0, or specify the servers' own client URLs"
            ),
            Code::Unimplemented => anyhow!(
                "{url} is not the client URL of a braid server that supports this request: check the address, and \
                 whether it or the placement leader runs an older version; this command has version {}, and needs at least {}",
                Release::CURRENT,
                Release::PREVIOUS
            ),
            _ if self.may_help(status) => NoResponseError(format!("{url}: {}", reason(status))).into(),
            _ => anyhow!("{url}: {}", reason(status)),
        }
    }

    /// Whether another endpoint, or a later retry, might succeed. A user who did not have to log in has to do so once authentication is on.
    fn may_help(&self, status: &Status) -> bool {
        match status.code() {
            _ if is_body_too_large(status) => false,
            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown | Code::Internal => true,
            // Servers report this after a few seconds, and only its code is final: an election or a restart may take longer.
            Code::FailedPrecondition if status.message().starts_with(REGION_UNRESPONSIVE) => true,
            _ if status.message() == error::USER_EMPTY.message => self.user.login.is_some(),
            _ => status.message() == AT_LEARNER || PASSING.iter().any(|error| status.message() == error.message),
        }
    }

    fn server(&self, turn: usize) -> &EndpointState {
        &self.servers[(self.at.load(Ordering::Relaxed) + turn) % self.servers.len()]
    }
}

impl EndpointState {
    /// Logs in and makes a call. gRPC's own timeout starts only once there is a connection.
    async fn call<T, E: From<Status>, F: Future<Output = Result<T, E>>>(
        &self,
        user: &ClientUser,
        is_diagnosis: bool,
        deadline: Instant,
        call: impl FnOnce(EndpointSession) -> F,
    ) -> Result<T, E> {
        let called = async {
            let nobody = ClientUser::default();
            let user = if self.is_auth_off.load(Ordering::Relaxed) { &nobody } else { user };
            let session = self.session(user, is_diagnosis).await.map_err(E::from)?;
            call(EndpointSession { deadline: Some(deadline), ..session }).await
        };
        timeout_at(deadline, called)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out waiting for a response").into()))
    }

    async fn session(&self, user: &ClientUser, is_diagnosis: bool) -> Result<EndpointSession, Status> {
        let session = self.log_in(user, is_diagnosis).await?;
        if self.needs_check.load(Ordering::Relaxed) {
            command_version::check(session.channel.clone()).await?;
            self.needs_check.store(false, Ordering::Relaxed);
        }
        Ok(session)
    }

    async fn log_in(&self, user: &ClientUser, is_diagnosis: bool) -> Result<EndpointSession, Status> {
        let session = |token: Option<Token>| EndpointSession {
            channel: self.channel.clone(),
            token,
            peer_credential: user.peer_credential.clone(),
            restore_secret: self.restore_secret.get().cloned(),
            deadline: None,
        };
        let Some((name, password)) = user.login.clone() else { return Ok(session(None)) };
        let mut kept = self.token.lock().await;
        if let Some((_, token)) = kept.as_ref().filter(|(since, _)| since.elapsed() < TOKEN_LASTS) {
            return Ok(session(Some(token.clone())));
        }
        let mut login = Request::new(AuthenticateRequest { name, password });
        if is_diagnosis {
            login.metadata_mut().insert(DIAGNOSIS_LOGIN, AsciiMetadataValue::from_static("true"));
        }
        let token = match AuthClient::new(self.channel.clone()).authenticate(login).await {
            Ok(response) => response.into_inner().token,
            Err(status) if status.message() == error::AUTH_NOT_ENABLED.message => {
                self.is_auth_off.store(true, Ordering::Relaxed);
                return Ok(session(None));
            }
            Err(status)
                if self.restore_secret.get().is_some()
                    && [error::AUTH_FAILED.message, ONLY_ROOT].contains(&status.message()) =>
            {
                self.is_auth_off.store(true, Ordering::Relaxed);
                return Ok(session(None));
            }
            // It is a cluster port, or the server knows no users yet.
            Err(status) if status.code() == Code::Unimplemented || status.message() == USERS_UNKNOWN => {
                return Ok(session(None));
            }
            Err(status) => return Err(status),
        };
        let token: Token = token.parse().map_err(|_| Status::internal("the server returned an invalid token"))?;
        // That of a diagnosis may be valid for nothing else.
        *kept = (!is_diagnosis).then(|| (Instant::now(), token.clone()));
        Ok(session(Some(token)))
    }
}

/// Whether an HTTP proxy has responded with the status 413. tonic has that only in its texts, for responses with and without a body.
fn is_body_too_large(status: &Status) -> bool {
    let texts = ["while receiving response with status: 413", "mapped from HTTP status code 413"];
    matches!(status.code(), Code::Unknown | Code::Internal) && texts.iter().any(|text| status.message().contains(text))
}

/// Why a call has failed, by its innermost cause. For a broken connection, tonic's own text is only "transport error".
pub fn reason(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use braid_tls::CertificateAuthority;

    use super::*;

    /// Nothing is dialled.
    fn open(url: &str, security: &SecurityArgs, user: Option<&str>) -> CommandClient {
        CommandClient::open(&[url.parse().unwrap()], security, ClientUser::new(user, None, "rights"), |endpoint| {
            endpoint
        })
        .unwrap()
    }

    /// Writes a certificate that is valid for `days` into `folder`, in place of the previous one. Returns the flags for it.
    fn renewed(folder: &Path, authority: &CertificateAuthority, days: i64) -> SecurityArgs {
        let pair = authority.certificate("me", &[], days).expect("a certificate");
        let files = [("ca", &authority.pair().certificate), ("cert", &pair.certificate), ("key", &pair.key)];
        let [cacert, cert, cert_key] = files.map(|(name, text)| {
            let path = folder.join(name);
            std::fs::write(&path, text).expect("room");
            Some(path)
        });
        SecurityArgs { cacert, cert, cert_key, ..SecurityArgs::default() }
    }

    #[tokio::test]
    async fn a_call_that_has_failed_for_its_token_is_made_again_with_a_new_one() {
        let [user, nobody] =
            [Some("root:secret"), None].map(|user| open("http://127.0.0.1:1", &SecurityArgs::default(), user));
        let ends =
            |client: &CommandClient, error: EtcdStatus| client.must_end(&Status::permission_denied(error.message));
        assert!(ends(&user, error::INVALID_AUTH_TOKEN).is_none() && ends(&user, error::USER_EMPTY).is_none());
        assert!(ends(&nobody, error::USER_EMPTY).is_some_and(|error| error.is::<AuthDeniedError>()));
        let unknown = nobody.must_end(&error::USER_NOT_FOUND.into());
        assert!(
            unknown.is_some_and(|error| error.is::<AuthDeniedError>() && error.to_string().contains("certificate"))
        );
        assert!(ends(&user, error::PERMISSION_DENIED).is_some_and(|error| error.is::<AuthDeniedError>()));
        *user.servers[0].token.lock().await = Some((Instant::now(), Token::from_static("old")));
        user.skip_endpoint();
        assert!(user.servers[0].token.lock().await.is_none());
    }

    #[tokio::test]
    async fn no_login_is_attempted_while_authentication_is_off_until_a_call_is_denied() {
        // A login would fail, because nothing listens there.
        let client = open("http://127.0.0.1:1", &SecurityArgs::default(), Some("root:secret"));
        let is_auth_off = &client.servers[0].is_auth_off;
        is_auth_off.store(true, Ordering::Relaxed);
        client.call_with_retry(async |_| Ok(())).await.expect("it needs no login");
        let denied = client.call_with_retry(async |_| Err::<(), _>(Status::permission_denied("no such user")));
        assert!(timeout_at(Instant::now(), denied).await.is_err(), "it goes on with a login");
        assert!(!is_auth_off.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn request_that_is_too_large_for_an_http_proxy_is_not_repeated() {
        let client = open("http://127.0.0.1:1", &SecurityArgs::default(), None);
        let status = Status::unknown("grpc-status header missing, mapped from HTTP status code 413");
        assert!(client.must_end(&status).is_some_and(|error| error.to_string().contains("client_max_body_size")));
    }

    #[tokio::test]
    async fn a_refusal_of_the_version_is_final() {
        let client = open("http://127.0.0.1:1", &SecurityArgs::default(), None);
        let is_version_error = |status| client.must_end(&status).is_some_and(|error| error.is::<VersionError>());
        let mut old = Request::new(());
        old.metadata_mut().insert("user-agent", AsciiMetadataValue::from_static("braid/0.1.0"));
        let refusal = command_version::early_response("/braid.Admin/Health", old.metadata().as_ref());
        assert!(is_version_error(refusal.expect("the command is too old")));
        assert!(!is_version_error(Status::failed_precondition("braid: this cluster is in use")));
    }

    #[tokio::test]
    async fn a_learner_of_etcd_is_passed_over() {
        let client = open("http://127.0.0.1:1", &SecurityArgs::default(), None);
        assert!(client.may_help(&Status::failed_precondition("etcdserver: rpc not supported for learner")));
        assert!(!client.may_help(&Status::failed_precondition("etcdserver: authentication is not enabled")));
    }

    #[tokio::test]
    async fn a_region_that_is_unresponsive_is_asked_again() {
        let client = open("http://127.0.0.1:1", &SecurityArgs::default(), None);
        assert!(client.must_end(&Status::failed_precondition(format!("{REGION_UNRESPONSIVE} r7"))).is_none());
    }

    #[tokio::test]
    async fn renewed_certificates_are_used_once_an_endpoint_has_failed() {
        let (dir, authority) =
            (tempfile::tempdir().expect("a folder"), CertificateAuthority::new("it").expect("an authority"));
        let client = open("https://127.0.0.1:1", &renewed(dir.path(), &authority, 10), None);
        let before = client.dial.first_expiry();
        renewed(dir.path(), &authority, 20);
        client.skip_endpoint();
        assert!(before.is_some() && client.dial.first_expiry() > before, "{before:?}");
    }
}
