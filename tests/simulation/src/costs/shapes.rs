//! Shapes of requests. What each returns and changes does not depend on the size of the data.

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// The first letters of the keys, each in a region of its own.
pub const AREAS: [char; 3] = ['a', 'b', 'c'];
/// The first letter of keys that are all deleted, except the last.
pub const QUEUE: char = 'q';

/// A kind of request.
pub struct RequestShape {
    pub name: String,
    /// The units in which its work may grow, because its response depends on every key of a range.
    pub may_grow: &'static [&'static str],
    pub draw: Box<dyn Fn(&mut RequestSampler) -> KvOpRequest>,
}

/// Draws the parts of requests. A seed gives the same relative positions at every size.
pub struct RequestSampler {
    pub random: Random,
    /// The keys of an area.
    pub keys: u64,
    /// A revision at which all of them existed.
    pub past: i64,
}

/// The name of a shape, and how to draw it.
type NamedShape<T> = (&'static str, fn(&mut RequestSampler) -> T);

const RANGES: [NamedShape<RangeRequest>; 12] = [
    ("get", |draw| range(draw.key(), "")),
    ("a few neighbours", RequestSampler::few),
    ("page", RequestSampler::page),
    ("page of keys", |draw| RangeRequest { keys_only: true, ..draw.page() }),
    ("page of the past", |draw| RangeRequest { revision: draw.past, ..draw.page() }),
    ("page without newer keys", |draw| RangeRequest { max_mod_revision: draw.past, ..draw.page() }),
    ("count", |draw| RangeRequest { count_only: true, ..draw.page() }),
    ("count of the past", |draw| RangeRequest { count_only: true, revision: draw.past, ..draw.page() }),
    ("last keys", |draw| RangeRequest { sort_order: SortOrder::Descend.into(), ..draw.page() }),
    ("sorted neighbours", |draw| sorted(draw.few(), draw)),
    ("head of a queue", |_| RangeRequest { limit: 1, ..range(QUEUE, "r") }),
    ("holder of a lock", |draw| sorted(range(QUEUE, "r"), draw)),
];

const WHOLE_RANGES: [NamedShape<RangeRequest>; 2] = [
    ("sort", |draw| sorted(draw.third(), draw)),
    ("filter that nothing passes", |draw| RangeRequest { max_create_revision: 1, ..draw.third() }),
];

const OTHERS: [NamedShape<KvOpRequest>; 8] = [
    ("gets", |draw| KvOpRequest::Txn(txn((0..20).map(|_| Op::RequestRange(range(draw.key(), "")))))),
    ("overwrite", |draw| KvOpRequest::Put(put(draw.key()))),
    ("create", |draw| KvOpRequest::Put(put(draw.key() + "+"))),
    ("delete", |draw| delete(draw.key(), String::new())),
    ("delete of neighbours", |draw| {
        let RangeRequest { key, range_end, .. } = draw.few();
        KvOpRequest::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true })
    }),
    ("delete of nothing", |draw| delete("c0".to_owned(), key(QUEUE, draw.position()))),
    ("compare and puts", |draw| {
        let compare = vec![version(range(draw.key(), ""), CompareResult::Less)];
        KvOpRequest::Txn(TxnRequest { compare, ..puts(AREAS.map(|area| key(area, draw.position()))) })
    }),
    ("compare that the first key of a range fails", |draw| {
        KvOpRequest::Txn(TxnRequest {
            compare: vec![version(draw.page(), CompareResult::Greater)],
            ..puts([draw.key()])
        })
    }),
];

/// A way to send a range.
type RangeVariant = fn(RangeRequest, &mut RequestSampler) -> KvOpRequest;

const WAYS: [(&str, RangeVariant); 4] = [
    ("", |range, _| KvOpRequest::Range(range)),
    (", serializable", |range, _| KvOpRequest::Range(RangeRequest { serializable: true, ..range })),
    (", in a transaction", |range, _| KvOpRequest::Txn(txn([Op::RequestRange(range)]))),
    (", after a put", |range, draw| KvOpRequest::Txn(txn([Op::RequestPut(put(draw.key())), Op::RequestRange(range)]))),
];

pub fn all() -> Vec<RequestShape> {
    let mut all = Vec::new();
    for (how, send) in WAYS {
        for (ranges, may_grow) in [(&RANGES[..], &[][..]), (&WHOLE_RANGES[..], &["rows"][..])] {
            for &(name, range) in ranges {
                let draw = Box::new(move |draw: &mut RequestSampler| send(range(draw), draw));
                all.push(RequestShape { name: format!("{name}{how}"), may_grow, draw });
            }
        }
    }
    all.extend(OTHERS.map(|(name, draw)| RequestShape { name: name.to_owned(), may_grow: &[], draw: Box::new(draw) }));
    for (name, writes) in [("compare of a whole range", 0), ("compare of a whole range, and a put", 1)] {
        let draw = Box::new(move |draw: &mut RequestSampler| {
            let compare = vec![version(range(key('a', draw.keys - 9), "c"), CompareResult::Less)];
            KvOpRequest::Txn(TxnRequest { compare, ..puts((0..writes).map(|_| draw.key())) })
        });
        all.push(RequestShape { name: name.to_owned(), may_grow: &["rows", "messages", "bytes sent"], draw });
    }
    all
}

impl RequestSampler {
    /// A key that was loaded.
    pub fn key(&mut self) -> String {
        key(self.area(), self.position())
    }

    fn area(&mut self) -> char {
        AREAS[self.random.below(3) as usize]
    }

    /// In the first half of an area.
    fn position(&mut self) -> u64 {
        (self.random.unit() * self.keys as f64) as u64 / 2
    }

    fn few(&mut self) -> RangeRequest {
        let (area, first) = (self.area(), self.position());
        range(key(area, first), key(area, first + 10))
    }

    /// Ends in its region, or goes on to the last one.
    fn page(&mut self) -> RangeRequest {
        let area = self.area();
        let end = if self.random.below(2) == 0 { key(area, self.keys - 1) } else { "d".to_owned() };
        RangeRequest { limit: 1 + self.random.below(50) as i64, ..range(key(area, self.position()), end) }
    }

    /// A third of an area's keys, in one region or two.
    fn third(&mut self) -> RangeRequest {
        let ranges = [range("b", key('b', self.keys / 3)), range(key('a', self.keys * 5 / 6), key('b', self.keys / 6))];
        RangeRequest { limit: 5, ..ranges[self.random.below(2) as usize].clone() }
    }
}

pub fn key(area: char, number: u64) -> String {
    format!("{area}/{number:06}")
}

pub fn range(start: impl Into<String>, end: impl Into<String>) -> RangeRequest {
    RangeRequest { key: start.into().into(), range_end: end.into().into(), ..Default::default() }
}

pub fn delete(start: String, end: String) -> KvOpRequest {
    KvOpRequest::DeleteRange(DeleteRangeRequest { key: start.into(), range_end: end.into(), prev_kv: false })
}

pub fn puts(keys: impl IntoIterator<Item = String>) -> TxnRequest {
    txn(keys.into_iter().map(|key| Op::RequestPut(put(key))))
}

fn put(key: String) -> PutRequest {
    PutRequest { value: key.repeat(12).into(), key: key.into(), ..Default::default() }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest { success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(), ..Default::default() }
}

/// Compares the versions in `range` with one that no key reaches.
fn version(RangeRequest { key, range_end, .. }: RangeRequest, result: CompareResult) -> Compare {
    let target_union = Some(TargetUnion::Version(1_000));
    Compare { key, range_end, result: result.into(), target_union, ..Default::default() }
}

fn sorted(range: RangeRequest, draw: &mut RequestSampler) -> RangeRequest {
    let targets = [SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
    let order = [SortOrder::Ascend, SortOrder::Descend][draw.random.below(2) as usize];
    RangeRequest {
        sort_target: targets[draw.random.below(4) as usize].into(),
        sort_order: order.into(),
        limit: 5,
        ..range
    }
}
