//! The configuration of a host, and the intervals and limits that its parts have to agree on.

use std::path::PathBuf;
use std::time::Duration;

use braid_proto::election_timing::{self, ElectionTiming};
use braid_proto::id::ClusterId;
use braid_proto::pb::Domain;
use braid_rows::BufferOptions;
use braid_world::world;

use crate::liveness::store_liveness::SupportConfig;

/// Limit for sending raft snapshots, and for receiving them, until placement has sent `move-bytes-per-second`.
pub const SNAPSHOT_BYTES_PER_SECOND: u64 = 100 << 20;

/// The stricter of two limits, where 0 is none.
pub(crate) fn lower_rate(one: u64, other: u64) -> u64 {
    [one, other].into_iter().filter(|rate| *rate > 0).min().unwrap_or(0)
}

/// The most raft workers of a host, and the most apply threads.
pub const THREADS_MAX: usize = 16;

/// Length of one raft tick. Heartbeats and elections are counted in ticks.
pub const TICK: Duration = Duration::from_millis(100);
/// How long a host promises to support another one after it has received the request: two ticks less than the shortest election timeout.
pub const SUPPORT: Duration = Duration::from_millis(800);
/// How often support is asked for. Three requests fit into one support period, so one lost message costs nothing.
pub const SUPPORT_INTERVAL: Duration = Duration::from_millis(250);

const _: () = assert!(SUPPORT.as_millis() + 2 * TICK.as_millis() <= election_timing::TIMEOUT.as_millis());
const _: () = assert!(TICK.as_millis() <= election_timing::HEARTBEAT.as_millis());
const _: () = assert!(SUPPORT_INTERVAL.as_millis() * 3 <= SUPPORT.as_millis());

/// Limits on the raft entries that wait in memory. The defaults are the largest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftQueues {
    /// Bytes of committed entries that may wait for the apply threads, over all regions.
    pub apply_bytes_max: usize,
    /// Unacknowledged appends of a region to one follower. They wait in the transport, or in the memory of a slow follower.
    pub appends_max: usize,
}

impl Default for RaftQueues {
    fn default() -> Self {
        Self { apply_bytes_max: 64 << 20, appends_max: 256 }
    }
}

impl RaftQueues {
    /// An append with a full batch of large writes.
    const APPEND_BYTES: usize = 4 << 20;

    /// Limits each of the two queues to `bytes`, but leaves room for four appends, so that replication stays pipelined.
    pub fn within(bytes: usize) -> Self {
        let (bytes, largest) = (bytes.max(4 * Self::APPEND_BYTES), Self::default());
        Self {
            apply_bytes_max: bytes.min(largest.apply_bytes_max),
            appends_max: (bytes / Self::APPEND_BYTES).min(largest.appends_max),
        }
    }

    /// The memory that they take when the apply queue and the window of one follower are full.
    pub fn bytes(self) -> usize {
        self.apply_bytes_max + self.appends_max * Self::APPEND_BYTES
    }

    /// A follower with so many bytes to apply takes no more entries, which leaves room in the apply queue for other regions.
    pub(crate) fn backlog_bytes_max(self) -> usize {
        self.apply_bytes_max / 4
    }
}

#[derive(Clone, Debug)]
pub struct HostConfig {
    /// Directory of this host; `log/` (raft-engine), `kv/` (RocksDB) and `snap/` are created in it.
    pub dir: PathBuf,
    /// Kind of host; part of every frame.
    pub domain: Domain,
    /// Cluster it belongs to; frames of another cluster are rejected.
    pub cluster_id: ClusterId,
    /// Store id, or member id of a placement member: `Peer::store_id` of its peers.
    pub host_id: u64,
    /// Lowest incarnation of this start, at least 1; each start increases it by one. Others ignore a host whose incarnation is lower than
    /// before. So a host that may get another directory and keep its id must start above the last incarnation of the old directory.
    pub first_incarnation: u64,
    /// Raft workers. Each region belongs to one.
    pub workers: usize,
    /// Apply threads. Each region belongs to one. Nothing in the directory depends on either number.
    pub appliers: usize,
    /// Bytes of the block cache for the host's own column family, at most 8 MiB. The machine's column families have their own options.
    pub block_cache_bytes: usize,
    /// Bytes of a RocksDB memtable, likewise. The write-ahead log is limited to twice as much.
    pub memtable_bytes: usize,
    /// The database's write buffer.
    pub buffer: BufferOptions,
    pub queues: RaftQueues,
    /// Files that the database may keep open beyond its usual share of the process's limit. The caller has reserved them.
    pub more_open_files: u64,
    /// Bytes of raft log after which old files are purged (raft-engine `purge_threshold`).
    pub log_purge_bytes: u64,
    /// Entries of a region's log that are kept for followers that lag; a follower that needs more gets a snapshot.
    pub log_keep_entries: u64,
    /// Bytes of a region's log, likewise.
    pub log_keep_bytes: u64,
    /// This host's own ceiling for [`crate::Host::set_move_rate`]; 0: none.
    pub snapshot_bytes_per_second: u64,
}

impl HostConfig {
    /// A host in `dir` with limits that suit a small cluster; everything can be changed afterwards.
    pub fn new(dir: PathBuf, domain: Domain, cluster_id: ClusterId, host_id: u64) -> Self {
        Self {
            dir,
            domain,
            cluster_id,
            host_id,
            first_incarnation: 1,
            workers: 1,
            appliers: 1,
            block_cache_bytes: 64 << 20,
            memtable_bytes: 32 << 20,
            buffer: BufferOptions::default(),
            queues: RaftQueues::default(),
            more_open_files: 0,
            log_purge_bytes: 1 << 30,
            log_keep_entries: 20_000,
            log_keep_bytes: 256 << 20,
            snapshot_bytes_per_second: 0,
        }
    }
}

/// Intervals and timeouts of a host. Elections follow the settings of the process ([`election_timing`]); tests shorten the ticks.
#[derive(Clone, Copy, Debug)]
pub struct HostTiming {
    pub tick: Duration,
    /// Ticks between a leader's heartbeats: about a round trip. Candidates take turns at such distances.
    pub heartbeat_ticks: usize,
    /// Ticks without a leader before a follower campaigns.
    pub election_ticks: usize,
    /// How often a leader considers truncating its region's log.
    pub log_gc: Duration,
    /// How often files of truncated log are deleted, if the log is large.
    pub purge: Duration,
    /// Silence after which a peer is reported as down.
    pub peer_down: Duration,
    /// Time without a leader after which a peer doubts that it is still a member of its region.
    pub leader_missing: Duration,
    /// How long hosts support each other, and how often they ask.
    pub support: SupportConfig,
}

impl Default for HostTiming {
    fn default() -> Self {
        Self::of(election_timing::current())
    }
}

impl HostTiming {
    pub fn of(elections: ElectionTiming) -> Self {
        let ticks = |time: Duration| time.as_millis() / TICK.as_millis();
        Self {
            tick: TICK,
            // Rounded down, and the timeout up, so that it stays at least five times as long.
            heartbeat_ticks: ticks(elections.heartbeat()) as usize,
            election_ticks: ticks(elections.timeout() + TICK - Duration::from_millis(1)) as usize,
            log_gc: Duration::from_secs(5),
            purge: Duration::from_secs(10),
            peer_down: Duration::from_secs(10),
            leader_missing: world::span(Duration::from_secs(60)),
            support: SupportConfig {
                grace: elections.timeout() - election_timing::TIMEOUT,
                ..SupportConfig::default()
            },
        }
    }

    /// Length of the shortest election timeout.
    pub fn election(&self) -> Duration {
        self.tick * self.election_ticks as u32
    }
}

/// Number of ticks in which the patrol wakes every sleeping peer once.
pub(crate) const PATROL_TICKS: u64 = 6000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Every pair of settings that a server can start with, in steps of 70 ms.
    fn all() -> impl Iterator<Item = ElectionTiming> {
        let ms = |ms: u64| Duration::from_millis(ms);
        (1..=10_000).step_by(70).flat_map(move |heartbeat| {
            (5 * heartbeat..=50_000).step_by(70).map(move |timeout| ElectionTiming::new(ms(heartbeat), ms(timeout)))
        })
    }

    #[test]
    fn support_period_is_independent_of_election_settings() {
        let usual = HostTiming::of(ElectionTiming::default());
        assert_eq!((usual.heartbeat_ticks, usual.election_ticks, usual.support.grace), (1, 10, Duration::ZERO));
        for elections in all() {
            let timing = HostTiming::of(elections);
            assert_eq!(
                (timing.tick, timing.support.period, timing.support.interval),
                (TICK, SUPPORT, SUPPORT_INTERVAL)
            );
            assert!(timing.election() > SUPPORT, "{elections:?}");
        }
    }

    #[test]
    fn a_follower_misses_several_heartbeats_before_it_campaigns() {
        for elections in all() {
            let timing = HostTiming::of(elections);
            assert!(timing.heartbeat_ticks >= 1, "{elections:?}");
            assert!(timing.election_ticks >= 5 * timing.heartbeat_ticks, "{elections:?}");
            assert!(timing.election() >= elections.timeout(), "{elections:?}");
            assert!(timing.election() < elections.timeout() + TICK, "{elections:?}");
            // It stays with an unresponsive leader until just before its own timeout, and never longer.
            let stays = timing.support.period + timing.support.grace;
            assert!(stays + 2 * TICK <= timing.election(), "{elections:?}");
        }
    }
}
