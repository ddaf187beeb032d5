//! Last-agent commit (rule M10). The coordinator has locked all other regions, and this one evaluates the transaction like a local one: on
//! its writes in flight, without a lock. So any number of transactions on a hot key share one entry.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;

use braid_common::budget::{MemoryCharge, RunningCharge};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::key_set::within;
use braid_proto::pb::{
    Change, DecideResponse, LastAgent, LockRow, LockToken, StoredLock, TxnId, TxnShare, region_response,
};
use braid_world::{sabotage, world};
use bytes::Bytes;

use super::lock::{TxnLock, key_range};
use super::lock_table::LOCKS_MAX;
use crate::eval::{self, EvalContext, EvalLeases, EvalOutcome, EvalRequest, WaitFor};
use crate::pipeline::Command;
use crate::pipeline::barrier::Barrier;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::{AwaitedWrite, QueuedCommand};
use crate::pipeline::responses::too_large;
use crate::pipeline::unproposed::{EvaluatedItem, RevisionSource, Urgency};
use crate::record::Record;
use crate::view::{BaseView, Damaged, FoundRecord, OverlayView, Visit, merge};

/// A transaction that its last agent is asked to decide.
#[derive(Debug)]
pub struct LastAgentTxn {
    pub txn: TxnId,
    pub request: EvalRequest,
    /// The transaction's keys in this region, and whether each may be written.
    pub accesses: Vec<(KeyRange, bool)>,
    /// The key of the transaction's record.
    primary: Bytes,
    /// The only leader that knows whether a participant was told that the transaction is over.
    leader: LockToken,
    /// The leases that the transaction may attach to keys in this region. `leases` has those of all regions.
    attaches: Vec<i64>,
    leases: HashSet<i64>,
    /// An empty share for each lock.
    shares: Vec<TxnShare>,
    /// The locked ranges in key order, each with the index of its share.
    locked: Vec<(KeyRange, usize)>,
    /// The live keys in the locked ranges.
    records: BTreeMap<Bytes, Record>,
    deferrable: bool,
}

impl LastAgentTxn {
    /// The response if the transaction has not committed, and never will.
    pub const OVER: region_response::Result =
        region_response::Result::Decide(DecideResponse { over: true, revision: 0 });

    pub fn new(txn: TxnId, sent: LastAgent) -> Self {
        let mut decision = Self {
            txn,
            request: EvalRequest::Txn(sent.txn.unwrap_or_default()),
            accesses: sent.ranges.iter().map(|range| (key_range(range), range.exclusive)).collect(),
            primary: sent.ranges.first().map(|range| range.start.clone()).unwrap_or_default(),
            leader: sent.leader.unwrap_or_default(),
            leases: sent.attaches.iter().copied().collect(),
            attaches: sent.attaches,
            shares: Vec::new(),
            locked: Vec::new(),
            records: BTreeMap::new(),
            deferrable: sent.deferrable,
        };
        for (index, participant) in sent.participants.into_iter().enumerate() {
            let key = participant.ranges.first().map(|range| range.start.clone()).unwrap_or_default();
            decision.shares.push(TxnShare { key, token: participant.token, ..TxnShare::default() });
            decision.locked.extend(participant.ranges.iter().map(|range| (key_range(range), index)));
            decision.records.extend(participant.kvs.into_iter().map(|kv| (user_key(&kv.key), eval::record(kv))));
            decision.leases.extend(participant.attaches);
        }
        decision
    }

    /// Whether the transaction has locked only keys below those in this region. Then its decision waits here in key order, like a lock
    /// request.
    pub(super) fn is_in_key_order(&self) -> bool {
        self.locked.iter().all(|(range, _)| range.start < self.primary)
    }

    /// The index of the share with `key`. `None`: the key belongs to this region.
    fn share_of(&self, key: &[u8]) -> Option<usize> {
        let after = self.locked.partition_point(|(range, _)| range.start <= key);
        self.locked[..after].last().filter(|(range, _)| range.contains(key)).map(|(_, index)| *index)
    }

    /// Divides `changes` into the share of this region and those of the others.
    fn divide(&self, changes: Vec<Change>) -> (TxnShare, Vec<TxnShare>) {
        let (mut own, mut others) = (TxnShare::default(), self.shares.clone());
        for (sub, change) in (0..).zip(changes) {
            let share = self.share_of(&change.key).map_or(&mut own, |index| &mut others[index]);
            share.changes.push(change);
            share.subs.push(sub);
        }
        (own, others)
    }
}

impl<R, W> Evaluator<'_, R, W> {
    pub(super) fn decide_as_last_agent(&mut self, mut head: QueuedCommand<R>) -> Result<(), Damaged> {
        let Command::LastAgent(decision) = &head.command else { unreachable!("checked by the caller") };
        if !self.may_decide(decision) {
            self.reply(head.to, LastAgentTxn::OVER);
            return Ok(());
        }
        let is_blocked = self.leader_state.locks.conflict_with(&decision.accesses);
        sabotage!(M10, let is_blocked = false);
        if is_blocked {
            let accesses = decision.accesses.clone();
            self.park(head, accesses);
            return Ok(());
        }
        let running_charge = RunningCharge::new(&self.cross_term.budget);
        let leases = EvalLeases { attached: Some(&decision.leases), missing: &[] };
        let context = EvalContext {
            running_charge: Some(&running_charge),
            leases,
            max_seen_revision: self.max_seen_revision,
            effect_changes_max: eval::entry_changes_max(),
            records_read_max: eval::eval_records_max(),
            ..EvalContext::default()
        };
        let base = LastAgentView { base: self.base, decision };
        let evaluated = eval::evaluate(
            &decision.request,
            &OverlayView { overlay: &self.leader_state.overlay, base: &base },
            &context,
        );
        let mut charge = running_charge.settle();
        let mut evaluated = self.readable(&mut head.to, evaluated)?;
        if let EvalOutcome::Read { response, .. } | EvalOutcome::Write { response, .. } = &mut evaluated {
            charge.attach_to_result(response);
        }
        match evaluated {
            EvalOutcome::Write { changes, response, .. } => {
                self.push_decision(head.to, decision, changes, response, charge)
            }
            EvalOutcome::Read { response, depends_on } => self.push_unchanged(head.to, decision, response, depends_on),
            EvalOutcome::Fail { error, depends_on } => {
                self.push_unchanged(head.to, decision, region_response::Result::Error(error), depends_on);
            }
            EvalOutcome::Wait(WaitFor::Revision(seq)) => self.block(head, AwaitedWrite::Revision(seq)),
            EvalOutcome::Wait(WaitFor::Applied(seq)) => self.block(head, AwaitedWrite::Applied(seq)),
            // The coordinator handles these under locks.
            EvalOutcome::TooLarge => self.reject(head.to, too_large()),
            EvalOutcome::Wait(WaitFor::Bound | WaitFor::Lease(_)) => self.reply(head.to, LastAgentTxn::OVER),
        }
        Ok(())
    }

    fn may_decide(&self, decision: &LastAgentTxn) -> bool {
        let leader_state = &*self.leader_state;
        self.may_create_record(decision.txn, decision.leader)
            && decision.attaches.iter().all(|lease| leader_state.attached.known().contains(lease))
            && !leader_state.locks.may_block_long(&decision.accesses)
            && leader_state.locks.len() < world::limit(LOCKS_MAX)
            && !leader_state.barrier.as_ref().is_some_and(Barrier::is_for_merge)
    }

    /// Writes this region's changes, and the same record as the decision of a locked primary.
    fn push_decision(
        &mut self,
        to: Option<R>,
        decision: &LastAgentTxn,
        changes: Vec<Change>,
        response: region_response::Result,
        charge: MemoryCharge,
    ) {
        let (TxnShare { changes, subs, .. }, shares) = decision.divide(changes);
        let seq = self.cross_term.next_seq();
        let token = Some(LockToken { region_id: self.cross_term.region.id, term: self.leader_state.term().0, seq });
        let key = decision.primary.clone();
        let row = StoredLock {
            txn: Some(decision.txn),
            token,
            primary: key.clone(),
            floor: self.max_seen_revision,
            ..StoredLock::default()
        };
        let mut record = TxnLock::new(row.clone(), seq);
        let row = StoredLock { shares, ..row };
        record.next = Some((seq, row.clone()));
        self.leader_state.locks.insert(record);
        self.leader_state.overlay.push(seq, self.max_seen_revision, &changes);
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Own,
            urgency: if decision.deferrable { Urgency::Deferrable } else { Urgency::Eager },
            changes,
            subs,
            locks: vec![LockRow { key, token, lock: Some(row) }],
            _charge: charge,
            ..EvaluatedItem::new(to, response, seq)
        });
    }

    fn push_unchanged(
        &mut self,
        to: Option<R>,
        decision: &LastAgentTxn,
        response: region_response::Result,
        depends_on: Option<u64>,
    ) {
        let under_locks = Some(Box::new((decision.txn, decision.leader.seq)));
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Bound,
            depends_on,
            under_locks,
            ..EvaluatedItem::new(to, response, 0)
        });
    }
}

/// The applied data of this region, and the keys under the transaction's locks. History cannot be read.
struct LastAgentView<'a> {
    base: &'a dyn BaseView,
    decision: &'a LastAgentTxn,
}

impl LastAgentView<'_> {
    /// Scans the parts of `range` that belong to this region.
    fn scan_own(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        let mut flow = ControlFlow::Continue(());
        for (span, _) in &self.decision.accesses {
            let own = span.intersect(range);
            if flow.is_continue() && !own.is_empty() {
                self.base.scan(&own, &mut |key, record| {
                    flow = visit(key, record);
                    flow
                })?;
            }
        }
        Ok(())
    }
}

impl BaseView for LastAgentView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        Ok(self.find(key)?.map(|found| found.record))
    }

    fn find(&self, key: &[u8]) -> Result<Option<FoundRecord>, Damaged> {
        match self.decision.share_of(key) {
            Some(_) => Ok(self.decision.records.get(key).cloned().map(FoundRecord::from)),
            None => self.base.find(key),
        }
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        let locked = within(&self.decision.records, range).map(|(key, record)| (key, Some(record)));
        merge(locked, &mut |visit| self.scan_own(range, visit), visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        let mut count = 0;
        self.scan(range, &mut |key, _| {
            count += u64::from(!except.contains(&&key[..]));
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, _: Visit<'_>) -> Result<(), Damaged> {
        unreachable!("a last agent reads {range:?} at revision {revision}")
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        unreachable!("a last agent counts {range:?} at revision {revision}")
    }
}
