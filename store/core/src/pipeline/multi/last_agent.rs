//! Last-agent commit (rule M10). The coordinator has locked all other regions, and this one evaluates the transaction like a local one: on
//! its writes in flight, without a lock. So any number of transactions on a hot key share one entry.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use braid_common::budget::{MemoryCharge, RunningCharge};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{
    Change, DecideResponse, LastAgent, LockRow, LockToken, Share, StoredLock, TxnId, region_response,
};
use braid_world::{sabotage, world};
use bytes::Bytes;

use super::lock::{Lock, key_range};
use super::locks::LOCKS_MAX;
use crate::eval::{self, Context, Evaluated, Leases, Request, WaitFor};
use crate::pipeline::Work;
use crate::pipeline::barrier::Barrier;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::{Awaited, Queued};
use crate::pipeline::unproposed::{Item, Numbering, Urgency};
use crate::record::Record;
use crate::view::{BaseView, Damaged, Found, View, Visit};

/// A transaction that its last agent is asked to decide.
#[derive(Debug)]
pub struct Decision {
    pub txn: TxnId,
    pub request: Request,
    /// Its keys in this region, and whether each may be written.
    pub accesses: Vec<(KeyRange, bool)>,
    /// The key of its record.
    primary: Bytes,
    /// The only leader that knows whether a participant was told that the transaction is over.
    leader: LockToken,
    /// The leases that it may attach here, and anywhere.
    attaches: Vec<i64>,
    leases: HashSet<i64>,
    /// An empty share for each lock.
    shares: Vec<Share>,
    /// The locked ranges in key order, each with the index of its share.
    locked: Vec<(KeyRange, usize)>,
    /// The live keys in them.
    records: HashMap<Bytes, Record>,
    deferrable: bool,
}

impl Decision {
    /// The response if the transaction has not committed, and never will.
    pub const OVER: region_response::Result =
        region_response::Result::Decide(DecideResponse { over: true, revision: 0 });

    pub fn new(txn: TxnId, sent: LastAgent) -> Self {
        let mut decision = Self {
            txn,
            request: Request::Txn(sent.txn.unwrap_or_default()),
            accesses: sent.ranges.iter().map(|range| (key_range(range), range.exclusive)).collect(),
            primary: sent.ranges.first().map(|range| range.start.clone()).unwrap_or_default(),
            leader: sent.leader.unwrap_or_default(),
            leases: sent.attaches.iter().copied().collect(),
            attaches: sent.attaches,
            shares: Vec::new(),
            locked: Vec::new(),
            records: HashMap::new(),
            deferrable: sent.deferrable,
        };
        for (index, participant) in sent.participants.into_iter().enumerate() {
            let key = participant.ranges.first().map(|range| range.start.clone()).unwrap_or_default();
            decision.shares.push(Share { key, token: participant.token, ..Share::default() });
            decision.locked.extend(participant.ranges.iter().map(|range| (key_range(range), index)));
            decision.records.extend(participant.kvs.into_iter().map(|kv| (user_key(&kv.key), eval::record(kv))));
            decision.leases.extend(participant.attaches);
        }
        decision
    }

    /// The index of the share with `key`. `None`: the key belongs to this region.
    fn share_of(&self, key: &[u8]) -> Option<usize> {
        let after = self.locked.partition_point(|(range, _)| range.start <= key);
        self.locked[..after].last().filter(|(range, _)| range.contains(key)).map(|(_, index)| *index)
    }

    /// Divides `changes` into the share of this region and those of the others.
    fn divide(&self, changes: Vec<Change>) -> (Share, Vec<Share>) {
        let (mut own, mut others) = (Share::default(), self.shares.clone());
        for (sub, change) in (0..).zip(changes) {
            let share = self.share_of(&change.key).map_or(&mut own, |index| &mut others[index]);
            share.changes.push(change);
            share.subs.push(sub);
        }
        (own, others)
    }
}

impl<R, W> Evaluator<'_, R, W> {
    pub(super) fn decide_as_last_agent(&mut self, mut head: Queued<R>) -> Result<(), Damaged> {
        let Work::LastAgent(decision) = &head.work else { unreachable!("checked by the caller") };
        if !self.may_decide(decision) {
            self.reply(head.to, Decision::OVER);
            return Ok(());
        }
        let is_blocked = self.reign.locks.conflict_with(&decision.accesses);
        sabotage!(M10, let is_blocked = false);
        if is_blocked {
            let accesses = decision.accesses.clone();
            self.park(head, accesses);
            return Ok(());
        }
        let tab = RunningCharge::new(&self.lasting.budget);
        let leases = Leases { attached: Some(&decision.leases), missing: &[] };
        let context = Context { tab: Some(&tab), leases, heard: self.heard, ..Context::default() };
        let base = WithLocked { base: self.base, decision };
        let evaluated =
            eval::evaluate(&decision.request, &View { overlay: &self.reign.overlay, base: &base }, &context);
        let mut charge = tab.settle();
        let mut evaluated = self.readable(&mut head.to, evaluated)?;
        if let Evaluated::Read { response, .. } | Evaluated::Write { response, .. } = &mut evaluated {
            charge.attach_to_result(response);
        }
        match evaluated {
            Evaluated::Write { changes, response, .. } => {
                self.push_decision(head.to, decision, changes, response, charge)
            }
            Evaluated::Read { response, rests_on } => self.push_unchanged(head.to, decision, response, rests_on),
            Evaluated::Fail { error, rests_on } => {
                self.push_unchanged(head.to, decision, region_response::Result::Error(error), rests_on);
            }
            Evaluated::Wait(WaitFor::Number(seq)) => self.block(head, Awaited::Number(seq)),
            Evaluated::Wait(WaitFor::Applied(seq)) => self.block(head, Awaited::Applied(seq)),
            // The coordinator handles these under locks.
            Evaluated::Wait(WaitFor::Bound | WaitFor::Lease(_)) | Evaluated::TooLarge => {
                self.reply(head.to, Decision::OVER)
            }
        }
        Ok(())
    }

    fn may_decide(&self, decision: &Decision) -> bool {
        let reign = &*self.reign;
        self.may_create_record(decision.txn, decision.leader)
            && decision.attaches.iter().all(|lease| reign.attached.known().contains(lease))
            && !reign.locks.stall(&decision.accesses)
            && reign.locks.len() < world::limit(LOCKS_MAX)
            && !reign.barrier.as_ref().is_some_and(Barrier::is_for_merge)
    }

    /// Writes this region's changes, and the same record as the decision of a locked primary.
    fn push_decision(
        &mut self,
        to: Option<R>,
        decision: &Decision,
        changes: Vec<Change>,
        response: region_response::Result,
        charge: MemoryCharge,
    ) {
        let (Share { changes, subs, .. }, shares) = decision.divide(changes);
        let seq = self.lasting.next_seq();
        let token = Some(LockToken { region_id: self.lasting.region.id, term: self.reign.term().0, seq });
        let key = decision.primary.clone();
        let row = StoredLock {
            txn: Some(decision.txn),
            token,
            primary: key.clone(),
            floor: self.heard,
            ..StoredLock::default()
        };
        let mut record = Lock::new(row.clone(), seq);
        let row = StoredLock { shares, ..row };
        record.next = Some((seq, row.clone()));
        self.reign.locks.insert(record);
        self.reign.overlay.push(seq, self.heard, &changes);
        self.reign.push(Item {
            numbering: Numbering::Own,
            urgency: if decision.deferrable { Urgency::Deferrable } else { Urgency::Eager },
            changes,
            subs,
            locks: vec![LockRow { key, token, lock: Some(row) }],
            _charge: charge,
            ..Item::new(to, response, seq)
        });
    }

    fn push_unchanged(
        &mut self,
        to: Option<R>,
        decision: &Decision,
        response: region_response::Result,
        rests_on: Option<u64>,
    ) {
        let under_locks = Some(Box::new((decision.txn, decision.leader.seq)));
        self.reign.push(Item { numbering: Numbering::Bound, rests_on, under_locks, ..Item::new(to, response, 0) });
    }
}

/// The applied data of this region, and the keys under the transaction's locks. Only single keys can be read.
struct WithLocked<'a> {
    base: &'a dyn BaseView,
    decision: &'a Decision,
}

impl BaseView for WithLocked<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        Ok(self.find(key)?.map(|found| found.record))
    }

    fn find(&self, key: &[u8]) -> Result<Option<Found>, Damaged> {
        match self.decision.share_of(key) {
            Some(_) => Ok(self.decision.records.get(key).cloned().map(Found::from)),
            None => self.base.find(key),
        }
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        if range.is_empty() {
            return Ok(());
        }
        assert!(range.is_single(), "a last agent reads the range {range:?}");
        if let Some(record) = self.get(&range.start)? {
            _ = visit(&range.start, &record);
        }
        Ok(())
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
