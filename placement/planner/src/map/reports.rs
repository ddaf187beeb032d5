//! Reports about regions.

use braid_proto::id::PeerId;
use braid_proto::pb::{FailedSnapshot, LeaderCause, Region, RegionReport, RunningDelete};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedLoad {
    /// Operations per second at the leader.
    pub ops: u64,
    /// Bytes written per second to each replica.
    pub written: u64,
}

impl ReportedLoad {
    /// The work that only the leader has, in the unit of [`Self::replica_work`].
    pub fn leader_work(self) -> u64 {
        3 * self.ops
    }

    /// The work of each replica: 2 for a write, and 1 for every 2 KiB. The number of writes is estimated from their bytes.
    pub fn replica_work(self) -> u64 {
        2 * self.ops.min(self.written / 128) + self.written / 2_048
    }
}

/// Where this leader of placement knows a region from, the best source last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportSource {
    /// The cluster started with it, and nobody has reported it yet.
    Beginning,
    /// A store that does not lead it, in an answer to an order.
    Store,
    /// A replica that has known no leader for some seconds. The region still exists, or did when this replica last had contact.
    Replica,
    Leader,
}

/// What was reported about a region. Only a leader's report has everything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportedRegion {
    /// Range, peers and epoch. In the map, the range may be smaller than the region's range at that epoch: the rest belongs to newer
    /// regions.
    pub region: Region,
    /// The leader's peer; invalid if unknown.
    pub leader: PeerId,
    /// The leader's term; 0 if unknown.
    pub term: u64,
    /// Why it leads that term.
    pub cause: LeaderCause,
    /// Approximate size.
    pub bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// The keys were not counted, so there may be none although `keys` is above 0.
    pub keys_estimated: bool,
    pub load: ReportedLoad,
    /// Its leader is new and has not measured the load yet.
    pub uncounted: bool,
    /// Peers that do not respond.
    pub down: Vec<PeerId>,
    /// Peers that have not caught up.
    pub catching_up: Vec<PeerId>,
    /// Changes whenever one of them makes progress.
    pub catch_up_progress: u64,
    /// Peers that need a raft snapshot, and why the last one failed.
    pub failed_snapshots: Vec<(PeerId, String)>,
    /// Its leader is making or sending a raft snapshot.
    pub copying: bool,
    /// A change of voters has started but not ended.
    pub joint: bool,
    /// Whether it is frozen, to be merged; `None` if nobody has said so about its current version.
    pub frozen: Option<bool>,
    pub running_delete: Option<RunningDelete>,
    /// The memory that a leader needs for its leases; `None` if no leader has said so.
    pub lease_bytes: Option<u64>,
}

impl ReportedRegion {
    /// Converts a leader's report; `None` if it names no region.
    pub fn of(report: RegionReport) -> Option<Self> {
        let (cause, region) = (report.leader_cause(), report.region?);
        let peers = |ids: Vec<u64>| -> Vec<PeerId> { ids.into_iter().map(PeerId).collect() };
        Some(Self {
            leader: PeerId(report.leader_peer),
            term: report.term,
            cause,
            bytes: report.approximate_bytes,
            keys: report.approximate_keys,
            keys_estimated: report.are_keys_estimated,
            load: ReportedLoad { ops: report.ops_per_second, written: report.written_per_second },
            uncounted: report.is_uncounted,
            down: peers(report.down_peers),
            catching_up: peers(report.catching_up),
            catch_up_progress: report.catch_up_progress,
            failed_snapshots: report.failed_snapshots.into_iter().map(|one| (PeerId(one.peer_id), one.why)).collect(),
            copying: report.is_copying,
            joint: region.is_joint(),
            frozen: report.frozen,
            running_delete: report.running_delete,
            lease_bytes: report.lease_bytes,
            region,
        })
    }

    /// Converts this to the report that its leader would send.
    pub(super) fn report(&self) -> RegionReport {
        let ids = |peers: &[PeerId]| -> Vec<u64> { peers.iter().map(|peer| peer.0).collect() };
        let failed = self.failed_snapshots.iter();
        RegionReport {
            region: Some(self.region.clone()),
            leader_peer: self.leader.0,
            term: self.term,
            leader_cause: self.cause.into(),
            approximate_bytes: self.bytes,
            approximate_keys: self.keys,
            are_keys_estimated: self.keys_estimated,
            down_peers: ids(&self.down),
            catching_up: ids(&self.catching_up),
            catch_up_progress: self.catch_up_progress,
            failed_snapshots: failed.map(|(peer, why)| FailedSnapshot { peer_id: peer.0, why: why.clone() }).collect(),
            ops_per_second: self.load.ops,
            written_per_second: self.load.written,
            frozen: self.frozen,
            running_delete: self.running_delete,
            lease_bytes: self.lease_bytes,
            is_copying: self.copying,
            is_uncounted: self.uncounted,
        }
    }

    /// Whether it is frozen, as far as is known. Then it serves nothing.
    pub(super) fn is_frozen(&self) -> bool {
        self.frozen == Some(true)
    }

    /// The version of its range. If two regions have the same key, the one with the higher version is newer.
    pub(super) fn version(&self) -> u64 {
        self.region.region_epoch().version
    }

    /// What makes one report about a region newer than another: the higher value is newer.
    pub(super) fn age(&self) -> (u64, u64, u64) {
        let epoch = self.region.region_epoch();
        (epoch.version, epoch.conf_ver, self.term)
    }

    /// This with a new state of the region, from a store that does not lead it. Keeps what is known about the remaining peers.
    pub(super) fn with(&self, region: Region) -> Self {
        let is_peer = |id: &PeerId| region.peer(*id).is_some();
        // New peers have no data until the leader says otherwise.
        let added = region.peers.iter().map(|peer| PeerId(peer.id)).filter(|id| self.region.peer(*id).is_none());
        Self {
            leader: if is_peer(&self.leader) { self.leader } else { PeerId::INVALID },
            down: self.down.iter().copied().filter(is_peer).collect(),
            catching_up: self.catching_up.iter().copied().filter(is_peer).chain(added).collect(),
            failed_snapshots: self.failed_snapshots.iter().filter(|(id, _)| is_peer(id)).cloned().collect(),
            joint: region.is_joint(),
            frozen: self.frozen.filter(|_| region.region_epoch().version == self.version()),
            keys_estimated: self.keys_estimated || region.region_epoch().version != self.version(),
            region,
            ..*self
        }
    }

    /// This with another leader. The leader has all data, whatever its predecessor has reported about it.
    pub(super) fn led_by(&self, leader: PeerId) -> Self {
        let mut reported = self.clone();
        (reported.leader, reported.copying) = (leader, false);
        reported.catching_up.retain(|peer| *peer != leader);
        reported.down.retain(|peer| *peer != leader);
        reported
    }

    /// This with half of the size and load.
    pub(super) fn halved(&self) -> Self {
        let load = ReportedLoad { ops: self.load.ops / 2, written: self.load.written / 2 };
        Self {
            bytes: self.bytes / 2,
            keys: self.keys / 2,
            load,
            lease_bytes: self.lease_bytes.map(|bytes| bytes / 2),
            ..self.clone()
        }
    }
}
