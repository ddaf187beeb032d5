//! Creates random programs. A model runs along, so that compares are often true, often only just false, and the revisions are near the
//! interesting ones.
//!
//! Programs use few keys and few values, so that requests interact: ranges contain some of the keys, deletes find something, keys are
//! created again after a delete, puts conflict inside transactions, and sorts have ties. Each program has its own `probabilities`.

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::probabilities::OpProbabilities;
use super::program::{ORIGIN, RequestProgram};
use crate::model::{Dialect, EtcdModel, MAX_TXN_OPS, NEVER_COMPACTED, is_open_ended};
use crate::ranges::{covers, prefix_end};
use crate::{KvOpRequest, Random};

/// Leases to which keys may be attached, if the server supports leases.
pub const LEASES: [i64; 2] = [0x00d1_ff00_0000_0001, 0x00d1_ff00_0000_0002];
/// A lease that does not exist.
const NO_LEASE: i64 = 0x00d1_ff00_0000_dead;

/// All keys that programs use: short ones over a few letters, and bytes at the edges of ranges.
const KEYS: [&[u8]; 24] = [
    b"a",
    b"a\0",
    b"a/",
    b"a/a",
    b"a/b",
    b"a0",
    b"b",
    b"bb",
    b"b\xff",
    b"c",
    b"c/1",
    b"c/2",
    b"d",
    b"e",
    b"f",
    b"h",
    b"k",
    b"m",
    b"p",
    b"s",
    b"x",
    b"\0",
    b"\xff",
    b"\xff\xff",
];

/// What programs look like.
#[derive(Debug, Clone)]
pub struct ProgramShape {
    /// Random requests in a program. A few more follow, which read everything and clean up.
    pub length: usize,
    /// Rules of the model that runs along.
    pub dialect: Dialect,
    /// Programs ask for sorts that do not exist. etcd 3.5.1 interprets them as something else; later releases reject them.
    pub unknown_sorts: bool,
    /// The server supports leases. Programs try to attach keys to some in any case.
    pub leases: bool,
    /// Programs compact.
    pub compactions: bool,
    /// Some compactions wait until the history is deleted from the disk.
    pub physical: bool,
    /// Programs sometimes read serializably.
    pub serializable: bool,
}

/// The keys that programs may use, for use as split points of regions.
pub fn universe() -> Vec<Bytes> {
    KEYS.iter().map(|key| Bytes::from_static(key)).collect()
}

impl RequestProgram {
    /// Program `number` of a seed. The same arguments always give the same program.
    pub fn draw(seed: u64, number: u64, shape: &ProgramShape) -> Self {
        let mut random = Random::new(seed, number);
        let probabilities = OpProbabilities::draw(&mut random);
        let mut model = EtcdModel::starting_at(shape.dialect, ORIGIN, NEVER_COMPACTED);
        if shape.leases {
            LEASES.into_iter().for_each(|lease| model.grant(lease));
        }
        let mut generator = ProgramGenerator { random, probabilities, model, shape, compared: Default::default() };
        let mut requests = Vec::new();
        for at in 0..shape.length {
            // First some data to work with.
            let request = match at < shape.length / 5 && generator.percent(70) {
                true => KvOpRequest::Put(generator.put()),
                false => generator.request(),
            };
            requests.push(request);
            generator.follow(&requests);
        }
        requests.extend(generator.ending());
        Self { requests }
    }
}

struct ProgramGenerator<'a> {
    random: Random,
    probabilities: OpProbabilities,
    /// The range of the last compare.
    compared: (Bytes, Bytes),
    model: EtcdModel,
    shape: &'a ProgramShape,
}

impl ProgramGenerator<'_> {
    fn percent(&mut self, chance: u64) -> bool {
        self.random.below(100) < chance
    }

    fn one<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize].clone()
    }

    /// Runs the last requests on the model. It does not matter whether the model rejected them.
    fn follow(&mut self, requests: &[KvOpRequest]) {
        if let Some(request) = requests.last() {
            let _refused = self.model.respond(request).is_err();
        }
    }

    fn request(&mut self) -> KvOpRequest {
        match self.random.below(100) {
            0..25 => KvOpRequest::Range(self.range(OpContext::Alone)),
            25..50 => KvOpRequest::Put(self.put()),
            50..57 => KvOpRequest::DeleteRange(self.delete_range()),
            57..97 => KvOpRequest::Txn(self.txn()),
            _ if self.shape.compactions => KvOpRequest::Compact(self.compaction()),
            _ => KvOpRequest::Range(self.range(OpContext::Alone)),
        }
    }

    /// Reads everything, now and at two earlier revisions, and then deletes it.
    fn ending(&mut self) -> Vec<KvOpRequest> {
        let everything =
            |revision| RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
        let (first, second) = (self.past(), self.past());
        let revisions = [0, first, second];
        let mut ending: Vec<_> = revisions.map(|revision| KvOpRequest::Range(everything(revision))).into();
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
        ending.push(KvOpRequest::DeleteRange(all));
        ending
    }

    fn key(&mut self) -> Bytes {
        if self.percent(1) { Bytes::new() } else { self.known_key() }
    }

    fn known_key(&mut self) -> Bytes {
        self.probabilities.keys[self.random.below(self.probabilities.keys.len() as u64) as usize].clone()
    }

    fn keys(&mut self) -> (Bytes, Bytes) {
        let (key, other) = (self.key(), self.known_key());
        match self.random.below(100) {
            0..25 => (key, Bytes::new()),
            25..63 => (key.clone().min(other.clone()), key.max(other)),
            63..78 => (key.clone(), prefix_end(&key)),
            78..86 => (key, Bytes::from_static(b"\0")),
            86..93 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            93..97 => (Bytes::from_static(b"\0"), other),
            _ => (key.clone().max(other.clone()), key.min(other)),
        }
    }

    fn value(&mut self) -> Bytes {
        self.probabilities.values[self.random.below(self.probabilities.values.len() as u64) as usize].clone()
    }

    fn lease(&mut self) -> i64 {
        match self.random.below(100) {
            0..80 => 0,
            80..97 => self.one(&LEASES),
            _ => NO_LEASE,
        }
    }

    /// A revision between the compacted one and now.
    fn past(&mut self) -> i64 {
        let oldest = self.model.compacted().max(ORIGIN);
        oldest + self.below(self.model.revision() - oldest + 1)
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.random.below(bound.unsigned_abs()).cast_signed()
    }

    /// A revision to read at.
    fn revision(&mut self) -> i64 {
        match self.random.below(100) {
            0..60 => 0,
            60..85 => self.past(),
            85..91 => self.model.revision() + 1 + self.below(2),
            91..95 => self.compacted_edge(),
            95..97 => self.model.revision(),
            _ => -1 - self.below(2),
        }
    }

    /// A revision at or just below the compacted one, if programs may look back that far.
    fn compacted_edge(&mut self) -> i64 {
        let below = self.below(2);
        (self.model.compacted() - below).max(ORIGIN)
    }

    fn range(&mut self, place: OpContext) -> RangeRequest {
        let (key, range_end) = self.keys();
        let mut request = RangeRequest { key, range_end, revision: self.revision(), ..RangeRequest::default() };
        request.keys_only = self.percent(15);
        request.count_only = self.percent(15);
        if self.percent(self.probabilities.limits) {
            request.limit = if self.percent(5) { -1 } else { 1 + self.below(3) };
        }
        if self.percent(self.probabilities.orders) {
            request.sort_order = self.below(3) as i32;
            request.sort_target = self.below(5) as i32;
        }
        if self.shape.unknown_sorts && self.percent(1) {
            request.sort_order = self.one(&[-1, 3]);
        }
        if self.shape.unknown_sorts && self.percent(1) {
            request.sort_target = self.one(&[-1, 5]);
        }
        if self.percent(self.probabilities.filters) {
            let bounds = [
                &mut request.min_mod_revision,
                &mut request.max_mod_revision,
                &mut request.min_create_revision,
                &mut request.max_create_revision,
            ];
            for bound in bounds {
                if self.percent(40) {
                    *bound = self.past();
                }
            }
        }
        if place == OpContext::Alone && self.shape.serializable && self.percent(10) {
            request.serializable = true;
            request.revision = 0;
        }
        request
    }

    fn put(&mut self) -> PutRequest {
        let mut request = PutRequest {
            key: self.key(),
            value: self.value(),
            lease: self.lease(),
            prev_kv: self.percent(40),
            ..PutRequest::default()
        };
        // A missing key makes the whole request fail, so mostly keep something only where it exists.
        if self.model.get(&request.key).is_some() || self.percent(10) {
            request.ignore_value = self.percent(self.probabilities.kept);
            request.ignore_lease = self.percent(self.probabilities.kept);
        }
        if request.ignore_value && self.percent(90) {
            request.value = Bytes::new();
        }
        if request.ignore_lease && self.percent(90) {
            request.lease = 0;
        }
        request
    }

    fn delete_range(&mut self) -> DeleteRangeRequest {
        // Large deletes leave nothing to read, and inside a transaction they conflict with nearly every put.
        let (key, range_end) = match self.percent(self.probabilities.deleted_ranges) {
            true => self.keys(),
            false => (self.key(), Bytes::new()),
        };
        DeleteRangeRequest { key, range_end, prev_kv: self.percent(self.probabilities.deleted_kvs) }
    }

    fn compaction(&mut self) -> CompactionRequest {
        let revision = match self.random.below(100) {
            0..60 => ORIGIN + self.below(self.model.revision() - ORIGIN + 1),
            60..70 => self.model.revision(),
            70..80 => self.model.revision() + 1,
            80..90 => self.compacted_edge(),
            90..95 => 0,
            _ => -1,
        };
        CompactionRequest { revision, physical: self.shape.physical && self.percent(20) }
    }

    /// A transaction. Most rejected ones are thrown away, because they would test nothing else.
    fn txn(&mut self) -> TxnRequest {
        if self.percent(1) {
            return self.huge_txn();
        }
        loop {
            let mut request = if self.percent(30) { self.guarded_txn() } else { self.any_txn(0) };
            if deletes_without_end(&request) {
                // etcd accepts such a delete together with a put of the same key, and crashes if the put wants to keep something that the
                // delete has removed.
                keep_nothing(&mut request);
            }
            if self.model.clone().respond(&KvOpRequest::Txn(request.clone())).is_ok() || self.percent(25) {
                return request;
            }
        }
    }

    fn any_txn(&mut self, depth: usize) -> TxnRequest {
        let counts = [0, 1, 1, 1, 2, 3];
        let compares = self.one(&counts);
        let compare = (0..compares).map(|_| self.compare()).collect();
        let mut branch = || {
            let ops = self.one(&[0, 1, 1, 2, 2, 3, 4, 5]);
            (0..ops).map(|_| self.op(depth)).collect()
        };
        let (success, failure) = (branch(), branch());
        TxnRequest { compare, success, failure }
    }

    /// A transaction with a compare of all keys in a range, which is mostly true, and with deletes, puts and reads of the same keys.
    fn guarded_txn(&mut self) -> TxnRequest {
        let (one, other) = (self.known_key(), self.known_key());
        let (key, range_end) = (one.clone().min(other.clone()), one.max(other));
        let inside = self.probabilities.keys.iter().filter(|candidate| covers(&key, &range_end, candidate));
        let inside: Vec<KeyValue> = inside.filter_map(|key| self.model.get(key)).collect();
        let (target, result, union) = match self.random.below(5) {
            0 => (CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0)),
            1 => (CompareTarget::Mod, CompareResult::Less, TargetUnion::ModRevision(self.model.revision() + 1)),
            2 => (CompareTarget::Value, CompareResult::NotEqual, TargetUnion::Value(self.value())),
            _ => {
                let value = inside.first().map_or_else(Bytes::new, |kv| kv.value.clone());
                (CompareTarget::Value, CompareResult::Equal, TargetUnion::Value(value))
            }
        };
        let compare =
            Compare { target: target.into(), result: result.into(), key, range_end, target_union: Some(union) };
        let (key, mut range_end) = (compare.key.clone(), compare.range_end.clone());
        if self.percent(40) {
            range_end = self.known_key();
        }
        let delete = Op::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.percent(self.probabilities.deleted_kvs),
        });
        let mut success = vec![RequestOp { request: Some(delete) }];
        success.extend((0..self.random.below(3)).map(|_| self.op(2)));
        if self.percent(50) {
            success.rotate_left(1);
        }
        let failure = (0..self.random.below(3)).map(|_| self.op(2)).collect();
        let mut request = TxnRequest { compare: vec![compare], success, failure };
        if self.percent(30) {
            let nested = RequestOp { request: Some(Op::RequestTxn(request.clone())) };
            request.success = vec![self.op(2), nested];
        }
        request
    }

    /// An operation of a transaction, often on the keys of its compares.
    fn op(&mut self, depth: usize) -> RequestOp {
        let mut request = match self.random.below(200) {
            0 => None,
            _ if depth < 3 && self.percent(self.probabilities.nested) => Some(Op::RequestTxn(self.any_txn(depth + 1))),
            _ if self.percent(self.probabilities.deletes) => Some(Op::RequestDeleteRange(self.delete_range())),
            1..85 => Some(Op::RequestRange(self.range(OpContext::Txn))),
            _ => Some(Op::RequestPut(self.put())),
        };
        if self.percent(self.probabilities.compared_keys) {
            let (key, range_end) = self.compared.clone();
            match &mut request {
                Some(Op::RequestRange(range)) => (range.key, range.range_end) = (key, range_end),
                Some(Op::RequestDeleteRange(delete)) => (delete.key, delete.range_end) = (key, range_end),
                Some(Op::RequestPut(put)) => put.key = key,
                Some(Op::RequestTxn(_)) | None => {}
            }
        }
        RequestOp { request }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = match self.percent(self.probabilities.compared_ranges) {
            true => self.keys(),
            false => (self.key(), Bytes::new()),
        };
        self.compared = (key.clone(), range_end.clone());
        let target = self.probabilities.target.map_or_else(|| self.below(5) as i32, i32::from);
        let now = self.model.get(&key).unwrap_or_default();
        let step = if self.percent(55) { 0 } else { self.below(3) - 1 };
        let near = |number: i64| number + step;
        let union = match CompareTarget::try_from(target).unwrap_or_default() {
            CompareTarget::Version => TargetUnion::Version(near(now.version)),
            CompareTarget::Create => TargetUnion::CreateRevision(near(now.create_revision)),
            CompareTarget::Mod => TargetUnion::ModRevision(near(now.mod_revision)),
            CompareTarget::Value if step == 0 => TargetUnion::Value(now.value),
            CompareTarget::Value => TargetUnion::Value(self.value()),
            CompareTarget::Lease if step == 0 => TargetUnion::Lease(now.lease),
            CompareTarget::Lease => TargetUnion::Lease(self.lease()),
        };
        let result = self.one(&[0, 0, 0, 0, 1, 2, 3]);
        let mut compare = Compare { result, target, key, range_end, target_union: Some(union) };
        match self.random.below(100) {
            0 => compare.result = 4,
            1 => compare.target = 5,
            2 => compare.target_union = None,
            3 => compare.target_union = Some(TargetUnion::Version(1)),
            _ => {}
        }
        compare
    }

    /// A transaction with as many operations as the limit allows, and a nested one with the rest.
    fn huge_txn(&mut self) -> TxnRequest {
        let get = |key: &Bytes| RequestOp {
            request: Some(Op::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() })),
        };
        let key = self.known_key();
        let outer = self.one(&[MAX_TXN_OPS, MAX_TXN_OPS + 1, MAX_TXN_OPS - 2]);
        let inner = MAX_TXN_OPS.saturating_sub(outer) + self.one(&[0, 0, 1]);
        let mut success: Vec<_> = (0..outer).map(|_| get(&key)).collect();
        if self.percent(60) {
            let nested = TxnRequest { success: (0..inner).map(|_| get(&key)).collect(), ..TxnRequest::default() };
            success[outer - 1] = RequestOp { request: Some(Op::RequestTxn(nested)) };
        }
        TxnRequest { success, ..TxnRequest::default() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpContext {
    Alone,
    Txn,
}

fn ops(request: &TxnRequest) -> impl Iterator<Item = &Op> {
    request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref())
}

fn deletes_without_end(request: &TxnRequest) -> bool {
    ops(request).any(|op| match op {
        Op::RequestDeleteRange(delete) => is_open_ended(&delete.range_end),
        Op::RequestTxn(nested) => deletes_without_end(nested),
        _ => false,
    })
}

fn keep_nothing(request: &mut TxnRequest) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
            Some(Op::RequestTxn(nested)) => keep_nothing(nested),
            _ => {}
        }
    }
}
