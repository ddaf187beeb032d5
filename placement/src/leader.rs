//! What the services of a member share: configuration, replicated state, sequencer, and the leader's memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use braid_common::generation::{Generation, GenerationTracker};
use braid_host::{Host, PeerHandle};
use braid_planner::RegionMap;
use braid_proto::id::{ClusterId, StoreId, Term};
use braid_proto::pb::placement_command::Op;
use braid_proto::pb::{AllocateIds, HoldPeers, MemberResponse, PlacementHeader, Region, StateSummary, Store};
use braid_world::{crashes, world};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, OwnedMutexGuard, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::bootstrap::Plan;
use crate::chronicle::Chronicle;
use crate::dispatch::{Dispatch, Setup};
use crate::heat::Heat;
use crate::last_hour::LastHour;
use crate::local_sequencer::LocalSequencer;
use crate::machine::{ProposeError, REGION, Replica, Role};
use crate::membership::others::{Others, Says};
use crate::membership::own_folder::OwnFolder;
use crate::membership::roll::{self, MemberConfig};
use crate::orders::StoreOrders;
use crate::overview::{Addresses, Overview};
use crate::presence::Presence;
use crate::recovery::census::CensusTaker;
use crate::state::{Applied, State, StoreRecord};
use crate::user_followers::{Followers, News};

/// How long a change waits for the previous one.
const TURN_WAIT_MAX: Duration = Duration::from_secs(5);

/// Why the replicated state was not changed.
#[derive(Debug, Error)]
pub enum CommitError {
    /// The operation was not committed, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state machine refused it, or the previous change takes too long.
    #[error("{0}")]
    Refused(String),
}

/// What a leader has learned in its term. It is not replicated, because stores and proxies report everything again to the next leader.
#[derive(Debug)]
pub struct Memory {
    term: Term,
    /// Which processes are alive.
    pub presence: Presence,
    /// Where the regions are, and how they move.
    pub dispatch: Dispatch,
    /// A client is waiting until stores have dropped all history below this revision. 0: none has asked for that. Stores learn it from the
    /// responses to their heartbeats. A client that still waits asks the next leader again.
    pub drop_below: i64,
    /// The load of the regions over time.
    pub heat: Heat,
    /// Whether anything was ever written to a replica, according to the stores.
    pub is_used: bool,
    /// Valid after [`Self::survey`].
    pub overview: Overview,
    addresses: Addresses,
    /// What the stores hold, for recoveries.
    pub census: CensusTaker,
    /// The process that has last registered for each store.
    pub registered_lives: BTreeMap<StoreId, u64>,
}

impl Memory {
    /// Nothing is known yet. The cluster started with the regions `first`.
    fn new(term: Term, setup: &Setup, first: Vec<Region>) -> Self {
        let now = Instant::now();
        Self {
            term,
            presence: Presence::new(now),
            dispatch: Dispatch::new(setup, first, now),
            drop_below: 0,
            heat: Heat::default(),
            is_used: false,
            overview: Overview::default(),
            addresses: Addresses::default(),
            census: CensusTaker::default(),
            registered_lives: BTreeMap::new(),
        }
    }

    /// Looks at all stores, unless that was done a moment ago.
    pub fn survey(&mut self, state: &State, now: Instant) {
        if self.overview.is_valid(now) {
            return;
        }
        self.overview = Overview::of(state, &self.presence, self.map(), now);
        // Others may have to reach a removed store that is back.
        let there =
            |record: &&StoreRecord| record.removed.is_none() || self.presence.speaks(StoreId(record.store.id), now);
        let stores = state.stores().filter(there).map(|record| &record.store);
        let stores: Vec<(StoreId, &str)> = stores.map(|store| (StoreId(store.id), store.peer_addr.as_str())).collect();
        self.addresses.set(&stores);
    }

    /// The stores whose addresses a process with the version `known` lacks, and its version afterwards. As of the last [`Self::survey`].
    pub fn stores_since(&self, state: &State, known: u64) -> (Vec<Store>, u64) {
        let records = self.addresses.since(known).into_iter().filter_map(|id| state.store(id));
        (records.map(StoreRecord::as_seen).collect(), self.addresses.version())
    }

    pub fn map(&self) -> &RegionMap {
        self.dispatch.planner().map()
    }
}

/// Everything that the services of a member share.
pub struct Shared {
    pub cluster_id: ClusterId,
    pub member: u64,
    /// The members from `--initial-cluster`, or those that the folder remembers.
    pub founders: Vec<MemberConfig>,
    /// Replicas that each region should have if there are enough stores.
    pub replicas_max: usize,
    pub has_peer_tls: bool,
    /// The plan for the first regions.
    pub plan: Plan,
    /// The initial configuration of the schedulers.
    pub setup: Setup,
    /// The replicated state.
    pub replica: Arc<Replica>,
    pub sequencer: Arc<LocalSequencer>,
    /// What proxies and stores have reported about the last hour.
    pub last_hour: LastHour,
    /// Events, and how far replicas have been compared.
    pub chronicle: Chronicle,
    /// When this member was opened, in milliseconds since 1970.
    pub opened_ms: u64,
    pub orders: Arc<dyn StoreOrders>,
    pub folder: OwnFolder,
    /// Whether this start has to make the member the only one. Set before other members can ask.
    pub is_forced: AtomicBool,
    /// The state that it had when this start made it the only member.
    pub forced_from: OnceLock<StateSummary>,
    /// Whether its log may lack entries that were committed, and it has not made up for them yet ([`crate::alone`]).
    pub has_lost: watch::Sender<bool>,
    /// The newest generation that its process has heard of.
    pub generations: GenerationTracker,
    /// Why it has to end, if placement has gone on without it.
    pub left_behind: watch::Sender<Option<&'static str>>,
    /// Asks the other members.
    pub others: Arc<dyn Others>,
    /// The raft host, once it is open.
    pub host: OnceLock<Weak<Host>>,
    /// Held while a member is being admitted or removed.
    pub joining: tokio::sync::Mutex<()>,
    /// See [`Self::turn`].
    changing: Arc<tokio::sync::Mutex<()>>,
    /// Whether this member has been removed from the cluster.
    pub removed: watch::Sender<bool>,
    /// Whether it has taken part in the group since it was opened.
    pub has_taken_part: watch::Sender<bool>,
    /// A report has arrived that a new cluster, or an order in progress, may be waiting for.
    pub news: Notify,
    /// There may be orders to send.
    pub work: Notify,
    /// A recovery is under way, or fenced replicas wait for one.
    pub recovering: Notify,
    /// Changes of users and roles.
    pub users: News,
    memory: Mutex<Memory>,
    followers: Mutex<(Term, Followers)>,
}

impl Shared {
    /// The parts of a member that has not heard anything yet.
    #[allow(clippy::too_many_arguments, reason = "each is a part of its own, and it is called in one place")]
    pub fn new(
        cluster_id: ClusterId,
        member: u64,
        founders: Vec<MemberConfig>,
        replicas_max: usize,
        has_peer_tls: bool,
        plan: Plan,
        setup: Setup,
        replica: Arc<Replica>,
        sequencer: Arc<LocalSequencer>,
        orders: Arc<dyn StoreOrders>,
        folder: OwnFolder,
        others: Arc<dyn Others>,
        generations: GenerationTracker,
    ) -> Self {
        let memory = Memory::new(Term::INVALID, &setup, Vec::new());
        Self {
            cluster_id,
            member,
            founders,
            replicas_max,
            has_peer_tls,
            plan,
            setup,
            replica,
            sequencer,
            last_hour: LastHour::default(),
            chronicle: Chronicle::default(),
            opened_ms: world::unix_ms(),
            orders,
            folder,
            is_forced: AtomicBool::default(),
            forced_from: OnceLock::new(),
            has_lost: watch::Sender::default(),
            generations,
            left_behind: watch::Sender::default(),
            others,
            host: OnceLock::new(),
            joining: tokio::sync::Mutex::default(),
            changing: Arc::default(),
            removed: watch::Sender::default(),
            has_taken_part: watch::Sender::default(),
            news: Notify::new(),
            work: Notify::new(),
            recovering: Notify::new(),
            users: News::default(),
            memory: Mutex::new(memory),
            followers: Mutex::new((Term::INVALID, Followers::new(Term::INVALID, Instant::now()))),
        }
    }

    /// All members that have been started at least once: from the roll, if there is one.
    pub fn members(&self) -> Vec<MemberConfig> {
        self.replica.read(|state| roll::members(state.roll())).unwrap_or_else(|| self.founders.clone())
    }

    /// Whether a member is a learner: it receives the log, but must not get a vote.
    pub fn only_learns(&self, member: u64) -> bool {
        self.replica.read(|state| state.on_roll(member).is_some_and(|member| member.learner))
    }

    /// The group's peer that is in this folder at the moment.
    pub fn peer(&self) -> Option<PeerHandle> {
        self.host.get()?.upgrade()?.handle(REGION)
    }

    /// The generation of this member's copy of the state.
    pub fn generation(&self) -> Generation {
        self.replica.read(State::generation)
    }

    /// Whether placement's group was recovered without the copy that this member has. It then takes no part in anything (rule G3).
    pub fn is_outdated(&self) -> bool {
        let is_past = |state: &State| state.cluster_id().is_valid() && self.generations.is_past(state.generation());
        self.replica.read(is_past) && self.peer().is_some()
    }

    /// Whether it may act as the leader if it is elected.
    pub fn may_lead(&self) -> bool {
        !*self.has_lost.borrow() && !self.is_outdated()
    }

    /// The id of the local peer, if it is a voter, or a learner that should be one, as far as it knows.
    pub fn taking_part(&self, host: &Host) -> Option<u64> {
        let voter = host.handle(REGION).map(|handle| handle.peer()).filter(|peer| !peer.learner).map(|peer| peer.id);
        let learner = || host.handle(REGION).map(|handle| handle.peer().id).filter(|_| self.only_learns(self.member));
        voter.or_else(learner).filter(|_| !self.is_outdated())
    }

    /// Whether the group's leader is this member, or has just answered it. A follower that hears nobody holds no election, so it still
    /// names a leader that is gone.
    pub fn hears_leader(&self) -> bool {
        let Some(host) = self.host.get().and_then(Weak::upgrade) else { return false };
        let leader = host.handle(REGION).and_then(|handle| handle.leader());
        leader.is_some_and(|leader| leader.store_id == self.member || host.is_responsive(leader.store_id))
    }

    /// What this member tells other members about itself.
    pub fn says(&self) -> MemberResponse {
        let peer_id = self.peer().map_or(0, |handle| handle.peer().id);
        let has_leader = self.peer().is_some_and(|handle| !handle.peer().learner) && self.hears_leader();
        let host = self.host.get().and_then(Weak::upgrade);
        let takes_part = host.as_ref().is_some_and(|host| self.taking_part(host).is_some());
        let log = host.and_then(|host| host.all_replicas(Duration::MAX).pop()).unwrap_or_default();
        MemberResponse {
            peer_id,
            knows_users: true,
            knows_roll: true,
            knows_recovery: true,
            knows_pieces: true,
            knows_readmission: true,
            generation: self.generation().0,
            log_term: log.term,
            log_index: log.last_index,
            given_up: self.replica.read(|state| state.given_up().map(|record| record.store.id).collect()),
            takes_part,
            has_leader,
            leader: self.peer().and_then(|handle| handle.leader()).map_or(0, |leader| leader.store_id),
            is_forced: self.is_forced.load(Ordering::Relaxed),
            recent_crashes: crashes::recent(),
            ..self.folder.says()
        }
    }

    /// What another member says about itself, or why there is no answer.
    pub async fn ask(&self, member: u64) -> Says {
        let known = self.members().into_iter().find(|known| known.id == member && known.id != self.member);
        let member = known.ok_or_else(|| format!("{member:016x} is not another member of the cluster"))?;
        self.others.ask(&member).await
    }

    /// Checks that every other member that answers supports an entry: those before 0.3.0 stop at one that they do not know.
    ///
    /// # Errors
    /// Which member to upgrade.
    pub async fn members_know(&self, entry: fn(&MemberResponse) -> bool) -> Result<(), String> {
        for member in self.members().into_iter().filter(|member| member.id != self.member) {
            if self.ask(member.id).await.is_ok_and(|says| !entry(&says)) {
                return Err(format!("{} runs an older version: upgrade it first", member.name));
            }
        }
        Ok(())
    }

    /// The term in which this member leads, if it has the lease for it.
    pub fn leading(&self) -> Option<Term> {
        let handle = self.replica.handle()?;
        let Role::Leads(term) = *self.replica.role().borrow() else { return None };
        (handle.lease(term) && self.may_lead()).then_some(term)
    }

    /// Whether this member still leads in `term`, as far as it knows.
    pub fn leads(&self, term: Term) -> bool {
        *self.replica.role().borrow() == Role::Leads(term)
    }

    /// The header of an answer, and the term in which this member leads. Without the leader lease the header is a refusal.
    pub fn header(&self) -> (PlacementHeader, Option<Term>) {
        let (cluster_id, generation) = (self.cluster_id.0, self.generation().0);
        let header = PlacementHeader { cluster_id, member: self.member, generation, ..Default::default() };
        match self.leading() {
            Some(term) => (PlacementHeader { leader: self.member, ..header }, Some(term)),
            None => {
                let leader = self.leader().unwrap_or_default();
                (PlacementHeader { not_leader: self.leader_addr(), leader, refused: true, ..header }, None)
            }
        }
    }

    /// The leader, if that is another member and known.
    fn leader(&self) -> Option<u64> {
        let leader = self.replica.handle().and_then(|handle| handle.leader()).map(|peer| peer.store_id);
        leader.filter(|member| *member != self.member)
    }

    /// The address of the other member that leads; empty if there is none or it is unknown.
    pub fn leader_addr(&self) -> String {
        self.leader().map(|member| self.addr_of(member)).unwrap_or_default()
    }

    pub fn addr_of(&self, member: u64) -> String {
        let known = self.members().into_iter().find(|known| known.id == member);
        known.map(|known| self.others.addr_of(&known)).unwrap_or_default()
    }

    /// The current addresses of all members.
    pub fn addresses(&self) -> Vec<String> {
        self.members().iter().map(|member| self.others.addr_of(member)).collect()
    }

    /// The addresses of stores that were given up, unless other stores have them now.
    pub fn given_up_addresses(&self) -> Vec<String> {
        self.replica.read(|state| {
            let is_free = |addr: &String| state.present_stores().all(|record| record.store.peer_addr != *addr);
            state.given_up().map(|record| record.store.peer_addr.clone()).filter(is_free).collect()
        })
    }

    /// Whether a member or a store of the cluster has this address.
    pub fn has_process_at(&self, address: &str) -> bool {
        self.addresses().iter().any(|known| known == address)
            || self.replica.read(|state| state.present_stores().any(|record| record.store.peer_addr == address))
    }

    /// What the leader of `term` has learned. Everything from earlier terms is forgotten. Only for work on the thread of
    /// [`crate::planning`]: any other thread may have to wait for long.
    pub fn memory(&self, term: Term) -> MutexGuard<'_, Memory> {
        let mut memory = self.memory.lock();
        if memory.term < term {
            let first = self.replica.read(|state| state.first_regions().cloned().collect::<Vec<_>>());
            *memory = Memory::new(term, &self.setup, first);
            // Starts the wait for what earlier leaders have granted, even if no proxy asks.
            drop(self.followers(term));
        }
        memory.presence.note_running(Instant::now());
        memory
    }

    /// Which version of users and roles each proxy uses, as the leader of `term` knows. Proxies stop serving if they wait for this, so it
    /// is not part of [`Self::memory`]. Callers that need both lock this one last.
    pub fn followers(&self, term: Term) -> MappedMutexGuard<'_, Followers> {
        let mut followers = self.followers.lock();
        if followers.0 < term {
            *followers = (term, Followers::new(term, Instant::now()));
        }
        MutexGuard::map(followers, |known| &mut known.1)
    }

    /// Updates the schedulers' view from the replicated state.
    pub fn resync(&self, term: Term) {
        let mut guard = self.memory(term);
        let memory = &mut *guard;
        self.replica.read(|state| memory.dispatch.sync(state, &memory.presence, &self.setup.defaults));
    }

    /// Every store that has joined and is not removed.
    pub fn stores(&self) -> Vec<Store> {
        let there = |record: &&StoreRecord| record.removed.is_none();
        self.replica.read(|state| state.stores().filter(there).map(StoreRecord::as_seen).collect())
    }

    pub fn store(&self, id: StoreId) -> Option<Store> {
        self.record(id).filter(|record| record.removed.is_none()).map(|record| record.as_seen())
    }

    /// The record of a store, even if it was removed.
    pub fn record(&self, id: StoreId) -> Option<StoreRecord> {
        self.replica.read(|state| state.store(id).cloned())
    }

    /// Allocates `count` ids from the cluster's counter. Returns the first one.
    pub async fn allocate(&self, term: Term, count: u64) -> Result<u64, CommitError> {
        match self.commit(term, Op::AllocateIds(AllocateIds { count })).await? {
            Applied::Ids(first) => Ok(first),
            other => Err(CommitError::Refused(format!("the request for ids returned {other:?}"))),
        }
    }

    /// Waits until the previous change that administrators requested has been decided. Whatever a change depends on must be checked after
    /// this, not before: two changes that are possible alone may not be possible together. Then it is committed with
    /// [`Self::commit_in_turn`].
    ///
    /// # Errors
    /// The previous change takes too long.
    pub async fn turn(&self) -> Result<OwnedMutexGuard<()>, String> {
        timeout(TURN_WAIT_MAX, Arc::clone(&self.changing).lock_owned()).await.map_err(|_| {
            "the placement group has not committed the previous change yet; is a majority of its members up?".to_owned()
        })
    }

    /// Like [`Self::commit`]. `turn` comes from [`Self::turn`], and is released when the group has decided, even if the caller has stopped
    /// waiting. Otherwise the next change would be based on a state without this one, and undo it.
    pub async fn commit_in_turn(&self, turn: OwnedMutexGuard<()>, term: Term, op: Op) -> Result<Applied, CommitError> {
        let (sender, receiver) = oneshot::channel();
        let decided = move |result| {
            drop(turn);
            _ = sender.send(result);
        };
        self.replica.propose_then(term, op, Box::new(decided));
        judged(receiver.await.unwrap_or(Err(ProposeError::Unknown))?)
    }

    /// Commits and applies `op`.
    pub async fn commit(&self, term: Term, op: Op) -> Result<Applied, CommitError> {
        judged(self.replica.propose(term, op).await?)
    }

    /// Binds the id of a store to its folder, before the store saves the id or gets a peer. From then on, a store that returns with an
    /// empty folder gets a new one.
    pub async fn bind_id(&self, term: Term, id: StoreId) -> Result<(), CommitError> {
        let Some(binding) = self.binding(id) else { return Ok(()) };
        self.commit(term, binding).await.map(drop)
    }

    /// The command that binds the id of a store; `None` if it is bound.
    pub fn binding(&self, id: StoreId) -> Option<Op> {
        let is_bound = self.replica.read(|state| state.store(id).is_some_and(|record| record.held_peers));
        (!is_bound).then_some(Op::HoldPeers(HoldPeers { store_id: id.0 }))
    }
}

fn judged(applied: Applied) -> Result<Applied, CommitError> {
    match applied {
        Applied::Refused(why) => Err(CommitError::Refused(why)),
        applied => Ok(applied),
    }
}
