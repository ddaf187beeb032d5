//! Members of a new cluster meet in a running etcd or braid, by the rules of `discovery::registry`:
//!
//! 1. Everything below the cluster's key is read, at one revision.
//! 2. The member does what follows: it registers, or waits until something has changed since. Then it reads again.
//!
//! Endpoints that do not answer are asked again, one after the other, for as long as it takes.

use std::time::Duration;

use anyhow::{Result, bail};
use braid_command::client::{AuthDeniedError, CommandClient, EndpointSession, reason};
use braid_member::discovery::registry::{DiscoveryEntry, DiscoveryRegistry, DiscoveryStep};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use braid_proto::key::prefix_end;
use braid_world::backoff::Backoff;
use futures::{StreamExt as _, stream};
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::args::discovery::DiscoveryArgs;
use crate::args::types::Url;

/// Minimum interval between two pings. etcd closes connections that are pinged more often than every five seconds, and Go clients raise the
/// interval to this.
const PING_MIN: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::from_millis(500, 30_000);

/// Registers `me` in the cluster of `token`, and waits until all members are there.
pub async fn register_and_wait(args: &DiscoveryArgs, token: &str, me: &(String, Url)) -> Result<Vec<(String, Url)>> {
    let registry = DiscoveryRegistry::new(token);
    let dir = registry.prefix();
    let client = open(args, &dir)?;
    let limit = args.discovery_request_timeout.unless_zero();
    let mut has_registered = false;
    loop {
        let (entries, revision) = call_with_retry(&client, limit, async |session| read(session, &dir).await).await?;
        match registry.next_step(me, has_registered, &entries)? {
            DiscoveryStep::Begin(members) => return Ok(members),
            DiscoveryStep::Register { key, value } => {
                call_with_retry(&client, limit, async |session| put(session, &key, &value).await).await?;
                info!(key, value, "registered as a member of a new cluster");
                has_registered = true;
            }
            DiscoveryStep::Wait(why) => {
                info!("{why}");
                call_with_retry(&client, None, async |session| changed(session, &dir, revision).await).await?;
            }
        }
    }
}

/// The number of members that the cluster of `token` is meant to have.
pub async fn size(args: &DiscoveryArgs, token: &str) -> Result<usize> {
    let registry = DiscoveryRegistry::new(token);
    let (dir, limit) = (registry.prefix(), args.discovery_request_timeout.unless_zero());
    let (entries, _) = call_with_retry(&open(args, &dir)?, limit, async |session| read(session, &dir).await).await?;
    Ok(registry.size(&entries)?)
}

fn open(args: &DiscoveryArgs, dir: &str) -> Result<CommandClient> {
    let configure = |mut endpoint: Endpoint| {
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
    let rights = format!("a role with this permission: etcdctl role grant-permission ROLE readwrite --prefix {dir}");
    CommandClient::open(&args.discovery_endpoints, &args.security(), args.user(&rights), configure)
}

/// Makes a call until an endpoint has answered it, or says what every endpoint would say at any time. Each may take as long as `limit`.
async fn call_with_retry<T>(
    client: &CommandClient,
    limit: Option<Duration>,
    mut call: impl AsyncFnMut(EndpointSession) -> Result<T, Status>,
) -> Result<T> {
    let mut backoff = RETRY;
    loop {
        let asked = async { call(client.session().await?).await };
        let response = match limit {
            Some(limit) => tokio::time::timeout(limit, asked)
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {limit:?}")))),
            None => asked.await,
        };
        let (url, status) = match response {
            Ok(response) => return Ok(response),
            Err(status) => (client.url(), status),
        };
        if status.code() == Code::Unimplemented {
            bail!("--discovery-endpoints: {url} is not an etcd or braid client URL");
        }
        if let Some(denied) = client.must_end(&status).filter(|error| error.is::<AuthDeniedError>()) {
            return Err(denied);
        }
        warn!(%url, why = reason(&status), again_in = ?backoff.pause(), "--discovery-endpoints: request failed");
        client.skip_endpoint();
        tokio::time::sleep(backoff.advance()).await;
    }
}

/// Everything below `dir`, and the revision of that.
async fn read(session: EndpointSession, dir: &str) -> Result<(Vec<DiscoveryEntry>, i64), Status> {
    let key = dir.as_bytes().to_vec();
    let request = RangeRequest { range_end: prefix_end(&key), key: key.into(), ..RangeRequest::default() };
    let response = KvClient::new(session.channel.clone()).range(session.request(request)).await?.into_inner();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let entries = response.kvs.iter().map(|kv| DiscoveryEntry {
        key: text(&kv.key),
        value: text(&kv.value),
        created: kv.create_revision,
    });
    Ok((entries.collect(), response.header.map_or(0, |header| header.revision)))
}

async fn put(session: EndpointSession, key: &str, value: &str) -> Result<(), Status> {
    let (key, value) = (key.as_bytes().to_vec().into(), value.as_bytes().to_vec().into());
    let request = PutRequest { key, value, ..PutRequest::default() };
    KvClient::new(session.channel.clone()).put(session.request(request)).await.map(drop)
}

/// Returns once something below `dir` has changed after `revision`, or may have.
async fn changed(session: EndpointSession, dir: &str, revision: i64) -> Result<(), Status> {
    let key = dir.as_bytes().to_vec();
    let create = WatchCreateRequest {
        range_end: prefix_end(&key),
        key: key.into(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // A watch ends with the stream of its requests.
    let requests = stream::once(std::future::ready(create)).chain(stream::pending());
    let mut request = session.request(requests);
    // A server that has lost the others of its cluster ends the watch, instead of never saying anything.
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let mut responses = WatchClient::new(session.channel.clone()).watch(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let is_compacted = response.compact_revision > 0;
        if !response.events.is_empty() || is_compacted {
            return Ok(());
        }
        if response.canceled {
            return Err(Status::unavailable(response.cancel_reason));
        }
    }
    Err(Status::unavailable("the watch has ended"))
}
