//! Random programs run through the pipeline, while numbers and applied entries arrive at random. The results are compared with those of the
//! model of etcd, which runs one request after the other. Every response, including its revisions, and the final state must be equal.
//!
//! In the second test the region is a last agent, and the keys from [`LOCKED_FROM`] on belong to a participant.

use std::collections::{BTreeMap, VecDeque};

use braid_judges::model::{Dialect, EtcdModel as Etcd};
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{LastAgent, LockRange, Participant, Region, RegionEntry, TxnId, region_response};
use braid_scripts::rng::TestRng;
use bytes::Bytes;
use prost::Message;

use super::EPOCH;
use crate::eval::tests::etcd;
use crate::eval::{EvalRequest, key_value};
use crate::pipeline::*;
use crate::view::tests::model::ModelView;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const LOCKED_FROM: &[u8] = b"c";

fn some_key(random: &mut TestRng) -> Bytes {
    Bytes::from(KEYS[random.below(4) as usize])
}

/// A range of one key, or of all keys from one on.
fn some_end(random: &mut TestRng) -> Bytes {
    if random.below(3) == 0 { Bytes::from_static(b"\0") } else { Bytes::new() }
}

// ---------------------------------------------------------------- programs

fn request(random: &mut TestRng, near: i64) -> EvalRequest {
    match random.below(6) {
        0 | 1 => EvalRequest::Put(put(random)),
        2 => EvalRequest::DeleteRange(delete(random)),
        _ => {
            let compare = (0..random.below(3)).map(|_| compare(random, near)).collect();
            EvalRequest::Txn(TxnRequest { compare, success: branch(random), failure: branch(random) })
        }
    }
}

fn put(random: &mut TestRng) -> PutRequest {
    let value = Bytes::from(random.below(4).to_string());
    PutRequest { key: some_key(random), value, prev_kv: random.below(2) == 0, ..Default::default() }
}

fn delete(random: &mut TestRng) -> DeleteRangeRequest {
    DeleteRangeRequest { key: some_key(random), range_end: some_end(random), prev_kv: random.below(2) == 0 }
}

fn branch(random: &mut TestRng) -> Vec<RequestOp> {
    let mut touched = Vec::new();
    let mut ops = Vec::new();
    for _ in 0..random.below(4) {
        let request = match random.below(3) {
            0 => {
                let put = put(random);
                // The proxy checks for duplicate keys, so programs must not contain any.
                if touched.contains(&put.key) {
                    continue;
                }
                touched.push(put.key.clone());
                request_op::Request::RequestPut(put)
            }
            1 => {
                let delete = DeleteRangeRequest { range_end: Bytes::new(), ..delete(random) };
                if touched.contains(&delete.key) {
                    continue;
                }
                touched.push(delete.key.clone());
                request_op::Request::RequestDeleteRange(delete)
            }
            _ => {
                let range = RangeRequest { key: some_key(random), range_end: some_end(random), ..Default::default() };
                request_op::Request::RequestRange(range)
            }
        };
        ops.push(RequestOp { request: Some(request) });
    }
    ops
}

/// The constants are near the current revisions, so that the result often depends on an unknown number.
fn compare(random: &mut TestRng, near: i64) -> Compare {
    use compare::{CompareTarget as T, TargetUnion as U};
    let revision = near + random.below(9) as i64 - 4;
    let (target, with) = match random.below(4) {
        0 => (T::Version, U::Version(random.below(4) as i64)),
        1 => (T::Create, U::CreateRevision(revision)),
        2 => (T::Mod, U::ModRevision(revision)),
        _ => (T::Value, U::Value(Bytes::from(random.below(4).to_string()))),
    };
    Compare {
        result: random.below(4) as i32,
        target: target.into(),
        key: some_key(random),
        range_end: some_end(random),
        target_union: Some(with),
    }
}

// ---------------------------------------------------------------- the run

/// A sequencer, raft and RocksDB that respond at random times.
struct PipelineHarness {
    pipeline: Pipeline<usize, ()>,
    applied: ModelView,
    /// The data of the participant.
    participant: ModelView,
    counter: i64,
    heard: i64,
    asked: Option<(BatchId, u32)>,
    proposed: VecDeque<(EntryId, Bytes)>,
    answers: BTreeMap<usize, region_response::Result>,
}

impl PipelineHarness {
    fn new() -> Self {
        let mut pipeline = Pipeline::new(Region { id: 7, epoch: Some(EPOCH), ..Default::default() });
        pipeline.on_leader(Term(5), Vec::new(), Vec::new(), &mut Vec::new());
        Self {
            pipeline,
            applied: ModelView::default(),
            participant: ModelView::default(),
            counter: 1,
            heard: 1,
            asked: None,
            proposed: VecDeque::new(),
            answers: BTreeMap::new(),
        }
    }

    fn act(&mut self, event: impl FnOnce(&mut Pipeline<usize, ()>, &mut Vec<Effect<usize, ()>>)) {
        let mut effects = Vec::new();
        event(&mut self.pipeline, &mut effects);
        self.pipeline.drive(&self.applied, self.heard, &mut effects).expect("readable");
        for effect in effects {
            match effect {
                Effect::RequestRevisions { batch, count } => assert!(self.asked.replace((batch, count)).is_none()),
                Effect::Propose { entry, data, .. } => self.proposed.push_back((entry, data)),
                Effect::ConfirmLeader { to, answer: response, .. } | Effect::Reply { to, answer: response } => {
                    assert!(self.answers.insert(to, response.result.expect("a result")).is_none());
                }
                Effect::DeliverShare { revision, share, .. } => self.participant.apply(revision, &share.changes),
                other => unreachable!("{other:?}"),
            }
        }
    }

    fn number(&mut self) {
        let Some((batch, count)) = self.asked.take() else { return };
        let base = self.counter;
        self.counter += i64::from(count);
        self.heard = self.counter;
        self.act(|pipeline, effects| {
            assert!(pipeline.on_revisions(batch, AssignedRevisions { base, compacted: 0 }, effects))
        });
    }

    fn apply(&mut self) {
        let Some((entry, data)) = self.proposed.pop_front() else { return };
        for txn in RegionEntry::decode(data).expect("an entry").txns {
            self.applied.apply(txn.revision, &txn.changes);
        }
        self.act(|pipeline, effects| pipeline.on_entry_outcome(entry, EntryOutcome::Applied, effects));
    }

    /// Submits `command`. Numbers and applied entries usually lag behind, so that writes pile up.
    fn submit(&mut self, id: usize, command: Command, random: &mut TestRng) {
        self.act(|pipeline, effects| pipeline.submit(id, command, EPOCH, true, effects));
        for _ in 0..random.below(3) {
            match random.below(2) {
                0 => self.number(),
                _ => self.apply(),
            }
        }
    }

    fn finish(&mut self, id: usize) {
        while !self.answers.contains_key(&id) {
            self.number();
            self.apply();
        }
    }

    fn assert_equals_etcd(mut self, program: &[EvalRequest], seed: u64) {
        let mut etcd = Etcd::new(Dialect::Braid);
        for (id, request) in program.iter().enumerate() {
            self.finish(id);
            let (expected, _) = etcd::run(&mut etcd, request).expect("no program is refused");
            assert_eq!(self.answers[&id], expected, "seed {seed}, request {id}: {request:?}");
        }
        for key in KEYS {
            let found = [&self.applied, &self.participant].map(|data| data.at(&user_key(key.as_bytes()), i64::MAX));
            let value = found[0].or(found[1]).map(|record| record.value.clone());
            assert_eq!(value, etcd.get(key.as_bytes()).map(|kv| kv.value), "seed {seed}, {key}");
        }
    }

    /// The decision of `txn`, for which all keys of the participant are locked.
    fn decision(&self, id: usize, txn: TxnRequest) -> Command {
        let (own, locked) = (KeyRange::user(b"a", LOCKED_FROM), KeyRange::user(LOCKED_FROM, b"\0"));
        let live = self.participant.live_at(&locked, i64::MAX);
        let kvs = live.into_iter().map(|(key, record)| key_value(key, record)).collect();
        let ranges = |KeyRange { start, end }| vec![LockRange { start, end, exclusive: true }];
        let sent = LastAgent {
            txn: Some(txn),
            leader: self.pipeline.leader_token(),
            ranges: ranges(own),
            participants: vec![Participant { ranges: ranges(locked), kvs, ..Participant::default() }],
            ..LastAgent::default()
        };
        Command::LastAgent(Box::new(LastAgentTxn::new(TxnId { high: 1, low: id as u64 }, sent)))
    }
}

#[test]
fn any_program_answers_as_one_etcd_would() {
    for seed in 1..=400_u64 {
        let (mut random, mut world) = (TestRng::new(seed), PipelineHarness::new());
        let mut program = Vec::new();
        for id in 0..60 {
            let request = request(&mut random, world.counter);
            program.push(request.clone());
            world.submit(id, Command::Evaluate(request), &mut random);
        }
        world.assert_equals_etcd(&program, seed);
    }
}

#[test]
fn last_agent_evaluates_ranges_over_both_regions_as_etcd_would() {
    for seed in 1..=200_u64 {
        let (mut random, mut world) = (TestRng::new(seed), PipelineHarness::new());
        let (mut program, mut lock_owner) = (Vec::new(), None);
        for id in 0..60 {
            let mut txn = match request(&mut random, world.counter) {
                EvalRequest::Put(put) if put.key[..] < *LOCKED_FROM => {
                    program.push(EvalRequest::Put(put.clone()));
                    world.submit(id, Command::Evaluate(EvalRequest::Put(put)), &mut random);
                    continue;
                }
                EvalRequest::Put(put) => only(request_op::Request::RequestPut(put)),
                EvalRequest::DeleteRange(delete) => only(request_op::Request::RequestDeleteRange(delete)),
                EvalRequest::Txn(txn) => txn,
            };
            if txn.success.is_empty() {
                txn.success = only(request_op::Request::RequestDeleteRange(delete(&mut random))).success;
            }
            if let Some(previous) = lock_owner.replace(id) {
                world.finish(previous);
            }
            program.push(EvalRequest::Txn(txn.clone()));
            let decision = world.decision(id, txn);
            world.submit(id, decision, &mut random);
        }
        world.assert_equals_etcd(&program, seed);
    }
}

/// A transaction with one operation.
fn only(request: request_op::Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}
