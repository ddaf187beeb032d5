//! Tells placement once a second what this store has and leads, and learns the other stores' addresses.
//!
//! A new placement leader learns the regions from these reports, and until then a proxy without cached routes cannot serve them. So a
//! request for all regions is answered at once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_common::task_monitor::{TaskMonitor, failing_tasks};
use braid_host::Host;
use braid_host::transport::AddressBook;
use braid_placement_client::PlacementClient;
use braid_proto::id::{ClusterId, PeerId, RegionId, StoreId};
use braid_proto::pb::{
    Domain, HeldRevisions, Holdings, LeaderlessReplica, Region, RegionEpoch, StalePeer, Store, StoreHeartbeatRequest,
    StoreHeartbeatResponse, StoreLink, StoreStats,
};
use braid_proto::slow_thresholds::UNREACHABLE_AFTER;
use braid_proto::{cert_expiry, election_timing};
use braid_world::{invariant, world};
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::disk::compaction::{ClusterRevisions, CompactionWorker};
use crate::disk::space::free_bytes;
use crate::quota_meter::QuotaMeter;
use crate::recovery::{lost_writes, unsafe_recovery};
use crate::region::StoreContext;
use crate::regions::RegionRegistry;
use crate::reports::{self, RegionReporter};

mod cpu;
mod downtimes;
#[cfg(test)]
mod tests;

pub use cpu::CpuMeter;
pub use downtimes::StoreDowntimes;

const INTERVAL: Duration = Duration::from_secs(1);
/// From this long before a certificate expires, the store stays connected to all others. Afterwards it could not connect on demand, while
/// proxies and raft would keep their connections: transactions would lock keys that it cannot release.
const EXPIRY_MARGIN_SECONDS: i64 = 300;
/// The interval after a full heartbeat that placement asked for. That one lacks the regions whose leaders were being transferred.
const FOLLOW_UP: Duration = Duration::from_millis(200);
/// How long one heartbeat looks for a placement leader.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of lonely peers in one heartbeat. The others follow once placement has answered for these.
const STALE_PEERS_MAX: usize = 64;
/// Only one heartbeat in this many looks for them, because that means looking at every peer.
const STALE_PEER_BEATS: u64 = 4;
/// Placement is told about a replica that has known no leader for this long. Elections take less.
const LEADERLESS_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of such replicas in one heartbeat. The next one continues with the others.
const LEADERLESS_MAX: usize = 1_000;
/// The size of their descriptions, in bytes, after which a heartbeat gets no more of them. The boundaries of a region can be longer than a
/// megabyte, and placement rejects a heartbeat that is too large.
const LEADERLESS_BYTES: usize = 1 << 20;

/// Maximum number of such stores in one heartbeat. If more are missing, this store is the one that is cut off.
const UNREACHABLE_MAX: usize = 64;

pub struct HeartbeatWorker {
    pub cluster_id: ClusterId,
    pub store_id: StoreId,
    pub host: Arc<Host>,
    pub regions: Arc<RegionRegistry>,
    /// What its regions share, such as revisions and disk space.
    pub context: Arc<StoreContext>,
    /// Drops compacted history.
    pub compaction: Arc<CompactionWorker>,
    /// Notified when placement should hear of this store at once.
    pub trigger: Arc<Notify>,
    /// Why placement rejects this store; empty if it does not.
    pub rejected: watch::Sender<String>,
    pub placement: Arc<PlacementClient>,
    /// Keeps the addresses of the other stores.
    pub addresses: AddressBook,
    /// What placement has been told about the regions.
    pub reports: RegionReporter,
    pub quotas: QuotaMeter,
    /// Number of heartbeats, including those that failed.
    pub beats: u64,
    /// The regions without a leader: what placement has been told, and what it has asked.
    pub leaderless: LeaderlessState,
    /// What placement's leader has said about other stores. It is repeated to the next leader.
    pub downtimes: StoreDowntimes,
    /// Identifies the stores' addresses that placement has sent so far; 0: none.
    pub stores_version: u64,
    pub cpu: CpuMeter,
}

/// What is kept between two heartbeats about regions without a leader.
#[derive(Default)]
pub struct LeaderlessState {
    /// The last region that was reported, if there was no room for all.
    last_reported: Option<RegionId>,
    /// Regions that placement asks about, because they may have ended.
    doubted: Vec<u64>,
    /// Looks for the regions on another thread. It is kept here while it runs, because a heartbeat can be interrupted.
    search: Option<JoinHandle<(Vec<LeaderlessReplica>, Holdings)>>,
    /// Created by the first search.
    monitor: Option<TaskMonitor>,
    /// What else the last search has found.
    holdings: Holdings,
    /// Whether placement wants a list of all replicas.
    wants_replica_list: bool,
    /// Compares leases with their records after a recovery.
    leases: unsafe_recovery::LeaseCheck,
}

/// Which regions a heartbeat reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeartbeatKind {
    Changes,
    /// All, at the usual interval: after a start, or because the last full heartbeat was not accepted.
    Full,
    /// All, at once.
    Resync,
}

impl HeartbeatKind {
    /// Moves on to the next heartbeat. Returns its delay if that is shorter than usual.
    fn advance(&mut self, needs_full: bool) -> Option<Duration> {
        let (next, delay) = match (*self, needs_full) {
            (Self::Changes, true) => (Self::Resync, Some(Duration::ZERO)),
            (Self::Resync, false) => (Self::Changes, Some(FOLLOW_UP)),
            (Self::Full | Self::Resync, true) => (Self::Full, None),
            (Self::Full | Self::Changes, false) => (Self::Changes, None),
        };
        *self = next;
        delay
    }
}

impl HeartbeatWorker {
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut kind, mut early) = (HeartbeatKind::Full, None::<Instant>);
        // The sequencer may tell the compacted revision long before a heartbeat succeeds, and only that tells the holds.
        self.compaction.set_held(HeldRevisions { active: None, interrupted: Some(0) });
        loop {
            tokio::select! {
                biased;
                _ = stop.changed() => break,
                _ = ticks.tick() => {}
                () = self.trigger.notified() => {}
                // The ticks keep their phase, so that the heartbeats of different stores stay spread out.
                () = tokio::time::sleep_until(early.unwrap_or_else(Instant::now)), if early.is_some() => {}
            }
            // A heartbeat before that time does not replace the follow-up.
            early.take_if(|due| *due <= Instant::now());
            let needs_full = tokio::select! {
                biased;
                // Without a placement leader a heartbeat takes seconds; a stop does not wait for it.
                _ = stop.changed() => break,
                needs_full = self.beat(kind != HeartbeatKind::Changes) => needs_full,
            };
            early = kind.advance(needs_full).map(|delay| Instant::now() + delay).or(early);
        }
        // The directory can be opened again only when nobody reads it any more.
        if let Some(search) = self.leaderless.search.take() {
            _ = search.await;
        }
        self.quotas.finish().await;
    }

    /// Sends one heartbeat. Returns whether the next one must be full.
    async fn beat(&mut self, full: bool) -> bool {
        self.check_space();
        let certificate = cert_expiry::status_at(self.placement.cluster_version());
        let ends = certificate.as_ref().and_then(|it| it.ends);
        if ends.is_some_and(|ends| ends <= (world::unix_ms() / 1_000) as i64 + EXPIRY_MARGIN_SECONDS) {
            self.context.cluster.keep_connected();
        }
        let leaderless = self.reports.leaderless(&self.regions, self.context.now());
        // If this does not arrive, the next one is full.
        let leaders = self.reports.gather(&self.regions, &self.context, full);
        self.beats += 1;
        let checks_lonely = self.beats.is_multiple_of(STALE_PEER_BEATS);
        let lonely = if checks_lonely { self.maybe_stale_peers() } else { Vec::new() };
        let searches =
            checks_lonely || full || self.leaderless.last_reported.is_some() || self.leaderless.wants_replica_list;
        let unled = if searches { self.leaderless().await } else { Vec::new() };
        let absorbed = self.host.absorbed(&std::mem::take(&mut self.leaderless.doubted));
        let progress = self.compaction.prefix_progress();
        let quotas = self.quotas.report(self.host.db(), self.reports.last_reports(), progress, Instant::now()).await;
        let beat = StoreHeartbeatRequest {
            cluster_id: self.cluster_id.0,
            store_id: self.store_id.0,
            incarnation: self.host.incarnation().0,
            stats: Some(self.stats()),
            full,
            dropped_below: self.compaction.dropped_below(),
            has_lost_writes: self.context.has_lost_writes.load(Ordering::Acquire),
            history_floor: self.context.boundary.floor(),
            lonely,
            leaderless,
            pace: Some(self.cpu.add_to(self.host.pace(), &self.context.busy_peak, &self.context.read_time)),
            broken_invariants: invariant::count(),
            recent_crashes: braid_world::crashes::recent(),
            failing_tasks: failing_tasks(),
            certificate,
            links: self.links(),
            kernel: world::kernel(),
            unled,
            absorbed,
            quotas: Some(quotas),
            min_release: self.placement.versions().saved_min_release().to_wire(),
            holdings: Some(self.holdings()),
            times: self.downtimes.report(Instant::now()),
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
            match self
                .placement
                .store_heartbeat(part, Instant::now() + election_timing::plus_round_trips(HEARTBEAT_TIMEOUT))
                .await
            {
                Ok(response) => want_full |= self.on_response(response),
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
    fn on_response(&mut self, response: StoreHeartbeatResponse) -> bool {
        self.leaderless.doubted = response.doubted;
        self.placement.set_members(&response.placement);
        self.placement.generations().set_removed(response.given_up);
        if let Some(header) = response.header.as_ref().filter(|_| response.failed.is_empty()) {
            self.placement.generations().follow(Generation(header.generation));
        }
        self.update_addresses(&response.stores);
        if let Some(own) = response.stores.iter().find(|store| store.id == self.store_id.0) {
            self.placement.note_listed(Some(own.peer_addr.clone()));
        }
        self.stores_version = response.stores_version;
        if let Some(rate) = response.move_bytes_per_second {
            self.host.set_move_rate(rate);
        }
        self.leaderless.wants_replica_list = response.wants_census;
        unsafe_recovery::retire(&self.host, &response.superseded);
        self.destroy(&response.gone);
        // A watch may have seen writes that these replicas lack. So none may resume from before the recovery when they begin to serve.
        if response.forced.is_empty() || self.compaction.end_history_below(response.drop_below) {
            unsafe_recovery::execute_plan(&self.host, &response.forced);
        }
        self.leaderless.leases.begin(response.check_leases, &self.host, &self.regions);
        if response.failed.is_empty() {
            self.compaction.set_held(response.held.unwrap_or_default());
            self.context.are_leases_full.store(response.are_leases_full, Ordering::Relaxed);
            self.context.lease_clock.on_heartbeat(!response.is_closed, response.leases_ended_below);
            self.context.sequencer.observe_auth_version(response.auth_version);
            if self.context.has_lost_writes.load(Ordering::Acquire) {
                self.on_loss_reported(response.has_ended_history.unwrap_or_default(), response.drop_below);
            }
        }
        if let Some(prefixes) = self.quotas.on_orders(response.quotas.unwrap_or_default(), Instant::now()) {
            self.compaction.set_full_prefixes(prefixes);
        }
        self.notify_compaction(response.compacted, response.drop_below);
        crate::readiness::record(self.store_id, response.readiness.as_ref());
        self.downtimes.update(response.times, Instant::now());
        if response.is_forgotten {
            self.placement.note_listed(None);
        } else if !response.failed.is_empty() && *self.rejected.borrow() != response.failed {
            tracing::error!(store = %self.store_id, why = response.failed, "the placement driver rejected this store");
            self.rejected.send_replace(response.failed);
        }
        response.want_full || response.is_forgotten
    }

    /// Step 4 of [`lost_writes`].
    fn on_loss_reported(&self, has_ended_history: bool, revision: i64) {
        if !has_ended_history || !self.compaction.end_history_below(revision) {
            return;
        }
        let kv = self.host.db().path().to_owned();
        if let Err(error) = lost_writes::remove_note(kv.parent().unwrap_or(&kv)) {
            tracing::warn!(%error, "cannot remove the file WRITES-LOST, so the next start ends all watches again");
        }
        self.context.has_lost_writes.store(false, Ordering::Release);
    }

    /// Stores that share regions with this one, but are not in contact with it.
    fn links(&self) -> Vec<StoreLink> {
        let contacts = self.addresses.contacts(Domain::Store, self.store_id.0).into_iter();
        let seconds = |silence: Duration| if silence < UNREACHABLE_AFTER { 0 } else { silence.as_secs() as u32 };
        let links = contacts.map(|contact| StoreLink {
            store_id: contact.host,
            not_reached_seconds: seconds(contact.not_reached),
            not_heard_seconds: seconds(contact.not_heard),
        });
        links.filter(|link| link.not_reached_seconds + link.not_heard_seconds > 0).take(UNREACHABLE_MAX).collect()
    }

    fn stats(&self) -> StoreStats {
        let leaders = self.reports.led();
        let (capacity_bytes, available_bytes, used_bytes) = self.context.space.sizes();
        let regions = self.regions.len() as u32;
        metrics::gauge!("braid_store_regions").set(f64::from(regions));
        metrics::gauge!("braid_store_leaders").set(leaders as f64);
        metrics::gauge!("braid_store_leases").set(self.context.active.leases() as f64);
        metrics::gauge!("braid_store_request_wait_seconds").set(f64::from(self.host.pace().wait_ms) / 1_000.0);
        let all = self.regions.all();
        let damaged = all.iter().filter(|region| region.is_damaged()).count();
        StoreStats {
            capacity_bytes,
            available_bytes,
            used_bytes,
            regions,
            leaders: leaders as u32,
            heard_revision: self.context.sequencer.max_seen_revision().1,
            newest_revision: all.iter().map(|region| region.data().ceiling()).max().unwrap_or_default(),
            full: self.context.space.full().into(),
            disk_free_bytes: self.disk_free(),
            disk_id: world::disk_id(self.host.db().path()),
            damaged_replicas: (damaged + self.host.lost_peers().len()) as u32,
            refuses_leaders: !self.context.space.admission().leaders,
            thin_ops_per_second: self.reports.unreported_load().ops(),
            thin_written_per_second: self.reports.unreported_load().bytes(),
            is_stopping: self.host.stall_detector().is_draining(),
            new_connections_fail: self.host.stall_detector().new_connections_fail(),
            lease_bytes_max: self.context.lease_bytes_max,
        }
    }

    /// Free bytes on the disk of the data, whatever the quota is. 0: they cannot be read, which [`Self::check_space`] has logged.
    fn disk_free(&self) -> u64 {
        free_bytes(self.host.db().path()).unwrap_or_default()
    }

    fn check_space(&self) {
        let space = &self.context.space;
        space.refresh(space.measure(&self.host));
    }

    /// Peers that may have been removed while they were down.
    fn maybe_stale_peers(&self) -> Vec<StalePeer> {
        let lonely = self.host.peers_missing_leader(world::limit(STALE_PEERS_MAX)).into_iter();
        let message = |(region, peer, epoch): (RegionId, PeerId, RegionEpoch)| StalePeer {
            region_id: region.0,
            peer_id: peer.0,
            epoch: Some(epoch),
            ..StalePeer::default()
        };
        lonely.map(message).collect()
    }

    /// Replicas on this store that know no leader of their region.
    async fn leaderless(&mut self) -> Vec<LeaderlessReplica> {
        let after = self.leaderless.last_reported.take().unwrap_or(RegionId::INVALID);
        let (host, regions) = (Arc::clone(&self.host), Arc::clone(&self.regions));
        let wants_census = self.leaderless.wants_replica_list;
        // This reads the end of each replica's log.
        let search = self.leaderless.search.insert(world::off_thread(move || {
            let mut unled =
                host.leaderless_replicas(election_timing::plus_elections(LEADERLESS_AFTER), after, LEADERLESS_MAX);
            for replica in &mut unled {
                let id = replica.region.as_ref().map(Region::region_id).unwrap_or_default();
                replica.bytes = regions.get(id).map_or(0, |region| region.data().approximate_size().0);
            }
            let census = wants_census.then(|| {
                unsafe_recovery::list_replicas(&host, &regions, election_timing::plus_elections(LEADERLESS_AFTER))
            });
            let aside = crate::recovery::set_aside::remove_expired(host.db().path(), world::unix_ms());
            (unled, Holdings { census, missed: missed(&host), aside, ..Holdings::default() })
        }));
        let found = search.await;
        self.leaderless.search = None;
        let monitor = self.leaderless.monitor.get_or_insert_with(|| TaskMonitor::new("scan for leaderless regions"));
        let (mut unled, holdings) = monitor.record(found).unwrap_or_default();
        self.leaderless.holdings = holdings;
        if shorten(&mut unled) || unled.len() == LEADERLESS_MAX {
            self.leaderless.last_reported = unled.last().and_then(|last| last.region.as_ref()).map(Region::region_id);
        }
        unled
    }

    /// What recoveries have to know. The lists of replicas are sent once.
    fn holdings(&mut self) -> Holdings {
        let found = &mut self.leaderless.holdings;
        let (census, missed) = (found.census.take(), std::mem::take(&mut found.missed));
        let (fenced, leases_checked) = (self.host.fenced().len() as u32, Some(self.leaderless.leases.done()));
        Holdings { census, missed, aside: found.aside.clone(), fenced, leases_checked }
    }

    /// Destroys peers that no longer belong to a region. Placement's own word is not enough: it must come from a member of the region, or
    /// from the region that it was merged into.
    fn destroy(&self, gone: &[StalePeer]) {
        for peer in gone {
            let (region, id) = (RegionId(peer.region_id), PeerId(peer.peer_id));
            if !peer.is_proven_gone() {
                tracing::warn!(%region, peer = %id, "keeping the replica: the placement driver named no replica that confirms its removal");
                continue;
            }
            self.host.keep_if_superseded(region, id, peer.now.as_ref().map_or(0, |now| now.region_epoch().conf_ver));
            if self.host.destroy_peer(region, id, peer.epoch.unwrap_or_default()) {
                let now = peer.now.as_ref().map(|now| now.region_epoch().to_string());
                let into = (peer.taken_in_by != 0).then(|| RegionId(peer.taken_in_by).to_string());
                tracing::info!(%region, peer = %id, now, into, "destroyed a stale replica: it was removed, or its region no longer exists");
            }
        }
    }

    /// Passes on the compacted revision. A busy store hears of it first from the sequencer, an idle one only from placement.
    fn notify_compaction(&self, compacted: i64, drop_below: i64) {
        let sequencer = &self.context.sequencer;
        let compacted = compacted.max(sequencer.compacted());
        self.compaction.notify(ClusterRevisions { compacted, drop_below, newest: sequencer.max_seen_revision().1 });
    }

    /// Learns the addresses of the other stores. Raft needs them, and so do the questions that regions ask each other, which may be the
    /// first contact of this process with a store.
    fn update_addresses(&self, stores: &[Store]) {
        self.context.cluster.learn_stores(stores);
        for store in stores.iter().filter(|store| store.id != self.store_id.0) {
            self.addresses.set(Domain::Store, store.id, &store.peer_addr);
        }
    }
}

/// Peers that do not vote, because the store has lost data.
fn missed(host: &Host) -> Vec<LeaderlessReplica> {
    let named = |(region, peer): (Region, PeerId)| LeaderlessReplica {
        region: Some(region),
        peer_id: peer.0,
        ..Default::default()
    };
    let mut missed = host.lost_peers().into_iter().map(named).collect();
    shorten(&mut missed);
    missed
}

/// Keeps as many replicas as fit into a heartbeat, at least one. Returns whether there were more.
fn shorten(unled: &mut Vec<LeaderlessReplica>) -> bool {
    let (found, mut bytes) = (unled.len(), 0);
    let fitting = unled.iter().take_while(|replica| {
        let fits = bytes < LEADERLESS_BYTES;
        bytes += replica.encoded_len();
        fits
    });
    let fitting = fitting.count();
    unled.truncate(fitting);
    fitting < found
}
