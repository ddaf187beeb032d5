//! Clusters of hosts in temporary directories, and helpers for tests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::{ClusterId, PeerId, RegionId, Term};
use braid_proto::pb::{Domain, Peer, Region, RegionEpoch};
use braid_rows::DB;
use tempfile::TempDir;
use tokio::time::Instant;

use super::kv::{CF, Kv};
use super::net::{Net, Port};
use crate::config::{HostConfig, HostTiming};
use crate::liveness::store_liveness::{MonotonicTime, SupportConfig};
use crate::{Host, OpenError, PeerHandle, ProposalOutcome};

pub mod clock;
pub mod mpsc;

/// Longer than anything here takes on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub struct Node {
    pub host: Host,
    pub kv: Arc<Kv>,
}

pub struct Cluster {
    pub net: Arc<Net>,
    pub nodes: BTreeMap<u64, Node>,
    pub timing: HostTiming,
    pub keep_entries: u64,
    /// Raft workers and apply threads, for hosts started from now on.
    pub threads: (usize, usize),
    dir: TempDir,
}

/// Short ticks, and support in proportion.
pub fn timing() -> HostTiming {
    HostTiming {
        tick: Duration::from_millis(25),
        election_ticks: 20,
        log_gc: Duration::from_millis(50),
        purge: Duration::from_millis(200),
        support: SupportConfig {
            period: Duration::from_millis(400),
            interval: Duration::from_millis(80),
            grace: Duration::ZERO,
        },
        ..HostTiming::default()
    }
}

/// A region with one peer on each of `hosts`.
pub fn region(id: u64, start: &str, end: &str, hosts: &[u64]) -> Region {
    Region {
        id,
        start: start.to_owned().into(),
        end: end.to_owned().into(),
        epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: hosts.iter().map(|host| Peer::voter(id * 10 + host, *host)).collect(),
    }
}

/// Waits until `condition` returns a value.
pub fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "did not happen: {what}");
        clock::sleep(POLL_INTERVAL);
    }
}

/// Whether a round alone confirms the peer, now: the network of these tests delivers it and its response at once.
pub fn is_confirmed(handle: &PeerHandle, term: Term) -> bool {
    let rounds = &handle.0.senders.rounds;
    let round = rounds.next_round();
    if let Some(supporters) = handle.supporters(term) {
        rounds.wait(supporters, round, MonotonicTime::monotonic(), Box::new(|_| ()));
    }
    handle.is_confirmed(term, round)
}

/// Transfers leadership to the peer `to`.
pub fn transfer(handle: &PeerHandle, term: Term, to: u64) -> Result<(), String> {
    let (sender, receiver) = mpsc::channel();
    handle.transfer_leader(term, PeerId(to), Box::new(move |ended| _ = sender.send(ended)));
    receiver.recv().unwrap()
}

impl Cluster {
    /// `hosts` hosts without regions.
    pub fn new(hosts: u64) -> Self {
        clock::start();
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            net: Arc::default(),
            nodes: BTreeMap::new(),
            timing: timing(),
            keep_entries: 10_000,
            threads: (2, 2),
            dir,
        };
        (1..=hosts).for_each(|host| cluster.start(host));
        cluster
    }

    /// Three hosts with one region over all keys.
    pub fn three() -> Self {
        let cluster = Self::new(3);
        cluster.create(&[region(1, "", "", &[1, 2, 3])]);
        cluster
    }

    /// Like [`Self::new`], on real threads, for tests that count on one leader: its term and its support outlast a stall of some seconds.
    /// Replacing a lost leader takes as long.
    pub fn steady(hosts: u64) -> Self {
        clock::use_threads();
        let mut cluster = Self::new(0);
        cluster.timing.election_ticks *= 10;
        cluster.timing.support.period *= 10;
        (1..=hosts).for_each(|host| cluster.start(host));
        cluster
    }

    /// Like [`Self::three`], with [`Self::steady`] hosts.
    pub fn steady_three() -> Self {
        let cluster = Self::steady(3);
        cluster.create(&[region(1, "", "", &[1, 2, 3])]);
        cluster
    }

    pub fn create(&self, regions: &[Region]) {
        for (id, node) in &self.nodes {
            let own = regions.iter().filter(|region| region.peers.iter().any(|peer| peer.store_id == *id));
            node.host.create_regions(own.cloned().collect()).unwrap();
        }
    }

    pub fn folder(&self, host: u64) -> PathBuf {
        self.dir.path().join(host.to_string())
    }

    pub fn config(&self, host: u64) -> HostConfig {
        HostConfig {
            buffer: braid_rows::BufferOptions { bytes: 16 << 10, row_cache: None },
            workers: self.threads.0,
            appliers: self.threads.1,
            log_purge_bytes: 8 << 20,
            log_keep_entries: self.keep_entries,
            ..HostConfig::new(self.folder(host), Domain::Store, ClusterId(77), host)
        }
    }

    pub fn try_start(&mut self, host: u64) -> Result<(), OpenError> {
        let kv = Arc::new(Kv::default());
        // A thread that still delivers a frame to the stopped host keeps that host's directory locked.
        let opened = eventually(&format!("the directory of host {host} is unlocked"), || {
            let port = Arc::new(Port(Arc::clone(&self.net)));
            match Host::open_with(self.config(host), self.timing, Arc::clone(&kv) as _, port) {
                Err(OpenError::Locked { .. }) => None,
                opened => Some(opened),
            }
        })?;
        self.net.attach(host, opened.inbound());
        self.nodes.insert(host, Node { host: opened, kv });
        Ok(())
    }

    pub fn start(&mut self, host: u64) {
        self.try_start(host).unwrap();
    }

    pub fn stop(&mut self, host: u64) {
        self.net.detach(host);
        let node = self.nodes.remove(&host).unwrap();
        node.host.shutdown();
        // A simulated host holds the lock of its directory until the runtime has dropped its task.
        clock::sleep(POLL_INTERVAL);
    }

    /// Whether the state machine of region 1 on `host` was told of `event`, even if the peer is gone by now.
    pub fn heard(&self, host: u64, event: &super::kv::Event) -> bool {
        self.nodes[&host].kv.regions.get(&1).is_some_and(|region| region.events.lock().contains(event))
    }

    pub fn handle(&self, host: u64, region: u64) -> Option<PeerHandle> {
        self.nodes.get(&host)?.host.handle(RegionId(region))
    }

    /// Waits for a leader of `region` among `hosts` that may serve, because its first entry is applied.
    pub fn leader_among(&self, region: u64, hosts: &[u64]) -> (u64, PeerHandle, Term) {
        eventually(&format!("leader of r{region} among {hosts:?}"), || {
            hosts.iter().find_map(|host| {
                let handle = self.handle(*host, region)?;
                let term = handle.term();
                let events = self.nodes[host].kv.regions.get(&region)?.events.lock().clone();
                let told = events.contains(&super::kv::Event::Leader(term.0));
                (handle.is_leader(term) && told).then_some((*host, handle, term))
            })
        })
    }

    pub fn leader(&self, region: u64) -> (u64, PeerHandle, Term) {
        let hosts: Vec<u64> = self.nodes.keys().copied().collect();
        self.leader_among(region, &hosts)
    }

    /// Puts a value through the current leader, until it is applied.
    pub fn put(&self, region: u64, key: &str, value: &str) {
        let hosts: Vec<u64> = self.nodes.keys().copied().collect();
        self.put_among(region, key, value, &hosts);
    }

    pub fn put_among(&self, region: u64, key: &str, value: &str, hosts: &[u64]) {
        eventually(&format!("put {key}"), || {
            let (_, handle, term) = self.leader_among(region, hosts);
            (propose(&handle, term, key, value).recv().unwrap() == ProposalOutcome::Applied).then_some(())
        });
    }

    pub fn get(&self, host: u64, key: &str) -> Option<String> {
        get(&self.nodes[&host].host.db(), key)
    }

    pub fn await_value(&self, host: u64, key: &str, value: &str) {
        eventually(&format!("{key} = {value} on {host}"), || {
            (self.get(host, key).as_deref() == Some(value)).then_some(())
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Simulated hosts do not stop when they are dropped.
        while let Some(&host) = self.nodes.keys().next() {
            self.stop(host);
        }
    }
}

pub fn get(db: &DB, key: &str) -> Option<String> {
    let value = db.get_cf(db.cf_handle(CF).unwrap(), key).unwrap()?;
    Some(String::from_utf8(value).unwrap())
}

/// Proposes a put, and returns the receiver for its outcome.
pub fn propose(handle: &PeerHandle, term: Term, key: &str, value: &str) -> mpsc::Receiver<ProposalOutcome> {
    let (sender, receiver) = mpsc::channel();
    handle.propose(term, format!("{key}={value}").into(), Box::new(move |outcome| _ = sender.send(outcome)));
    receiver
}
