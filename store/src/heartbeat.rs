//! Tells placement once a second what this store has and leads, and learns the other stores' addresses.

use std::sync::Arc;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_host::Host;
use braid_host::transport::AddressBook;
use braid_placement_client::PlacementClient;
use braid_proto::id::{ClusterId, PeerId, RegionId, StoreId};
use braid_proto::pb::{
    Domain, Holdings, LonelyPeer, Region, RegionEpoch, Store, StoreHeartbeatRequest, StoreHeartbeatResponse, StoreLink,
    StorePace, StoreStats, UnledReplica,
};
use braid_proto::{cert_expiry, election_timing};
use braid_world::{invariant, world};
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::compaction::{ClusterRevisions, Compaction};
use crate::force;
use crate::region::Shared;
use crate::regions::Regions;
use crate::reports::{self, Reports};
use crate::space::free_bytes;

mod cpu;
#[cfg(test)]
mod tests;
mod times;

pub use cpu::CpuMeter;
pub use times::Times;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long one heartbeat looks for a placement leader.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of lonely peers in one heartbeat. The others follow once placement has answered for these.
const LONELY_MAX: usize = 64;
/// Only one heartbeat in this many looks for them, because that means looking at every peer.
const LONELY_BEATS: u64 = 4;
/// Placement is told about a replica that has known no leader for this long. Elections take less.
const UNLED: Duration = Duration::from_secs(5);
/// Maximum number of such replicas in one heartbeat. The next one continues with the others.
const UNLED_MAX: usize = 1_000;
/// The size of their descriptions, in bytes, after which a heartbeat gets no more of them. The boundaries of a region can be longer than a
/// megabyte, and placement refuses a heartbeat that is too large.
const UNLED_BYTES: usize = 1 << 20;

/// Placement is told about another store if there was silence between it and this one for this long. Restarts are shorter.
const CUT: Duration = Duration::from_secs(5);
/// Maximum number of such stores in one heartbeat. If more are missing, this store is the one that is cut off.
const CUT_MAX: usize = 64;

pub struct Heartbeat {
    pub cluster_id: ClusterId,
    pub store_id: StoreId,
    pub host: Arc<Host>,
    pub regions: Arc<Regions>,
    /// What its regions share, such as revisions and disk space.
    pub shared: Arc<Shared>,
    /// Drops compacted history.
    pub compaction: Arc<Compaction>,
    /// Notified when placement should hear of this store at once.
    pub news: Arc<Notify>,
    /// Why placement refuses this store; empty if it does not.
    pub refused: watch::Sender<String>,
    pub placement: Arc<PlacementClient>,
    /// Keeps the addresses of the other stores.
    pub addresses: AddressBook,
    /// What placement has been told about the regions.
    pub reports: Reports,
    /// Number of heartbeats, including those that failed.
    pub beats: u64,
    /// The regions without a leader: what placement has been told, and what it has asked.
    pub unled: Unled,
    /// What placement's leader has said about other stores. It is repeated to the next leader.
    pub times: Times,
    /// Identifies the stores' addresses that placement has sent so far; 0: none.
    pub stores_version: u64,
    pub cpu: CpuMeter,
}

/// What is kept between two heartbeats about regions without a leader.
#[derive(Default)]
pub struct Unled {
    /// The last region that was reported, if there was no room for all.
    named: Option<RegionId>,
    /// Regions that placement asks about, because they may have ended.
    doubted: Vec<u64>,
    /// Looks for the regions on another thread. It is kept here while it runs, because a heartbeat can be interrupted.
    search: Option<JoinHandle<(Vec<UnledReplica>, Holdings)>>,
    /// What else the last search has found.
    holdings: Holdings,
    /// Whether placement wants a list of all replicas.
    wants_census: bool,
    /// Compares leases with their records after a recovery.
    leases: force::LeaseCheck,
}

impl Heartbeat {
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut full = true;
        loop {
            tokio::select! {
                biased;
                _ = stop.changed() => break,
                _ = ticks.tick() => {}
                () = self.news.notified() => {}
            }
            full = tokio::select! {
                biased;
                // Without a placement leader a heartbeat takes seconds; a stop does not wait for it.
                _ = stop.changed() => break,
                full = self.beat(full) => full,
            };
        }
        // The folder can be opened again only when nobody reads it any more.
        if let Some(search) = self.unled.search.take() {
            _ = search.await;
        }
    }

    /// Sends one heartbeat. Returns whether the next one must be full.
    async fn beat(&mut self, full: bool) -> bool {
        self.check_room();
        let leaderless = self.reports.leaderless(&self.regions);
        // If this does not arrive, the next one is full.
        let leaders = self.reports.gather(&self.regions, &self.shared, full);
        self.beats += 1;
        let checks_lonely = self.beats.is_multiple_of(LONELY_BEATS);
        let lonely = if checks_lonely { self.lonely() } else { Vec::new() };
        let searches = checks_lonely || full || self.unled.named.is_some() || self.unled.wants_census;
        let unled = if searches { self.unled().await } else { Vec::new() };
        let absorbed = self.host.absorbed(&std::mem::take(&mut self.unled.doubted));
        let beat = StoreHeartbeatRequest {
            cluster_id: self.cluster_id.0,
            store_id: self.store_id.0,
            incarnation: self.host.incarnation().0,
            stats: Some(self.stats()),
            full,
            dropped_below: self.compaction.dropped_below(),
            lonely,
            leaderless,
            pace: Some(StorePace {
                busy_percent: self.cpu.busy_percent(),
                machine_percent: self.cpu.machine_percent(),
                ..self.host.pace()
            }),
            broken_invariants: invariant::count(),
            recent_crashes: braid_world::crashes::recent(),
            certificate: cert_expiry::first_to_expire(),
            links: self.links(),
            unled,
            absorbed,
            holdings: Some(self.holdings()),
            times: self.times.say(Instant::now()),
            stores_version: self.stores_version,
            unused: !self.reports.is_used(),
            generation: self.placement.generations().newest().0,
            followed: self.placement.generations().followed().0,
            ..Default::default()
        };
        self.send(reports::parts(beat, leaders)).await
    }

    /// Sends the parts of a heartbeat. Returns whether the next one must be full: any of the answers may say so.
    async fn send(&mut self, parts: Vec<StoreHeartbeatRequest>) -> bool {
        let mut want_full = false;
        for part in parts {
            match self.placement.store_heartbeat(part, Instant::now() + HEARTBEAT_TIMEOUT).await {
                Ok(answer) => want_full |= self.take_in(answer),
                Err(error) => {
                    tracing::warn!(store = %self.store_id, %error, "heartbeat to the placement driver failed");
                    self.notify_compaction(0, 0);
                    return true;
                }
            }
        }
        want_full
    }

    /// Carries out what placement has answered. Returns whether placement wants a full heartbeat.
    fn take_in(&mut self, answer: StoreHeartbeatResponse) -> bool {
        self.unled.doubted = answer.doubted;
        self.placement.know(&answer.placement);
        self.placement.generations().set_removed(answer.given_up);
        if let Some(header) = answer.header.as_ref().filter(|_| answer.failed.is_empty()) {
            self.placement.generations().follow(Generation(header.generation));
        }
        self.learn(&answer.stores);
        if let Some(own) = answer.stores.iter().find(|store| store.id == self.store_id.0) {
            self.placement.note_listed(Some(own.peer_addr.clone()));
        }
        self.stores_version = answer.stores_version;
        if let Some(rate) = answer.move_bytes_per_second {
            self.host.set_move_rate(rate);
        }
        self.unled.wants_census = answer.wants_census;
        force::retire(&self.host, &answer.superseded);
        self.destroy(&answer.gone);
        force::obey(&self.host, &answer.forced);
        self.unled.leases.begin(answer.check_leases, &self.host, &self.regions);
        self.compaction.set_held(answer.held.unwrap_or_default());
        self.notify_compaction(answer.compacted, answer.drop_below);
        crate::readiness::hear(self.store_id, answer.readiness.as_ref());
        self.times.hear(answer.times, Instant::now());
        if answer.is_forgotten {
            self.placement.note_listed(None);
        } else if !answer.failed.is_empty() {
            tracing::error!(store = %self.store_id, why = answer.failed, "the placement driver rejected this store");
            self.refused.send_replace(answer.failed);
        }
        answer.want_full || answer.is_forgotten
    }

    /// Stores that share regions with this one, but are not in contact with it.
    fn links(&self) -> Vec<StoreLink> {
        let contacts = self.addresses.contacts(Domain::Store, self.store_id.0).into_iter();
        let seconds = |silence: Duration| if silence < CUT { 0 } else { silence.as_secs() as u32 };
        let links = contacts.map(|contact| StoreLink {
            store_id: contact.host,
            not_reached_seconds: seconds(contact.not_reached),
            not_heard_seconds: seconds(contact.not_heard),
        });
        links.filter(|link| link.not_reached_seconds + link.not_heard_seconds > 0).take(CUT_MAX).collect()
    }

    fn stats(&self) -> StoreStats {
        let leaders = self.reports.led();
        let (capacity_bytes, available_bytes, used_bytes) = self.shared.space.sizes();
        let regions = self.regions.len() as u32;
        metrics::gauge!("braid_store_regions").set(f64::from(regions));
        metrics::gauge!("braid_store_leaders").set(leaders as f64);
        metrics::gauge!("braid_store_leases").set(self.shared.busy.leases() as f64);
        metrics::gauge!("braid_store_request_wait_seconds").set(f64::from(self.host.pace().wait_ms) / 1_000.0);
        let all = self.regions.all();
        let damaged = all.iter().filter(|region| region.is_damaged()).count();
        StoreStats {
            capacity_bytes,
            available_bytes,
            used_bytes,
            regions,
            leaders: leaders as u32,
            heard_revision: self.shared.numbers.heard().1,
            newest_revision: all.iter().map(|region| region.data().ceiling()).max().unwrap_or_default(),
            full: self.shared.space.full().into(),
            disk_free_bytes: self.disk_free(),
            damaged_replicas: (damaged + self.host.missed().len()) as u32,
            refuses_leaders: !self.shared.space.admission().leaders,
            thin_ops_per_second: self.reports.thin_load().ops(),
            thin_written_per_second: self.reports.thin_load().bytes(),
            is_stopping: self.host.vitals().is_draining(),
        }
    }

    /// Free bytes on the disk of the data, whatever the quota is. 0: they cannot be read, which [`Self::check_room`] has logged.
    fn disk_free(&self) -> u64 {
        free_bytes(self.host.db().path()).unwrap_or_default()
    }

    fn check_room(&self) {
        let space = &self.shared.space;
        space.refresh(space.measure(&self.host));
    }

    /// Peers that may have been removed while they were down.
    fn lonely(&self) -> Vec<LonelyPeer> {
        let lonely = self.host.lonely(world::limit(LONELY_MAX)).into_iter();
        let message = |(region, peer, epoch): (RegionId, PeerId, RegionEpoch)| LonelyPeer {
            region_id: region.0,
            peer_id: peer.0,
            epoch: Some(epoch),
            ..LonelyPeer::default()
        };
        lonely.map(message).collect()
    }

    /// Replicas on this store that know no leader of their region.
    async fn unled(&mut self) -> Vec<UnledReplica> {
        let after = self.unled.named.take().unwrap_or(RegionId::INVALID);
        let (host, regions) = (Arc::clone(&self.host), Arc::clone(&self.regions));
        let wants_census = self.unled.wants_census;
        // This reads the end of each replica's log.
        let search = self.unled.search.insert(world::off_thread(move || {
            let mut unled = host.unled(election_timing::plus_elections(UNLED), after, UNLED_MAX);
            for replica in &mut unled {
                let id = replica.region.as_ref().map(Region::region_id).unwrap_or_default();
                replica.bytes = regions.get(id).map_or(0, |region| region.data().approximate_size().0);
            }
            let census = wants_census.then(|| force::census(&host, &regions, election_timing::plus_elections(UNLED)));
            let aside = crate::aside::sweep(host.db().path(), world::unix_ms());
            (unled, Holdings { census, missed: missed(&host), aside, ..Holdings::default() })
        }));
        let found = search.await;
        self.unled.search = None;
        let (mut unled, holdings) = found.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to scan for leaderless regions; will retry");
            Default::default()
        });
        self.unled.holdings = holdings;
        if shorten(&mut unled) || unled.len() == UNLED_MAX {
            self.unled.named = unled.last().and_then(|last| last.region.as_ref()).map(Region::region_id);
        }
        unled
    }

    /// What recoveries have to know. The lists of replicas are sent once.
    fn holdings(&mut self) -> Holdings {
        let found = &mut self.unled.holdings;
        let (census, missed) = (found.census.take(), std::mem::take(&mut found.missed));
        let (fenced, leases_checked) = (self.host.fenced().len() as u32, Some(self.unled.leases.done()));
        Holdings { census, missed, aside: found.aside.clone(), fenced, leases_checked }
    }

    /// Destroys peers that no longer belong to a region. Placement's own word is not enough: it must come from a member of the region, or
    /// from the region that it was merged into.
    fn destroy(&self, gone: &[LonelyPeer]) {
        for peer in gone {
            let (region, id) = (RegionId(peer.region_id), PeerId(peer.peer_id));
            if !peer.is_proven_gone() {
                tracing::warn!(%region, peer = %id, "keeping the replica: the placement driver named no replica that confirms its removal");
                continue;
            }
            self.host.keep_if_outdone(region, id, peer.now.as_ref().map_or(0, |now| now.region_epoch().conf_ver));
            if self.host.destroy_peer(region, id, peer.epoch.unwrap_or_default()) {
                let now = peer.now.as_ref().map(|now| now.region_epoch().to_string());
                let into = (peer.taken_in_by != 0).then(|| RegionId(peer.taken_in_by).to_string());
                tracing::info!(%region, peer = %id, now, into, "destroyed a stale replica: it was removed, or its region no longer exists");
            }
        }
    }

    /// Passes on the compacted revision. A busy store hears of it first from the sequencer, an idle one only from placement.
    fn notify_compaction(&self, compacted: i64, drop_below: i64) {
        let numbers = &self.shared.numbers;
        let compacted = compacted.max(numbers.compacted());
        self.compaction.notify(ClusterRevisions { compacted, drop_below, newest: numbers.heard().1 });
    }

    /// Learns the addresses of the other stores. Raft needs them, and so do the questions that regions ask each other, which may be the
    /// first contact of this process with a store.
    fn learn(&self, stores: &[Store]) {
        self.shared.cluster.learn_stores(stores);
        for store in stores.iter().filter(|store| store.id != self.store_id.0) {
            self.addresses.set(Domain::Store, store.id, &store.peer_addr);
        }
    }
}

/// Peers that do not vote, because the store has lost data.
fn missed(host: &Host) -> Vec<UnledReplica> {
    let named =
        |(region, peer): (Region, PeerId)| UnledReplica { region: Some(region), peer_id: peer.0, ..Default::default() };
    let mut missed = host.missed().into_iter().map(named).collect();
    shorten(&mut missed);
    missed
}

/// Keeps as many replicas as fit into a heartbeat, at least one. Returns whether there were more.
fn shorten(unled: &mut Vec<UnledReplica>) -> bool {
    let (found, mut bytes) = (unled.len(), 0);
    let fitting = unled.iter().take_while(|replica| {
        let fits = bytes < UNLED_BYTES;
        bytes += replica.encoded_len();
        fits
    });
    let fitting = fitting.count();
    unled.truncate(fitting);
    fitting < found
}
