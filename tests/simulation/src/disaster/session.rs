//! Calls to a site, as root if it has authentication. They are repeated at its next server until they succeed.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::AuthenticateRequest;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};

use super::Outcome;
use crate::client::{SimChannel, connect_to};
use crate::net::ComputerId;
use crate::server::name;

/// The name and the password of the administrator.
pub const ROOT: &str = "root";
/// Time limit for one attempt, and for all of them.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(150);

pub struct SiteClient {
    site: &'static str,
    servers: Vec<ComputerId>,
    /// Counts the failed attempts, which selects the server.
    turn: Cell<usize>,
    /// The session of the last attempt, if that has succeeded.
    session: RefCell<Option<Session>>,
}

/// A connection, and the token for its requests.
#[derive(Clone)]
pub struct Session {
    pub channel: SimChannel,
    pub token: Option<String>,
}

impl SiteClient {
    pub fn new(site: &'static str, servers: Vec<ComputerId>) -> Self {
        Self { site, servers, turn: Cell::new(0), session: RefCell::default() }
    }

    /// Those that serve clients.
    pub fn servers(&self) -> impl Iterator<Item = ComputerId> {
        self.servers.iter().copied()
    }

    /// Repeats `call`, which does `what`, until it succeeds.
    pub async fn call<T>(&self, what: &str, call: impl AsyncFn(Session) -> Result<T, Status>) -> Outcome<T> {
        let begun = Instant::now();
        loop {
            let attempt = Box::pin(async { call(self.session().await?).await });
            let status = match timeout(ATTEMPT_TIMEOUT, attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no response"),
            };
            if begun.elapsed() > CALL_TIMEOUT {
                return Err(format!("cannot {what} in the {}: {}", self.site, status.message()));
            }
            tracing::debug!(%status, "cannot {what} in the {} yet", self.site);
            self.session.take();
            self.turn.set(self.turn.get() + 1);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn session(&self) -> Result<Session, Status> {
        if let Some(session) = self.session.borrow().clone() {
            return Ok(session);
        }
        let mut session = Session::anonymous(self.servers[self.turn.get() % self.servers.len()]);
        session.token = unless(session.log_in(ROOT, ROOT).await, &error::AUTH_NOT_ENABLED)?;
        self.session.replace(Some(session.clone()));
        Ok(session)
    }
}

impl Session {
    pub fn anonymous(server: ComputerId) -> Self {
        Self { channel: connect_to(&name(server)), token: None }
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token is text"));
        }
        request
    }

    /// Returns the user's token.
    pub async fn log_in(&self, name: &str, password: &str) -> Result<String, Status> {
        let request = AuthenticateRequest { name: name.into(), password: password.into() };
        Ok(self.auth().authenticate(request).await?.into_inner().token)
    }

    pub fn kv(&self) -> KvClient<SimChannel> {
        KvClient::new(self.channel.clone())
    }

    pub fn leases(&self) -> LeaseClient<SimChannel> {
        LeaseClient::new(self.channel.clone())
    }

    pub fn auth(&self) -> AuthClient<SimChannel> {
        AuthClient::new(self.channel.clone())
    }

    pub fn admin(&self) -> AdminClient<SimChannel> {
        AdminClient::new(self.channel.clone())
    }
}

/// Turns the `expected` error into `None`.
pub fn unless<T>(response: Result<T, Status>, expected: &EtcdStatus) -> Result<Option<T>, Status> {
    match response {
        Err(status) if status.message() == expected.message => Ok(None),
        response => response.map(Some),
    }
}
