//! The load of a region, counted by its leader: see [`braid_store_core::load`]. This costs a few atomic operations for each request.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::LockRange;
use braid_proto::pb::region_request::Op;
use braid_store_core::load::{KeySample, LoadRates, LoadSplitError};
use bytes::Bytes;
use parking_lot::Mutex;

/// Selects an even sample of consecutive requests, whatever pattern they have: the fractional part of the golden ratio.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Longest time that one fold covers, in milliseconds.
const FOLD_MS_MAX: u64 = 5_000;

#[derive(Default)]
pub struct LoadRecorder {
    leads: AtomicBool,
    /// Since the last fold.
    ops: AtomicU64,
    bytes: AtomicU64,
    /// Bytes written since the peer was opened.
    written: AtomicU64,
    /// One request out of this many is sampled; 0 means 1.
    stride: AtomicU64,
    state: Mutex<LoadState>,
}

#[derive(Default)]
struct LoadState {
    rates: LoadRates,
    /// Milliseconds of the store's clock at the last fold.
    folded: u64,
    sample: KeySample,
}

impl LoadRecorder {
    /// The peer has started or stopped leading. What was counted before is forgotten.
    pub fn set_leading(&self, leads: bool, now: u64) {
        if self.leads.swap(leads, Ordering::Relaxed) != leads {
            let mut state = self.state.lock();
            *state = LoadState { folded: now, ..LoadState::default() };
            self.ops.store(0, Ordering::Relaxed);
            self.bytes.store(0, Ordering::Relaxed);
            self.stride.store(0, Ordering::Relaxed);
        }
    }

    /// The region has another range. Its rates are measured again, or those of a left half would be too high for many seconds.
    pub fn on_range_changed(&self, now: u64) {
        let mut state = self.state.lock();
        (state.rates, state.folded) = (LoadRates::default(), now);
        self.ops.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// Counts a client's request. False: nothing is counted here.
    pub fn count_request(&self, op: &Op, now: impl FnOnce() -> u64) -> bool {
        if !self.leads.load(Ordering::Relaxed) || !is_client_request(op) {
            return false;
        }
        let ops = if let Op::KeepLease(keep) = op { keep.ids.len().max(1) as u64 } else { 1 };
        let count = self.ops.fetch_add(ops, Ordering::Relaxed);
        let stride = self.stride.load(Ordering::Relaxed) / ops;
        let taken = stride <= 1 || count.wrapping_mul(SCATTER) < u64::MAX / stride;
        if taken && let Some(keys) = keys_of(op, count.wrapping_mul(SCATTER) >> 24) {
            let now = now();
            self.state.lock().sample.touch_range(&keys, now);
        }
        true
    }

    /// Counts bytes that were applied. False: nothing is counted here.
    pub fn count_written(&self, bytes: usize) -> bool {
        if !self.leads.load(Ordering::Relaxed) {
            return false;
        }
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.written.fetch_add(bytes as u64, Ordering::Relaxed);
        true
    }

    /// Bytes written since the peer was opened, while it led.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// The operations and bytes that were counted since the last fold.
    pub fn pending(&self) -> (u64, u64) {
        (self.ops.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    /// Folds what was counted since the last time into the rates, and returns them.
    pub fn fold(&self, now: u64) -> LoadRates {
        let mut state = self.state.lock();
        let (ops, bytes) = (self.ops.swap(0, Ordering::Relaxed), self.bytes.swap(0, Ordering::Relaxed));
        // A region that was not folded for long was idle until it had something to count.
        let since = now.saturating_sub(state.folded).min(FOLD_MS_MAX);
        state.rates.fold(ops, bytes, since);
        state.folded = now;
        if state.rates.ops() == 0 {
            state.sample.clear();
        }
        self.stride.store(state.rates.stride(), Ordering::Relaxed);
        state.rates
    }

    /// The key at which half of the load lies; see [`KeySample::split_key`].
    ///
    /// # Errors
    /// See there.
    pub fn split_key(&self, range: &KeyRange, now: u64) -> Result<Bytes, LoadSplitError> {
        self.state.lock().sample.split_key(range, now)
    }
}

/// Whether this is a client's request. Questions between stores, and what a coordinator does once it has locks, only follow from
/// such requests.
fn is_client_request(op: &Op) -> bool {
    let of_leases = matches!(op, Op::GrantLease(_) | Op::RevokeLease(_) | Op::KeepLease(_) | Op::LeaseState(_));
    // Reads that come together are counted one by one.
    let is_read = matches!(op, Op::Read(read) if read.together.is_empty());
    let is_last_agent = matches!(op, Op::Decide(decide) if decide.last_agent.is_some());
    of_leases || is_read || is_last_agent || matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::Lock(_))
}

/// A key or range that the request touches. If there are several, they take turns.
fn keys_of(op: &Op, turn: u64) -> Option<KeyRange> {
    let one_of = |count: usize| (turn % count.max(1) as u64) as usize;
    let locked = |ranges: &[LockRange]| {
        ranges.get(one_of(ranges.len())).map(|range| KeyRange { start: range.start.clone(), end: range.end.clone() })
    };
    let lease = |id| KeyRange::single(lease_key(id));
    Some(match op {
        Op::Read(read) => read.range.as_ref().map(|range| KeyRange::user(&range.key, &range.range_end))?,
        Op::Put(put) => KeyRange::user(&put.key, &[]),
        Op::DeleteRange(delete) => KeyRange::user(&delete.key, &delete.range_end),
        Op::Txn(txn) => {
            let compares = txn.compare.iter().map(|compare| (&compare.key[..], &compare.range_end[..]));
            let spans: Vec<_> = compares.chain(txn.success.iter().filter_map(span_of)).collect();
            let (key, range_end) = spans.get(one_of(spans.len()))?;
            KeyRange::user(key, range_end)
        }
        Op::Decide(decide) => locked(&decide.last_agent.as_ref()?.ranges)?,
        Op::Lock(lock) => locked(&lock.ranges)?,
        Op::GrantLease(grant) => lease(grant.id),
        Op::RevokeLease(revoke) => lease(revoke.id),
        Op::KeepLease(keep) => lease(*keep.ids.get(one_of(keep.ids.len())).unwrap_or(&keep.id)),
        Op::LeaseState(state) => lease(state.id),
        _ => return None,
    })
}

/// The `key` and `range_end` of an operation in a transaction.
fn span_of(op: &braid_proto::etcd::etcdserverpb::RequestOp) -> Option<(&[u8], &[u8])> {
    use braid_proto::etcd::etcdserverpb::request_op::Request;
    match op.request.as_ref()? {
        Request::RequestRange(range) => Some((&range.key[..], &range.range_end[..])),
        Request::RequestPut(put) => Some((&put.key[..], &[])),
        Request::RequestDeleteRange(delete) => Some((&delete.key[..], &delete.range_end[..])),
        Request::RequestTxn(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
    use braid_proto::pb::{FrontierRequest, KeepLeaseRequest, ReadRequest};
    use braid_scripts::rng::TestRng;

    use super::*;

    fn put(key: u64) -> Op {
        Op::Put(PutRequest { key: format!("k{key:05}").into_bytes().into(), ..PutRequest::default() })
    }

    fn all() -> KeyRange {
        KeyRange { start: Bytes::new(), end: Bytes::new() }
    }

    #[test]
    fn each_lease_of_a_batch_counts_and_a_new_range_is_measured_again() {
        let load = LoadRecorder::default();
        load.set_leading(true, 0);
        let batch = Op::KeepLease(KeepLeaseRequest { ids: (1..=100).collect(), ..KeepLeaseRequest::default() });
        (0..50).for_each(|_| assert!(load.count_request(&batch, || 0)));
        assert_eq!(load.fold(1_000).ops(), 5_000);
        assert!((lease_key(30)..lease_key(70)).contains(&load.split_key(&all(), 1_000).expect("a lease")));
        load.on_range_changed(1_000);
        load.count_request(&batch, || 1_000);
        assert_eq!(load.fold(2_000).ops(), 100);
    }

    /// The split key after 40 rounds of these requests.
    fn split_key_of(round: impl Fn(u64) -> Vec<Op>) -> Result<Bytes, LoadSplitError> {
        let load = LoadRecorder::default();
        load.set_leading(true, 0);
        (0..40).flat_map(round).for_each(|op| assert!(load.count_request(&op, || 0)));
        load.split_key(&all(), 1_000)
    }

    #[test]
    fn a_polled_queue_is_not_split_but_scattered_scans_are() {
        let list = |key: String, end: String| {
            let range = RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() };
            Op::Read(ReadRequest { range: Some(range), ..ReadRequest::default() })
        };
        let poll = || list("k".to_owned(), "l".to_owned());
        let scattered = |job: u64| job * 17 % 40;
        assert_eq!(split_key_of(|job| vec![put(job), poll(), put(job)]), Err(LoadSplitError::Moving));
        assert_eq!(split_key_of(|job| vec![put(job), poll(), poll(), poll()]), Err(LoadSplitError::Polled));
        // The polls do not draw the cut to the first key.
        assert_eq!(split_key_of(|job| vec![put(scattered(job)), poll()]), Ok(KeyRange::user(b"k00020", &[]).start));
        let directory = |job| vec![list(format!("k{:05}/", scattered(job)), format!("k{:05}0", scattered(job)))];
        assert_eq!(split_key_of(directory), Ok(KeyRange::user(b"k00020/", &[]).start));
        let page = |job| vec![list(format!("k{:05}", scattered(job)), "l".to_owned())];
        assert_eq!(split_key_of(page), Ok(KeyRange::user(b"k00020", &[]).start));
    }

    #[test]
    fn only_a_leader_counts_and_only_what_clients_ask() {
        let load = LoadRecorder::default();
        assert!(!load.count_request(&put(1), || 0) && !load.count_written(10));
        load.set_leading(true, 0);
        assert!(load.count_request(&put(1), || 0) && load.count_written(10));
        assert!(!load.count_request(&Op::Frontier(FrontierRequest::default()), || 0));
        let rates = load.fold(60_000);
        assert_eq!((rates.ops(), load.written()), (0, 10), "one in a minute");
    }

    #[test]
    fn a_busy_region_samples_a_part_and_finds_its_middle() {
        let load = LoadRecorder::default();
        load.set_leading(true, 0);
        let mut dice = TestRng::new(1);
        let mut touch = |now| load.count_request(&put(dice.below(1_000)), || now);
        for second in 0..30_u64 {
            (0..5_000).for_each(|_| assert!(touch(second * 1_000)));
            load.fold((second + 1) * 1_000);
        }
        assert!((350..450).contains(&load.stride.load(Ordering::Relaxed)), "{}", load.stride.load(Ordering::Relaxed));
        let cut = load.split_key(&all(), 30_000).expect("a key");
        assert!((350..650).contains(&std::str::from_utf8(&cut[2..]).unwrap().parse::<u64>().unwrap()), "{cut:?}");
        // The load under another leader is unknown here, so this leader starts again.
        load.set_leading(false, 30_000);
        load.set_leading(true, 31_000);
        assert_eq!(load.split_key(&all(), 31_000), Err(LoadSplitError::Idle));
        assert_eq!(load.fold(32_000).ops(), 0);
    }
}
