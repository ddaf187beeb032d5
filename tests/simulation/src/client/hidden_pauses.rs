//! Clients that pause a server at the most dangerous moment, hide the pause from its clocks, and judge its first answers afterwards.
//!
//! The server is paused until the others have replaced it and acknowledged a change. Requests are already waiting when it resumes, whereas
//! the messages of the other servers arrive only when TCP retransmits them. Any request may fail, but none may get an outdated answer.

use std::time::Duration;

use braid_judges::Random;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::{iter, pending};
use tokio::time::{sleep, timeout};
use tonic::{Request, Status, Streaming};

use super::channel::SimChannel;
use super::fault_scenarios::{KEY, ScenarioResult, soon};
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::faults::RequestedFault;
use crate::net::ComputerId;

/// How often a scenario pauses its server.
pub(super) const ROUNDS: u64 = 3;
/// Within this time after a pause, the resumed server has heard from the others.
pub(super) const REJOINED: Duration = Duration::from_secs(3);
/// A key in each region but the last. The first region also has the records of leases.
const OTHER_KEYS: [&str; 5] = ["a/key", "b/key", "c/key", "d/key", "x/key"];

impl SimClients {
    /// Pauses the leader of all regions, while another server leads placement. It must not serve a get, a keep-alive or a watch from the
    /// state that it had before.
    pub(super) async fn pause_region_leader(&self, seed: u64, [other, paused, _]: [ComputerId; 3]) -> ScenarioResult {
        let mut random = Random::new(seed, 31_000);
        for round in 0..ROUNDS {
            for key in [OTHER_KEYS[0], KEY] {
                self.lead_region(key, paused).await?;
            }
            let channel = self.connect_at(paused);
            let lease = soon("a grant", async || self.grant(channel.clone(), 0, 600).await).await?;
            soon("a keep-alive", async || keep_alive(channel.clone(), Request::new(lease)).await).await?;
            self.put_at(paused, "before").await?;
            let mut watch = soon("a watch", async || watch(channel.clone(), Request::new(KEY)).await).await?;
            self.pause(paused, &mut random).await;
            let written = soon("a put", async || put(self.connect_at(other), KEY).await).await?;
            soon("a revocation", async || revoke(self.connect_at(other), lease).await).await?;

            let (read, renewed, ()) = futures::join!(
                timeout(RESPONSE_TIMEOUT, get(channel.clone())),
                timeout(RESPONSE_TIMEOUT, keep_alive(channel.clone(), Request::new(lease))),
                self.resume(paused)
            );
            if let Ok(Ok(read)) = read
                && read < written
            {
                self.violated("stale read", format!("round {round}: n{paused} returns @{read} after @{written}"));
            }
            if let Ok(Ok(ttl @ 1..)) = renewed {
                self.violated("revoked lease", format!("round {round}: n{paused} renews it for {ttl} s"));
            }
            sleep(REJOINED).await;
            let last = soon("a put", async || put(self.connect_at(other), KEY).await).await?;
            match timeout(4 * RESPONSE_TIMEOUT, events_until(&mut watch, last)).await {
                Ok(Some(events)) if !events.contains(&written) => {
                    self.violated(
                        "lost event",
                        format!("round {round}: n{paused} sends {events:?} without @{written}"),
                    );
                }
                Ok(Some(_)) => tracing::info!("a watch has got the write that its server was paused for"),
                Ok(None) => tracing::info!("a watch has ended after a pause"),
                Err(_) => return Err(format!("a watch at n{paused} does not get @{last}")),
            }
        }
        Ok(())
    }

    /// Pauses placement's leader until its successor has numbered a write. Later writes must get higher revisions, although their regions
    /// are led by the paused server, or by one that may still follow its sequencer.
    pub(super) async fn pause_sequencer(&self, seed: u64, [paused, other, third]: [ComputerId; 3]) -> ScenarioResult {
        let mut random = Random::new(seed, 31_000);
        for round in 0..ROUNDS {
            self.lead_placement(paused).await?;
            self.lead_region(KEY, other).await?;
            let mut channels = Vec::new();
            for (key, leader) in OTHER_KEYS.into_iter().zip([paused, paused, paused, paused, third]) {
                self.lead_region(key, leader).await?;
                let channel = self.connect_at(leader);
                soon("a put", async || put(channel.clone(), key).await).await?;
                channels.push((channel, key));
            }
            self.pause(paused, &mut random).await;
            let first = soon("a put", async || put(self.connect_at(other), KEY).await).await?;

            let puts = channels.into_iter().map(|(channel, key)| timeout(RESPONSE_TIMEOUT, put(channel, key)));
            let (later, ()) = futures::join!(join_all(puts), self.resume(paused));
            if let Some(lower) = later.into_iter().flatten().flatten().find(|later| *later <= first) {
                let text = format!("round {round}: a put gets @{lower} after another was acknowledged at @{first}");
                self.violated("inverted revisions", text);
            }
            sleep(REJOINED).await;
        }
        Ok(())
    }

    /// Returns when `server` is paused, at a random point of its work.
    pub(super) async fn pause(&self, server: ComputerId, random: &mut Random) {
        sleep(Duration::from_millis(random.below(1_000))).await;
        self.request_fault(RequestedFault::Pause(server)).await;
        while !self.cluster_state.is_paused(server) {
            sleep(PAUSE).await;
        }
    }

    /// Resumes `server`, when the requests that are sent at the same time have reached its machine.
    pub(super) async fn resume(&self, server: ComputerId) {
        sleep(PAUSE / 10).await;
        self.request_fault(RequestedFault::Resume(server)).await;
    }
}

/// Returns the revision of the put.
pub(super) async fn put(channel: SimChannel, key: &'static str) -> Result<i64, Status> {
    let put = PutRequest { key: key.into(), value: "value".into(), ..PutRequest::default() };
    Ok(KvClient::new(channel).put(put).await?.into_inner().header.unwrap_or_default().revision)
}

/// Returns the revision at which [`KEY`] was last written.
pub(super) async fn get(channel: SimChannel) -> Result<i64, Status> {
    let read = KvClient::new(channel).range(RangeRequest { key: KEY.into(), ..RangeRequest::default() }).await?;
    Ok(read.get_ref().kvs.first().map_or(0, |kv| kv.mod_revision))
}

async fn revoke(channel: SimChannel, id: i64) -> Result<(), Status> {
    match LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await {
        // An earlier attempt has revoked it.
        Err(status) if status.message() == error::LEASE_NOT_FOUND.message => Ok(()),
        revoked => revoked.map(drop),
    }
}

/// Renews the lease with this id. Returns its TTL, which is 0 if it has ended.
pub(super) async fn keep_alive(channel: SimChannel, id: Request<i64>) -> Result<i64, Status> {
    let requests = id.map(|id| iter([LeaseKeepAliveRequest { id }]));
    let response = LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner().message().await?;
    response.map(|response| response.ttl).ok_or_else(|| Status::unavailable("the stream has ended"))
}

/// Returns when a watch of this key is created.
pub(super) async fn watch(channel: SimChannel, key: Request<&'static str>) -> Result<Streaming<WatchResponse>, Status> {
    let requests = key.map(|key| {
        let create = WatchCreateRequest { key: Bytes::from(key), ..WatchCreateRequest::default() };
        iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]).chain(pending())
    });
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    match responses.message().await? {
        Some(response) if response.canceled => Err(Status::cancelled(response.cancel_reason)),
        Some(_) => Ok(responses),
        None => Err(Status::unavailable("the stream has ended")),
    }
}

/// The revisions of a watch's events up to `last`; `None`: the watch has ended before.
pub(super) async fn events_until(watch: &mut Streaming<WatchResponse>, last: i64) -> Option<Vec<i64>> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|newest| *newest < last) {
        let response = watch.message().await.ok().flatten().filter(|response| !response.canceled)?;
        revisions.extend(response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision));
    }
    Some(revisions)
}
