//! The two clusters.

use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail, ensure};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{RangeRequest, ResponseHeader};
use braid_proto::url::EndpointArg;
use tokio::sync::{Mutex, RwLock};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use super::change_log::ChangeLog;
use super::events::SideWatch;
use super::fence::{self, UNUSED_KEY};
use super::state_dir::{MigrationStage, MoveState};
use super::users::ROOT;
use crate::args::backup::ConnectionArgs;
use crate::args::migrate::SidesArgs;
use crate::backup::history_hold;
use crate::lag_metrics::LagMetrics;

/// The names of the two sides in messages.
pub const OLD: &str = "the old side (--from)";
/// See [`OLD`].
pub const NEW: &str = "the new side (--to)";

/// Both clusters.
pub struct Sides {
    /// The etcd that clients have used.
    pub old: CommandClient,
    /// The braid that they will use.
    pub new: CommandClient,
    /// How far the following side lags behind.
    pub behind: LagMetrics,
    /// Changes of the old side that the new one cannot receive yet.
    pub change_log: Mutex<Option<ChangeLog>>,
    /// The watch on the old side, which stays open while replication pauses.
    pub paused_watch: Mutex<Option<SideWatch>>,
    /// Locked for writing while leases of the old side are renewed, and for reading while one is revoked. Otherwise a revoked lease would
    /// look like an expired one.
    pub leases: RwLock<()>,
    args: SidesArgs,
    /// How [`Self::old`] connects and logs in.
    old_args: ConnectionArgs,
    /// See [`Self::authorize`].
    secret: OnceLock<AsciiMetadataValue>,
}

/// A cluster at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterRevision {
    /// Its id.
    pub cluster: u64,
    /// Its newest revision.
    pub revision: i64,
}

impl Sides {
    /// Dials nothing yet. `state` has the password for the old side, if that is locked.
    pub fn open(args: &SidesArgs, state: Option<&MoveState>) -> Result<Self> {
        let (mut old, mut new) = (args.old_side(), args.new_side());
        ensure!(!old.endpoints.is_empty(), "--from is missing: specify the client URLs of the source etcd cluster");
        ensure!(!new.endpoints.is_empty(), "--to is missing: specify the client URLs of the new cluster");
        if let Some(state) = state.filter(|state| state.is_locked) {
            (old.user, old.password) = (Some(ROOT.to_owned()), Some(state.password.clone()));
        }
        // Once the take-over is complete, the operator may change that password.
        if let Some(state) = state.filter(|state| state.has_substitute_root && state.stage != MigrationStage::Moved) {
            (new.user, new.password) = (Some(ROOT.to_owned()), Some(state.password.clone()));
        }
        let sides = Self {
            old: old.etcd_client().context("--from")?,
            new: new.client().context("--to")?,
            behind: LagMetrics::begin(),
            change_log: Mutex::default(),
            paused_watch: Mutex::default(),
            leases: RwLock::default(),
            args: args.clone(),
            old_args: old,
            secret: OnceLock::new(),
        };
        // Once the new side has opened, it has all users.
        let may_be_closed = |state: &&MoveState| state.opened == 0;
        if let Some(secret) = state.filter(may_be_closed).and_then(|state| state.secret.parse().ok()) {
            sides.authorize(&secret);
        }
        Ok(sides)
    }

    /// Sends the migration's `secret` with all calls to the new side, which takes it for a login until it opens.
    pub fn authorize(&self, secret: &AsciiMetadataValue) {
        self.new.use_restore_secret(self.secret.get_or_init(|| secret.clone()));
    }

    /// Another connection to the old side, for work in parallel.
    pub fn reconnect_old(&self) -> Result<CommandClient> {
        self.old_args.etcd_client().context("--from")
    }

    /// A separate connection to each address of the new side: those in --to, and `more`. Without `logs_in` they have no user.
    pub fn new_each(&self, more: &[&str], logs_in: bool) -> Result<Vec<CommandClient>> {
        let ways = connect_each(self.args.new_side(), more, logs_in).context("--to")?;
        if let Some(secret) = self.secret.get() {
            ways.iter().for_each(|way| way.use_restore_secret(secret));
        }
        Ok(ways)
    }

    /// A separate connection to each address of the old side: those in --from, and `more`. Without `logs_in` they have no user.
    pub fn old_each(&self, more: &[&str], logs_in: bool) -> Result<Vec<CommandClient>> {
        let mut ways = connect_each(self.old_args.clone(), more, logs_in).context("--from")?;
        // A member may also advertise an address without TLS, which must not receive the password.
        ways.retain(|way| !logs_in || way.url().has_tls() || !self.old.url().has_tls());
        Ok(ways)
    }

    /// New connections that use the current notes.
    pub fn reconnect(&self, state: &MoveState) -> Result<Self> {
        Ok(Self { behind: self.behind.clone(), ..Self::open(&self.args, Some(state))? })
    }

    /// The current state of the old side, and the id of the new one, which may be closed.
    pub async fn now(&self) -> Result<(ClusterRevision, u64)> {
        Ok((now(&self.old).await.context(OLD)?, fence::cluster(&self.new).await.context(NEW)?))
    }

    /// Fails unless these are the clusters of the move in the notes. Returns the old side's revision.
    pub async fn must_be(&self, state: &MoveState) -> Result<i64> {
        let (old, new) = self.now().await?;
        ensure!(
            (old.cluster, new) == (state.from, state.to),
            "the directory belongs to a migration from cluster {:x} to {:x}, but these are {:x} and {:x}: use the \
             same --from and --to, or another directory for another migration",
            state.from,
            state.to,
            old.cluster,
            new
        );
        Ok(old.revision)
    }

    /// Fails unless the old side is that of the move in the notes. For when the new side is gone.
    pub async fn must_be_old(&self, state: &MoveState) -> Result<()> {
        must_be_cluster(now(&self.old).await.context(OLD)?.cluster, OLD, state.from)
    }

    /// The same for the new side, for when the old one may be gone.
    pub async fn must_be_new(&self, state: &MoveState) -> Result<()> {
        must_be_cluster(fence::cluster(&self.new).await.context(NEW)?, NEW, state.to)
    }

    /// Fails if the old side is a braid, because its alarms do not block all writes at a single moment.
    pub async fn must_come_from_etcd(&self) -> Result<()> {
        if is_braid(&self.old).await.context(OLD)? {
            bail!("{OLD} is a braid cluster: move its data with braid backup and braid restore");
        }
        Ok(())
    }

    pub fn has_old_certificate(&self) -> bool {
        self.args.from_cert.is_some()
    }

    /// Whether the old side may take a client for the user root because of its certificate.
    pub fn may_have_root_certificate(&self) -> bool {
        self.has_old_certificate() && !self.args.no_root_certificate
    }
}

/// Whether the cluster has a call that every release of braid has, and that changes nothing.
async fn is_braid(client: &CommandClient) -> Result<bool> {
    // This waits for the stream's first result. An etcd with TLS opens every stream, and rejects an unknown call only in its trailers.
    let is_braid = client.call_with_retry(async |session| match history_hold::cluster_at(&session).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(false),
        Err(status) if status.code() == Code::FailedPrecondition => Ok(true),
        response => response.map(|_| true),
    });
    is_braid.await
}

fn connect_each(mut side: ConnectionArgs, more: &[&str], logs_in: bool) -> Result<Vec<CommandClient>> {
    if !logs_in {
        (side.user, side.password) = (None, None);
    }
    let open = |target| ConnectionArgs { endpoints: vec![target], ..side.clone() }.etcd_client();
    let mut ways: Vec<CommandClient> = side.endpoints.iter().cloned().map(open).collect::<Result<_>>()?;
    let others = more.iter().filter_map(|url| url.parse::<EndpointArg>().ok());
    let others = others.filter(|target| !side.endpoints.contains(target));
    // An address that is not usable from here is like one that does not answer.
    ways.extend(others.filter_map(|target| open(target).ok()));
    Ok(ways)
}

fn must_be_cluster(found: u64, side: &str, cluster: u64) -> Result<()> {
    ensure!(
        found == cluster,
        "the directory belongs to a migration with cluster {cluster:x}, but {side} is cluster {found:x}"
    );
    Ok(())
}

/// The state of a cluster, including everything acknowledged so far.
pub async fn now(client: &CommandClient) -> Result<ClusterRevision> {
    client.call_with_retry(async |session| now_by(&session).await).await
}

/// The same, from one endpoint.
pub async fn now_by(session: &EndpointSession) -> Result<ClusterRevision, Status> {
    let ResponseHeader { cluster_id, revision, .. } = header_by(session).await?;
    Ok(ClusterRevision { cluster: cluster_id, revision })
}

/// The header of a linearizable read at one endpoint.
pub async fn header_by(session: &EndpointSession) -> Result<ResponseHeader, Status> {
    let request = RangeRequest { key: UNUSED_KEY.into(), count_only: true, ..RangeRequest::default() };
    let response = KvClient::new(session.channel.clone()).range(session.request(request)).await?.into_inner();
    Ok(response.header.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use braid_command::client::ClientUser;
    use braid_command::security::SecurityArgs;
    use tonic::body::Body;
    use tonic::codec::{EncodeBody, EncodeBuf, Encoder};
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    /// Encodes a message without fields.
    struct EmptyMessage;

    impl Encoder for EmptyMessage {
        type Item = ();
        type Error = Status;

        fn encode(&mut self, (): (), _: &mut EncodeBuf<'_>) -> Result<(), Status> {
            Ok(())
        }
    }

    /// Asks a server that responds to every call with headers, and only then with `first`: a message, or a status in the trailers.
    async fn is_braid_with(first: Result<(), Status>) -> Result<bool> {
        let respond = move || {
            let results = tokio_stream::once(first.clone());
            let body = EncodeBody::new_server(EmptyMessage, results, None, Default::default(), None);
            std::future::ready(http::Response::new(Body::new(body)))
        };
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let url = format!("http://{}", incoming.local_addr().expect("it is bound"));
        let routes = Routes::from(Router::new().fallback(respond));
        tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
        let endpoints = [url.parse::<EndpointArg>().expect("a URL")];
        let client = CommandClient::open(&endpoints, &SecurityArgs::default(), ClientUser::default(), |to| to)?;
        is_braid(&client).await
    }

    #[tokio::test]
    async fn an_opened_stream_does_not_show_that_the_server_is_braid() {
        assert!(!is_braid_with(Err(Status::unimplemented("unknown service"))).await.expect("it has responded"));
        assert!(is_braid_with(Ok(())).await.expect("it has responded"));
        assert!(is_braid_with(Err(Status::failed_precondition("closed"))).await.expect("it has responded"));
        assert!(is_braid_with(Err(Status::permission_denied(""))).await.is_err());
    }
}
