//! A coordinator that a test moves step by step, so that it can die between any two steps.
//!
//! In each region that takes part, its transaction touches one key that exists and one that does not, and may wipe a range of many keys.
//! All keys start with the region's letter and the transaction's name, so any number of transactions can be in progress at the same time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{
    Change, CommitRequest, DecideRequest, DecideResponse, HoldRequest, LastAgent, LockRange, LockRead, LockRequest,
    LockResponse, LockToken, LockedData, OutcomeRequest, OutcomeResponse, Participant, RangeDelete, ReleaseRequest,
    TxnId, TxnShare, outcome_response, region_request, region_response,
};
use braid_store_core::pipeline::UNRESPONSIVE_TICKS_MAX;
use braid_store_core::placeholder::OWN;
use bytes::Bytes;
use tokio::task::JoinHandle;

use super::cluster::ClusterHandle;

/// Time between two ticks of a store's locks.
const TICK: Duration = Duration::from_millis(500);
/// How long a lock can outlive the last message of its coordinator, while the primary's leader stays the same.
pub const TIME_TO_LIVE: Duration = TICK.saturating_mul(UNRESPONSIVE_TICKS_MAX + 1);
/// How long after a crash all keys must be free again: a leader is elected, which starts counting again, participants ask it once a second,
/// and the machine is slow.
pub const LIMIT: Duration = TIME_TO_LIVE.saturating_add(Duration::from_secs(6));
/// How often a coordinator reports that it is still at work.
const HOLD_INTERVAL: Duration = Duration::from_millis(500);
/// Puts in one transaction that creates test data.
const SEED_PUTS: usize = 1_000;

/// What a transaction does in one region.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// First letter of its keys.
    pub letter: char,
    /// How many other keys it wipes.
    pub wipes: usize,
}

impl Part {
    /// Keys in the region of `letter`, without a wipe.
    pub fn of(letter: char) -> Self {
        Self { letter, wipes: 0 }
    }
}

/// A lock that the coordinator holds.
#[derive(Clone, Debug)]
pub struct AcquiredLock {
    token: LockToken,
    data: Vec<LockedData>,
}

/// What a coordinator was told at its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionResult {
    Nothing,
    /// It has happened.
    Revision(i64),
    /// It has not.
    Over,
}

pub struct Coordinator {
    /// Where its regions are.
    pub world: Arc<ClusterHandle>,
    pub name: Arc<str>,
    pub txn: TxnId,
    /// In key order, so that the primary's part is the first.
    pub parts: Vec<Part>,
    /// The locks it has, by part.
    taken: BTreeMap<usize, AcquiredLock>,
    /// The region and term in which the primary must be locked, if the others were locked first.
    beside: (u64, u64),
    /// Whether the primary may respond before its lock is in the log, and every step may wait for company.
    pub early: bool,
    /// The leader of the first part, if that is not locked and decides as the last agent.
    last_agent: Option<LockToken>,
    /// The revisions at which its keys were put before.
    pub seeded: Vec<i64>,
    holding: Option<JoinHandle<()>>,
}

impl Coordinator {
    /// A coordinator that has not begun. This creates the keys that must exist before.
    pub async fn seed(world: &Arc<ClusterHandle>, name: &str, number: u64, parts: &[Part]) -> Self {
        let mut seeded = Vec::new();
        for part in parts {
            let wipes: Vec<String> = (0..part.wipes).map(|n| format!("{}{n:05}", wiped(part.letter, name))).collect();
            for keys in wipes.chunks(SEED_PUTS) {
                put_all(world, name, keys).await;
            }
            seeded.push(put_all(world, name, &[existing(part.letter, name)]).await);
        }
        let txn = TxnId { high: 7, low: number };
        let parts = parts.to_vec();
        Self {
            world: Arc::clone(world),
            name: name.into(),
            txn,
            parts,
            taken: BTreeMap::new(),
            beside: (0, 0),
            early: false,
            last_agent: None,
            seeded,
            holding: None,
        }
    }

    /// Locks the first part that is not locked.
    pub async fn lock(&mut self) {
        let part = (0..self.parts.len()).find(|part| !self.taken.contains_key(part)).expect("something to lock");
        assert!(self.try_lock(part).await, "{}: part {part} is not locked", self.name);
    }

    /// Locks all parts that are left.
    pub async fn lock_all(&mut self) {
        while self.last_agent.is_none() && self.taken.len() < self.parts.len() {
            self.lock().await;
        }
    }

    /// Locks all parts but the primary's. That one will be locked at the same time, in the term of its current leader.
    pub async fn lock_others(&mut self) {
        let token = self.lock_as_somebody_else(0).await.expect("nobody has locked it yet");
        self.beside = (token.region_id, token.term);
        for part in 1..self.parts.len() {
            assert!(self.try_lock(part).await, "{}: part {part} is not locked", self.name);
        }
    }

    /// Locks the primary's part after all others, in the term of its current leader. A reader may have asked about the transaction in
    /// between, and was told that there is none. Then this starts again under another name, as every coordinator does.
    pub async fn lock_at_once(&mut self) {
        self.lock_others().await;
        while !self.try_lock(0).await {
            for part in 1..self.parts.len() {
                self.release(part).await;
            }
            self.taken.clear();
            self.txn.high += 2;
            self.lock_others().await;
        }
    }

    /// Locks all parts but the first, whose leader becomes the last agent.
    pub async fn lock_for_last_agent(&mut self) {
        let answer = self.world.ask(&self.anchor(0), region_request::Op::Hold(HoldRequest::default()), LIMIT).await;
        let region_response::Result::Hold(answer) = answer else { panic!("{}: {answer:?}", self.name) };
        self.last_agent = Some(answer.leader.expect("a leader of this version"));
        for part in 1..self.parts.len() {
            assert!(self.try_lock(part).await, "{}: part {part} is not locked", self.name);
        }
    }

    /// Locks a part. False: this was rejected.
    pub async fn try_lock(&mut self, part: usize) -> bool {
        match self.world.ask_once(&self.anchor(part), self.lock_op(part, true), LIMIT).await {
            region_response::Result::Lock(LockResponse { conflict: false, token: Some(token), data, .. }) => {
                self.taken.insert(part, AcquiredLock { token, data });
                true
            }
            region_response::Result::Lock(LockResponse { conflict: true, .. }) => false,
            other => panic!("{}: part {part}: {other:?}", self.name),
        }
    }

    /// Whether another transaction would have to wait now for a lock of the same keys.
    pub async fn is_locked(&self, part: usize) -> bool {
        self.lock_as_somebody_else(part).await.is_none()
    }

    /// Another transaction tries to lock the same keys, and releases them at once. `None`: it would have to wait.
    async fn lock_as_somebody_else(&self, part: usize) -> Option<LockToken> {
        let somebody_else = TxnId { high: self.txn.high + 1, ..self.txn };
        let region_request::Op::Lock(request) = self.lock_op(part, false) else { unreachable!() };
        let request = LockRequest { txn: Some(somebody_else), primary_region: 0, primary_term: 0, ..request };
        match self.world.ask_once(&self.anchor(part), region_request::Op::Lock(request), LIMIT).await {
            region_response::Result::Lock(lock) if lock.conflict => None,
            region_response::Result::Lock(lock) => {
                let release = region_request::Op::Release(ReleaseRequest { txn: Some(somebody_else), token: None });
                self.world.ask_once(&self.anchor(part), release, LIMIT).await;
                lock.token
            }
            other => panic!("{}: {other:?}", self.name),
        }
    }

    /// Reports that it is still at work. False: the transaction is over.
    pub async fn hold(&self) -> bool {
        let op = region_request::Op::Hold(HoldRequest { txn: Some(self.txn) });
        match self.world.ask(&self.anchor(0), op, LIMIT).await {
            region_response::Result::Hold(hold) => !hold.over,
            other => panic!("{}: {other:?}", self.name),
        }
    }

    /// Continues to report that in the background.
    pub fn keep_holding(&mut self) {
        let (world, anchor) = (Arc::clone(&self.world), self.anchor(0));
        let op = region_request::Op::Hold(HoldRequest { txn: Some(self.txn) });
        self.holding = Some(tokio::spawn(async move {
            let mut turns = tokio::time::interval(HOLD_INTERVAL);
            loop {
                turns.tick().await;
                world.ask(&anchor, op.clone(), LIMIT).await;
            }
        }));
    }

    /// Stops these reports.
    pub fn fall_silent(&mut self) {
        if let Some(holding) = self.holding.take() {
            holding.abort();
        }
    }

    /// Sends the decision to the primary, and returns a refusal.
    pub async fn try_decide(&self) -> Result<DecisionResult, region_response::Result> {
        match self.world.ask_once(&self.anchor(0), self.decide_op(), LIMIT).await {
            region_response::Result::Decide(DecideResponse { over: true, .. }) => Ok(DecisionResult::Over),
            region_response::Result::Decide(decide) => {
                Ok(DecisionResult::Revision(self.world.sequencer.uses(decide.revision)))
            }
            region_response::Result::Txn(txn) => {
                Ok(DecisionResult::Revision(self.world.sequencer.uses(txn.header.expect("a header").revision)))
            }
            other => Err(other),
        }
    }

    /// Sends the decision to the primary, which must answer.
    pub async fn decide(&self) -> DecisionResult {
        let answer = self.try_decide().await;
        answer.unwrap_or_else(|other| panic!("{}: the decision is not answered: {other:?}", self.name))
    }

    /// Sends the decision, and ignores the answer.
    pub fn send_decision(&self) {
        let (world, anchor, op) = (Arc::clone(&self.world), self.anchor(0), self.decide_op());
        tokio::spawn(async move { world.send(&anchor, op, LIMIT).await });
    }

    /// Releases a part.
    pub async fn release(&self, part: usize) {
        let op = region_request::Op::Release(ReleaseRequest { txn: Some(self.txn), token: None });
        let answer = self.world.ask_once(&self.anchor(part), op, LIMIT).await;
        assert!(matches!(answer, region_response::Result::Release(_)), "{}: {answer:?}", self.name);
    }

    /// The outcome of the transaction, according to the primary.
    pub async fn outcome(&self) -> outcome_response::Outcome {
        let question = OutcomeRequest { txn: Some(self.txn), ..OutcomeRequest::default() };
        match self.world.ask(&self.anchor(0), region_request::Op::Outcome(question), LIMIT).await {
            region_response::Result::Outcome(answer) => OutcomeResponse::outcome(&answer),
            other => panic!("{}: {other:?}", self.name),
        }
    }

    /// Sends everything again that the coordinator has ever sent, all of it too late, as a network that repeats packets might. `revision`
    /// is the one of its shares, or what it would have been.
    pub async fn send_late_copies(&self, revision: i64) {
        for (part, share) in self.shares().into_iter().enumerate() {
            let commit = CommitRequest { txn: Some(self.txn), revision, share: Some(share) };
            let answer = self.world.ask_once(&self.anchor(part), region_request::Op::Commit(commit), LIMIT).await;
            assert!(matches!(answer, region_response::Result::Commit(_)), "{}: {answer:?}", self.name);
        }
        assert_eq!(self.decide().await, DecisionResult::Over, "{}: there is nothing to decide any more", self.name);
        for part in 0..self.parts.len() {
            let answer = self.world.ask_once(&self.anchor(part), self.lock_op(part, true), LIMIT).await;
            let region_response::Result::Lock(LockResponse { token: Some(token), .. }) = answer else {
                panic!("{}: {answer:?}", self.name)
            };
            assert_ne!(token, self.taken[&part].token, "{}: a token is used only once", self.name);
        }
        // The primary is locked again, under the same name. This decision has the token of the old lock.
        assert_eq!(self.decide().await, DecisionResult::Over, "{}: decided with old tokens", self.name);
        for (part, share) in self.shares().into_iter().enumerate() {
            let commit = CommitRequest { txn: Some(self.txn), revision, share: Some(share) };
            let answer = self.world.ask_once(&self.anchor(part), region_request::Op::Commit(commit), LIMIT).await;
            assert!(matches!(answer, region_response::Result::Commit(_)), "{}: {answer:?}", self.name);
        }
    }

    /// An internal key in the region of a part.
    pub fn anchor(&self, part: usize) -> Bytes {
        self.ranges(part)[0].start.clone()
    }

    fn ranges(&self, part: usize) -> Vec<KeyRange> {
        let Part { letter, wipes } = self.parts[part];
        let mut ranges: Vec<KeyRange> = [absent(letter, &self.name), existing(letter, &self.name)]
            .iter()
            .map(|key| KeyRange::single(user_key(key.as_bytes())))
            .collect();
        if wipes > 0 {
            ranges.push(self.wipe_range(part));
        }
        assert!(ranges.is_sorted_by(|one, next| one.end <= next.start), "locked in key order");
        ranges
    }

    fn wipe_range(&self, part: usize) -> KeyRange {
        let start = wiped(self.parts[part].letter, &self.name);
        KeyRange { start: user_key(start.as_bytes()), end: user_key(after(&start).as_bytes()) }
    }

    /// The request that locks a part.
    fn lock_op(&self, part: usize, wait: bool) -> region_request::Op {
        let ranges = self.ranges(part);
        let read = |(at, range): (usize, &KeyRange)| {
            let (start, end) = (range.start.clone(), range.end.clone());
            LockRead { start, end, count_only: at == 2, ..LockRead::default() }
        };
        let reads = ranges.iter().enumerate().map(read).collect();
        let locked = |range: KeyRange| LockRange { start: range.start, end: range.end, exclusive: true };
        let ranges = ranges.into_iter().map(locked).collect();
        let (primary_region, primary_term) = if part == 0 { self.beside } else { (0, 0) };
        let (txn, primary, puts) = (Some(self.txn), self.anchor(0), true);
        let lock =
            LockRequest { txn, primary, ranges, reads, wait, puts, primary_region, primary_term, ..Default::default() };
        region_request::Op::Lock(LockRequest {
            early: self.early,
            deferrable: self.early,
            last_agent: self.last_agent.is_some(),
            ..lock
        })
    }

    /// Decides to do nothing but the wipes, as a large DeleteRange does. Returns the revision.
    pub async fn decide_wipes(&self) -> i64 {
        let shares = self.shares().into_iter().map(|share| TxnShare { changes: Vec::new(), subs: Vec::new(), ..share });
        let decide = region_request::Op::Decide(DecideRequest {
            txn: Some(self.txn),
            shares: shares.collect(),
            last_agent: None,
        });
        match self.world.ask_once(&self.anchor(0), decide, LIMIT).await {
            region_response::Result::Decide(decided) if !decided.over => self.world.sequencer.uses(decided.revision),
            other => panic!("{}: {other:?}", self.name),
        }
    }

    fn decide_op(&self) -> region_request::Op {
        let last_agent = self.last_agent.map(|leader| Box::new(self.for_last_agent(leader)));
        let shares = if last_agent.is_some() {
            vec![TxnShare { key: self.anchor(0), ..TxnShare::default() }]
        } else {
            self.shares()
        };
        region_request::Op::Decide(DecideRequest { txn: Some(self.txn), shares, last_agent })
    }

    fn for_last_agent(&self, leader: LockToken) -> LastAgent {
        let keys =
            self.parts.iter().flat_map(|part| [absent(part.letter, &self.name), existing(part.letter, &self.name)]);
        let put = |key: String| PutRequest { key: text(&key), value: text("new"), ..Default::default() };
        let success = keys.map(|key| RequestOp { request: Some(request_op::Request::RequestPut(put(key))) }).collect();
        let locked = |range: KeyRange| LockRange { start: range.start, end: range.end, exclusive: true };
        let ranges = |part| self.ranges(part).into_iter().map(locked).collect();
        let participants = self.taken.iter().map(|(part, taken)| Participant {
            token: Some(taken.token),
            ranges: ranges(*part),
            attaches: Vec::new(),
            kvs: taken.data.iter().flat_map(|data| data.kvs.clone()).collect(),
        });
        LastAgent {
            txn: Some(TxnRequest { success, ..Default::default() }),
            leader: Some(leader),
            ranges: ranges(0),
            participants: participants.collect(),
            ..LastAgent::default()
        }
    }

    fn shares(&self) -> Vec<TxnShare> {
        let mut sub = 0;
        let mut next = |count: usize| {
            sub += count as u32;
            sub - count as u32
        };
        self.taken
            .iter()
            .map(|(&part, taken)| {
                let ranges = self.ranges(part);
                assert_eq!(taken.data[0].count, 0, "{}: the key that does not exist", self.name);
                let before = &taken.data[1].kvs[0];
                let put = |key: &KeyRange, supersedes, create_revision, version| Change {
                    key: key.start.clone(),
                    supersedes,
                    create_revision,
                    version,
                    value: text("new"),
                    ..Default::default()
                };
                let changes = vec![
                    put(&ranges[0], 0, OWN, 1),
                    put(&ranges[1], before.mod_revision, before.create_revision, before.version + 1),
                ];
                let mut share = TxnShare {
                    key: ranges[0].start.clone(),
                    token: Some(taken.token),
                    changes,
                    subs: vec![next(1), next(1)],
                    wipes: Vec::new(),
                };
                if let (Some(range), Some(wiped)) = (ranges.get(2), taken.data.get(2)) {
                    assert_eq!(wiped.count, self.parts[part].wipes as i64, "{}: keys to wipe", self.name);
                    let (start, end) = (range.start.clone(), range.end.clone());
                    share.wipes = vec![RangeDelete { start, end, first_sub: next(wiped.count as usize), lease: 0 }];
                }
                share
            })
            .collect()
    }
}

async fn put_all(world: &ClusterHandle, name: &str, keys: &[String]) -> i64 {
    let put = |key: &String| PutRequest { key: text(key), value: text("old"), ..Default::default() };
    let puts = keys.iter().map(|key| RequestOp { request: Some(request_op::Request::RequestPut(put(key))) });
    let txn = TxnRequest { success: puts.collect(), ..Default::default() };
    let anchor = user_key(keys[0].as_bytes());
    match world.ask_once(&anchor, region_request::Op::Txn(txn), LIMIT).await {
        region_response::Result::Txn(txn) => world.sequencer.uses(txn.header.expect("a header").revision),
        other => panic!("{name}: {other:?}"),
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.fall_silent();
    }
}

/// The key that exists before the transaction.
pub fn existing(letter: char, name: &str) -> String {
    format!("{letter}/{name}/existing")
}

/// The key that does not exist before the transaction.
pub fn absent(letter: char, name: &str) -> String {
    format!("{letter}/{name}/absent")
}

/// What the keys to be wiped begin with.
pub fn wiped(letter: char, name: &str) -> String {
    format!("{letter}/{name}/wiped/")
}

/// The first key that does not begin with `prefix`.
pub fn after(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    let last = end.pop().expect("a prefix");
    end.push(char::from(last as u8 + 1));
    end
}

/// Text as the bytes of a message.
pub fn text(text: &str) -> Bytes {
    text.as_bytes().to_vec().into()
}
