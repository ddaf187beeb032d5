//! The state of one evaluation: what it has read and written, and why it stops.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use braid_common::budget::kv_bytes;
use braid_proto::etcd::etcdserverpb::ResponseHeader;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, TAG_USER, strip_user, user_key};
use braid_proto::key_set::within;
use braid_proto::pb::{Change, EtcdError};
use braid_world::sabotage;
use bytes::{BufMut as _, Bytes, BytesMut};
use smallvec::SmallVec;

use super::key_count_delta::KeyCountDelta;
use super::read_budget::ReadBudget;
use super::{EvalContext, WaitFor};
use crate::buckets::BUCKET_KEYS_MAX;
use crate::placeholder::{BEFORE, OWN};
use crate::record::Record;
use crate::view::{BaseScan, Damaged, FoundRecord, OverlayView, Visit, merge};

/// The number of keys that an evaluation remembers from the state before it, so that a compare and the put that it guards read the key
/// once.
const REMEMBERED_MAX: usize = 8;
/// A branch that changes fewer single keys looks them up one by one.
const MULTI_GET_KEYS_MIN: usize = 3;
/// The cost of a count: it scans the buckets at both ends of its range ([`crate::buckets`]), without their values.
const COUNT_COST_RECORDS: usize = BUCKET_KEYS_MAX as usize / 16;
/// The size of a change in the raft log, besides its key and value, in bytes.
const CHANGE_OVERHEAD: usize = 48;
/// Larger rows are not sent along with changes: the growth of the log would outweigh the saved reads.
pub const ROW_BYTES_MAX: usize = 4 << 10;
/// The maximum size of the rows that one evaluation sends along, in bytes. They do not count towards the size limit of a transaction,
/// because that must not depend on what is in memory.
pub const ROWS_BYTES_MAX: usize = 256 << 10;

/// How many times a replaced value is in memory while its change is applied: as read, and in the batch that moves it to the history.
const REPLACED_COPIES: usize = 2;

pub enum EvalStop {
    Wait(WaitFor),
    /// The response is an error of etcd.
    Fail(EtcdError),
    /// It reads or changes more than is allowed. This is known before it requests a number (rule N6).
    TooLarge,
    /// The data cannot be read.
    Damaged(Damaged),
}

impl From<Damaged> for EvalStop {
    fn from(damaged: Damaged) -> Self {
        Self::Damaged(damaged)
    }
}

type LookupCache = SmallVec<[(Bytes, Option<FoundRecord>); 2]>;

/// An internal key, and its record in the applied data.
pub type AppliedRecord = (Bytes, Option<FoundRecord>);

/// One evaluation. The state before it is the view; the current state also has its own changes.
pub struct EvalState<'a> {
    pub view: &'a OverlayView<'a>,
    pub context: &'a EvalContext<'a>,
    /// In the order of the operations.
    pub changes: Vec<Change>,
    /// The keys that it has changed.
    own: BTreeMap<Bytes, Option<FoundRecord>>,
    growth: RefCell<KeyCountDelta>,
    budget: ReadBudget,
    change_bytes: usize,
    rows_bytes: usize,
    remembered: RefCell<LookupCache>,
    depends_on: Cell<Option<u64>>,
}

impl<'a> EvalState<'a> {
    pub fn new(view: &'a OverlayView<'a>, context: &'a EvalContext<'a>) -> Self {
        Self {
            view,
            context,
            changes: Vec::new(),
            own: BTreeMap::new(),
            growth: RefCell::default(),
            budget: ReadBudget::new(context.records_read_max),
            change_bytes: 0,
            rows_bytes: 0,
            remembered: RefCell::default(),
            depends_on: Cell::new(None),
        }
    }

    pub fn depends_on(&self) -> Option<u64> {
        self.depends_on.get()
    }

    /// The header of an operation that has ended. Until something has changed, it contains the revision before the transaction.
    pub fn header(&self) -> ResponseHeader {
        let revision = if self.changes.is_empty() { BEFORE } else { OWN };
        ResponseHeader { revision, ..ResponseHeader::default() }
    }

    /// `key` in the state before this evaluation.
    pub fn find_before(&self, key: &Bytes) -> Result<Option<FoundRecord>, Damaged> {
        if let Some((_, found)) = self.remembered.borrow().iter().find(|(known, _)| known == key) {
            return Ok(found.clone());
        }
        self.add_dependency(self.view.overlay.newest(key).map(|version| version.seq));
        let found = self.view.find(key)?;
        let mut remembered = self.remembered.borrow_mut();
        if remembered.len() < REMEMBERED_MAX {
            remembered.push((key.clone(), found.clone()));
        }
        Ok(found)
    }

    /// Scans `range` in the state before this evaluation.
    pub fn scan_before(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), EvalStop> {
        self.add_dependency(self.view.overlay.touches(range));
        self.walk_within_budget(&mut |visit| self.view.scan(range, visit), visit)
    }

    /// Looks up the first of these etcd keys together, as many as the applied data likes to.
    pub fn find_applied<'k>(
        &self,
        keys: impl Iterator<Item = &'k Bytes> + Clone,
    ) -> Result<Vec<AppliedRecord>, Damaged> {
        if keys.clone().nth(MULTI_GET_KEYS_MIN - 1).is_none() {
            return Ok(Vec::new());
        }
        let mut all = BytesMut::with_capacity(keys.clone().map(|key| 1 + key.len()).sum());
        let internal = keys.map(|key| {
            all.put_u8(TAG_USER);
            all.put_slice(key);
            all.split().freeze()
        });
        let keys: Vec<Bytes> = internal.collect();
        let found = self.view.base.find_many(&keys)?;
        Ok(keys.into_iter().zip(found).collect())
    }

    /// The internal key of the etcd key `key`, and its record in the current state. It is not looked up again if it is `applied`.
    pub fn find(&self, key: &[u8], applied: Option<AppliedRecord>) -> Result<(Bytes, Option<FoundRecord>), Damaged> {
        let (key, applied) = applied.map_or_else(|| (user_key(key), None), |(key, found)| (key, Some(found)));
        let found = match (self.own.get(&key), applied) {
            (Some(own), _) => own.clone(),
            (None, Some(applied)) => self.under_overlay(&key, applied),
            (None, None) => self.find_before(&key)?,
        };
        Ok((key, found))
    }

    /// `key` in the state before this evaluation: as a write in flight has left it, or else as it is `applied` (rule O6).
    fn under_overlay(&self, key: &[u8], applied: Option<FoundRecord>) -> Option<FoundRecord> {
        let Some(version) = self.view.overlay.newest(key) else { return applied };
        self.add_dependency(Some(version.seq));
        sabotage!(O6, return applied);
        version.record.clone().map(FoundRecord::from)
    }

    /// Scans `range` in the current state.
    pub fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), EvalStop> {
        let before: BaseScan<'_> = &mut |visit| self.view.scan(range, visit);
        self.add_dependency(self.view.overlay.touches(range));
        let own = within(&self.own, range).take_while(|_| self.budget.take_record(0));
        let mut own = own.map(|(key, own)| (key, own.as_ref().map(|found| &found.record))).peekable();
        match own.peek() {
            None => self.walk_within_budget(before, visit),
            Some(_) => self.walk_within_budget(&mut |visit| merge(&mut own, before, visit), visit),
        }
    }

    /// Runs a scan until it is over or exceeds the budget.
    fn walk_within_budget(&self, walk: BaseScan<'_>, visit: Visit<'_>) -> Result<(), EvalStop> {
        walk(&mut |key, record| match self.budget.take_record(key.len() + record.value.len()) {
            true => visit(key, record),
            false => ControlFlow::Break(()),
        })?;
        if self.budget.is_exceeded() { Err(EvalStop::TooLarge) } else { Ok(()) }
    }

    /// The number of live keys in `range` in the current state.
    pub fn count(&self, range: &KeyRange) -> Result<u64, EvalStop> {
        self.add_dependency(self.view.overlay.touches(range));
        // The count has to look up each key in flight in the applied data.
        if !self.budget.take(COUNT_COST_RECORDS) || !self.view.overlay.range(range).all(|_| self.budget.take_record(0))
        {
            return Err(EvalStop::TooLarge);
        }
        let before = self.view.count(range)?;
        let mut growth = self.growth.borrow_mut();
        growth.add_new_changes(&self.changes);
        Ok(before.saturating_add_signed(growth.within(range)))
    }

    /// Changes `key` from `previous`, its current state, to `next`. `None`: the key does not exist.
    pub fn change(&mut self, key: Bytes, previous: Option<FoundRecord>, next: Option<Record>) -> Result<(), EvalStop> {
        let supersedes = previous.as_ref().map_or(0, |previous| previous.record.mod_revision);
        self.charge_memory(previous.as_ref().map_or(0, |previous| REPLACED_COPIES * previous.record.value.len()))?;
        let superseded = previous.map(|previous| self.row_to_send(previous.row)).unwrap_or_default();
        let change = match &next {
            Some(record) => Change {
                key: key.clone(),
                supersedes,
                delete: false,
                create_revision: record.create_revision,
                version: record.version,
                lease: record.lease,
                value: record.value.clone(),
                superseded,
            },
            None => Change { key: key.clone(), supersedes, delete: true, superseded, ..Change::default() },
        };
        self.reserve_change(key.len() + change.value.len())?;
        self.changes.push(change);
        self.own.insert(key, next.map(FoundRecord::from));
        Ok(())
    }

    /// `record` as a key of the response, which is paid for.
    pub fn returned(&self, key: &Bytes, record: &Record) -> Result<KeyValue, EvalStop> {
        let kv = key_value(key, record);
        self.charge_memory(kv_bytes(&kv)).map(|()| kv)
    }

    /// Pays for `bytes` more. Fails also if a scan has found no room.
    pub fn charge_memory(&self, bytes: usize) -> Result<(), EvalStop> {
        if self.context.running_charge.is_none_or(|running_charge| running_charge.add(bytes)) {
            Ok(())
        } else {
            Err(EvalStop::TooLarge)
        }
    }

    /// Returns `row`, or nothing if it is too large to be sent along.
    fn row_to_send(&mut self, row: Bytes) -> Bytes {
        if row.len() > ROW_BYTES_MAX || self.rows_bytes + row.len() > ROWS_BYTES_MAX {
            return Bytes::new();
        }
        self.rows_bytes += row.len();
        row
    }

    /// Whether `count` more changes, with `planned` bytes of keys and values, would be too much.
    pub fn is_full(&self, count: usize, planned: usize) -> bool {
        self.changes.len() + count > self.context.effect_changes_max
            || self.change_bytes + planned + count * CHANGE_OVERHEAD > self.context.effect_bytes_max
    }

    fn reserve_change(&mut self, bytes: usize) -> Result<(), EvalStop> {
        if self.is_full(1, bytes) {
            return Err(EvalStop::TooLarge);
        }
        self.change_bytes += bytes + CHANGE_OVERHEAD;
        Ok(())
    }

    fn add_dependency(&self, seq: Option<u64>) {
        self.depends_on.set(self.depends_on.get().max(seq));
    }
}

pub fn key_value(key: &Bytes, record: &Record) -> KeyValue {
    KeyValue {
        key: strip_user(key).expect("requests only name user keys"),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        value: record.value.clone(),
        lease: record.lease,
    }
}

pub fn record(kv: KeyValue) -> Record {
    Record {
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
        value: kv.value,
    }
}

/// Lets a scan continue.
pub const ON: ControlFlow<()> = ControlFlow::Continue(());
