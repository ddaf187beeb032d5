//! Members of a new cluster meet in a running etcd or braid, by the rules of `discovery::registry`:
//!
//! 1. Everything below the cluster's key is read, at one revision.
//! 2. The member does what follows: it registers, or waits until something has changed since. Then it reads again.
//!
//! Endpoints that do not answer are asked again, one after the other, for as long as it takes.

use std::time::Duration;

use anyhow::{Result, anyhow};
use braid_admin::login::{self, Token};
use braid_backup::{reason, ways};
use braid_member::discovery::registry::{Entry, Next, Registry};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use braid_proto::key::prefix_end;
use futures::{StreamExt as _, stream};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::args::discovery::DiscoveryArgs;
use crate::args::types::Url;

/// Minimum interval between two pings. etcd closes connections that are pinged more often than every five seconds, and Go clients raise the
/// interval to this.
const PING_MIN: Duration = Duration::from_secs(10);
/// Pause after a call that has failed, at first and at most.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Registers `me` in the cluster of `token`, and waits until all members are there.
pub async fn meet(args: &DiscoveryArgs, token: &str, me: &(String, Url)) -> Result<Vec<(String, Url)>> {
    let registry = Registry::new(token);
    let folder = registry.folder();
    let mut client = Client::open(args, &folder)?;
    let limit = args.discovery_request_timeout.unless_zero();
    let mut has_registered = false;
    loop {
        let (entries, revision) = client.ask(limit, async |session| session.read(&folder).await).await?;
        match registry.judge(me, has_registered, &entries)? {
            Next::Begin(members) => return Ok(members),
            Next::Register { key, value } => {
                client.ask(limit, async |session| session.put(&key, &value).await).await?;
                info!(key, value, "registered as a member of a new cluster");
                has_registered = true;
            }
            Next::Wait(why) => {
                info!("{why}");
                client.ask(None, async |session| session.changed(&folder, revision).await).await?;
            }
        }
    }
}

/// Who is asked.
struct Client<'a> {
    args: &'a DiscoveryArgs,
    folder: &'a str,
    ways: Vec<(Url, Channel)>,
    /// The one that answered last.
    at: usize,
}

/// One endpoint, for one call.
struct Session {
    channel: Channel,
    token: Option<Token>,
}

impl<'a> Client<'a> {
    fn open(args: &'a DiscoveryArgs, folder: &'a str) -> Result<Self> {
        let set = |mut endpoint: Endpoint| {
            if let Some(limit) = args.discovery_dial_timeout.unless_zero() {
                endpoint = endpoint.connect_timeout(limit);
            }
            if let Some(limit) = args.discovery_keepalive_timeout.unless_zero() {
                endpoint = endpoint.keep_alive_timeout(limit);
            }
            match args.discovery_keepalive_time.unless_zero() {
                Some(interval) => endpoint.http2_keep_alive_interval(interval.max(PING_MIN)),
                None => endpoint,
            }
        };
        Ok(Self { args, folder, ways: ways(&args.discovery_endpoints, &args.security(), set)?, at: 0 })
    }

    /// Makes a call until an endpoint has answered it. Each may take as long as `limit`.
    async fn ask<T>(
        &mut self,
        limit: Option<Duration>,
        mut call: impl AsyncFnMut(Session) -> Result<T, Status>,
    ) -> Result<T> {
        let mut pause = PAUSE;
        loop {
            let (url, channel) = &self.ways[self.at % self.ways.len()];
            let asked = async { call(Session::of(channel, self.args.login()).await?).await };
            let answer = match limit {
                Some(limit) => tokio::time::timeout(limit, asked)
                    .await
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no answer within {limit:?}")))),
                None => asked.await,
            };
            let status = match answer {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            if let Some(refusal) = self.refusal(url, &status) {
                return Err(refusal);
            }
            warn!(%url, why = reason(&status), again_in = ?pause, "--discovery-endpoints: a call has failed");
            self.at += 1;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// What to do where every endpoint would say the same at any time.
    fn refusal(&self, url: &Url, status: &Status) -> Option<anyhow::Error> {
        match status.code() {
            _ if status.message() == error::USER_EMPTY.message => {
                Some(anyhow!("{url} serves only users; give --discovery-user and --discovery-password"))
            }
            _ if status.message() == error::AUTH_FAILED.message => {
                Some(anyhow!("--discovery-user: {url} does not know this name and password"))
            }
            Code::PermissionDenied => Some(anyhow!(
                "--discovery-user: the user may not read and write the keys below {folder}; grant it to a role of the user: \
                 etcdctl role grant-permission ROLE readwrite --prefix {folder}",
                folder = self.folder
            )),
            Code::Unimplemented => {
                Some(anyhow!("--discovery-endpoints: {url} is no client address of an etcd or a braid"))
            }
            _ => None,
        }
    }
}

impl Session {
    async fn of(channel: &Channel, login: Option<(&str, &str)>) -> Result<Self, Status> {
        let token = match login {
            Some((name, password)) => login::token(channel, name, password).await?,
            None => None,
        };
        Ok(Self { channel: channel.clone(), token })
    }

    /// Everything below `folder`, and the revision of that.
    async fn read(self, folder: &str) -> Result<(Vec<Entry>, i64), Status> {
        let key = folder.as_bytes().to_vec();
        let request = RangeRequest { range_end: prefix_end(&key), key: key.into(), ..RangeRequest::default() };
        let answer = KvClient::new(self.channel).range(login::signed(request, self.token.as_ref())).await?.into_inner();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let entries = answer.kvs.iter().map(|kv| Entry {
            key: text(&kv.key),
            value: text(&kv.value),
            created: kv.create_revision,
        });
        Ok((entries.collect(), answer.header.map_or(0, |header| header.revision)))
    }

    async fn put(self, key: &str, value: &str) -> Result<(), Status> {
        let (key, value) = (key.as_bytes().to_vec().into(), value.as_bytes().to_vec().into());
        let request = PutRequest { key, value, ..PutRequest::default() };
        KvClient::new(self.channel).put(login::signed(request, self.token.as_ref())).await.map(drop)
    }

    /// Returns once something below `folder` has changed after `revision`, or may have.
    async fn changed(self, folder: &str, revision: i64) -> Result<(), Status> {
        let key = folder.as_bytes().to_vec();
        let create = WatchCreateRequest {
            range_end: prefix_end(&key),
            key: key.into(),
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // A watch ends with the stream of its requests.
        let requests = stream::once(std::future::ready(create)).chain(stream::pending());
        let mut request = login::signed(requests, self.token.as_ref());
        // A server that has lost the others of its cluster ends the watch, instead of never saying anything.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut answers = WatchClient::new(self.channel).watch(request).await?.into_inner();
        while let Some(answer) = answers.message().await? {
            let is_compacted = answer.compact_revision > 0;
            if !answer.events.is_empty() || is_compacted {
                return Ok(());
            }
            if answer.canceled {
                return Err(Status::unavailable(answer.cancel_reason));
            }
        }
        Err(Status::unavailable("the watch has ended"))
    }
}
