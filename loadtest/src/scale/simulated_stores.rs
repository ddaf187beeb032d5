//! Stores that exist only for placement. Each has its own connections, registers, and sends a heartbeat every second: with all regions that
//! it leads if placement asks for them, and otherwise with one whose size has changed. Their addresses refuse connections.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_common::version_tracker::{OWN_RELEASE, RELEASE_HEADER};
use braid_control::pb::StoreState;
use braid_proto::key::user_key;
use braid_proto::pb::placement_client::PlacementClient;
use braid_proto::pb::{
    Peer, PlacementHeader, Region, RegionEpoch, RegionReport, RegisterStoreRequest, StoreHeartbeatRequest, StoreStats,
};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;

use crate::client::{AuthChannel, EndpointAddress};
use crate::progress;

/// Simulated regions replace the real one that begins with this key, and has no end.
pub const FIRST_KEY: &str = "simulated/";
/// Ids of regions and peers begin above those that placement has given out. It has to skip them all before it schedules.
const FIRST_ID: u64 = 1 << 22;
/// Neither split nor merged.
const REGION_BYTES: u64 = 200 << 20;
/// Between two heartbeats, and how long each may take: as in a real store.
const INTERVAL: Duration = Duration::from_secs(1);
const ATTEMPT: Duration = Duration::from_secs(3);
/// Before another member is asked.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), INTERVAL);

/// Stores that send heartbeats until this is dropped.
#[derive(Debug)]
pub struct SimulatedStores {
    ids: Vec<u64>,
    regions: u64,
    largest_answer: Arc<AtomicUsize>,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl SimulatedStores {
    /// Registers at least three stores, which share the regions evenly.
    pub async fn join(
        members: &[EndpointAddress],
        stores: usize,
        regions: u64,
        within: Duration,
    ) -> anyhow::Result<Self> {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })
            .context("cannot allow more open files")?;
        let (deadline, bar) = (Instant::now() + within, progress::counting("registering stores", stores as u64));
        let mut joined: Vec<SimulatedStore> = Vec::new();
        for number in 0..stores {
            let mut store = SimulatedStore::new(members, joined.last().map_or(0, |last| last.leader))?;
            timeout_at(deadline, store.register(number))
                .await
                .with_context(|| format!("only {number} stores have joined within {within:?}"))??;
            joined.push(store);
            bar.inc(1);
        }
        bar.finish_and_clear();
        let ids: Vec<u64> = joined.iter().map(|store| store.beat.store_id).collect();
        let (largest_answer, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
        for (number, store) in joined.into_iter().enumerate() {
            let led = (number as u64..regions).step_by(stores).map(|region| report(region, regions, &ids)).collect();
            let first = Instant::now() + INTERVAL.mul_f64(number as f64 / stores as f64);
            tasks.spawn(store.run(led, first, Arc::clone(&largest_answer)));
        }
        Ok(Self { ids, regions, largest_answer, tasks })
    }

    /// Returns an error if placement has turned a store away.
    pub fn check(&mut self) -> anyhow::Result<()> {
        self.tasks.try_join_next().unwrap_or(Ok(Ok(())))?
    }

    /// How many regions have no leader in placement's list of stores.
    pub fn regions_missing_in(&self, listed: &[StoreState]) -> u64 {
        let ours = listed.iter().filter(|state| state.store.as_ref().is_some_and(|store| self.ids.contains(&store.id)));
        self.regions.saturating_sub(ours.map(|state| u64::from(state.leaders)).sum())
    }

    /// Bytes of the largest answer to a heartbeat since the last call.
    pub fn take_largest_response(&self) -> usize {
        self.largest_answer.swap(0, Ordering::Relaxed)
    }
}

struct SimulatedStore {
    /// Bound, so that no other program gets what is sent to this store.
    port: TcpSocket,
    members: Vec<PlacementClient<AuthChannel>>,
    /// Position of the member that is asked next.
    leader: usize,
    backoff: Backoff,
    /// The next heartbeat, without regions.
    beat: StoreHeartbeatRequest,
}

impl SimulatedStore {
    fn new(members: &[EndpointAddress], leader: usize) -> anyhow::Result<Self> {
        let port = TcpSocket::new_v4()?;
        port.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let members = members.iter().map(|member| PlacementClient::new(member.channel_lazy())).collect();
        let beat = StoreHeartbeatRequest { incarnation: 1, life: 1, full: true, ..StoreHeartbeatRequest::default() };
        Ok(Self { port, members, leader, backoff: BACKOFF, beat })
    }

    /// The first answer offers an id, and the second request binds it.
    async fn register(&mut self, number: usize) -> anyhow::Result<()> {
        loop {
            let request = RegisterStoreRequest {
                store_id: self.beat.store_id,
                cluster_id: self.beat.cluster_id,
                life: self.beat.life,
                name: format!("simulated-{number}"),
                peer_addr: self.port.local_addr()?.to_string(),
                version: OWN_RELEASE.to_owned(),
                ..RegisterStoreRequest::default()
            };
            let response = self.members[self.leader].register_store(with_release(request)).await;
            let response = response.map(tonic::Response::into_inner).unwrap_or_default();
            if self.follow(response.header.as_ref()).await {
                ensure!(response.failed.is_empty(), "a simulated store may not join: {}", response.failed);
                if std::mem::replace(&mut self.beat.store_id, response.store_id) != 0 {
                    return Ok(());
                }
            }
        }
    }

    async fn run(
        mut self,
        mut led: Vec<RegionReport>,
        first: Instant,
        largest: Arc<AtomicUsize>,
    ) -> anyhow::Result<()> {
        self.beat.stats = Some(stats(led.len() as u32));
        let mut ticks = interval_at(first, INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks.tick().await;
        loop {
            if !led.is_empty() {
                led.rotate_left(1);
                led[0].approximate_bytes += 1;
            }
            let leaders = led.iter().take(if self.beat.full { led.len() } else { 1 }).cloned().collect();
            let beat = StoreHeartbeatRequest { leaders, ..self.beat.clone() };
            let response = timeout(ATTEMPT, self.members[self.leader].store_heartbeat(with_release(beat))).await;
            let response = response.ok().and_then(Result::ok).map(tonic::Response::into_inner).unwrap_or_default();
            if !self.follow(response.header.as_ref()).await {
                continue;
            }
            ensure!(response.failed.is_empty(), "a simulated store is turned away: {}", response.failed);
            largest.fetch_max(response.encoded_len(), Ordering::Relaxed);
            self.beat.times = response.times.or(self.beat.times.take());
            self.beat.stores_version = response.stores_version;
            let was_full = std::mem::replace(&mut self.beat.full, response.want_full);
            if was_full || !response.want_full {
                ticks.tick().await;
            }
        }
    }

    /// Returns whether the leader has answered. If not, turns to the next member after a pause.
    async fn follow(&mut self, header: Option<&PlacementHeader>) -> bool {
        if let Some(header) = header.filter(|header| !header.refused) {
            (self.beat.cluster_id, self.backoff) = (header.cluster_id, BACKOFF);
            return true;
        }
        self.leader = (self.leader + 1) % self.members.len();
        sleep(self.backoff.advance()).await;
        false
    }
}

fn stats(leaders: u32) -> StoreStats {
    let (regions, free) = (3 * leaders, 1 << 40);
    let used_bytes = u64::from(regions) * REGION_BYTES;
    StoreStats {
        capacity_bytes: used_bytes + free,
        available_bytes: free,
        disk_free_bytes: free,
        used_bytes,
        regions,
        leaders,
        ..StoreStats::default()
    }
}

/// Region `number` of `regions`, on three stores in a row.
fn report(number: u64, regions: u64, stores: &[u64]) -> RegionReport {
    let bound = |at: u64| match at {
        0 => user_key(FIRST_KEY.as_bytes()),
        _ if at == regions => Bytes::new(),
        _ => user_key(format!("{FIRST_KEY}{at:020}").as_bytes()),
    };
    let id = FIRST_ID + 4 * number;
    let peers = (0..3_u64).map(|at| Peer::voter(id + 1 + at, stores[(number + at) as usize % stores.len()])).collect();
    // Newer than the real region that had these keys.
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 100 });
    RegionReport {
        region: Some(Region { id, start: bound(number), end: bound(number + 1), epoch, peers }),
        leader_peer: id + 1,
        term: 1,
        approximate_bytes: REGION_BYTES,
        approximate_keys: REGION_BYTES >> 9,
        frozen: Some(false),
        ..RegionReport::default()
    }
}

/// A request that states the release, as those of real stores do. Placement refuses others.
fn with_release<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(RELEASE_HEADER, AsciiMetadataValue::from_static(OWN_RELEASE));
    request
}
