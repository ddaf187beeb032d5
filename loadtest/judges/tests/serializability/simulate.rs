//! Clients and a small server in virtual time. The server executes each request at some moment between its sending and its answer, and
//! keeps every version. It can be told to make one mistake.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use braid_judges::ranges::covers;
use braid_judges::serializability::{KvHistory, Op, OpOutcome, ReplayState, RequestGenerator, WorkloadKeys, missing};
use braid_judges::{HistoryTime, KvOpRequest, KvOpResponse, Random};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use bytes::Bytes;

/// Revision of the empty server.
pub const BASE: i64 = 1;

/// A mistake that the server makes once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerBug {
    /// A read shows an older state with the current revision.
    StaleRead,
    /// A read shows a state and its revision, but both are older than an acknowledged write.
    OldHeader,
    /// An acknowledged put is not executed.
    LostWrite,
    /// An acknowledged delete is not executed.
    LostDelete,
    /// Two requests take the same revision.
    RepeatedRevision,
    /// A request takes a revision below one that was acknowledged.
    LateRevision,
    /// A read shows half of a transaction's writes.
    SplitRead,
    /// Only half of a transaction of unknown outcome is executed.
    SplitWrite,
    /// A put is executed twice.
    RepeatedWrite,
    /// A read shows a value that no request put.
    Phantom,
    /// A read shows a change above the revision that it names.
    FutureRead,
    /// A rejected put is executed anyway.
    RefusedWrite,
    /// A transaction succeeds although a compare does not hold.
    WrongCompare,
    /// Only the first key of a range is compared.
    FirstKeyOnly,
    /// A read at an old revision shows the current state.
    ForgottenHistory,
    /// A transfer adds money.
    Money,
}

/// How to simulate.
#[derive(Debug, Clone)]
pub struct Options {
    pub clients: u32,
    pub requests: usize,
    /// Out of a thousand requests, this many are not answered.
    pub unanswered: u64,
    /// Out of a thousand changes, this many have a hole before them.
    pub holes: u64,
    /// Prefixes and keys under each.
    pub keys: (Vec<String>, u64),
    /// Reads of the whole store at old revisions at the end.
    pub old_reads: usize,
    /// Whether some transactions compare ranges.
    pub range_compares: bool,
}

impl Default for Options {
    fn default() -> Self {
        let prefixes = ["a/", "c/", "e/", "g/", "i/", "k/"].map(str::to_owned).to_vec();
        Self {
            clients: 8,
            requests: 400,
            unanswered: 30,
            holes: 5,
            keys: (prefixes, 3),
            old_reads: 10,
            range_compares: false,
        }
    }
}

/// A history, and whether the fault happened.
pub struct SimulatedHistory {
    pub history: KvHistory,
    pub server: Server,
    pub committed: bool,
}

/// The server.
#[derive(Debug, Clone)]
pub struct Server {
    pub state: ReplayState,
    pub revision: i64,
    versions: BTreeMap<i64, ReplayState>,
}

impl Server {
    pub fn new() -> Self {
        Self {
            state: ReplayState::default(),
            revision: BASE,
            versions: BTreeMap::from([(BASE, ReplayState::default())]),
        }
    }

    /// The state after a revision.
    pub fn at(&self, revision: i64) -> ReplayState {
        self.versions.range(..=revision).next_back().map(|(_, state)| state.clone()).unwrap_or_default()
    }

    /// Executes a request correctly.
    pub fn handle(&mut self, request: &KvOpRequest) -> (i64, KvOpResponse) {
        if let KvOpRequest::Range(range) = request
            && range.revision > 0
        {
            return (self.revision, self.at(range.revision).apply(request, 0, None).0);
        }
        let (response, _) = self.state.apply(request, self.revision + 1, None);
        if response.mutated() {
            self.revision += 1;
            self.versions.insert(self.revision, self.state.clone());
        }
        (self.revision, response)
    }

    /// Leaves a hole of this many revisions.
    pub fn skip(&mut self, revisions: i64) {
        self.revision += revisions;
    }

    /// Reads everything that a history is missing.
    pub fn complete(&self, history: &mut KvHistory) {
        loop {
            let missing = missing(history).expect("a history of ours");
            if missing.is_empty() {
                return;
            }
            for revision in missing.revisions {
                history.snapshots.insert(revision, self.at(revision).records().cloned().collect());
            }
        }
    }

    fn replace(&mut self, state: ReplayState) {
        self.versions.insert(self.revision, state.clone());
        self.state = state;
    }
}

/// Runs a simulation. `fault` happens at the first opportunity after a third of the requests.
pub fn simulate(seed: u64, options: &Options, fault: Option<ServerBug>) -> SimulatedHistory {
    let keys = WorkloadKeys::new(&options.keys.0, options.keys.1).expect("good keys");
    let generator = |client| {
        let generator = RequestGenerator::new(keys.clone(), seed, client, BASE);
        if options.range_compares { generator.with_range_compares() } else { generator }
    };
    let mut simulation = Simulation {
        random: Random::new(seed, 77),
        server: Server::new(),
        clients: (0..options.clients).map(generator).collect(),
        ops: Vec::new(),
        doomed: Vec::new(),
        queue: BinaryHeap::new(),
        clock: 0,
        fault,
        committed: false,
        acknowledged: BASE,
        options,
    };
    simulation.open(&keys);
    for client in 0..options.clients {
        simulation.schedule(0, Event::Send(client));
    }
    simulation.run();
    simulation.end(&keys)
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Send(u32),
    /// The server executes the request.
    Do(usize),
    /// The client receives its answer, or stops waiting.
    End(usize),
}

struct Simulation<'a> {
    random: Random,
    server: Server,
    clients: Vec<RequestGenerator>,
    ops: Vec<Op>,
    /// The outcome of each request that will not be answered.
    doomed: Vec<Option<OpOutcome>>,
    queue: BinaryHeap<Reverse<(u64, Event)>>,
    clock: u64,
    fault: Option<ServerBug>,
    committed: bool,
    /// Newest revision that a client has seen.
    acknowledged: i64,
    options: &'a Options,
}

impl Simulation<'_> {
    /// Moments are unique, so that the order of any two of them is certain.
    fn schedule(&mut self, after: u64, event: Event) {
        let at = (self.clock + 1 + after) << 20 | (self.random.draw() & 0xf_ffff);
        self.queue.push(Reverse((at, event)));
    }

    fn open(&mut self, keys: &WorkloadKeys) {
        let request = keys.open_accounts();
        let (revision, response) = self.server.handle(&request);
        let (sent, ended) = (HistoryTime(1), HistoryTime(2));
        let outcome = OpOutcome::Answered { revision, answer: response };
        self.ops.push(Op { client: self.options.clients, number: 0, sent, ended, request, outcome });
        self.doomed.push(None);
        self.clock = 2;
    }

    fn run(&mut self) {
        let mut last = 2;
        while let Some(Reverse((at, event))) = self.queue.pop() {
            last = at.max(last + 1);
            self.clock = last >> 20;
            match event {
                Event::Send(client) if self.ops.len() < self.options.requests => self.send(client, last),
                Event::Send(_) => {}
                Event::Do(op) => self.carry_out(op),
                Event::End(op) => self.answer(op, last),
            }
        }
        self.clock = (last >> 20) + 1;
    }

    fn send(&mut self, client: u32, now: u64) {
        let (number, request) = self.clients[client as usize].draw();
        let at = self.ops.len();
        let (sent, ended) = (HistoryTime(now), HistoryTime(u64::MAX));
        let doomed = if self.random.below(1000) >= self.options.unanswered {
            None
        } else if self.random.below(5) == 0 {
            Some(OpOutcome::Refused("etcdserver: no".to_owned()))
        } else {
            Some(OpOutcome::Unknown)
        };
        self.ops.push(Op { client, number, sent, ended, request, outcome: OpOutcome::Unknown });
        let (first, second) = (self.random.below(20), self.random.below(20));
        match &doomed {
            None => self.schedule(first, Event::Do(at)),
            Some(OpOutcome::Refused(_)) if self.due(ServerBug::RefusedWrite) => self.schedule(first, Event::Do(at)),
            // An unknown request may be executed at once, long after its client stopped waiting, or never.
            Some(OpOutcome::Unknown) if self.random.below(3) > 0 => {
                let late = self.random.below(100);
                self.schedule(late, Event::Do(at));
            }
            Some(_) => {}
        }
        if doomed.is_some() {
            self.schedule(first + second, Event::End(at));
        }
        self.doomed.push(doomed);
    }

    /// Whether a fault should happen now, if there is an opportunity.
    fn due(&self, fault: ServerBug) -> bool {
        self.fault == Some(fault) && !self.committed && self.ops.len() > self.options.requests / 3
    }

    fn carry_out(&mut self, at: usize) {
        let request = self.ops[at].request.clone();
        let hole = self.options.holes > 0 && request.may_mutate() && self.random.below(1000) < self.options.holes;
        if hole {
            self.server.revision += 1;
        }
        let rejected = matches!(self.doomed[at], Some(OpOutcome::Refused(_)));
        let done = match self.faulty(at, &request) {
            Some(done) => done,
            // It should have been executed anyway, but another request already was.
            None if rejected => return,
            None => self.server.handle(&request),
        };
        if self.doomed[at].is_none() {
            self.ops[at].outcome = OpOutcome::Answered { revision: done.0, answer: done.1 };
            let later = self.random.below(20);
            self.schedule(later, Event::End(at));
        }
    }

    fn answer(&mut self, at: usize, now: u64) {
        self.ops[at].ended = HistoryTime(now);
        if let Some(outcome) = self.doomed[at].clone() {
            self.ops[at].outcome = outcome;
        }
        let op = self.ops[at].clone();
        if let OpOutcome::Answered { revision, answer: response } = &op.outcome {
            self.acknowledged = self.acknowledged.max(*revision);
            self.clients[op.client as usize].on_response(&op.request, response, *revision);
        }
        let pause = self.random.below(5);
        self.schedule(pause, Event::Send(op.client));
    }

    fn end(mut self, keys: &WorkloadKeys) -> SimulatedHistory {
        let mut history = KvHistory { base: BASE, accounts: Some(keys.accounts()), ..KvHistory::default() };
        // Reads without an answer prove nothing.
        self.ops.retain(|op| op.request.may_mutate() || op.outcome != OpOutcome::Unknown);
        history.ops = self.ops;
        for number in 0..=self.options.old_reads {
            let back = self.random.below((self.server.revision - BASE + 1).unsigned_abs()).cast_signed();
            let revision = if number == 0 { 0 } else { self.server.revision - back };
            let request = KvOpRequest::everything(revision);
            let (revision, response) = self.server.handle(&request);
            let now = (self.clock << 20) + 4 * number as u64;
            history.ops.push(Op {
                client: self.options.clients,
                number: 1 + number as u32,
                sent: HistoryTime(now + 1),
                ended: HistoryTime(now + 2),
                request,
                outcome: OpOutcome::Answered { revision, answer: response },
            });
        }
        self.server.complete(&mut history);
        SimulatedHistory { history, server: self.server, committed: self.committed }
    }

    /// Makes the mistake if it is due and the request is an opportunity.
    fn faulty(&mut self, at: usize, request: &KvOpRequest) -> Option<(i64, KvOpResponse)> {
        let fault = self.fault.filter(|&fault| self.due(fault))?;
        let response = self.commit(fault, at, request)?;
        self.committed = true;
        Some(response)
    }

    fn commit(&mut self, fault: ServerBug, at: usize, request: &KvOpRequest) -> Option<(i64, KvOpResponse)> {
        let answered = self.doomed[at].is_none();
        let server = &mut self.server;
        let mut right = server.clone();
        let (revision, response) = right.handle(request);
        let plain_read = matches!(request, KvOpRequest::Range(range) if range.revision == 0 && !range.count_only);
        let floor_of_op = self.ops[at].sent;
        match fault {
            ServerBug::StaleRead if plain_read && answered => {
                let old = (BASE..revision).rev().take(5).map(|old| server.at(old).apply(request, 0, None).0);
                Some((revision, old.into_iter().find(|old| *old != response)?))
            }
            ServerBug::OldHeader if plain_read && answered => {
                let acknowledged = self.ops.iter().filter(|op| op.ended < floor_of_op).filter_map(Op::shown).max()?;
                let old = acknowledged - 2;
                Some((old, server.at(old).apply(request, 0, None).0))
            }
            ServerBug::LostWrite if matches!(request, KvOpRequest::Put(_)) && answered => {
                server.revision += 1;
                // The next read does not see it. Without a read, the fault could not be found.
                let state = server.state.clone();
                self.plant_read(state, revision);
                Some((revision, response))
            }
            ServerBug::LostDelete
                if matches!(request, KvOpRequest::DeleteRange(_)) && response.mutated() && answered =>
            {
                server.revision += 1;
                let state = server.state.clone();
                self.plant_read(state, revision);
                Some((revision, response))
            }
            ServerBug::RepeatedRevision if matches!(request, KvOpRequest::Put(_)) && answered => {
                server.revision -= 1;
                Some(server.handle(request))
            }
            ServerBug::LateRevision if matches!(request, KvOpRequest::Put(_)) && answered => {
                // The highest revision that was known when the request was sent, plus its own: two below.
                let known = self.ops.iter().filter(|op| op.ended < floor_of_op).filter_map(Op::shown).max()?;
                let free = (BASE + 1..known).rev().find(|revision| !server.versions.contains_key(revision))?;
                let response = server.state.apply(request, free, None).0;
                let state = server.state.clone();
                server.replace(state);
                Some((free, response))
            }
            ServerBug::SplitRead if answered && response.mutated() => {
                let mut before = server.state.clone();
                let txn = writes_of(request)?;
                let response = server.handle(request);
                before.apply(&half(&txn), response.0, Some(true));
                // The next read sees only half; the history is correct again afterwards.
                self.plant_read(before, response.0);
                Some(response)
            }
            ServerBug::SplitWrite if !answered && response.mutated() => {
                let txn = writes_of(request)?;
                server.revision += 1;
                let revision = server.revision;
                let mut state = server.state.clone();
                state.apply(&half(&txn), revision, Some(true));
                server.replace(state);
                Some((revision, response))
            }
            ServerBug::RepeatedWrite if matches!(request, KvOpRequest::Put(_)) && answered => {
                let response = server.handle(request);
                server.handle(request);
                Some(response)
            }
            ServerBug::Phantom if answered => {
                let KvOpResponse::Range(mut range) = response else { return None };
                range.kvs.iter_mut().find(|record| !record.value.contains(&b'='))?.value =
                    Bytes::from_static(b"strange");
                Some((revision, KvOpResponse::Range(range)))
            }
            ServerBug::FutureRead if plain_read && answered && server.revision - 1 > self.acknowledged => {
                let named = server.revision - 1;
                shows_above(&response, named).then_some((named, response))
            }
            ServerBug::RefusedWrite if matches!(self.doomed[at], Some(OpOutcome::Refused(_))) && response.mutated() => {
                (!request.puts().is_empty()).then(|| server.handle(request))
            }
            ServerBug::WrongCompare if answered => {
                let (KvOpRequest::Txn(txn), KvOpResponse::Txn(failed)) = (request, &response) else { return None };
                if failed.succeeded || request.puts().is_empty() {
                    return None;
                }
                let mut certain = txn.clone();
                certain.compare.clear();
                Some(server.handle(&KvOpRequest::Txn(certain)))
            }
            ServerBug::FirstKeyOnly if answered => {
                let KvOpRequest::Txn(mut txn) = request.clone() else { return None };
                for compare in &mut txn.compare {
                    let first = server.state.records().find(|it| covers(&compare.key, &compare.range_end, &it.key));
                    if let Some(first) = first {
                        compare.key = first.key.clone();
                        compare.range_end = Bytes::new();
                    }
                }
                let narrowed = KvOpRequest::Txn(txn);
                let (_, shown) = server.clone().handle(&narrowed);
                (shown != response).then(|| server.handle(&narrowed))
            }
            ServerBug::ForgottenHistory if answered => {
                let KvOpRequest::Range(range) = request else { return None };
                let now = KvOpRequest::Range(RangeRequest { revision: 0, ..range.clone() });
                let (_, shown) = server.clone().handle(&now);
                (range.revision > 0 && shows_above(&shown, range.revision)).then_some((revision, shown))
            }
            ServerBug::Money if answered => {
                let KvOpRequest::Txn(txn) = request else { return None };
                let mut txn = txn.clone();
                let put = txn.success.iter_mut().find_map(|op| match &mut op.request {
                    Some(OpRequest::RequestPut(put)) if put.value.contains(&b'=') => Some(put),
                    _ => None,
                })?;
                put.value = [&put.value[..], b"0"].concat().into();
                // The client really sent this request, so only the sum is wrong.
                let request = KvOpRequest::Txn(txn);
                let response = server.handle(&request);
                self.ops[at].request = request;
                response.1.mutated().then_some(response)
            }
            _ => None,
        }
    }

    /// Adds an answered read of the whole store that shows `state` at `revision`.
    fn plant_read(&mut self, mut state: ReplayState, revision: i64) {
        let request = KvOpRequest::everything(0);
        let response = state.apply(&request, 0, None).0;
        let number = u32::try_from(self.ops.len()).unwrap();
        let (sent, ended) = (HistoryTime(3), HistoryTime(u64::MAX - 1));
        let outcome = OpOutcome::Answered { revision, answer: response };
        self.ops.push(Op { client: self.options.clients + 1, number, sent, ended, request, outcome });
        self.doomed.push(None);
    }
}

/// Whether an answer has a record that is newer than a revision.
fn shows_above(response: &KvOpResponse, revision: i64) -> bool {
    response.records().iter().any(|record| record.mod_revision > revision)
}

/// A transaction of at least two puts, without its compares.
fn writes_of(request: &KvOpRequest) -> Option<KvOpRequest> {
    (matches!(request, KvOpRequest::Txn(_)) && request.puts().len() > 1).then(|| request.clone())
}

/// The transaction without its last put.
fn half(request: &KvOpRequest) -> KvOpRequest {
    let KvOpRequest::Txn(mut txn) = request.clone() else { panic!("no transaction") };
    let put = txn.success.iter().rposition(|op| matches!(op.request, Some(OpRequest::RequestPut(_))));
    txn.success.remove(put.expect("it has puts"));
    KvOpRequest::Txn(txn)
}
