//! Thousands of random runs of a small world around the sequencer: three members, one replicated record, clients with one outstanding
//! request each. Messages are lost, delayed and duplicated. There are pauses between reading the counter and confirming the leader,
//! crashes, planned handovers, and windows in the log that the next leader may or may not inherit.
//!
//! The world keeps only the promises that raft makes: each term has one leader, a leader cannot be confirmed after the next one is elected,
//! and a sequencer starts when everything that its leader inherited is applied.
//!
//! The tests check that each number is assigned to one request only (R1), that what a request gets is above everything acknowledged before
//! it was made (R2, R5), and that missing numbers were counted as holes, or belonged to a process that died (R3).

use std::collections::{BTreeMap, BTreeSet};

use braid_scripts::rng::TestRng;

use crate::sequencer::*;

const CLUSTER: ClusterId = ClusterId(7);
const MEMBERS: usize = 3;
const CLIENTS: usize = 4;
const STEPS: usize = 400;

/// Entries of the group's log.
#[derive(Clone)]
enum Proposal {
    Window(Window),
    Close(SequencerHandover),
}

/// An outstanding request, and the newest revision that had been acknowledged when it was made.
struct Outstanding {
    request: NumberRequest,
    acknowledged_before: i64,
}

#[derive(Default)]
struct Client {
    incarnation: u64,
    seq: u64,
    heard: (u64, i64),
    outstanding: Option<Outstanding>,
}

struct World {
    dice: TestRng,
    now: Duration,
    members: Vec<Sequencer>,
    /// Prepared but not released requests, by member.
    paused: Vec<Vec<(NumberRequest, PreparedAssignment)>>,
    /// The leader, and whether it can still be confirmed.
    leader: Option<usize>,
    has_quorum: bool,
    term: u64,
    record: WindowRecord,
    /// Proposed, but not committed.
    tail: Vec<Proposal>,
    clients: Vec<Client>,
    requests: Vec<NumberRequest>,
    answers: Vec<(NumberRequest, NumberResponse)>,
    /// The request that got each number: client, incarnation, sequence number.
    given: BTreeMap<i64, (u64, u64, u64)>,
    used: BTreeSet<i64>,
    acknowledged: i64,
    holes: u64,
    abandoned: u64,
    /// Numbers skipped because a client needed higher ones: the first one, and how many.
    passed: Vec<(i64, i64)>,
    crashes_allowed: bool,
}

impl World {
    fn new(seed: u64, crashes_allowed: bool) -> Self {
        Self {
            dice: TestRng::new(seed),
            now: Duration::ZERO,
            members: (0..MEMBERS).map(|_| Sequencer::new(CLUSTER)).collect(),
            paused: (0..MEMBERS).map(|_| Vec::new()).collect(),
            leader: None,
            has_quorum: false,
            term: 0,
            record: WindowRecord::default(),
            tail: Vec::new(),
            clients: (0..CLIENTS).map(|_| Client { incarnation: 1, ..Client::default() }).collect(),
            requests: Vec::new(),
            answers: Vec::new(),
            given: BTreeMap::new(),
            used: BTreeSet::new(),
            acknowledged: 1,
            holes: 0,
            abandoned: 0,
            passed: Vec::new(),
            crashes_allowed,
        }
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(self.dice.roll(30) as u64);
        match self.dice.roll(20) {
            0..=3 => self.make_request(),
            4..=7 => self.deliver_request(),
            8..=11 => self.resume(),
            12..=14 => self.deliver_answer(),
            15..=17 => self.commit(),
            18 => self.trouble(),
            _ => self.repeat_request(),
        }
        self.propose();
        if self.leader.is_none() {
            self.elect();
        }
    }

    fn make_request(&mut self) {
        let index = self.dice.roll(CLIENTS);
        let largest = if self.dice.one_in(10) { 3_000 } else { 400 };
        let count = self.dice.roll(largest) as u32;
        let client = &mut self.clients[index];
        if client.outstanding.is_some() {
            return;
        }
        client.seq += 1;
        let request = NumberRequest {
            client_id: index as u64,
            incarnation: client.incarnation,
            seq: client.seq,
            count: count.saturating_sub(200),
            heard_epoch: client.heard.0,
            heard_revision: client.heard.1,
            cluster_id: CLUSTER.0,
            above: if self.dice.one_in(20) { self.acknowledged + self.dice.roll(20_000) as i64 } else { 0 },
            ..NumberRequest::default()
        };
        client.outstanding = Some(Outstanding { request, acknowledged_before: self.acknowledged });
        self.requests.push(request);
    }

    fn repeat_request(&mut self) {
        let index = self.dice.roll(CLIENTS);
        if let Some(outstanding) = &self.clients[index].outstanding {
            self.requests.push(outstanding.request);
        }
    }

    /// A request arrives at a member, usually the leader, which prepares it. A duplicate may stay in the network.
    fn deliver_request(&mut self) {
        if self.requests.is_empty() {
            return;
        }
        let index = self.dice.roll(self.requests.len());
        let request = if self.dice.one_in(8) { self.requests[index] } else { self.requests.swap_remove(index) };
        let anywhere = self.dice.roll(MEMBERS);
        let member = if self.dice.one_in(6) { anywhere } else { self.leader.unwrap_or(anywhere) };
        let before = self.members[member].status().revision.0;
        let prepared = self.members[member].prepare(&request, self.now);
        let taken = self.members[member].status().revision.0 - before;
        if taken > i64::from(request.count) {
            self.passed.push((before + 1, taken - i64::from(request.count)));
        }
        self.paused[member].push((request, prepared));
    }

    /// A member confirms its term and answers a request that it prepared, perhaps long ago.
    fn resume(&mut self) {
        let member = self.dice.roll(MEMBERS);
        if self.paused[member].is_empty() {
            return;
        }
        let index = self.dice.roll(self.paused[member].len());
        let (request, prepared) = self.paused[member].swap_remove(index);
        let is_confirmed = self.has_quorum && self.leader == Some(member) && prepared.term() == Term(self.term);
        let answer = self.members[member].release(prepared, is_confirmed);
        assert!(!matches!(answer.refusal, Some(Refusal::Behind(_))), "nothing was restored: {answer:?}");
        if answer.refusal.is_none() {
            self.check_unique(&request, &answer);
            self.answers.push((request, answer));
        }
    }

    fn check_unique(&mut self, request: &NumberRequest, answer: &NumberResponse) {
        let who = (request.client_id, request.incarnation, request.seq);
        for number in answer.base + 1..=answer.base + i64::from(answer.count) {
            let before = self.given.insert(number, who);
            assert!(before.is_none_or(|before| before == who), "R1: {number} assigned to {before:?} and {who:?}");
        }
    }

    /// An answer arrives, or is lost. It may be late or a duplicate. The client accepts it only for its outstanding request.
    fn deliver_answer(&mut self) {
        if self.answers.is_empty() {
            return;
        }
        let index = self.dice.roll(self.answers.len());
        let (request, answer) = self.answers.swap_remove(index);
        if self.dice.one_in(5) {
            return;
        }
        let client = &mut self.clients[request.client_id as usize];
        let Some(outstanding) = client.outstanding.take_if(|outstanding| {
            outstanding.request.seq == request.seq && outstanding.request.incarnation == request.incarnation
        }) else {
            return;
        };
        let last = answer.base + i64::from(answer.count);
        let before = outstanding.acknowledged_before;
        assert!(answer.base >= before, "R2, R5: bound {} after {before} was acknowledged", answer.base);
        client.heard = (client.heard.0.max(answer.epoch), client.heard.1.max(last));
        for number in answer.base + 1..=last {
            assert!(self.used.insert(number), "R1: {number} used twice");
        }
        if answer.count > 0 {
            self.acknowledged = self.acknowledged.max(last);
        }
    }

    fn propose(&mut self) {
        if let Some(leader) = self.leader
            && let Some(window) = self.members[leader].next_window(self.now)
        {
            self.tail.push(Proposal::Window(window));
        }
    }

    /// Commits the oldest proposal of the current leader. That needs the same quorum as a confirmation, so a leader without one makes no
    /// progress.
    fn commit(&mut self) {
        if self.tail.is_empty() || !self.has_quorum {
            return;
        }
        let proposal = self.tail.remove(0);
        if self.dice.one_in(10) {
            // It was dropped before it reached the log.
            if let (Proposal::Window(window), Some(leader)) = (&proposal, self.leader) {
                self.members[leader].on_window(window, false, self.now);
            }
            return;
        }
        self.apply(proposal, self.leader);
    }

    fn apply(&mut self, proposal: Proposal, proposer: Option<usize>) {
        match proposal {
            Proposal::Window(window) => {
                let taken = self.record.open(window.epoch, window.end, window.given);
                if let Some(proposer) = proposer
                    && let Some(started) = self.members[proposer].on_window(&window, taken, self.now)
                {
                    assert_eq!(started.raised, None, "nothing was restored");
                    self.holes += started.holes;
                }
            }
            Proposal::Close(handover) => {
                assert!(self.record.close(handover.epoch, handover.last, handover.answers), "refused a handover");
            }
        }
    }

    fn trouble(&mut self) {
        match self.dice.roll(4) {
            0 if self.crashes_allowed => self.lose_leader(),
            1 if self.crashes_allowed => self.crash_client(),
            2 => self.hand_over(),
            _ => {}
        }
    }

    /// The leader dies, or it is only cut off, and learns later or never that it was replaced.
    fn lose_leader(&mut self) {
        let Some(leader) = self.leader.take() else { return };
        self.has_quorum = false;
        match self.dice.roll(3) {
            0 => {
                self.members[leader] = Sequencer::new(CLUSTER);
                self.paused[leader].clear();
            }
            1 => self.members[leader].step_down(Term(self.term + 1), String::new()),
            _ => {}
        }
        // Clients that are still waiting for an answer get a new block from the next sequencer. The old block may be a hole below the end
        // of the window in the record.
        self.abandoned +=
            self.clients.iter().filter_map(|c| c.outstanding.as_ref()).map(|o| u64::from(o.request.count)).sum::<u64>();
    }

    /// A planned transfer: stop, record the last revision, then elect.
    fn hand_over(&mut self) {
        let Some(leader) = self.leader else { return };
        if !self.has_quorum {
            return;
        }
        let Some(handover) = self.members[leader].stop(self.now) else { return };
        // Requests prepared before may still be answered while the leader can be confirmed.
        for (request, prepared) in std::mem::take(&mut self.paused[leader]) {
            let answer = self.members[leader].release(prepared, true);
            if answer.refusal.is_none() {
                self.check_unique(&request, &answer);
                self.answers.push((request, answer));
            }
        }
        self.tail.push(Proposal::Close(handover));
        for proposal in std::mem::take(&mut self.tail) {
            self.apply(proposal, Some(leader));
        }
        self.leader = None;
        self.has_quorum = false;
    }

    fn crash_client(&mut self) {
        let index = self.dice.roll(CLIENTS);
        let client = &mut self.clients[index];
        client.incarnation += 1;
        client.seq = 0;
        client.heard = (0, 0);
        if let Some(outstanding) = client.outstanding.take() {
            self.abandoned += u64::from(outstanding.request.count);
        }
    }

    /// A member inherits a random part of the entries that were not known to be committed, applies them, and takes over as sequencer.
    fn elect(&mut self) {
        let inherited = self.dice.roll(self.tail.len() + 1);
        let tail = std::mem::take(&mut self.tail);
        for proposal in tail.into_iter().take(inherited) {
            self.apply(proposal, None);
        }
        let member = self.dice.roll(MEMBERS);
        self.term += 1;
        self.leader = Some(member);
        self.has_quorum = true;
        self.members[member].begin(Term(self.term), &self.record, self.now);
    }

    /// Nothing fails any more: every client gets an answer. Then every missing number must be accounted for.
    fn settle(&mut self) {
        for _ in 0..20_000 {
            if self.clients.iter().all(|client| client.outstanding.is_none()) {
                break;
            }
            self.now += Duration::from_millis(1);
            if self.leader.is_none() {
                self.elect();
            }
            self.repeat_request();
            self.deliver_request();
            self.resume();
            self.deliver_answer();
            self.commit();
            self.propose();
        }
        let waiting = self.clients.iter().filter(|client| client.outstanding.is_some()).count();
        assert_eq!(waiting, 0, "requests without an answer after the faults have ended");
        let last = self.used.last().copied().unwrap_or(1);
        let missing = (last - 1) as u64 - self.used.len() as u64;
        let passed = self.passed.iter().filter(|(first, _)| *first < last).map(|(_, many)| *many as u64).sum::<u64>();
        let excused = self.holes + self.abandoned + passed;
        assert!(
            missing <= excused,
            "R3: {missing} missing up to {last}, {} counted, {} abandoned, {passed} passed over",
            self.holes,
            self.abandoned
        );
        if !self.crashes_allowed {
            assert_eq!(missing, passed, "R3: planned handovers and lost answers leave no hole");
            assert_eq!(self.holes, 0);
        }
    }
}

fn run(seed: u64, crashes_allowed: bool) {
    let mut world = World::new(seed, crashes_allowed);
    for _ in 0..STEPS {
        world.step();
    }
    world.settle();
}

fn run_seeds(seeds: std::ops::Range<u64>, crashes_allowed: bool) {
    for seed in seeds {
        let result = std::panic::catch_unwind(|| run(seed, crashes_allowed));
        assert!(result.is_ok(), "seed {seed} failed, crashes allowed: {crashes_allowed}");
    }
}

#[test]
fn r1_r2_r5_hold_under_random_failovers() {
    run_seeds(1..2_000, true);
}

#[test]
fn r3_handovers_and_lost_responses_leave_no_hole() {
    run_seeds(1..1_000, false);
}
