//! The memory that all clients of a process may take together, in its proxy and in its stores.
//!
//! The budget has one [total](MemoryBudget::total). It pays for *request data*, which is the keys and values of requests in progress, and for
//! [`Overhead`], such as connections and watches. Request data also has a [limit](MemoryBudget::limit) of its own.
//!
//! Code that collects request data takes a [`MemoryCharge`] first, and waits or is rejected if there is no room. A charge can be
//! [attached](MemoryCharge::attach) to the bytes that it pays for. It then lasts as long as they do, whoever has them by then: a response is
//! counted from the store's read until the socket has taken it, and nothing in between has to know.
//!
//! | What a request holds | It is rejected beyond |
//! |---|---|
//! | Less than [`UNCOUNTED_BYTES`] | Never. The overhead of its call covers that |
//! | Up to [`SMALL_BYTES`] | All that is [available](MemoryBudget::available) |
//! | More | Seven eighths, so that small requests go on |
//!
//! What cannot be rejected any more, such as the response to a write, is [counted anyway](MemoryBudget::take_anyway). Others are then rejected
//! sooner.
//!
//! Charges are estimates, and the process needs memory for other things too. So the total [shrinks](MemoryBudget::set_free) to what is really
//! left, and all ceilings with it.
//!
//! A request that finds no room after it has begun gets a [shortage](MemoryBudget::shortage), and its proxy repeats it.

mod overhead;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::TxnResponse;
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::frozen_text::{MEMORY_IN_USE, NO_MEMORY};
use braid_proto::limits_reached;
use braid_proto::pb::{ClientBound, EtcdError, RefusalCause, region_response};
pub use braid_proto::range::{KEY_BYTES, kv_bytes};
use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

pub use overhead::{Overhead, OverheadCharge};

/// Less than this is not counted: a request in progress takes about as much by itself.
pub const UNCOUNTED_BYTES: usize = 4 << 10;
/// A request that holds up to this much may use the part of the budget that larger ones leave free.
pub const SMALL_BYTES: usize = 256 << 10;
/// How many times a write is in memory at once: as received, in its raft entry, in the log's batch, and in the write buffer.
pub const WRITE_COPIES: usize = 4;
/// A [`RunningCharge`] pays in steps of this size, because all threads share the budget's counter.
const STEP_BYTES: usize = 16 << 10;
/// Keys share a charge until they have this size. So a response that is sent gives its memory back part by part.
const GROUP_BYTES: usize = 64 << 10;
/// The total never shrinks below its full size divided by this, so that small requests go on.
const TOTAL_MIN_SHARE: usize = 8;
/// The time between two checks of a request that waits. Waking it would make every release more expensive.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The memory budget of a process. Clones share their counters.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    total_max: usize,
    /// The total as far as the process has memory for it.
    total: AtomicUsize,
    /// Whether the process has hardly any memory left.
    is_heap_full: AtomicBool,
    limit: usize,
    held: AtomicUsize,
    /// How often request data has found no room.
    shortages: AtomicUsize,
    /// The bytes of each kind of [`Overhead`].
    overhead: [AtomicUsize; Overhead::COUNT],
    /// Set for the [half](MemoryBudget::half) of another budget.
    whole: Option<MemoryBudget>,
    /// Small and large writes that wait for room.
    writes: [WaitQueue; 2],
}

/// Memory that is counted until this is dropped.
#[derive(Debug, Default)]
pub struct MemoryCharge {
    /// `None` until it has counted something.
    budget: Option<MemoryBudget>,
    bytes: usize,
}

/// Pays for what one evaluation collects, while it grows.
#[derive(Debug)]
pub struct RunningCharge<'a> {
    budget: &'a MemoryBudget,
    /// By how much it may exceed the budget.
    credit: usize,
    owed: Cell<usize>,
    charge: RefCell<MemoryCharge>,
    lacked: Cell<Option<usize>>,
}

impl Default for MemoryBudget {
    /// The budget of a process with 4 GiB.
    fn default() -> Self {
        Self::new(1 << 30)
    }
}

impl MemoryBudget {
    /// A budget with this `limit` for request data, and the [usual total](Self::total_for).
    pub fn new(limit: usize) -> Self {
        Self::with_total(limit, Self::total_for(limit))
    }

    /// A budget of `total` bytes, of which request data may take `limit`.
    pub fn with_total(limit: usize, total: usize) -> Self {
        Self::of(limit, total, None)
    }

    /// The total that goes with a `limit` for request data.
    pub fn total_for(limit: usize) -> usize {
        (limit / 8).saturating_mul(15)
    }

    /// A separate counter that always allows half of the request data that this budget allows. It adds no memory: its users charge both.
    pub fn half(&self) -> Self {
        Self::of(self.limit() / 2, self.total() / 2, Some(self.clone()))
    }

    fn of(limit: usize, total_max: usize, whole: Option<Self>) -> Self {
        let (total, (is_heap_full, held, shortages, overhead, writes)) = (total_max.into(), Default::default());
        Self(Arc::new(BudgetState { total_max, total, is_heap_full, limit, held, shortages, overhead, whole, writes }))
    }

    /// The most that request data and overhead may take together now.
    pub fn total(&self) -> usize {
        self.0.total.load(Ordering::Relaxed)
    }

    /// Records that the heap may still grow by `free` bytes, which is negative if it is too large. The total then allows no more than that
    /// beyond what is counted now.
    pub fn set_free(&self, free: isize) {
        let total_min = self.0.total_max / TOTAL_MIN_SHARE;
        let total = self.used().saturating_add_signed(free).clamp(total_min, self.0.total_max);
        self.0.total.store(total, Ordering::Relaxed);
        self.0.is_heap_full.store(free < 0 || total < self.0.total_max && free < total_min as isize, Ordering::Relaxed);
    }

    /// How often request data has found no room so far.
    pub fn shortages(&self) -> usize {
        self.0.shortages.load(Ordering::Relaxed)
    }

    /// The most that request data may take: `--request-memory-bytes`.
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// The request data that is counted now. It can exceed the limit.
    pub fn held(&self) -> usize {
        self.0.held.load(Ordering::Relaxed)
    }

    /// Whether more than half of the available memory is held, or the heap is nearly full. Queues that only serve speed stay short then.
    pub fn is_tight(&self) -> bool {
        self.0.is_heap_full.load(Ordering::Relaxed) || self.held() > self.available() / 2
    }

    /// Whether a request may go on to hold `bytes` that are counted already.
    pub fn allows(&self, bytes: usize) -> bool {
        bytes < UNCOUNTED_BYTES || self.held() <= self.ceiling(bytes)
    }

    /// Takes `bytes` for a request.
    ///
    /// # Errors
    /// The [refusal](Self::rejection), if there is no room.
    pub fn take(&self, bytes: usize) -> Result<MemoryCharge, EtcdError> {
        self.try_take(bytes).ok_or_else(|| self.rejection())
    }

    /// Takes `bytes`, if there is room.
    pub fn try_take(&self, bytes: usize) -> Option<MemoryCharge> {
        let mut charge = MemoryCharge::default();
        self.resize(&mut charge, bytes).then_some(charge)
    }

    /// Takes the memory for a write whose request has `bytes`, and waits for it if necessary.
    ///
    /// # Errors
    /// The [refusal](Self::rejection): at `deadline`, or at once if the write can never fit.
    pub async fn take_for_write(&self, bytes: usize, deadline: Instant) -> Result<MemoryCharge, EtcdError> {
        let bytes = bytes.saturating_mul(WRITE_COPIES);
        let mut charge = self.try_take(bytes);
        if charge.is_none() && self.fits_alone(bytes) {
            let queue = &self.0.writes[usize::from(bytes > SMALL_BYTES)];
            let is_taken = || {
                charge = self.try_take(bytes);
                charge.is_some()
            };
            Box::pin(wait_in(queue, deadline, is_taken)).await;
        }
        charge.ok_or_else(|| self.rejection())
    }

    /// Whether a request of this size fits when nothing else is held.
    pub fn fits_alone(&self, bytes: usize) -> bool {
        bytes <= part_for(bytes, self.limit())
    }

    /// Counts `bytes`, also if there is no room.
    pub fn take_anyway(&self, bytes: usize) -> MemoryCharge {
        let mut charge = MemoryCharge::default();
        self.resize_anyway(&mut charge, bytes);
        charge
    }

    /// Counts `data` as long as any part of it exists, also if there is no room.
    pub fn count(&self, data: Bytes) -> Bytes {
        self.take_anyway(data.len()).attach(data)
    }

    /// Makes `charge`, which is new or of this budget, one of `bytes`. Returns false, and changes nothing, if there is no room.
    #[must_use]
    pub fn resize(&self, charge: &mut MemoryCharge, bytes: usize) -> bool {
        // Most requests are too small to be counted, and need not read the counters that all threads write.
        let ceiling = if bytes < UNCOUNTED_BYTES { 0 } else { self.ceiling(bytes) };
        self.resize_below(ceiling, charge, bytes)
    }

    /// Makes `charge` one of `bytes`, also if there is no room.
    pub fn resize_anyway(&self, charge: &mut MemoryCharge, bytes: usize) {
        self.resize_below(usize::MAX, charge, bytes);
    }

    /// Whether it is worth waiting for a request that has found no room for its first `bytes`.
    pub fn may_fit(&self, bytes: usize) -> bool {
        bytes <= part_for(bytes, self.limit()) / 16 * 15
    }

    /// Counts a refusal, and returns the error for the client. etcd's clients repeat a request only after UNAVAILABLE.
    pub fn rejection(&self) -> EtcdError {
        limits_reached::reached(ClientBound::Memory);
        self.error(RefusalCause::MemoryLimit, "")
    }

    /// A refusal that may not last. It is not counted, because the proxy may still repeat the request.
    pub fn shortage(&self) -> EtcdError {
        self.error(RefusalCause::MemoryInUse, MEMORY_IN_USE)
    }

    fn error(&self, cause: RefusalCause, why: &str) -> EtcdError {
        let less = if self.total() < self.0.total_max { ", or less while its heap is nearly full, as now" } else { "" };
        let message = format!(
            "{NO_MEMORY}{why}: the server's limit for all requests is {} MiB{less}. Read with a limit, in pages or with \
             RangeStream; send fewer large requests at once; or give the server more memory",
            self.limit() >> 20
        );
        EtcdError { code: Code::ResourceExhausted as i32, message, cause: cause.into() }
    }

    /// How much all may hold if a request of this size is to get its part.
    fn ceiling(&self, bytes: usize) -> usize {
        part_for(bytes, self.available())
    }

    fn resize_below(&self, ceiling: usize, charge: &mut MemoryCharge, bytes: usize) -> bool {
        let bytes = if bytes < UNCOUNTED_BYTES { 0 } else { bytes };
        if bytes < charge.bytes {
            self.0.held.fetch_sub(charge.bytes - bytes, Ordering::Relaxed);
        } else if bytes > charge.bytes {
            let add = |held: usize| held.checked_add(bytes - charge.bytes).filter(|held| *held <= ceiling);
            if self.0.held.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
                self.0.shortages.fetch_add(1, Ordering::Relaxed);
                return false;
            }
            charge.budget.get_or_insert_with(|| self.clone());
        }
        charge.bytes = bytes;
        true
    }
}

impl MemoryCharge {
    /// Returns the same bytes. The charge lasts as long as any part of them.
    pub fn attach(self, data: Bytes) -> Bytes {
        if self.bytes == 0 { data } else { Bytes::from_owner(ChargedBytes { data, _charge: self }) }
    }

    /// Attaches to `kvs` as much of the charge as they [take](kv_bytes).
    pub fn attach_to_keys(&mut self, kvs: &mut [KeyValue]) {
        let mut next = 0;
        while self.bytes > 0 && next < kvs.len() {
            let (first, mut bytes) = (next, 0);
            while bytes < GROUP_BYTES && next < kvs.len() {
                bytes += kv_bytes(&kvs[next]);
                next += 1;
            }
            let part = Self { budget: self.budget.clone(), bytes: bytes.min(self.bytes) };
            self.bytes -= part.bytes;
            // A limit cuts off the last keys.
            kvs[first].key = part.attach(std::mem::take(&mut kvs[first].key));
        }
    }

    /// Attaches the charge to all keys in `result`.
    pub fn attach_to_result(&mut self, result: &mut region_response::Result) {
        if self.bytes > 0 {
            visit_keys(result, &mut |kvs| self.attach_to_keys(kvs));
        }
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.0.held.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

impl<'a> RunningCharge<'a> {
    pub fn new(budget: &'a MemoryBudget) -> Self {
        Self::for_write(budget, 0)
    }

    /// For a write whose request has `bytes`. What was [taken](MemoryBudget::take_for_write) for those does not count against it, or a value could
    /// be too large to replace. So the budget can be exceeded by the charge of one request.
    pub fn for_write(budget: &'a MemoryBudget, bytes: usize) -> Self {
        let credit = bytes.saturating_mul(WRITE_COPIES);
        Self { budget, credit, owed: Cell::new(0), charge: RefCell::default(), lacked: Cell::new(None) }
    }

    /// What the evaluation holds.
    pub fn owed(&self) -> usize {
        self.owed.get()
    }

    /// The evaluation holds `bytes` now. Returns false if there is no room for them, or was none earlier.
    #[must_use]
    pub fn set(&self, bytes: usize) -> bool {
        self.owed.set(bytes);
        if bytes >= UNCOUNTED_BYTES && self.lacked().is_none() {
            let paid = bytes.next_multiple_of(STEP_BYTES);
            let ceiling = self.budget.ceiling(paid).saturating_add(self.credit);
            if !self.budget.resize_below(ceiling, &mut self.charge.borrow_mut(), paid) {
                self.lacked.set(Some(bytes));
            }
        }
        self.lacked().is_none()
    }

    /// The evaluation holds `bytes` more. Returns false if there is no room for them, or was none earlier.
    #[must_use]
    pub fn add(&self, bytes: usize) -> bool {
        self.set(self.owed() + bytes)
    }

    /// What the evaluation held when it found no room, if that has happened.
    pub fn lacked(&self) -> Option<usize> {
        self.lacked.get()
    }

    /// Takes out what was paid.
    pub fn settle(&self) -> MemoryCharge {
        self.charge.take()
    }
}

/// Requests that wait for memory, in order of arrival.
pub type WaitQueue = Arc<Mutex<()>>;

/// Waits until the caller is first in `queue` and `has_room`. The next request waits until the result is dropped. `None`: `deadline` has
/// passed.
pub async fn wait_in(
    queue: &WaitQueue,
    deadline: Instant,
    mut has_room: impl FnMut() -> bool,
) -> Option<OwnedMutexGuard<()>> {
    let room = async {
        let first = Arc::clone(queue).lock_owned().await;
        while !has_room() {
            sleep(POLL_INTERVAL).await;
        }
        first
    };
    timeout_at(deadline, room).await.ok().filter(|_| Instant::now() < deadline)
}

/// Whether the `status` that a client has received is a [`MemoryBudget::rejection`]. Servers use [`RefusalCause::of`] instead.
pub fn is_rejection(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().starts_with(NO_MEMORY)
}

/// Whether the `status` that a client has received is a [`MemoryBudget::shortage`]. A shortage is also a rejection.
pub fn is_shortage(status: &Status) -> bool {
    is_rejection(status) && status.message()[NO_MEMORY.len()..].starts_with(MEMORY_IN_USE)
}

/// The memory that the keys in `result` take.
pub fn result_bytes(result: &mut region_response::Result) -> usize {
    let mut bytes = 0;
    visit_keys(result, &mut |kvs| bytes += kvs.iter().map(kv_bytes).sum::<usize>());
    bytes
}

/// How much of `memory` may be in use once a request of `bytes` has its part. Large requests leave an eighth to small ones.
fn part_for(bytes: usize, memory: usize) -> usize {
    if bytes <= SMALL_BYTES { memory } else { memory / 8 * 7 }
}

struct ChargedBytes {
    data: Bytes,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn visit_keys(result: &mut region_response::Result, visit: &mut dyn FnMut(&mut [KeyValue])) {
    use region_response::Result as Answer;
    match result {
        Answer::Range(range) => visit(&mut range.kvs),
        Answer::Put(put) => visit(put.prev_kv.as_mut_slice()),
        Answer::DeleteRange(delete) => visit(&mut delete.prev_kvs),
        Answer::Txn(txn) => visit_txn(txn, visit),
        Answer::Lock(lock) => lock.data.iter_mut().for_each(|data| visit(&mut data.kvs)),
        Answer::Together(all) => {
            all.responses.iter_mut().flat_map(|one| &mut one.result).for_each(|one| visit_keys(one, visit));
        }
        _ => {}
    }
}

fn visit_txn(txn: &mut TxnResponse, visit: &mut dyn FnMut(&mut [KeyValue])) {
    for done in txn.responses.iter_mut().flat_map(|op| &mut op.response) {
        match done {
            Done::ResponseRange(range) => visit(&mut range.kvs),
            Done::ResponsePut(put) => visit(put.prev_kv.as_mut_slice()),
            Done::ResponseDeleteRange(delete) => visit(&mut delete.prev_kvs),
            Done::ResponseTxn(nested) => visit_txn(nested, visit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn large_requests_leave_room_for_small_ones_and_tiny_ones_need_none() {
        let budget = MemoryBudget::new(8 * MIB);
        let take = |bytes| Some(MemoryCharge::default()).and_then(|mut it| budget.resize(&mut it, bytes).then_some(it));
        assert!(take(7 * MIB + 1).is_none());
        let large = take(7 * MIB).expect("it is alone");
        assert!(take(SMALL_BYTES + 1).is_none());
        let small: Vec<MemoryCharge> = std::iter::from_fn(|| take(SMALL_BYTES)).collect();
        assert_eq!((small.len(), budget.held()), (4, 8 * MIB));
        assert!(take(UNCOUNTED_BYTES).is_none() && take(UNCOUNTED_BYTES - 1).is_some());
        let response = budget.count(vec![0; MIB].into()).slice(..1);
        drop((large, small));
        assert_eq!(budget.held(), MIB);
        drop(response);
        assert_eq!(budget.held(), 0);
    }

    #[test]
    fn the_budget_follows_the_free_memory_and_keeps_room_for_small_requests() {
        let budget = MemoryBudget::new(128 * MIB);
        let _watches = budget.take_overhead_anyway(Overhead::Watch, 100 * MIB);
        budget.set_free(500 * MIB as isize);
        assert_eq!((budget.total(), budget.is_tight()), (240 * MIB, false));
        budget.set_free(50 * MIB as isize);
        assert_eq!((budget.available(), budget.idle_room(), budget.is_tight()), (40 * MIB, 20 * MIB, false));
        budget.set_free(-200 * MIB as isize);
        assert_eq!((budget.available(), budget.idle_room(), budget.is_tight()), (4 * MIB, 0, true));
        assert!(budget.try_take(4 * MIB).is_none() && budget.shortages() == 1);
        assert!(budget.try_take(SMALL_BYTES).is_some() && budget.room(Overhead::Call) >= MIB);
        budget.set_free(500 * MIB as isize);
        assert!(budget.try_take(100 * MIB).is_some() && !budget.is_tight());
    }

    #[test]
    fn only_one_write_at_a_time_exceeds_the_budget() {
        let budget = MemoryBudget::new(8 * MIB);
        let _admitted = budget.take(7 * MIB).expect("it is alone");
        let (first, second) = (RunningCharge::for_write(&budget, MIB), RunningCharge::for_write(&budget, MIB));
        assert!(!RunningCharge::new(&budget).add(MIB));
        assert!(first.add(3 * MIB) && !second.add(3 * MIB));
    }

    #[test]
    fn keys_are_counted_until_they_are_dropped() {
        let budget = MemoryBudget::new(8 * MIB);
        let kv = KeyValue { key: "k".into(), value: vec![0; 4_096 - 1 - KEY_BYTES].into(), ..KeyValue::default() };
        let (running_charge, mut kvs) = (RunningCharge::new(&budget), vec![kv.clone(); 256]);
        assert!(kvs.iter().all(|kv| running_charge.add(kv_bytes(kv))));
        running_charge.settle().attach_to_keys(&mut kvs);
        assert!(kvs.iter().all(|paid| *paid == kv));
        assert_eq!(budget.held(), MIB);
        kvs.truncate(64);
        assert_eq!(budget.held(), MIB / 4);
        assert!(!running_charge.set(7 * MIB) && !running_charge.set(0), "a tab that has found no room stays so");
        drop(kvs);
        assert_eq!((running_charge.lacked(), budget.held()), (Some(7 * MIB), 0));
    }
}
