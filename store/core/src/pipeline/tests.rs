//! The failures that the rules for numbering, the overlay and reads prevent, each as a script on the pure pipeline.
//!
//! A script takes the place of the sequencer, raft and RocksDB: it decides when numbers arrive, when entries are applied or dropped, and
//! what happens in between.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use braid_proto::key::user_key;
use braid_proto::pb::{RegionEntry, RegionEpoch, RegionResponse, StoredLock, region_response};
use bytes::Bytes;
use prost::Message;

use super::*;
use crate::eval::EvalRequest;
use crate::record::Record;

mod leasing;
mod locking;
mod merging;
mod panics;
mod peers;
mod random;
mod restoring;
mod scripts;

/// The applied state: the newest versions, the rows of locks, what each entry has made of each key, and each key's last delete.
#[derive(Default)]
struct AppliedData(
    BTreeMap<Bytes, Record>,
    BTreeMap<(Bytes, u64), StoredLock>,
    BTreeMap<(Bytes, i64), Option<Record>>,
    BTreeMap<Bytes, (i64, u32)>,
);

impl BaseView for AppliedData {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        Ok(self.0.get(key).cloned())
    }

    fn deleted_at(&self, key: &[u8]) -> Result<Option<(i64, u32)>, Damaged> {
        Ok(self.3.get(key).copied())
    }

    fn scan(&self, range: &KeyRange, visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>) -> Result<(), Damaged> {
        for (key, record) in self.0.iter().filter(|(key, _)| range.contains(key)) {
            if visit(key, record).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        let counted = |key: &&Bytes| range.contains(key) && !except.contains(&&key[..]);
        Ok(self.0.keys().filter(counted).count() as u64)
    }

    fn scan_at(
        &self,
        range: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>,
    ) -> Result<(), Damaged> {
        if !range.is_single() {
            return self.scan(range, visit);
        }
        let (first, last) = ((range.start.clone(), 0), (range.start.clone(), revision));
        if let Some((_, Some(record))) = self.2.range(first..=last).next_back() {
            _ = visit(&range.start, record);
        }
        Ok(())
    }

    fn count_at(&self, range: &KeyRange, _revision: i64) -> Result<u64, Damaged> {
        self.count(range, &[])
    }
}

impl AppliedData {
    fn apply(&mut self, data: &Bytes) {
        let entry = RegionEntry::decode(data.clone()).expect("an entry");
        for txn in entry.txns {
            for (at, change) in (0_u32..).zip(txn.changes) {
                let place = (change.key.clone(), txn.revision);
                if change.delete {
                    self.0.remove(&change.key);
                    self.2.insert(place, None);
                    self.3.insert(change.key, (txn.revision, txn.subs.get(at as usize).copied().unwrap_or(at)));
                    continue;
                }
                let record = Record {
                    create_revision: change.create_revision,
                    mod_revision: txn.revision,
                    version: change.version,
                    lease: change.lease,
                    value: change.value,
                };
                self.2.insert(place, Some(record.clone()));
                self.0.insert(change.key, record);
            }
        }
        for row in entry.locks {
            let at = (row.key, row.token.expect("a token").seq);
            match row.lock {
                Some(lock) => self.1.insert(at, lock),
                None => self.1.remove(&at),
            };
        }
    }
}

/// The applied state, while some keys cannot be read.
struct PartlyUnreadable<'a> {
    applied: &'a AppliedData,
    lost: &'a KeyRange,
}

impl PartlyUnreadable<'_> {
    fn found(&self, range: &KeyRange) -> Result<&AppliedData, Damaged> {
        let is_lost = range.overlaps(self.lost);
        if is_lost { Err(Damaged("IO error: Too many open files".to_owned())) } else { Ok(self.applied) }
    }
}

impl BaseView for PartlyUnreadable<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.found(&KeyRange::single(Bytes::copy_from_slice(key)))?.get(key)
    }

    fn scan(&self, range: &KeyRange, visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>) -> Result<(), Damaged> {
        self.found(range)?.scan(range, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        self.found(range)?.count(range, except)
    }

    fn scan_at(
        &self,
        range: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>,
    ) -> Result<(), Damaged> {
        self.found(range)?.scan_at(range, revision, visit)
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.found(range)?.count_at(range, revision)
    }
}

const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };

/// A pipeline and its environment. Requests and readers are identified by numbers.
struct PipelineFixture {
    pipeline: Pipeline<u32, u32>,
    applied: AppliedData,
    heard: i64,
    effects: Vec<Effect<u32, u32>>,
    /// The number of answers whose numbers remained unused.
    unused: usize,
    /// The last question about a lease.
    question: u64,
}

impl PipelineFixture {
    /// A region whose peer leads term 5, in a process that has heard of revision `max_seen_revision`.
    fn leading(max_seen_revision: i64) -> Self {
        Self::leading_region(Region { id: 7, epoch: Some(EPOCH), ..Default::default() }, max_seen_revision)
    }

    fn leading_region(region: Region, max_seen_revision: i64) -> Self {
        let mut script = Self {
            pipeline: Pipeline::new(region),
            applied: AppliedData::default(),
            heard: max_seen_revision,
            effects: Vec::new(),
            unused: 0,
            question: 0,
        };
        script.pipeline.on_leader(Term(5), Vec::new(), Vec::new(), &mut script.effects);
        script
    }

    fn with_key(mut self, key: &str, value: &'static str, revision: i64) -> Self {
        let record = Record {
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
            value: Bytes::from_static(value.as_bytes()),
        };
        self.applied.0.insert(user_key(key.as_bytes()), record);
        self
    }

    fn pump(&mut self) {
        self.pipeline.drive(&self.applied, self.heard, &mut self.effects).expect("readable data");
    }

    /// Continues while the keys in `lost` cannot be read. Returns whether any of them were needed.
    fn misses(&mut self, lost: &KeyRange) -> bool {
        let data = PartlyUnreadable { applied: &self.applied, lost };
        self.pipeline.drive(&data, self.heard, &mut self.effects).is_err()
    }

    fn submit(&mut self, id: u32, request: EvalRequest) {
        self.work(id, Command::Evaluate(request));
    }

    fn work(&mut self, id: u32, command: Command) {
        self.pipeline.submit(id, command, EPOCH, true, &mut self.effects);
        self.pump();
    }

    /// Takes out the only numbering request: its id and count.
    fn asked(&mut self) -> (BatchId, u32) {
        let position = self.effects.iter().position(|e| matches!(e, Effect::RequestRevisions { .. }));
        match self.effects.remove(position.expect("a numbering request")) {
            Effect::RequestRevisions { batch, count } => (batch, count),
            _ => unreachable!(),
        }
    }

    fn asks_nothing(&self) -> bool {
        !self.effects.iter().any(|e| matches!(e, Effect::RequestRevisions { .. }))
    }

    fn numbered(&mut self, batch: BatchId, base: i64) {
        if !self.pipeline.on_revisions(batch, AssignedRevisions { base, compacted: 0 }, &mut self.effects) {
            self.unused += 1;
        }
        self.heard = self.heard.max(base);
        self.pump();
    }

    /// Takes out the only proposed entry.
    fn proposed(&mut self) -> (EntryId, Bytes) {
        let position = self.effects.iter().position(|e| matches!(e, Effect::Propose { .. }));
        match self.effects.remove(position.expect("a proposal")) {
            Effect::Propose { entry, data, .. } => (entry, data),
            _ => unreachable!(),
        }
    }

    fn apply(&mut self, (entry, data): (EntryId, Bytes)) {
        self.applied.apply(&data);
        self.end(entry, EntryOutcome::Applied);
    }

    fn end(&mut self, entry: EntryId, end: EntryOutcome) {
        self.pipeline.on_entry_outcome(entry, end, &mut self.effects);
        self.pump();
    }

    /// Takes out all answers, as text.
    fn answers(&mut self) -> Vec<String> {
        let effects = std::mem::take(&mut self.effects);
        let (answered, rest): (Vec<_>, Vec<_>) = effects
            .into_iter()
            .partition(|e| matches!(e, Effect::Reply { .. } | Effect::ConfirmLeader { .. } | Effect::Wake { .. }));
        self.effects = rest;
        answered.into_iter().map(describe).collect()
    }
}

fn describe(effect: Effect<u32, u32>) -> String {
    match effect {
        Effect::Reply { to, answer: response } => format!("{to} {}", describe_answer(response)),
        Effect::ConfirmLeader { to, answer: response, .. } => format!("{to} judged {}", describe_answer(response)),
        Effect::Wake { reader, woken: WakeReason::Applied } => format!("wake {reader} true"),
        Effect::Wake { reader, woken: WakeReason::Retry } => format!("wake {reader} again"),
        Effect::Wake { reader, woken: WakeReason::Lost } => format!("wake {reader} false"),
        other => panic!("no answer: {other:?}"),
    }
}

fn describe_answer(response: RegionResponse) -> String {
    let header = |header: Option<braid_proto::etcd::etcdserverpb::ResponseHeader>| header.unwrap_or_default().revision;
    match response.result.expect("a result") {
        region_response::Result::Put(put) => {
            let before = put.prev_kv.map(|kv| format!(" before {}@{}", text(&kv.value), kv.mod_revision));
            format!("put @{}{}", header(put.header), before.unwrap_or_default())
        }
        region_response::Result::DeleteRange(delete) => {
            format!("deleted {} @{}", delete.deleted, header(delete.header))
        }
        region_response::Result::Txn(txn) => format!("txn {} @{}", txn.succeeded, header(txn.header)),
        region_response::Result::Refusal(refusal) => match refusal.reason.expect("a reason") {
            refusal::Reason::NotLeader(_) => "not leader".to_owned(),
            refusal::Reason::TimedOut(_) => "timed out".to_owned(),
            refusal::Reason::Unknown(_) => "unknown".to_owned(),
            refusal::Reason::EpochMismatch(_) => "epoch mismatch".to_owned(),
            other => format!("{other:?}"),
        },
        other => format!("{other:?}"),
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

fn put(key: &str, value: &str) -> EvalRequest {
    EvalRequest::Put(put_request(key, value))
}

fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.as_bytes().to_vec().into(), value: value.as_bytes().to_vec().into(), ..Default::default() }
}

fn delete(key: &str) -> EvalRequest {
    EvalRequest::DeleteRange(DeleteRangeRequest { key: key.as_bytes().to_vec().into(), ..Default::default() })
}

/// `if mod(key) <result> revision then put key=new else get key`.
fn guarded_put(key: &str, result: compare::CompareResult, revision: i64) -> EvalRequest {
    let key: Bytes = key.as_bytes().to_vec().into();
    EvalRequest::Txn(TxnRequest {
        compare: vec![Compare {
            result: result.into(),
            target: compare::CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        }],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: key.clone(),
                value: "new".into(),
                ..Default::default()
            })),
        }],
        failure: vec![RequestOp {
            request: Some(request_op::Request::RequestRange(RangeRequest { key, ..Default::default() })),
        }],
    })
}

fn single(key: &str) -> KeyRange {
    KeyRange::single(user_key(key.as_bytes()))
}

#[test]
fn a_put_is_numbered_proposed_applied_and_answered() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "v"));
    let (batch, count) = script.asked();
    assert_eq!(count, 1);
    script.numbered(batch, 1);
    assert!(script.answers().is_empty(), "nothing is answered before it is applied");
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["1 put @2"]);
    assert_eq!(script.pipeline.depth(), (0, 0));
}

/// N1: one entry contains everything that was evaluated while the previous numbers were in transit.
#[test]
fn command_during_revision_request_joins_next_batch() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("a", "1"));
    let (first, _) = script.asked();
    script.submit(2, put("b", "2"));
    script.submit(3, put("a", "3"));
    assert!(script.asks_nothing(), "one numbering request is outstanding");
    script.numbered(first, 10);
    let (second, count) = script.asked();
    assert_eq!(count, 2);
    let one = script.proposed();
    script.numbered(second, 11);
    let two = script.proposed();
    script.apply(one);
    script.apply(two);
    assert_eq!(script.answers(), ["1 put @11", "2 put @12", "3 put @13"]);
    assert_eq!(script.applied.0[&user_key(b"a")].version, 2, "the later put was evaluated on top of the one in flight");
    assert_eq!(script.applied.0[&user_key(b"a")].create_revision, 11);
}

/// N2: a read at R waits for a write whose number is still in transit, because it may be below R.
#[test]
fn read_waits_for_write_without_revision() {
    let mut script = PipelineFixture::leading(50);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    // The sequencer has assigned 99, and the answer is in transit. Another store's write at 100 was acknowledged, and then a reader got the
    // bound 100.
    let seq = script.pipeline.in_flight(&single("k"), 100).expect("the unanswered write is in flight");
    assert_eq!(script.pipeline.in_flight(&single("other"), 100), None, "other keys need not wait");
    script.pipeline.wait_applied(seq, 9, &mut script.effects);
    script.numbered(batch, 98);
    assert!(script.answers().is_empty());
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["1 put @99", "wake 9 true"]);
}

/// Q2: a read at R does not wait for a write that is known to be later.
#[test]
fn read_does_not_wait_for_later_write() {
    let mut script = PipelineFixture::leading(50);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    script.numbered(batch, 100);
    assert_eq!(script.pipeline.in_flight(&single("k"), 100), None);
    assert!(script.pipeline.in_flight(&single("k"), 101).is_some());
}

/// N1: a failed compare gets its bound from the same ordered request, so its header is below the write that it did not see.
#[test]
fn failed_compare_gets_bound_in_evaluation_order() {
    let mut script = PipelineFixture::leading(50).with_key("k", "v1", 40);
    script.submit(1, guarded_put("k", compare::CompareResult::Equal, 39));
    script.submit(2, put("k", "v2"));
    let (batch, count) = script.asked();
    assert_eq!(count, 0, "the failed compare needs only a bound");
    script.numbered(batch, 98);
    let (batch, count) = script.asked();
    assert_eq!(count, 1);
    script.numbered(batch, 98);
    let entry = script.proposed();
    script.apply(entry);
    // A watch from 99 on sees the put, because the header 98 does not cover it.
    assert_eq!(script.answers(), ["1 judged txn false @98", "2 put @99"]);
}

/// The same, with both in one numbering request.
#[test]
fn bounds_and_numbers_of_one_request_keep_their_order() {
    let mut script = PipelineFixture::leading(50).with_key("k", "v1", 40);
    script.submit(1, put("x", "1"));
    let (first, _) = script.asked();
    script.submit(2, guarded_put("k", compare::CompareResult::Equal, 39));
    script.submit(3, put("k", "v2"));
    script.submit(4, delete("absent"));
    script.numbered(first, 60);
    let (second, count) = script.asked();
    assert_eq!(count, 1);
    script.numbered(second, 97);
    assert_eq!(script.answers(), ["2 judged txn false @97", "4 judged deleted 0 @98"]);
}

/// O5: a compare that depends on a number waits until it arrives. Others are decided at once.
#[test]
fn compare_waits_for_unassigned_revision() {
    let mut script = PipelineFixture::leading(400);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    script.submit(2, guarded_put("k", compare::CompareResult::Less, 500));
    script.numbered(batch, 509);
    let entry = script.proposed();
    let (batch, count) = script.asked();
    assert_eq!(count, 0, "510 is not less than 500, so the compare has failed");
    script.numbered(batch, 510);
    assert!(script.answers().is_empty(), "it saw a write that is not applied yet (O4)");
    script.apply(entry);
    assert_eq!(script.answers(), ["1 put @510", "2 judged txn false @510"]);
}

#[test]
fn who_is_gone_before_its_turn_delays_nobody() {
    let mut script = PipelineFixture::leading(400);
    script.pipeline =
        std::mem::replace(&mut script.pipeline, Pipeline::new(Region::default())).with_cancel_check(|id| *id == 3);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    script.submit(2, guarded_put("k", compare::CompareResult::Less, 500));
    script.submit(3, put("a", "its client has left"));
    script.submit(4, put("b", "its client waits"));
    script.numbered(batch, 509);
    let (_, count) = script.asked();
    assert_eq!(count, 1, "for request 4");
}

#[test]
fn a_compare_with_a_revision_already_heard_is_decided_at_once() {
    let mut script = PipelineFixture::leading(400);
    script.submit(1, put("k", "v"));
    let (first, _) = script.asked();
    script.submit(2, guarded_put("k", compare::CompareResult::Greater, 400));
    script.numbered(first, 400);
    let (_, count) = script.asked();
    assert_eq!(count, 1, "an unknown number is greater than all known revisions");
}

/// A transaction that reads `key` at `revision` if the compares hold.
fn get_at(compare: Vec<Compare>, key: &str, revision: i64) -> EvalRequest {
    let get = RangeRequest { key: key.as_bytes().to_vec().into(), revision, ..Default::default() };
    let get = RequestOp { request: Some(request_op::Request::RequestRange(get)) };
    EvalRequest::Txn(TxnRequest { compare, success: vec![get], ..Default::default() })
}

/// N1: it is not evaluated before its bound has arrived. Otherwise a region would stand still for as long as the sequencer does not answer.
#[test]
fn request_awaiting_bound_blocks_no_others() {
    let mut script = PipelineFixture::leading(50).with_key("k", "old", 40);
    script.submit(1, get_at(Vec::new(), "k", 45));
    script.submit(2, get_at(Vec::new(), "k", 45));
    let (bound, _) = script.asked();
    let (other, _) = script.asked();
    script.submit(3, put("k", "new"));
    let (batch, count) = script.asked();
    assert_eq!(count, 1);
    script.numbered(batch, 60);
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["3 put @61"]);
    script.pipeline.on_revisions_failed(other, "no sequencer", &mut script.effects);
    script.numbered(bound, 61);
    let (batch, _) = script.asked();
    script.numbered(batch, 61);
    assert_eq!(script.answers(), ["2 timed out", "1 judged txn true @61"]);
}

/// O5: the revision that it names may be that of the write which its compare has seen.
#[test]
fn a_named_revision_is_not_the_future_before_the_numbers_of_seen_writes_are_known() {
    let mut script = PipelineFixture::leading(50);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    let was_put = Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Version.into(),
        key: "k".into(),
        target_union: Some(compare::TargetUnion::Version(1)),
        ..Default::default()
    };
    script.submit(2, get_at(vec![was_put], "k", 51));
    let (bound, _) = script.asked();
    script.numbered(bound, 50);
    assert!(script.answers().is_empty());
    script.heard = 51;
    script.numbered(batch, 50);
    let entry = script.proposed();
    script.apply(entry);
    let (batch, _) = script.asked();
    script.numbered(batch, 51);
    assert_eq!(script.answers(), ["1 put @51", "2 judged txn true @51"]);
}

/// O4: a response that depends on a write in flight is lost with it.
#[test]
fn response_depending_on_lost_write_is_dropped() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "dirty"));
    let (batch, _) = script.asked();
    script.numbered(batch, 1);
    let (entry, _) = script.proposed();
    script.submit(2, guarded_put("k", compare::CompareResult::Equal, 1));
    let (batch, _) = script.asked();
    script.numbered(batch, 2);
    assert!(script.answers().is_empty());
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.end(entry, EntryOutcome::Dropped);
    assert_eq!(script.answers(), ["2 not leader", "1 not leader"]);
}

/// O3: if a proposal is dropped, nothing that was evaluated on top of it may be proposed.
#[test]
fn dropped_proposal_drops_dependent_commands() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "1"));
    let (batch, _) = script.asked();
    script.numbered(batch, 1);
    assert!(matches!(script.effects[..], [Effect::Propose { numbers: 1, .. }]), "number 2 is a hole if it is dropped");
    let (entry, _) = script.proposed();
    script.submit(2, guarded_put("k", compare::CompareResult::Equal, 2));
    let (batch, _) = script.asked();
    script.end(entry, EntryOutcome::Dropped);
    script.numbered(batch, 2);
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::Propose { .. })));
    assert_eq!(script.answers(), ["1 not leader", "2 not leader"]);
    assert_eq!(script.pipeline.leading(), None, "the term is over for this pipeline");
    assert_eq!(script.unused, 1, "number 3 came too late");
}

/// O1: a peer leads, follows and leads again. Nothing of the old term is proposed in the new one.
#[test]
fn late_revision_from_older_term_is_ignored() {
    let mut script = PipelineFixture::leading(1).with_key("k", "old", 1);
    script.submit(1, put("k", "term five"));
    let (late, _) = script.asked();
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    assert_eq!(script.answers(), ["1 not leader"]);
    script.pipeline.on_leader(Term(7), Vec::new(), Vec::new(), &mut script.effects);
    script.submit(2, put("k", "term seven"));
    script.numbered(late, 10);
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::Propose { .. })));
    let (batch, _) = script.asked();
    script.numbered(batch, 20);
    let (_, data) = script.proposed();
    let entry = RegionEntry::decode(data).expect("an entry");
    assert_eq!((entry.term, entry.txns.len(), entry.txns[0].revision), (7, 1, 21));
    assert_eq!(entry.txns[0].changes[0].version, 2, "evaluated on top of the applied record, not of term five's");
}

/// O1: a peer may lead again before the pipeline has heard that it followed. What was evaluated in the old term is dropped anyway.
#[test]
fn a_term_that_comes_at_once_ends_the_former_one() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "term five"));
    let (batch, _) = script.asked();
    script.pipeline.on_leader(Term(6), Vec::new(), Vec::new(), &mut script.effects);
    assert_eq!(script.answers(), ["1 not leader"]);
    assert_eq!(script.pipeline.leading(), Some(Term(6)));
    assert_eq!(script.pipeline.in_flight(&single("k"), 100), None);
    script.numbered(batch, 1);
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::Propose { .. })));
    assert_eq!(script.unused, 1);
}

/// O2: nothing is evaluated before the first entry of the term is applied.
#[test]
fn no_evaluation_before_term_is_ready() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.submit(1, put("k", "v"));
    assert_eq!(script.answers(), ["1 not leader"]);
    assert!(script.asks_nothing());
}

/// The threads of raft and apply may overtake each other. A role change that arrives late does not undo a newer one.
#[test]
fn an_older_role_change_is_ignored() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.on_follower(Term(4), None, &mut script.effects);
    assert_eq!(script.pipeline.leading(), Some(Term(5)));
    script.pipeline.on_follower(Term(8), None, &mut script.effects);
    script.pipeline.on_leader(Term(7), Vec::new(), Vec::new(), &mut script.effects);
    assert_eq!(script.pipeline.leading(), None);
}

/// N5, N6: without numbers in time, the requests certainly did not happen, and a late answer is ignored.
#[test]
fn sequencer_timeout_rejects_and_rolls_back_batch() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "v"));
    let (batch, _) = script.asked();
    script.submit(2, put("k", "w"));
    let seq = script.pipeline.in_flight(&single("k"), 5).expect("in flight");
    script.pipeline.wait_applied(seq, 9, &mut script.effects);
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["1 timed out", "2 timed out", "wake 9 again"]);
    assert_eq!(script.pipeline.in_flight(&single("k"), i64::MAX >> 2), None);
    script.numbered(batch, 1);
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::Propose { .. })));
    script.submit(3, put("k", "x"));
    let (batch, _) = script.asked();
    script.numbered(batch, 5);
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["3 put @6"]);
    assert_eq!(script.applied.0[&user_key(b"k")].version, 1, "the refused puts left no trace");
}

/// Otherwise the second request would wait until something else happens in its region.
#[test]
fn a_request_whose_key_cannot_be_read_delays_no_others() {
    let mut script = PipelineFixture::leading(1);
    for (id, key) in [(1, "a"), (2, "b")] {
        script.pipeline.submit(id, Command::Evaluate(put(key, "v")), EPOCH, true, &mut script.effects);
    }
    assert!(script.misses(&single("a")));
    let responses = script.answers();
    assert!(responses.len() == 1 && responses[0].starts_with("1 Error"), "{responses:?}");
    assert_eq!(script.asked().1, 1, "the second request takes a number");
}

/// S1, O7: behind a barrier, evaluated requests end and others wait. None are lost.
#[test]
fn barrier_drains_then_resumes_queue() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("a", "1"));
    let (batch, _) = script.asked();
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    assert!(script.pipeline.begin_barrier(BarrierCondition::Idle).is_none(), "one barrier at a time");
    script.submit(2, put("b", "2"));
    script.numbered(batch, 1);
    let entry = script.proposed();
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::Drained(_))));
    script.apply(entry);
    assert_eq!(script.effects.iter().filter(|e| matches!(e, Effect::Drained(_))).count(), 1);
    assert_eq!(script.answers(), ["1 put @2"]);
    assert!(script.asks_nothing());
    script.pipeline.end_barrier(barrier);
    script.pump();
    assert_eq!(script.asked().1, 1);
}

/// Several entries may be in flight for one hot key. Their number is limited.
#[test]
fn entries_in_flight_are_bounded_and_the_rest_joins_one_batch() {
    let mut script = PipelineFixture::leading(1);
    let mut entries = Vec::new();
    for id in 0..ENTRIES_IN_FLIGHT_MAX as u32 {
        script.submit(id, put("k", "v"));
        let (batch, count) = script.asked();
        assert_eq!(count, 1);
        script.numbered(batch, 1 + i64::from(id));
        entries.push(script.proposed());
    }
    for id in 10..20 {
        script.submit(id, put("k", "v"));
    }
    assert!(script.asks_nothing());
    script.apply(entries.remove(0));
    assert_eq!(script.asked().1, 10);
}

/// Every entry costs all replicas the same. So a small one does not follow a large one that is in flight.
#[test]
fn an_entry_is_no_smaller_than_the_one_in_flight_before_it() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "v"));
    let (one, _) = script.asked();
    for id in 2..5 {
        script.submit(id, put("k", "v"));
    }
    script.numbered(one, 1);
    let one = script.proposed();
    let (three, count) = script.asked();
    assert_eq!(count, 3);
    script.numbered(three, 2);
    let three = script.proposed();
    script.apply(one);
    for id in 5..7 {
        script.submit(id, put("k", "v"));
        assert!(script.asks_nothing(), "{id}");
    }
    script.submit(7, put("k", "v"));
    let (batch, count) = script.asked();
    assert_eq!(count, 3);
    script.numbered(batch, 5);
    let last = script.proposed();
    script.submit(8, put("k", "v"));
    script.apply(three);
    assert!(script.asks_nothing());
    script.apply(last);
    assert_eq!(script.asked().1, 1, "nothing is in flight");
}

/// The prev_kv of a put on top of a put in flight shows the value of the latter and, once it is known, its revision.
#[test]
fn results_that_name_unnumbered_writes_are_filled_in() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("k", "one"));
    let (first, _) = script.asked();
    script.submit(2, EvalRequest::Put(PutRequest { prev_kv: true, ..put_request("k", "two") }));
    script.numbered(first, 30);
    let one = script.proposed();
    let (second, _) = script.asked();
    script.apply(one);
    script.numbered(second, 77);
    let two = script.proposed();
    script.apply(two);
    assert_eq!(script.answers(), ["1 put @31", "2 put @78 before one@31"]);
}
