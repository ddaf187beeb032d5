//! The requests of clients, with their times and answers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{bail, ensure};
use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp};
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use crate::leases::LeaseLifetime;
use crate::{HistoryTime, KvOpRequest, KvOpResponse, rules_out};

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq)]
pub enum OpOutcome {
    Answered {
        /// Revision in the answer's header.
        revision: i64,
        /// The rest of the answer, which is not an error.
        answer: KvOpResponse,
    },
    /// Perhaps done, now or later.
    Unknown,
    /// Not done, and never will be. Contains the server's error text.
    Refused(String),
}

impl OpOutcome {
    /// What an answer or an error says about its request.
    pub fn of(mut answer: KvOpResponse) -> Self {
        match answer {
            KvOpResponse::Refused { code, message } if rules_out(code) => Self::Refused(message),
            KvOpResponse::Refused { .. } => Self::Unknown,
            _ => Self::Answered { revision: answer.take_revision(), answer },
        }
    }
}

/// One request of one client.
#[derive(Debug, Clone, PartialEq)]
pub struct Op {
    pub client: u32,
    /// Its number. The numbers of one client increase.
    pub number: u32,
    /// Just before it was sent.
    pub sent: HistoryTime,
    /// Just after its answer arrived or the client stopped waiting.
    pub ended: HistoryTime,
    /// What was asked.
    pub request: KvOpRequest,
    pub outcome: OpOutcome,
}

/// Everything that happened to a key space that was empty before and that no other client wrote to.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KvHistory {
    /// Revision at which the key space was empty.
    pub base: i64,
    /// All requests, in any order.
    pub ops: Vec<Op>,
    /// The whole key space at old revisions, as read from the cluster afterwards.
    pub snapshots: BTreeMap<i64, Vec<KeyValue>>,
    /// The cluster's own account of each revision, in this order: from its log, or from a watch on all keys.
    pub log: BTreeMap<i64, Vec<Event>>,
    /// The log is complete up to here. Inclusive. 0 without a log.
    pub logged: i64,
    /// Revisions that watches received, and when first: what happened there must be known too.
    pub watched: BTreeMap<i64, HistoryTime>,
    /// Granted leases. No id is used twice.
    pub leases: BTreeMap<i64, LeaseLifetime>,
    /// Leases whose time was over by then must have ended.
    pub settled: HistoryTime,
    /// When servers have reported that the end of a lease has met a region which had not responded for five seconds.
    pub lost_regions: BTreeSet<HistoryTime>,
    /// Accounts between which money is moved, if any.
    pub accounts: Option<Accounts>,
}

/// Keys whose balances always add up to the same sum, once they exist.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Accounts {
    pub keys: BTreeSet<Bytes>,
    pub total: i64,
}

/// The place of an answered request in the order of all requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SerialPosition {
    /// It changed something, at this revision.
    Took(i64),
    /// It saw the state after this revision and changed nothing.
    Saw(i64),
}

impl Op {
    /// Its place; none without an answer.
    pub fn place(&self) -> Option<SerialPosition> {
        let OpOutcome::Answered { revision, answer } = &self.outcome else { return None };
        Some(match &self.request {
            KvOpRequest::Range(range) if range.revision > 0 => SerialPosition::Saw(range.revision),
            _ if answer.mutated() => SerialPosition::Took(*revision),
            _ => SerialPosition::Saw(*revision),
        })
    }

    /// The revision in the answer's header.
    pub fn shown(&self) -> Option<i64> {
        match self.outcome {
            OpOutcome::Answered { revision, .. } => Some(revision),
            OpOutcome::Unknown | OpOutcome::Refused(_) => None,
        }
    }

    /// Every range in the answer, with its request.
    pub fn ranges(&self) -> Vec<(&RangeRequest, &RangeResponse)> {
        let OpOutcome::Answered { answer, .. } = &self.outcome else { return Vec::new() };
        match (&self.request, answer) {
            (KvOpRequest::Range(request), KvOpResponse::Range(answer)) => vec![(request, answer)],
            (KvOpRequest::Txn(request), KvOpResponse::Txn(answer)) => {
                let branch = if answer.succeeded { &request.success } else { &request.failure };
                let pairs = branch.iter().zip(&answer.responses);
                pairs.filter_map(|(op, answer)| range_pair(op, answer)).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn range_pair<'a>(request: &'a RequestOp, answer: &'a ResponseOp) -> Option<(&'a RangeRequest, &'a RangeResponse)> {
    match (&request.request, &answer.response) {
        (Some(OpRequest::RequestRange(request)), Some(OpResponse::ResponseRange(answer))) => Some((request, answer)),
        _ => None,
    }
}

/// Fails if the checker does not support a request.
fn supported(request: &KvOpRequest) -> anyhow::Result<()> {
    match request {
        KvOpRequest::Range(range) => plain_range(range),
        KvOpRequest::Put(put) => plain_put(put),
        KvOpRequest::DeleteRange(_) | KvOpRequest::Compact(_) => Ok(()),
        KvOpRequest::Txn(txn) => {
            txn.compare.iter().try_for_each(plain_compare)?;
            txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
                Some(OpRequest::RequestRange(range)) => {
                    ensure!(range.revision <= 0, "ranges at a revision inside of transactions are not supported");
                    plain_range(range)
                }
                Some(OpRequest::RequestPut(put)) => plain_put(put),
                Some(OpRequest::RequestDeleteRange(_)) => Ok(()),
                Some(OpRequest::RequestTxn(_)) | None => bail!("nested transactions are not supported"),
            })
        }
    }
}

fn plain_range(range: &RangeRequest) -> anyhow::Result<()> {
    let plain = RangeRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        limit: range.limit,
        revision: range.revision,
        count_only: range.count_only,
        ..RangeRequest::default()
    };
    ensure!(*range == plain, "sorted, filtered, serializable and keys-only ranges are not supported");
    Ok(())
}

fn plain_put(put: &PutRequest) -> anyhow::Result<()> {
    ensure!(!put.ignore_value && !put.ignore_lease, "puts without a value, or that keep a lease, are not supported");
    Ok(())
}

fn plain_compare(compare: &Compare) -> anyhow::Result<()> {
    ensure!(!matches!(compare.target_union, Some(TargetUnion::Lease(_))), "compares of leases are not supported");
    Ok(())
}

/// Finds the request that wrote something, by value or by revision.
pub(super) struct WriterIndex<'a> {
    by_value: HashMap<&'a [u8], (usize, &'a [u8])>,
    /// Requests by the revision that their answers claim. More than one for a revision is a violation.
    pub taken: BTreeMap<i64, Vec<usize>>,
}

impl<'a> WriterIndex<'a> {
    pub fn new(history: &'a KvHistory) -> anyhow::Result<Self> {
        let mut index = Self { by_value: HashMap::new(), taken: BTreeMap::new() };
        for (at, op) in history.ops.iter().enumerate() {
            supported(&op.request)?;
            for put in op.request.puts() {
                let before = index.by_value.insert(&put.value, (at, &put.key));
                ensure!(before.is_none(), "the value {} is put twice", put.value.escape_ascii());
            }
            if let Some(SerialPosition::Took(revision)) = op.place() {
                index.taken.entry(revision).or_default().push(at);
            }
        }
        Ok(index)
    }

    /// The request that puts this value to this key.
    pub fn writer(&self, record: &KeyValue) -> Option<usize> {
        let (op, key) = self.by_value.get(&record.value[..])?;
        (*key == &record.key[..]).then_some(*op)
    }
}
