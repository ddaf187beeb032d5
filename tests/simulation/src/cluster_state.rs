//! What the checks of reports know about a simulated cluster: its machines, and which of them are unavailable.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::memory_disk::{DiskReplica, MemoryDisk};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Region, StoredLock};
use braid_store::engine::LOCKS;
use prost::Message as _;

use crate::disk_state::OnDiskRegions;
use crate::faults::RequestedFault;
use crate::health::FaultHistory;
use crate::machine;
use crate::net::{self, ComputerId};
use crate::server::SimMachine;

/// After this time, replicas ask a leader again that did not answer.
const CALMED: Duration = Duration::from_secs(3);
/// Within this time, the remaining servers have found new leaders.
const SETTLED: Duration = Duration::from_secs(10);

/// The real state of a cluster.
#[derive(Default)]
pub struct SimClusterState {
    machines: RefCell<Vec<Arc<SimMachine>>>,
    gone: RefCell<BTreeMap<ComputerId, Duration>>,
    /// Servers whose directory has ever changed. Their members need a leader to get their votes back, so they may have none while others
    /// are gone.
    refitted: RefCell<BTreeSet<ComputerId>>,
    /// The number of disturbed links, stuck disks and frozen servers. Requests to them hang.
    silent: Cell<i64>,
    /// How many of these are only slow, or keep breaking. No server can tell that it should avoid them.
    slow: Cell<i64>,
    /// When a fault of a server or a link last began or ended.
    changed: Cell<Duration>,
    /// Whether a process was killed, and its work in progress lost.
    ended: Cell<bool>,
    /// A server with a new fault, until the administrator reacts.
    troubled: Cell<Option<ComputerId>>,
    /// The server that is most likely to be behind the others.
    likely_lagging: Cell<Option<ComputerId>>,
    /// A fault that a client has called for, until it is dealt.
    requested_fault: Cell<Option<RequestedFault>>,
    /// The server whose hidden pause has begun.
    paused: Cell<Option<ComputerId>>,
    /// The members that lead placement, a bit for each, and since when.
    leaders: Cell<(u64, Duration)>,
    /// What the judge of `health` remembers.
    pub history: RefCell<FaultHistory>,
}

/// The time since which nothing has changed in a cluster. Servers may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SteadySince(Duration);

impl SimClusterState {
    /// A cluster in which the server `behind` always gets messages late, so requests that need it wait.
    pub fn new(behind: Option<ComputerId>) -> Self {
        let slow = Cell::new(behind.is_some().into());
        Self { likely_lagging: Cell::new(behind), silent: slow.clone(), slow, ..Self::default() }
    }

    /// Sets the servers.
    pub fn set(&self, machines: Vec<Arc<SimMachine>>) {
        self.machines.replace(machines);
    }

    /// One of the servers.
    pub fn machine(&self, server: ComputerId) -> Arc<SimMachine> {
        Arc::clone(&self.machines.borrow()[server as usize - 1])
    }

    /// Notes that a server is unavailable from now on.
    pub fn mark_unavailable(&self, server: ComputerId, now: Duration) {
        self.gone.borrow_mut().entry(server).or_insert(now);
        self.history.borrow_mut().record_fault(server, server, now);
        self.changed.set(now);
    }

    /// Notes that it is back.
    pub fn mark_available(&self, server: ComputerId, now: Duration) {
        self.gone.borrow_mut().remove(&server);
        self.changed.set(now);
    }

    /// Notes that a server starts with another directory.
    pub fn mark_data_dir_changed(&self, server: ComputerId) {
        self.refitted.borrow_mut().insert(server);
    }

    /// Notes that a link or a server accepts requests without answering them; false: it answers again.
    pub fn mark_unresponsive(&self, silent: bool, now: Duration) {
        self.silent.set(self.silent.get() + if silent { 1 } else { -1 });
        self.changed.set(now);
    }

    /// Notes that a disturbed link is only slow, or keeps breaking; false: that is over.
    pub fn mark_slow(&self, slow: bool) {
        self.slow.set(self.slow.get() + if slow { 1 } else { -1 });
    }

    /// Whether all servers answer in time, and have done so since shortly before `now`.
    pub fn all_responsive(&self, now: Duration) -> bool {
        self.silent.get() == 0 && self.changed.get() + CALMED <= now
    }

    /// Notes that a server has a fault, although its process runs.
    pub fn mark_faulty(&self, server: ComputerId) {
        self.troubled.set(Some(server));
        // Clients that are sent there need a proxy, and the administrator needs a store.
        if self.is_member(server) {
            self.likely_lagging.set(Some(server));
        }
    }

    fn is_member(&self, server: ComputerId) -> bool {
        self.machines.borrow()[server as usize - 1].has_member()
    }

    /// The server that is most likely to be behind the others: the last one with a fault, or one that always gets messages late.
    pub fn likely_lagging(&self) -> Option<ComputerId> {
        self.likely_lagging.get()
    }

    /// The store of the last server with a fault. Only the first caller gets it.
    pub fn take_faulty_store(&self) -> Option<u64> {
        self.store_of(self.troubled.take()?)
    }

    /// The store of a server, if it has registered.
    pub fn store_of(&self, server: ComputerId) -> Option<u64> {
        self.servers_by_store().into_iter().find(|(_, other)| *other == server).map(|(store, _)| store)
    }

    /// Has this fault dealt after the current turn.
    pub fn request_fault(&self, requested_fault: RequestedFault) {
        self.requested_fault.set(Some(requested_fault));
    }

    /// The fault that a client has called for. Only the first caller gets it.
    pub fn take_requested_fault(&self) -> Option<RequestedFault> {
        self.requested_fault.take()
    }

    /// Notes which server is paused.
    pub fn note_paused(&self, server: Option<ComputerId>) {
        self.paused.set(server);
    }

    /// Whether the hidden pause of `server` has begun.
    pub fn is_paused(&self, server: ComputerId) -> bool {
        self.paused.get() == Some(server)
    }

    /// Notes who leads placement. A member that is killed or cut off may seem to lead beside its successor.
    pub fn note_leaders(&self, now: Duration) {
        let bit = |machine: &Arc<SimMachine>| u64::from(machine.leads.load(Ordering::Relaxed)) << machine.number;
        let leaders: u64 = self.machines.borrow().iter().map(bit).sum();
        if leaders != self.leaders.get().0 {
            self.leaders.set((leaders, now));
        }
    }

    /// When placement's leader last changed.
    pub fn led_since(&self) -> Duration {
        self.leaders.get().1
    }

    /// Notes that a process was killed.
    pub fn ends(&self) {
        self.ended.set(true);
    }

    /// Whether any process was killed.
    pub fn has_ended(&self) -> bool {
        self.ended.get()
    }

    /// Whether nothing has changed for a long time, and nothing is slow. Links may be cut, disks stuck, and servers frozen.
    pub fn steady(&self, now: Duration) -> Option<SteadySince> {
        let steady = self.slow.get() == 0 && self.changed.get() + SETTLED <= now;
        steady.then(|| SteadySince(self.changed.get()))
    }

    /// Whether requests for `keys` at `server` have what they need: it is one of some working servers that all reach each other, and hold a
    /// majority of placement's group, of each region of the keys, and of the primary of each lock on them. The cluster must be steady.
    pub fn serves(&self, server: ComputerId, keys: &[KeyRange]) -> bool {
        let works = |server: &ComputerId| self.gone_since(*server).is_none() && !machine::has_stuck_disk(*server);
        let is_whole = |copyset: &BTreeSet<ComputerId>| {
            copyset.iter().all(|one| works(one) && copyset.iter().all(|other| !net::is_cut(*one, *other)))
        };
        self.copysets().filter(is_whole).any(|copyset| copyset.contains(&server) && self.copyset_serves(&copyset, keys))
    }

    /// Whether some servers hold a majority of placement's group and of each region, and no fault has touched them, or a link between
    /// them, at `since` or later.
    pub fn has_majority_since(&self, since: Duration) -> bool {
        let history = self.history.borrow();
        let has_majority =
            |copyset: BTreeSet<ComputerId>| self.has_placement(&copyset) && self.lost_ranges(&copyset).is_empty();
        self.copysets().filter(|copyset| history.has_spared(copyset, since)).any(has_majority)
    }

    /// Every set of servers, beginning with all of them.
    fn copysets(&self) -> impl Iterator<Item = BTreeSet<ComputerId>> {
        let count = self.machines.borrow().len() as u64;
        (0..1_u64 << count).rev().map(move |bits| (1..=count).filter(|number| bits >> (number - 1) & 1 == 1).collect())
    }

    fn copyset_serves(&self, copyset: &BTreeSet<ComputerId>, keys: &[KeyRange]) -> bool {
        let mut missing = self.lost_ranges(copyset);
        let is_stuck = |lock: &StoredLock| missing.iter().any(|lost| lost.contains(&lock.primary));
        let locked: Vec<_> = self.locks().into_iter().filter(is_stuck).flat_map(|lock| lock.ranges).collect();
        missing.extend(locked.into_iter().map(|range| KeyRange { start: range.start, end: range.end }));
        self.has_placement(copyset) && !missing.iter().any(|missing| keys.iter().any(|keys| keys.overlaps(missing)))
    }

    /// The same for all keys of the region that has the clients' `key`.
    pub fn serves_region_of(&self, server: ComputerId, key: &str) -> bool {
        let (truth, key) = (self.truth(), user_key(key.as_bytes()));
        self.serves(
            server,
            &truth.regions.values().map(Region::range).filter(|range| range.contains(&key)).collect::<Vec<_>>(),
        )
    }

    fn has_placement(&self, copyset: &BTreeSet<ComputerId>) -> bool {
        let members = self.machines.borrow().iter().filter(|machine| machine.has_member()).count();
        let all = 1..=self.machines.borrow().len() as u64;
        let mut voteless: BTreeSet<ComputerId> = all.filter(|server| !copyset.contains(server)).collect();
        if !voteless.is_empty() {
            voteless.extend(self.refitted.borrow().iter());
        }
        voteless.into_iter().filter(|server| self.is_member(*server)).count() * 2 < members
    }

    /// The ranges of the regions without a majority. Running replicas may not know of the last change of peers. Then they need a majority
    /// of the previous ones.
    fn lost_ranges(&self, copyset: &BTreeSet<ComputerId>) -> Vec<KeyRange> {
        let servers = self.servers_by_store();
        let is_gone = |store: u64| servers.get(&store).is_none_or(|server| !copyset.contains(server));
        let known = OnDiskRegions::from(self.of_stores(|server| copyset.contains(&server), MemoryDisk::replicas));
        let truth = self.truth();
        let unaware = known.without_quorum(is_gone).filter(|region| truth.regions.contains_key(&region.id));
        truth.without_quorum(is_gone).chain(unaware).map(Region::range).collect()
    }

    /// What `read` finds on the disks of the stores of some servers.
    fn of_stores<T>(&self, counts: impl Fn(ComputerId) -> bool, read: impl Fn(&MemoryDisk) -> Vec<T>) -> Vec<T> {
        let machines = self.machines.borrow();
        let running = machines.iter().filter(|machine| counts(machine.number));
        running.flat_map(|machine| read(&machine.dir.lock().disks[1])).collect()
    }

    /// The locks on the disks of the running servers.
    fn locks(&self) -> Vec<StoredLock> {
        let rows = self.of_stores(|server| self.gone_since(server).is_none(), |disk| disk.rows(LOCKS)).into_iter();
        rows.map(|(_, lock)| StoredLock::decode(&*lock).expect("the row of a lock")).collect()
    }

    /// The same locks, for a person who looks for the reason of a wait.
    pub fn describe_locks(&self) -> BTreeSet<String> {
        let describe = |lock: StoredLock| {
            let ranges: Vec<_> = lock.ranges.iter().map(|range| &range.start..&range.end).collect();
            format!("{ranges:?} with the primary {:?} at @{}", lock.primary, lock.revision).replace('"', "'")
        };
        self.locks().into_iter().map(describe).collect()
    }

    /// Since when a server has been away.
    pub fn gone_since(&self, server: ComputerId) -> Option<Duration> {
        self.gone.borrow().get(&server).copied()
    }

    /// Whether the server of a store has been away since before `then`.
    pub fn has_lost(&self, store: u64, then: Duration) -> bool {
        let since = self.servers_by_store().get(&store).and_then(|server| self.gone_since(*server));
        since.is_some_and(|since| since < then)
    }

    /// The servers by their stores' ids.
    pub fn servers_by_store(&self) -> BTreeMap<u64, ComputerId> {
        let store = |machine: &Arc<SimMachine>| Some((machine.dir.lock().registered?.store_id.0, machine.number));
        self.machines.borrow().iter().filter_map(store).collect()
    }

    /// The replicas that are or were on the stores' disks.
    pub fn replicas(&self) -> Vec<DiskReplica> {
        self.machines.borrow().iter().flat_map(|machine| machine.dir.lock().disks[1].replicas()).collect()
    }

    /// The applied indexes on the stores' disks, by store id and region id.
    pub fn applied_indexes(&self) -> BTreeMap<u64, BTreeMap<u64, u64>> {
        let applied = |server| self.machine(server).dir.lock().disks[1].applied_indexes();
        self.servers_by_store().into_iter().map(|(store, server)| (store, applied(server))).collect()
    }

    /// What is on the stores' disks now.
    pub fn truth(&self) -> OnDiskRegions {
        OnDiskRegions::from(self.replicas())
    }
}
