//! Crashes of a host, by killing the process or cutting the power, after each write to its disk.
//!
//! Three hosts run in one thread, with a simulated clock and simulated randomness. So all runs are the same until the disk of the third
//! host ends its process. The host is then opened again, and the run continues to its end. There is one run for each write of the log and
//! of the database. So whatever is written before something else must be correct without it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::id::{ClusterId, PeerId, RegionId, StoreId, Term};
use braid_proto::pb::{Domain, Peer, RaftFrame, RaftMessage, Region};
use braid_scripts::rng::TestRng;
use braid_world::world::{self, SimulatedEnv};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Node, get, region, timing};
use super::conf_change::voters;
use super::kv::{Event, Kv, assert_indexed};
use super::net::is;
use crate::config::HostConfig;
use crate::memory_disk::{MemoryDisk, unmount_all};
use crate::meta::{ApplyState, HostKey};
use crate::{Host, Inbound, PeerChange, PeerHandle, ProposalOutcome, SnapshotStream, SplitSpec, Transport};

/// The host that crashes.
const STRUCK: u64 = 3;
/// The longest that a run may take, in simulated time.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for an answer. A process that has ended gives none.
const ANSWER: Duration = Duration::from_millis(500);
/// How long it takes to deliver a raft snapshot.
const TRAVEL: Duration = Duration::from_millis(60);

struct World {
    begun: Instant,
    dice: RefCell<TestRng>,
}

impl SimulatedEnv for World {
    fn clock(&self) -> u64 {
        1_000_000_000_000 + self.begun.elapsed().as_nanos() as u64
    }

    fn random_u64(&self) -> u64 {
        self.dice.borrow_mut().draw()
    }
}

/// The network between the hosts. Entries that follow a raft snapshot arrive together with it.
#[derive(Default)]
struct Wire {
    hosts: Mutex<BTreeMap<u64, Arc<dyn Inbound>>>,
    /// The host that is cut off; 0 if none is.
    away: AtomicU64,
    /// Entries for hosts to which a raft snapshot is being delivered.
    behind: Mutex<BTreeMap<u64, Vec<RaftFrame>>>,
    /// Raft snapshots that arrived together with entries.
    accompanied: AtomicUsize,
}

impl Wire {
    fn inbound_of(&self, frame: &RaftFrame) -> Option<Arc<dyn Inbound>> {
        let away = self.away.load(Ordering::SeqCst);
        let is_cut = [frame.from_host, frame.to_host].contains(&away);
        self.hosts.lock().get(&frame.to_host).filter(|_| !is_cut).cloned()
    }

    fn deliver(&self, frame: RaftFrame) {
        if let Some(inbound) = self.inbound_of(&frame) {
            inbound.receive(frame);
        }
    }

    /// Removes the entries from a frame if they have to wait for a raft snapshot.
    fn hold_back(&self, frame: &mut RaftFrame) {
        let mut behind = self.behind.lock();
        let Some(waiting) = behind.get_mut(&frame.to_host) else { return };
        let appends = |message: &mut RaftMessage| {
            is(&Message::parse_from_bytes(&message.message).expect("a raft message"), MessageType::MsgAppend)
        };
        let messages: Vec<RaftMessage> = frame.messages.extract_if(.., appends).collect();
        if !messages.is_empty() {
            waiting.push(RaftFrame { messages, support: None, round: 0, round_response: None, ..frame.clone() });
        }
    }
}

struct Port(Arc<Wire>);

impl Transport for Port {
    fn send(&self, mut frame: RaftFrame) -> bool {
        let wire = Arc::clone(&self.0);
        if wire.inbound_of(&frame).is_none() {
            return false;
        }
        wire.hold_back(&mut frame);
        tokio::spawn(async move {
            sleep(Duration::from_millis(1)).await;
            wire.deliver(frame);
        });
        true
    }

    fn send_snapshot(
        &self,
        frame: RaftFrame,
        mut data: SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        let wire = Arc::clone(&self.0);
        tokio::spawn(async move {
            let Some(inbound) = wire.inbound_of(&frame) else {
                return done(Err("the host cannot be reached".to_owned()));
            };
            let (frame, dir) = data.save(frame, inbound.snapshot_dir()).expect("room");
            wire.behind.lock().entry(frame.to_host).or_default();
            done(Ok(()));
            sleep(TRAVEL).await;
            let entries = wire.behind.lock().remove(&frame.to_host).unwrap_or_default();
            wire.accompanied.fetch_add(usize::from(!entries.is_empty()), Ordering::SeqCst);
            inbound.receive_snapshot(frame, dir.keep());
            entries.into_iter().for_each(|frame| wire.deliver(frame));
        });
    }
}

/// A kind of crash: which of the writes that were not synced survive.
#[derive(Clone, Copy, Debug, PartialEq)]
enum CrashKind {
    /// The process was killed: all of them.
    Killed,
    /// The power failed: none of them. Only synced writes are counted, because a crash after any other write has the same effect.
    PowerFailed,
}

struct Run {
    wire: Arc<Wire>,
    dir: TempDir,
    nodes: BTreeMap<u64, Node>,
    disks: BTreeMap<u64, MemoryDisk>,
    end: CrashKind,
    /// After how many writes the struck host crashes.
    last: u64,
    writes: Arc<AtomicU64>,
    is_over: bool,
    acknowledged: BTreeSet<String>,
}

/// Asks a question that may get no answer, because the process may end first.
async fn ask<T: Send + 'static>(question: impl FnOnce(Box<dyn FnOnce(T) + Send>)) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    question(Box::new(move |answer| _ = sender.send(answer)));
    timeout(ANSWER, receiver).await.ok()?.ok()
}

impl Run {
    fn new(end: CrashKind, last: u64) -> Self {
        let disks: BTreeMap<u64, MemoryDisk> = (1..=3).map(|host| (host, MemoryDisk::default())).collect();
        let writes = disks[&STRUCK].end_after(last, end == CrashKind::PowerFailed);
        let (dir, is_over) = (tempfile::tempdir().expect("a folder"), false);
        let (wire, nodes, acknowledged) = Default::default();
        let mut run = Self { wire, dir, nodes, disks, end, last, writes, is_over, acknowledged };
        for host in 1..=3 {
            run.disks[&host].mount(&run.dir.path().join(host.to_string()));
            run.start(host);
        }
        run
    }

    /// Runs a step in the process of the struck host. Returns `None` if the disk has ended the process.
    fn survives<T>(&mut self, step: impl FnOnce(&mut Self) -> T) -> Option<T> {
        match catch_unwind(AssertUnwindSafe(|| step(self))) {
            Ok(done) => Some(done),
            Err(_) if self.is_struck() => None,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Whether the disk has ended the process, which has not been started again yet.
    fn is_struck(&self) -> bool {
        !self.is_over && self.writes.load(Ordering::SeqCst) >= self.last
    }

    fn start(&mut self, host: u64) {
        let directory = self.dir.path().join(host.to_string());
        // So small that there are spills between the synced writes.
        let buffer = braid_rows::BufferOptions { bytes: 128, row_cache: None };
        let config = HostConfig {
            buffer,
            workers: 2,
            appliers: 2,
            log_keep_entries: 20,
            ..HostConfig::new(directory, Domain::Store, ClusterId(7), host)
        };
        let open = |run: &mut Self| {
            let kv = Arc::new(Kv::default());
            let port = Arc::new(Port(Arc::clone(&run.wire)));
            let host = Host::open_with(config.clone(), timing(), Arc::clone(&kv) as _, port);
            Node { host: host.expect("it opens after any crash"), kv }
        };
        let node = loop {
            match self.survives(open) {
                Some(node) => break node,
                None => self.end(false),
            }
        };
        self.wire.hosts.lock().insert(host, node.host.inbound());
        self.nodes.insert(host, node);
    }

    /// Handles the end of the struck host's process. `works` is true if the host's task has not noticed it.
    fn end(&mut self, works: bool) {
        self.is_over = true;
        self.wire.hosts.lock().remove(&STRUCK);
        let end = self.end;
        self.disks[&STRUCK].end(&mut |unsynced| if end == CrashKind::Killed { unsynced } else { 0 });
        let node = self.nodes.remove(&STRUCK);
        if let Some(node) = node.filter(|_| works) {
            self.wire.away.store(STRUCK, Ordering::SeqCst);
            node.host.shutdown();
            self.wire.away.store(0, Ordering::SeqCst);
        }
    }

    /// Stops the struck host properly, and starts it again.
    async fn restart(&mut self) {
        if !self.is_struck() {
            match self.survives(|run| run.nodes[&STRUCK].host.shutdown()) {
                Some(()) => drop(self.nodes.remove(&STRUCK)),
                None => self.end(false),
            }
        }
        self.rest().await;
    }

    /// Lets a moment pass, and starts the struck host if it is down.
    async fn rest(&mut self) {
        if self.is_struck() {
            self.end(false);
        }
        // Meanwhile the task of an ended process is dropped, and with it the lock of its directory.
        sleep(Duration::from_millis(3)).await;
        if !self.nodes.contains_key(&STRUCK) {
            self.start(STRUCK);
        }
    }

    fn handle(&self, host: u64, region: u64) -> Option<PeerHandle> {
        self.nodes.get(&host)?.host.handle(RegionId(region))
    }

    /// The leader of `region`, if there is one that may serve.
    fn leads(&self, region: u64) -> Option<(u64, PeerHandle, Term)> {
        self.nodes.iter().find_map(|(host, node)| {
            let handle = self.handle(*host, region)?;
            let term = handle.term();
            let told = node.kv.regions.get(&region)?.events.lock().contains(&Event::Leader(term.0));
            (handle.is_leader(term) && told).then_some((*host, handle, term))
        })
    }

    async fn leader(&mut self, region: u64) -> (u64, PeerHandle, Term) {
        loop {
            self.rest().await;
            if let Some(leader) = self.leads(region) {
                return leader;
            }
        }
    }

    /// Puts all of `keys`, at once.
    async fn put(&mut self, region: u64, keys: impl IntoIterator<Item = String>) {
        let mut left: Vec<String> = keys.into_iter().collect();
        while !left.is_empty() {
            let (_, handle, term) = self.leader(region).await;
            let propose = |key: String| {
                let (sender, receiver) = oneshot::channel();
                handle.propose(term, format!("{key}=v").into(), Box::new(move |outcome| _ = sender.send(outcome)));
                (key, receiver)
            };
            let asked: Vec<_> = left.drain(..).map(propose).collect();
            for (key, receiver) in asked {
                match timeout(ANSWER, receiver).await {
                    Ok(Ok(ProposalOutcome::Applied)) => _ = self.acknowledged.insert(key),
                    _ => {
                        left.push(key);
                        self.rest().await;
                    }
                }
            }
        }
    }

    fn has(&self, host: u64, key: &str) -> bool {
        self.nodes.get(&host).is_some_and(|node| get(&node.host.db(), key).is_some())
    }

    /// Requests a change of region 2's peers until `is_made` returns true.
    async fn change(&mut self, change: PeerChange, is_made: impl Fn(&Region) -> bool) {
        loop {
            let (host, handle, term) = self.leader(2).await;
            let region = handle.region();
            if is_made(&region) && region.peers.iter().all(|peer| !peer.changing) {
                return;
            }
            if host == STRUCK {
                let to = region.peer_on(StoreId(1)).expect("it stays").id;
                ask(|done| handle.transfer_leader(term, PeerId(to), done)).await;
            } else {
                let epoch = region.region_epoch();
                ask(|done| handle.propose_change(term, epoch, change.clone(), done)).await;
            }
        }
    }

    /// Cuts off the struck host until the others have truncated entries that it needs, and then lets it catch up.
    async fn fall_behind(&mut self, regions: &[(u64, &str)]) {
        self.wire.away.store(STRUCK, Ordering::SeqCst);
        for (region, prefix) in regions {
            self.put(*region, (0..100).map(|n| format!("{prefix}{n}"))).await;
            let known = self.handle(STRUCK, *region).map_or(0, |handle| handle.applied_index());
            let truncated = |run: &Self| {
                let rows = run.nodes[&run.leads(*region)?.0].host.db();
                let state =
                    rows.get_cf(rows.cf_handle("host")?, HostKey::ApplyState(*region).encode()).expect("readable");
                ApplyState::decode(&state?).map(|state| state.truncated_index)
            };
            while truncated(self).is_none_or(|index| index <= known + 20) {
                self.rest().await;
            }
        }
        self.wire.away.store(0, Ordering::SeqCst);
        for (region, prefix) in regions {
            let mut more = 100;
            while !self.has(STRUCK, &format!("{prefix}99")) {
                self.put(*region, [format!("{prefix}{more}")]).await;
                more += 1;
            }
        }
    }

    async fn split(&mut self) {
        loop {
            let (_, handle, term) = self.leader(1).await;
            if handle.region().end == "m" {
                return;
            }
            let spec = SplitSpec { key: "m".into(), child_id: RegionId(2), child_peer_ids: vec![21, 22, 23] };
            ask(|done| handle.propose_split(term, spec, done)).await;
        }
    }

    /// Merges region 2 into region 1.
    async fn merge(&mut self) {
        loop {
            let (_, target, term) = self.leader(1).await;
            if target.region().end.is_empty() {
                return;
            }
            let Some((_, source, source_term)) = self.leads(2) else { continue };
            let Some(frozen) = source.frozen() else {
                ask(|done| source.propose_freeze(source_term, (*target.region()).clone(), done)).await;
                continue;
            };
            if (1..=3).all(|host| self.handle(host, 2).is_some_and(|peer| peer.frozen_durably() == Some(frozen))) {
                ask(|done| target.propose_merge(term, (*source.region()).clone(), done)).await;
            }
        }
    }

    /// Describes every peer, for runs that do not finish.
    fn describe(&self) -> String {
        let mut text = String::new();
        for (host, node) in &self.nodes {
            for handle in node.host.handles() {
                let (region, leader) = (handle.region(), handle.leader().map(|leader| leader.id));
                let (applied, frozen) = (handle.applied_index(), handle.frozen().is_some());
                let failed = handle.failed_snapshots();
                _ = write!(text, "\n{host}: {region:?} {} applied {applied}, leader {leader:?}", handle.term());
                _ = write!(text, ", frozen {frozen}, {failed:?}");
            }
        }
        text
    }

    /// Everything that the regions go through in a run.
    async fn live(&mut self) {
        let whole = region(1, "", "", &[1, 2, 3]);
        for host in 1..=3 {
            loop {
                let create = |run: &mut Self| run.nodes[&host].host.create_regions(vec![whole.clone()]);
                match self.survives(create) {
                    Some(Ok(())) => break,
                    Some(Err(_)) => {}
                    None => self.end(true),
                }
                self.rest().await;
            }
        }
        self.put(1, ["a".to_owned(), "x".to_owned()]).await;
        self.split().await;
        self.fall_behind(&[(1, "b"), (2, "y")]).await;
        self.restart().await;
        self.put(2, ["z".to_owned()]).await;
        let here = |region: &Region| region.peer_on(StoreId(STRUCK)).copied();
        self.change(voters(&[], &[STRUCK]), |region| here(region).is_none_or(|peer| peer.learner)).await;
        self.change(PeerChange::Remove(StoreId(STRUCK)), |region| here(region).is_none()).await;
        self.change(PeerChange::AddLearner(Peer::learner(53, STRUCK)), |region| here(region).is_some()).await;
        self.change(voters(&[STRUCK], &[]), |region| here(region).is_some_and(|peer| !peer.learner)).await;
        self.merge().await;
        self.put(1, ["c".to_owned(), "xx".to_owned()]).await;
    }

    /// Checks that no acknowledged write is missing anywhere, and that no replica was given up.
    async fn check(&mut self) {
        for host in 1..=3 {
            while !self.acknowledged.iter().all(|key| self.has(host, key)) {
                self.rest().await;
            }
            let node = &self.nodes[&host];
            assert_eq!(node.host.lost_peers(), [], "host {host} has given up peers");
            assert!(!self.dir.path().join(host.to_string()).join("lost").exists());
            assert_indexed(&node.host);
        }
    }
}

/// Does one run, with a crash after write `last` of the struck host. Returns how many writes there were, and how many raft snapshots
/// arrived together with entries.
fn run(end: CrashKind, last: u64) -> (u64, usize) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime");
    let done = runtime.block_on(async {
        world::simulate(Some(Rc::new(World { begun: Instant::now(), dice: RefCell::new(TestRng::new(11)) })));
        let mut run = Run::new(end, last);
        let lived = timeout(RUN_TIMEOUT, async {
            run.live().await;
            run.check().await;
        });
        let ended = lived.await;
        let seen = (run.writes.load(Ordering::SeqCst), run.wire.accompanied.load(Ordering::SeqCst));
        ended.map(|()| seen).map_err(|_| run.describe())
    });
    drop(runtime);
    world::simulate(None);
    unmount_all();
    done.unwrap_or_else(|peers| panic!("{end:?} after write {last}: the run does not finish{peers}"))
}

/// Does one run for each write.
fn strike_after_each(end: CrashKind) {
    let (writes, accompanied) = run(end, u64::MAX);
    assert!(accompanied > 0, "no raft snapshot has come together with entries");
    for last in 1..=writes {
        if let Err(panic) = catch_unwind(|| run(end, last)) {
            eprintln!("{end:?} after write {last} of {writes}");
            resume_unwind(panic);
        }
    }
}

#[test]
fn whatever_was_written_is_true_if_the_process_ends_there() {
    strike_after_each(CrashKind::Killed);
}

#[test]
fn synced_state_survives_power_failure() {
    strike_after_each(CrashKind::PowerFailed);
}
