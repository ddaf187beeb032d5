//! Determines what a transaction touches, and what that means for each region. Pure.

use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::compare::CompareTarget;
use braid_proto::etcd::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{LockRange, LockRead};
use braid_proto::range::{has_filters, needs_values};
use braid_proto::span::op_writes;
use braid_store_client::route_table::Route;
use braid_store_core::eval::{EvalRequest, is_separable};

use crate::user_range::user_range;

/// The keys that a transaction may touch. Both branches count, because only the data under the locks decides between them.
#[derive(Debug, Default, PartialEq)]
pub struct TxnPlan {
    /// Ranges to lock, in key order and without overlaps, and whether each may be written.
    pub locks: Vec<(KeyRange, bool)>,
    /// What has to be read there to decide the outcome.
    pub reads: Vec<PlannedRead>,
    /// Ranges that are read separately ([`super::range_reads`]) and need no lock.
    pub range_reads: Vec<KeyRange>,
    /// Whether a range names a revision, to read at or as a filter. Only then does the evaluation depend on the current revision.
    pub names_revisions: bool,
    /// The number of range deletes. Each may visit the results of all reads.
    pub range_deletes: usize,
    /// Whether a range delete asks for the previous values (`prev_kv`).
    pub returns_deleted: bool,
}

/// A read under the locks.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedRead {
    pub span: KeyRange,
    pub kind: ReadKind,
}

/// What to read of each key.
#[derive(Clone, Debug, PartialEq)]
pub enum ReadKind {
    /// The whole record.
    Records,
    /// The record without its value.
    Keys,
    /// What this compare needs. Keys with the same result may be omitted.
    Compare(Compare),
    /// Only the number of keys, for a [segment](super::delete_range) of the ranges that the transaction may delete.
    Count,
}

impl ReadKind {
    fn values_if(needed: bool) -> Self {
        if needed { Self::Records } else { Self::Keys }
    }
}

impl PlannedRead {
    /// The request that performs this read without a lock.
    pub fn request(&self) -> RangeRequest {
        let (key, range_end) = user_range(&self.span);
        let keys_only = match &self.kind {
            ReadKind::Records => false,
            ReadKind::Keys | ReadKind::Count => true,
            ReadKind::Compare(compare) => compare.target != CompareTarget::Value as i32,
        };
        RangeRequest { key, range_end, keys_only, count_only: self.kind == ReadKind::Count, ..RangeRequest::default() }
    }

    /// The form of this read that travels with a lock request.
    fn read(&self) -> LockRead {
        let KeyRange { start, end } = self.span.clone();
        let compare = match &self.kind {
            ReadKind::Compare(compare) => Some(compare.clone()),
            ReadKind::Records | ReadKind::Keys | ReadKind::Count => None,
        };
        let (keys_only, count_only) = (self.kind == ReadKind::Keys, self.kind == ReadKind::Count);
        LockRead { start, end, count_only, keys_only, compare, may_be_left: true }
    }
}

#[derive(Default)]
struct TxnPlanner {
    accesses: Vec<(KeyRange, bool)>,
    /// Keys that are named one by one: those whose values are needed, and the others.
    records: KeySet,
    keys: Vec<KeyRange>,
    /// The ranges of deletes, and the union of those with `prev_kv`.
    deleted: Vec<KeyRange>,
    returned: KeySet,
    plan: TxnPlan,
}

impl TxnPlan {
    pub fn of(request: &EvalRequest) -> Self {
        let mut planner = TxnPlanner::default();
        match request {
            EvalRequest::Put(put) => planner.put(put),
            EvalRequest::DeleteRange(delete) => planner.delete(&delete.key, &delete.range_end, delete.prev_kv),
            EvalRequest::Txn(txn) => planner.txn(txn),
        }
        let TxnPlanner { accesses, mut records, keys, deleted, returned, mut plan } = planner;
        plan.locks = disjoint(accesses);
        records.extend(keys.iter().filter(|key| returned.contains_range(key)).cloned());
        let keys: KeySet = keys.into_iter().filter(|key| !records.contains_range(key)).collect();
        plan.range_deletes = deleted.len();
        if !deleted.is_empty() {
            let named = keys.clone().into_iter().chain(records.clone()).collect();
            plan.reads
                .extend(segments(deleted, &named).into_iter().map(|span| PlannedRead { span, kind: ReadKind::Count }));
        }
        plan.reads.extend(keys.into_iter().map(|span| PlannedRead { span, kind: ReadKind::Keys }));
        plan.reads.extend(records.into_iter().map(|span| PlannedRead { span, kind: ReadKind::Records }));
        plan
    }

    /// Whether the transaction compares or deletes a range.
    pub fn locks_ranges(&self) -> bool {
        self.range_deletes > 0 || self.reads.iter().any(|read| matches!(read.kind, ReadKind::Compare(_)))
    }

    /// Whether the transaction may write anything.
    pub fn writes(&self) -> bool {
        self.locks.iter().any(|(_, writes)| *writes)
    }
}

impl TxnPlanner {
    fn txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            let kind = match compare.range_end.is_empty() {
                true => ReadKind::values_if(compare.target == CompareTarget::Value as i32),
                false => ReadKind::Compare(compare.clone()),
            };
            self.touch(&compare.key, &compare.range_end, false, kind);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            if let Some(request_op::Request::RequestRange(range)) = &op.request {
                self.plan.names_revisions |= range.revision != 0 || has_filters(range);
            }
            match &op.request {
                Some(request_op::Request::RequestRange(range)) if is_separable(range) => {
                    let span = KeyRange::user(&range.key, &range.range_end);
                    self.plan.range_reads.extend((!span.is_empty()).then_some(span));
                }
                Some(request_op::Request::RequestRange(range)) => {
                    self.touch(&range.key, b"", false, ReadKind::values_if(needs_values(range)));
                }
                Some(request_op::Request::RequestPut(put)) => self.put(put),
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.delete(&delete.key, &delete.range_end, delete.prev_kv);
                }
                Some(request_op::Request::RequestTxn(nested)) => self.txn(nested),
                None => {}
            }
        }
    }

    fn delete(&mut self, key: &[u8], range_end: &[u8], prev_kv: bool) {
        self.touch(key, range_end, true, ReadKind::values_if(prev_kv));
    }

    fn put(&mut self, put: &PutRequest) {
        self.touch(&put.key, b"", true, ReadKind::values_if(put.prev_kv || put.ignore_value));
    }

    fn touch(&mut self, key: &[u8], range_end: &[u8], writes: bool, kind: ReadKind) {
        let span = KeyRange::user(key, range_end);
        if span.is_empty() {
            return;
        }
        self.accesses.push((span.clone(), writes));
        match kind {
            ReadKind::Records if span.is_single() => self.records.insert(span),
            ReadKind::Keys if span.is_single() => self.keys.push(span),
            ReadKind::Records | ReadKind::Keys => {
                self.returned.extend((kind == ReadKind::Records).then(|| span.clone()));
                self.plan.returns_deleted |= kind == ReadKind::Records;
                self.deleted.push(span);
            }
            kind => self.plan.reads.push(PlannedRead { span, kind }),
        }
    }
}

/// Cuts the `deleted` ranges at each other's bounds, and leaves out the `named` keys. Ranges of user keys always have an end.
fn segments(deleted: Vec<KeyRange>, named: &KeySet) -> Vec<KeyRange> {
    let covered: KeySet = deleted.iter().cloned().collect();
    let mut cuts: Vec<_> = deleted.into_iter().chain(named.clone()).flat_map(|span| [span.start, span.end]).collect();
    cuts.sort_unstable();
    cuts.dedup();
    let inside = cuts.windows(2).filter(|two| covered.contains(&two[0]) && !named.contains(&two[0]));
    inside.map(|two| KeyRange { start: two[0].clone(), end: two[1].clone() }).collect()
}

/// Converts ranges to disjoint, sorted ones. A key is written if it is written by any of the ranges.
fn disjoint(accesses: Vec<(KeyRange, bool)>) -> Vec<(KeyRange, bool)> {
    let writes = accesses.iter().filter(|(_, writes)| *writes);
    let mut written = writes.map(|(span, _)| span.clone()).collect::<KeySet>().into_iter().peekable();
    let mut pieces = Vec::with_capacity(accesses.len());
    for span in accesses.into_iter().map(|(span, _)| span).collect::<KeySet>() {
        let mut rest = Some(span);
        while let Some(KeyRange { start, end }) = rest.take() {
            // Every written key is in one of these.
            let Some(inside) = written.next_if(|written| end.is_empty() || written.start < end) else {
                pieces.push((KeyRange { start, end }, false));
                break;
            };
            if start < inside.start {
                pieces.push((KeyRange { start, end: inside.start.clone() }, false));
            }
            rest = (inside.end != end).then(|| KeyRange { start: inside.end.clone(), end });
            pieces.push((inside, true));
        }
    }
    pieces
}

/// What to lock in one region.
#[derive(Clone, Debug)]
pub struct ParticipantPlan {
    /// The route to the part's region.
    pub route: Arc<Route>,
    /// The ranges to lock, in key order.
    pub ranges: Vec<LockRange>,
    pub reads: Vec<PlannedRead>,
    /// Leases that may be put there. All of them are attached to the region.
    pub attaches: Vec<i64>,
    /// Compares with which the region can tell whether the transaction changes anything.
    pub compares: Vec<Compare>,
}

impl ParticipantPlan {
    /// The first locked key.
    pub fn key(&self) -> &bytes::Bytes {
        &self.ranges[0].start
    }

    /// Whether a region with this range has all of the part's keys.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        let inside =
            |lock: &LockRange| range.contains_range(&KeyRange { start: lock.start.clone(), end: lock.end.clone() });
        self.ranges.iter().all(inside)
    }

    /// The reads that are sent with the lock, in the order of `reads`.
    pub fn lock_reads(&self) -> Vec<LockRead> {
        self.reads.iter().map(PlannedRead::read).collect()
    }

    /// Reads that list every locked key once, for a last agent. They have the values that `plan` needs.
    pub fn listing_reads(&self, plan: &TxnPlan) -> Vec<LockRead> {
        let needs_values = |read: &&PlannedRead| match read.kind {
            ReadKind::Count => plan.returns_deleted,
            _ => !read.request().keys_only,
        };
        let with_values: KeySet = self.reads.iter().filter(needs_values).map(|read| read.span.clone()).collect();
        let list = |range: &LockRange| {
            let span = KeyRange { start: range.start.clone(), end: range.end.clone() };
            let kind = ReadKind::values_if(with_values.overlaps(&span));
            PlannedRead { span, kind }.read()
        };
        self.ranges.iter().map(list).collect()
    }
}

/// Groups pieces, which are in key order, by region, and adds the reads of each. `None` if the routes contradict each other because they
/// were looked up at different times.
pub fn by_region(
    pieces: impl IntoIterator<Item = (Arc<Route>, KeyRange, bool)>,
    reads: &[PlannedRead],
) -> Option<Vec<ParticipantPlan>> {
    let mut parts: Vec<ParticipantPlan> = Vec::new();
    for (route, piece, exclusive) in pieces {
        let range = LockRange { start: piece.start, end: piece.end, exclusive };
        match parts.last_mut().filter(|part| part.route.region == route.region) {
            // The region was split or merged between two lookups: what is read would be cut at the old range.
            Some(part) if part.route.range != route.range => return None,
            Some(part) => part.ranges.push(range),
            None => {
                let (ranges, reads) = (vec![range], Vec::new());
                parts.push(ParticipantPlan { route, ranges, reads, attaches: Vec::new(), compares: Vec::new() });
            }
        }
    }
    let follows = |two: &[ParticipantPlan]| ends_by(&two[0].route.range, &two[1].route.range.start);
    if !parts.windows(2).all(follows) {
        return None;
    }
    for planned in reads {
        let first = parts.partition_point(|part| ends_by(&part.route.range, &planned.span.start));
        for part in &mut parts[first..] {
            let span = planned.span.intersect(&part.route.range);
            if span.is_empty() {
                break;
            }
            part.reads.push(PlannedRead { span, kind: planned.kind.clone() });
        }
    }
    Some(parts)
}

/// Whether `range` ends at or before `key`.
fn ends_by(range: &KeyRange, key: &[u8]) -> bool {
    !range.end.is_empty() && range.end[..] <= *key
}

/// The index of the part whose region contains `key`.
pub fn part_of(parts: &[ParticipantPlan], key: &[u8]) -> Option<usize> {
    let at = parts.partition_point(|part| ends_by(&part.route.range, key));
    parts.get(at).filter(|part| part.route.range.contains(key)).map(|_| at)
}

/// Adds to each part the compares in its region, if `request` changes nothing unless all of them hold.
pub fn assign_compares(request: &EvalRequest, parts: &mut [ParticipantPlan]) {
    let EvalRequest::Txn(txn) = request else { return };
    if txn.failure.iter().any(op_writes) {
        return;
    }
    for compare in &txn.compare {
        let span = KeyRange::user(&compare.key, &compare.range_end);
        if let Some(at) = part_of(parts, &span.start).filter(|at| parts[*at].route.range.contains_range(&span)) {
            parts[at].compares.push(compare.clone());
        }
    }
}

/// Whether `request` changes something in any state, so that reading in advance is useless.
pub fn surely_writes(request: &EvalRequest) -> bool {
    match request {
        EvalRequest::Put(_) => true,
        EvalRequest::DeleteRange(_) => false,
        EvalRequest::Txn(txn) => {
            let put = |op: &RequestOp| matches!(op.request, Some(request_op::Request::RequestPut(_)));
            txn.compare.is_empty() && txn.success.iter().any(put)
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
    use braid_proto::id::StoreId;
    use braid_proto::pb::Region;
    use braid_store_client::route_table::RouteTable;

    use super::*;

    fn span(start: &str, end: &str, writes: bool) -> (KeyRange, bool) {
        (KeyRange { start: start.to_owned().into(), end: end.to_owned().into() }, writes)
    }

    #[test]
    fn ranges_become_disjoint_and_keep_who_writes() {
        let cut = |accesses: &[(KeyRange, bool)]| disjoint(accesses.to_vec());
        assert_eq!(cut(&[span("c", "d", true), span("a", "b", false)]), [span("a", "b", false), span("c", "d", true)]);
        assert_eq!(
            cut(&[span("a", "z", false), span("c", "d", true)]),
            [span("a", "c", false), span("c", "d", true), span("d", "z", false)]
        );
        assert_eq!(cut(&[span("a", "c", true), span("b", "d", true)]), [span("a", "d", true)]);
        assert_eq!(cut(&[span("a", "c", true), span("b", "", false)]), [span("a", "c", true), span("c", "", false)]);
        assert_eq!(cut(&[span("b", "", false)]), [span("b", "", false)]);
        assert_eq!(cut(&[span("a", "b", true), span("a", "b", true)]), [span("a", "b", true)]);
        assert_eq!(cut(&[]), []);
    }

    /// This would not end if the work grew with the square of the number of ranges.
    #[test]
    fn a_hundred_thousand_keys_are_planned() {
        let key = |n: u32| KeyRange::single(n.to_be_bytes().to_vec().into());
        let accesses: Vec<_> = (0..100_000_u32).map(|n| (key(n.reverse_bits()), n % 3 == 0)).collect();
        let locks = disjoint(accesses);
        assert_eq!(locks.len(), 100_000);
        assert!(locks.windows(2).all(|two| two[0].0.end <= two[1].0.start));
    }

    #[test]
    fn routes_from_before_and_after_a_merge_make_no_plan() {
        let range = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let route = |end: &'static str| {
            let mut table = RouteTable::default();
            table.learn(Region { id: 1, start: "a".into(), end: end.into(), ..Region::default() }, StoreId(1));
            Arc::clone(table.find(b"b").expect("just learned"))
        };
        let (before, merged) = (route("g"), route("x"));
        let reads = [PlannedRead { span: range("b", "r"), kind: ReadKind::Keys }];
        let pieces = |first: &Arc<Route>| {
            [(Arc::clone(first), range("b", "f"), true), (Arc::clone(&merged), range("f", "r"), false)]
        };
        let parts = by_region(pieces(&merged), &reads).expect("one region");
        assert_eq!((parts.len(), &parts[0].reads[..]), (1, &reads[..]));
        assert!(by_region(pieces(&before), &reads).is_none(), "half of the range would not be read");
    }

    #[test]
    fn last_agent_gets_values_only_where_they_are_needed() {
        let mut table = RouteTable::default();
        table.learn(Region { id: 1, ..Region::default() }, StoreId(1));
        let route = table.find(b"a").expect("just learned");
        for prev_kv in [false, true] {
            let range = |key: &'static str, range_end: &'static str, target: CompareTarget| Compare {
                key: key.into(),
                range_end: range_end.into(),
                target: target.into(),
                ..Default::default()
            };
            let delete = DeleteRangeRequest { key: "m".into(), range_end: "n".into(), prev_kv };
            let plan = TxnPlan::of(&EvalRequest::Txn(TxnRequest {
                compare: vec![range("a", "b", CompareTarget::Mod), range("c", "d", CompareTarget::Value)],
                success: vec![RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }],
                failure: Vec::new(),
            }));
            let pieces = plan.locks.iter().map(|(span, writes)| (Arc::clone(route), span.clone(), *writes));
            let reads = by_region(pieces, &plan.reads).expect("one region")[0].listing_reads(&plan);
            assert_eq!(reads.iter().map(|read| read.keys_only).collect::<Vec<_>>(), [true, false, !prev_kv]);
            assert!(plan.locks_ranges() && reads.iter().all(|read| !read.count_only && read.compare.is_none()));
        }
    }

    #[test]
    fn both_branches_are_planned_and_ranges_need_no_lock() {
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &'static str| {
            op(request_op::Request::RequestPut(PutRequest { key: key.into(), ..Default::default() }))
        };
        let range = |key: &'static str, range_end: &'static str, revision| {
            let range = RangeRequest { key: key.into(), range_end: range_end.into(), revision, ..Default::default() };
            op(request_op::Request::RequestRange(range))
        };
        let nested = TxnRequest {
            success: vec![op(request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                key: "m".into(),
                range_end: "n".into(),
                prev_kv: false,
            }))],
            failure: vec![range("r", "", 7), range("a", "z", 0)],
            ..Default::default()
        };
        let compare = Compare { key: "c".into(), range_end: "d".into(), ..Default::default() };
        let txn = TxnRequest {
            compare: vec![Compare { key: "a".into(), ..Default::default() }, compare.clone()],
            success: vec![put("b"), op(request_op::Request::RequestTxn(nested))],
            failure: vec![range("r", "", 0)],
        };
        let plan = TxnPlan::of(&EvalRequest::Txn(txn));
        let shown = |span: &KeyRange| String::from_utf8_lossy(&span.start[1..]).into_owned();
        let locks: Vec<_> = plan.locks.iter().map(|(span, writes)| (shown(span), *writes)).collect();
        let expected = [("a", false), ("b", true), ("c", false), ("m", true), ("r", false)];
        assert_eq!(locks, expected.map(|(key, writes)| (key.to_owned(), writes)));
        let reads: Vec<_> = plan.reads.iter().map(|planned| (shown(&planned.span), planned.kind.clone())).collect();
        let expected = [
            ("c", ReadKind::Compare(compare)),
            ("m", ReadKind::Count),
            ("a", ReadKind::Keys),
            ("b", ReadKind::Keys),
            ("r", ReadKind::Records),
        ];
        assert_eq!(reads, expected.map(|(key, at)| (key.to_owned(), at)));
        assert_eq!(plan.range_reads, [KeyRange::user(b"r", b""), KeyRange::user(b"a", b"z")]);
    }
}
